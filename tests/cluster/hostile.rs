//! Hostile conditions: paused nodes, leadership transfers during long records, and clients that never read.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use plimsoll::client::{self, Client, Reader, Submit};
use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::log::record::payload_crc;
use plimsoll::node::Config;
use plimsoll::types::{Acks, Epoch, Index, LaneId, NodeId, ShardId, Term, Timestamp};
use plimsoll::wire;
use plimsoll::wire::client::{Outcome, Reply, Request};
use plimsoll::wire::frame::{self, FrameBuilder, FrameKind};
use plimsoll::wire::hello::{Greeting, Hello};
use rustix::process::Signal;

use crate::ledger::{Ledger, await_outcomes, payload};
use crate::support::{PATIENCE, resident_bytes};
use crate::{cluster, small, stable, turn, wait_for, wait_for_nodes};

const SHARD: ShardId = ShardId(0);

/// Returns a node's records up to the one at `last`, with their indices.
fn read_until(cluster: &Cluster, node: NodeId, last: Index) -> Vec<(Index, Vec<u8>)> {
    let mut reader = Reader::open(cluster.client_options(), node, SHARD, Index(1)).unwrap();
    let until = Instant::now() + PATIENCE;
    let mut found = Vec::new();
    while found.last().is_none_or(|(index, _)| *index < last) {
        assert!(Instant::now() < until, "node {node} has not reached {last}; committed there: {}", reader.commit());
        if let Ok(Some(record)) = reader.next_record(Duration::from_millis(200)) {
            found.push((record.id.index, record.payload.to_vec()));
        }
    }
    found
}

struct RawClient {
    socket: TcpStream,
    incoming: Vec<u8>,
}

impl RawClient {
    fn open(cluster: &Cluster, node: NodeId) -> RawClient {
        let config = cluster.config(node);
        let socket = TcpStream::connect(config.own_member().unwrap().client_of(LaneId(0))).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        let lanes = config.lanes;
        let hello = Hello::for_client(config.cluster_id(), LaneId(0), lanes);
        let mut raw = RawClient { socket, incoming: Vec::new() };
        raw.socket.write_all(&Greeting::Hello(hello).encode()).unwrap();
        assert!(matches!(Greeting::decode(&raw.frame()).unwrap(), Greeting::Welcome(_)));
        raw
    }

    fn send(&mut self, requests: &[Request<'_>]) {
        let mut builder = FrameBuilder::new(FrameKind::Request);
        let mut body = Vec::new();
        for request in requests {
            let payload = if let Request::Submit(submit) = request { submit.payload } else { [][..].into() };
            builder.push(&request.encode(), payload.len());
            payload.append_to(&mut body);
        }
        self.socket.write_all(builder.finish()).unwrap();
        self.socket.write_all(&body).unwrap();
    }

    fn frame(&mut self) -> Vec<u8> {
        let mut bytes = [0; 1 << 16];
        loop {
            if let Some(header) = self.incoming.first_chunk() {
                let len_bytes = frame::frame_len(header).unwrap();
                if self.incoming.len() >= len_bytes {
                    return self.incoming.drain(..len_bytes).collect();
                }
            }
            let count = self.socket.read(&mut bytes).unwrap();
            assert!(count > 0, "the node has closed the connection");
            self.incoming.extend_from_slice(&bytes[..count]);
        }
    }

    /// Reads outcomes until there are `count`. Returns them by request.
    fn outcomes(&mut self, count: usize) -> BTreeMap<u64, Outcome> {
        let mut outcomes = BTreeMap::new();
        while outcomes.len() < count {
            let frame = self.frame();
            for reply in wire::client::decode_replies(&frame).unwrap() {
                if let Reply::Outcome { request, outcome } = reply {
                    outcomes.insert(request, outcome);
                }
            }
        }
        outcomes
    }
}

fn part(request: u64, payload: &[u8], more_bytes: usize) -> Request<'_> {
    Request::Submit(wire::client::SubmitRequest {
        request,
        shard: SHARD,
        acks: Acks::Quorum,
        timestamp: Timestamp(0),
        epoch: Epoch(0),
        session: 0,
        serial: 0,
        payload_crc: payload_crc(payload),
        more_bytes: more_bytes as u32,
        term: Term(0),
        payload: payload.into(),
    })
}

