//! Tests gates with the real memif driver. Both ends are in this process.
#![allow(clippy::unwrap_used)]
#![allow(unsafe_code, reason = "a sink for a C library's log")]

use std::ffi::{c_char, c_int};
use std::slice;
use std::sync::atomic::AtomicU64;

use super::super::{DpdkDevice, DpdkPortOptions, eal};
use super::*;
use crate::support::wait_for;

/// Twice the time after which gates used to open, whatever the driver was doing.
const DELAY: Duration = Duration::from_millis(200);

/// Whether to delay the next log line that reports a disconnected peer.
static DELAY_NEXT: AtomicBool = AtomicBool::new(false);
static DELAYED: AtomicBool = AtomicBool::new(false);

/// Number of bursts that the lane attempted and ran, in total and during the delay.
static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
static BURSTS: AtomicU64 = AtomicU64::new(0);
static ATTEMPTS_DURING_DELAY: AtomicU64 = AtomicU64::new(0);
static BURSTS_DURING_DELAY: AtomicU64 = AtomicU64::new(0);

/// A log callback that delays the interrupt thread between the log line and the teardown.
extern "C" fn delaying_sink(level: c_int, line: *const c_char, len_bytes: usize) {
    eal::log_sink(level, line, len_bytes);
    // SAFETY: libdpdk passes `len_bytes` bytes that are valid during this call.
    let line = unsafe { slice::from_raw_parts(line.cast::<u8>(), len_bytes) };
    if String::from_utf8_lossy(line).contains(TEARDOWN_LOG_PREFIXES[0]) && DELAY_NEXT.swap(false, Ordering::SeqCst) {
        let (asked, bursts) = (ATTEMPTS.load(Ordering::SeqCst), BURSTS.load(Ordering::SeqCst));
        let begin = Instant::now();
        while begin.elapsed() < DELAY {
            thread::yield_now();
        }
        ATTEMPTS_DURING_DELAY.store(ATTEMPTS.load(Ordering::SeqCst) - asked, Ordering::SeqCst);
        BURSTS_DURING_DELAY.store(BURSTS.load(Ordering::SeqCst) - bursts, Ordering::SeqCst);
        DELAYED.store(true, Ordering::SeqCst);
    }
}

/// Options of the memif end with this role.
fn end(role: &str) -> DpdkOptions {
    // All tests of a process share the arguments. The name is abstract, so no file stays.
    let socket = format!("plimsoll-test-{}", std::process::id());
    let vdev = |role| format!("--vdev=net_memif_{role},role={role},id=0,socket={socket}");
    let eal = ["--no-huge", "--no-pci", "-m", "128", "--vdev=net_null0"].map(str::to_owned);
    let port = DpdkPortOptions {
        device: DpdkDevice::Name(format!("net_memif_{role}")),
        address: Ipv4Addr::new(10, 9, 0, if role == "server" { 1 } else { 2 }),
        prefix_bits: 24,
        mtu: 1500,
        queue_frames: 512,
    };
    DpdkOptions {
        eal: eal.into_iter().chain([vdev("server"), vdev("client")]).collect(),
        ports: vec![port],
        udp_port: 7100,
        lanes: 1,
        peers: 1,
    }
}

/// Runs bursts in a loop, and counts attempts and bursts.
fn lane(options: &DpdkOptions, stop: &AtomicBool) {
    let mut seat = acquire_lane(options, &[DpdkNetwork::default()], 0).unwrap();
    let mut frames = Vec::new();
    while !stop.load(Ordering::Acquire) {
        seat.receive(0, &mut frames);
        frames.clear();
        let count = || BURSTS.fetch_add(1, Ordering::SeqCst) as usize;
        seat.host.run_burst(0, &seat.host.ports[0], count);
        ATTEMPTS.fetch_add(1, Ordering::SeqCst);
        thread::yield_now();
    }
}

/// Fixed: the gate opened after a fixed time, and a driver without a core then unmapped what a burst was reading.
#[test]
fn gate_stays_closed_while_the_driver_disconnects() {
    let [server, client] = ["server", "client"].map(end);
    eal::start(&server.eal, 0).unwrap();
    // SAFETY: the callback lives as long as the process.
    assert_eq!(unsafe { sys::plimsoll_dpdk_log_to(delaying_sink) }, 0);
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| lane(&server, &stop));
        let seat = acquire_lane(&client, &[DpdkNetwork::default()], 0).unwrap();
        let host_of = |options: &DpdkOptions| hosts().into_iter().find(|host| host.options == *options);
        wait_for("both ends are connected", || {
            let up = |options| host_of(options).is_some_and(|host| host.ports[0].link.load() == PortState::Up);
            up(&server) && up(&client)
        });
        let before = BURSTS.load(Ordering::SeqCst);
        wait_for("bursts run", || BURSTS.load(Ordering::SeqCst) > before);
        DELAY_NEXT.store(true, Ordering::SeqCst);
        drop(seat);
        wait_for("the driver reports the disconnect", || DELAYED.load(Ordering::SeqCst));
        let after = BURSTS.load(Ordering::SeqCst);
        wait_for("bursts run again", || BURSTS.load(Ordering::SeqCst) > after);
        let open = host_of(&server).is_some_and(|host| host.ports[0].gate.load(Ordering::SeqCst) == 0);
        stop.store(true, Ordering::Release);
        assert!(open, "the gate must open again");
    });
    // SAFETY: the callback lives as long as the process.
    assert_eq!(unsafe { sys::plimsoll_dpdk_log_to(eal::log_sink) }, 0);
    assert!(ATTEMPTS_DURING_DELAY.load(Ordering::SeqCst) > 0, "the lane attempted bursts");
    assert_eq!(BURSTS_DURING_DELAY.load(Ordering::SeqCst), 0, "a burst ran during the teardown");
}

#[test]
fn port_serves_at_its_address_after_the_reset_that_its_driver_requests() {
    let mut options = end("server");
    options.ports[0].device = DpdkDevice::Name("net_null0".to_owned());
    eal::start(&options.eal, 0).unwrap();
    let mut seat = acquire_lane(&options, &[DpdkNetwork::default()], 0).unwrap();
    for _ in 0..2 {
        wait_for("the link", || seat.host.ports[0].link.load() == PortState::Up && seat.generation() % 2 == 1);
        let before = seat.generation();
        let (id, address) = (seat.host.ports[0].id, seat.host.ports[0].interface.mac.0);
        // A virtual function may draw a new address at each reset.
        let drawn = [2, 0, 0, 0, 0, 9];
        // SAFETY: the port is configured, and the address has six bytes.
        assert_eq!(unsafe { sys::plimsoll_dpdk_port_keep_address(id, drawn.as_ptr()) }, 0);
        assert_eq!(port::query(id, &options.ports[0], &options).unwrap().mac, drawn);
        reset::request(id);
        wait_for("the link has gone down and up", || seat.generation() == before + 2);
        assert_eq!(port::query(id, &options.ports[0], &options).unwrap().mac, address);
        assert!(seat.receive(0, &mut Vec::with_capacity(64)) > 0);
    }
}

#[test]
fn teardowns_are_recognized_in_the_lines_of_every_version() {
    for prefix in ["", "MEMIF: "] {
        assert!(announces_teardown(&format!("{prefix}memif_msg_receive(): Invalid message size = 0")));
        assert!(announces_teardown(&format!("{prefix}memif_msg_receive(): Received msg type: 8.")));
        assert!(!announces_teardown(&format!("{prefix}memif_connect(): Connected.")));
    }
}
