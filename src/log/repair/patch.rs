//! Repairs entries whose place on the disk is beyond repair. The log requests them from its peers by term and index,
//! and appends the copies as [patches](crate::log::shards::patches).
//!
//! If no peer sends a copy in time, the log falls back on entries that are left in the damaged batches. It drops the
//! entries that nobody needs, and keeps asking for the rest.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;

use crate::io::Disk;
use crate::limits::RECORD_HEADER_BYTES;
use crate::log::events::{LogEvent, RepairNote};
use crate::log::format::record::{self, RecordHeader, RecordRef};
use crate::log::read::damaged::{DamagedRead, DamagedReads};
use crate::log::repair::in_place::{BatchRepairs, OVERDUE_TICKS};
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::{ShardLog, Shards};
use crate::log::space::room::PatchRoom;
use crate::log::write::batch_writer::BatchWriter;
use crate::log::write::copies::StagedCopies;
use crate::log::write::head::Priority;
use crate::types::{EntryId, Index, KeepRule, NodeId, ShardId, Term};

/// Maximum number of requests without an answer: for one range of entries, and for all.
const RANGE_REQUESTS_MAX: usize = 8;
const REQUESTS_MAX: usize = 32;

/// The copies that a log has requested or is writing.
#[derive(Debug, Default)]
pub(super) struct PatchProgress {
    /// Requests without an answer, each with the position of its shard.
    requested: Vec<(usize, EntryId)>,
    received: Vec<ReceivedCopy>,
    /// Patches that are not durable yet, each with the position of its shard, and the batch that has them.
    written: Vec<(usize, DiskExtent)>,
    written_in: u64,
    /// Patches that the operator has not learnt of, and the node that has sent the last copy.
    unreported: Vec<(usize, DiskExtent)>,
    sender: Option<NodeId>,
    /// Whether overdue entries wait to be dropped.
    has_overdue: bool,
    /// Number of ranges that were reported as repaired.
    reported: u64,
}

#[derive(Debug)]
struct ReceivedCopy {
    shard: usize,
    header: RecordHeader,
    bytes: Vec<u8>,
}

impl PatchProgress {
    pub(super) fn written(&self) -> u64 {
        self.reported
    }

    /// Returns whether overdue entries have waited to be dropped since the last call.
    #[inline]
    pub(super) fn take_overdue(&mut self) -> bool {
        core::mem::take(&mut self.has_overdue)
    }

    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.received.is_empty() && self.written.is_empty() && self.unreported.is_empty()
    }

    fn has(&self, shard: usize, id: EntryId) -> bool {
        self.requested.contains(&(shard, id))
            || self.received.iter().any(|copy| (copy.shard, copy.header.id()) == (shard, id))
            || self.written.iter().any(|(of, patch)| *of == shard && patch.contains(id))
    }
}

impl PatchRoom {
    /// Returns the part of these entries of one extent that may be patched.
    fn allowed(self, log: &ShardLog, indexes: Range<u64>, is_awaited: bool) -> Range<u64> {
        let PatchRoom::Urgent { rewritten, is_rewriting } = self else { return indexes };
        let is_rewritten =
            rewritten.is_some() && !indexes.is_empty() && log.segment_of(Index(indexes.start)) <= rewritten;
        let finished = if is_awaited && !is_rewriting {
            log.retention.applied().max(log.retention.droppable())
        } else {
            log.committed
        };
        let after = if is_rewritten { log.retention.droppable() } else { finished.min(log.committed) };
        indexes.start.max(after.next().0)..indexes.end
    }
}