/// Regression: a transfer to a paused node was requested while a long record was being appended in parts. The leader
/// rejected the remaining parts. When the transfer failed it kept leading, and accepted the next record. Readers took
/// that for one more part of the aborted record: it was acknowledged, but lost.
#[test]
fn failed_transfer_during_a_long_record_loses_nothing() {
    // The leader must still take the paused node for alive when it gets the request.
    let tune = |config: &mut Config| (config.raft.election_timeout_ms, config.raft.heartbeat_ms) = (2000, 100);
    let mut cluster = cluster("transfer-long", &ClusterOptions { tune, ..small() });
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let paused = cluster.ids().into_iter().find(|id| *id != leader).unwrap();

    let mut raw = RawClient::open(&cluster, leader);
    let long = payload(1, 6 << 20);
    let parts: Vec<&[u8]> = long.chunks(1_000_000).collect();
    let mut more_bytes = long.len();
    for bytes in &parts[..parts.len() - 1] {
        more_bytes -= bytes.len();
        raw.send(&[part(1, bytes, more_bytes)]);
    }
    cluster.signal(paused, Signal::STOP).unwrap();
    // The last part and the transfer arrive together, when some parts are already appended.
    let transfer = Request::Transfer { request: 2, shard: SHARD, to: paused };
    raw.send(&[part(1, parts[parts.len() - 1], 0), transfer]);
    let outcomes = raw.outcomes(2);
    assert_eq!(outcomes[&2], Outcome::Accepted);

    let mut ends = Vec::new();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    for number in 2..5 {
        client.submit(Submit::new(SHARD, &payload(number, 100))).unwrap();
        await_outcomes(&mut client, number as usize - 1, &mut ends);
    }
    cluster.signal(paused, Signal::CONT).unwrap();
    let mut committed: Vec<(u64, Index)> = ends
        .iter()
        .zip(2..)
        .map(|(end, number)| match end.outcome {
            client::SubmitOutcome::Committed { id, .. } => (number, id.index),
            other => panic!("record {number}: {other:?}"),
        })
        .collect();
    let last = committed.last().unwrap().1;
    if let Outcome::Committed { id, .. } = outcomes[&1] {
        committed.insert(0, (1, id.index));
    }
    for node in cluster.ids() {
        let found = read_until(&cluster, node, last);
        let lengths: Vec<(Index, usize)> = found.iter().map(|(index, bytes)| (*index, bytes.len())).collect();
        assert_eq!(found.len(), committed.len(), "{lengths:?} of {committed:?}, first {:?}", outcomes[&1]);
        for ((number, index), (at, bytes)) in committed.iter().zip(&found) {
            let expected = payload(*number, if *number == 1 { long.len() } else { 100 });
            assert!(at == index && *bytes == expected, "record {number} at {index} on node {node}: {lengths:?}");
        }
    }
}

