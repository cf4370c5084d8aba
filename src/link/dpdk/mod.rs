//! Datagrams over ports that DPDK drives: a bound NIC, shared memory with another process on this host (memif), or a
//! kernel interface (af_packet). This process handles Ethernet, ARP, IPv4 and UDP ([`crate::wire::ethernet`]).
//!
//! ```text
//! lane i ── LaneQueues ── queue i of every port ── one Stack: ARP, addresses, dispatch to lanes
//!    │ one thread per process: sets ports up; monitors links and drops; reconnects memif clients
//! ```
//! **Ports.** Each port has an address and a network. A peer is reached over the port whose network contains its
//! address, or else through a port's gateway. Memif is point to point, so a node has one memif port and one network per
//! peer.
//!
//! **Lanes.** Lane i listens on UDP port + i. A port that supports it steers those datagrams into queue i. Datagrams on
//! another lane's queue are forwarded through a bounded ring. Over memif, queue i is connected to queue i.
//!
//! **Copies.** A sent datagram is copied once, into the port's buffer. A received one is read in the port's buffer.
//! Sending without that copy would require the log's buffers to be in memory that the device may read.
//!
//! **Polling.** DPDK offers nothing to wait for, so a parked lane polls every [`IDLE_POLL`]. With
//! `cpu.busy_poll`, as in production, lanes do not park.
//!
//! DPDK starts once per process, so all nodes in a process share its arguments. Its drivers are plugins: Debian's
//! package libdpdk-dev has them for building, librte-net-* for running.

mod control;
mod diagnostics;
mod eal;
mod host;
mod mbuf;
mod neighbours;
mod options;
mod reconnect;
mod stack;
mod stale_dirs;

use core::fmt;
use std::net::SocketAddrV4;
use std::time::Duration;

pub(crate) use self::eal::load;
use self::host::{LaneQueues, PortState};
use self::mbuf::EthernetFrame;
pub use self::options::{DpdkDevice, DpdkNetwork, DpdkOptions, DpdkPortOptions};
use self::stack::{FrameAction, Interface, Route, Stack};
use super::datagram::{Carrier, CarrierEvent, WINDOW_MIN};
use crate::io::Full;
use crate::limits::DPDK_BURST_FRAMES;
use crate::logging::Reporter;
use crate::types::Time;
use crate::wire::ethernet::{
    self, ARP_FRAME_BYTES, DropReason, ETHERNET_BYTES, UDP_HEADERS_BYTES, UdpFlow, VLAN_TAG_BYTES,
};

/// Time between polls of an idle lane that parks.
pub const IDLE_POLL: Duration = Duration::from_micros(50);

/// Reason why DPDK or its ports are unavailable, in one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DpdkError(String);

/// Totals of a carrier since its creation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DpdkCounters {
    /// Datagrams received.
    pub datagrams_in: u64,
    /// Bytes in received datagrams.
    pub bytes_in: u64,
    /// Datagrams accepted for sending.
    pub datagrams_out: u64,
    /// Bytes in sent datagrams.
    pub bytes_out: u64,
    /// Sends rejected because a ring was full.
    pub full: u64,
    /// Sends rejected because no frame buffer was free.
    pub no_memory: u64,
    /// Datagrams dropped because the destination's Ethernet address was unknown.
    pub unresolved: u64,
    /// Datagrams dropped because the port's link was down.
    pub link_down: u64,
    /// Datagrams dropped because no port's network contains the destination, and no port has a gateway.
    pub no_route: u64,
    /// Frames forwarded to the lane that they belong to.
    pub forwarded: u64,
    /// Frames dropped because the lane that they belong to was absent or had a full ring.
    pub forward_dropped: u64,
    /// Frames dropped because they were addressed to another station.
    pub other_station: u64,
    /// Frames dropped because the destination was not the port's address, or the port has no route to the source.
    pub other_address: u64,
    /// Datagrams dropped because no lane uses their UDP port.
    pub other_port: u64,
    /// Frames dropped because they came in several segments, and so were longer than the port's MTU.
    pub scattered: u64,
    /// Undecodable frames per [`DropReason`]. See [`DpdkCounters::refused()`].
    pub refused: [u64; DropReason::ALL.len()],
    /// Valid ARP packets received.
    pub arp_in: u64,
    /// ARP requests answered.
    pub arp_answered: u64,
    /// ARP requests sent.
    pub arp_asked: u64,
    /// ARP packets from other hosts that claim a port's own address.
    pub conflicts: u64,
}

