//! The ports of one node, with a queue for every lane.
//!
//! **Lanes.** While a lane holds its [`LaneQueues`], no other thread runs a burst on its queue of any port.
//!
//! **Gates.** A burst must not run while its port is stopped, nor while the memif driver tears a connection down. The
//! driver does so on libdpdk's interrupt thread, and unmaps memory that a burst may be reading. Every burst therefore
//! passes a gate: the lane marks itself as inside and then checks the gate. Closing a gate waits until no lane is
//! inside.
//!
//! A log line of the driver announces a possible teardown ([`handle_log_line`]). The gate opens when the interrupt
//! thread runs an alarm that was set at that line ([`schedule_gate_open`]). A timeout would be wrong, because that
//! thread may lose its core for any length of time.
//!
//! **Control.** One thread, the link monitor, creates, starts and stops all ports ([`control`]). It publishes link
//! changes and drops to the lanes, and reconnects memif clients, which the driver does not.
#![allow(unsafe_code, reason = "ports of a C library: lane ownership and gates decide which thread may call what")]

mod drops;
mod lookup;
mod port;
mod reset;
mod sharing;
#[cfg(test)]
mod tests;

use std::ffi::{CString, c_void};
use std::marker::PhantomData;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;
use crossbeam_utils::atomic::AtomicCell;
use dpdk_bindings as sys;

use self::drops::PortDrops;
pub(super) use self::lookup::explain_start;
use self::lookup::port_id;
use self::sharing::SharedInterface;
use super::control::{self, ControlJob};
use super::mbuf::{self, EthernetFrame, FramePool, FrameRing};
use super::options::buffer_bytes;
use super::reconnect::{self, ReconnectTimer};
use super::stack::Interface;
use super::{DpdkError, DpdkNetwork, DpdkOptions, diagnostics};
use crate::limits::DPDK_FORWARD_FRAMES_MAX;
use crate::logging::{Level, Reporter, log};
use crate::types::Time;
use crate::wire::ethernet::{self, ARP_FRAME_BYTES, ChecksumOffload, DecodedFrame, Packet};

/// Time between checks of the links.
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Time between readings of the ports' drops, and between log lines about them.
const DROPS_POLL_INTERVAL: Duration = Duration::from_secs(1);
const DROPS_LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(super) const MEMIF: &str = "net_memif";
pub(super) const AF_PACKET: &str = "net_af_packet";

/// Directory in which the kernel lists its network interfaces.
const INTERFACES: &str = "/sys/class/net";

/// Reasons why a gate is closed, as a bit set.
const CLOSED_BY_STOP: u32 = 1;
const CLOSED_BY_TEARDOWN: u32 = 2;

/// All hosts of this process. Never hold this lock during a call of libdpdk: the log callback needs it.
static HOSTS: Mutex<Vec<Arc<DpdkHost>>> = Mutex::new(Vec::new());

#[derive(Debug)]
pub(super) struct DpdkHost {
    options: DpdkOptions,
    pub(super) ports: Vec<EthPort>,
    lanes: Vec<LaneSlot>,
    generation: CachePadded<AtomicU32>,
    /// Whether frames can arrive through the lanes' rings.
    pub(super) has_forwarding: bool,
}

#[derive(Debug)]
pub(super) struct EthPort {
    pub(super) id: u16,
    pub(super) name: String,
    pub(super) driver: String,
    pub(super) interface: Interface,
    pub(super) tx_checksums: bool,
    rx_checksums: bool,
    /// The longest packet that the port receives. A shared port keeps the kernel's MTU, if that is larger.
    mtu: u16,
    /// Length of each queue: at most the requested one and what the port supports.
    queue_frames: AtomicU16,
    /// Whether every lane's datagrams arrive on its own queue.
    pub(super) steered: AtomicBool,
    /// The driver's reason for rejecting a flow rule.
    rule_refusal: OnceLock<String>,
    /// Shortcomings of the setup, for the log.
    remarks: Vec<String>,
    /// NUMA node of the card. Negative: any.
    socket: i32,
    /// The kernel's side of the port, if they share an interface.
    pub(super) sharing: Option<SharedInterface>,
    pub(super) drops: PortDrops,
    /// Kernel interface of an af_packet port, whose driver does not report the link state.
    kernel_interface: Option<String>,
    /// The driver's id of a memif client port. The driver does not reconnect it.
    memif_client_id: Option<u32>,
    gate: CachePadded<AtomicU32>,
    pub(super) link: AtomicCell<PortState>,
    reconnect_timer: ReconnectTimer,
}