/// Leaders are paused for less and for more than any timeout.
#[test]
fn paused_leader_loses_no_record() {
    let mut cluster = cluster("stopped", &ClusterOptions { shards: 1, ..small() });
    cluster.start_all().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    for still_ms in [30, 120, 400, 1500, 3000] {
        let leader = cluster.await_leaders().unwrap()[0];
        ledger.load_for(32, Duration::from_millis(150));
        cluster.signal(leader, Signal::STOP).unwrap();
        ledger.load_for(32, Duration::from_millis(still_ms));
        cluster.signal(leader, Signal::CONT).unwrap();
        let before = ledger.acknowledged.len();
        ledger.load(32, |ledger| ledger.acknowledged.len() >= before + 50);
    }
    // All nodes at once, so that none can detect it.
    for id in cluster.ids() {
        cluster.signal(id, Signal::STOP).unwrap();
    }
    ledger.load_for(32, Duration::from_millis(1200));
    for id in cluster.ids() {
        cluster.signal(id, Signal::CONT).unwrap();
    }
    ledger.load_for(32, Duration::from_millis(300));
    ledger.await_outcomes();
    let ids = cluster.ids();
    let found = ledger.check(&cluster, &ids);
    println!("{found} in the log, {} unknown, {} rejected", ledger.unknown.len(), ledger.rejected.len());
    assert!(found > 300, "too little load: {found}");
}

fn descriptors(cluster: &Cluster, id: NodeId) -> usize {
    std::fs::read_dir(format!("/proc/{}/fd", cluster.pid(id).unwrap())).unwrap().count()
}

fn resident_mib(cluster: &Cluster, id: NodeId) -> u64 {
    resident_bytes(cluster.pid(id).unwrap()) >> 20
}

#[test]
fn closed_clients_leave_no_descriptors_or_memory() {
    let mut cluster = cluster("comers", &stable());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let round = |count: u64| {
        for number in 0..count {
            let mut client = Client::connect(cluster.client_options()).unwrap();
            let _ = client.submit(Submit::new(SHARD, &payload(number, 300)));
            client.flush();
            let _ = client.poll(Duration::from_millis(if number % 3 == 0 { 5 } else { 0 }), &mut Vec::new());
            let mut reader = Reader::open(cluster.client_options(), leader, SHARD, Index(1 << 40)).unwrap();
            let _ = reader.next_record(Duration::from_millis(1));
            let address = cluster.config(leader).own_member().unwrap().peer_of(plimsoll::types::LaneId(0));
            drop(std::net::TcpStream::connect(address));
        }
    };
    round(100);
    let (files, memory) = (descriptors(&cluster, leader), resident_mib(&cluster, leader));
    round(400);
    let what = std::fmt::from_fn(|f| write!(f, "{} descriptors, {files} before", descriptors(&cluster, leader)));
    wait_for(what, || descriptors(&cluster, leader) <= files + 4);
    let grown = resident_mib(&cluster, leader) - memory.min(resident_mib(&cluster, leader));
    assert!(grown < 8, "memory has grown by {grown} MiB");
}

/// Commits `mib` MiB to each shard, in records of 100 kB. Returns the last index of each shard.
fn fill_shards(cluster: &Cluster, shards: u32, mib: u64) -> Vec<Index> {
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let mut ends = Vec::new();
    let count = mib * 10;
    let mut last = vec![Index(0); shards as usize];
    for number in 0..count {
        for shard in 0..shards {
            while client.outstanding() > 64 {
                client.poll(Duration::from_millis(100), &mut ends);
            }
            client.submit(Submit::new(ShardId(shard), &payload(number, 104_000))).unwrap();
        }
    }
    let total = (count * u64::from(shards)) as usize;
    await_outcomes(&mut client, total, &mut ends);
    for end in &ends {
        let client::SubmitOutcome::Committed { id, .. } = end.outcome else {
            panic!("{end:?}{}", cluster.all_log_tails())
        };
        let place = &mut last[end.shard.0 as usize];
        *place = (*place).max(id.index);
    }
    last
}

