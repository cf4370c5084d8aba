//! A shard's log while recovery has not joined its parts across holes.
//!
//! A hole may have held any record of any shard: entries, their replacements, a vote or a base. So after a hole:
//! - The shard is *in doubt* until a vote says how its log ends. Until then it may have lost its last entries or vote.
//! - Its entries so far are *detached*. Unless the next entry certainly follows them, they become a *fragment*.
//!
//! At the end the shard is *unlinked*: its log is empty, and all its knowledge is in [`ShardFragments`]. As soon as
//! [`super::chain`] finds the terms of all entries before the last one, [`super::link`] builds the log again.

use alloc::boxed::Box;
use core::ops::Range;

use crate::limits::{INDEX_MAX, TERM_MAX};
use crate::log::format::members::NamedMembers;
use crate::log::format::record::{self, LogTail, RecordHeader, RecordKind, RecordRef};
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::rewritten::{ReplayedCopies, push_copy};
use crate::log::shards::sketch::{BASE, COMMITTED, CONTINUES, LOOSE, LogSketch, NAMED, TermMembers, TermRun};
use crate::log::shards::unlinked::{LogFragment, ShardFragments};
use crate::log::shards::{ShardLog, Shards};
use crate::types::{EntryId, Index, Term, Vote};

impl Shards {
    /// Notes a hole that recovery has met, in one segment.
    pub(in crate::log) fn add_hole(&mut self, places: Range<LogPosition>) {
        self.logs.iter_mut().for_each(|log| log.detach(places.end));
        self.holes.push(places);
        self.begins_late = true;
    }

    /// Notes a missing segment after the last batch of the scan.
    #[cfg(any(feature = "node", feature = "sim"))]
    pub(in crate::log) fn add_unseen_hole(&mut self, segment: u32, segment_bytes: u64) {
        self.holes.push(LogPosition { segment, offset: 0 }..LogPosition { segment, offset: segment_bytes as u32 });
    }
}

impl ShardLog {
    pub(super) fn detach(&mut self, hole_end: LogPosition) {
        (self.is_in_doubt, self.hole_end) = (true, hole_end);
        self.fragments.get_or_insert_default().is_detached = true;
    }

    fn is_detached(&self) -> bool {
        self.fragments.as_ref().is_some_and(|fragments| fragments.is_detached)
    }

    /// Notes that the next records continue the present entries.
    pub(super) fn attach(&mut self) {
        if let Some(fragments) = &mut self.fragments {
            fragments.is_detached = false;
        }
    }

    pub(crate) fn is_unlinked(&self) -> bool {
        self.fragments.as_ref().is_some_and(|fragments| fragments.is_unlinked)
    }

    /// Applies the commit index in a vote or a base. It may refer to replacements of detached entries.
    pub(in crate::log) fn replay_commit(&mut self, committed: Index) {
        if let Some(fragments) = &mut self.fragments {
            fragments.claimed_commit = fragments.claimed_commit.max(committed);
        }
        if !self.is_detached() {
            self.committed = self.committed.max(committed);
        }
    }

    /// Applies the end of the log that a vote states.
    pub(in crate::log) fn replay_tail(&mut self, tail: LogTail, holes: &[Range<LogPosition>]) {
        let last = match tail {
            LogTail::Unstated => return,
            LogTail::InDoubt => return self.is_in_doubt = true,
            LogTail::At(last) => last,
        };
        self.is_in_doubt = false;
        let Some(hole) = holes.last() else { return };
        if self.holds(last) || last == self.before {
            if self.is_detached() {
                self.truncate_after(last.index);
            }
        } else if last.index <= self.newest_base.index {
            self.begin_fragment(self.newest_base.index);
        } else {
            self.begin_fragment(last.index.previous());
            self.push_extent(DiskExtent::lost(last.term.0, last.index.0..last.index.next().0, hole.start));
        }
        self.attach();
    }

    /// Begins a new fragment before this entry, unless the entry certainly follows one of the present entries.
    pub(super) fn prepare_after_hole(&mut self, id: EntryId) {
        let previous = EntryId { index: id.index.previous(), ..id };
        let is_held = (self.before.index..=self.last.index).contains(&previous.index);
        let is_committed = previous.index <= self.committed.max(self.newest_base.index);
        let is_certain = !self.is_detached() || is_committed || self.holds(previous) || self.holds(id);
        if !is_held || !is_certain {
            self.begin_fragment(previous.index);
        }
        self.attach();
    }

