//! Network stack of one lane: handles frames and routes datagrams. Independent of DPDK, so that tests need no port.

use core::net::{Ipv4Addr, SocketAddrV4};

use super::neighbours::{ArpUpdate, NeighbourEvent, NeighbourLookup, NeighbourTable};
use super::{DpdkCounters, DpdkNetwork};
use crate::limits::VOTERS_MAX;
use crate::types::Time;
use crate::wire::ethernet::ping::{self, Ping};
use crate::wire::ethernet::{
    ARP_FRAME_BYTES, ArpOperation, ArpPacket, ChecksumOffload, DropReason, Mac, Packet, UdpDatagram, UdpFlow,
    decode_in_vlan, encode_arp,
};

/// Maximum destinations whose path changes are reported: for each voter its current and one earlier address.
const DESTINATIONS_MAX: usize = 2 * VOTERS_MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    pub(super) mac: Mac,
    pub(super) address: Ipv4Addr,
    pub(super) prefix_bits: u8,
    pub(super) network: DpdkNetwork,
}

#[derive(Debug)]
pub(super) struct Stack {
    lane: u16,
    lanes: u16,
    /// UDP port of lane 0. Lane i uses the port `udp_port + i`.
    udp_port: u16,
    interfaces: Vec<(Interface, NeighbourTable)>,
    /// Addresses that this lane has sent to.
    destinations: Vec<SocketAddrV4>,
    pub(super) counters: DpdkCounters,
}

