//! Fuzz targets: arbitrary bytes for every decoder, and arbitrary messages for the protocol. A target accepts or
//! rejects its input and never panics. Accepted input must encode to the same bytes.
//!
//! `tests/fuzz/targets` has the table of all targets, for libFuzzer and for `plimsoll-sim --fuzz`.

mod bundle;
mod datagram;
mod ethernet;
mod wire;

use std::collections::BTreeMap;

pub use self::bundle::BUNDLE;
use super::model::ModelNode;
use crate::io::pool::BufferPool;
use crate::io::{Disk, DiskError, DiskEvent, DiskRead, DiskWrite, Full, SegmentId, SegmentSource};
use crate::limits::{BATCH_BYTES_MAX, ENTRY_BYTES_MAX};
use crate::log::record::{self, RecordKind};
use crate::log::salvage::SalvagedLog;
use crate::log::{ClosingMark, Log, LogEvent, LogOptions, NewEntry, POOL_CHUNKS_MIN, Reclaim, RecoveredShard};
use crate::raft::effects::Span;
use crate::raft::message::{Ack, Grant};
use crate::raft::{Input, Message};
use crate::types::random::Random;
use crate::types::{
    ClusterId, EntryId, Epoch, FlushProof, Index, LaneId, NodeId, ShardId, Term, Timestamp, WriteSequence,
};

/// A fuzz target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// Frames of every kind.
    Wire,
    /// Ethernet frames.
    Ethernet,
    /// A log on a disk.
    Log,
    /// Sequences of messages, timeouts, crashes and completed writes.
    Raft,
    /// Datagrams of every kind.
    Datagram,
    /// Sequences of datagrams, sends and time steps for a datagram link.
    DatagramLink,
}

/// The functions of a fuzz target.
#[derive(Clone, Copy)]
pub struct TargetParts {
    /// Returns the first inputs to mutate.
    pub samples: fn() -> Vec<Vec<u8>>,
    /// Corrects the checksums of a mutated input, so that it reaches the code behind them.
    pub repair: fn(&mut [u8]),
    /// Tries one input, and returns whether it is accepted. Panics if the input reveals a bug.
    pub attempt: fn(&[u8]) -> bool,
}

impl Target {
    /// Returns the target's functions.
    pub const fn parts(self) -> TargetParts {
        match self {
            Target::Wire => wire::PARTS,
            Target::Ethernet => ethernet::PARTS,
            Target::Log => TargetParts { samples: || vec![sample_log()], repair: |_| {}, attempt: try_log },
            Target::Raft => TargetParts { samples: sample_events, repair: |_| {}, attempt: try_raft },
            Target::Datagram => datagram::DECODER,
            Target::DatagramLink => datagram::LINK,
        }
    }
}

impl TargetParts {
    /// Returns a mutation of one input of `corpus`, without feedback from coverage.
    pub fn next(&self, corpus: &[Vec<u8>], random: &mut Random) -> Vec<u8> {
        let (mut bytes, other) = (random.pick(corpus).clone(), random.pick(corpus));
        mutate(&mut bytes, random, other);
        if random.chance(700_000) {
            (self.repair)(&mut bytes);
        }
        bytes
    }
}

/// A fuzz target and its corpus.
pub struct Fuzzer {
    parts: TargetParts,
    /// The inputs to mutate.
    pub corpus: Vec<Vec<u8>>,
    /// The number of accepted inputs.
    pub accepted: u64,
}

impl Fuzzer {
    /// Creates a fuzzer with built-in samples and those of `corpus`.
    pub fn new(target: Target, corpus: Vec<Vec<u8>>) -> Fuzzer {
        let parts = target.parts();
        Fuzzer { parts, corpus: [corpus, (parts.samples)()].concat(), accepted: 0 }
    }

    /// Returns the next input.
    pub fn next(&self, random: &mut Random) -> Vec<u8> {
        self.parts.next(&self.corpus, random)
    }

    /// Tries one input.
    ///
    /// # Panics
    /// If the input reveals a bug.
    pub fn attempt(&mut self, input: &[u8]) {
        self.accepted += u64::from((self.parts.attempt)(input));
    }
}

/// Mutates bytes: flips, overwrites, truncates, repeats and splices them.
pub fn mutate(bytes: &mut Vec<u8>, random: &mut Random, other: &[u8]) {
    for _ in 0..random.between(1, 6) {
        let len = bytes.len() as u64;
        if len == 0 {
            bytes.push(random.draw() as u8);
            continue;
        }
        let at = random.below(len) as usize;
        match random.below(8) {
            0 | 1 => bytes[at] ^= 1 << random.below(8),
            2 => bytes[at] = random.draw() as u8,
            3 => bytes[at] = *random.pick(&[0, 1, 0x7f, 0x80, 0xff]),
            4 => {
                let word = *random.pick(&[0, 1, 0xffff, 0xffff_ffff, u64::MAX, 1 << 62, 1 << 20]);
                for (byte, new) in bytes[at..].iter_mut().zip(word.to_le_bytes()) {
                    *byte = new;
                }
            }
            5 => bytes.truncate(at),
            6 => {
                let end = (at + random.between(1, 80) as usize).min(bytes.len());
                let again = bytes[at..end].to_vec();
                bytes.splice(at..at, again);
            }
            _ if !other.is_empty() => {
                let from = random.below(other.len() as u64) as usize;
                let until = (from + random.between(1, 128) as usize).min(other.len());
                let end = (at + until - from).min(bytes.len());
                bytes.splice(at..end, other[from..until].iter().copied());
            }
            _ => {}
        }
    }
}

