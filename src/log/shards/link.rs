//! Builds the log of an unlinked shard from its [fragments](super::fragments) and the terms of its entries.
//!
//! The entries that no fragment has get a lost extent at the position of their hole. The log then holds them like any
//! other unreadable entries, and repairs them.

use alloc::vec::Vec;
use core::ops::Range;

use crate::limits::RECORD_HEADER_BYTES;
use crate::log::format::members::BaseContent;
use crate::log::format::record;
use crate::log::shards::chain::{ChainMeans, ChainSearch, TermChain};
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::shards::patches::subtract;
use crate::log::shards::sketch::{BASE, LOOSE, LOST_TERMS_MAX, LogSketch};
use crate::log::shards::unlinked::{LogFragment, ShardFragments};
use crate::log::shards::{ShardLog, Shards};
use crate::types::{ClusterId, EntryId, Index};

impl Shards {
    /// Ends the scan of a log with holes. Links the shards that need no peer for that.
    pub(in crate::log) fn link_alone(&mut self, cluster: ClusterId) {
        for position in 0..self.logs.len() {
            self.logs[position].unlink();
            if let Some(chain) = self.find_chain(position, &[], ChainMeans::Entries) {
                self.link(position, cluster, &chain, &[]);
            }
        }
    }

    /// Prepares a search for the terms of a shard, if it is unlinked.
    pub(super) fn chain_search<'a>(
        &self,
        position: usize,
        sketches: &'a [&'a LogSketch],
        means: ChainMeans,
    ) -> Option<ChainSearch<'a>> {
        let log = &self.logs[position];
        let hole_bytes: u64 = self.holes.iter().map(|hole| u64::from(hole.end.offset - hole.start.offset)).sum();
        let lost_max = (hole_bytes / RECORD_HEADER_BYTES as u64).min(u32::MAX.into());
        Some(ChainSearch {
            sketches,
            before: log.newest_base,
            committed: log.fragments.as_ref()?.committed,
            lost_max,
            means,
        })
    }

    /// Returns the terms of an unlinked shard, if the sketches of these peers and the means suffice.
    ///
    /// A shard in doubt may have its last entries only as loose entries or patches, and they may be their last copies.
    /// The chain then ends with the highest of them to which the sketches lead. That takes all answers.
    pub(in crate::log) fn find_chain(
        &self,
        position: usize,
        peers: &[&LogSketch],
        means: ChainMeans,
    ) -> Option<TermChain> {
        let log = &self.logs[position];
        let own = log.sketch();
        let sketches: Vec<&LogSketch> = peers.iter().copied().chain([&own]).collect();
        let search = self.chain_search(position, &sketches, means)?;
        let firm = log.firm_chain(|last| search.ending_with(last))?;
        let mut later: Vec<EntryId> = log.other_ends().filter(|id| *id > firm.last()).collect();
        if !later.is_empty() && means < ChainMeans::Loose {
            return None;
        }
        // A leader may yet append other entries in the place of entries that it does not have.
        let term_max = sketches.iter().map(|sketch| sketch.term.0).max().unwrap_or(0) + LOST_TERMS_MAX;
        let holds = |sketch: &LogSketch, id| sketch.runs.iter().any(|run| run.contains(id) && !run.has(LOOSE | BASE));
        later.retain(|id| id.term.0 <= term_max && peers.iter().all(|peer| !peer.is_leader || holds(peer, *id)));
        later.sort_unstable();
        let committed = firm.id_at(search.committed.min(firm.last().index));
        let keeps_committed =
            |chain: &TermChain| committed.is_none_or(|id| id.index <= chain.before.index || chain.contains(id));
        later.into_iter().rev().filter_map(|id| search.ending_with(id)).find(keeps_committed).or(Some(firm))
    }

    /// Builds the log of an unlinked shard. `peers` are those with which the chain was found; a base that it takes from
    /// them must have been checked.
    pub(in crate::log) fn link(
        &mut self,
        position: usize,
        cluster: ClusterId,
        chain: &TermChain,
        peers: &[&LogSketch],
    ) {
        let log = &mut self.logs[position];
        let own = log.sketch();
        let mut fragments = *log.fragments.take().expect("the shard is unlinked");
        let base = match chain.base_of {
            Some(number) => peers.get(number).map_or(&own.base, |peer| &peer.base),
            None => &own.base,
        };
        if chain.before.index > Index::ZERO {
            let content = record::decode(base).and_then(|(base, _)| base.base_content());
            let content = content.unwrap_or(BaseContent { members: None, state: &[] });
            log.members.set_beginning(chain.before.index, content.members);
            log.set_base(cluster, chain.before, content.state);
        }
        log.restart_after(chain.before);
        log.newest_base = chain.before;
        for members in peers.iter().copied().chain([&own]).flat_map(|sketch| &sketch.members) {
            let id = EntryId { term: crate::types::Term(members.term), index: Index(members.named.index) };
            if id.index > chain.before.index && chain.contains(id) {
                log.members.insert(members.named);
            }
        }

        let found =
            |fragments: &[LogFragment]| fragments.iter().flat_map(|it| &it.extents).map(entry_count).sum::<u64>();
        let count = found(&fragments.ordered);
        log.disk_extents = fill_gaps(choose_extents(&mut fragments, chain), chain, &self.holes);
        // An index of the present segments would omit entries that are on the disk.
        self.is_restarted |= found(&fragments.ordered) < count || chain.base_of.is_some();
        log.last = chain.last();
        log.raise_term(log.last.term);
        log.committed = fragments.committed.clamp(chain.before.index, log.last.index);
        log.retention.released = fragments.released;
        log.add_patches(&fragments.copies.extents);
        log.patches.drop_through(chain.before.index);
        let last_state = peers.iter().map(|peer| peer.last_state).fold(own.last_state, Index::max);
        log.restore_retention(fragments, last_state);
    }
}

