//! Fuzzes the decoder of Ethernet frames, for links that own their port.

use core::net::{Ipv4Addr, SocketAddrV4};

use super::TargetParts;
use crate::wire::ethernet::{
    ArpOperation, ArpPacket, ChecksumOffload, ChecksumStatus, DecodedFrame, Mac, Packet, UDP_HEADERS_BYTES, UdpFlow,
    decode, encode_arp, write_udp_headers,
};

pub(super) const PARTS: TargetParts = TargetParts { samples, repair: reseal, attempt: try_ethernet };

const LOCAL: Mac = Mac([2, 0, 0, 0, 0, 1]);
const REMOTE: Mac = Mac([2, 0, 0, 0, 0, 2]);

/// Frames of each kind.
fn samples() -> Vec<Vec<u8>> {
    let at = |last| SocketAddrV4::new(Ipv4Addr::new(10, 9, 0, last), 7100);
    let path = UdpFlow { from_mac: LOCAL, to_mac: REMOTE, from: at(1), to: at(2) };
    let arp = |operation| ArpPacket {
        operation,
        sender: LOCAL,
        sender_ip: *at(1).ip(),
        target: REMOTE,
        target_ip: *at(2).ip(),
    };
    let mut frames = vec![
        encode_arp(Mac::BROADCAST, &arp(ArpOperation::Request)).to_vec(),
        encode_arp(REMOTE, &arp(ArpOperation::Reply)).to_vec(),
    ];
    for payload in [0, 3, 64, 1472] {
        let mut frame = vec![0x5a; UDP_HEADERS_BYTES + payload];
        write_udp_headers(&mut frame, &path);
        frames.push(frame);
    }
    frames
}

/// Corrects the checksums, so that the input passes the first checks. Both cover the lengths that the headers announce.
fn reseal(frame: &mut [u8]) {
    if frame.len() < UDP_HEADERS_BYTES {
        return;
    }
    let total = usize::from(u16::from_be_bytes([frame[16], frame[17]]));
    let packet = &mut frame[14..];
    let total = total.clamp(28, packet.len());
    packet[10..12].fill(0);
    let header = checksum(&packet[..20], 0);
    packet[10..12].copy_from_slice(&header.to_be_bytes());
    packet[26..28].fill(0);
    let datagram = checksum(&packet[12..total], 17 + total as u32 - 20).max(1);
    packet[26..28].copy_from_slice(&datagram.to_be_bytes());
}

/// A slow checksum, independent of the production code.
fn checksum(bytes: &[u8], before: u32) -> u16 {
    let word = |pair: &[u8]| u32::from(u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]));
    let mut sum = bytes.chunks(2).map(word).sum::<u32>() + before;
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// Checks that an accepted frame encodes to the same bytes. The decoder ignores some fields: service type,
/// identification, the don't-fragment bit, time to live and padding.
fn try_ethernet(input: &[u8]) -> bool {
    let trusted = ChecksumOffload { ip: ChecksumStatus::Good, udp: ChecksumStatus::Good };
    let believed = decode(input, trusted);
    let Ok(DecodedFrame { to, from, packet }) = decode(input, ChecksumOffload::UNKNOWN) else { return false };
    assert_eq!(
        believed,
        Ok(DecodedFrame { to, from, packet }),
        "a decoder that trusts the port accepts the same frame"
    );
    match packet {
        Packet::Arp(arp) => {
            let mut again = encode_arp(to, &arp);
            again[6..12].copy_from_slice(&from.0);
            assert_eq!(again, input[..again.len()], "an ARP packet encodes to the same bytes");
        }
        Packet::Udp(udp) => {
            let mut again = input[..UDP_HEADERS_BYTES + udp.payload.len()].to_vec();
            write_udp_headers(&mut again, &UdpFlow { from_mac: from, to_mac: to, from: udp.from, to: udp.to });
            let same = |range: core::ops::Range<usize>| assert_eq!(again[range.clone()], input[range]);
            same(0..15);
            same(16..18);
            same(23..24);
            same(26..40);
            assert_eq!(decode(&again, ChecksumOffload::UNKNOWN), Ok(DecodedFrame { to, from, packet }));
        }
    }
    true
}
