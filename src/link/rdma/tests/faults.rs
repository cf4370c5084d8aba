//! Failures: queue pair errors, mismatched options, a removed device, memory that may not be locked.

use std::net::Ipv4Addr;
use std::process::Command;

use super::super::verbs::{DeviceEvent, RdmaPort};
use super::*;
use crate::wire::rdma_handshake::RejectReason;

pub(super) fn exchange_some(nodes: &mut [Node; 2], round: usize) {
    let before = [nodes[0].received.len(), nodes[1].received.len()];
    for number in 0..20 {
        let bytes = pattern(round * 100 + number, 2000);
        assert!(nodes[0].send(&[&bytes]) && nodes[1].send(&[&bytes]));
    }
    pump(nodes, |nodes| nodes.iter().zip(before).all(|(node, before)| node.received.len() == before + 20));
    for (node, before) in nodes.iter().zip(before) {
        for number in 0..20 {
            assert!(node.received[before + number] == pattern(round * 100 + number, 2000), "{round}: {number}");
        }
    }
}

#[test]
fn queue_pair_in_error_is_replaced() {
    let Some(mut nodes) = require_connected(|_| ()) else { return };
    exchange_some(&mut nodes, 0);
    let slots_at = |nodes: &mut [Node; 2]| nodes.each_mut().map(|node| node.carrier.queue_pair().slots_ptr());
    let before = slots_at(&mut nodes);
    for round in 1..=4 {
        let broken = round % 2;
        nodes[broken].carrier.queue_pair().force_error();
        let wanted = round as u64 + 1;
        pump(&mut nodes, |nodes| nodes.iter().all(|node| node.is_up() && node.carrier.counters().connected == wanted));
        exchange_some(&mut nodes, round);
        assert_eq!(nodes[broken].changes.iter().filter(|up| !**up).count() as u64, wanted - 1);
    }
    // Fixed: each queue pair allocated fresh memory. Registering it stalled a lane for 100 ms in the guest, longer than
    // peers wait for a heartbeat. A restarting node could thus cost the others their leader.
    assert!(slots_at(&mut nodes) == before, "each queue pair reuses the memory");
    for node in &nodes {
        assert_eq!(node.count_notices(|notice| matches!(notice, RdmaNotice::Disconnected { .. })), 4);
        assert_eq!(node.carrier.counters().disconnected, 4);
        assert_eq!(node.changes, [true, false, true, false, true, false, true, false, true]);
        assert_eq!(node.unreachable_count, 0, "a queue pair error does not mean that the peer is gone");
        assert_eq!(node.pool.available(), 4);
    }
}

/// The responder may send as soon as it has answered, when a setup thread still has the initiator's queue pair.
#[test]
fn datagram_that_arrives_while_the_queue_pair_connects_is_kept() {
    if !has_device() {
        return;
    }
    let mut nodes = pair(|_| ());
    pump(&mut nodes, |nodes| nodes[1].is_up());
    let [one, two] = &mut nodes;
    let start = Instant::now();
    // Without a poll of the carrier, the result of the setup thread stays unread.
    while one.carrier.paths[0].queue_pair.is_some() {
        two.turn();
        let now = one.now();
        one.reactor.poll();
        one.side.poll(now, &mut |_| {});
        one.carrier.poll_side_channel(now, &mut one.side);
        assert!(start.elapsed() < PATIENCE, "no answer");
    }
    assert!(two.send(&[b"early"]));
    while one.carrier.paths[0].early.is_empty() {
        let now = one.now();
        one.carrier.poll_completions(now, &mut |event| panic!("{event:?} before the path is up"));
        assert!(start.elapsed() < PATIENCE, "no completion");
    }
    pump(&mut nodes, |nodes| nodes[0].is_up());
    assert_eq!(nodes[0].received, [b"early"]);
    exchange_some(&mut nodes, 0);
}

#[test]
fn added_peer_gets_a_path_even_if_the_completion_queue_is_too_short() {
    if !has_device() {
        return;
    }
    for (others, opened) in [(0, 1), (4, 2)] {
        let mut nodes = pair(|options| (options.slots, options.peers) = (64, Vec::new()));
        for (node, peer) in nodes.iter_mut().zip([2, 1]) {
            for id in [peer].into_iter().chain(3..3 + others) {
                node.carrier.add_peer(NodeId(id));
            }
        }
        pump(&mut nodes, |nodes| nodes.iter().all(Node::is_up));
        exchange_some(&mut nodes, 0);
        assert_eq!(nodes[0].count_notices(|notice| matches!(notice, RdmaNotice::Opened { .. })), opened);
    }
}