/// Returns the number of entries that an extent has on the disk.
fn entry_count(extent: &DiskExtent) -> u64 {
    if extent.is_lost() { 0 } else { extent.count.into() }
}

/// Leaves only the entries of the chain in the fragments, each in one of them. Returns the copies that come before
/// them, followed by their extents.
fn choose_extents(fragments: &mut ShardFragments, chain: &TermChain) -> Vec<DiskExtent> {
    let mut end = chain.last().index.next().0;
    for fragment in fragments.ordered.iter_mut().rev() {
        let extents = fragment.extents.iter().filter(|extent| !extent.is_lost());
        let parts = extents.flat_map(|extent| {
            let runs = chain.runs.iter().filter(|run| run.term == extent.term);
            let (first, last) =
                runs.fold((u64::MAX, 0), |(first, last), run| (run.first.min(first), run.last.max(last)));
            extent.part(extent.term, &(first..end.min(last + 1)))
        });
        fragment.extents = parts.collect();
        end = fragment.extents.first().map_or(end, |first| first.first);
    }
    let mut extents = fragments.copies.newest_after(chain.before.index, Index(end));
    extents.retain(|copy| chain.contains(copy.last()));
    let rewritten = extents.last().map_or(0, DiskExtent::end);
    for fragment in &mut fragments.ordered {
        fragment.extents = fragment.extents.iter().filter_map(|it| it.part(it.term, &(rewritten..u64::MAX))).collect();
        extents.extend_from_slice(&fragment.extents);
    }
    extents
}

/// Adds lost extents for the entries of the chain that no extent has.
fn fill_gaps(mut extents: Vec<DiskExtent>, chain: &TermChain, holes: &[Range<LogPosition>]) -> Vec<DiskExtent> {
    let mut lost = Vec::new();
    for run in &chain.runs {
        for gap in subtract(run.indexes(), extents.iter().map(DiskExtent::indexes).collect()) {
            let (earlier, later) = extents.split_at(extents.partition_point(|extent| extent.first < gap.start));
            // The ordered part ascends by position. A lost extent must not outlast its hole, or the next start would
            // find a gap without a cause.
            let after = earlier.last().filter(|it| !it.is_rewritten).map(|it| it.place);
            let hole = holes.iter().map(|hole| hole.start).find(|start| Some(*start) > after).or(after);
            let before = later.first().filter(|it| !it.is_rewritten).map(|it| it.place);
            let place = hole.into_iter().chain(before).min().expect("a log without a hole has no gap");
            let is_rewritten = later.first().is_some_and(|it| it.is_rewritten);
            lost.push(DiskExtent { is_rewritten, ..DiskExtent::lost(run.term, gap, place) });
        }
    }
    extents.append(&mut lost);
    extents.sort_unstable_by_key(|extent| extent.first);
    extents
}

impl ShardLog {
    /// Returns the chain of an unlinked shard's last entry that is neither loose nor a patch.
    pub(super) fn firm_chain(&self, ending_with: impl Fn(EntryId) -> Option<TermChain>) -> Option<TermChain> {
        let fragments = self.fragments.as_ref()?;
        let firm = ending_with(fragments.last)?;
        // A copy is committed. If the last entries follow another entry in its place, a hole has replaced them.
        match fragments.copies.highest() {
            Some(copy) if self.is_in_doubt && copy.index > firm.before.index && !firm.contains(copy) => {
                ending_with(copy)
            }
            _ => Some(firm),
        }
    }