    /// Sets the present entries aside. The next entry follows this index.
    fn begin_fragment(&mut self, before: Index) {
        let fragment = LogFragment {
            extents: core::mem::take(&mut self.disk_extents),
            members: self.members.between(self.before.index.next(), self.last.index).to_vec(),
            committed: self.committed,
            non_records: self.non_records.clone(),
            last_data: self.retention.last_data,
            last_state: self.retention.last_state,
        };
        if !fragment.extents.is_empty() {
            self.fragments.get_or_insert_default().ordered.push(fragment);
        }
        self.members.truncate_after(self.newest_base.index);
        let is_base = before == self.newest_base.index;
        self.restart_after(if is_base { self.newest_base } else { EntryId { term: Term(0), index: before } });
    }

    /// Notes which entry comes before an entry in or after a hole. `flags` describe the entry in a sketch.
    pub(in crate::log) fn note_predecessor(&mut self, entry: &RecordHeader, flags: u64) {
        let is_entry = (1..=INDEX_MAX).contains(&entry.index) && entry.term <= TERM_MAX;
        let Some(fragments) = self.fragments.as_mut().filter(|_| is_entry) else { return };
        let last_seen = core::mem::replace(&mut fragments.last_seen, entry.id());
        if let Some(previous) = entry.predecessor().filter(|it| *it != last_seen || it.term.0 != entry.term) {
            let pair = [TermRun::of(previous, flags | NAMED), TermRun::of(entry.id(), flags | NAMED | CONTINUES)];
            fragments.predecessors.extend(pair);
        }
    }

    /// Adds a whole entry from a hole.
    pub(in crate::log) fn add_loose(&mut self, entry: &RecordRef<'_>, place: LogPosition) {
        self.note_predecessor(&entry.header, LOOSE);
        push_copy(&mut self.patches.loose, entry.header.id(), place, record::span_bytes(entry.payload.len()) as u32);
        self.note_other(entry);
    }

    /// Adds the patch of an entry that was not known to be committed. It may have been replaced since.
    pub(in crate::log) fn add_uncommitted_patch(&mut self, entry: &RecordRef<'_>, place: LogPosition) {
        push_copy(&mut self.patches.extents, entry.header.id(), place, record::span_bytes(entry.payload.len()) as u32);
        self.note_other(entry);
    }

    fn note_other(&mut self, RecordRef { header, payload }: &RecordRef<'_>) {
        let Some(fragments) = &mut self.fragments else { return };
        if header.kind() == Some(RecordKind::Members) {
            let named = NamedMembers { index: header.index, members: bytemuck::pod_read_unaligned(payload) };
            fragments
                .other_members
                .extend(named.members.is_valid().then_some(TermMembers { term: header.term, named }));
        }
        if header.is_state_part() {
            fragments.other_state = fragments.other_state.max(Index(header.index));
        }
    }

    /// Returns the extents that an unlinked shard has on the disk.
    pub(in crate::log) fn unlinked_extents(&self) -> impl Iterator<Item = &DiskExtent> {
        let all = self.fragments.iter().flat_map(|fragments| {
            fragments.ordered.iter().flat_map(|fragment| &fragment.extents).chain(&fragments.copies.extents)
        });
        all.filter(|extent| !extent.is_lost())
    }

    /// Enters the term of an entry whose vote is lost. The candidate of an earlier term must not count for it.
    pub(super) fn raise_term(&mut self, term: Term) {
        if term > self.vote.term {
            self.vote = Vote { term, candidate: None };
        }
    }

