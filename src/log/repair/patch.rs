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
use crate::log::Log;
use crate::log::events::{LogEvent, RepairNote};
use crate::log::format::members::NamedMembers;
use crate::log::format::record::{self, RecordHeader, RecordKind, RecordRef};
use crate::log::read::damaged::DamagedRead;
use crate::log::repair::OVERDUE_TICKS;
use crate::log::repair::holes::LogHole;
use crate::log::shards::ShardLog;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::space::room::PatchRoom;
use crate::log::write::copies::StagedCopies;
use crate::log::write::head::{COPY_BYTES, Priority};
use crate::types::{EntryId, Index, KeepRule, NodeId, ShardId, Term};

/// Maximum number of requests without an answer: for one range of entries, and for all.
const RANGE_REQUESTS_MAX: usize = 8;
const REQUESTS_MAX: usize = 32;

/// Ticks without progress after which the operator learns that no peer sends a copy.
const WARNING_TICKS: u32 = 10;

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
}

#[derive(Debug)]
struct ReceivedCopy {
    shard: usize,
    header: RecordHeader,
    bytes: Vec<u8>,
}

impl PatchProgress {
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

impl<D: Disk> Log<D> {
    /// Returns an unreadable entry to request from the peers now.
    pub(super) fn next_lost_entry(&mut self) -> Option<(ShardId, EntryId)> {
        let (write_bytes, room) = (self.writer.head().copies_write_bytes(), self.space().patch_room());
        let repairs = &mut self.repairs;
        let received_bytes: usize = repairs.patching.received.iter().map(|copy| copy.bytes.len()).sum();
        if repairs.patching.requested.len() >= REQUESTS_MAX || received_bytes >= write_bytes || repairs.is_mending() {
            return None;
        }
        for read in self.reader.damaged_mut().all_mut() {
            let log = &self.shards.logs[read.shard];
            let held = room.allowed(log, read.held(log), read.is_awaited());
            let is_own = |(shard, id): &&(usize, EntryId)| *shard == read.shard && held.contains(&id.index.0);
            if repairs.patching.requested.iter().filter(is_own).count() >= RANGE_REQUESTS_MAX
                || read.header.is_some_and(|header| repairs.wants_payload(&header))
            {
                continue;
            }
            while let Some(id) = read.next_request(&held) {
                if !repairs.patching.has(read.shard, id) {
                    repairs.patching.requested.push((read.shard, id));
                    return Some((log.shard, id));
                }
            }
        }
        None
    }

    /// Keeps a peer's copy for the next patch, if the entry is unreadable.
    pub(super) fn receive_copy(&mut self, from: NodeId, copy: &RecordRef<'_>, bytes: &[u8]) {
        let header = copy.header;
        let Some(shard) = self.shards.find(ShardId(header.shard)) else { return };
        self.repairs.patching.requested.retain(|request| *request != (shard, header.id()));
        let log = &self.shards.logs[shard];
        let Some(lost) = self.reader.damaged().get(log, shard, header.id().index) else { return };
        let is_equal = log.holds(header.id()) && lost.header.is_none_or(|own| own == header);
        // Every peer is asked, so a second copy can arrive while the first copy is written in place.
        let is_in_place = self.repairs.wants_payload(&header) || self.repairs.is_restoring(lost.place);
        if is_equal && !is_in_place && !self.repairs.patching.has(shard, header.id()) {
            self.repairs.patching.received.push(ReceivedCopy { shard, header, bytes: bytes.to_vec() });
            self.repairs.patching.sender = Some(from);
        }
    }

    /// Keeps the entries that are left in a hole for the next patch.
    pub(super) fn copy_left_over(&mut self) {
        let records = self.reader.take_left_over();
        let mut rest = &records[..];
        while let Ok((RecordRef { header, .. }, span_bytes)) = record::decode(rest) {
            let shard = self.shards.position_of(ShardId(header.shard));
            if !self.repairs.patching.has(shard, header.id()) {
                self.repairs.patching.received.push(ReceivedCopy { shard, header, bytes: rest[..span_bytes].to_vec() });
            }
            rest = &rest[span_bytes..];
        }
    }

