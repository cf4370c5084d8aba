//! Datagrams over UDP, through the kernel's network stack.
//!
//! Each lane has one port, with the address of its TCP link. Nothing is allocated after start: datagrams to send wait
//! in one bounded queue, and received ones use memory that the carrier owns.
//!
//! **Sockets.** Each peer with a known address has a socket connected to it ([`UdpOptions::connected_peers`]). The
//! kernel then looks up the route once, and a flood from strangers cannot fill the peer's receive buffer. All other
//! senders share one socket, which is read less often and in small batches.
//!
//! **MTU.** IP fragmentation is disabled, so a datagram is at most as long as the configured MTU allows. One that is
//! too long for its path is lost, counted and reported.
//!
//! **Errors.** The socket's error queue returns ICMP errors with the address that they concern. They are hints, because
//! ICMP can be forged. Neither an error of one peer nor a failed interface ends the carrier: the datagram is lost.
//!
//! **Receive buffer.** Each socket holds a window of datagrams for each of its peers. If the system grants less memory,
//! the window is smaller, and [`UdpCarrier::notes`] names the setting to change.
//!
//! **Oversized datagrams.** Copying them would cost the lane time, so the kernel truncates them. Joined datagrams are
//! spared, which [`UdpOptions::begins_with`] identifies.
//!
//! **Joined datagrams.** Consecutive datagrams of equal length to one address pass to and from the kernel as one
//! (UDP_SEGMENT, UDP_GRO). Over loopback with an MTU of 1500 bytes, this cuts the round trip of a 1 MiB frame from 2.8
//! ms to 0.8 ms. A stream of short datagrams is 7 times as fast. A single datagram costs the same.
//!
//! **Kernel interface.** The carrier uses the system calls recvmmsg and sendmmsg. A variant over io_uring was slower
//! for a spinning lane: an arrival queues work that the lane must enter the kernel to complete.

mod base;
mod connected;
#[cfg(test)]
mod link_tests;
mod queue;
pub(super) mod socket;
mod syscalls;
#[cfg(test)]
mod tests;

use std::fmt;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;

use self::base::UdpBase;
pub(crate) use self::base::buffer_limit_bytes;
use self::syscalls::SyscallDriver;
use super::datagram::{Carrier, CarrierEvent};
use crate::address::{Address, Resolution, Resolver};
use crate::io::Full;
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::{NodeId, Time};

/// Options of a [`UdpCarrier`].
#[derive(Debug)]
pub struct UdpOptions {
    /// The shared socket. The node binds it, so that a port in use is detected at start.
    pub socket: UdpSocket,
    /// Number of peers that may send at once.
    pub peers: usize,
    /// Fixed addresses of peers. Each gets a socket of its own.
    pub connected_peers: Vec<SocketAddr>,
    /// Peers with a DNS name, which is resolved at every dial. They share a receive buffer.
    pub named_peers: Vec<(NodeId, Address)>,
    /// Longest IP packet that every path carries, in bytes: 1500 on most Ethernets, 65536 on loopback.
    pub mtu_bytes: usize,
    /// Lets the kernel poll the device's queue for a spinning lane.
    pub busy_poll: bool,
    /// Joins datagrams of equal length to and from the kernel. Disable it if a device handles them wrongly.
    pub joins: bool,
    /// First bytes of every valid datagram. The kernel truncates oversized datagrams that begin differently.
    pub begins_with: Option<[u8; 4]>,
}

impl UdpOptions {
    /// Returns the options that suit most lanes.
    pub fn new(socket: UdpSocket, peers: usize, mtu_bytes: usize) -> UdpOptions {
        UdpOptions {
            socket,
            peers,
            connected_peers: Vec::new(),
            named_peers: Vec::new(),
            mtu_bytes,
            busy_poll: false,
            joins: true,
            begins_with: None,
        }
    }
}

/// Counters of a carrier since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UdpCounters {
    /// Datagrams received.
    pub datagrams_in: u64,
    /// Bytes of the datagrams received.
    pub bytes_in: u64,
    /// Datagrams sent.
    pub datagrams_out: u64,
    /// Bytes of the datagrams sent.
    pub bytes_out: u64,
    /// Messages sent to the kernel. One message can hold several joined datagrams.
    pub messages_out: u64,
    /// Messages received from the kernel. One message can hold several joined datagrams.
    pub messages_in: u64,
    /// Sends rejected as `Full`.
    pub full: u64,
    /// Datagrams dropped because they exceed [`Carrier::datagram_bytes_max`] or the path's MTU, in either direction.
    pub too_long: u64,
    /// Datagrams that the kernel refused to send: no route, an interface that is down, a filter.
    pub unsent: u64,
    /// Reports of unreachable peers and broken paths.
    pub unreachable: u64,
    /// Datagrams dropped because the sender's address is missing.
    pub no_address: u64,
}