    /// Ends the scan: moves all knowledge of the shard into its fragments, and leaves its log empty.
    pub(in crate::log) fn unlink(&mut self) {
        let mut last = if self.disk_extents.is_empty() { self.newest_base } else { self.last };
        let mut committed = self.committed.max(self.newest_base.index);
        let copies = self.copies.take().map_or_else(ReplayedCopies::default, |copies| *copies);
        // Copies are committed, so entries that contradict them were replaced in a hole.
        if let Some(highest) = copies.highest().filter(|highest| highest.index > self.newest_base.index) {
            committed = committed.max(highest.index);
            let is_later = highest.index > last.index || highest.term > last.term;
            if is_later || highest.index > self.before.index && !self.holds(highest) {
                last = highest;
            }
        }
        self.begin_fragment(self.newest_base.index);
        let fragments = self.fragments.take().unwrap_or_default();
        let (base, released) = (core::mem::take(&mut self.base), self.retention.released);
        self.raise_term(last.term);
        let unlinked = ShardFragments { is_unlinked: true, last, committed, released, base, copies, ..*fragments };
        self.fragments = Some(Box::new(unlinked));
        self.restart_after(EntryId::default());
        (self.committed, self.retention.released) = (Index::ZERO, Index::ZERO);
    }

    /// Describes the shard for a peer, or for [`super::chain`].
    pub(in crate::log) fn sketch(&self) -> LogSketch {
        let mut sketch = LogSketch { term: self.vote.term, ..LogSketch::default() };
        let Some(fragments) = &self.fragments else { return self.sketch_linked(sketch) };
        (sketch.last, sketch.base) = (fragments.last, fragments.base.clone());
        sketch.runs.clone_from(&fragments.predecessors);
        sketch
            .runs
            .extend((self.newest_base.index > Index::ZERO).then(|| TermRun::of(self.newest_base, BASE | COMMITTED)));
        sketch.last_state = fragments.other_state.max(fragments.copies.last_state);
        for fragment in &fragments.ordered {
            // A vote has named a lost entry, so nothing is known of its content.
            let mut flags = 0;
            for extent in fragment.extents.iter().filter(|extent| !extent.is_lost()) {
                sketch.push(extent.term, extent.indexes(), fragment.committed, flags);
                flags = CONTINUES;
            }
            sketch.members.extend(with_terms(&fragment.members, &fragment.extents));
            sketch.last_state = sketch.last_state.max(fragment.last_state);
        }
        sketch.members.extend(with_terms(&fragments.copies.members, &fragments.copies.extents));
        let firm = sketch.members.iter().map(|members| members.named).chain(fragments.base_members());
        sketch.in_force = firm.max_by_key(|named| named.index).unwrap_or_default();
        sketch.members.extend_from_slice(&fragments.other_members);
        let others = [(&self.patches.extents, Index::ZERO, 0), (&self.patches.loose, Index::ZERO, LOOSE)];
        for (extents, committed, flags) in
            others.into_iter().chain([(&fragments.copies.extents, fragments.committed, 0)])
        {
            let mut extents = extents.clone();
            extents.sort_unstable_by_key(|extent| (extent.term, extent.first));
            for extent in extents {
                sketch.push(extent.term, extent.indexes(), committed, flags);
            }
        }
        sketch
    }

    fn sketch_linked(&self, mut sketch: LogSketch) -> LogSketch {
        (sketch.is_linked, sketch.last, sketch.last_state) = (true, self.last, self.retention.last_state);
        (sketch.in_force, sketch.base) = (self.members.last().unwrap_or_default(), self.base.clone());
        sketch.runs.extend((self.before.index > Index::ZERO).then(|| TermRun::of(self.before, BASE | COMMITTED)));
        let terms = self.terms();
        for (at, first) in terms.iter().enumerate() {
            let end = terms.get(at + 1).map_or(self.last.index.next(), |next| next.index);
            let flags = if sketch.runs.is_empty() { 0 } else { CONTINUES };
            sketch.push(first.term.0, first.index.0..end.0, self.committed, flags);
        }
        for named in self.members.between(self.before.index.next(), self.last.index) {
            sketch.members.push(TermMembers { term: self.term_of(Index(named.index)).0, named: *named });
        }
        sketch
    }
}

impl ShardFragments {
    fn base_members(&self) -> Option<NamedMembers> {
        record::decode(&self.base).and_then(|(base, _)| base.base_content()).ok()?.members
    }
}

/// Adds the term of its entry to each of these members.
fn with_terms<'a>(members: &'a [NamedMembers], extents: &'a [DiskExtent]) -> impl Iterator<Item = TermMembers> + 'a {
    members.iter().filter_map(|named| {
        let extent = extents.iter().find(|extent| extent.indexes().contains(&named.index))?;
        Some(TermMembers { term: extent.term, named: *named })
    })
}