    /// Reads from the patches that have become durable, and appends the next ones. Returns whether entries have become
    /// readable.
    pub(super) fn continue_patches(&mut self, sink: &mut impl FnMut(LogEvent)) -> bool {
        let patching = &mut self.repairs.patching;
        let has_news = !patching.written.is_empty() && self.writer.head().durable >= patching.written_in;
        if has_news {
            for (shard, patch) in core::mem::take(&mut patching.written) {
                self.adopt_patch(shard, patch);
                self.repairs.patching.unreported.push((shard, patch));
            }
        }
        if self.repairs.patching.written.is_empty() && !self.repairs.patching.received.is_empty() {
            self.append_patches();
        }
        if has_news && self.reader.damaged().is_empty() {
            self.report_patches(sink);
        }
        has_news
    }

    fn adopt_patch(&mut self, shard: usize, patch: DiskExtent) {
        self.reader.damaged_mut().remove(shard, &patch);
        self.shards.logs[shard].add_patch(patch);
        self.keeper.count_soon();
    }

    /// Appends one write of the received copies, if it fits.
    fn append_patches(&mut self) {
        let mut received = core::mem::take(&mut self.repairs.patching.received);
        let room = self.space().patch_room();
        received.retain(|ReceivedCopy { shard, header, .. }| {
            let log = &self.shards.logs[*shard];
            let is_awaited =
                self.reader.damaged().get(log, *shard, Index(header.index)).is_some_and(DamagedRead::is_awaited);
            log.holds(header.id()) && !room.allowed(log, header.index..header.index + 1, is_awaited).is_empty()
        });
        received.sort_unstable_by_key(|copy| (copy.shard, copy.header.index));
        let mut staged = StagedCopies::default();
        let mut count = 0;
        for ReceivedCopy { shard, header, bytes } in &received {
            if count > 0
                && staged.len_bytes() + RECORD_HEADER_BYTES + bytes.len() > self.writer.head().copies_write_bytes()
            {
                break;
            }
            staged.add(*shard, Index(header.index), 1, &[bytes]);
            count += 1;
        }
        if count > 0 && self.writer.find_placement(staged.len_bytes(), Priority::Rewrite).is_ok() {
            self.repairs.patching.written = self.writer.append_copies(&mut self.disk, &self.shards, &staged);
            self.repairs.patching.written_in = self.writer.head().sequence + 1;
            for copy in received.drain(..count).filter(|copy| copy.header.kind() == Some(RecordKind::Members)) {
                let members = bytemuck::pod_read_unaligned(&copy.bytes[RECORD_HEADER_BYTES..]);
                self.shards.logs[copy.shard].members.insert(NamedMembers { index: copy.header.index, members });
            }
        }
        self.repairs.patching.received = received;
    }

    /// Reports the patches since the last report, joined to ranges.
    fn report_patches(&mut self, sink: &mut impl FnMut(LogEvent)) {
        let patching = &mut self.repairs.patching;
        let source = patching.sender.map_or_else(|| "the rest of their batch".into(), |node| format!("node {node}"));
        let mut patches = core::mem::take(&mut patching.unreported);
        patches.sort_unstable_by_key(|(shard, patch)| (*shard, patch.first));
        for range in patches.chunk_by(|earlier, later| (earlier.0, earlier.1.end()) == (later.0, later.1.first)) {
            let (shard, first) = (self.shards.logs[range[0].0].shard, range[0].1.first);
            let entries = describe_entries(shard, first, range[range.len() - 1].1.end());
            self.repairs.written += 1;
            sink(LogEvent::Repair(RepairNote::Repaired(format!("{entries}, from {source}"))));
        }
    }

