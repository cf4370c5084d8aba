//! ICMP echo requests and their replies, so that `ping` can test the path to a port.

use core::net::Ipv4Addr;

use super::{
    ChecksumStatus, ETHERNET_BYTES, FLAGS_DONT_FRAGMENT, IPV4_BYTES, Mac, TIME_TO_LIVE, TYPE_IPV4, bytes_at,
    decode_header, fold, split_ipv4, sum,
};

const PROTOCOL_ICMP: u8 = 1;

/// Type and code of an echo request. Both are zero in a reply.
const ECHO_REQUEST: [u8; 2] = [8, 0];

/// Length of type, code, checksum, identifier and sequence number.
const ECHO_HEADER_BYTES: usize = 8;

/// An ICMP echo request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ping<'a> {
    /// Ethernet address of the sender, or of the last router.
    pub from_mac: Mac,
    /// Ethernet address of the receiver.
    pub to_mac: Mac,
    /// The sender.
    pub from: Ipv4Addr,
    /// The receiver.
    pub to: Ipv4Addr,
    message: &'a [u8],
}

/// Decodes an echo request with the tag of this VLAN, or with `None` without a tag. Returns `None` for any other frame.
pub fn decode(frame: &[u8], vlan: Option<u16>) -> Option<Ping<'_>> {
    let ethernet = decode_header(frame, vlan).ok().filter(|header| header.kind == TYPE_IPV4)?;
    let (header, message) = split_ipv4(ethernet.rest, ChecksumStatus::Unknown).ok()?;
    let is_request = header[9] == PROTOCOL_ICMP && message.starts_with(&ECHO_REQUEST);
    if !is_request || message.len() < ECHO_HEADER_BYTES || fold(sum(message, 0)) != 0xffff {
        return None;
    }
    let (from, to) = (Ipv4Addr::from(bytes_at(header, 12)), Ipv4Addr::from(bytes_at(header, 16)));
    Some(Ping { from_mac: ethernet.from, to_mac: ethernet.to, from, to, message })
}

impl Ping<'_> {
    /// Returns the length of the reply's frame without a VLAN tag. The request was at least as long.
    pub fn reply_bytes(&self) -> usize {
        ETHERNET_BYTES + IPV4_BYTES + self.message.len()
    }

    /// Writes the reply.
    ///
    /// # Panics
    /// If the frame's length is not [`Ping::reply_bytes`].
    pub fn write_reply(&self, frame: &mut [u8]) {
        frame[..6].copy_from_slice(&self.from_mac.0);
        frame[6..12].copy_from_slice(&self.to_mac.0);
        frame[12..14].copy_from_slice(&TYPE_IPV4.to_be_bytes());
        let (header, message) = frame[ETHERNET_BYTES..].split_at_mut(IPV4_BYTES);
        header.fill(0);
        header[0] = 0x45;
        header[2..4].copy_from_slice(&((IPV4_BYTES + message.len()) as u16).to_be_bytes());
        header[6..8].copy_from_slice(&FLAGS_DONT_FRAGMENT.to_be_bytes());
        header[8..10].copy_from_slice(&[TIME_TO_LIVE, PROTOCOL_ICMP]);
        header[12..16].copy_from_slice(&self.to.octets());
        header[16..20].copy_from_slice(&self.from.octets());
        let checksum = !fold(sum(header, 0));
        header[10..12].copy_from_slice(&checksum.to_be_bytes());
        message.copy_from_slice(self.message);
        message[..4].fill(0);
        let checksum = !fold(sum(message, 0));
        message[2..4].copy_from_slice(&checksum.to_be_bytes());
    }
}
