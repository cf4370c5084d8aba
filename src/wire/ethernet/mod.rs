//! Ethernet II frames with ARP packets or UDP datagrams over IPv4. Used by links that drive a network port directly.
//!
//! ```text
//! frame  | to 6 | from 6 | type 2 | ...
//! ARP    type 0x0806  | 1, 0x0800, 6, 4 | operation 2 | sender: MAC 6, address 4 | target: MAC 6, address 4 |
//! UDP    type 0x0800  | IPv4 header 20  | UDP header 8 | payload |
//! VLAN   | to 6 | from 6 | 0x8100 | priority 3 bits, 1 bit, id 12 bits | type 2 | ...
//! ```
//! All numbers are big-endian. Bytes after the packet are padding of a short frame. Frames that no Plimsoll sends are
//! dropped with a reason: tags of other VLANs, fragments, IP options, a UDP datagram without a checksum.

pub mod ping;

use core::net::{Ipv4Addr, SocketAddrV4};

/// Length of the headers before a UDP payload: Ethernet, IPv4 and UDP.
pub const UDP_HEADERS_BYTES: usize = ETHERNET_BYTES + IPV4_BYTES + UDP_BYTES;

/// Length of an Ethernet header.
pub const ETHERNET_BYTES: usize = 14;

/// Length of a VLAN tag.
pub const VLAN_TAG_BYTES: usize = 4;

/// Highest id of a VLAN. The lowest is 1.
pub const VLAN_ID_MAX: u16 = 4094;

/// Length of an IPv4 header without options.
pub const IPV4_BYTES: usize = 20;

/// Length of a UDP header.
pub const UDP_BYTES: usize = 8;

/// Length of an ARP packet with its Ethernet header.
pub const ARP_FRAME_BYTES: usize = ETHERNET_BYTES + 28;

/// The longest payload of a datagram: an IP packet's length has 16 bits.
pub const UDP_PAYLOAD_BYTES_MAX: usize = u16::MAX as usize - IPV4_BYTES - UDP_BYTES;

const TYPE_IPV4: u16 = 0x0800;
const TYPE_ARP: u16 = 0x0806;
const TYPE_VLAN: u16 = 0x8100;
const VLAN_ID_BITS: u16 = 0x0fff;
const TYPES_VLAN: [u16; 3] = [TYPE_VLAN, 0x88a8, 0x9100];
const PROTOCOL_UDP: u8 = 17;
/// "Don't fragment".
const FLAGS_DONT_FRAGMENT: u16 = 0x4000;
const FRAGMENT_BITS: u16 = 0x3fff;
const TIME_TO_LIVE: u8 = 64;
/// The first bytes of every ARP packet for Ethernet and IPv4.
const ARP_PREFIX: [u8; 6] = [0, 1, 8, 0, 6, 4];

/// An Ethernet address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Mac(pub [u8; 6]);

/// A decoded Ethernet frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct DecodedFrame<'a> {
    pub to: Mac,
    pub from: Mac,
    pub packet: Packet<'a>,
}

/// Packet in an Ethernet frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Packet<'a> {
    /// An ARP packet.
    Arp(ArpPacket),
    /// A UDP datagram.
    Udp(UdpDatagram<'a>),
}

/// A request for an Ethernet address, or the reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct ArpPacket {
    pub operation: ArpOperation,
    pub sender: Mac,
    pub sender_ip: Ipv4Addr,
    /// The target's Ethernet address; arbitrary in a request.
    pub target: Mac,
    /// The target's IP address; a request asks for its Ethernet address.
    pub target_ip: Ipv4Addr,
}

/// Operation of an ARP packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ArpOperation {
    /// Asks for the Ethernet address of the target's IP address.
    Request,
    /// Reports the sender's Ethernet address.
    Reply,
}

/// A UDP datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct UdpDatagram<'a> {
    pub from: SocketAddrV4,
    pub to: SocketAddrV4,
    pub payload: &'a [u8],
}

/// Result of a network port's checksum offload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumStatus {
    /// The port did not verify the checksum, so software must.
    Unknown,
    /// The port found the checksum correct.
    Good,
    /// The port found the checksum wrong.
    Bad,
}

/// Results of checksum offload for one frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChecksumOffload {
    /// For the IPv4 header.
    pub ip: ChecksumStatus,
    /// For the UDP datagram.
    pub udp: ChecksumStatus,
}

/// Reason why a frame is dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DropReason {
    /// The frame ends before a header does, or before the length in a header.
    Truncated,
    /// The frame belongs to another VLAN than the port.
    Vlan,
    /// The frame carries neither ARP nor IPv4.
    Type,
    /// The ARP packet has other kinds of addresses, another operation, or a group address as its sender.
    Arp,
    /// The packet is not IPv4, or its header length is invalid.
    Header,
    /// The IPv4 header has options.
    Options,
    /// The packet is a fragment.
    Fragment,
    /// The length in the IPv4 or UDP header is invalid.
    Length,
    /// The IPv4 header's checksum is wrong.
    IpChecksum,
    /// The packet is not UDP.
    Protocol,
    /// The datagram's checksum is wrong or missing.
    UdpChecksum,
    /// The sender has a group address, an unspecified address or port 0.
    Address,
}

