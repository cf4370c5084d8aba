//! Links over DPDK without a NIC: shared memory (memif), and kernel interfaces (af_packet) in network namespaces.
#![allow(clippy::unwrap_used)]

mod child;
mod harness;
mod namespaces;
mod over_link;
mod routed;
#[path = "../support/mod.rs"]
mod support;

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use harness::{Process, memif, number};
use rustix::net::{self, AddressFamily, RecvFlags, SocketAddrUnix, SocketType};
use support::{TempDir, temp_dir};

/// Runs a child process of another test; not a test itself.
#[test]
#[ignore = "the child process of other tests"]
fn child() {
    if let Some(args) = child::ChildArgs::read() {
        child::run(&args);
    }
}

fn socket(directory: &TempDir) -> PathBuf {
    directory.path().join("memif.sock")
}

#[test]
fn datagrams_return_over_shared_memory() {
    let directory = temp_dir();
    let socket = socket(&directory);
    let mut echo = Process::start("echo", None, &memif(&socket, "server", &["be=echo"]));
    echo.expect("open 0");
    let args = ["be=client", "peer=10.9.0.1", "rounds=20000", "bytes=1472"];
    let mut client = Process::start("client", None, &memif(&socket, "client", &args));
    client.expect("reachable 10.9.0.1:7100");
    let done = client.expect("done 0");
    assert_eq!(number(&done, "answered"), 20_000);
    client.end();
    echo.stop();
    let counters = echo.expect("counters 0");
    assert!(number(&counters, "in") >= 20_000, "{counters}");
    assert_eq!(number(&counters, "IpChecksum") + number(&counters, "UdpChecksum"), 0, "{counters}");
    echo.end();
}

#[test]
fn link_recovers_after_either_end_is_killed() {
    let directory = temp_dir();
    let socket = socket(&directory);
    let echo_order = memif(&socket, "server", &["be=echo"]);
    let mut echo = Process::start("echo", None, &echo_order);
    echo.expect("open 0");
    let args = memif(&socket, "client", &["be=client", "peer=10.9.0.1", "bytes=200"]);
    let mut client = Process::start("client", None, &args);
    for _ in 0..3 {
        // Under load, so that a burst may be in flight.
        client.expect("answered");
        echo.kill();
        client.expect("unreachable 10.9.0.1:7100");
        client.assert_alive();
        echo = Process::start("echo", None, &echo_order);
        client.expect("reachable 10.9.0.1:7100");
    }
    for _ in 0..3 {
        client.expect("answered");
        client.kill();
        echo.expect("unreachable 10.9.0.2:7100");
        echo.assert_alive();
        client = Process::start("client", None, &args);
        echo.expect("reachable 10.9.0.2:7100");
    }
    client.expect("answered");
    client.end();
    echo.end();
}

/// Regression: a process that connected and disconnected at once stopped all ports for a while.
#[test]
fn short_connections_do_not_stop_the_ports() {
    let directory = temp_dir();
    let socket = socket(&directory);
    let mut echo = Process::start("echo", None, &memif(&socket, "server", &["be=echo"]));
    echo.expect("open 0");
    let args = ["be=client", "peer=10.9.0.1", "rounds=500000", "bytes=200"];
    let mut client = Process::start("client", None, &memif(&socket, "client", &args));
    const CONNECTIONS: u64 = 40;
    for _ in 0..CONNECTIONS {
        client.expect("answered");
        connect_and_close(&socket);
    }
    let done = client.expect("done 0");
    assert_eq!(number(&done, "answered"), 500_000);
    assert!(number(&done, "stalls") < CONNECTIONS / 10, "{done}");
    client.end();
    echo.end();
}

