//! The list of client addresses in a reply: `1=10.0.0.1:7200,2=db2.example:7200`, with the node ids in ascending order.
//! [`super`] documents the reply.

use alloc::string::String;
use alloc::vec::Vec;
use core::fmt::Write as _;

use crate::limits::NODE_ID_MAX;
use crate::types::{NodeId, crc32c};
use crate::wire::DecodeError;

/// Number of a client's own requests, whose answers it does not match. Submits count from 1.
pub(crate) const UNMATCHED_REQUEST: u64 = 0;

/// Longest address: a DNS name of 253 bytes with a final dot, a colon, and a port.
const ADDRESS_BYTES_MAX: usize = 253 + ".:65535".len();

/// Encodes the addresses of these members.
pub fn encode_addresses(members: impl IntoIterator<Item = (NodeId, String)>) -> String {
    let mut members: Vec<_> = members.into_iter().collect();
    members.sort_unstable();
    let mut list = String::new();
    for (node, address) in members {
        let separator = if list.is_empty() { "" } else { "," };
        write!(list, "{separator}{node}={address}").expect("writing to a string cannot fail");
    }
    list
}

/// Decodes a list. Checks ids, order and lengths, but does not parse the addresses.
pub fn decode_addresses(list: &str) -> impl Iterator<Item = Result<(NodeId, &str), DecodeError>> {
    let mut last = 0;
    list.split(',').map(move |member| {
        let (node, address) = member.split_once('=').ok_or(DecodeError::Field("addresses"))?;
        let node = node.parse().ok().filter(|node| (last + 1..=NODE_ID_MAX).contains(node));
        last = node.ok_or(DecodeError::Field("node"))?;
        if address.len() > ADDRESS_BYTES_MAX {
            return Err(DecodeError::Field("address"));
        }
        Ok((NodeId(last), address))
    })
}

/// Returns the body of a reply as a list, after checking all of it.
pub(super) fn check_addresses(body: &[u8], crc: u32) -> Result<&str, DecodeError> {
    if crc32c(body) != crc {
        return Err(DecodeError::Checksum);
    }
    let list = core::str::from_utf8(body).map_err(|_| DecodeError::Field("addresses"))?;
    decode_addresses(list).try_for_each(|member| member.map(drop))?;
    Ok(list)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use alloc::format;
    use alloc::string::ToString as _;

    use super::*;
    use crate::types::ShardId;
    use crate::wire::client::{Reply, Request, decode_replies, decode_requests};
    use crate::wire::frame::{FrameBuilder, FrameKind};

    fn reply_frame(list: &str) -> Vec<u8> {
        let mut head = FrameBuilder::new(FrameKind::Reply);
        head.push(&Reply::Addresses { request: 7, list }.encode(list.len()), list.len());
        [head.finish(), list.as_bytes()].concat()
    }

    fn error_of(list: &str) -> DecodeError {
        decode_replies(&reply_frame(list)).err().unwrap()
    }

    #[test]
    fn addresses_round_trip_in_the_order_of_the_nodes() {
        let members = [(3, "[2001:db8::1]:7200"), (1, "10.0.0.1:7200"), (64, "db.example:1")];
        let list = encode_addresses(members.map(|(node, address)| (NodeId(node), address.to_string())));
        assert_eq!(list, "1=10.0.0.1:7200,3=[2001:db8::1]:7200,64=db.example:1");
        let frame = reply_frame(&list);
        let reply = Reply::Addresses { request: 7, list: &list };
        assert_eq!(decode_replies(&frame).unwrap().collect::<Vec<_>>(), [reply]);
        let decoded: Vec<_> = decode_addresses(&list).map(Result::unwrap).collect();
        assert_eq!(decoded, [1, 0, 2].map(|at| (NodeId(members[at].0), members[at].1)));

        let request = Request::Addresses { request: 7, shard: ShardId(2) };
        let mut frame = FrameBuilder::new(FrameKind::Request);
        frame.push(&request.encode(), 0);
        assert_eq!(decode_requests(frame.finish()).unwrap().collect::<Vec<_>>(), [request]);
    }

    #[test]
    fn flipped_bits_in_addresses_are_detected() {
        let frame = reply_frame("1=10.0.0.1:7200,2=db2:7200");
        for bit in 0..frame.len() * 8 {
            let mut flipped = frame.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_replies(&flipped).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn each_bound_of_a_list_of_addresses_is_kept() {
        let all = |nodes: u32| encode_addresses((1..=nodes).map(|node| (NodeId(node), "a".repeat(ADDRESS_BYTES_MAX))));
        assert!(decode_replies(&reply_frame(&all(NODE_ID_MAX))).is_ok());
        assert_eq!(error_of(&all(NODE_ID_MAX + 1)), DecodeError::Field("node"));
        for list in ["0=a:1", "x=a:1", "2=a:1,1=a:1", "1=a:1,1=a:1", "4294967296=a:1"] {
            assert_eq!(error_of(list), DecodeError::Field("node"), "{list}");
        }
        for list in ["", "1", "1=a:1,"] {
            assert_eq!(error_of(list), DecodeError::Field("addresses"), "{list}");
        }
        assert_eq!(error_of(&format!("1={}", "a".repeat(ADDRESS_BYTES_MAX + 1))), DecodeError::Field("address"));
        assert_eq!(check_addresses(b"1=\xff:1", crc32c(b"1=\xff:1")), Err(DecodeError::Field("addresses")));
    }
}
