#![allow(clippy::unwrap_used)]

use alloc::vec;
use alloc::vec::Vec;

use super::*;

const HERE: Mac = Mac([2, 0, 0, 0, 0, 1]);
const THERE: Mac = Mac([2, 0, 0, 0, 0, 2]);

fn path() -> UdpFlow {
    let at = |last, port| SocketAddrV4::new(Ipv4Addr::new(10, 9, 0, last), port);
    UdpFlow { from_mac: HERE, to_mac: THERE, from: at(1, 7100), to: at(2, 7101) }
}

fn sealed(payload: &[u8], path: &UdpFlow) -> Vec<u8> {
    let mut frame = vec![0xa5; UDP_HEADERS_BYTES];
    frame.extend_from_slice(payload);
    write_udp_headers(&mut frame, path);
    frame
}

fn udp(frame: &[u8]) -> Result<UdpDatagram<'_>, DropReason> {
    match decode(frame, ChecksumOffload::UNKNOWN)?.packet {
        Packet::Udp(udp) => Ok(udp),
        Packet::Arp(arp) => panic!("{arp:?}"),
    }
}

/// Computes the checksum as in RFC 1071, one word at a time.
fn slow_checksum(words: impl Iterator<Item = u16>) -> u16 {
    let mut sum = 0_u16;
    for word in words {
        let (added, carry) = sum.overflowing_add(word);
        sum = added + u16::from(carry);
    }
    !sum
}

fn words(bytes: &[u8]) -> impl Iterator<Item = u16> + '_ {
    bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]))
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> usize {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        ((self.0 >> 33) % bound) as usize
    }

    fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.below(256) as u8).collect()
    }
}

/// The datagram is a DNS query that a packet analyser captured from another network stack.
#[test]
fn a_datagram_of_another_stack_is_read() {
    let frame = [
        0x00, 0xe0, 0x18, 0xb1, 0x0c, 0xad, 0x00, 0xc0, 0x9f, 0x32, 0x41, 0x8c, 0x08, 0x00, // Ethernet
        0x45, 0x00, 0x00, 0x38, 0x00, 0x00, 0x40, 0x00, 0x40, 0x11, 0x65, 0x47, // IPv4
        0xc0, 0xa8, 0xaa, 0x08, 0xc0, 0xa8, 0xaa, 0x14, // from 192.168.170.8 to 192.168.170.20
        0x80, 0x1b, 0x00, 0x35, 0x00, 0x24, 0x85, 0xed, // UDP
        0x10, 0x32, 0x01, 0x00, 0x00, 0x01, 0x00, 0x00, 0x00, 0x00, 0x00, 0x00, 0x06, b'g', b'o', b'o', b'g', b'l',
        b'e', 0x03, b'c', b'o', b'm', 0x00, 0x00, 0x10, 0x00, 0x01,
    ];
    let udp = udp(&frame).unwrap();
    assert_eq!(udp.from.to_string(), "192.168.170.8:32795");
    assert_eq!(udp.to.to_string(), "192.168.170.20:53");
    assert_eq!(udp.payload.len(), 28);
}

#[test]
fn datagrams_round_trip_with_standard_checksums() {
    let mut random = Random(11);
    for len in (0..300).chain([1471, 1472, 8972, UDP_PAYLOAD_BYTES_MAX]) {
        let payload = random.bytes(len);
        let mut path = path();
        path.from.set_port(1 + random.below(65_535) as u16);
        let mut frame = sealed(&payload, &path);
        assert_eq!(slow_checksum(words(&frame[14..34])), 0);
        let pseudo = [0, u16::from(PROTOCOL_UDP), (len + UDP_BYTES) as u16];
        assert_eq!(slow_checksum(words(&frame[26..]).chain(pseudo)), 0);
        // Senders pad short frames.
        frame.extend(random.bytes(60_usize.saturating_sub(frame.len())));
        let ethernet = decode(&frame, ChecksumOffload::UNKNOWN).unwrap();
        assert_eq!((ethernet.from, ethernet.to), (HERE, THERE));
        assert_eq!(udp(&frame).unwrap(), UdpDatagram { from: path.from, to: path.to, payload: &payload });
    }
}

#[test]
fn flipped_bits_and_truncation_are_detected() {
    let frame = sealed(b"what was sent", &path());
    let mut flipped = 0;
    for bit in 8 * ETHERNET_BYTES..8 * frame.len() {
        let mut broken = frame.clone();
        broken[bit / 8] ^= 1 << (bit % 8);
        assert!(udp(&broken).is_err(), "bit {bit}");
        flipped += 1;
    }
    assert_eq!(flipped, 8 * (20 + 8 + 13));
    for len in 0..frame.len() {
        assert_eq!(udp(&frame[..len]), Err(DropReason::Truncated), "{len} bytes");
    }
}

