//! Decides when the open bundle leaves. No rule involves a clock.
//!
//! - While only a few bundles are in flight, a transaction leaves at once. Later transactions wait for a commit, or
//!   until their bundle is full. Under a heavy load, they already wait behind one bundle.
//! - Clients that wait for their answers return in a burst after each commit. The first transactions of the burst
//!   would leave alone, and all others would wait for a whole commit. So a bundle also leaves when as many transactions
//!   are uncommitted as at the busiest of the last commits: no further transaction is expected then.
//! - After a commit of many transactions, as many are expected in a burst. Its first submit wakes the sealer instead of
//!   sending. The bundle leaves with the burst's last transaction, or when the sealer runs, whichever is first.

use crate::types::Timestamp;

/// The number of commits in each of the two periods for which a peak counts.
const COMMITS_PER_PERIOD: u32 = 8;

/// The fewest transactions in a commit after which a burst is expected.
const BURST_MIN: u64 = 4;

/// From this many uncommitted transactions on, none leaves alone beside another bundle. That write would delay more
/// transactions than it helps.
const CROWD_MIN: u64 = 32;

/// The limits of a [`BundlePace`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct PaceOptions {
    /// With fewer bundles in flight, a transaction of a light load leaves at once. At least 1.
    pub(crate) few: usize,
    /// With as many bundles in flight, only a full bundle leaves.
    pub(crate) many: usize,
}

/// The recent load of a tenure.
#[derive(Debug)]
pub(super) struct BundlePace {
    options: PaceOptions,
    /// The timestamp of the last committed transaction.
    committed: Timestamp,
    /// The most uncommitted transactions at a commit, in this period and in the last period.
    peak: u64,
    earlier_peak: u64,
    commits: u32,
    /// The timestamp with which the expected burst ends, until that burst begins.
    burst_end: Option<Timestamp>,
}

impl BundlePace {
    /// Begins a tenure whose transactions follow this timestamp.
    pub(super) fn new(options: PaceOptions, committed: Timestamp) -> BundlePace {
        assert!(options.few > 0, "a lone transaction leaves at once");
        BundlePace { options, committed, peak: 0, earlier_peak: 0, commits: 0, burst_end: None }
    }

    /// Notes that the transactions up to `committed` have committed, when those up to `stamped` were submitted.
    pub(super) fn on_commit(&mut self, committed: Timestamp, stamped: Timestamp) {
        if self.commits == COMMITS_PER_PERIOD {
            self.earlier_peak = core::mem::take(&mut self.peak);
            self.commits = 0;
        }
        self.commits += 1;
        self.peak = self.peak.max(stamped.0 - self.committed.0);
        let answered = committed.0 - core::mem::replace(&mut self.committed, committed).0;
        self.burst_end = (answered >= BURST_MIN).then_some(Timestamp(stamped.0 + answered));
    }

    /// Returns the end of the burst that has begun with the transactions up to `stamped`, unless it is complete.
    pub(super) fn begin_burst(&mut self, stamped: Timestamp) -> Option<Timestamp> {
        self.burst_end.take().filter(|end| *end > stamped)
    }

    /// Returns the timestamp with which the open bundle leaves, if there is such a timestamp. `sealed` is the last
    /// timestamp before that bundle.
    pub(super) fn leaves_at(&self, in_flight: usize, sealed: Timestamp) -> Option<Timestamp> {
        let peak = self.peak.max(self.earlier_peak);
        if in_flight < if peak < CROWD_MIN { self.options.few } else { 1 } {
            return Some(Timestamp(sealed.0 + 1));
        }
        let expected = Timestamp(self.committed.0 + peak);
        (in_flight < self.options.many && expected > sealed).then_some(expected)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_bundle_of_a_crowd_waits_for_the_expected_transactions() {
        for (clients, expected) in [(31, 33), (32, 64)] {
            let mut pace = BundlePace::new(PaceOptions { few: 2, many: 8 }, Timestamp(0));
            pace.on_commit(Timestamp(clients), Timestamp(clients));
            assert_eq!(pace.leaves_at(0, Timestamp(clients)), Some(Timestamp(clients + 1)));
            assert_eq!(pace.leaves_at(1, Timestamp(clients + 1)), Some(Timestamp(expected)));
        }
    }
}
