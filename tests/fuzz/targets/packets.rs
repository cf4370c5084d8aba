//! Packets that are no frames: those of an attachment, datagrams, and Ethernet frames.

use plimsoll::sim::fuzz::{Target, TargetParts};
use plimsoll::wire::attach::{self, AttachHello, AttachRejection};
use plimsoll::wire::ethernet::{self, ChecksumOffload, ping};
use plimsoll::wire::seal::{DatagramKeys, SECRET_BYTES};
use plimsoll::{ClusterId, ShardId};

pub(super) const ATTACH: TargetParts = TargetParts { samples: attach_samples, repair: |_| {}, attempt: try_attach };

pub(super) const DATAGRAM: TargetParts = TargetParts { attempt: try_datagram, ..Target::Datagram.parts() };

pub(super) const ETHERNET: TargetParts =
    TargetParts { samples: ethernet_samples, repair: repair_ethernet, attempt: try_ethernet };

const VLAN: u16 = 5;

/// Offsets in an Ethernet frame with an IPv4 header.
const PROTOCOL_AT: usize = 23;
const MESSAGE_AT: usize = 34;

const ICMP: u8 = 1;

fn attach_samples() -> Vec<Vec<u8>> {
    let hello = AttachHello {
        cluster: ClusterId(7),
        shard: ShardId(1),
        session: 9,
        submit_bytes: 1 << 20,
        completion_bytes: 1 << 18,
    };
    let welcome = [&attach::encode_reply(Ok(()))[..], b"/data/checkpoints"].concat();
    let rejection = attach::encode_reply(Err(AttachRejection::Memory { used_mib: 3, max_mib: 4 }));
    vec![hello.encode().to_vec(), welcome, rejection.to_vec()]
}

fn try_attach(input: &[u8]) -> bool {
    let hello = AttachHello::decode(input);
    if let Ok(hello) = hello {
        assert_eq!(hello.encode(), input);
    }
    let Ok(reply) = attach::decode_reply(input) else { return hello.is_ok() };
    // A reply ignores the bytes that its code does not use, so only its meaning must be the same.
    let again = [&attach::encode_reply(reply.map(drop))[..], reply.unwrap_or_default()].concat();
    assert_eq!(attach::decode_reply(&again), Ok(reply));
    assert!(!reply.is_err_and(|rejection| rejection.to_string().is_empty()));
    true
}

/// Also checks that a datagram opens after sealing, and only then.
fn try_datagram(input: &[u8]) -> bool {
    let [mut sender, mut receiver] =
        [true, false].map(|has_dialled| DatagramKeys::new(&[1; SECRET_BYTES], has_dialled));
    let mut sealed = Vec::new();
    sender.seal(&[input], &mut sealed);
    assert_eq!(receiver.open(&mut sealed), Some((input, true)));
    let _ = receiver.match_id(input);
    assert_eq!(receiver.open(&mut input.to_vec()), None, "a datagram opens without its seal");
    (Target::Datagram.parts().attempt)(input)
}

/// Adds an echo request to the library's samples.
fn ethernet_samples() -> Vec<Vec<u8>> {
    let mut samples = (Target::Ethernet.parts().samples)();
    let mut echo = samples.iter().find(|frame| frame.len() > 100).expect("a sample has a payload").clone();
    echo[PROTOCOL_AT] = ICMP;
    echo[MESSAGE_AT..][..2].copy_from_slice(&[8, 0]);
    repair_ethernet(&mut echo);
    samples.push(echo);
    samples
}

/// Also corrects the checksum of an ICMP message that fills the frame.
fn repair_ethernet(frame: &mut [u8]) {
    (Target::Ethernet.parts().repair)(frame);
    if frame.len() >= MESSAGE_AT + 4 && frame[PROTOCOL_AT] == ICMP {
        let message = &mut frame[MESSAGE_AT..];
        message[2..4].fill(0);
        let words = message.chunks(2).map(|pair| u64::from(pair[0]) << 8 | u64::from(*pair.get(1).unwrap_or(&0)));
        let checksum = 0xffff - words.sum::<u64>() % 0xffff;
        message[2..4].copy_from_slice(&(checksum as u16).to_be_bytes());
    }
}

/// Also answers echo requests, and checks that a VLAN tag changes no result.
fn try_ethernet(input: &[u8]) -> bool {
    let echo = ping::decode(input, None);
    if let Some(echo) = echo {
        assert!(echo.reply_bytes() <= input.len());
        echo.write_reply(&mut vec![0; echo.reply_bytes()]);
    }
    let _ = ethernet::decode_in_vlan(input, Some(VLAN), ChecksumOffload::UNKNOWN);
    let plain = ethernet::decode(input, ChecksumOffload::UNKNOWN);
    if plain.is_ok() || echo.is_some() {
        let mut tagged = [&[0; ethernet::VLAN_TAG_BYTES], input].concat();
        ethernet::insert_vlan_tag(&mut tagged, VLAN, 0);
        assert_eq!(ethernet::decode_in_vlan(&tagged, Some(VLAN), ChecksumOffload::UNKNOWN), plain);
        assert_eq!(ping::decode(&tagged, Some(VLAN)), echo);
    }
    (Target::Ethernet.parts().attempt)(input) || echo.is_some()
}
