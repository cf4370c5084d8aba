//! Garbage sent to a node's ports: the node drops it and logs why, its memory does not grow, and commits continue.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use plimsoll::config::LinkKind;
use plimsoll::local::Cluster;
use plimsoll::types::{ClusterId, LaneId, NodeId, StoreId};
use plimsoll::wire::hello::{Extensions, Greeting, Hello};

use crate::ledger::Ledger;
use crate::support::{PATIENCE, resident_bytes};
use crate::{cluster, small, stable};

/// Returns whether the node has closed the connection. A timeout means that it has not.
fn is_dropped(socket: &mut TcpStream) -> bool {
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let mut bytes = [0; 4096];
    loop {
        match socket.read(&mut bytes) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) => {
                return !matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut);
            }
        }
    }
}

fn hello(cluster: ClusterId, node: Option<NodeId>) -> Vec<u8> {
    let store = StoreId(if node.is_some() { 77 } else { 0 });
    let to = node.map(|_| NodeId(2));
    let extensions = Extensions::CLIENT;
    let hello = Hello { cluster, node, store, to, lane: LaneId(0), lanes: 1, extensions };
    Greeting::Hello(hello).encode().to_vec()
}

/// Invalid inputs, each with a word of the line that the node must log.
fn bad_inputs(cluster: ClusterId) -> Vec<(&'static str, Vec<u8>, &'static str)> {
    let good = hello(cluster, None);
    let mut long = good.clone();
    long[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut flipped = good.clone();
    flipped[40] ^= 4;
    vec![
        ("garbage", (0..3000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect(), "not a frame"),
        ("another protocol", b"GET / HTTP/1.1\r\nHost: 127.0.0.1:7200\r\n\r\n".to_vec(), "not a frame"),
        ("a length of 4 GiB", long, "out of bounds"),
        ("a flipped bit", flipped, "checksum"),
        ("a peer of a wrong cluster", hello(ClusterId(cluster.0 ^ 1), Some(NodeId(1))), "cluster"),
        ("a client of a wrong cluster", hello(ClusterId(cluster.0 ^ 1), None), "cluster"),
    ]
}

fn resident_kib(cluster: &Cluster, id: NodeId) -> u64 {
    resident_bytes(cluster.pid(id).unwrap()) >> 10
}

/// Returns the addresses at which a node accepts connections. Its peers may use datagrams only.
fn tcp_addresses(cluster: &Cluster, node: NodeId) -> Vec<SocketAddr> {
    let config = cluster.config(node);
    let me = config.own_member().unwrap();
    let over_tcp = config.links.iter().any(|kind| matches!(kind, LinkKind::Tcp | LinkKind::Rdma));
    let addresses = [over_tcp.then_some(&me.peer), Some(&me.client)].into_iter().flatten();
    addresses.map(|address| address.socket_addr().unwrap()).collect()
}

/// Sends invalid datagrams to a node, which must ignore them.
fn send_bad_datagrams(cluster: &Cluster, node: NodeId, inputs: &[(&'static str, Vec<u8>, &'static str)]) {
    let config = cluster.config(node);
    if !config.links.contains(&LinkKind::Udp) {
        return;
    }
    let address = config.own_member().unwrap().peer.socket_addr().unwrap();
    let socket = UdpSocket::bind(SocketAddr::new(address.ip(), 0)).unwrap();
    for (_, bytes, _) in inputs {
        // Complete, cut in half, and only the first byte.
        for len in [bytes.len(), bytes.len() / 2, 1] {
            socket.send_to(&bytes[..len], address).unwrap();
        }
    }
}

fn connect_and_send(address: SocketAddr, bytes: &[u8]) -> TcpStream {
    let mut socket = TcpStream::connect(address).unwrap();
    // The node may close the connection before everything is written.
    let _ = socket.write_all(bytes);
    socket
}

#[test]
fn node_drops_garbage_with_a_log_line_and_keeps_committing() {
    let mut cluster = cluster("garbage", &stable());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let addresses = tcp_addresses(&cluster, leader);
    let id = cluster.config(leader).cluster_id();
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load_for(8, Duration::from_secs(1));
    let before_kib = resident_kib(&cluster, leader);
    let mut dropped = 0;
    for round in 0..20 {
        send_bad_datagrams(&cluster, leader, &bad_inputs(id));
        for &address in &addresses {
            for (what, bytes, _) in bad_inputs(id) {
                let mut socket = connect_and_send(address, &bytes);
                assert!(is_dropped(&mut socket), "round {round}: {what} to {address} was not dropped");
                dropped += 1;
            }
            // Half a frame and then silence. The node closes such a connection only after a timeout.
            let half = connect_and_send(address, &hello(id, None)[..40]);
            let acknowledged = ledger.acknowledged.len();
            ledger.load(8, |ledger| ledger.acknowledged.len() >= acknowledged + 20);
            drop(half);
        }
    }
    assert_eq!(dropped, 20 * addresses.len() * 6);
    let grown_kib = resident_kib(&cluster, leader).saturating_sub(before_kib);
    assert!(grown_kib < 16 << 10, "memory grew by {grown_kib} KiB");
    ledger.await_outcomes();
    assert!(ledger.unknown.is_empty() && ledger.rejected.is_empty(), "the garbage has disturbed a valid client");
    let log = cluster.log(leader);
    for (what, _, word) in bad_inputs(id) {
        assert!(log.contains(word), "no log line with {word:?} for {what}:\n{}", cluster.log_tail(leader));
    }
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
}

#[test]
fn half_a_frame_times_out() {
    let mut cluster = cluster("half", &small());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let id = cluster.config(leader).cluster_id();
    for address in tcp_addresses(&cluster, leader) {
        let mut socket = connect_and_send(address, &hello(id, None)[..40]);
        assert!(is_dropped(&mut socket), "half a hello to {address} did not time out");
    }
}