#[test]
fn foreign_frames_are_dropped_with_their_reason() {
    let check = |change: &dyn Fn(&mut Vec<u8>), why: DropReason| {
        let mut frame = sealed(b"sixteen bytes ..", &path());
        change(&mut frame);
        // The checksums are no reason to drop these frames.
        let checksums = ChecksumOffload { ip: ChecksumStatus::Good, udp: ChecksumStatus::Good };
        assert_eq!(decode(&frame, checksums), Err(why), "{why:?}");
    };
    check(&|frame| frame[12..14].copy_from_slice(&[0x81, 0]), DropReason::Vlan);
    check(&|frame| frame[12..14].copy_from_slice(&[0x88, 0xa8]), DropReason::Vlan);
    check(&|frame| frame[12..14].copy_from_slice(&[0x86, 0xdd]), DropReason::Type);
    check(&|frame| frame[6] = 1, DropReason::Address);
    check(&|frame| frame[14] = 0x65, DropReason::Header);
    check(&|frame| frame[14] = 0x44, DropReason::Header);
    check(&|frame| frame[14] = 0x46, DropReason::Options);
    check(&|frame| frame[20] = 0x20, DropReason::Fragment);
    check(&|frame| frame[21] = 1, DropReason::Fragment);
    check(&|frame| frame[23] = 6, DropReason::Protocol);
    check(&|frame| frame[17] = 0xff, DropReason::Truncated);
    check(&|frame| frame[17] = 19, DropReason::Length);
    check(&|frame| frame[17] = 27, DropReason::Truncated);
    check(&|frame| frame[39] -= 1, DropReason::Length);
    check(&|frame| frame[39] += 1, DropReason::Length);
    check(&|frame| frame[40..42].fill(0), DropReason::UdpChecksum);
    check(&|frame| frame[26..30].fill(0), DropReason::Address);
    check(&|frame| frame[26..30].fill(255), DropReason::Address);
    check(&|frame| frame[26] = 224, DropReason::Address);
    check(&|frame| frame[34..36].fill(0), DropReason::Address);
}

#[test]
fn checksum_offload_results_are_trusted() {
    let mut frame = sealed(b"what was sent", &path());
    let with = |ip, udp| ChecksumOffload { ip, udp };
    assert_eq!(decode(&frame, with(ChecksumStatus::Bad, ChecksumStatus::Good)), Err(DropReason::IpChecksum));
    assert_eq!(decode(&frame, with(ChecksumStatus::Good, ChecksumStatus::Bad)), Err(DropReason::UdpChecksum));
    *frame.last_mut().unwrap() ^= 1;
    assert_eq!(decode(&frame, with(ChecksumStatus::Good, ChecksumStatus::Unknown)), Err(DropReason::UdpChecksum));
    decode(&frame, with(ChecksumStatus::Unknown, ChecksumStatus::Good)).unwrap();
}

#[test]
fn a_checksum_that_comes_out_as_zero_is_written_as_ones() {
    let path = path();
    // This payload makes the checksum zero: it equals the checksum for a payload of zeros.
    let probe = sealed(&[0, 0], &path);
    let payload = [probe[40], probe[41]];
    let frame = sealed(&payload, &path);
    assert_eq!(frame[40..42], [0xff, 0xff]);
    assert_eq!(udp(&frame).unwrap().payload, payload);
}

#[test]
fn offloaded_headers_carry_the_pseudo_header_sum() {
    let mut frame = vec![0; UDP_HEADERS_BYTES];
    frame.extend_from_slice(b"odd");
    write_offloaded_udp_headers(&mut frame, &path());
    assert_eq!(frame[24..26], [0, 0]);
    // The port inverts the sum over the whole datagram, including the checksum field.
    let mut done = frame.clone();
    done[24..26].copy_from_slice(&slow_checksum(words(&frame[14..34])).to_be_bytes());
    done[40..42].copy_from_slice(&slow_checksum(words(&frame[34..])).to_be_bytes());
    assert_eq!(done, sealed(b"odd", &path()));
}

#[test]
fn arp_is_read_as_it_was_written_and_nothing_else_is() {
    for operation in [ArpOperation::Request, ArpOperation::Reply] {
        let arp = ArpPacket {
            operation,
            sender: HERE,
            sender_ip: Ipv4Addr::new(10, 9, 0, 1),
            target: Mac([0; 6]),
            target_ip: Ipv4Addr::new(10, 9, 0, 2),
        };
        let mut frame = encode_arp(Mac::BROADCAST, &arp).to_vec();
        let read = decode(&frame, ChecksumOffload::UNKNOWN).unwrap();
        assert_eq!(read, DecodedFrame { to: Mac::BROADCAST, from: HERE, packet: Packet::Arp(arp) });
        for len in 0..frame.len() {
            assert_eq!(decode(&frame[..len], ChecksumOffload::UNKNOWN), Err(DropReason::Truncated));
        }
        for at in 14..22 {
            frame[at] ^= 0x10;
            assert_eq!(decode(&frame, ChecksumOffload::UNKNOWN), Err(DropReason::Arp), "byte {at}");
            frame[at] ^= 0x10;
        }
        frame[22] |= 1;
        assert_eq!(decode(&frame, ChecksumOffload::UNKNOWN), Err(DropReason::Arp));
    }
}