/// The carrier of one lane over the node's ports.
#[derive(Debug)]
pub struct DpdkCarrier {
    queues: LaneQueues,
    stack: Stack,
    ports: Vec<TxBuffer>,
    incoming: Vec<EthernetFrame>,
    /// Link generation at the last poll.
    generation: u32,
    now: Time,
    conflicts_reported: u64,
    reporter: Reporter,
    datagram_bytes_max: usize,
    window: usize,
    lane: u16,
}

#[derive(Debug)]
struct TxBuffer {
    up: bool,
    /// Never grows.
    frames: Vec<EthernetFrame>,
}

impl DpdkCarrier {
    /// Opens the carrier of one lane, on untagged networks without a router. See [`DpdkCarrier::open_in`].
    pub fn open(options: &DpdkOptions, lane: u16) -> Result<DpdkCarrier, DpdkError> {
        DpdkCarrier::open_in(options, &vec![DpdkNetwork::default(); options.ports.len()], lane)
    }

    /// Opens the carrier of one lane, with a network for each port. Call it on the lane's thread. The first call waits
    /// until another thread has started DPDK and the ports.
    pub fn open_in(options: &DpdkOptions, networks: &[DpdkNetwork], lane: u16) -> Result<DpdkCarrier, DpdkError> {
        options.check()?;
        options.check_networks(networks)?;
        eal::start(&options.eal, options.memory_mib()).map_err(|error| host::explain_start(options, error))?;
        let queues = host::acquire_lane(options, networks, lane)?;
        let interfaces: Vec<Interface> = queues.host.ports.iter().map(|port| port.interface).collect();
        let room = || TxBuffer { up: false, frames: Vec::with_capacity(DPDK_BURST_FRAMES) };
        let ports = interfaces.iter().map(|_| room()).collect();
        let mtu = options.ports.iter().map(|port| port.mtu).min().expect("checked: there is a port");
        Ok(DpdkCarrier {
            window: window(options, &queues),
            stack: Stack::new(lane, options.lanes, options.udp_port, interfaces),
            ports,
            incoming: Vec::with_capacity(DPDK_BURST_FRAMES),
            // Differs from the current generation, so that the first poll checks the links.
            generation: queues.generation().wrapping_sub(1),
            now: Time(0),
            conflicts_reported: 0,
            reporter: Reporter::default(),
            datagram_bytes_max: usize::from(mtu) - ethernet::IPV4_BYTES - ethernet::UDP_BYTES,
            queues,
            lane,
        })
    }

    /// Describes DPDK and each port in one line, for the log.
    pub fn notes(&self) -> Vec<String> {
        self.queues.notes.clone()
    }

    /// Returns the frames that the ports themselves have lost, up to a second ago: port, reason and total. Only lane 0
    /// returns them, because the lanes share the ports.
    pub(crate) fn port_drops(&self) -> impl Iterator<Item = (&str, &'static str, u64)> {
        let ports = self.queues.host.ports.iter().filter(|_| self.lane == 0);
        ports.flat_map(|port| port.drops.totals().map(|(reason, total)| (port.name.as_str(), reason, total)))
    }

    /// Returns the totals since this carrier was created.
    pub fn counters(&self) -> DpdkCounters {
        self.stack.counters
    }