#[test]
fn follower_far_behind_catches_up_beside_readers_with_little_memory() {
    let _turn = turn();
    let (shards, mib) = (4, 25);
    let shape = ClusterOptions { shards, nodes: 3, capacity_mib: 1024, chunks: 4, ..stable() };
    let mut cluster = cluster("behind", &shape);
    cluster.start_all().unwrap();
    let leaders = cluster.await_leaders().unwrap();
    let behind = cluster.ids().into_iter().find(|id| *id != leaders[0]).unwrap();
    cluster.kill(behind).unwrap();
    let begun = Instant::now();
    let last = fill_shards(&cluster, shards, mib);
    println!("filled in {:?}", begun.elapsed());
    let begun = Instant::now();
    cluster.start(behind).unwrap();
    let readers: Vec<_> = (0..shards)
        .map(|shard| {
            let (options, node, last) = (cluster.client_options(), leaders[0], last[shard as usize]);
            std::thread::spawn(move || {
                let begun = Instant::now();
                let mut reader = Reader::open(options, node, ShardId(shard), Index(1)).unwrap();
                let mut count = 0;
                loop {
                    let Some(record) = reader.next_record(Duration::from_secs(20)).unwrap() else {
                        panic!("shard {shard}: the log ends after {count} records")
                    };
                    count += 1;
                    if record.id.index >= last {
                        return (count, begun.elapsed());
                    }
                }
            })
        })
        .collect();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    for shard in 0..shards {
        wait_for_nodes(&cluster, &format!("shard {shard} catches up with {last:?}"), || {
            let status = client.status(behind, ShardId(shard), Duration::from_secs(5));
            status.is_ok_and(|status| status.commit >= last[shard as usize])
        });
        println!("shard {shard} caught up after {:?}", begun.elapsed());
    }
    for reader in readers {
        let (count, took) = reader.join().unwrap();
        println!("{count} records read in {took:?}");
        assert_eq!(count, mib * 10);
    }
}

#[test]
fn node_starts_after_kills_during_start() {
    let mut cluster = cluster("infant", &small());
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let victim = NodeId(3);
    let mut ledger = Ledger::open(&cluster, 0);
    cluster.kill(victim).unwrap();
    let mut state = u64::from(std::process::id());
    for _ in 0..30 {
        cluster.start(victim).unwrap();
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        ledger.load_for(8, Duration::from_micros(state >> 33 & 0xffff));
        assert!(cluster.try_wait(victim).unwrap().is_none(), "{}", cluster.log_tail(victim));
        cluster.kill(victim).unwrap();
    }
    cluster.start(victim).unwrap();
    cluster.await_leaders().unwrap();
    ledger.await_outcomes();
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
}