    /// Repeats the requests without an answer, and gives up waiting for the overdue entries.
    pub(super) fn tick_patches(&mut self, sink: &mut impl FnMut(LogEvent)) {
        let has_peers = self.repairs.has_peers;
        self.repairs.patching.requested.clear();
        self.report_patches(sink);
        // Ranges that no peer has must not keep the others from being requested.
        self.reader.damaged_mut().rotate(REQUESTS_MAX / RANGE_REQUESTS_MAX);
        let is_overdue = |read: &&DamagedRead| read.ticks >= OVERDUE_TICKS - 1 || !has_peers;
        let overdue: Vec<DamagedRead> = self.reader.damaged().all().iter().filter(is_overdue).cloned().collect();
        self.repairs.patching.has_overdue = !overdue.is_empty();
        for read in overdue {
            let found = self.shards.logs[read.shard].patches.take_loose(read.term, &read.indexes);
            for patch in &found {
                self.adopt_patch(read.shard, *patch);
                self.repairs.holes.push(LogHole::fallback_to(patch));
                sink(LogEvent::Fetched);
            }
            if found.is_empty() && self.return_to_extent(&read) {
                sink(LogEvent::Fetched);
            } else if found.is_empty() && read.ticks == WARNING_TICKS && (has_peers || read.header.is_none()) {
                let entries =
                    describe_entries(self.shards.logs[read.shard].shard, read.indexes.start, read.indexes.end);
                let damage = self.describe_damage(read.place);
                let what = match self.space().patch_room() {
                    PatchRoom::All => format!("{damage}, and no other node has sent {entries}"),
                    PatchRoom::Urgent { .. } => format!("{damage}, and the log is too full for a copy of {entries}"),
                };
                sink(LogEvent::Repair(RepairNote::Waiting(what)));
            }
        }
    }

    /// Gives up a damaged patch, so that the log tries the first place of its entries again. Returns whether it did.
    fn return_to_extent(&mut self, read: &DamagedRead) -> bool {
        let log = &mut self.shards.logs[read.shard];
        let held = read.held(log);
        let id = EntryId { term: Term(read.term), index: Index(held.start) };
        if held.is_empty() || log.patches.find(id).is_none() {
            return false;
        }
        let Some(part) = log.on_disk_from(id.index)[0].part(read.term, &held).filter(|part| !part.is_lost()) else {
            return false;
        };
        log.patches.remove(&part);
        self.reader.damaged_mut().remove(read.shard, &part);
        self.repairs.holes.push(LogHole::fallback_to(&part));
        true
    }

    /// Lets each shard begin after its overdue entries that nobody needs. They would hold up a follower that catches
    /// up. With [`KeepRule::Oldest`] the entries before them may still have readers, so they stay.
    #[inline]
    pub(in crate::log) fn drop_unreadable(
        &mut self,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) {
        if !core::mem::take(&mut self.repairs.patching.has_overdue) {
            return;
        }
        for at in 0..self.reader.damaged().all().len() {
            let read = &self.reader.damaged().all()[at];
            let (position, log) = (read.shard, &self.shards.logs[read.shard]);
            let unneeded = match log.retention.rule() {
                KeepRule::Released | KeepRule::Checkpointed => log.retention.droppable(),
                KeepRule::Oldest => log.retention.droppable().min(log.retention.released),
            };
            let Some(through) = read.held(log).take_while(|index| *index <= unneeded.0).last() else { continue };
            let mut state = Vec::new();
            state_of(log.shard, log.last_droppable(), &mut state);
            if read.ticks < OVERDUE_TICKS
                || self.writer.find_placement(COPY_BYTES + state.len(), Priority::Rewrite).is_err()
            {
                continue;
            }
            let before = EntryId { term: Term(read.term), index: Index(through) };
            sink(LogEvent::Dropped(log.shard, before));
            self.begin_after(position, before, &state, Priority::Rewrite);
        }
    }

    /// Drops the shard's entries up to a peer's base, which the caller has checked. The log must have that entry
    /// committed and durable, and room for the base.
    pub(crate) fn adopt_base(&mut self, shard: ShardId, before: EntryId, base: &[u8]) {
        let content = self.writer.check_base(base, shard, before).expect("the caller has checked the base");
        let position = self.shards.position_of(shard);
        if self.shards.logs[position].on_disk_from(before.index).is_empty() {
            self.writer.evict_durable(&mut self.shards);
        }
        let log = &mut self.shards.logs[position];
        log.committed = log.committed.max(before.index);
        self.begin_after(position, before, content.state, Priority::Copy);
    }

    /// Drops the shard's entries up to `before`, all of which are only on the disk, and appends its base.
    fn begin_after(&mut self, position: usize, before: EntryId, state: &[u8], priority: Priority) {
        self.writer.begin_after(&mut self.disk, &mut self.shards, position, before, state, priority);
        self.keeper.update_state_room(&mut self.shards.logs[position], self.writer.head());
        self.keeper.search_again();
    }
}

fn describe_entries(shard: ShardId, first: u64, end: u64) -> String {
    if end - first == 1 {
        format!("entry {first} of shard {shard}")
    } else {
        format!("entries {first} to {} of shard {shard}", end - 1)
    }
}