#[test]
fn arbitrary_bytes_are_rejected_or_lie_within_the_frame() {
    let mut random = Random(23);
    let mut accepted = 0;
    for _ in 0..20_000 {
        let len = random.below(80);
        let payload = random.bytes(len);
        let mut frame = sealed(&payload, &path());
        for _ in 0..random.below(3) {
            let at = random.below(frame.len() as u64);
            frame[at] = random.below(256) as u8;
        }
        frame.truncate(random.below(2 * frame.len() as u64));
        let Ok(DecodedFrame { packet: Packet::Udp(udp), .. }) = decode(&frame, ChecksumOffload::UNKNOWN) else {
            continue;
        };
        accepted += 1;
        assert!(udp.payload.len() + UDP_HEADERS_BYTES <= frame.len());
        assert!(frame.as_ptr_range().contains(&udp.payload.as_ptr()) || udp.payload.is_empty());
    }
    assert!(accepted > 1000, "only {accepted} of the frames were read");
}

#[test]
fn tagged_frames_are_read_only_in_their_vlan() {
    let plain = sealed(b"what was sent", &path());
    let mut tagged = [&[0; VLAN_TAG_BYTES], plain.as_slice()].concat();
    insert_vlan_tag(&mut tagged, 0x123, 3);
    assert_eq!(tagged, [&plain[..12], &[0x81, 0, 0x61, 0x23], &plain[12..]].concat());
    let read = |frame, vlan| decode_in_vlan(frame, vlan, ChecksumOffload::UNKNOWN);
    assert_eq!(read(&tagged, Some(0x123)).unwrap(), read(&plain, None).unwrap());
    assert_eq!(read(&tagged, Some(0x124)), Err(DropReason::Vlan));
    assert_eq!(read(&tagged, None), Err(DropReason::Vlan));
    assert_eq!(read(&plain, Some(0x500)), Err(DropReason::Vlan), "the IPv4 header is no tag");
    for len in 0..tagged.len() {
        assert_eq!(read(&tagged[..len], Some(0x123)), Err(DropReason::Truncated), "{len} bytes");
    }
}

#[test]
fn dscp_keeps_the_header_checksum_valid() {
    for dscp in 0..64 {
        let mut frame = sealed(&vec![7; 1000 * usize::from(dscp)], &path());
        set_dscp(&mut frame, dscp, false);
        assert_eq!((frame[15], slow_checksum(words(&frame[14..34]))), (dscp << 2, 0));
        write_offloaded_udp_headers(&mut frame, &path());
        set_dscp(&mut frame, dscp, true);
        assert_eq!((frame[15], &frame[24..26]), (dscp << 2, [0, 0].as_slice()));
    }
}

#[test]
fn pings_are_answered_and_damaged_ones_are_not() {
    let mut request = sealed(b"odd", &path());
    request[23] = 1;
    request[24..26].fill(0);
    request[34..38].copy_from_slice(&[8, 0, 0, 0]);
    let (header, message) = (slow_checksum(words(&request[14..34])), slow_checksum(words(&request[34..])));
    request[24..26].copy_from_slice(&header.to_be_bytes());
    request[36..38].copy_from_slice(&message.to_be_bytes());
    let ping = ping::decode(&request, None).unwrap();
    let mut reply = vec![0xa5; ping.reply_bytes()];
    ping.write_reply(&mut reply);
    assert_eq!((&reply[..6], &reply[6..12]), (HERE.0.as_slice(), THERE.0.as_slice()));
    assert_eq!((&reply[26..30], &reply[30..34]), (&request[30..34], &request[26..30]));
    assert_eq!((reply[23], reply[34], &reply[38..]), (1, 0, &request[38..]));
    assert_eq!((slow_checksum(words(&reply[14..34])), slow_checksum(words(&reply[34..]))), (0, 0));
    assert_eq!(ping::decode(&reply, None), None, "a reply gets no reply");
    for at in ETHERNET_BYTES..request.len() {
        assert_eq!(ping::decode(&request[..at], None), None, "{at} bytes");
        let mut broken = request.clone();
        broken[at] ^= 4;
        assert_eq!(ping::decode(&broken, None), None, "byte {at}");
    }
}

#[test]
fn reasons_are_numbered_without_gaps() {
    for (number, why) in DropReason::ALL.into_iter().enumerate() {
        assert_eq!(why as usize, number);
    }
}
