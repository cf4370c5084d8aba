//! Records may have any bytes, any stamp, and up to 64 MiB.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use plimsoll::client::{Client, Submit, SubmitOutcome};
use plimsoll::config::LinkKind;
use plimsoll::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::log::record::{self, RecordHeader, RecordKind};
use plimsoll::types::{Acks, Epoch, NodeId, ShardId, Stamp, Timestamp};
use plimsoll::watermark::table::WatermarkTable;
use plimsoll::watermark::{ControlRecord, StreamPosition};
use plimsoll::wire::client::{Outcome as Answer, Request};
use plimsoll::wire::frame;

use crate::PATIENCE;
use crate::nodes::{
    EmbeddedNodes, Engine, assert_committed, at, cluster_with_sockets, connect, poll_outcomes, read, small, submit,
    submit_all,
};

/// Every byte, runs of one byte, Mako's control entries, the shortest and the longest entry, and a longer record.
fn plain_records() -> Vec<Vec<u8>> {
    let mut records: Vec<Vec<u8>> = (0..=u8::MAX).map(|byte| vec![byte]).collect();
    records.push((0..=u8::MAX).collect());
    for len_bytes in [2, 8, 64, 4096, 70_000] {
        records.extend([vec![0; len_bytes], vec![0xff; len_bytes]]);
    }
    records.push(b"no-ops:1".to_vec());
    for len_bytes in [ENTRY_PAYLOAD_BYTES_MAX, ENTRY_PAYLOAD_BYTES_MAX + 1] {
        records.push((0..len_bytes).map(|at| ((at * at) >> 7) as u8).collect());
    }
    records
}

/// Records that imitate Plimsoll's own data: encoded log records of every kind, and frames.
fn fake_records() -> Vec<Vec<u8>> {
    let mut records = Vec::new();
    for kind in [RecordKind::Data, RecordKind::Noop, RecordKind::Vote, RecordKind::Control] {
        for index in [0, 1, 300, u64::MAX] {
            let header = RecordHeader {
                len_bytes: 4,
                payload_crc: record::payload_crc(b"fake"),
                term: 1,
                index,
                serial: 2,
                kind: kind as u8,
                ..RecordHeader::default()
            };
            let mut encoded = vec![0; record::span_bytes(4)];
            record::encode(header, b"fake", &mut encoded);
            records.push(encoded.repeat(3));
            records.push(encoded);
        }
    }
    for kind in [frame::FrameKind::Request, frame::FrameKind::Peer] {
        let mut head = frame::FrameBuilder::new(kind);
        head.push(&Request::Status { request: 1, shard: ShardId(0) }.encode(), 0);
        records.push(head.finish().to_vec());
    }
    records
}

/// Pieces of a log's files, including their headers.
fn pieces_of_log(data_dir: &Path) -> Vec<Vec<u8>> {
    let mut pieces = Vec::new();
    for entry in std::fs::read_dir(data_dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            pieces.extend(pieces_of_log(&path));
            continue;
        }
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.truncate(ENTRY_PAYLOAD_BYTES_MAX);
        let lengths = [64, 512, 4096, bytes.len()].into_iter().filter(|len| (1..=bytes.len()).contains(len));
        pieces.extend(lengths.map(|len| bytes[..len].to_vec()));
    }
    pieces
}

#[test]
fn n01_entries_are_opaque_bytes() {
    let mut nodes = EmbeddedNodes::start("opaque", &small());
    let leader = nodes.leader();
    let mut ring = nodes.attach(leader, 0, 1);
    let mut records = plain_records();
    records.extend(fake_records());
    submit_all(&mut ring, &records);
    let rejected = ring.submit(&[], Timestamp(0), Epoch(0), Acks::Quorum).unwrap_err();
    assert_eq!(rejected.to_string(), format!("the record has 0 bytes; allowed are 1 to {RECORD_BYTES_MAX}"));

    // The log now contains pieces of itself. Recovery must not mistake them for its own headers, twice.
    for _ in 0..2 {
        drop(ring);
        nodes.stop_all();
        let pieces = pieces_of_log(&nodes.cluster.config(leader).data_dir);
        assert!(pieces.iter().any(|piece| piece.len() == ENTRY_PAYLOAD_BYTES_MAX), "no segment file was found");
        nodes.start_all();
        ring = nodes.attach(nodes.leader(), 0, 1);
        submit_all(&mut ring, &pieces);
        records.extend(pieces);
    }
    for id in nodes.cluster.ids() {
        let found = read(&nodes.cluster, id, records.len());
        for (at, (found, record)) in found.iter().zip(&records).enumerate() {
            assert!(found.payload == *record, "record {at}, of {} bytes, on node {id}", record.len());
        }
    }
    drop(ring);
    nodes.stop_all();
}