#[derive(Debug)]
struct LaneSlot {
    in_use: AtomicBool,
    in_burst: CachePadded<AtomicBool>,
    /// The pool for each port. Ports on the same NUMA node share one.
    pools: Vec<FramePool>,
    forwarded: FrameRing,
}

/// One lane's ownership of its queues. Must stay on the thread that created it.
#[derive(Debug)]
pub(super) struct LaneQueues {
    pub(super) host: Arc<DpdkHost>,
    /// Lines that describe DPDK and each port.
    pub(super) notes: Vec<String>,
    lane: usize,
    thread: PhantomData<*const ()>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PortState {
    Up,
    Down,
    /// The port no longer exists.
    Gone,
}

/// Acquires a lane's queues. The first call waits until the link monitor has created and started the ports.
pub(super) fn acquire_lane(
    options: &DpdkOptions,
    networks: &[DpdkNetwork],
    lane: u16,
) -> Result<LaneQueues, DpdkError> {
    let (options, networks) = (options.clone(), networks.to_vec());
    let (host, notes) = control::run(move || {
        let host = find_or_create(&options, &networks)?;
        host.add_lane(lane)?;
        let notes = host.notes();
        Ok((host, notes))
    })??;
    register_thread();
    Ok(LaneQueues { host, notes, lane: lane.into(), thread: PhantomData })
}

/// Registers this thread with libdpdk until it ends. It gets a cache in every pool, which makes it a little faster.
fn register_thread() {
    struct Registered;
    impl Drop for Registered {
        fn drop(&mut self) {
            // SAFETY: this thread was registered and is ending.
            unsafe { sys::rte_thread_unregister() };
        }
    }
    thread_local! {
        static REGISTERED: OnceLock<Registered> = const { OnceLock::new() };
    }
    // SAFETY: libdpdk has started, and both calls affect only this thread.
    if unsafe { sys::plimsoll_dpdk_thread_known() } == 0 && unsafe { sys::rte_thread_register() } == 0 {
        REGISTERED.with(|registered| {
            let _ = registered.set(Registered);
        });
    }
}

fn find_or_create(options: &DpdkOptions, networks: &[DpdkNetwork]) -> Result<Arc<DpdkHost>, DpdkError> {
    let hosts = hosts();
    let has_networks = |host: &DpdkHost| host.ports.iter().map(|port| &port.interface.network).eq(networks);
    if let Some(host) = hosts.iter().find(|host| host.options == *options && has_networks(host)) {
        return Ok(host.clone());
    }
    let ids = options.ports.iter().map(|port| port_id(&port.device)).collect::<Result<Vec<_>, _>>()?;
    for (at, (&id, port)) in ids.iter().zip(&options.ports).enumerate() {
        let others = hosts.iter().flat_map(|host| &host.ports).map(|port| port.id);
        if others.chain(ids[..at].iter().copied()).any(|other| other == id) {
            return Err(DpdkError(format!("port {} is already in use in this process", port.device)));
        }
    }
    // The warnings of DPDK's start explain no later error.
    diagnostics::take_warnings();
    let host = Arc::new(DpdkHost::create(options, networks, &ids, hosts.len())?);
    lock(&HOSTS).push(host.clone());
    Ok(host)
}

impl DpdkHost {
    /// Configures all ports, without starting them.
    fn create(
        options: &DpdkOptions,
        networks: &[DpdkNetwork],
        ids: &[u16],
        number: usize,
    ) -> Result<DpdkHost, DpdkError> {
        let mut ports = Vec::new();
        let mut frame_bytes = 0;
        for ((wanted, &network), &id) in options.ports.iter().zip(networks).zip(ids) {
            let port = EthPort::configure(id, wanted, network, options)?;
            frame_bytes = frame_bytes.max(buffer_bytes(port.mtu, &port.driver));
            ports.push(port);
        }
        let mut lanes = Vec::new();
        for lane in 0..options.lanes {
            let name = |what: &str| {
                CString::new(format!("plimsoll_{what}_{number}_{lane}")).expect("no zero bytes in letters and digits")
            };
            let mut pools: Vec<FramePool> = Vec::new();
            for at in 0..ports.len() {
                let pool = match ports[..at].iter().position(|other| other.socket == ports[at].socket) {
                    Some(other) => pools[other],
                    None => ports[at].create_pool(&name(&format!("p{at}")), options.frames_per_lane(), frame_bytes)?,
                };
                ports[at].set_up_queue(lane, pool)?;
                pools.push(pool);
            }
            let forwarded = FrameRing::new(&name("h"), DPDK_FORWARD_FRAMES_MAX, ports[0].socket)
                .or_else(|_| FrameRing::new(&name("h"), DPDK_FORWARD_FRAMES_MAX, -1))?;
            let (in_use, in_burst) = (AtomicBool::new(false), CachePadded::default());
            lanes.push(LaneSlot { in_use, in_burst, pools, forwarded });
        }
        for port in &mut ports {
            port.isolate_tap(options)?;
            if let Err(DpdkError(remark)) = port.set_mtu() {
                // The link finds the longest datagram that arrives.
                port.remarks.push(remark);
            }
        }
        let has_forwarding = options.lanes > 1 || ports.iter().any(|port| port.sharing.is_some());
        let generation = CachePadded::new(AtomicU32::new(0));
        Ok(DpdkHost { options: options.clone(), ports, lanes, generation, has_forwarding })
    }