#[test]
fn cluster_starts_after_kills_during_creation() {
    let mut cluster = cluster("unborn", &small());
    let mut state = u64::from(std::process::id());
    for _ in 0..12 {
        cluster.start_all().unwrap();
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        std::thread::park_timeout(Duration::from_micros(state >> 33 & 0x1ffff));
        for id in cluster.ids() {
            assert!(cluster.try_wait(id).unwrap().is_none(), "{}", cluster.log_tail(id));
            cluster.kill(id).unwrap();
        }
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load_for(8, Duration::from_millis(200));
    ledger.await_outcomes();
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
}

#[test]
fn every_one_of_100000_concurrent_submits_has_an_outcome() {
    let _turn = turn();
    let mut cluster = cluster("many", &stable());
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut options = cluster.client_options();
    options.outstanding_max = 100_000;
    // Each submit must reach the leader, even after a rejection.
    options.strict_order = false;
    let mut client = Client::connect(options).unwrap();
    for number in 0..100_000 {
        client.submit(Submit::new(SHARD, &payload(number, 16))).unwrap();
    }
    let mut ends = Vec::new();
    await_outcomes(&mut client, 100_000, &mut ends);
    let committed = ends.iter().filter(|end| end.outcome.is_committed()).count();
    let mut others: Vec<_> = ends.iter().map(|end| end.outcome).filter(|end| !end.is_committed()).collect();
    others.dedup();
    println!("{committed} committed, others {others:?}");
    assert!(committed >= 65_536, "{committed} {others:?}");
}

/// Regression: a lane's directory was a separate filesystem that was not mounted. The node started a new log, without
/// its votes and records, and its peers accepted it because its identity file was still there.
#[test]
fn node_does_not_start_if_its_log_is_missing() {
    let mut cluster = cluster("lost-log", &ClusterOptions { nodes: 1, lanes: 2, shards: 2, ..small() });
    let id = NodeId(1);
    cluster.start(id).unwrap();
    cluster.await_leaders().unwrap();
    // The node marks its directory as complete a moment after its lanes start to serve.
    let data_dir = cluster.config(id).data_dir.clone();
    wait_for("the directory is marked complete", || data_dir.join("complete").exists());
    cluster.kill(id).unwrap();
    let (lane, moved) = (data_dir.join("lane-0001"), data_dir.join("elsewhere"));
    std::fs::rename(&lane, &moved).unwrap();
    for empty in [false, true] {
        if empty {
            std::fs::create_dir(&lane).unwrap();
        }
        cluster.start(id).unwrap();
        assert_eq!(cluster.wait(id).unwrap().code(), Some(2), "{}", cluster.log_tail(id));
        assert!(cluster.log_tail(id).contains("the log of lane 1 is gone"), "{}", cluster.log_tail(id));
    }
    std::fs::remove_dir(&lane).unwrap();
    std::fs::rename(&moved, &lane).unwrap();
    cluster.start(id).unwrap();
    cluster.await_leaders().unwrap();
}

/// The node drops readers that never read what they request. Its memory does not grow, and other clients are served.
#[test]
fn readers_that_never_read_are_dropped() {
    let _turn = turn();
    let shape = ClusterOptions { segment_mib: 16, capacity_mib: 1024, chunks: 8, ..ClusterOptions::default() };
    let mut cluster = cluster("mute", &shape);
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let last = fill_shards(&cluster, 1, 20)[0];
    let before = resident_mib(&cluster, leader);
    let mut silent: Vec<RawClient> = (0..20).map(|_| RawClient::open(&cluster, leader)).collect();
    for raw in &mut silent {
        let read = |request| Request::Read { request, shard: SHARD, from: Index(2), bytes_max: 1 << 20, wait: true };
        let requests: Vec<Request<'_>> = (0..40).map(read).collect();
        raw.send(&requests);
    }
    let began = Instant::now();
    let found = read_until(&cluster, leader, last);
    println!("{} records beside the silent readers in {:?}", found.len(), began.elapsed());
    assert_eq!(found.len(), 200);
    fill_shards(&cluster, 1, 20);
    wait_for_nodes(&cluster, "readers are dropped", || {
        cluster.log(leader).matches("it does not read").count() >= silent.len().min(5)
    });
    let grown = resident_mib(&cluster, leader).saturating_sub(before);
    assert!(grown < 100, "memory has grown by {grown} MiB");
    drop(silent);
}

#[test]
fn one_node_and_five_over_ipv6() {
    if crate::support::require("IPv6", std::net::TcpListener::bind("[::1]:0")).is_none() {
        return;
    }
    for nodes in [1, 5] {
        let use_ipv6 = |config: &mut plimsoll::node::Config| {
            for member in &mut config.members {
                for address in [&mut member.peer, &mut member.client] {
                    *address = SocketAddr::from((std::net::Ipv6Addr::LOCALHOST, address.port())).into();
                }
            }
        };
        let shape = ClusterOptions { nodes, shards: 3, tune: use_ipv6, ..small() };
        let mut cluster = cluster("ipv6", &shape);
        cluster.start_all().unwrap();
        let leader = cluster.await_leaders().unwrap()[1];
        let mut ledger = Ledger::open(&cluster, 1);
        ledger.load_for(8, Duration::from_millis(200));
        if nodes > 1 {
            let other = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
            cluster.kill(leader).unwrap();
            cluster.kill(other).unwrap();
            ledger.load_for(8, Duration::from_millis(500));
            cluster.start_all().unwrap();
            cluster.await_leaders().unwrap();
        } else {
            // A single node has no peer for its leadership, so it stops at once.
            let begun = Instant::now();
            ledger.await_outcomes();
            cluster.signal(leader, Signal::TERM).unwrap();
            assert_eq!(cluster.wait(leader).unwrap().code(), Some(0));
            println!("stopped in {:?}", begun.elapsed());
            cluster.start_all().unwrap();
            cluster.await_leaders().unwrap();
        }
        ledger.await_outcomes();
        let ids = cluster.ids();
        let found = ledger.check(&cluster, &ids);
        println!("{nodes} nodes: {found} records");
    }
}

fn swap_peers(config: &mut Config) {
    if let [_, two, three] = &mut config.members[..] {
        core::mem::swap(&mut two.peer, &mut three.peer);
    }
    if let [two, three] = &mut config.dpdk.peers[..] {
        core::mem::swap(&mut two.address, &mut three.address);
    }
}

/// Returns another node's address for the preferred link, from a node's configuration.
fn address_of(config: &Config, node: NodeId) -> SocketAddr {
    match config.links[0] {
        LinkKind::Dpdk => config.dpdk.address_of(node, LaneId(0)).unwrap().into(),
        _ => config.members[node.0 as usize - 1].peer.socket_addr().unwrap(),
    }
}

#[test]
fn node_with_swapped_peer_addresses_disturbs_no_other() {
    let mut cluster = cluster("mixed", &small());
    crate::join_and_stop(&mut cluster);
    cluster.reconfigure(NodeId(1), swap_peers).unwrap();
    cluster.start_all().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    let begun = Instant::now();
    let is_refused = || [2, 3].into_iter().all(|found| cluster.log(NodeId(found)).contains("hello is meant for node"));
    ledger
        .load(8, |ledger| ledger.acknowledged.len() > 100 && begun.elapsed() > Duration::from_secs(2) && is_refused());
    ledger.await_outcomes();
    for (expected, found) in [(2, 3), (3, 2)] {
        let at = address_of(cluster.config(NodeId(1)), NodeId(expected));
        let line = format!("node {expected} was expected at {at}, and node {found} answers there");
        let log = cluster.log(NodeId(1));
        assert_eq!(log.matches(&line).count(), 1, "reported once, not at every attempt:\n{log}");
        let log = cluster.log(NodeId(found));
        assert!(!log.contains("connected with node 1"), "{log}");
        assert_eq!(log.matches(&format!("hello is meant for node {expected}")).count(), 1, "{log}");
    }
    cluster.kill(NodeId(1)).unwrap();
    cluster.reconfigure(NodeId(1), swap_peers).unwrap();
    cluster.start(NodeId(1)).unwrap();
    cluster.await_leaders().unwrap();
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
}

/// A single node receives no heartbeats that would wake it. So each waiting read must be woken by its own event.
#[test]
fn twelve_readers_finish_on_a_single_node_with_little_memory() {
    let (shards, mib) = (3, 20);
    let shape =
        ClusterOptions { shards, nodes: 1, segment_mib: 16, capacity_mib: 512, chunks: 4, ..ClusterOptions::default() };
    let mut cluster = cluster("lonely", &shape);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let last = fill_shards(&cluster, shards, mib);
    let readers: Vec<_> = (0..12)
        .map(|number| {
            let (options, shard) = (cluster.client_options(), number % shards);
            let last = last[shard as usize];
            std::thread::spawn(move || {
                let from = Index(1 + 13 * u64::from(number));
                let mut reader = Reader::open(options, NodeId(1), ShardId(shard), from).unwrap();
                loop {
                    let record = reader.next_record(PATIENCE).unwrap();
                    let Some(record) = record else { panic!("reader {number}: no record for a minute") };
                    if record.id.index >= last {
                        return;
                    }
                }
            })
        })
        .collect();
    readers.into_iter().for_each(|reader| reader.join().unwrap());
}