impl DropReason {
    /// Every reason, in the order of its number (`DropReason as usize`).
    pub const ALL: [DropReason; 12] = [
        DropReason::Truncated,
        DropReason::Vlan,
        DropReason::Type,
        DropReason::Arp,
        DropReason::Header,
        DropReason::Options,
        DropReason::Fragment,
        DropReason::Length,
        DropReason::IpChecksum,
        DropReason::Protocol,
        DropReason::UdpChecksum,
        DropReason::Address,
    ];
}

impl Mac {
    /// The address of all stations.
    pub const BROADCAST: Mac = Mac([0xff; 6]);

    /// Returns whether this is a multicast or broadcast address.
    pub fn is_group(self) -> bool {
        self.0[0] & 1 == 1
    }
}

impl core::fmt::Display for Mac {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl ChecksumOffload {
    /// A port without checksum offload.
    pub const UNKNOWN: ChecksumOffload = ChecksumOffload { ip: ChecksumStatus::Unknown, udp: ChecksumStatus::Unknown };
}

/// Decodes a frame without a VLAN tag. Checks every length before it is used.
pub fn decode(frame: &[u8], checksums: ChecksumOffload) -> Result<DecodedFrame<'_>, DropReason> {
    decode_in_vlan(frame, None, checksums)
}

/// Decodes a frame that must have the tag of this VLAN, or with `None` no tag.
pub fn decode_in_vlan(
    frame: &[u8],
    vlan: Option<u16>,
    checksums: ChecksumOffload,
) -> Result<DecodedFrame<'_>, DropReason> {
    let EthernetHeader { to, from, kind, rest } = decode_header(frame, vlan)?;
    let packet = match kind {
        TYPE_IPV4 => Packet::Udp(decode_ipv4(rest, checksums)?),
        TYPE_ARP => Packet::Arp(decode_arp(rest)?),
        tagged if TYPES_VLAN.contains(&tagged) => return Err(DropReason::Vlan),
        _ => return Err(DropReason::Type),
    };
    Ok(DecodedFrame { to, from, packet })
}

struct EthernetHeader<'a> {
    to: Mac,
    from: Mac,
    /// Type of the packet.
    kind: u16,
    /// The packet and its padding.
    rest: &'a [u8],
}

#[inline]
fn decode_header(frame: &[u8], vlan: Option<u16>) -> Result<EthernetHeader<'_>, DropReason> {
    let (head, rest) = frame.split_first_chunk::<ETHERNET_BYTES>().ok_or(DropReason::Truncated)?;
    let (to, from, kind) = (Mac(bytes_at(head, 0)), Mac(bytes_at(head, 6)), u16_at(head, 12));
    if from.is_group() {
        return Err(DropReason::Address);
    }
    let Some(vlan) = vlan else { return Ok(EthernetHeader { to, from, kind, rest }) };
    let (tag, rest) = rest.split_first_chunk::<VLAN_TAG_BYTES>().ok_or(DropReason::Truncated)?;
    if kind != TYPE_VLAN || u16_at(tag, 0) & VLAN_ID_BITS != vlan {
        return Err(DropReason::Vlan);
    }
    Ok(EthernetHeader { to, from, kind: u16_at(tag, 2), rest })
}

/// Tags a frame that begins [`VLAN_TAG_BYTES`] into `buffer`. The tagged frame fills the buffer. `priority` is 0 to 7.
///
/// # Panics
/// If the buffer is shorter than a tag and an Ethernet header.
pub fn insert_vlan_tag(buffer: &mut [u8], vlan: u16, priority: u8) {
    buffer.copy_within(VLAN_TAG_BYTES..VLAN_TAG_BYTES + 12, 0);
    buffer[12..14].copy_from_slice(&TYPE_VLAN.to_be_bytes());
    buffer[14..16].copy_from_slice(&(u16::from(priority) << 13 | vlan).to_be_bytes());
}

fn decode_arp(bytes: &[u8]) -> Result<ArpPacket, DropReason> {
    let arp = bytes.first_chunk::<28>().ok_or(DropReason::Truncated)?;
    let operation = match u16_at(arp, 6) {
        1 => ArpOperation::Request,
        2 => ArpOperation::Reply,
        _ => return Err(DropReason::Arp),
    };
    let sender = Mac(bytes_at(arp, 8));
    if bytes_at(arp, 0) != ARP_PREFIX || sender.is_group() {
        return Err(DropReason::Arp);
    }
    let (sender_ip, target_ip) = (Ipv4Addr::from(bytes_at(arp, 14)), Ipv4Addr::from(bytes_at(arp, 24)));
    Ok(ArpPacket { operation, sender, sender_ip, target: Mac(bytes_at(arp, 18)), target_ip })
}