    fn is_in_use(&self) -> bool {
        self.lanes.iter().any(|lane| lane.in_use.load(Ordering::Acquire))
    }

    /// Marks a lane as in use. The first lane starts the ports.
    fn add_lane(&self, lane: u16) -> Result<(), DpdkError> {
        let Some(slot) = self.lanes.get(usize::from(lane)) else {
            return Err(DpdkError(format!("lane {lane} is out of range: there are {} lanes", self.lanes.len())));
        };
        if slot.in_use.load(Ordering::Acquire) {
            return Err(DpdkError(format!("lane {lane} of these ports is already in use in this process")));
        }
        if !self.is_in_use() {
            self.start().inspect_err(|_| self.stop())?;
        }
        slot.in_use.store(true, Ordering::Release);
        Ok(())
    }

    /// Marks a lane as unused. The last lane stops the ports.
    fn remove_lane(&self, lane: usize) {
        self.lanes[lane].in_use.store(false, Ordering::Release);
        if !self.is_in_use() {
            self.stop();
        }
    }

    fn notes(&self) -> Vec<String> {
        let ports = self.ports.iter().zip(&self.lanes[0].pools).map(|(port, &pool)| port.describe(pool));
        [diagnostics::version()].into_iter().chain(ports).collect()
    }

    /// Starts all ports. A memif client may find no peer; the link monitor retries it.
    fn start(&self) -> Result<(), DpdkError> {
        for port in &self.ports {
            let started = port.start(&self.options);
            if port.memif_client_id.is_none() {
                started?;
            }
        }
        Ok(())
    }