impl PatchProgress {
    /// Returns an unreadable entry to request from the peers now.
    pub(super) fn next_wanted(
        &mut self,
        batches: &BatchRepairs,
        shards: &Shards,
        damaged: &mut DamagedReads,
        room: PatchRoom,
        write_bytes: usize,
    ) -> Option<(ShardId, EntryId)> {
        let received_bytes: usize = self.received.iter().map(|copy| copy.bytes.len()).sum();
        if self.requested.len() >= REQUESTS_MAX || received_bytes >= write_bytes || batches.is_mending() {
            return None;
        }
        for read in damaged.all_mut() {
            let log = &shards.logs[read.shard];
            let held = room.allowed(log, read.held(log), read.is_awaited());
            let is_own = |(shard, id): &&(usize, EntryId)| *shard == read.shard && held.contains(&id.index.0);
            if self.requested.iter().filter(is_own).count() >= RANGE_REQUESTS_MAX
                || read.header.is_some_and(|header| batches.wants_payload(&header))
            {
                continue;
            }
            while let Some(id) = read.next_request(&held) {
                if !self.has(read.shard, id) {
                    self.requested.push((read.shard, id));
                    return Some((log.shard, id));
                }
            }
        }
        None
    }

    /// Keeps a peer's copy for the next patch, if the entry is unreadable.
    pub(super) fn offer_copy(
        &mut self,
        from: NodeId,
        header: RecordHeader,
        bytes: &[u8],
        batches: &BatchRepairs,
        shards: &Shards,
        damaged: &DamagedReads,
    ) {
        let Some(shard) = shards.find(ShardId(header.shard)) else { return };
        self.requested.retain(|request| *request != (shard, header.id()));
        let log = &shards.logs[shard];
        let Some(lost) = damaged.get(log, shard, header.id().index) else { return };
        let is_equal = log.holds(header.id()) && lost.header.is_none_or(|own| own == header);
        // Every peer is asked, so a second copy can arrive while the first copy is written in place.
        let is_in_place = batches.wants_payload(&header) || batches.is_restoring(lost.place);
        if is_equal && !is_in_place && !self.has(shard, header.id()) {
            self.received.push(ReceivedCopy { shard, header, bytes: bytes.to_vec() });
            self.sender = Some(from);
        }
    }

    /// Keeps the entries that are left in a hole for the next patch.
    pub(super) fn keep_left_over(&mut self, mut rest: &[u8], shards: &Shards) {
        while let Ok((RecordRef { header, .. }, span_bytes)) = record::decode(rest) {
            let shard = shards.position_of(ShardId(header.shard));
            if !self.has(shard, header.id()) {
                self.received.push(ReceivedCopy { shard, header, bytes: rest[..span_bytes].to_vec() });
            }
            rest = &rest[span_bytes..];
        }
    }

    /// Reads from the patches that have become durable, and appends the next ones. Returns whether entries have become
    /// readable.
    pub(super) fn advance(
        &mut self,
        writer: &mut BatchWriter,
        disk: &mut impl Disk,
        shards: &mut Shards,
        damaged: &mut DamagedReads,
        room: PatchRoom,
        sink: &mut impl FnMut(LogEvent),
    ) -> bool {
        let has_news = !self.written.is_empty() && writer.head().durable >= self.written_in;
        if has_news {
            for (shard, patch) in &self.written {
                damaged.remove(*shard, patch);
                shards.logs[*shard].add_patch(*patch);
            }
            self.unreported.append(&mut self.written);
        }
        if self.written.is_empty() && !self.received.is_empty() {
            self.append_patches(writer, disk, shards, damaged, room);
        }
        if has_news && damaged.is_empty() {
            self.report(shards, sink);
        }
        has_news
    }

    /// Repeats the requests without an answer. Returns the entries that no peer has sent in time.
    pub(super) fn tick(
        &mut self,
        shards: &Shards,
        damaged: &mut DamagedReads,
        has_peers: bool,
        sink: &mut impl FnMut(LogEvent),
    ) -> Vec<DamagedRead> {
        assert!(self.requested.len() <= REQUESTS_MAX, "the requests without an answer are limited");
        self.requested.clear();
        self.report(shards, sink);
        // Ranges that no peer has must not keep the others from being requested.
        damaged.rotate(REQUESTS_MAX / RANGE_REQUESTS_MAX);
        let overdue = damaged.all().iter().filter(|read| read.ticks >= OVERDUE_TICKS - 1 || !has_peers);
        let overdue: Vec<DamagedRead> = overdue.cloned().collect();
        self.has_overdue = !overdue.is_empty();
        overdue
    }

