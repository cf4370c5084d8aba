//! Configures, starts, stops and monitors one port.
#![allow(unsafe_code, reason = "ports of a C library: lane ownership and gates decide which thread may call what")]

use std::ffi::{CStr, c_char};
use std::fmt::Write as _;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};

use crossbeam_utils::CachePadded;
use crossbeam_utils::atomic::AtomicCell;
use dpdk_bindings as sys;

use super::super::mbuf::FramePool;
use super::super::reconnect::ReconnectTimer;
use super::super::stack::Interface;
use super::super::{DpdkError, DpdkNetwork, DpdkOptions, DpdkPortOptions, diagnostics};
use super::drops::PortDrops;
use super::lookup::name_of;
use super::sharing::{self, SharedInterface};
use super::{AF_PACKET, CLOSED_BY_STOP, EthPort, INTERFACES, MEMIF, PortState, nanos};
use crate::limits::DPDK_BURST_FRAMES;
use crate::logging::Reporter;
use crate::types::Time;
use crate::wire::ethernet::Mac;

const TAP: &str = "net_tap";

/// Drivers whose bursts are system calls that may wait for the kernel.
const KERNEL_DRIVERS: [&str; 3] = [AF_PACKET, TAP, "net_pcap"];

/// Returns the properties of a port, if they meet the options.
pub(super) fn query(id: u16, wanted: &DpdkPortOptions, options: &DpdkOptions) -> Result<sys::PortInfo, DpdkError> {
    let name = name_of(id);
    let mut info = std::mem::MaybeUninit::<sys::PortInfo>::zeroed();
    // SAFETY: the output points to a local of this type.
    let ret = unsafe { sys::plimsoll_dpdk_port_info(id, info.as_mut_ptr()) };
    if ret != 0 {
        return Err(DpdkError::failed(format_args!("port {name} cannot be queried"), ret));
    }
    // SAFETY: every field is a number, for which the initial zeros are valid.
    let info = unsafe { info.assume_init() };
    if options.lanes > info.queues_max {
        return Err(DpdkError(format!(
            "port {name} supports {} queues per direction, but there are {} lanes; use fewer lanes, or a port with \
                 more queues (af_packet: qpairs=, memif: up to 256)",
            info.queues_max, options.lanes
        )));
    }
    if wanted.mtu > info.mtu_max {
        return Err(DpdkError(format!(
            "port {name} supports packets of at most {} bytes; lower its mtu of {}",
            info.mtu_max, wanted.mtu
        )));
    }
    Ok(info)
}

impl EthPort {
    pub(super) fn configure(
        id: u16,
        wanted: &DpdkPortOptions,
        network: DpdkNetwork,
        options: &DpdkOptions,
    ) -> Result<EthPort, DpdkError> {
        let name = name_of(id);
        let info = query(id, wanted, options)?;
        let driver = info.driver.iter().map(|&byte| byte as u8).take_while(|&byte| byte != 0).collect::<Vec<u8>>();
        let driver = String::from_utf8_lossy(&driver).into_owned();
        // A tap port's own interface is its peer, and not a second user of the same cable.
        let sharing = match sharing::interface_of(id).filter(|_| driver != TAP) {
            Some(interface) => SharedInterface::isolate(id, &name, interface)?,
            None => None,
        };
        // Some drivers give the kernel's interface the configured MTU, also if that is smaller.
        let kernel_mtu = sharing.as_ref().and_then(SharedInterface::mtu).unwrap_or(0).min(info.mtu_max.into());
        let mtu = wanted.mtu.max(kernel_mtu as u16);
        let memif_client_id = options.memif_client_id(&name).filter(|_| driver == MEMIF);
        let below = (driver == AF_PACKET).then(|| options.kernel_interface(&name));
        let kernel_interface = below.flatten().filter(|_| Path::new(INTERFACES).exists());
        let rounded = wanted.rounded_queue_frames();
        let queue_frames = options.ring_frames(&name, &driver).map_or(rounded, |held| held.min(rounded));
        let mut remarks = Vec::new();
        if rounded != wanted.queue_frames {
            remarks.push(format!("queue_frames is rounded up to {rounded}, a power of two"));
        }
        if KERNEL_DRIVERS.contains(&driver.as_str()) {
            remarks.push("this driver makes system calls on the lanes".to_owned());
        }
        let interface = wanted.interface(Mac(info.mac), network);
        let port = EthPort {
            id,
            steered: AtomicBool::new(driver == MEMIF || options.lanes == 1),
            name,
            driver,
            interface,
            tx_checksums: info.tx_checksums == 1,
            rx_checksums: info.rx_checksums == 1,
            mtu,
            queue_frames: AtomicU16::new(queue_frames),
            rule_refusal: OnceLock::new(),
            remarks,
            socket: info.socket,
            sharing,
            drops: PortDrops::default(),
            kernel_interface,
            memif_client_id,
            gate: CachePadded::new(AtomicU32::new(CLOSED_BY_STOP)),
            link: AtomicCell::new(PortState::Down),
            reconnect_timer: ReconnectTimer::default(),
        };
        port.apply_configuration(options)?;
        super::reset::watch(id, &port.name)?;
        Ok(port)
    }

