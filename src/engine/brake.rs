//! Slows a leading engine down, so that a spare engine could take over within a set time.
//!
//! Each spare reports its last record, and its time for one record. The leader counts the records that it has submitted
//! since. Their product is the time that the spare would need. From half of the set time on, the leader leaves an
//! interval between its records, which grows steadily. The leader has the spare's rate at three quarters of the set
//! time, and half of that rate from the set time on. The spare that allows the shortest interval decides.
//!
//! The same allowance keeps the interval that [the log](super::filling) asks for.

use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use std::collections::BTreeMap;

use super::ledger::Ledger;
use super::options::LeadershipOptions;
use super::submits::SubmitMark;
use crate::types::{NodeId, NodeSet, Time};
use crate::wire::engine::EngineProgress;

/// A spare slows nobody if the leader was this many times faster when the spare fell behind.
const SLOWNESS_MAX: u64 = 10;

/// The most marks. Their older half is thinned out then.
const MARKS_MAX: usize = 1024;

const UNLIMITED: u64 = u64::MAX;

/// The number of records that the engine's threads may submit now.
#[derive(Debug)]
pub(crate) struct SubmitAllowance(AtomicU64);

#[derive(Debug, Default)]
pub(super) struct SubmitBrake {
    marks: Vec<SubmitMark>,
    /// For each spare that has fallen behind, the leader's least mean time for a record of that spare's backlog.
    unbraked_ns: BTreeMap<NodeId, u64>,
    slow_spares: NodeSet,
    /// The least time between two records for the spares' sake, or 0.
    interval_ns: u64,
    /// Whether the spares or the log ask for an interval.
    has_interval: bool,
    review_at: Time,
    /// The allowance has got the records for the time up to here.
    refilled_to: Time,
    /// Submits count as delayed until this time.
    delays_until: Time,
}

impl Default for SubmitAllowance {
    fn default() -> SubmitAllowance {
        SubmitAllowance(AtomicU64::new(UNLIMITED))
    }
}

impl SubmitAllowance {
    /// Returns whether one more record may be submitted now. Writes nothing while the brake is off.
    #[inline]
    pub(crate) fn take(&self) -> bool {
        self.0.load(Ordering::Relaxed) == UNLIMITED || self.take_limited()
    }

    #[cold]
    fn take_limited(&self) -> bool {
        self.change(|left| if left == UNLIMITED { left } else { left.saturating_sub(1) }) > 0
    }

    /// Changes the allowance, and returns its former value.
    fn change(&self, change: impl Fn(u64) -> u64) -> u64 {
        let changed = |left| Some(change(left)).filter(|next| *next != left);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, changed).unwrap_or_else(|left| left)
    }
}

impl SubmitBrake {
    pub(super) fn new() -> SubmitBrake {
        SubmitBrake { marks: Vec::with_capacity(MARKS_MAX), ..SubmitBrake::default() }
    }

    /// The spares that are too slow to wait for.
    pub(super) fn slow_spares(&self) -> NodeSet {
        self.slow_spares
    }

    /// Whether the engine has used up its allowance a moment ago.
    pub(super) fn is_braking(&self, now: Time) -> bool {
        self.has_interval && now < self.delays_until
    }

    /// Adjusts the allowance. `submitted` is `None` outside of a tenure. Call it at least once in a tick.
    pub(super) fn step(
        &mut self,
        submitted: Option<SubmitMark>,
        log_interval_ns: u64,
        options: &LeadershipOptions,
        ledger: &Ledger,
        allowance: &SubmitAllowance,
    ) {
        let Some(mark) = submitted else {
            self.has_interval = false;
            self.marks.clear();
            self.unbraked_ns.clear();
            self.slow_spares = NodeSet::default();
            self.interval_ns = 0;
            allowance.change(|_| UNLIMITED);
            return;
        };
        if let Some(within) = options.spare_within.filter(|_| mark.at >= self.review_at) {
            self.review_at = mark.at.plus(options.long_pause());
            self.add_mark(mark);
            self.review(mark, within, ledger);
        }
        self.refill(mark.at, self.interval_ns.max(log_interval_ns), options, allowance);
    }

    fn add_mark(&mut self, mark: SubmitMark) {
        if self.marks.len() == MARKS_MAX {
            let mut keeps = (0..MARKS_MAX).map(|at| at >= MARKS_MAX / 2 || at % 2 == 0);
            self.marks.retain(|_| keeps.next() == Some(true));
        }
        if self.marks.last().is_none_or(|earlier| earlier.records < mark.records) {
            self.marks.push(mark);
        }
    }

    fn review(&mut self, present: SubmitMark, within: Duration, ledger: &Ledger) {
        self.slow_spares = NodeSet::default();
        self.unbraked_ns.retain(|node, _| ledger.spares.iter().any(|(spare, _)| spare == *node));
        let intervals = ledger.spares.iter().filter_map(|(node, progress)| match progress.record_ns {
            0 => ledger.engines.eligible.contains(node).then_some(0),
            _ => self.interval_for(node, progress, present, within),
        });
        self.interval_ns = intervals.min().unwrap_or(0);
    }

    /// Returns the time between two records that keeps a spare near. `None` if the spare is too slow.
    fn interval_for(
        &mut self,
        node: NodeId,
        spare: EngineProgress,
        present: SubmitMark,
        within: Duration,
    ) -> Option<u64> {
        let next = self.marks.partition_point(|mark| mark.last <= spare.stamp());
        let oldest = self.marks.get(next).unwrap_or(&present);
        let backlog = present.records.saturating_sub(oldest.records);
        let record_ns = u64::from(spare.record_ns);
        let share = backlog as f64 * record_ns as f64 / within.as_nanos() as f64;
        if share <= 0.5 {
            self.unbraked_ns.remove(&node);
            return Some(0);
        }
        let unbraked_ns = self.unbraked_ns.entry(node).or_insert(u64::MAX);
        *unbraked_ns = (present.at.since(oldest.at).as_nanos() as u64 / backlog).min(*unbraked_ns);
        if record_ns > SLOWNESS_MAX.saturating_mul(*unbraked_ns) {
            self.slow_spares.insert(node);
            return None;
        }
        Some((record_ns as f64 * (4.0 * share.min(1.0) - 2.0)) as u64)
    }

    fn refill(&mut self, now: Time, interval_ns: u64, options: &LeadershipOptions, allowance: &SubmitAllowance) {
        self.has_interval = interval_ns > 0;
        let Some(due) = (now.since(self.refilled_to).as_nanos() as u64).checked_div(interval_ns) else {
            self.refilled_to = now;
            allowance.change(|_| UNLIMITED);
            return;
        };
        self.refilled_to = self.refilled_to.plus(Duration::from_nanos(due * interval_ns));
        let most = (options.long_pause().as_nanos() as u64).div_ceil(interval_ns);
        if allowance.change(|left| left.saturating_add(due).min(most)) == 0 {
            self.delays_until = now.plus(options.patience);
        }
    }
}