    /// Stops all ports. Call it when no lane is in use.
    fn stop(&self) {
        for port in &self.ports {
            self.close_gate(port, CLOSED_BY_STOP);
            port.stop();
            port.link.store(PortState::Down);
        }
        self.generation.fetch_add(1, Ordering::Release);
    }

    /// Closes a port's gate and waits until no lane is inside. A lane must not call it during a burst.
    fn close_gate(&self, port: &EthPort, reason: u32) {
        port.gate.fetch_or(reason, Ordering::SeqCst);
        for lane in &self.lanes {
            while lane.in_burst.load(Ordering::SeqCst) {
                thread::yield_now();
            }
        }
    }

    /// Checks every link, and reconnects memif clients that are due.
    fn poll_links(&self, reporter: &mut Reporter) {
        for (at, port) in self.ports.iter().enumerate() {
            if port.link.load() != PortState::Gone && !self.reset_if_due(at, reporter) {
                continue;
            }
            let link = port.poll_link();
            if port.link.swap(link) != link {
                self.generation.fetch_add(1, Ordering::Release);
                port.report_link(link, reporter, Time(nanos()));
            }
            if link == PortState::Gone {
                self.close_gate(port, CLOSED_BY_STOP);
            }
            if link == PortState::Up {
                port.reconnect_timer.connected();
            }
            let torn_down = port.gate.load(Ordering::SeqCst) & CLOSED_BY_TEARDOWN != 0;
            if link == PortState::Down
                && port.memif_client_id.is_some()
                && !torn_down
                && port.reconnect_timer.is_due(nanos())
            {
                self.close_gate(port, CLOSED_BY_STOP);
                port.stop();
                // The next check sees the result.
                let _ = port.start(&self.options);
            }
        }
    }

    /// Passes the ARP packets of the networks of shared ports to the lanes.
    fn relay_arp(&self) {
        for (at, port) in self.ports.iter().enumerate() {
            let Some(shared) = &port.sharing else { continue };
            let interface = &port.interface;
            for frame in std::iter::from_fn(|| shared.next_arp_frame()).take(DPDK_FORWARD_FRAMES_MAX as usize) {
                let decoded = ethernet::decode(&frame, ChecksumOffload::UNKNOWN);
                if let Ok(DecodedFrame { packet: Packet::Arp(arp), .. }) = decoded
                    && (interface.is_neighbour(arp.sender_ip) || arp.sender_ip == interface.address)
                {
                    self.share_arp(at, &frame, None);
                }
            }
        }
    }

    /// Gives the lanes a copy of an untagged ARP frame of a port, except for the lane that has received it.
    fn share_arp(&self, port: usize, frame: &[u8; ARP_FRAME_BYTES], receiver: Option<usize>) {
        let (id, network) = (self.ports[port].id, &self.ports[port].interface.network);
        for (at, lane) in self.lanes.iter().enumerate() {
            if Some(at) == receiver || !lane.in_use.load(Ordering::Relaxed) {
                continue;
            }
            let pool = self.lanes[receiver.unwrap_or(at)].pools[port];
            // A lane that gets no copy sends its own request.
            if let Some(mut copy) = EthernetFrame::build(pool, network, frame.len(), |to| to.copy_from_slice(frame)) {
                copy.set_port(id);
                let _ = lane.forwarded.enqueue(copy);
            }
        }
    }
}

impl LaneQueues {
    /// Returns the number of link changes so far, wrapping.
    pub(super) fn generation(&self) -> u32 {
        self.host.generation.load(Ordering::Acquire)
    }

    pub(super) fn pool(&self, port: usize) -> FramePool {
        self.host.lanes[self.lane].pools[port]
    }

    /// Gives every other lane a copy of an untagged ARP frame.
    pub(super) fn share_arp(&self, port: usize, frame: &[u8; ARP_FRAME_BYTES]) {
        self.host.share_arp(port, frame, Some(self.lane));
    }