/// Connects to the driver's socket, waits for its greeting, and disconnects. Disconnecting earlier would end the
/// process: the driver of libdpdk 22.11 closes a socket that it could not greet, but keeps polling it.
fn connect_and_close(socket: &Path) {
    let connection = net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).unwrap();
    // An abstract name, which any process in this network namespace can reach.
    let driver = SocketAddrUnix::new_abstract_name(socket.as_os_str().as_bytes()).unwrap();
    net::connect(&connection, &driver).unwrap();
    let mut greeting = [0; 256];
    assert!(net::recv(&connection, &mut greeting, RecvFlags::empty()).unwrap().0 > 0);
}

#[test]
fn link_carries_frames_of_any_length_and_survives_restarts() {
    let directory = temp_dir();
    let socket = socket(&directory);
    let one = memif(&socket, "server", &["be=link", "node=1", "other=2", "peer=10.9.0.2"]);
    let two = memif(&socket, "client", &["be=link", "node=2", "other=1", "peer=10.9.0.1"]);
    let mut client = Process::start("client", None, &one);
    let mut echo = Process::start("echo", None, &two);
    client.expect("up");
    let answered = client.expect("answered 100");
    assert!(number(&answered, "bytes") > 10 << 20, "{answered}");
    echo.kill();
    client.expect("down");
    echo = Process::start("echo", None, &two);
    client.expect("up");
    client.expect("answered");
    client.kill();
    echo.expect("down");
    client = Process::start("client", None, &one);
    echo.expect("up");
    client.expect("answered 100");
    client.stop();
    let done = client.expect("done");
    assert!(number(&done, "answered") >= 100, "{done}");
    client.end();
    echo.end();
}

#[test]
fn invalid_options_are_reported_in_one_line() {
    let directory = temp_dir();
    let socket = socket(&directory);
    let good = memif(&socket, "server", &["be=echo"]);
    let with = |from: &str, to: &str| {
        let args = good.iter().map(|line| line.replace(from, to)).collect::<Vec<_>>();
        assert_ne!(args, good);
        let mut process = Process::start("wrong", None, &args);
        let error = process.expect("error ");
        process.end();
        error
    };
    let error = with("port=net_memif0", "port=net_memif7");
    assert!(error.contains("DPDK has no port net_memif7; available: 0 (net_memif0)"), "{error}");
    let error = with("vdev=net_memif0", "vdev=net_nothing0");
    assert!(
        error.contains("DPDK failed to start") && error.contains("failed to parse device \"net_nothing0\""),
        "{error}"
    );
    let error = with("10.9.0.1,24", "10.9.0.1,0");
    assert!(error.contains("10.9.0.1/0 is not a host address"), "{error}");
    let error = with("--no-huge", "--no-huge\neal=-m\neal=2");
    assert!(error.contains("cannot allocate") || error.contains("failed to start"), "{error}");
    let error = with("role=server", "role=captain");
    assert!(error.contains("DPDK") && error.contains("captain"), "{error}");
    let error = with("--no-pci", "--no-such-argument");
    assert!(error.contains("DPDK failed to start with") && error.contains("--no-such-argument"), "{error}");
    let two = format!("{}\nport=net_memif1,10.9.0.9,28", good[3]);
    let error = with(&good[3], &two);
    assert!(error.contains("overlapping networks"), "{error}");
}

#[test]
fn every_lane_has_its_own_queue_of_shared_memory() {
    let directory = temp_dir();
    let socket = socket(&directory);
    let mut echo = Process::start("echo", None, &memif(&socket, "server", &["be=echo", "lanes=2"]));
    let args = ["be=client", "peer=10.9.0.1", "rounds=3000", "bytes=100", "lanes=2"];
    let mut client = Process::start("client", None, &memif(&socket, "client", &args));
    for _ in 0..2 {
        assert_eq!(number(&client.expect("done"), "answered"), 3000);
    }
    client.end();
    echo.stop();
    for _ in 0..2 {
        let counters = echo.expect("counters");
        assert!(number(&counters, "in") >= 3000, "{counters}");
        assert_eq!(number(&counters, "forwarded"), 0, "{counters}");
    }
    echo.end();
}
