//! The entries of a shard that are no records: no-ops, releases, members and parts of a stored state.
//!
//! A reader misses nothing if a log drops such entries, so it may continue behind them. An entry that is not listed
//! here counts as a record. Forgetting one is therefore safe.

use alloc::collections::VecDeque;

use crate::log::format::record::WriterState;
use crate::types::Index;

/// Maximum number of runs of a shard. Beyond that, a new run replaces the previous one: the oldest runs are dropped
/// next, and a quiet shard ends with the newest.
const RUNS_MAX: usize = 1024;

/// Length in bytes of a run in a base: its first and its last index.
pub(in crate::log) const RUN_BYTES: usize = 2 * size_of::<u64>();

/// Consecutive entries without a record.
#[derive(Clone, Copy, Debug)]
struct IndexRun {
    first: Index,
    last: Index,
}

/// Runs of entries without a record, ascending. The first run may reach into entries that the log has dropped.
#[derive(Clone, Debug, Default)]
pub(in crate::log) struct NonRecords(VecDeque<IndexRun>);

impl NonRecords {
    /// Adds the entries from `first` to `last`, if they follow all known ones.
    pub(in crate::log) fn push(&mut self, first: Index, last: Index) {
        let is_full = self.0.len() >= RUNS_MAX;
        match self.0.back_mut() {
            _ if first > last => {}
            Some(newest) if first <= newest.last => {}
            Some(newest) if first == newest.last.next() => newest.last = last,
            Some(newest) if is_full => *newest = IndexRun { first, last },
            _ => self.0.push_back(IndexRun { first, last }),
        }
    }

    /// Adds runs by their first and last entry, in any order. They may overlap known runs.
    pub(in crate::log) fn merge(&mut self, mut runs: alloc::vec::Vec<(Index, Index)>) {
        runs.extend(self.0.drain(..).map(|run| (run.first, run.last)));
        runs.sort_unstable();
        for (first, last) in runs {
            self.push(self.0.back().map_or(first, |newest| first.max(newest.last.next())), last);
        }
    }

    /// Returns the first and last entry of each run, as far as it lies from `first` to `last`.
    pub(in crate::log) fn between(&self, first: Index, last: Index) -> impl Iterator<Item = (Index, Index)> {
        self.0.iter().map(move |run| (run.first.max(first), run.last.min(last))).filter(|(first, last)| first <= last)
    }

    /// Returns the last entry up to `through` that may be a record.
    pub(in crate::log) fn last_record(&self, through: Index) -> Index {
        let run = self.0.get(self.0.partition_point(|run| run.last < through));
        run.filter(|run| run.first <= through).map_or(through, |run| run.first.previous())
    }

    pub(in crate::log) fn truncate_after(&mut self, last: Index) {
        while self.0.pop_back_if(|run| run.first > last).is_some() {}
        if let Some(newest) = self.0.back_mut() {
            newest.last = newest.last.min(last);
        }
    }

    /// Forgets the runs that end earlier than `before`, the entry after which the log now begins.
    pub(in crate::log) fn drop_through(&mut self, before: Index) {
        while self.0.pop_front_if(|run| run.last < before).is_some() {}
    }

    /// Returns the state for a base after the entry `before`. `None` if that entry may be a record.
    pub(in crate::log) fn encode(&self, before: Index) -> Option<[u8; RUN_BYTES]> {
        let last_record = self.last_record(before);
        (last_record < before).then(|| bytemuck::cast([last_record.next().0, before.0]))
    }

    /// Adds the run in the state of a base. Ignores any other state: the state of an engine's stream is longer.
    pub(in crate::log) fn adopt(&mut self, state: &[u8]) {
        let run = if WriterState::of_base(state) == WriterState::Plain { state } else { &state[..RUN_BYTES] };
        let Ok([first, last]) = bytemuck::try_pod_read_unaligned::<[u64; 2]>(run) else { return };
        if first == 0 || first > last || last > crate::limits::INDEX_MAX {
            return;
        }
        let mut adopted = IndexRun { first: Index(first), last: Index(last) };
        while let Some(run) = self.0.pop_front_if(|run| run.first <= adopted.last.next()) {
            adopted.last = adopted.last.max(run.last);
        }
        self.0.push_front(adopted);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn last_records<const N: usize>(runs: &NonRecords, through: [u64; N]) -> [u64; N] {
        through.map(|through| runs.last_record(Index(through)).0)
    }

    #[test]
    fn runs_follow_the_log() {
        let mut runs = NonRecords::default();
        for index in [1, 4, 5, 6, 9] {
            runs.push(Index(index), Index(index));
        }
        assert_eq!(last_records(&runs, [0, 1, 3, 4, 6, 7, 9, 10]), [0, 0, 3, 3, 3, 7, 8, 10]);
        runs.truncate_after(Index(5));
        assert_eq!(last_records(&runs, [5, 6, 9]), [3, 6, 9], "records may replace the truncated entries");
        runs.drop_through(Index(4));
        assert_eq!(runs.encode(Index(3)), None);

        let mut recovered = NonRecords::default();
        recovered.push(Index(5), Index(6));
        recovered.adopt(&runs.encode(Index(4)).unwrap());
        assert_eq!(last_records(&recovered, [3, 4, 6, 7]), [3, 3, 3, 7]);
    }

    #[test]
    fn oldest_and_newest_runs_survive_the_bound() {
        let mut runs = NonRecords::default();
        for index in (2..=10_000).step_by(2) {
            runs.push(Index(index), Index(index));
        }
        assert_eq!(runs.0.len(), RUNS_MAX);
        assert_eq!(last_records(&runs, [2, 9998, 10_000]), [1, 9998, 9999]);
    }
}