thread_local! {
    static POOL: BufferPool = BufferPool::new(POOL_CHUNKS_MIN + 1);
}

/// A disk in memory that completes writes at once.
#[derive(Default)]
struct FuzzDisk {
    segments: BTreeMap<u64, Vec<u8>>,
    done: Vec<DiskEvent>,
}

impl SegmentSource for FuzzDisk {
    fn block_bytes(&self) -> usize {
        512
    }

    fn segment_bytes(&self) -> u64 {
        BATCH_BYTES_MAX as u64
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        Ok(self.segments.keys().map(|&segment| SegmentId(segment)).collect())
    }

    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        let held = &self.segments[&segment.0];
        let from = (offset as usize).min(held.len());
        let until = (offset as usize + into.len()).min(held.len());
        into[..until - from].copy_from_slice(&held[from..until]);
        into[until - from..].fill(0);
        Ok(())
    }
}

impl Disk for FuzzDisk {
    fn sync_blocking(&mut self, sequence: WriteSequence) -> Result<FlushProof, DiskError> {
        Ok(FlushProof::by_disk(sequence))
    }

    fn write(&mut self, write: DiskWrite) -> Result<(), Full<DiskWrite>> {
        let held = self.segments.entry(write.segment.0).or_default();
        let (from, until) = (write.offset as usize, write.offset as usize + write.bytes.len());
        held.resize(held.len().max(until), 0);
        held[from..until].copy_from_slice(&write.bytes);
        self.done.push(DiskEvent::Written(FlushProof::by_disk(write.sequence)));
        Ok(())
    }

    fn read(&mut self, read: DiskRead) -> Result<(), Full<DiskRead>> {
        let DiskRead { token, segment, offset, len_bytes, mut into } = read;
        let _ = self.read_blocking(segment, offset, into.spare_mut(0..len_bytes));
        self.done.push(DiskEvent::Read { token, chunk: into });
        Ok(())
    }

    fn create_segment(&mut self, segment: SegmentId, old: Option<SegmentId>) {
        let bytes = old.and_then(|old| self.segments.remove(&old.0)).unwrap_or_default();
        self.segments.insert(segment.0, bytes);
        self.done.push(DiskEvent::SegmentCreated(segment));
    }

    fn poll(&mut self, sink: &mut impl FnMut(DiskEvent)) -> usize {
        let done = core::mem::take(&mut self.done);
        let count = done.len();
        done.into_iter().for_each(sink);
        count
    }
}

fn log_options() -> LogOptions {
    LogOptions {
        cluster: ClusterId(7),
        node: NodeId(1),
        lane: LaneId(0),
        shards: vec![ShardId(0), ShardId(1)],
        segments_max: 8,
        preallocate: false,
        reclaim: Reclaim::Oldest,
        base_state_bytes: 0,
        log_id: 77,
    }
}

fn append_one(log: &mut Log<FuzzDisk>, shard: ShardId, last: EntryId) -> EntryId {
    let id = EntryId { term: last.term.max(Term(1)), index: last.index.next() };
    let payload = [id.index.0 as u8; 40];
    let entry = NewEntry {
        shard,
        id,
        kind: RecordKind::Data,
        flags: 0,
        timestamp: Timestamp(1),
        epoch: Epoch(1),
        session: 1,
        serial: id.index.0,
        payload_crc: record::payload_crc(&payload),
    };
    if log.room_for(payload.len()).is_ok() {
        log.append(entry, &payload);
    }
    id
}

fn sample_log() -> Vec<u8> {
    let pool = POOL.with(BufferPool::clone);
    let (mut log, _) = Log::open(FuzzDisk::default(), pool, log_options()).expect("an empty disk is a new log");
    for number in 0..12 {
        let shard = ShardId(number % 2);
        let last = log.last(shard);
        append_one(&mut log, shard, last);
        log.submit();
        log.poll(&mut |_| {});
    }
    log.disk().segments[&0].clone()
}