    /// Appends one write of the received copies, if it fits.
    fn append_patches(
        &mut self,
        writer: &mut BatchWriter,
        disk: &mut impl Disk,
        shards: &mut Shards,
        damaged: &DamagedReads,
        room: PatchRoom,
    ) {
        let mut received = core::mem::take(&mut self.received);
        received.retain(|ReceivedCopy { shard, header, .. }| {
            let log = &shards.logs[*shard];
            let is_awaited = damaged.get(log, *shard, Index(header.index)).is_some_and(DamagedRead::is_awaited);
            log.holds(header.id()) && !room.allowed(log, header.index..header.index + 1, is_awaited).is_empty()
        });
        received.sort_unstable_by_key(|copy| (copy.shard, copy.header.index));
        let mut staged = StagedCopies::default();
        let mut count = 0;
        for ReceivedCopy { shard, header, bytes } in &received {
            if count > 0 && staged.len_bytes() + RECORD_HEADER_BYTES + bytes.len() > writer.head().copies_write_bytes()
            {
                break;
            }
            staged.add(*shard, Index(header.index), 1, &[bytes]);
            count += 1;
        }
        if count > 0 && writer.find_placement(staged.len_bytes(), Priority::Rewrite).is_ok() {
            self.written = writer.append_copies(disk, shards, &staged);
            self.written_in = writer.head().sequence + 1;
            received.drain(..count);
        }
        self.received = received;
    }

    /// Reports the patches since the last report, joined to ranges.
    fn report(&mut self, shards: &Shards, sink: &mut impl FnMut(LogEvent)) {
        let source = self.sender.map_or_else(|| "the rest of their batch".into(), |node| format!("node {node}"));
        let mut patches = core::mem::take(&mut self.unreported);
        patches.sort_unstable_by_key(|(shard, patch)| (*shard, patch.first));
        for range in patches.chunk_by(|earlier, later| (earlier.0, earlier.1.end()) == (later.0, later.1.first)) {
            let (shard, first) = (shards.logs[range[0].0].shard, range[0].1.first);
            let entries = describe_entries(shard, first, range[range.len() - 1].1.end());
            self.reported += 1;
            sink(LogEvent::Repair(RepairNote::Repaired(format!("{entries}, from {source}"))));
        }
    }
}

impl DamagedRead {
    /// Returns the first place of these entries, if the log reads them from a patch instead.
    pub(super) fn patched_part(&self, log: &ShardLog) -> Option<DiskExtent> {
        let held = self.held(log);
        let id = EntryId { term: Term(self.term), index: Index(held.clone().next()?) };
        log.patches.find(id)?;
        log.on_disk_from(id.index)[0].part(self.term, &held).filter(|part| !part.is_lost())
    }

    /// Returns the last of these entries that nobody needs. With [`KeepRule::Oldest`] the entries before them may still
    /// have readers, so only released entries count.
    pub(in crate::log) fn last_unneeded(&self, log: &ShardLog) -> Option<EntryId> {
        let unneeded = match log.rule() {
            KeepRule::Released | KeepRule::Checkpointed => log.retention.droppable(),
            KeepRule::Oldest => log.retention.droppable().min(log.released()),
        };
        let through = self.held(log).take_while(|index| *index <= unneeded.0).last()?;
        Some(EntryId { term: Term(self.term), index: Index(through) })
    }
}

pub(super) fn describe_entries(shard: ShardId, first: u64, end: u64) -> String {
    if end - first == 1 {
        format!("entry {first} of shard {shard}")
    } else {
        format!("entries {first} to {} of shard {shard}", end - 1)
    }
}
