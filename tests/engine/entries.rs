//! Records may have any bytes and any stamp.

use std::path::Path;

use plimsoll::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX};
use plimsoll::log::record::{self, RecordHeader, RecordKind};
use plimsoll::types::{Acks, Epoch, ShardId, Stamp, Timestamp};
use plimsoll::watermark::table::WatermarkTable;
use plimsoll::watermark::{ControlRecord, StreamPosition};
use plimsoll::wire::client::{Outcome, Request};
use plimsoll::wire::frame;

use crate::nodes::{EmbeddedNodes, assert_committed, poll_outcomes, read, small, submit, submit_all};
use crate::streams::at;
use crate::trio::Trio;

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
fn entries_are_opaque_bytes() {
    let mut nodes = EmbeddedNodes::start("opaque", &small());
    let leader = nodes.leader();
    let mut ring = nodes.attach(leader, 0, 1);
    let mut records = plain_records();
    records.extend(fake_records());
    submit_all(&mut ring, &records);
    for len_bytes in [0, RECORD_BYTES_MAX + 1] {
        let rejected = ring.submit(&vec![0; len_bytes], Timestamp(0), Epoch(0), Acks::Quorum).unwrap_err();
        assert_eq!(
            rejected.to_string(),
            format!("the record has {len_bytes} bytes; allowed are 1 to {RECORD_BYTES_MAX}")
        );
        assert_eq!(ring.outstanding(), 0);
    }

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
fn stamps_have_64_bits_and_a_separate_epoch() {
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
                matches!(outcome, Outcome::Committed { timestamp, .. } if timestamp == stamp.timestamp),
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

    let mut engine = Trio::start("stamps", 2, 1 << 20);
    engine.register(0..2);
    for timestamp in TIMESTAMPS {
        for shard in 0..2 {
            engine.commit(shard, at(0, timestamp), b"an entry");
        }
        engine.await_watermark(at(0, timestamp));
        assert_eq!(engine.submit(0, at(0, timestamp), b"again"), Outcome::Behind { last: at(0, timestamp) });
    }
    assert_eq!(engine.submit(0, at(0, u64::MAX), b"the end"), Outcome::Invalid);
    for client in engine.clients.values() {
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