/// The action for a received frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FrameAction<'a> {
    /// None. The reason was counted.
    Dropped,
    /// A datagram for this lane.
    Datagram { from: SocketAddrV4, bytes: &'a [u8] },
    /// A datagram for another lane.
    ForLane(u16),
    /// An echo request to answer on the same port.
    Ping(Ping<'a>),
    /// An ARP packet.
    Arp {
        /// Reply to send on the same port.
        answer: Option<[u8; ARP_FRAME_BYTES]>,
        /// Host whose address is new or has changed.
        found: Option<Ipv4Addr>,
        /// Whether to pass the packet to the other lanes, which may need it too.
        share: bool,
    },
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// Send it over this port.
    Path(usize, UdpFlow),
    /// The destination's Ethernet address is unknown: send this ARP request over this port.
    Resolve(usize, [u8; ARP_FRAME_BYTES]),
    /// Drop it. The reason was counted.
    Dropped,
}

impl Interface {
    /// Whether `ip` is the address of another host in this network.
    pub(super) fn is_neighbour(&self, ip: Ipv4Addr) -> bool {
        let host_bits = u32::MAX.checked_shr(self.prefix_bits.into()).unwrap_or(0);
        let host = ip.to_bits() & host_bits;
        // A /31 network has no network address and no broadcast address.
        let usable = self.prefix_bits >= 31 || (host != 0 && host != host_bits);
        (ip.to_bits() ^ self.address.to_bits()) & !host_bits == 0 && usable && ip != self.address
    }

    /// Returns the gateway if there is one, and `ip` is a host outside this network.
    fn gateway_to(&self, ip: Ipv4Addr) -> Option<Ipv4Addr> {
        let is_outside = (ip.to_bits() ^ self.address.to_bits()).leading_zeros() < self.prefix_bits.into();
        let is_host = !(ip.is_unspecified() || ip.is_multicast() || ip.is_broadcast() || ip.is_loopback());
        self.network.gateway.filter(|_| is_outside && is_host)
    }

    /// Whether a packet with these addresses is for this port, and from a host that it can reach.
    fn accepts(&self, from: Ipv4Addr, to: Ipv4Addr) -> bool {
        to == self.address && (self.is_neighbour(from) || self.gateway_to(from).is_some())
    }
}

impl Stack {
    pub(super) fn new(lane: u16, lanes: u16, udp_port: u16, interfaces: Vec<Interface>) -> Stack {
        assert!(lane < lanes, "lane {lane} of {lanes}");
        let interfaces = interfaces.into_iter().map(|interface| (interface, NeighbourTable::new())).collect();
        let destinations = Vec::with_capacity(DESTINATIONS_MAX);
        Stack { lane, lanes, udp_port, interfaces, destinations, counters: DpdkCounters::default() }
    }

    /// Handles a frame that arrived on `port`. It must have the tag of the port's VLAN.
    pub(super) fn receive<'a>(
        &mut self,
        port: usize,
        frame: &'a [u8],
        sums: ChecksumOffload,
        now: Time,
    ) -> FrameAction<'a> {
        self.receive_in_vlan(port, frame, self.interfaces[port].0.network.vlan, sums, now)
    }

    /// Handles a frame that must have the tag of `vlan`. That is `None` if the port has checked and removed its tag.
    pub(super) fn receive_in_vlan<'a>(
        &mut self,
        port: usize,
        frame: &'a [u8],
        vlan: Option<u16>,
        sums: ChecksumOffload,
        now: Time,
    ) -> FrameAction<'a> {
        let ethernet = match decode_in_vlan(frame, vlan, sums) {
            Ok(ethernet) => ethernet,
            Err(why) => return self.refuse(port, frame, vlan, why),
        };
        let mac = self.interfaces[port].0.mac;
        match ethernet.packet {
            Packet::Arp(arp) if ethernet.to == mac || ethernet.to == Mac::BROADCAST => {
                self.receive_arp(port, &arp, now)
            }
            Packet::Udp(udp) if ethernet.to == mac => self.receive_udp(port, &udp),
            _ => {
                self.counters.other_station += 1;
                FrameAction::Dropped
            }
        }
    }

    /// Counts a frame that is neither ARP nor UDP, unless it is a ping for this port.
    #[cold]
    fn refuse<'a>(&mut self, port: usize, frame: &'a [u8], vlan: Option<u16>, why: DropReason) -> FrameAction<'a> {
        let interface = &self.interfaces[port].0;
        if why == DropReason::Protocol
            && let Some(ping) = ping::decode(frame, vlan)
            && ping.to_mac == interface.mac
            && interface.accepts(ping.from, ping.to)
        {
            return FrameAction::Ping(ping);
        }
        self.counters.refused[why as usize] += 1;
        FrameAction::Dropped
    }

    fn receive_udp<'a>(&mut self, port: usize, udp: &UdpDatagram<'a>) -> FrameAction<'a> {
        if !self.interfaces[port].0.accepts(*udp.from.ip(), *udp.to.ip()) {
            self.counters.other_address += 1;
            return FrameAction::Dropped;
        }
        match udp.to.port().checked_sub(self.udp_port) {
            Some(lane) if lane == self.lane => {
                self.counters.datagrams_in += 1;
                self.counters.bytes_in += udp.payload.len() as u64;
                FrameAction::Datagram { from: udp.from, bytes: udp.payload }
            }
            Some(lane) if lane < self.lanes => FrameAction::ForLane(lane),
            _ => {
                self.counters.other_port += 1;
                FrameAction::Dropped
            }
        }
    }

    fn receive_arp(&mut self, port: usize, arp: &ArpPacket, now: Time) -> FrameAction<'static> {
        let (interface, neighbours) = &mut self.interfaces[port];
        self.counters.arp_in += 1;
        if arp.sender_ip == interface.address && arp.sender != interface.mac {
            // Another host uses this port's address, or pretends to.
            self.counters.conflicts += 1;
            return FrameAction::Dropped;
        }
        if !interface.is_neighbour(arp.sender_ip) {
            self.counters.other_address += 1;
            return FrameAction::Dropped;
        }
        let learned = neighbours.learn(arp.sender_ip, arp.sender, now);
        let asked = arp.operation == ArpOperation::Request && arp.target_ip == interface.address;
        let answer = asked.then(|| {
            self.counters.arp_answered += 1;
            let reply = ArpPacket {
                operation: ArpOperation::Reply,
                sender: interface.mac,
                sender_ip: interface.address,
                target: arp.sender,
                target_ip: arp.sender_ip,
            };
            encode_arp(arp.sender, &reply)
        });
        let found = (learned == ArpUpdate::New).then_some(arp.sender_ip);
        // Requests can come in floods. Other lanes need only replies and announcements.
        let share = self.lanes > 1 && (arp.operation == ArpOperation::Reply || arp.sender_ip == arp.target_ip);
        FrameAction::Arp { answer, found, share }
    }

    /// Returns the port for a destination, and the neighbour that gets its frames.
    fn next_hop(&self, to: Ipv4Addr) -> Option<(usize, Ipv4Addr)> {
        if let Some(port) = self.interfaces.iter().position(|(interface, _)| interface.is_neighbour(to)) {
            return Some((port, to));
        }
        self.interfaces.iter().enumerate().find_map(|(port, (interface, _))| Some((port, interface.gateway_to(to)?)))
    }

    pub(super) fn route(&mut self, to: SocketAddrV4, now: Time) -> Route {
        let Some((port, hop)) = self.next_hop(*to.ip()) else {
            self.counters.no_route += 1;
            return Route::Dropped;
        };
        self.add_destination(to);
        let (interface, neighbours) = &mut self.interfaces[port];
        match neighbours.lookup(hop, now) {
            NeighbourLookup::Known(to_mac) => {
                let from = SocketAddrV4::new(interface.address, self.udp_port + self.lane);
                Route::Path(port, UdpFlow { from_mac: interface.mac, to_mac, from, to })
            }
            NeighbourLookup::SendRequest => {
                self.counters.unresolved += 1;
                self.counters.arp_asked += 1;
                Route::Resolve(port, interface.arp_request(hop))
            }
            NeighbourLookup::Pending => {
                self.counters.unresolved += 1;
                Route::Dropped
            }
        }
    }

    fn add_destination(&mut self, to: SocketAddrV4) {
        if !self.destinations.contains(&to) {
            if self.destinations.len() == DESTINATIONS_MAX {
                self.destinations.remove(0);
            }
            self.destinations.push(to);
        }
    }

    /// Returns a due ARP request to send on `port` as `Ok`, or a host that has expired as `Err`.
    pub(super) fn due(&mut self, port: usize, now: Time) -> Option<Result<[u8; ARP_FRAME_BYTES], Ipv4Addr>> {
        let (interface, neighbours) = &mut self.interfaces[port];
        match neighbours.due(now)? {
            NeighbourEvent::SendRequest(ip) => {
                self.counters.arp_asked += 1;
                Some(Ok(interface.arp_request(ip)))
            }
            NeighbourEvent::Expired(ip) => Some(Err(ip)),
        }
    }

    pub(super) fn next_due(&self) -> Time {
        self.interfaces.iter().map(|(_, neighbours)| neighbours.next_due()).min().unwrap_or(Time::NEVER)
    }

    /// Returns the destinations whose frames go to this neighbour.
    pub(super) fn destinations_at(&self, ip: Ipv4Addr) -> impl Iterator<Item = SocketAddrV4> + '_ {
        self.destinations.iter().copied().filter(move |to| self.next_hop(*to.ip()).is_some_and(|(_, hop)| hop == ip))
    }

    /// Returns the destinations whose frames leave through this port.
    pub(super) fn destinations_on(&self, port: usize) -> impl Iterator<Item = SocketAddrV4> + '_ {
        self.destinations.iter().copied().filter(move |to| self.next_hop(*to.ip()).is_some_and(|(at, _)| at == port))
    }

    /// Forgets the Ethernet addresses of the hosts in this port's network.
    pub(super) fn forget_neighbours(&mut self, port: usize) {
        self.interfaces[port].1.clear();
    }

    /// Returns an ARP announcement of this port's address.
    pub(super) fn announcement(&self, port: usize) -> [u8; ARP_FRAME_BYTES] {
        let interface = &self.interfaces[port].0;
        interface.arp_request(interface.address)
    }
}

impl Interface {
    fn arp_request(&self, target_ip: Ipv4Addr) -> [u8; ARP_FRAME_BYTES] {
        let operation = ArpOperation::Request;
        let (sender, sender_ip, target) = (self.mac, self.address, Mac([0; 6]));
        encode_arp(Mac::BROADCAST, &ArpPacket { operation, sender, sender_ip, target, target_ip })
    }
}

#[cfg(test)]
mod tests;