    pub(super) fn receive(&mut self, port: usize, into: &mut Vec<EthernetFrame>) -> usize {
        let (host, lane) = (&*self.host, self.lane);
        let port = &host.ports[port];
        // SAFETY: an open gate means a started port. This queue belongs to this value, which stays on its thread.
        host.run_burst(lane, port, || unsafe { mbuf::receive(port.id, lane as u16, into) })
    }

    /// Sends frames over this lane's queue of a port. Frames that the port does not accept stay in `frames`.
    pub(super) fn transmit(&mut self, port: usize, frames: &mut Vec<EthernetFrame>) -> usize {
        let (host, lane) = (&*self.host, self.lane);
        let port = &host.ports[port];
        // SAFETY: an open gate means a started port. This queue belongs to this value, which stays on its thread.
        host.run_burst(lane, port, || unsafe { mbuf::transmit(port.id, lane as u16, frames) })
    }

    /// Forwards a frame to another lane. Returns it if that lane is not in use or its ring is full.
    pub(super) fn forward(&self, lane: u16, frame: EthernetFrame) -> Result<(), EthernetFrame> {
        let lane = &self.host.lanes[usize::from(lane)];
        if lane.in_use.load(Ordering::Relaxed) { lane.forwarded.enqueue(frame) } else { Err(frame) }
    }

    /// Receives frames that other lanes have forwarded.
    pub(super) fn receive_forwarded(&mut self, into: &mut Vec<EthernetFrame>) -> usize {
        // SAFETY: only the owner of the lane removes frames from its ring, and it stays on its thread.
        unsafe { self.host.lanes[self.lane].forwarded.dequeue(into) }
    }
}

impl Drop for LaneQueues {
    fn drop(&mut self) {
        let (host, lane) = (self.host.clone(), self.lane);
        // Without the link monitor, the ports stop with the process.
        let _ = control::run(move || host.remove_lane(lane));
    }
}

impl DpdkHost {
    fn run_burst(&self, lane: usize, port: &EthPort, burst: impl FnOnce() -> usize) -> usize {
        let in_burst = &self.lanes[lane].in_burst;
        // Sequentially consistent, like the stores in `close_gate`: either this lane sees the closed gate, or the
        // closing thread sees this lane inside.
        in_burst.store(true, Ordering::SeqCst);
        // Also leaves after a panic. Dropping the `LaneQueues` then waits until no lane is inside.
        let _leave = BurstGuard(in_burst);
        if port.gate.load(Ordering::SeqCst) == 0 { burst() } else { 0 }
    }
}

/// Marks a lane as outside when dropped.
struct BurstGuard<'a>(&'a AtomicBool);

impl Drop for BurstGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Release);
    }
}

/// Handles a line of libdpdk's log, on the thread that writes it. The memif driver logs a line before it reads a
/// message of a peer, and when the peer has disconnected. Since DPDK 24.11 its lines begin with `MEMIF: `.
pub(super) fn handle_log_line(line: &str) {
    if let Some(id) = reconnect::disconnected_client_id(line) {
        let all = hosts();
        let ports = all.iter().flat_map(|host| &host.ports).filter(|port| port.memif_client_id == Some(id));
        ports.for_each(|port| port.reconnect_timer.refused(nanos()));
    }
    if announces_teardown(line) {
        for host in hosts() {
            host.ports
                .iter()
                .filter(|port| port.is_shared_memory())
                .for_each(|port| host.close_gate(port, CLOSED_BY_TEARDOWN));
        }
        schedule_gate_open();
    }
}

fn announces_teardown(line: &str) -> bool {
    TEARDOWN_LOG_PREFIXES.iter().any(|words| line.contains(words))
}

/// Log lines after which the memif driver may tear a connection down on the interrupt thread. Either the peer has
/// disconnected, or it has sent a message. Any message can lead to a teardown: a disconnect, an invalid one, or one
/// whose reply fails. The line does not name the connection, and strangers that connect cause it too.
const TEARDOWN_LOG_PREFIXES: [&str; 2] =
    ["memif_msg_receive(): Invalid message size", "memif_msg_receive(): Received msg type: "];