    /// Returns the last entry of each patch and loose extent, unless a vote has stated the log's end.
    pub(super) fn other_ends(&self) -> impl Iterator<Item = EntryId> {
        self.patches.extents.iter().chain(&self.patches.loose).filter(|_| self.is_in_doubt).map(DiskExtent::last)
    }

    /// Restores the facts about the content of the entries. A lost entry counts as a record, and as a part of a stored
    /// state unless it comes after `last_state`.
    fn restore_retention(&mut self, fragments: ShardFragments, last_state: Index) {
        let ShardFragments { ordered, copies, .. } = fragments;
        let (mut data, mut state, mut non_records) = (copies.last_data, copies.last_state, copies.non_records);
        for fragment in &ordered {
            let (Some(first), Some(last)) = (fragment.extents.first(), fragment.extents.last()) else { continue };
            let (first, last) = (Index(first.first), last.last().index);
            data = data.max(fragment.last_data.min(last));
            state = state.max(fragment.last_state.min(last));
            non_records.extend(fragment.non_records.between(first, last));
        }
        for lost in self.disk_extents.iter().filter(|extent| extent.is_lost()) {
            data = data.max(lost.last().index);
            if last_state.0 >= lost.first {
                state = state.max(last_state.min(lost.last().index));
            }
        }
        (self.retention.last_data, self.retention.last_state) = (data.min(self.last.index), state.min(self.last.index));
        self.non_records.merge(non_records);
    }
}

#[cfg(test)]
mod tests {
    use bytemuck::Zeroable;

    use super::super::rewritten::push_copy;
    use super::super::sketch::CONTINUES;
    use super::*;
    use crate::log::record::{RecordHeader, RecordKind};
    use crate::types::{ShardId, Term};

    /// A hole has taken entries 1 and 2 of term 1. Entry 3 follows them. Another hole has replaced entry 2, and only
    /// the copy of that replacement is left.
    #[test]
    fn committed_copy_ends_the_entries_that_follow_its_rival() {
        let id = |term, index| EntryId { term: Term(term), index: Index(index) };
        let place = |offset| LogPosition { segment: 0, offset };
        for stale_term in [2, 4] {
            let mut shards = Shards::new(&[ShardId(0)]);
            shards.add_hole(place(0)..place(512));
            shards.logs[0].prepare_after_hole(id(stale_term, 3));
            let mut stale = Vec::new();
            push_copy(&mut stale, id(stale_term, 3), place(512), 64);
            shards.logs[0].push_extent(DiskExtent { is_rewritten: false, ..stale[0] });
            shards.add_hole(place(1024)..place(1536));
            push_copy(&mut shards.logs[0].copies.get_or_insert_default().extents, id(3, 2), place(1536), 64);
            shards.logs[0].unlink();

            let mut peer = LogSketch::default();
            peer.push(1, 1..3, Index(1), 0);
            peer.push(stale_term, 3..4, Index(1), CONTINUES);
            let chain = shards.find_chain(0, &[&peer], ChainMeans::Entries);
            assert_eq!(chain.map(|chain| chain.last()), Some(id(3, 2)), "{stale_term}");
        }
    }

    /// A hole has taken entries 1 and 2. Another hole has replaced entry 4, and has left some replacements whole.
    #[test]
    fn loose_entries_replace_the_last_entry_if_the_sketches_lead_to_them() {
        let id = |term, index| EntryId { term: Term(term), index: Index(index) };
        let place = |offset| LogPosition { segment: 0, offset };
        for (first_loose, last) in [(4, id(2, 5)), (5, id(1, 4))] {
            let mut shards = Shards::new(&[ShardId(0)]);
            shards.add_hole(place(0)..place(512));
            shards.logs[0].prepare_after_hole(id(1, 3));
            let mut whole = Vec::new();
            push_copy(&mut whole, id(1, 3), place(512), 64);
            push_copy(&mut whole, id(1, 4), place(576), 64);
            shards.logs[0].push_extent(DiskExtent { is_rewritten: false, ..whole[0] });
            shards.add_hole(place(1024)..place(1536));
            let log = &mut shards.logs[0];
            for index in first_loose..=5 {
                push_copy(&mut log.patches.loose, id(2, index), place(1024 + 64 * index as u32), 64);
            }
            let header = RecordHeader { kind: RecordKind::Data as u8, term: 2, index: 5, ..Zeroable::zeroed() };
            log.note_predecessor(&header, LOOSE);
            log.unlink();

            let mut peer = LogSketch::default();
            peer.push(1, 1..4, Index(3), 0);
            peer.push(2, 4..4 + u64::from(first_loose == 4), Index(3), CONTINUES);
            let chain = shards.find_chain(0, &[&peer], ChainMeans::Loose);
            assert_eq!(chain.map(|chain| chain.last()), Some(last), "loose from entry {first_loose} on");
        }
    }
}
