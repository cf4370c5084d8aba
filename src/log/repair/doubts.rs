//! The shards that a start has left unlinked or in doubt ([`crate::log::shards::fragments`]). The lane asks its peers
//! about them.
//!
//! While a shard is unlinked, the log overwrites no segment. While a shard is in doubt, its votes say so and the log
//! writes no index, so the doubt outlasts a restart.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use crate::io::Disk;
use crate::log::Log;
use crate::log::events::RecoveredShard;
use crate::log::format::batch::NUMBERED_LOG;
use crate::log::open::recovery::recovered_shard;
use crate::log::shards::chain::{ChainMeans, TermChain};
use crate::log::shards::lost_runs::LostRun;
use crate::log::shards::sketch::LogSketch;
use crate::log::shards::{ShardLog, Shards};
use crate::log::space::retention::RetentionEvent;
use crate::log::write::head::Priority;
use crate::types::{ClusterId, FlushProof, Index, ShardId};

/// The number of such shards.
#[derive(Debug)]
pub(in crate::log) struct OpenDoubts {
    unlinked: usize,
    in_doubt: usize,
    /// The proof that everything was durable that the start has read.
    proof: FlushProof,
}

impl OpenDoubts {
    pub(in crate::log) fn new(shards: &Shards, proof: FlushProof) -> OpenDoubts {
        let unlinked = shards.logs.iter().filter(|log| log.is_unlinked()).count();
        OpenDoubts { unlinked, in_doubt: shards.logs.iter().filter(|log| log.is_in_doubt).count(), proof }
    }

    /// Returns the state of a shard that holds only what the start has read.
    pub(in crate::log) fn recovered_shard(&self, log: &ShardLog) -> RecoveredShard {
        recovered_shard(log, &self.proof)
    }

    pub(in crate::log) fn has_unlinked(&self) -> bool {
        self.unlinked > 0
    }

    pub(in crate::log) fn has_any(&self) -> bool {
        self.unlinked + self.in_doubt > 0
    }
}

impl<D: Disk> Log<D> {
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
        let hole = self.shards.holes.first().filter(|_| self.doubts.has_any() || !self.reader.damaged().is_empty())?;
        Some(format!("{}: {} bytes are lost", self.describe_damage(hole.start), hole.end.offset - hole.start.offset))
    }

    /// Describes the shard, with the uncommitted entries that no peer has sent for `overdue_ticks`.
    pub(crate) fn sketch(&self, shard: ShardId, overdue_ticks: u32) -> LogSketch {
        let position = self.shards.position_of(shard);
        let log = &self.shards.logs[position];
        let mut sketch = log.sketch();
        sketch.is_in_doubt = log.is_in_doubt;
        sketch.has_writers = self.has_writers();
        let reads = self.reader.damaged().all().iter();
        for read in reads.filter(|read| read.shard == position && read.ticks >= overdue_ticks) {
            let held = read.held(log);
            if held.is_empty() || held.start <= log.committed.0 {
                continue;
            }
            let previous = Index(held.start - 1);
            let previous_term = if previous > log.before.index { log.term_of(previous).0 } else { log.before.term.0 };
            sketch.lost.push(LostRun { previous_term, term: read.term, first: held.start, last: held.end - 1 });
        }
        sketch
    }

    /// Returns the terms of an unlinked shard, if the sketches of these peers and the means suffice. The base is
    /// never guessed: it holds members and a state that nothing could replace.
    pub(crate) fn find_chain(&self, shard: ShardId, peers: &[&LogSketch], means: ChainMeans) -> Option<TermChain> {
        let position = self.shards.position_of(shard);
        let has_base =
            |chain: &TermChain| chain.base_of.is_some() || chain.before == self.shards.logs[position].newest_base;
        let find = |sketches: &[&LogSketch]| self.shards.find_chain(position, sketches, means).filter(has_base);
        // The journal comes last, because only peers know whether the lost entries have a copy, and what they held.
        find(peers).or_else(|| {
            let journal = self.writer.journal().sketch(position).filter(|_| means == ChainMeans::Loose)?;
            find(&[peers, &[&journal]].concat())
        })
    }

    /// Builds the log of an unlinked shard, and returns its state. If the chain begins with a peer's base, the caller
    /// must have checked that base and [`Log::room_for_base`].
    pub(crate) fn link(&mut self, shard: ShardId, chain: &TermChain, peers: &[&LogSketch]) -> RecoveredShard {
        let position = self.shards.position_of(shard);
        let has_new_base = chain.before != self.shards.logs[position].newest_base;
        let own = self.shards.logs[position].sketch();
        let journal = self.writer.journal().sketch(position).unwrap_or_default();
        let peers = &[peers, &[&journal]].concat();
        self.shards.logs[position].guesses = chain.guesses(&[peers.as_slice(), &[&own]].concat());
        self.shards.link(position, ClusterId(self.writer.head().identity.cluster), chain, peers);
        self.doubts.unlinked -= 1;
        // The hole may have held the first entries of a writer, and all batches that say so.
        if peers.iter().any(|peer| peer.has_writers) {
            self.writer.require_version(NUMBERED_LOG);
        }
        self.shards.is_restarted = false;
        self.writer.note_linked(&mut self.disk, &mut self.shards, position, has_new_base);
        self.note_lost_entries(position);
        self.keeper.update_state_room(&mut self.shards.logs[position], self.writer.head());
        self.keeper.count_soon();
        self.doubts.recovered_shard(&self.shards.logs[position])
    }

    /// Keeps the shard's guessed entries as long as they may name the members in force. Returns the last guessed entry,
    /// or 0 once no guess is open.
    pub(crate) fn review_guesses(&mut self, shard: ShardId) -> Index {
        let position = self.shards.position_of(shard);
        let log = &self.shards.logs[position];
        let first = log.first_open_guess();
        let last = first.and(log.guessed().last().map(|indexes| Index(indexes.end - 1)));
        self.update_retention(position, RetentionEvent::Guessed(first));
        self.keeper.count_soon();
        if !self.is_journaled(shard) {
            self.writer.journal_mut().cover(position, &self.shards.logs[position]);
        }
        last.unwrap_or_default()
    }

    /// Takes the shard's guessed entries after this index for entries that name no members.
    pub(crate) fn settle_guesses(&mut self, shard: ShardId, after: Index) {
        let position = self.shards.position_of(shard);
        self.shards.logs[position].guesses.retain(|run| run.first <= after.0);
    }

    /// Starts the repair of the shard's lost extents.
    pub(in crate::log) fn note_lost_entries(&mut self, position: usize) {
        let log = &self.shards.logs[position];
        let lost: Vec<_> = log.disk_extents.iter().filter(|extent| extent.is_lost()).collect();
        for extent in lost {
            self.reader.damaged_mut().add_lost(position, log, extent);
        }
    }

    /// Ends the doubt of a shard that has everything again which it may have lost. The caller must have checked
    /// [`Log::room_for_vote`].
    pub(crate) fn end_doubt(&mut self, shard: ShardId) {
        let position = self.shards.position_of(shard);
        self.doubts.in_doubt -= usize::from(core::mem::take(&mut self.shards.logs[position].is_in_doubt));
        self.writer.journal_mut().cover(position, &self.shards.logs[position]);
        self.writer.append_vote_again(&mut self.disk, &mut self.shards, position, Priority::High);
    }

    /// Writes the doubt of all shards down, because the next write destroys the reason for it.
    pub(in crate::log) fn note_doubts(&mut self) {
        for position in 0..self.shards.logs.len() {
            self.writer.append_vote_again(&mut self.disk, &mut self.shards, position, Priority::High);
        }
    }
}