    pub(super) fn apply_configuration(&self, options: &DpdkOptions) -> Result<(), DpdkError> {
        let [tx, rx] = [self.tx_checksums, self.rx_checksums].map(Into::into);
        // SAFETY: the port exists and is stopped, and no lane uses it.
        let ret = unsafe { sys::plimsoll_dpdk_port_configure(self.id, options.lanes, self.mtu, tx, rx) };
        if ret != 0 {
            return Err(DpdkError::failed(format_args!("port {} cannot be configured", self.name), ret));
        }
        Ok(())
    }

    /// Creates a pool on the card's NUMA node. If that node has no room, this port uses any node from then on.
    pub(super) fn create_pool(&mut self, name: &CStr, count: u32, frame_bytes: u16) -> Result<FramePool, DpdkError> {
        let create = |socket| FramePool::new(name, count, 2 * DPDK_BURST_FRAMES as u32, frame_bytes, socket);
        let near = create(self.socket);
        if near.is_ok() || self.socket < 0 {
            return near;
        }
        let (pool, node) = (create(-1)?, self.socket);
        self.remarks.push(format!(
            "the card's NUMA node {node} lacks free huge pages, so frames cross to another node; raise \
             /sys/devices/system/node/node{node}/hugepages/hugepages-2048kB/nr_hugepages"
        ));
        self.socket = -1;
        Ok(pool)
    }

    pub(super) fn set_up_queue(&self, queue: u16, pool: FramePool) -> Result<(), DpdkError> {
        let wanted = self.queue_frames();
        let (mut rx, mut tx) = (wanted, wanted);
        // SAFETY: the port is stopped, and the pool lives as long as the process.
        let ret =
            unsafe { sys::plimsoll_dpdk_queue_setup_on(self.id, queue, &mut rx, &mut tx, pool.as_ptr(), self.socket) };
        if ret != 0 {
            let what = format_args!("port {}: cannot set up queue {queue}", self.name);
            return Err(DpdkError::failed(what, ret));
        }
        // A port that supports fewer has lowered both. If it has rounded up, the requested length still applies.
        self.queue_frames.fetch_min(rx.min(tx), Ordering::Relaxed);
        Ok(())
    }

    pub(in crate::link::dpdk) fn queue_frames(&self) -> u16 {
        self.queue_frames.load(Ordering::Relaxed)
    }

    /// Isolates a tap port that takes its frames from a kernel interface. Call it when the port has its queues: before
    /// that, the driver reports success but keeps taking all frames.
    pub(super) fn isolate_tap(&mut self, options: &DpdkOptions) -> Result<(), DpdkError> {
        if let Some(remote) = options.tap_remote(&self.name).filter(|_| self.driver == TAP) {
            self.sharing = SharedInterface::isolate(self.id, &self.name, remote)?;
        }
        Ok(())
    }

    /// Sets the MTU of a card, which some drivers do not take from its configuration. Never lowers the kernel's MTU.
    pub(super) fn set_mtu(&self) -> Result<(), DpdkError> {
        let mtu = self.mtu;
        let is_needed = match &self.sharing {
            Some(shared) => shared.mtu().is_none_or(|kernel| kernel < mtu.into()),
            None => sharing::interface_of(self.id).is_none(),
        };
        // SAFETY: the port is configured and stopped.
        let ret = if is_needed { unsafe { sys::rte_eth_dev_set_mtu(self.id, mtu) } } else { 0 };
        if ret != 0 && ret != -libc::ENOTSUP {
            return Err(DpdkError::failed(format_args!("cannot set the MTU to {mtu}"), ret));
        }
        Ok(())
    }

    /// Starts the port, steers each lane's datagrams into its queue, and opens the gate.
    pub(super) fn start(&self, options: &DpdkOptions) -> Result<(), DpdkError> {
        let name = &self.name;
        self.reconnect_timer.attempted(nanos());
        // SAFETY: the port is configured and stopped, its gate is closed, and only the link monitor calls this.
        let ret = unsafe { sys::rte_eth_dev_start(self.id) };
        if ret != 0 {
            self.reconnect_timer.refused(nanos());
            return Err(DpdkError::failed(format_args!("port {name} failed to start"), ret));
        }
        if let Some(vlan) = self.interface.network.vlan.filter(|_| self.sharing.is_none()) {
            // SAFETY: the port is started.
            let ret = unsafe { sys::plimsoll_dpdk_port_join_vlan(self.id, vlan) };
            if ret != 0 {
                return Err(DpdkError::failed(format_args!("port {name} cannot join VLAN {vlan}"), ret));
            }
        }
        if self.sharing.is_some() || (options.lanes > 1 && self.driver != MEMIF) {
            let steered = (0..options.lanes).try_for_each(|lane| self.steer(options.udp_port + lane, lane));
            self.steered.store(steered.is_ok(), Ordering::Relaxed);
            if let Err(why) = steered {
                if let Some(SharedInterface { name: interface, .. }) = &self.sharing {
                    return Err(DpdkError(format!("port {name} cannot take its datagrams from {interface}: {why}")));
                }
                self.rule_refusal.get_or_init(|| why);
            }
        }
        self.gate.fetch_and(!CLOSED_BY_STOP, Ordering::SeqCst);
        Ok(())
    }

