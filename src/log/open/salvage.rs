//! Reads the entries of a stopped node's log, up to its end or its first damage. Changes nothing.
//!
//! The first pass replays the log like an opening does. The second pass returns the entries that were not superseded.

use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

use crate::io::SegmentSource;
use crate::io::pool::BufferPool;
use crate::log::open::gap::Gap;
use crate::log::open::recovery::{self, EndKind};
use crate::log::open::scan::{ScanStep, Scanner, describe_position};
use crate::log::record::{self, RecordHeader};
use crate::log::shards::disk_extent::read_entries;
use crate::log::shards::{ShardLog, Shards};
use crate::log::{LogIdentity, LogOptions};
use crate::types::{ClusterId, EntryId, Index, ShardId, Term};

/// The readable part of a log.
pub(crate) struct SalvagedLog<D> {
    disk: D,
    pool: BufferPool,
    identity: LogIdentity,
    shards: Shards,
    batches: u64,
    pub(crate) end: SalvagedEnd,
}

/// The reason why nothing more was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SalvagedEnd {
    Clean,
    /// The last write is incomplete, as after a crash.
    Torn(String),
    /// Data that had been durable is not readable.
    Damaged(String),
}

/// The entries of one shard in a [`SalvagedLog`].
pub(crate) struct SalvagedShard {
    pub(crate) shard: ShardId,
    /// The entry before the first one.
    pub(crate) before: Index,
    /// The base as a record, without members. Empty if the log is whole.
    pub(crate) base: Vec<u8>,
    /// The last entry that the node knew to be committed.
    pub(crate) committed: Index,
    pub(crate) last: Index,
}

impl<D: SegmentSource> SalvagedLog<D> {
    /// Reads the whole log. Fails if it is not the log that `options` describe, or if no batch is readable.
    pub(crate) fn read(mut disk: D, pool: BufferPool, options: &LogOptions) -> Result<SalvagedLog<D>, String> {
        let identity = options.identity();
        let memory = pool.acquire().expect("reading needs a free chunk");
        let mut scanner = Scanner::new(&mut disk, memory, identity).map_err(|error| error.to_string())?;
        let mut shards = Shards::new(&options.shards);
        shards.begins_late = scanner.next.segment > 0;
        let mut batches = 0;
        let mut end = loop {
            match scanner.step() {
                Ok(ScanStep::Batch(batch)) => {
                    batches += 1;
                    let replayed = recovery::replay(&mut shards, identity.cluster, &batch.header, batch.records);
                    replayed.map_err(|error| error.to_string())?;
                }
                Ok(ScanStep::End(at, evidence)) => {
                    let what = format!("{}: {}", describe_position(at), recovery::describe_end(&evidence));
                    break match recovery::decide(&evidence) {
                        EndKind::Clean => SalvagedEnd::Clean,
                        EndKind::Torn => SalvagedEnd::Torn(what),
                        EndKind::Corrupt => SalvagedEnd::Damaged(what),
                        EndKind::Foreign | EndKind::Version => return Err(what),
                    };
                }
                Err(error) => break SalvagedEnd::Damaged(error.to_string()),
            }
        };
        // Batches behind damage may have let further segments go.
        let is_damaged = matches!(end, SalvagedEnd::Damaged(_));
        let begins_with = if is_damaged { u32::MAX } else { scanner.previous.map_or(0, |last| last.first_segment()) };
        drop(scanner);
        for log in &mut shards.logs {
            // Copies that are missing may lie behind the damage. The shard then begins with its ordered part.
            if let (Err(what), false) = (log.join_copies(), is_damaged) {
                end = SalvagedEnd::Damaged(what);
            }
        }
        if let Some(gap) = Gap::find(&disk, begins_with).map_err(|error| error.to_string())? {
            end = SalvagedEnd::Damaged(format!("segment {} is missing ({})", gap.segment.0, gap.location));
        }
        match end {
            SalvagedEnd::Damaged(what) if batches == 0 => Err(format!("the log's first batch is unreadable: {what}")),
            _ => Ok(SalvagedLog { disk, pool, identity, shards, batches, end }),
        }
    }

    /// Describes the shards, ascending.
    pub(crate) fn shards(&self) -> impl Iterator<Item = SalvagedShard> {
        self.shards.logs.iter().map(|log| SalvagedShard {
            shard: log.shard,
            before: log.before.index,
            base: encode_base(ClusterId(self.identity.cluster), log),
            committed: log.committed.max(log.retention.released).clamp(log.before.index, log.last.index),
            last: log.last.index,
        })
    }

    /// Passes the header and the bytes of each entry to `visit`, in the order of its shard.
    pub(crate) fn each_entry(
        &mut self,
        mut visit: impl FnMut(&RecordHeader, &[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        for log in &self.shards.logs {
            for extent in log.split_extents().0 {
                let entries = read_entries(&mut self.disk, &self.identity, (log.shard, Index::ZERO), extent)?;
                let mut rest = &entries[..];
                while let Ok((header, span_bytes)) = record::decode_header(rest) {
                    visit(&header, &rest[..span_bytes])?;
                    rest = &rest[span_bytes..];
                }
            }
        }
        let memory = self.pool.acquire().expect("reading needs a free chunk");
        let mut scanner = Scanner::new(&mut self.disk, memory, self.identity).map_err(|error| error.to_string())?;
        let mut visited: Vec<Index> = self.shards.logs.iter().map(ShardLog::rewritten_through).collect();
        for _ in 0..self.batches {
            let ScanStep::Batch(batch) = scanner.step().map_err(|error| error.to_string())? else {
                return Err("the log has changed between two reads; check the disk, and try again".into());
            };
            let mut rest = batch.records;
            while let Ok((header, span_bytes)) = record::decode_header(rest) {
                let position = self.shards.position_of(ShardId(header.shard));
                let (log, id) = (&self.shards.logs[position], header.id());
                // Entries with the same index and term are equal, so any copy of the next entry will do.
                let is_next = header.is_entry() && id.index == visited[position].next() && id.index <= log.last.index;
                if is_next && log.term_of(id.index) == id.term {
                    visited[position] = id.index;
                    visit(&header, &rest[..span_bytes])?;
                }
                rest = &rest[span_bytes..];
            }
        }
        Ok(())
    }
}

fn encode_base(cluster: ClusterId, log: &ShardLog) -> Vec<u8> {
    let mut before = log.before;
    if before == EntryId::default() {
        return Vec::new();
    }
    if before.term == Term(0) {
        // The base lies behind the damage. Any term up to the first entry's keeps the log in order.
        before.term = log.terms().first().map_or(Term(1), |first| first.term);
    }
    let state = log.base_state();
    let mut base = alloc::vec![0; record::span_bytes(state.len())];
    record::encode(RecordHeader::base(cluster, log.shard, before, false, state), state, &mut base);
    base
}
