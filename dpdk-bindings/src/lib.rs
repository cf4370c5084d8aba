//! Declarations of the libdpdk functions that Plimsoll calls, and of the wrappers in `shim.c` for inline ones.
//!
//! With the feature `optional`, a program starts without libdpdk. [`load()`] then loads it. So does the first call of
//! another function, which panics if the library is missing.
//!
//! Functions return 0 or a count on success and a negative error number on failure, unless stated otherwise.
#![allow(unsafe_code, reason = "declarations of functions in C")]
#![cfg_attr(not(feature = "optional"), no_std)]

#[cfg_attr(not(feature = "optional"), path = "linked.rs")]
mod load;

use core::ffi::{c_char, c_int, c_void};

use self::load::functions;
pub use self::load::load;

/// A frame buffer.
#[repr(C)]
pub struct Mbuf {
    _opaque: [u8; 0],
}

/// A pool of [`Mbuf`].
#[repr(C)]
pub struct Mempool {
    _opaque: [u8; 0],
}

/// A bounded queue of pointers with many producers and one consumer.
#[repr(C)]
pub struct Ring {
    _opaque: [u8; 0],
}

/// Properties of a port.
#[repr(C)]
#[derive(Clone, Copy, Debug)]
pub struct PortInfo {
    /// Name of the driver, zero-terminated.
    pub driver: [c_char; 32],
    /// Ethernet address of the port.
    pub mac: [u8; 6],
    /// Maximum queues per direction.
    pub queues_max: u16,
    /// Longest supported IP packet, in bytes.
    pub mtu_max: u16,
    /// Maximum length of a receive queue, in frames.
    pub rx_ring_max: u16,
    /// Maximum length of a transmit queue, in frames.
    pub tx_ring_max: u16,
    /// Closest NUMA node. Negative: any.
    pub socket: i32,
    /// 1 if the port can compute IPv4 and UDP checksums.
    pub tx_checksums: u8,
    /// 1 if the port can verify IPv4 and UDP checksums.
    pub rx_checksums: u8,
}

/// Frames that a port has lost.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct PortCounters {
    /// Frames dropped because the receive queue was full.
    pub missed: u64,
    /// Damaged frames received.
    pub errors_in: u64,
    /// Frames dropped because the pool was empty.
    pub no_memory: u64,
    /// Frames that could not be sent.
    pub errors_out: u64,
}

/// A flow rule, which steers IPv4 datagrams into a queue.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct FlowRule {
    /// Destination address. Zeros match any.
    pub address: [u8; 4],
    /// Id in the VLAN tag. With 0, the rule names no tag.
    pub vlan: u16,
    /// Destination port.
    pub udp_port: u16,
    /// The queue that receives the datagrams.
    pub queue: u16,
}

/// Receives each line of libdpdk's log, on the thread that writes it. Level 4 is an error, 8 is a debug line.
pub type LogSink = extern "C" fn(level: c_int, line: *const c_char, len_bytes: usize);

/// The function that an alarm runs.
pub type AlarmCallback = extern "C" fn(argument: *mut c_void);