/// Carries the datagrams of one lane over UDP.
pub struct UdpCarrier {
    base: UdpBase,
    driver: SyscallDriver,
    reactor: Reactor,
    named: Vec<(NodeId, Address)>,
    resolver: Resolver,
}

impl UdpCarrier {
    /// Creates a carrier. Fails if the MTU is out of bounds, or if the system rejects an essential socket option.
    pub fn new(options: UdpOptions, reactor: &Reactor) -> io::Result<UdpCarrier> {
        let named = options.named_peers.clone();
        let base = UdpBase::new(options)?;
        let driver = SyscallDriver::new(&base);
        // The carrier must exist before its sockets are registered: dropping it after an error deregisters them.
        let resolver = Resolver::default();
        let carrier = UdpCarrier { base, driver, reactor: reactor.clone(), named, resolver };
        for (key, socket) in carrier.base.sockets() {
            reactor.register_for_park(socket.as_fd(), FdOwner::Udp, key)?;
        }
        Ok(carrier)
    }

    /// Accepts a further peer, or another address of a peer. A new address uses the shared socket.
    pub(crate) fn set_peer(&mut self, id: NodeId, address: &Address) {
        self.named.retain(|(known, _)| *known != id);
        if address.dns_name().is_some() {
            self.named.push((id, address.clone()));
        }
        if address.socket_addr().and_then(|address| self.base.connected_to(address)).is_none() {
            self.base.all_connected = false;
            self.driver.expect_shared_peers();
        }
    }

    /// Marks all datagrams with `dscp`.
    #[cfg(feature = "node")]
    pub(crate) fn set_dscp(&self, dscp: u8) -> io::Result<()> {
        self.base.sockets().try_for_each(|(_, socket)| super::dscp::mark(socket, dscp))
    }

    /// Returns messages about limits of this machine. Each names what is missing and how to fix it.
    pub fn notes(&self) -> &[String] {
        &self.base.notes
    }

    /// Returns the counters since creation.
    pub fn counters(&self) -> &UdpCounters {
        &self.base.counters
    }

    /// Returns the address of the shared socket.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.base.socket.local_addr()
    }
}

impl fmt::Debug for UdpCarrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UdpCarrier").field("socket", &self.base.socket).finish_non_exhaustive()
    }
}

impl fmt::Display for UdpCarrier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (bytes, window) = (self.base.datagram_bytes_max, self.base.window);
        write!(f, "udp with datagrams of {bytes} bytes, {window} in flight per peer")
    }
}

impl Carrier for UdpCarrier {
    type Address = SocketAddr;

    const RELIABLE: bool = false;

    fn datagram_bytes_max(&self) -> usize {
        self.base.datagram_bytes_max
    }

    fn window(&self) -> usize {
        self.base.window
    }

    fn poll(&mut self, now: Time, sink: &mut impl FnMut(CarrierEvent<'_, SocketAddr>)) -> usize {
        let mut events = 0;
        self.driver.poll(&mut self.base, &self.reactor, now, &mut |event| {
            events += 1;
            sink(event);
        });
        events
    }

    fn send(&mut self, to: SocketAddr, parts: &[&[u8]]) -> Result<(), Full<()>> {
        if !self.base.can_send(to, parts) || self.base.queue.push(to, parts) {
            return Ok(());
        }
        self.base.flush();
        if self.base.queue.push(to, parts) {
            return Ok(());
        }
        self.base.counters.full += 1;
        Err(Full(()))
    }

    fn flush(&mut self) {
        self.base.flush();
    }

    fn next_wake(&self) -> Time {
        self.driver.next_wake(&self.base)
    }

    fn locate(&mut self, peer: NodeId, before: SocketAddr) -> Option<SocketAddr> {
        let Some((_, address)) = self.named.iter().find(|(id, _)| *id == peer) else { return Some(before) };
        match self.resolver.resolve(address) {
            Resolution::Ready(found) => {
                self.base.resolved(peer);
                Some(found)
            }
            Resolution::Pending => None,
            Resolution::Failed(error) => {
                self.base.not_resolved(peer, address, &error);
                None
            }
        }
    }
}

impl Drop for UdpCarrier {
    fn drop(&mut self) {
        for (key, socket) in self.base.sockets() {
            self.reactor.deregister(socket.as_fd(), FdOwner::Udp, key);
        }
    }
}