/// Whether the interrupt thread has an alarm to open gates that has not started yet.
static OPEN_SCHEDULED: AtomicBool = AtomicBool::new(false);

/// Asks libdpdk's interrupt thread to open the gates of memif ports after its current handler.
///
/// That thread runs alarms and driver handlers one after the other. An alarm set in a handler therefore runs after that
/// handler, and a pending alarm has not started yet. The log callback may call this: libdpdk holds no lock during
/// handlers and alarms. It sets alarms under a lock, but logs nothing meanwhile.
fn schedule_gate_open() {
    if OPEN_SCHEDULED.swap(true, Ordering::SeqCst) {
        return;
    }
    // SAFETY: the function accepts any argument and lives as long as the process.
    if unsafe { sys::rte_eal_alarm_set(1, open_gates, std::ptr::null_mut()) } != 0 {
        // Out of memory. The link monitor tries again.
        OPEN_SCHEDULED.store(false, Ordering::SeqCst);
    }
}

/// Runs on the interrupt thread.
extern "C" fn open_gates(_: *mut c_void) {
    // Before the gates open: the link monitor sets a new alarm for gates that are closed after this.
    OPEN_SCHEDULED.store(false, Ordering::SeqCst);
    for host in hosts() {
        for port in &host.ports {
            port.gate.fetch_and(!CLOSED_BY_TEARDOWN, Ordering::SeqCst);
        }
    }
}

/// Runs jobs, and monitors the links of all nodes of this process. Never returns.
pub(super) fn monitor_links(jobs: &Receiver<ControlJob>) {
    let mut reporter = Reporter::default();
    let (mut drops_read, mut drops_logged) = (Instant::now(), None::<Instant>);
    loop {
        if let Ok(job) = jobs.recv_timeout(LINK_POLL_INTERVAL) {
            job();
        }
        // SAFETY: this thread has initialised libdpdk, and starts the ports.
        unsafe { sys::plimsoll_dpdk_run_timers() };
        let hosts = hosts();
        for host in hosts.iter().filter(|host| host.is_in_use()) {
            host.poll_links(&mut reporter);
            host.relay_arp();
        }
        if drops_read.elapsed() >= DROPS_POLL_INTERVAL {
            drops_read = Instant::now();
            let may_log = drops_logged.is_none_or(|logged| logged.elapsed() >= DROPS_LOG_INTERVAL);
            for port in hosts.iter().filter(|host| host.is_in_use()).flat_map(|host| &host.ports) {
                port.read_drops();
                if may_log && let Some(news) = port.drops.take_news() {
                    log(Level::Warning, format_args!("DPDK port {} has lost {news}", port.name));
                    drops_logged = Some(drops_read);
                }
            }
        }
        let is_torn_down = |port: &EthPort| port.gate.load(Ordering::SeqCst) & CLOSED_BY_TEARDOWN != 0;
        if hosts.iter().flat_map(|host| &host.ports).any(is_torn_down) {
            schedule_gate_open();
        }
    }
}

/// Nanoseconds since the first call.
fn nanos() -> u64 {
    static BEGIN: OnceLock<Instant> = OnceLock::new();
    BEGIN.get_or_init(Instant::now).elapsed().as_nanos() as u64
}

fn hosts() -> Vec<Arc<DpdkHost>> {
    lock(&HOSTS).clone()
}

/// Locks a mutex even if it is poisoned: the data is consistent at every step.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn overlap(a: (Ipv4Addr, u8), b: (Ipv4Addr, u8)) -> bool {
    let shared_bits = a.1.min(b.1);
    let mask = u32::MAX.checked_shl(32 - u32::from(shared_bits)).unwrap_or(0);
    (a.0.to_bits() ^ b.0.to_bits()) & mask == 0
}
