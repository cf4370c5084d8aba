#![allow(clippy::unwrap_used)]

mod cold;
mod crash;
mod decay;
pub(crate) mod disk;
mod format;
mod holes;
mod indexes;
mod journal;
mod laps;
mod last_copies;
mod missing;
mod model;
mod non_records;
mod patches;
mod proof;
mod reclaim;
mod remnants;
mod repair;
mod rewrite;
mod room;
mod running;

use alloc::vec;
use alloc::vec::Vec;

use self::disk::{Image, MemDisk};
use super::BaseContent;
use super::record::{self, RecordHeader, RecordKind};
use super::{ClosingMark, Log, LogEvent, LogOptions, NewEntry, OpenError, Reclaim, RecoveredShard};
use crate::io::pool::BufferPool;
use crate::raft::effects::Span;
use crate::types::{ClusterId, EntryId, Epoch, Index, LaneId, NodeId, ShardId, Term, Timestamp, Vote};

const SEGMENT_BYTES: u64 = 64 << 10;

/// Term and payload of an entry.
type Entry = (u64, Vec<u8>);

fn options() -> LogOptions {
    LogOptions {
        cluster: ClusterId(0xC1),
        node: NodeId(2),
        lane: LaneId(1),
        shards: vec![ShardId(1), ShardId(4), ShardId(7)],
        segments_max: 64,
        preallocate: false,
        reclaim: Reclaim::Saved,
        base_state_bytes: 0,
        log_id: 0xE1,
    }
}

fn open(image: Image, pool: &BufferPool) -> Result<(Log<MemDisk>, Vec<RecoveredShard>), OpenError> {
    Log::open(MemDisk::with(image, 512, SEGMENT_BYTES), pool.clone(), options())
}

fn empty(pool: &BufferPool) -> Log<MemDisk> {
    open(Image::default(), pool).unwrap().0
}

/// Returns an empty log with a pool of its own.
fn new_log() -> Log<MemDisk> {
    empty(&BufferPool::new(4))
}

/// Ends a log, which frees the memory of its pool. Returns the content of its disk.
fn close(log: Log<MemDisk>) -> Image {
    log.disk().image.clone()
}

fn id(term: u64, index: u64) -> EntryId {
    EntryId { term: Term(term), index: Index(index) }
}

fn vote(term: u64, candidate: u32) -> Vote {
    Vote { term: Term(term), candidate: Some(NodeId(candidate)) }
}

fn new_entry(shard: u32, id: EntryId, payload: &[u8]) -> NewEntry {
    NewEntry {
        shard: ShardId(shard),
        id,
        kind: RecordKind::Data,
        flags: 0,
        timestamp: Timestamp(100 + id.index.0),
        epoch: Epoch(3),
        session: 9,
        serial: id.index.0,
        payload_crc: record::payload_crc(payload),
    }
}

fn append(log: &mut Log<MemDisk>, shard: u32, term: u64, payload: &[u8]) -> EntryId {
    let id = id(term, log.last(ShardId(shard)).index.0 + 1);
    log.append(new_entry(shard, id, payload), payload);
    id
}

/// Appends an entry, and starts to write its batch.
fn append_and_submit(log: &mut Log<MemDisk>, shard: u32, term: u64, payload: &[u8]) {
    append(log, shard, term, payload);
    log.submit();
}

/// Appends an entry, and writes its batch to a disk that answers at once.
fn append_durably(log: &mut Log<MemDisk>, shard: u32, term: u64, payload: &[u8]) -> EntryId {
    let id = append(log, shard, term, payload);
    submit_and_poll(log);
    id
}

fn submit_and_poll(log: &mut Log<MemDisk>) -> Vec<PollEvent> {
    log.submit();
    poll(log)
}

/// Encodes a record. Sets the length and the checksum of its payload.
pub(crate) fn encode_record(header: RecordHeader, payload: &[u8]) -> Vec<u8> {
    let header = RecordHeader { payload_crc: record::payload_crc(payload), len_bytes: payload.len() as u32, ..header };
    let mut bytes = vec![0; record::span_bytes(payload.len())];
    record::encode(header, payload, &mut bytes);
    bytes
}