    /// Handles link changes that the monitor thread has published.
    fn poll_links(&mut self, sink: &mut impl FnMut(CarrierEvent<'_, SocketAddrV4>)) {
        let generation = self.queues.generation();
        if generation == self.generation {
            return;
        }
        self.generation = generation;
        for at in 0..self.ports.len() {
            let up = self.queues.host.ports[at].link.load() == PortState::Up;
            if up == self.ports[at].up {
                continue;
            }
            self.ports[at].up = up;
            // Other hosts may be behind a port after it comes back.
            self.stack.forget_neighbours(at);
            self.ports[at].frames.clear();
            if up {
                self.queue_arp(at, &self.stack.announcement(at));
                self.resolve_destinations(at);
            } else {
                self.stack.destinations_on(at).for_each(|to| sink(CarrierEvent::PathBroken(to)));
            }
        }
    }

    /// Sends ARP requests for the destinations on a port.
    fn resolve_destinations(&mut self, port: usize) {
        for number in 0.. {
            let Some(to) = self.stack.destinations_on(port).nth(number) else { return };
            if let Route::Resolve(port, question) = self.stack.route(to, self.now) {
                self.queue_arp(port, &question);
            }
        }
    }

    /// Repeats ARP requests for silent hosts, and reports those that have expired.
    fn refresh_neighbours(&mut self, sink: &mut impl FnMut(CarrierEvent<'_, SocketAddrV4>)) {
        if self.stack.next_due() > self.now {
            return;
        }
        for port in 0..self.ports.len() {
            while let Some(due) = self.stack.due(port, self.now) {
                match due {
                    Ok(question) => self.queue_arp(port, &question),
                    Err(host) => self.stack.destinations_at(host).for_each(|to| sink(CarrierEvent::PathBroken(to))),
                }
            }
        }
    }

    /// Handles the frames in `incoming`, which came from one port or from other lanes.
    fn handle_frames(&mut self, sink: &mut impl FnMut(CarrierEvent<'_, SocketAddrV4>), is_forwarded: bool) {
        let mut incoming = core::mem::take(&mut self.incoming);
        for frame in incoming.drain(..) {
            let id = frame.port();
            // Frames come only from this node's ports. Drop one with another port number.
            let Some(port) = self.queues.host.ports.iter().position(|port| port.id == id) else { continue };
            self.handle_frame(port, frame, sink, is_forwarded);
        }
        self.incoming = incoming;
    }

    fn handle_frame(
        &mut self,
        port: usize,
        frame: EthernetFrame,
        sink: &mut impl FnMut(CarrierEvent<'_, SocketAddrV4>),
        is_forwarded: bool,
    ) {
        let Some(bytes) = frame.bytes() else {
            self.stack.counters.scattered += 1;
            return;
        };
        let vlan = self.queues.host.ports[port].interface.network.vlan;
        let is_stripped = vlan.is_some_and(|vlan| frame.stripped_vlan() == vlan);
        let action = if is_stripped {
            self.stack.receive_in_vlan(port, bytes, None, frame.checksums(), self.now)
        } else {
            self.stack.receive(port, bytes, frame.checksums(), self.now)
        };
        match action {
            FrameAction::Dropped => {}
            FrameAction::Ping(ping) => {
                if ping.reply_bytes() <= UDP_HEADERS_BYTES + self.datagram_bytes_max {
                    self.queue_frame(port, ping.reply_bytes(), |reply| ping.write_reply(reply));
                }
            }
            FrameAction::Datagram { from, bytes } => sink(CarrierEvent::Datagram { from, bytes }),
            FrameAction::ForLane(lane) => match self.queues.forward(lane, frame) {
                Ok(()) => self.stack.counters.forwarded += 1,
                Err(_) => self.stack.counters.forward_dropped += 1,
            },
            FrameAction::Arp { answer, found, share } => {
                // On a shared port, all lanes get each ARP packet from the link monitor.
                let is_shared = self.queues.host.ports[port].sharing.is_some();
                if let Some(answer) = answer.filter(|_| !is_forwarded || (is_shared && self.lane == 0)) {
                    self.queue_arp(port, &answer);
                }
                if share && !is_forwarded {
                    let tag_bytes = if vlan.is_some() && !is_stripped { VLAN_TAG_BYTES } else { 0 };
                    let mut untagged = [0; ARP_FRAME_BYTES];
                    untagged[..12].copy_from_slice(&bytes[..12]);
                    untagged[12..].copy_from_slice(&bytes[12 + tag_bytes..][..ARP_FRAME_BYTES - 12]);
                    self.queues.share_arp(port, &untagged);
                }
                for to in found.into_iter().flat_map(|host| self.stack.destinations_at(host)) {
                    sink(CarrierEvent::Reachable(to));
                }
            }
        }
    }

    fn queue_arp(&mut self, port: usize, bytes: &[u8]) {
        self.queue_frame(port, bytes.len(), |frame| frame.copy_from_slice(bytes));
    }

    /// Queues a frame that `write` fills. Drops it if there is no room, because ARP requests and pings are repeated.
    fn queue_frame(&mut self, port: usize, len_bytes: usize, write: impl FnOnce(&mut [u8])) {
        if self.has_room(port) {
            let network = &self.queues.host.ports[port].interface.network;
            let frame = EthernetFrame::build(self.queues.pool(port), network, len_bytes, write);
            self.ports[port].frames.extend(frame);
        }
    }

    /// Builds the frame of a datagram with `len` bytes in `parts`. `None` if no buffer is free.
    fn build_datagram(&self, port: usize, path: &UdpFlow, parts: &[&[u8]], len: usize) -> Option<EthernetFrame> {
        let pool = self.queues.pool(port);
        let port = &self.queues.host.ports[port];
        let network = &port.interface.network;
        let mut frame = EthernetFrame::build(pool, network, UDP_HEADERS_BYTES + len, |bytes| {
            let mut rest = &mut bytes[UDP_HEADERS_BYTES..];
            for part in parts {
                let (place, behind) = rest.split_at_mut(part.len());
                place.copy_from_slice(part);
                rest = behind;
            }
            if port.tx_checksums {
                ethernet::write_offloaded_udp_headers(bytes, path);
            } else {
                ethernet::write_udp_headers(bytes, path);
            }
            if network.dscp != 0 {
                ethernet::set_dscp(bytes, network.dscp, port.tx_checksums);
            }
        })?;
        if port.tx_checksums {
            frame.offload_checksums(ETHERNET_BYTES + network.vlan.map_or(0, |_| VLAN_TAG_BYTES));
        }
        Some(frame)
    }

    /// Makes room for one more frame to this port. Returns `false` if the port accepts none.
    fn has_room(&mut self, port: usize) -> bool {
        if self.ports[port].frames.len() == DPDK_BURST_FRAMES {
            self.transmit(port);
        }
        self.ports[port].frames.len() < DPDK_BURST_FRAMES
    }

    fn transmit(&mut self, port: usize) {
        let frames = &mut self.ports[port].frames;
        if !frames.is_empty() {
            self.queues.transmit(port, frames);
        }
    }

    fn report_conflicts(&mut self) {
        if self.stack.counters.conflicts > self.conflicts_reported {
            self.conflicts_reported = self.stack.counters.conflicts;
            let count = self.conflicts_reported;
            self.reporter.log(
                self.now,
                format_args!("another host claims the address of one of this node's DPDK ports ({count} times so far)"),
            );
        }
    }
}

impl Carrier for DpdkCarrier {
    type Address = SocketAddrV4;

    const RELIABLE: bool = false;

    fn datagram_bytes_max(&self) -> usize {
        self.datagram_bytes_max
    }

    fn window(&self) -> usize {
        self.window
    }

    fn poll(&mut self, now: Time, sink: &mut impl FnMut(CarrierEvent<'_, SocketAddrV4>)) -> usize {
        self.now = now;
        let mut events = 0;
        let mut sink = |event: CarrierEvent<'_, SocketAddrV4>| {
            events += 1;
            sink(event);
        };
        self.poll_links(&mut sink);
        self.refresh_neighbours(&mut sink);
        for port in 0..self.ports.len() {
            if self.queues.receive(port, &mut self.incoming) > 0 {
                self.handle_frames(&mut sink, false);
            }
        }
        if self.queues.host.has_forwarding && self.queues.receive_forwarded(&mut self.incoming) > 0 {
            self.handle_frames(&mut sink, true);
        }
        // Sends ARP replies even if nothing else is sent in this turn, and retries frames that the port did not accept.
        self.flush();
        self.report_conflicts();
        events
    }

    fn send(&mut self, to: SocketAddrV4, parts: &[&[u8]]) -> Result<(), Full<()>> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        assert!(len <= self.datagram_bytes_max, "a datagram of {len} bytes is too long");
        let (port, path) = match self.stack.route(to, self.now) {
            Route::Path(port, path) => (port, path),
            Route::Resolve(port, question) => {
                self.queue_arp(port, &question);
                return Ok(());
            }
            Route::Dropped => return Ok(()),
        };
        if !self.ports[port].up {
            self.stack.counters.link_down += 1;
            return Ok(());
        }
        if !self.has_room(port) {
            self.stack.counters.full += 1;
            return Err(Full(()));
        }
        let Some(frame) = self.build_datagram(port, &path, parts, len) else {
            self.stack.counters.no_memory += 1;
            return Err(Full(()));
        };
        self.ports[port].frames.push(frame);
        self.stack.counters.datagrams_out += 1;
        self.stack.counters.bytes_out += len as u64;
        Ok(())
    }

    fn flush(&mut self) {
        for port in 0..self.ports.len() {
            self.transmit(port);
        }
    }

    fn next_wake(&self) -> Time {
        self.now.plus(IDLE_POLL)
    }
}

/// Datagrams that one peer may have waiting: its share of the smallest ring.
fn window(options: &DpdkOptions, queues: &LaneQueues) -> usize {
    let share = |port: &host::EthPort| {
        let peers = if port.is_shared_memory() { 1 } else { options.peers.max(1) };
        let steered = port.steered.load(std::sync::atomic::Ordering::Relaxed);
        let lanes = if steered { 1 } else { usize::from(options.lanes) };
        usize::from(port.queue_frames()) / (peers * lanes)
    };
    queues.host.ports.iter().map(share).min().unwrap_or(0).max(WINDOW_MIN)
}

impl DpdkError {
    /// Error with its cause and the warnings that libdpdk has logged.
    fn failed(what: fmt::Arguments<'_>, errno: i32) -> DpdkError {
        let mut text = format!("{what}: {}", diagnostics::error_text(errno));
        let complaints = diagnostics::take_warnings();
        if !complaints.is_empty() {
            text = format!("{text} ({complaints})");
        }
        DpdkError(text.replace('\n', " "))
    }
}

impl DpdkCounters {
    /// Returns the number of frames dropped as undecodable for this reason.
    pub fn refused(&self, why: DropReason) -> u64 {
        self.refused[why as usize]
    }
}