#[test]
fn ends_with_different_slot_sizes_reject_each_other() {
    if !has_device() {
        return;
    }
    let mut nodes = pair(|options| options.slot_bytes = if options.node == NodeId(1) { 4096 } else { 8192 });
    let refused = |notice: &RdmaNotice| matches!(notice, RdmaNotice::Rejected { reason: RejectReason::SlotBytes, .. });
    pump(&mut nodes, |nodes| nodes[0].count_notices(refused) > 0);
    assert!(!nodes[0].is_up() && !nodes[1].is_up());
    assert!(nodes[0].send(&[b"lost"]), "without a path a datagram is dropped silently");
    assert_eq!(nodes[0].carrier.counters().lost, 1);
}

#[test]
fn missing_device_error_lists_the_available_devices() {
    if !has_device() {
        return;
    }
    let pool = BufferPool::new(1);
    let mut options = RdmaOptions::new(NodeId(1), LaneId(0), vec![NodeId(2)], 1);
    options.device = Some("mlx9_9".to_owned());
    let reactor = Reactor::new(ReactorKind::Epoll).unwrap();
    let RdmaError(why) = RdmaCarrier::new(options.clone(), &pool, reactor.clone()).unwrap_err();
    assert!(why.contains("no device of this name") && why.contains("rxe"), "{why}");
    options.device = device(1);
    options.gid_index = Some(200);
    let RdmaError(why) = RdmaCarrier::new(options, &pool, reactor).unwrap_err();
    assert!(why.contains("there is no GID 200"), "{why}");
}

/// Injects the event, because Soft-RoCE cannot be removed while a process has it open. The device then really is absent
/// for some seconds. The guest runs this test alone.
#[test]
#[ignore = "removes the device rxe0 of this machine"]
fn a_device_that_disappears_is_found_again() {
    let rdma = |arguments: &str| {
        let done = Command::new("rdma").args(arguments.split(' ')).status().unwrap();
        assert!(done.success(), "rdma {arguments}");
    };
    assert!(has_device());
    let mut nodes = connected(|_| ());
    exchange_some(&mut nodes, 0);
    for (node, event) in nodes.iter_mut().zip([DeviceEvent::DeviceRemoved, DeviceEvent::CompletionQueueError]) {
        let now = node.now();
        node.carrier.handle_device_event(now, event);
        assert!(!node.carrier.has_device() && !node.is_up());
        assert!(node.send(&[b"lost"]));
    }
    rdma("link delete rxe0");
    // The loss and the failure to reopen the device are each reported once, however often it is tried.
    let start = Instant::now();
    pump(&mut nodes, |_| start.elapsed() > 3 * REOPEN_PAUSE);
    for node in &mut nodes {
        assert_eq!(node.count_notices(|notice| matches!(notice, RdmaNotice::DeviceLost { .. })), 1);
        assert_eq!(node.count_notices(|notice| matches!(notice, RdmaNotice::DeviceNotFound(_))), 1);
        assert_eq!((node.changes.last(), node.unreachable_count), (Some(&false), 0), "the peer's process still runs");
        assert!(!node.carrier.has_device());
    }
    rdma("link add rxe0 type rxe netdev eth0");
    pump(&mut nodes, |nodes| nodes.iter().all(Node::is_up));
    exchange_some(&mut nodes, 1);
    for node in &nodes {
        assert_eq!(node.count_notices(|notice| matches!(notice, RdmaNotice::Opened { .. })), 2);
    }
}

/// A pulled cable is reported at once, and the path is restored when it is back.
#[test]
#[ignore = "takes the interface eth0 of this machine down"]
fn a_port_that_goes_down_is_told_and_comes_back() {
    assert!(has_device());
    let mut nodes = connected(|_| ());
    exchange_some(&mut nodes, 0);
    ip("link set eth0 down");
    pump(&mut nodes, |nodes| {
        nodes.iter().all(|node| node.count_notices(|n| *n == RdmaNotice::PortState { up: false }) == 1)
    });
    assert!(nodes.iter().all(|node| node.changes == [true, false] && node.unreachable_count == 0));
    ip("link set eth0 up");
    pump(&mut nodes, |nodes| {
        nodes.iter().all(|node| node.count_notices(|n| *n == RdmaNotice::PortState { up: true }) == 1)
    });
    pump(&mut nodes, |nodes| nodes.iter().all(Node::is_up));
    exchange_some(&mut nodes, 1);
}

/// Ends the path by calling `provoke` in every turn, waits for a new one, and exchanges datagrams over it.
///
/// Fixed: new queue pairs kept the port's old attributes, and never worked after a change of MTU or address.
///
/// `provoke` is done in every turn until the path has ended.
fn up_again(nodes: &mut [Node; 2], round: usize, mut provoke: impl FnMut(&mut Node)) {
    let (ended, connected) =
        ([0, 1].map(|at: usize| nodes[at].carrier.counters().disconnected), nodes[0].carrier.counters().connected);
    pump(nodes, |nodes| {
        if nodes[0].is_up() {
            provoke(&mut nodes[0]);
        }
        nodes.iter().zip(ended).all(|(node, ended)| node.carrier.counters().disconnected > ended)
    });
    let start = Instant::now();
    pump(nodes, |nodes| nodes.iter().all(|node| node.is_up() && node.carrier.counters().connected > connected));
    nodes.iter_mut().for_each(|node| node.received.clear());
    exchange_some(nodes, round);
    eprintln!("up again after {} ms", start.elapsed().as_millis());
}