/// Opens a log from arbitrary disk content. If it opens, it must accept an entry and open again.
fn try_log(input: &[u8]) -> bool {
    let pool = POOL.with(BufferPool::clone);
    let image = input[..input.len().min(BATCH_BYTES_MAX)].to_vec();
    let disk = FuzzDisk { segments: BTreeMap::from([(0, image)]), ..FuzzDisk::default() };
    salvage(FuzzDisk { segments: disk.segments.clone(), ..FuzzDisk::default() }, &pool);
    let Ok((mut log, shards)) = Log::open(disk, pool.clone(), log_options()) else { return false };
    let last = shards[0].last.get();
    let id = append_one(&mut log, ShardId(0), *last);
    log.submit();
    log.poll(&mut |_| {});
    let is_appended = log.last(ShardId(0)) == id && log.is_flushed();
    let segments = log.disk().segments.clone();
    drop(log);
    let disk = FuzzDisk { segments, ..FuzzDisk::default() };
    match Log::open(disk, pool, log_options()) {
        Ok((mut log, shards)) => {
            assert!(!is_appended || *shards[0].last.get() == id, "a durable entry is recovered");
            shards.iter().for_each(|shard| read_back(&mut log, shard));
        }
        Err(error) => panic!("a log does not open again after a write: {error}"),
    }
    true
}

/// Passes all holes of a log as a node with peers does, and reads the entries that are left.
fn salvage(disk: FuzzDisk, pool: &BufferPool) {
    if let Ok(mut log) = SalvagedLog::read(disk, pool, &log_options(), ClosingMark::default(), [&[]; 2]) {
        log.each_entry(|_, _| Ok(())).expect("a salvaged log can be read");
    }
}

/// Reads all entries that opening has found. A hole may have taken released entries, which count as committed.
fn read_back(log: &mut Log<FuzzDisk>, &RecoveredShard { shard, committed, .. }: &RecoveredShard) {
    let last = log.last(shard).index;
    let mut next = log.first(shard);
    while next <= last {
        if log.entries().is_unreadable(shard, next) {
            assert!(next <= committed, "the log has opened without entry {next} of shard {shard}");
            next = next.next();
            continue;
        }
        let Span::Ready { count, .. } = log.span(shard, next, ENTRY_BYTES_MAX) else {
            log.poll(&mut |event| {
                if let LogEvent::Failed(error) | LogEvent::Damaged(error) = event {
                    panic!("an opened log cannot be read: {error}");
                }
            });
            continue;
        };
        log.entries().each_header(shard, next, count, |header| {
            assert_eq!((header.shard, header.index), (shard.0, next.0), "the log returns a different entry");
            next = next.next();
        });
    }
}

/// Returns an append with a commit and its write, and random courses of events, which reach many states.
fn sample_events() -> Vec<Vec<u8>> {
    let mut random = Random::new(0);
    let courses = (1..=120).map(|events| (0..events * 12).map(|_| random.draw() as u8).collect());
    courses.chain([vec![6, 2, 5, 1, 0, 0, 0, 1, 1, 1, 1, 1, 1]]).collect()
}

/// Runs the events that the input encodes. Every byte sequence is valid.
fn try_raft(input: &[u8]) -> bool {
    let mut node = ModelNode::new(0, 3);
    for event in input.chunks(12) {
        let byte = |at: usize| event.get(at).copied().unwrap_or_default();
        let small = |at: usize| u64::from(byte(at) % 8);
        match byte(0) % 10 {
            0 => drop(node.time_out()),
            1 => drop(node.complete_write()),
            2 => drop(node.propose()),
            3 if byte(1) < 40 => node.crash(usize::from(byte(1) % 3)),
            4 => drop(node.step(Input::PeerDown(NodeId(u32::from(byte(1) % 5))), &[])),
            5 => drop(node.step(Input::Transfer { to: NodeId(u32::from(byte(1) % 5)) }, &[])),
            _ => {
                // Includes a node that is no member.
                let from = NodeId(u32::from(byte(1) % 5));
                drop(node.step(Input::Peer { from, message: any_message(byte(2), small) }, &[]));
            }
        }
    }
    node.raft.commit() > Index::ZERO
}

fn any_message(kind: u8, number: impl Fn(usize) -> u64) -> Message {
    // Some numbers are larger than in any real cluster.
    let far = |at: usize| if number(at) == 7 { u64::MAX - number(at + 1) } else { number(at) };
    let term = Term(far(3));
    let entry = EntryId { term: Term(number(5)), index: Index(far(6)) };
    match kind % 9 {
        0 => Message::PreVote { term, last: entry },
        1 => Message::PreVoteReply { term, granted: number(4) < 4 },
        2 => Message::RequestVote { term, last: entry, transfer: number(4) == 0 },
        3 => Message::VoteGranted(Grant::received(term)),
        4 => Message::VoteRejected { term },
        5 => Message::Append {
            term,
            previous: entry,
            is_beginning: number(11) == 0,
            entries_term: Term(number(7)),
            count: number(8) as u32,
            commit: Index(far(9)),
            round: number(10),
            released: Index(number(12)),
        },
        6 => Message::AppendAccepted(Ack::received(term, entry.index, number(8))),
        7 => Message::AppendRejected { term, rejected: Index(number(9)), hint: entry, round: number(8) },
        _ => Message::TimeoutNow { term },
    }
}