fn decode_ipv4(bytes: &[u8], checksums: ChecksumOffload) -> Result<UdpDatagram<'_>, DropReason> {
    let (header, packet) = split_ipv4(bytes, checksums.ip)?;
    if header[9] != PROTOCOL_UDP {
        return Err(DropReason::Protocol);
    }
    let (from, to) = (Ipv4Addr::from(bytes_at(header, 12)), Ipv4Addr::from(bytes_at(header, 16)));
    decode_udp(packet, from, to, checksums.udp)
}

/// Checks an IPv4 header. Returns it, and the rest of its packet.
#[inline]
fn split_ipv4(bytes: &[u8], checksum: ChecksumStatus) -> Result<(&[u8; IPV4_BYTES], &[u8]), DropReason> {
    let header = bytes.first_chunk::<IPV4_BYTES>().ok_or(DropReason::Truncated)?;
    match header[0] {
        0x45 => {}
        0x46..=0x4f => return Err(DropReason::Options),
        _ => return Err(DropReason::Header),
    }
    let total = usize::from(u16_at(header, 2));
    if total > bytes.len() {
        return Err(DropReason::Truncated);
    }
    let packet = bytes.get(IPV4_BYTES..total).ok_or(DropReason::Length)?;
    let is_header_good = match checksum {
        ChecksumStatus::Unknown => fold(sum(header, 0)) == 0xffff,
        ChecksumStatus::Good => true,
        ChecksumStatus::Bad => false,
    };
    if !is_header_good {
        return Err(DropReason::IpChecksum);
    }
    if u16_at(header, 6) & FRAGMENT_BITS != 0 {
        return Err(DropReason::Fragment);
    }
    Ok((header, packet))
}

fn decode_udp(
    packet: &[u8],
    from: Ipv4Addr,
    to: Ipv4Addr,
    checksum: ChecksumStatus,
) -> Result<UdpDatagram<'_>, DropReason> {
    let header = packet.first_chunk::<UDP_BYTES>().ok_or(DropReason::Truncated)?;
    let len = usize::from(u16_at(header, 4));
    // A datagram shorter than its packet would leave unaccounted bytes.
    if len != packet.len() {
        return Err(DropReason::Length);
    }
    let is_good = match checksum {
        ChecksumStatus::Unknown => fold(sum(packet, pseudo_header(from, to, len))) == 0xffff,
        ChecksumStatus::Good => true,
        ChecksumStatus::Bad => false,
    };
    if !is_good || u16_at(header, 6) == 0 {
        return Err(DropReason::UdpChecksum);
    }
    let from = SocketAddrV4::new(from, u16_at(header, 0));
    let to = SocketAddrV4::new(to, u16_at(header, 2));
    let sender = from.ip();
    if sender.is_unspecified() || sender.is_multicast() || sender.is_broadcast() || from.port() == 0 {
        return Err(DropReason::Address);
    }
    Ok(UdpDatagram { from, to, payload: &packet[UDP_BYTES..] })
}

/// Encodes an ARP packet with its Ethernet header.
pub fn encode_arp(to: Mac, arp: &ArpPacket) -> [u8; ARP_FRAME_BYTES] {
    let mut frame = [0; ARP_FRAME_BYTES];
    frame[..6].copy_from_slice(&to.0);
    frame[6..12].copy_from_slice(&arp.sender.0);
    frame[12..14].copy_from_slice(&TYPE_ARP.to_be_bytes());
    frame[14..20].copy_from_slice(&ARP_PREFIX);
    frame[21] = match arp.operation {
        ArpOperation::Request => 1,
        ArpOperation::Reply => 2,
    };
    frame[22..28].copy_from_slice(&arp.sender.0);
    frame[28..32].copy_from_slice(&arp.sender_ip.octets());
    frame[32..38].copy_from_slice(&arp.target.0);
    frame[38..42].copy_from_slice(&arp.target_ip.octets());
    frame
}

/// Sender and receiver of a datagram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UdpFlow {
    /// The sending port.
    pub from_mac: Mac,
    /// The receiving port, or the next hop.
    pub to_mac: Mac,
    /// The sender.
    pub from: SocketAddrV4,
    /// The receiver.
    pub to: SocketAddrV4,
}