/// Beyond the limits of Mako's int after 22 s, of 31 and 32 bits, and of a double; and the largest timestamp.
const TIMESTAMPS: [u64; 7] = [
    21_474_837,
    1 << 31,
    (1 << 32) + 1,
    u32::MAX as u64 * 10 + 9,
    (i32::MAX as u64 * 10 + 9) * 10 + 5,
    (1 << 53) + 1,
    u64::MAX - 1,
];

#[test]
fn n07_stamps_have_64_bits_and_a_separate_epoch() {
    // Shards that are not streams accept records of any epoch.
    let mut nodes = EmbeddedNodes::start("stamps", &small());
    let mut ring = nodes.attach(nodes.leader(), 0, 1);
    let epochs = [0, 1 << 31, u32::MAX - 1];
    let stamps: Vec<Stamp> =
        epochs.iter().flat_map(|epoch| TIMESTAMPS.map(|timestamp| at(*epoch, timestamp))).collect();
    for stamp in &stamps {
        let request = submit(&mut ring, b"an entry", *stamp, assert_committed);
        poll_outcomes(&mut ring, |ended, outcome| {
            assert_eq!(ended, request);
            assert!(
                matches!(outcome, Answer::Committed { timestamp, .. } if timestamp == stamp.timestamp),
                "{stamp}: {outcome:?}"
            );
        });
    }
    for id in nodes.cluster.ids() {
        let found: Vec<Stamp> = read(&nodes.cluster, id, stamps.len()).iter().map(|found| found.stamp).collect();
        assert_eq!(found, stamps);
    }
    drop(ring);
    nodes.stop_all();

    let mut engine = Engine::start("stamps", 2, 1 << 20);
    engine.register(0..2);
    for timestamp in TIMESTAMPS {
        for shard in 0..2 {
            engine.commit(shard, at(0, timestamp), b"an entry");
        }
        engine.await_watermark(at(0, timestamp));
        assert_eq!(engine.submit(0, at(0, timestamp), b"again"), Answer::Behind { last: at(0, timestamp) });
    }
    assert_eq!(engine.submit(0, at(0, u64::MAX), b"the end"), Answer::Invalid);
    for client in &engine.clients {
        let of_stream_0 = client.replayed.iter().filter(|(shard, ..)| *shard == ShardId(0));
        let found: Vec<Stamp> = of_stream_0.map(|(_, stamp, _)| *stamp).collect();
        assert_eq!(found, TIMESTAMPS.map(|timestamp| at(0, timestamp)));
    }
    engine.stop();

    // Watermarks of epochs too late for a test to reach.
    for epoch in epochs {
        let (table, mut position) = (WatermarkTable::new(1), StreamPosition::default());
        table.set_open_epoch(Epoch(epoch));
        table.register(ShardId(0), Stamp::ZERO);
        for timestamp in TIMESTAMPS {
            assert!(position.apply(&ControlRecord::Data(at(epoch, timestamp))));
            table.publish(ShardId(0), &position);
            assert_eq!(table.watermark(), at(epoch, timestamp));
        }
    }
}

type RelayedBytes = Arc<AtomicU64>;

/// Puts a counting relay between each pair of nodes, one per direction. Call it before the nodes start; TCP only.
fn relays_between(cluster: &mut Cluster) -> RelayedBytes {
    let carried = RelayedBytes::default();
    for from in cluster.ids() {
        for to in cluster.ids().into_iter().filter(|to| *to != from) {
            let address = relay(cluster.config(to).own_member().unwrap().peer.socket_addr().unwrap(), &carried);
            let redirect = |config: &mut plimsoll::node::Config| {
                let member = config.members.iter_mut().find(|member| member.node_id() == to).unwrap();
                member.peer = address.into();
            };
            cluster.reconfigure(from, redirect).unwrap();
        }
    }
    carried
}