/// Encodes records as a leader sends them.
pub(crate) fn records(shard: u32, term: u64, first: u64, payloads: &[impl AsRef<[u8]>]) -> Vec<u8> {
    let header = RecordHeader { shard, term, kind: RecordKind::Data as u8, ..RecordHeader::default() };
    (first..)
        .zip(payloads)
        .flat_map(|(index, payload)| encode_record(RecordHeader { index, ..header }, payload.as_ref()))
        .collect()
}

/// Event of a poll, in a form that is easy to compare.
#[derive(Clone, Debug, PartialEq, Eq)]
enum PollEvent {
    Entries(u32, EntryId),
    Vote(u32, Vote),
    Dropped(u32, EntryId),
    Fetched,
    Damaged,
    Repair(super::RepairNote),
    NoSpace,
    SpaceAgain,
    Failed(alloc::string::String),
}

fn poll(log: &mut Log<MemDisk>) -> Vec<PollEvent> {
    let (mut events, mut reported) = (Vec::new(), Vec::new());
    log.poll(&mut |event| events.push(event));
    log.reclaim_segment(&mut |_, _, _| {}, &mut |event| events.push(event));
    log.rewrite_needed(&mut |_, _, _| {}, &mut |event| events.push(event));
    for event in events {
        reported.push(match event {
            LogEvent::Entries(shard, id) => PollEvent::Entries(shard.0, *id.get()),
            LogEvent::Vote(shard, vote) => PollEvent::Vote(shard.0, *vote.get()),
            LogEvent::Dropped(shard, before) => PollEvent::Dropped(shard.0, before),
            LogEvent::Fetched => PollEvent::Fetched,
            LogEvent::Damaged(_) => PollEvent::Damaged,
            LogEvent::Repair(note) => PollEvent::Repair(note),
            LogEvent::NoSpace(error) => {
                assert!(error.no_space, "{error}");
                PollEvent::NoSpace
            }
            LogEvent::SpaceFreed => PollEvent::SpaceAgain,
            LogEvent::Failed(error) => PollEvent::Failed(error.cause),
        });
    }
    reported
}

/// Reads all entries that the log still has.
fn read_all(log: &mut Log<MemDisk>, shard: u32, bytes_max: usize) -> Vec<Entry> {
    let mut entries = Vec::new();
    let (mut waited, mut first) = (0, log.first(ShardId(shard)));
    loop {
        if log.first(ShardId(shard)) > first {
            // A poll has dropped entries.
            first = log.first(ShardId(shard));
            entries.clear();
        }
        let from = Index(first.0 + entries.len() as u64);
        if from > log.last(ShardId(shard)).index {
            return entries;
        }
        let Span::Ready { count, bytes } = log.span(ShardId(shard), from, bytes_max) else {
            waited += 1;
            assert!(waited < 100_000, "fetching never ends");
            let reported = poll(log);
            assert!(!reported.iter().any(|reported| matches!(reported, PollEvent::Failed(_))), "{reported:?}");
            continue;
        };
        let mut pieces = Vec::new();
        log.entries().pieces(ShardId(shard), from, count, &mut pieces);
        let whole = pieces.concat();
        assert_eq!(whole.len(), bytes);
        assert!(bytes <= bytes_max);
        record::check_append(&whole, ShardId(shard), from).unwrap();
        let before = entries.len();
        for record in record::records(&whole) {
            let record = record.unwrap();
            entries.push((record.header.term, record.payload.to_vec()));
        }
        assert_eq!(entries.len() - before, count as usize);
    }
}

/// Returns an image with single-entry batches of shard 1, all of them durable.
fn image_of(batches: u64, pool: &BufferPool) -> Image {
    let mut log = empty(pool);
    for number in 1..=batches {
        append(&mut log, 1, 1, format_payload(number).as_bytes());
        assert_eq!(submit_and_poll(&mut log).last(), Some(&PollEvent::Entries(1, id(1, number))));
    }
    log.disk().image.clone()
}

fn format_payload(number: u64) -> alloc::string::String {
    alloc::format!("payload number {number}, {}", "x".repeat((number as usize * 37) % 900))
}
