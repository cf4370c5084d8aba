//! Calls that repair a log with the help of its peers, and that end the doubts of a start.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::Disk;
use crate::log::Log;
use crate::log::events::{LogEvent, RecoveredShard};
use crate::log::format::batch::NUMBERED_LOG;
use crate::log::repair::decay::FoundDamage;
use crate::log::repair::in_place::{OVERDUE_TICKS, describe_damage};
use crate::log::shards::chain::{ChainMeans, TermChain};
use crate::log::shards::sketch::{LogSketch, LostRun};
use crate::log::write::head::{COPY_BYTES, Priority};
use crate::types::{ClusterId, EntryId, Index, NodeId, ShardId};

impl<D: Disk> Log<D> {
    /// Repairs damage that the scrubber has found.
    pub(crate) fn repair_found(&mut self, found: FoundDamage) {
        self.repairer.add_found(found, &mut self.disk, &mut self.writer, &mut self.reader);
    }

    /// Lets time pass for the repairs. Call it at equal intervals. Requests without an answer become due again.
    pub(crate) fn tick_repairs(&mut self, sink: &mut impl FnMut(LogEvent)) {
        let room = self.space().patch_room();
        if self.repairer.tick(&mut self.disk, &mut self.shards, &self.writer, &mut self.reader, room, sink) {
            self.keeper.count_soon();
        }
    }

    /// Returns an entry to request from the peers now.
    pub(crate) fn next_wanted(&mut self) -> Option<(ShardId, EntryId)> {
        let room = self.space().patch_room();
        self.repairer.next_wanted(self.writer.head(), &self.shards, self.reader.damaged_mut(), room)
    }

    /// Takes a peer's copy of an entry, if it is whole and a repair waits for it.
    pub(crate) fn offer_copy(&mut self, from: NodeId, bytes: &[u8]) {
        self.repairer.offer_copy(from, bytes, &self.shards, self.reader.damaged());
    }

    /// Lets each shard begin after its overdue entries that nobody needs. They would hold up a follower that catches
    /// up.
    #[cold]
    pub(super) fn drop_unreadable(
        &mut self,
        state_of: &mut impl FnMut(ShardId, Index, &mut Vec<u8>),
        sink: &mut impl FnMut(LogEvent),
    ) {
        for at in 0..self.reader.damaged().all().len() {
            let read = &self.reader.damaged().all()[at];
            let log = &self.shards.logs[read.shard];
            let Some(before) = read.last_unneeded(log) else { continue };
            let mut state = Vec::new();
            state_of(log.shard, log.last_droppable(), &mut state);
            let has_room = self.writer.find_placement(COPY_BYTES + state.len(), Priority::Rewrite).is_ok();
            if read.ticks >= OVERDUE_TICKS && has_room {
                sink(LogEvent::Dropped(log.shard, before));
                self.begin_after(read.shard, before, &state, Priority::Rewrite);
            }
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

    fn begin_after(&mut self, position: usize, before: EntryId, state: &[u8], priority: Priority) {
        self.writer.begin_after(&mut self.disk, &mut self.shards, position, before, state, priority);
        self.keeper.update_state_room(&mut self.shards.logs[position], self.writer.head());
        self.keeper.search_again();
    }

    /// Returns the highest term of a shard that is in doubt and has no journal, if there is such a shard.
    #[cfg(any(feature = "node", feature = "sim"))]
    pub(crate) fn doubtful_term(&self) -> Option<crate::types::Term> {
        self.shards
            .logs
            .iter()
            .filter(|log| log.is_in_doubt && !self.is_journaled(log.shard))
            .map(|log| log.vote.term)
            .max()
    }

    /// Describes the first hole that the start has met, if the log has not made it good.
    pub(crate) fn describe_hole(&self) -> Option<String> {
        let hole = self
            .shards
            .holes
            .first()
            .filter(|_| self.repairer.doubts().has_any() || !self.reader.damaged().is_empty())?;
        Some(format!(
            "{}: {} bytes are lost",
            describe_damage(&self.disk, hole.start),
            hole.end.offset - hole.start.offset
        ))
    }

    /// Describes the shard, with the entries that no peer has sent for `overdue_ticks`.
    pub(crate) fn sketch(&self, shard: ShardId, overdue_ticks: u32) -> LogSketch {
        let position = self.shards.position_of(shard);
        let log = &self.shards.logs[position];
        let mut sketch = log.sketch();
        sketch.is_in_doubt = log.is_in_doubt;
        sketch.has_writers = self.has_writers();
        let reads = self.reader.damaged().all().iter();
        for read in reads.filter(|read| read.shard == position && read.ticks >= overdue_ticks) {
            let held = read.held(log);
            if !held.is_empty() {
                sketch.lost.push(LostRun::new(read.term, held));
            }
        }
        sketch
    }

    /// Returns the terms of an unlinked shard, if the sketches of these peers and the means suffice.
    pub(crate) fn find_chain(&self, shard: ShardId, peers: &[&LogSketch], means: ChainMeans) -> Option<TermChain> {
        let position = self.shards.position_of(shard);
        // The journal comes last, because only peers know whether the lost entries have a copy, and what they held.
        self.shards.find_chain(position, peers, means).or_else(|| {
            let journal = self.writer.journal().sketch(position).filter(|_| means == ChainMeans::Loose)?;
            let chain = self.shards.find_chain(position, &[peers, &[&journal]].concat(), means)?;
            Some(TermChain { needs_journal: true, ..chain })
        })
    }

    /// Builds the log of an unlinked shard, and returns its state. If the chain begins with a peer's base, the caller
    /// must have checked that base and the room for it.
    pub(crate) fn link(&mut self, shard: ShardId, chain: &TermChain, peers: &[&LogSketch]) -> RecoveredShard {
        let position = self.shards.position_of(shard);
        let has_new_base = chain.before != self.shards.logs[position].newest_base;
        let journal = self.writer.journal().sketch(position).unwrap_or_default();
        let peers = &[peers, &[&journal]].concat();
        self.shards.link(position, ClusterId(self.writer.head().identity.cluster), chain, peers);
        self.repairer.doubts_mut().note_linked(&self.shards);
        self.writer.journal_mut().catch_up(position, &self.shards.logs[position]);
        // The hole may have held the first entries of a writer, and all batches that say so.
        if peers.iter().any(|peer| peer.has_writers) {
            self.writer.require_version(NUMBERED_LOG);
        }
        self.shards.is_restarted = false;
        self.writer.note_linked(&mut self.disk, &mut self.shards, position, has_new_base);
        self.reader.damaged_mut().add_all_lost(position, &self.shards.logs[position]);
        self.keeper.update_state_room(&mut self.shards.logs[position], self.writer.head());
        self.keeper.count_soon();
        self.repairer.doubts().recovered_shard(&self.shards.logs[position])
    }

    /// Ends the doubt of a shard that has everything again which it may have lost. The caller must have checked
    /// the room for a vote.
    pub(crate) fn end_doubt(&mut self, shard: ShardId) {
        let position = self.shards.position_of(shard);
        self.repairer.doubts_mut().end_doubt(&mut self.shards.logs[position]);
        self.writer.journal_mut().cover(position, &self.shards.logs[position]);
        self.writer.append_vote_again(&mut self.disk, &mut self.shards, position, Priority::High);
    }
}
