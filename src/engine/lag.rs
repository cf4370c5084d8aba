//! Measures how far an engine lags, for how long it has lagged, and how fast it applies records meanwhile.

use core::time::Duration;

use super::ledger::{ApplierTask, Ledger};
use super::options::LeadershipOptions;
use crate::types::{Stamp, Time};

/// The time after which a leader yields doubles at most this many times.
const DOUBLINGS_MAX: u32 = 5;

/// The time after which an engine forgets that it has yielded.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

/// The longest time over which the speed is measured if records are applied, in long pauses.
const WINDOW_PAUSES: u32 = 5;

/// The applier, as one step of the leadership thread finds it.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApplierSample {
    pub(super) now: Time,
    /// The time since the last step in which the leadership thread itself has run.
    pub(super) passed: Duration,
    /// For how long one callback has been running.
    pub(super) stalled_for: Duration,
    /// The number of records that the engine has got in this process.
    pub(super) records: u64,
}

#[derive(Debug, Default)]
pub(super) struct LagWatch {
    /// A safe stamp that the engine has yet to apply, and when it became known.
    goal: Option<(Stamp, Time)>,
    has_caught_up: bool,
    /// The last time at which the engine has lagged, unless it has kept up since.
    lagged_at: Option<Time>,
    /// For how long the leading engine has not kept up.
    lagged_for: Duration,
    is_crawling: bool,
    /// The number of tenures that have ended while the engine was crawling, and the end of the last.
    yields: u32,
    yielded_at: Time,
    speed: ApplySpeed,
}

/// The time that an engine needs for a record while records wait for it.
#[derive(Debug, Default)]
struct ApplySpeed {
    /// The last safe stamp, and the count of records, at the last step.
    safe: Stamp,
    records: u64,
    window_began: Time,
    window_records: u64,
    busy_for: Duration,
    /// The results of the last two windows. The better result counts, so a single pause changes nothing.
    record_ns: [u32; 2],
}

impl LagWatch {
    pub(super) fn on_detached(&mut self) {
        self.goal = None;
        self.has_caught_up = false;
    }

    /// Whether the engine needs at most its patience to apply a safe record.
    pub(super) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// Whether the engine has lagged a moment ago.
    pub(super) fn has_lagged(&self) -> bool {
        self.lagged_at.is_some()
    }

    /// Whether the engine leads, and has lagged for so long that it should yield.
    pub(super) fn is_crawling(&self) -> bool {
        self.is_crawling
    }

    /// The time for one record in nanoseconds. It is at least 1, and too low for an engine that keeps up.
    pub(super) fn record_ns(&self) -> u32 {
        self.speed.record_ns[0].min(self.speed.record_ns[1]).max(1)
    }

    pub(super) fn measure(&mut self, sample: ApplierSample, options: &LeadershipOptions, ledger: &Ledger) {
        // The node's own watermark does not tell that one of its lanes lags.
        let safe = ledger.watermark.max(ledger.spares.leader.stamp());
        let (goal, since) = *self.goal.get_or_insert((safe, sample.now));
        let is_late = sample.now.since(since) > options.patience;
        if ledger.applied() >= Some(goal.min(safe)) {
            self.has_caught_up = !is_late || ledger.applied() >= Some(safe);
            self.goal = None;
        } else if is_late {
            self.has_caught_up = false;
        }
        self.watch_crawl(sample, is_late, options, ledger);
        self.speed.measure(sample, safe, options, ledger);
    }

    fn watch_crawl(&mut self, sample: ApplierSample, is_late: bool, options: &LeadershipOptions, ledger: &Ledger) {
        let now = sample.now;
        // The applier may have begun with a record that the ledger's watermark does not cover yet.
        let is_late = is_late || ledger.task == ApplierTask::Applying && sample.stalled_for > options.patience;
        if is_late {
            self.lagged_at = Some(now);
        }
        // An engine whose clients wait for it catches up after each record, and is late again a patience later.
        self.lagged_at.take_if(|at| now.since(*at) > 2 * options.patience);
        if self.is_crawling && ledger.granted.is_none() {
            // The lag may come from the work of leading. The lead must not go round at a fixed rate then.
            self.yields = DOUBLINGS_MAX.min(self.yields + 1);
            self.yielded_at = now;
        } else if now.since(self.yielded_at) > FORGOTTEN_AFTER {
            self.yields = 0;
        }
        let Some(limit) = options.yield_after else { return };
        if ledger.granted.is_none() || self.lagged_at.is_none() || ledger.task != ApplierTask::Applying {
            self.lagged_for = Duration::ZERO;
            self.is_crawling = false;
        } else if sample.stalled_for < limit / 2 {
            // Only the timeout limits a single callback.
            self.lagged_for += sample.passed;
            self.is_crawling |= is_late && self.lagged_for >= limit.saturating_mul(1 << self.yields);
        }
    }
}

impl ApplySpeed {
    fn measure(&mut self, sample: ApplierSample, safe: Stamp, options: &LeadershipOptions, ledger: &Ledger) {
        let was_safe = core::mem::replace(&mut self.safe, safe);
        if ledger.task == ApplierTask::Applying && ledger.applied().is_some_and(|applied| applied < was_safe) {
            self.busy_for += sample.passed;
        }
        let records = sample.records.saturating_sub(core::mem::replace(&mut self.records, sample.records));
        self.window_records += records;
        let window = (WINDOW_PAUSES * options.long_pause()).min(options.patience / 4);
        if records > 0 && sample.now.since(self.window_began) >= window {
            let busy_ns = core::mem::take(&mut self.busy_for).as_nanos();
            let record_ns = busy_ns / u128::from(core::mem::take(&mut self.window_records));
            self.record_ns = [self.record_ns[1], record_ns.try_into().unwrap_or(u32::MAX)];
            self.window_began = sample.now;
        }
    }
}