/// Writes the headers of a datagram whose payload follows them in `frame`, and computes both checksums.
///
/// # Panics
/// If the frame is shorter than the headers, or its payload is longer than [`UDP_PAYLOAD_BYTES_MAX`].
pub fn write_udp_headers(frame: &mut [u8], path: &UdpFlow) {
    let len = write_headers(frame, path);
    let header = fold(sum(&frame[ETHERNET_BYTES..][..IPV4_BYTES], 0));
    frame[24..26].copy_from_slice(&(!header).to_be_bytes());
    let pseudo = pseudo_header(*path.from.ip(), *path.to.ip(), len);
    let checksum = match !fold(sum(&frame[ETHERNET_BYTES + IPV4_BYTES..], pseudo)) {
        0 => 0xffff, // zero means "no checksum"
        checksum => checksum,
    };
    frame[40..42].copy_from_slice(&checksum.to_be_bytes());
}

/// Writes the headers as [`write_udp_headers`] does, for a port that computes both checksums. The IPv4 checksum is
/// zero, the UDP checksum is that of the pseudo header.
///
/// # Panics
/// If the frame is shorter than the headers, or its payload is longer than [`UDP_PAYLOAD_BYTES_MAX`].
pub fn write_offloaded_udp_headers(frame: &mut [u8], path: &UdpFlow) {
    let len = write_headers(frame, path);
    let pseudo = fold(pseudo_header(*path.from.ip(), *path.to.ip(), len));
    frame[40..42].copy_from_slice(&pseudo.to_be_bytes());
}

/// Sets the DSCP, 0 to 63, in the headers of a datagram whose DSCP is 0. Corrects the IPv4 checksum, unless the port
/// computes it.
///
/// # Panics
/// If the frame is shorter than the headers.
pub fn set_dscp(frame: &mut [u8], dscp: u8, is_offloaded: bool) {
    let header = &mut frame[ETHERNET_BYTES..][..IPV4_BYTES];
    header[1] = dscp << 2;
    if !is_offloaded {
        let before = !u16::from_be_bytes([header[10], header[11]]);
        let checksum = !fold(u64::from(before) + u64::from(header[1]));
        header[10..12].copy_from_slice(&checksum.to_be_bytes());
    }
}

/// Writes the headers with checksums of zero. Returns the length in the UDP header.
fn write_headers(frame: &mut [u8], path: &UdpFlow) -> usize {
    let payload = frame.len().checked_sub(UDP_HEADERS_BYTES).expect("a frame has room for its headers");
    assert!(payload <= UDP_PAYLOAD_BYTES_MAX, "a datagram's length has 16 bits");
    let len = payload + UDP_BYTES;
    let head = frame.first_chunk_mut::<UDP_HEADERS_BYTES>().expect("a frame has room for its headers");
    head[..6].copy_from_slice(&path.to_mac.0);
    head[6..12].copy_from_slice(&path.from_mac.0);
    head[12..14].copy_from_slice(&TYPE_IPV4.to_be_bytes());
    head[14..16].copy_from_slice(&[0x45, 0]);
    head[16..18].copy_from_slice(&((len + IPV4_BYTES) as u16).to_be_bytes());
    head[18..20].copy_from_slice(&[0, 0]);
    head[20..22].copy_from_slice(&FLAGS_DONT_FRAGMENT.to_be_bytes());
    head[22..26].copy_from_slice(&[TIME_TO_LIVE, PROTOCOL_UDP, 0, 0]);
    head[26..30].copy_from_slice(&path.from.ip().octets());
    head[30..34].copy_from_slice(&path.to.ip().octets());
    head[34..36].copy_from_slice(&path.from.port().to_be_bytes());
    head[36..38].copy_from_slice(&path.to.port().to_be_bytes());
    head[38..40].copy_from_slice(&(len as u16).to_be_bytes());
    head[40..42].copy_from_slice(&[0, 0]);
    len
}

fn pseudo_header(from: Ipv4Addr, to: Ipv4Addr, len: usize) -> u64 {
    let addresses = u64::from(from.to_bits()) + u64::from(to.to_bits());
    addresses + u64::from(PROTOCOL_UDP) + len as u64
}

/// Adds the bytes' big-endian 32-bit words to `before`. Folded to 16 bits, this equals the sum of 16-bit words.
fn sum(bytes: &[u8], before: u64) -> u64 {
    let (words, rest) = bytes.as_chunks::<4>();
    let whole: u64 = words.iter().map(|word| u64::from(u32::from_be_bytes(*word))).sum();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    before + whole + u64::from(u32::from_be_bytes(last))
}

/// Folds a sum to 16 bits in ones' complement.
fn fold(mut sum: u64) -> u16 {
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    sum as u16
}

fn bytes_at<const AT: usize, const LEN: usize>(bytes: &[u8; AT], from: usize) -> [u8; LEN] {
    core::array::from_fn(|at| bytes[from + at])
}

fn u16_at<const AT: usize>(bytes: &[u8; AT], from: usize) -> u16 {
    u16::from_be_bytes(bytes_at(bytes, from))
}

#[cfg(test)]
mod tests;