fn port_of(node: &Node) -> RdmaPort {
    node.carrier.port
}

fn ip(arguments: &str) {
    let done = Command::new("ip").args(arguments.split(' ')).status().unwrap();
    assert!(done.success(), "ip {arguments}");
}

/// The device does not report an MTU change. The test needs two devices, because within one device packets of any
/// length pass. It ends the path by hand: Soft-RoCE retries forever with the maximum retry count.
#[test]
#[ignore = "changes the MTU of the interface veth2 of this machine"]
fn after_another_mtu_below_a_path_comes_back() {
    assert!(has_device());
    let packets_of = |nodes: &[Node; 2], bytes: [u32; 2]| {
        let found = [0, 1].map(|at: usize| port_of(&nodes[at]).packet_bytes());
        assert_eq!(found, bytes);
    };
    let mut nodes = connected(|_| ());
    exchange_some(&mut nodes, 0);
    packets_of(&nodes, [1024, 1024]);
    ip("link set veth2 mtu 700");
    nodes[0].carrier.queue_pair().force_error();
    up_again(&mut nodes, 1, |_| ());
    packets_of(&nodes, [1024, 512]);
    // Datagrams that fit still pass, and the next queue pairs use the larger MTU again.
    ip("link set veth2 mtu 1500");
    exchange_some(&mut nodes, 2);
    nodes[0].carrier.queue_pair().force_error();
    up_again(&mut nodes, 3, |_| ());
    packets_of(&nodes, [1024, 1024]);
    for bytes in [512, 1024] {
        let reported = |n: &RdmaNotice| matches!(n, RdmaNotice::PortChanged { packet_bytes: at, .. } if *at == bytes);
        assert_eq!([0, 1].map(|at: usize| nodes[at].count_notices(reported)), [0, 1], "{bytes} bytes");
    }
}

#[test]
#[ignore = "changes the address of the interface eth0 of this machine"]
fn after_another_address_a_path_comes_back() {
    assert!(has_device());
    let mut nodes = connected(|_| ());
    exchange_some(&mut nodes, 0);
    let mapped = |last| Ipv4Addr::new(10, 99, 0, last).to_ipv6_mapped().octets();
    assert!(nodes.iter().all(|node| port_of(node).gid == mapped(1)));
    for (round, from, to) in [(1, 1, 7), (2, 7, 1)] {
        ip(&format!("addr del 10.99.0.{from}/24 dev eth0"));
        ip(&format!("addr add 10.99.0.{to}/24 dev eth0"));
        // The device reports the change before anything is sent.
        pump(&mut nodes, |nodes| nodes.iter().all(|node| port_of(node).gid == mapped(to)));
        up_again(&mut nodes, round, |node| _ = node.send(&[&[7; 3000]]));
        let changed = |notice: &RdmaNotice| matches!(notice, RdmaNotice::PortChanged { gid, .. } if *gid == mapped(to));
        assert!(nodes.iter().all(|node| node.count_notices(changed) == 1));
    }
}

/// Needs a memlock limit below the pool's 16 MiB, but high enough for the paths.
#[test]
#[ignore = "run by the guest, as a user with a low memlock limit"]
fn a_pool_that_may_not_be_locked_is_copied_from() {
    assert!(has_device());
    let mut nodes = connected(|options| (options.slots, options.slot_bytes) = (64, 4096));
    for node in &nodes {
        assert_eq!(node.count_notices(|notice| matches!(notice, RdmaNotice::PoolNotRegistered(_))), 1);
    }
    let mut chunk = nodes[0].pool.acquire().unwrap();
    chunk.spare_mut(0..3000).copy_from_slice(&pattern(0, 3000));
    let frozen = chunk.freeze(3000);
    assert!(nodes[0].send(&[&frozen]));
    pump(&mut nodes, |nodes| nodes[1].received.len() == 1);
    exchange_some(&mut nodes, 0);
    assert_eq!(nodes[1].received[0], pattern(0, 3000));
    assert_eq!(nodes[0].carrier.counters().gathered_bytes, 0);
}

/// Needs a memlock limit too low for a path.
#[test]
#[ignore = "run by the guest, as a user with a very low memlock limit"]
fn memory_that_may_not_be_locked_at_all_is_told_with_advice() {
    assert!(has_device());
    let mut options = RdmaOptions::new(NodeId(1), LaneId(0), vec![NodeId(2)], 1);
    options.device = device(1);
    let reactor = Reactor::new(ReactorKind::Epoll).unwrap();
    let RdmaError(why) = RdmaCarrier::new(options, &BufferPool::new(1), reactor).unwrap_err();
    assert!(why.contains("memlock"), "the constructor must fail, so that the lane can use another link: {why}");
}