/// Starts a relay to `target`. Its threads end with their connections, and its listener with the process.
fn relay(target: SocketAddr, carried: &RelayedBytes) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let carried = Arc::clone(carried);
    std::thread::spawn(move || {
        for near in listener.incoming() {
            let (Ok(near), Ok(far)) = (near, TcpStream::connect(target)) else { continue };
            for (from, to) in [(&near, &far), (&far, &near)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                let carried = Arc::clone(&carried);
                std::thread::spawn(move || carry(from, to, &carried));
            }
        }
    });
    address
}

fn carry(mut from: TcpStream, mut to: TcpStream, carried: &AtomicU64) {
    let mut bytes = vec![0; 256 << 10];
    loop {
        let read = match from.read(&mut bytes) {
            Err(error) if error.kind() == ErrorKind::Interrupted => continue,
            Ok(0) | Err(_) => break,
            Ok(read) => read,
        };
        carried.fetch_add(read as u64, Ordering::Relaxed);
        if to.write_all(&bytes[..read]).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}

fn commit(client: &mut Client, bytes: &[u8]) {
    client.submit(Submit::new(ShardId(0), bytes)).unwrap();
    let mut completions = Vec::new();
    let until = std::time::Instant::now() + PATIENCE;
    while completions.is_empty() {
        assert!(std::time::Instant::now() < until, "{} bytes: no outcome", bytes.len());
        client.flush();
        client.poll(PATIENCE, &mut completions);
    }
    let outcome = completions[0].outcome;
    assert!(matches!(outcome, SubmitOutcome::Committed { .. }), "{} bytes: {outcome}", bytes.len());
}

#[test]
fn n10_largest_record_is_sent_once_and_a_longer_one_is_rejected() {
    let shape = ClusterOptions { segment_mib: 64, chunks: 16, links: vec![LinkKind::Tcp], ..small() };
    let mut cluster = cluster_with_sockets("long", shape);
    let carried = relays_between(&mut cluster);
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let mut record: Vec<u8> = (0..=RECORD_BYTES_MAX).map(|at| (at ^ (at >> 8) ^ (at >> 16)) as u8).collect();

    let mut ring = connect(&cluster, leader, 1);
    let rejected = ring.submit(&record, Timestamp(0), Epoch(0), Acks::Quorum).unwrap_err();
    let expected = format!("the record has {} bytes; allowed are 1 to {RECORD_BYTES_MAX}", record.len());
    assert_eq!(rejected.to_string(), expected);
    let rejected = client.submit(Submit::new(ShardId(0), &record)).unwrap_err();
    let expected = format!("the record has {} bytes; allowed are 1 to {RECORD_BYTES_MAX}", record.len());
    assert!(rejected.to_string().starts_with(&expected), "{rejected}");
    assert_eq!((ring.outstanding(), client.outstanding()), (0, 0));

    record.pop();
    commit(&mut client, &record);
    for id in cluster.ids() {
        assert!(read(&cluster, id, 1)[0].payload == record, "node {id} has altered it");
    }
    // Each follower receives the record once. After a broken connection, only the missing part may be sent again.
    let sent = carried.load(Ordering::Relaxed);
    let copies = sent as f64 / RECORD_BYTES_MAX as f64;
    assert!((1.9..4.0).contains(&copies), "{copies:.2} copies between the nodes");
    for _ in 0..50 {
        commit(&mut client, b"short");
    }
    let more = carried.load(Ordering::Relaxed) - sent;
    assert!(more < 1 << 20, "{more} more bytes for fifty short records: the long one is still being sent");
    assert_eq!(cluster.await_leaders().unwrap(), [leader], "the record has caused an election");
    let found = read(&cluster, NodeId(1), 51);
    assert!(found[1..].iter().all(|found| found.payload == b"short"));
}