    /// Adds a flow rule. Returns the driver's reason if it rejects the rule.
    fn steer(&self, udp_port: u16, queue: u16) -> Result<(), String> {
        let mut rule = sys::FlowRule { udp_port, queue, ..sys::FlowRule::default() };
        // Other ports get all frames anyway, and more drivers accept the simpler rule.
        if self.sharing.is_some() {
            rule.address = self.interface.address.octets();
            rule.vlan = self.interface.network.vlan.unwrap_or(0);
        }
        diagnostics::take_warnings();
        let mut why: [c_char; 256] = [0; 256];
        // SAFETY: the port is started, and both pointers point to locals.
        if unsafe { sys::plimsoll_dpdk_rule_add(self.id, &rule, why.as_mut_ptr(), why.len()) } == 0 {
            return Ok(());
        }
        // SAFETY: the text ends with a zero byte.
        let why = unsafe { CStr::from_ptr(why.as_ptr()) }.to_string_lossy();
        let warnings = diagnostics::take_warnings();
        Err(if warnings.is_empty() { why.into_owned() } else { format!("{why} ({warnings})") })
    }

    /// Describes the port in one line. `pool` has its frames.
    pub(super) fn describe(&self, pool: FramePool) -> String {
        let Interface { mac, address, prefix_bits, network } = self.interface;
        let mut line = format!("port {} ({}) at {address}/{prefix_bits}, {mac}", self.name, self.driver);
        let sums = if self.tx_checksums { "hardware" } else { "software" };
        let parts = [
            network.vlan.map(|vlan| format!("VLAN {vlan}")),
            network.gateway.map(|gateway| format!("gateway {gateway}")),
            self.sharing.as_ref().map(|shared| format!("shares {} with the kernel", shared.name)),
            Some(format!("checksums in {sums}")),
            pool.numa_node().map(|node| format!("frames on NUMA node {node}")),
            self.rule_refusal.get().map(|why| format!("lanes forward each other's datagrams (no flow rule: {why})")),
        ];
        for part in parts.into_iter().flatten() {
            let _ = write!(line, ", {part}");
        }
        for remark in &self.remarks {
            let _ = write!(line, "; {remark}");
        }
        line
    }

    pub(super) fn report_link(&self, state: PortState, reporter: &mut Reporter, now: Time) {
        let (name, complaints) = (&self.name, diagnostics::take_warnings());
        let why = if complaints.is_empty() { String::new() } else { format!(" ({complaints})") };
        match state {
            PortState::Up => reporter.log(now, format_args!("DPDK port {name}: link up")),
            PortState::Down => reporter.log(now, format_args!("DPDK port {name}: link down{why}")),
            PortState::Gone => reporter.log(now, format_args!("DPDK port {name} is gone{why}")),
        }
    }

    /// Copies the driver's counts of lost frames to `drops`. Shared memory loses none.
    pub(super) fn read_drops(&self) {
        if self.is_shared_memory() || self.link.load() == PortState::Gone {
            return;
        }
        let mut counters = sys::PortCounters::default();
        // SAFETY: the output points to a local of this type.
        if unsafe { sys::plimsoll_dpdk_port_counters(self.id, &mut counters) } == 0 {
            self.drops.store(counters);
        }
    }

    pub(super) fn stop(&self) {
        if self.sharing.is_some() {
            // SAFETY: accepts any port. Some drivers would keep taking frames from the kernel for a stopped port.
            unsafe { sys::plimsoll_dpdk_rules_remove(self.id) };
        }
        // SAFETY: the gate is closed and no lane is inside. libdpdk ignores a stopped port. One that fails to stop is
        // restarted or unused.
        unsafe {
            if self.is_shared_memory() {
                sys::plimsoll_dpdk_port_stop_in_turn(self.id)
            } else {
                sys::rte_eth_dev_stop(self.id)
            }
        };
    }

    pub(super) fn poll_link(&self) -> PortState {
        if self.link.load() == PortState::Gone {
            return PortState::Gone; // a new device of the same name is not this port
        }
        if let Some(interface) = &self.kernel_interface {
            return match fs::read_to_string(Path::new(INTERFACES).join(interface).join("carrier")) {
                Ok(carrier) if carrier.trim() == "1" => PortState::Up,
                Err(error) if error.kind() == ErrorKind::NotFound => PortState::Gone,
                _ => PortState::Down,
            };
        }
        // SAFETY: accepts any number.
        if unsafe { sys::rte_eth_dev_is_removed(self.id) } == 1 {
            return PortState::Gone;
        }
        // SAFETY: accepts any number.
        match unsafe { sys::plimsoll_dpdk_link_up(self.id) } {
            1 => PortState::Up,
            0 => PortState::Down,
            _ => PortState::Gone,
        }
    }

    pub(in crate::link::dpdk) fn is_shared_memory(&self) -> bool {
        self.driver == MEMIF
    }
}
