//! Copies of entries, which a rewrite or a patch appends again.

use alloc::vec::Vec;

use crate::io::Disk;
use crate::limits::RECORD_HEADER_BYTES;
use crate::log::format::batch::REWRITTEN_LOG;
use crate::log::format::record::{self, RecordHeader};
use crate::log::shards::Shards;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::rewritten::push_copy;
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::head::Priority;
use crate::types::Index;

/// Copies that wait for their write.
#[derive(Debug, Default)]
pub(in crate::log) struct StagedCopies {
    /// Room for a marker precedes each run.
    bytes: Vec<u8>,
    runs: Vec<StagedRun>,
}

/// Consecutive copies of one shard.
#[derive(Debug)]
struct StagedRun {
    shard: usize,
    count: u64,
    /// The index after the last copy.
    end: Index,
}

impl StagedCopies {
    pub(in crate::log) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(in crate::log) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    pub(in crate::log) fn clear(&mut self) {
        self.bytes.clear();
        self.runs.clear();
    }

    /// Returns whether this entry follows the last copy.
    pub(in crate::log) fn is_continued_by(&self, shard: usize, index: Index) -> bool {
        self.runs.last().is_some_and(|run| (run.shard, run.end) == (shard, index))
    }

    /// Adds `count` entries of a shard from `from` on, whose bytes are `pieces`.
    pub(in crate::log) fn add(&mut self, shard: usize, from: Index, count: u32, pieces: &[&[u8]]) {
        if !self.is_continued_by(shard, from) {
            self.bytes.resize(self.bytes.len() + RECORD_HEADER_BYTES, 0);
            self.runs.push(StagedRun { shard, count: 0, end: from });
        }
        for piece in pieces {
            self.bytes.extend_from_slice(piece);
        }
        let run = self.runs.last_mut().expect("a run was begun");
        run.count += u64::from(count);
        run.end.0 += u64::from(count);
    }
}

impl BatchWriter {
    /// Appends staged copies, each run behind its marker. The caller has checked that they fit.
    /// Returns the extents of the copies, each with the position of its shard.
    pub(in crate::log) fn append_copies(
        &mut self,
        disk: &mut impl Disk,
        shards: &Shards,
        copies: &StagedCopies,
    ) -> Vec<(usize, DiskExtent)> {
        let StagedCopies { bytes: staged, runs } = copies;
        let mut written = Vec::new();
        let Some(begin) = self.allocate(disk, shards, staged.len(), Priority::Rewrite, "rewritten entries") else {
            return written;
        };
        self.head.require_version(REWRITTEN_LOG);
        self.batch_bytes_mut(begin, staged.len()).copy_from_slice(staged);
        let mut at = 0;
        for &StagedRun { shard, count, .. } in runs {
            let log = &shards.logs[shard];
            let marker = RecordHeader::marker(log.shard, log.vote, log.committed, count);
            record::encode(marker, &[], self.batch_bytes_mut(begin.plus(at), RECORD_HEADER_BYTES));
            self.digest_record(begin.plus(at));
            at += RECORD_HEADER_BYTES;
            let mut extents = Vec::new();
            for _ in 0..count {
                let (header, span_bytes) = record::decode_header(&staged[at..]).expect("a read has checked it");
                push_copy(&mut extents, header.id(), begin.plus(at), span_bytes as u32);
                self.digest_record(begin.plus(at));
                at += span_bytes;
            }
            written.extend(extents.into_iter().map(|extent| (shard, extent)));
        }
        written
    }
}
