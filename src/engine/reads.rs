//! Confirms reads: finds out when the tables hold every record that was safe at the time of a call.
//!
//! A *round* requests a read index of stream 0. No record is safe beyond the committed position of stream 0, in any
//! epoch. So the round is confirmed when the applier has read stream 0 up to the index, and has applied all records up
//! to the position that it found there. A leader takes the same steps as a follower, because a follower may have
//! applied, and shown to a reader, a record that the leader has yet to apply.
//!
//! A caller waits for a round that begins after its call. A confirmed round also confirms all earlier rounds.
//!
//! In a full log, stream 0 may stay ahead of a stream whose next record has no room. A *detour* is a round that
//! requests the read index of this *hindmost* stream. No record is safe beyond any stream, so the detour is confirmed
//! if the stream still holds the applier back after that index.

use core::time::Duration;
use std::collections::VecDeque;

use super::port::CLAIM;
use crate::types::{Index, ShardId, Stamp, Time};

/// The most rounds that wait for their index at once. Later callers share the next round.
const ASKING_MAX: usize = 4;

/// The most rounds that wait for the applier.
const ROUNDS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RoundStage {
    Asking,
    /// The applier must read stream 0 up to this entry.
    Reading(Index),
    /// The applier must apply the records up to this stamp.
    Applying(Stamp),
}

#[derive(Clone, Copy, Debug)]
struct ReadDetour {
    round: u64,
    stream: ShardId,
    index: Option<Index>,
}

/// The progress of the applier.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadProgress {
    /// The last entry of stream 0 that was read, and the stream's position after that entry.
    pub(crate) read: Index,
    pub(crate) position: Stamp,
    pub(crate) applied: Stamp,
}

/// The rounds of a takeover. They are numbered from 1.
#[derive(Debug, Default)]
pub(crate) struct ReadRounds {
    /// The unconfirmed rounds, ascending by number.
    rounds: VecDeque<(u64, RoundStage)>,
    begun: u64,
    wanted: u64,
    confirmed: u64,
    last_index: Option<Index>,
    detour: Option<ReadDetour>,
    /// No detour begins before this time.
    next_detour: Time,
    has_readers: bool,
}

impl ReadRounds {
    /// Requests a round for a read of the program. Returns its number.
    pub(crate) fn request_for_reader(&mut self) -> u64 {
        self.has_readers = true;
        self.request()
    }

    /// Whether the program has ever begun a read. Nothing tells when a read ends, so it may still look at the tables.
    pub(crate) fn has_readers(&self) -> bool {
        self.has_readers
    }

    /// Requests a round that has not begun. Returns its number.
    pub(crate) fn request(&mut self) -> u64 {
        self.wanted = self.begun + 1;
        self.wanted
    }

    /// Whether [`ReadRounds::request`] may have returned this number.
    #[cfg(feature = "client")]
    pub(crate) fn was_requested(&self, round: u64) -> bool {
        (1..=self.wanted).contains(&round)
    }

    /// The number of the last requested round.
    #[cfg(feature = "client")]
    pub(crate) fn wanted(&self) -> u64 {
        self.wanted
    }

    /// The number of the last confirmed round.
    pub(crate) fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// The highest read index of any round.
    pub(crate) fn last_index(&self) -> Option<Index> {
        self.last_index
    }

    /// Begins a round if a caller needs one, and returns its number.
    pub(crate) fn begin(&mut self) -> Option<u64> {
        let newest = self.rounds.back().map_or(self.confirmed, |(number, _)| *number);
        let asking = self.rounds.iter().filter(|(_, stage)| *stage == RoundStage::Asking).count();
        if newest >= self.wanted || asking == ASKING_MAX || self.rounds.len() == ROUNDS_MAX {
            return None;
        }
        self.begun += 1;
        self.rounds.push_back((self.begun, RoundStage::Asking));
        Some(self.begun)
    }

    /// Begins a detour if a caller waits, and a stream has held the applier back for `pause`. Returns the stream and
    /// the number of the round.
    pub(crate) fn begin_detour(
        &mut self,
        now: Time,
        pause: Duration,
        hindmost: Option<ShardId>,
    ) -> Option<(ShardId, u64)> {
        if hindmost.is_some() && (now < self.next_detour || self.detour.is_some() || self.wanted <= self.confirmed) {
            return None;
        }
        self.next_detour = now.plus(pause);
        let stream = hindmost?;
        self.begun += 1;
        self.detour = Some(ReadDetour { round: self.begun, stream, index: None });
        Some((stream, self.begun))
    }

    /// Ends the detour once the applier has read up to its index. `read` has the last entry of each stream.
    pub(crate) fn advance_detour(&mut self, hindmost: Option<ShardId>, read: &[Index]) {
        let ended = self.detour.take_if(|it| it.index.is_some() && it.index <= read.get(it.stream.0 as usize).copied());
        if let Some(detour) = ended.filter(|detour| hindmost == Some(detour.stream)) {
            self.confirmed = self.confirmed.max(detour.round);
            self.rounds.retain(|(number, _)| *number > self.confirmed);
            self.next_detour = Time(0);
        }
    }

    /// Handles the read index of a round. Without an index the round has failed.
    pub(crate) fn on_index(&mut self, round: u64, index: Option<Index>) {
        if let Some(detour) = self.detour.filter(|detour| detour.round == round) {
            self.detour = index.is_some().then_some(ReadDetour { index, ..detour });
        }
        let Some(at) = self.rounds.iter().position(|known| *known == (round, RoundStage::Asking)) else { return };
        self.last_index = self.last_index.max(index);
        match index {
            Some(index) => self.rounds[at].1 = RoundStage::Reading(index),
            None => drop(self.rounds.remove(at)),
        }
    }

    /// Fails the rounds that the ended node has not answered.
    pub(crate) fn on_detached(&mut self) {
        self.detour = None;
        self.rounds.retain(|(_, stage)| *stage != RoundStage::Asking);
    }

    /// Confirms the rounds that the applier has satisfied.
    pub(crate) fn advance(&mut self, progress: ReadProgress) {
        let ReadProgress { read, position, applied } = progress;
        // The other streams do not follow a claim, and it is no record.
        let needed = if position.timestamp <= CLAIM { Stamp::epoch_start(position.epoch) } else { position };
        for (number, stage) in &mut self.rounds {
            if matches!(*stage, RoundStage::Reading(index) if index <= read) {
                *stage = RoundStage::Applying(needed);
            }
            if matches!(*stage, RoundStage::Applying(stamp) if stamp <= applied) {
                self.confirmed = *number;
            }
        }
        self.rounds.retain(|(number, _)| *number > self.confirmed);
    }
}