functions! {
    /// Starts libdpdk, once per process. Takes arguments like `main`, with the program's name first.
    pub fn rte_eal_init(argc: c_int, argv: *mut *mut c_char) -> c_int;
    /// Returns the description of an error number, in thread-local storage.
    pub fn rte_strerror(errnum: c_int) -> *const c_char;
    /// Returns libdpdk's version, in static storage.
    pub fn rte_version() -> *const c_char;
    /// Returns the directory of this process's runtime files, in static storage. libdpdk must be started.
    pub fn rte_eal_get_runtime_dir() -> *const c_char;
    /// Registers the calling thread, which gives it an id and a cache in every pool.
    pub fn rte_thread_register() -> c_int;
    /// Reverses [`rte_thread_register`].
    pub fn rte_thread_unregister();
    /// Runs `alarm` once on libdpdk's interrupt thread, at least `us` microseconds from now (minimum 1) and after its
    /// current handler. Any thread, handler or log callback may call this.
    pub fn rte_eal_alarm_set(us: u64, alarm: AlarmCallback, argument: *mut c_void) -> c_int;
    /// Writes the number of the port called `name` to `port`.
    pub fn rte_eth_dev_get_port_by_name(name: *const c_char, port: *mut u16) -> c_int;
    /// Writes the name of a port to a buffer of 64 bytes.
    pub fn rte_eth_dev_get_name_by_port(port: u16, name: *mut c_char) -> c_int;
    /// Returns 1 if the port exists.
    pub fn rte_eth_dev_is_valid_port(port: u16) -> c_int;
    /// Returns 1 if the device was removed, as far as its driver can detect.
    pub fn rte_eth_dev_is_removed(port: u16) -> c_int;
    /// Starts a configured port.
    pub fn rte_eth_dev_start(port: u16) -> c_int;
    /// Stops a port. No thread may be in one of its bursts.
    pub fn rte_eth_dev_stop(port: u16) -> c_int;
    /// Runs the due timers that drivers have set on this thread. The driver ena detects a failed card in this way.
    pub fn plimsoll_dpdk_run_timers();
    /// Gives a port this Ethernet address of six bytes, unless the port has it.
    pub fn plimsoll_dpdk_port_keep_address(port: u16, mac: *const u8) -> c_int;
    /// Resets a port, which must then be configured again.
    pub fn rte_eth_dev_reset(port: u16) -> c_int;
    /// Sets the MTU of a configured port. A port that shares its interface with the kernel also sets the kernel's.
    pub fn rte_eth_dev_set_mtu(port: u16, mtu: u16) -> c_int;
    /// Frees a pool. All of its buffers must have been returned.
    pub fn rte_mempool_free(pool: *mut Mempool);
    /// Returns the number of free buffers in a pool.
    pub fn rte_mempool_avail_count(pool: *const Mempool) -> u32;

    /// Sends every line of the log to `sink`. Call it before [`rte_eal_init`].
    pub fn plimsoll_dpdk_log_to(sink: LogSink) -> c_int;
    /// Sets the log level for the log types that match `pattern`. 8 logs everything.
    pub fn plimsoll_dpdk_log_level(pattern: *const c_char, level: u32) -> c_int;
    /// Returns the last error number of this thread.
    pub fn plimsoll_dpdk_errno() -> c_int;
    /// Returns nonzero if this thread is registered.
    pub fn plimsoll_dpdk_thread_known() -> c_int;

    /// Writes the properties of a port to `out`.
    pub fn plimsoll_dpdk_port_info(port: u16, out: *mut PortInfo) -> c_int;
    /// Writes the name of the port's kernel interface to a buffer of 16 bytes. Returns its index, or 0 if it has none.
    pub fn plimsoll_dpdk_port_interface(port: u16, name: *mut c_char) -> u32;
    /// Restricts a port to the frames that its flow rules name. The kernel keeps all others. The port must be stopped.
    pub fn plimsoll_dpdk_port_isolate(port: u16) -> c_int;
    /// Opens a non-blocking socket that receives a copy of each ARP frame of a kernel interface. Returns its descriptor.
    pub fn plimsoll_dpdk_arp_socket(interface: *const c_char) -> c_int;
    /// Lets the frames of a VLAN pass the filter of a started port.
    pub fn plimsoll_dpdk_port_join_vlan(port: u16, vlan: u16) -> c_int;
    /// Configures a stopped port.
    pub fn plimsoll_dpdk_port_configure(
        port: u16,
        queues: u16,
        mtu: u16,
        tx_checksums: c_int,
        rx_checksums: c_int,
    ) -> c_int;
    /// Lets libdpdk's interrupt thread call `*sink` with the port whenever the port needs a reset. `sink` must stay valid.
    pub fn plimsoll_dpdk_port_report_resets(port: u16, sink: *const extern "C" fn(u16)) -> c_int;
    /// Configures one queue per direction. Lowers the lengths to those that the port supports.
    pub fn plimsoll_dpdk_queue_setup(
        port: u16,
        queue: u16,
        rx_ring: *mut u16,
        tx_ring: *mut u16,
        pool: *mut Mempool,
    ) -> c_int;
    /// Configures one queue per direction as [`plimsoll_dpdk_queue_setup`] does, on a NUMA node. Negative: any.
    pub fn plimsoll_dpdk_queue_setup_on(
        port: u16,
        queue: u16,
        rx_ring: *mut u16,
        tx_ring: *mut u16,
        pool: *mut Mempool,
        socket: c_int,
    ) -> c_int;
    /// Stops a port on libdpdk's interrupt thread, and waits for it.
    pub fn plimsoll_dpdk_port_stop_in_turn(port: u16) -> c_int;
    /// Returns 1 if the link is up and 0 if it is down.
    pub fn plimsoll_dpdk_link_up(port: u16) -> c_int;
    /// Writes the port's loss counters to `out`.
    pub fn plimsoll_dpdk_port_counters(port: u16, out: *mut PortCounters) -> c_int;
    /// Steers datagrams for a UDP port into a queue of a started port. On failure writes the reason to `why`.
    pub fn plimsoll_dpdk_steer(port: u16, udp_port: u16, queue: u16, why: *mut c_char, why_bytes: usize) -> c_int;
    /// Adds a flow rule to a started port. On failure writes the reason to `why`.
    pub fn plimsoll_dpdk_rule_add(port: u16, rule: *const FlowRule, why: *mut c_char, why_bytes: usize) -> c_int;
    /// Removes all flow rules of a port.
    pub fn plimsoll_dpdk_rules_remove(port: u16) -> c_int;
    /// Receives up to `count` frames, which then belong to the caller. Returns their number.
    pub fn plimsoll_dpdk_rx_burst(port: u16, queue: u16, into: *mut *mut Mbuf, count: u16) -> u16;
    /// Sends up to `count` frames. Returns the number accepted, which then belong to the port.
    pub fn plimsoll_dpdk_tx_burst(port: u16, queue: u16, from: *mut *mut Mbuf, count: u16) -> u16;

    /// Creates a pool of buffers for frames of `frame_bytes`. Returns null on failure; see [`plimsoll_dpdk_errno`].
    pub fn plimsoll_dpdk_pool_create(
        name: *const c_char,
        count: u32,
        cached: u32,
        frame_bytes: u16,
        socket: c_int,
    ) -> *mut Mempool;
    /// Returns the NUMA node of a pool's memory. Negative without huge pages, whose place libdpdk does not choose.
    pub fn plimsoll_dpdk_pool_socket(pool: *const Mempool) -> c_int;
    /// Allocates an empty buffer. Returns null if the pool is empty.
    pub fn plimsoll_dpdk_mbuf_alloc(pool: *mut Mempool) -> *mut Mbuf;
    /// Returns a buffer to its pool.
    pub fn plimsoll_dpdk_mbuf_free(mbuf: *mut Mbuf);
    /// Extends a buffer at its end. Returns the new bytes, or null if there is no room.
    pub fn plimsoll_dpdk_mbuf_append(mbuf: *mut Mbuf, len_bytes: u16) -> *mut u8;
    /// Returns the bytes of the first segment. Sets `whole` to 1 if there is no other segment.
    pub fn plimsoll_dpdk_mbuf_data(mbuf: *const Mbuf, len_bytes: *mut u16, whole: *mut c_int) -> *const u8;
    /// Returns the port that received the frame.
    pub fn plimsoll_dpdk_mbuf_port(mbuf: *const Mbuf) -> u16;
    /// Sets the port that received the frame.
    pub fn plimsoll_dpdk_mbuf_set_port(mbuf: *mut Mbuf, port: u16);
    /// Returns the VLAN id of a tag that the port has removed from the frame, or 0.
    pub fn plimsoll_dpdk_mbuf_stripped_vlan(mbuf: *const Mbuf) -> u16;
    /// Returns the port's checksum results as bits: 1 IPv4 good, 2 IPv4 bad, 4 UDP good, 8 UDP bad.
    pub fn plimsoll_dpdk_mbuf_checksums(mbuf: *const Mbuf) -> c_int;
    /// Leaves both checksums to the port.
    pub fn plimsoll_dpdk_mbuf_offload(mbuf: *mut Mbuf, ethernet_bytes: u16, ip_bytes: u16);

    /// Creates a ring for `count` buffers. Returns null on failure; see [`plimsoll_dpdk_errno`].
    pub fn plimsoll_dpdk_ring_create(name: *const c_char, count: u32, socket: c_int) -> *mut Ring;
    /// Adds a buffer. Returns 0, or a negative number if the ring is full.
    pub fn plimsoll_dpdk_ring_enqueue(ring: *mut Ring, mbuf: *mut Mbuf) -> c_int;
    /// Removes up to `count` buffers. Returns their number.
    pub fn plimsoll_dpdk_ring_dequeue(ring: *mut Ring, into: *mut *mut Mbuf, count: u32) -> u32;
}
