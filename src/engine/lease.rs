//! The engine's lease at its node: the note that says how far the engine is, and the watch on both ends.
//!
//! Time in which the leadership thread itself did not run counts neither against the engine nor against the node.

use core::time::Duration;

use super::applier::TakeoverState;
use super::batch::ApplyProgress;
use super::figures::FigureMeter;
use super::lag::{ApplierSample, LagWatch};
use super::ledger::{ApplierTask, Ledger};
use super::options::LeadershipOptions;
use super::port::StreamPort;
use super::stuck::SubmitWatch;
use super::submits::SubmitPath;
use crate::types::{ClusterLevel, NodeSet, Time};
use crate::wire::client::{LeaseReport, LeaseRequest, PaceReport, SaveReport};
use crate::wire::engine::{EngineCard, EngineNote, EngineProgress, EngineState};

/// The most renewals without an answer.
const UNANSWERED_MAX: u32 = 8;

/// The limit for `start_leading` doubles at most this many times.
const DOUBLINGS_MAX: u32 = 10;

/// The limit for the `save` of a leading engine, in timeouts.
pub(super) const SAVE_TIMEOUTS: u32 = 4;

/// The state of a lease, as the takeover sees it.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    stepped_at: Time,
    /// The applier's count of steps, and for how long it has not changed.
    steps: u64,
    stalled_for: Duration,
    is_hung: bool,
    submits: SubmitWatch,
    has_stuck_submit: bool,
    /// Whether `start_leading` was running when the engine began to hang.
    hangs_at_start: bool,
    /// The number of tenures in a row in which `start_leading` has hung.
    slow_starts: u32,
    /// For how long the node has owed a reply.
    silent_for: Duration,
    pub(super) lag: LagWatch,
    meter: FigureMeter,
    /// The body of the last renewal.
    pub(super) report: LeaseReport,
    sent: Option<(EngineNote, SaveReport)>,
    unanswered: u32,
    renew_at: Time,
}

impl Lease {
    pub(crate) fn new(now: Time) -> Lease {
        Lease { stepped_at: now, meter: FigureMeter::new(now), ..Lease::default() }
    }

    pub(crate) fn on_reply(&mut self) {
        self.silent_for = Duration::ZERO;
    }

    pub(crate) fn on_answer(&mut self) {
        self.unanswered = self.unanswered.saturating_sub(1);
    }

    pub(crate) fn on_detached(&mut self) {
        self.sent = None;
        self.unanswered = 0;
        self.silent_for = Duration::ZERO;
        self.lag.on_detached();
    }

    /// Whether a callback or a submit has made no progress for the timeout.
    pub(crate) fn is_hung(&self) -> bool {
        self.is_hung
    }

    /// For how long the node has owed a reply.
    pub(crate) fn silence(&self) -> Duration {
        self.silent_for
    }

    /// Watches the applier and the node. `is_owed`: the node owes a reply.
    pub(super) fn watch(
        &mut self,
        now: Time,
        options: &LeadershipOptions,
        ledger: &Ledger,
        applier: &ApplyProgress,
        is_owed: bool,
    ) -> ApplierSample {
        let steps = applier.steps();
        let passed = now.since(self.stepped_at).min(options.long_pause());
        self.stepped_at = now;
        self.silent_for = if is_owed { self.silent_for + passed } else { Duration::ZERO };
        let has_moved = core::mem::replace(&mut self.steps, steps) != steps;
        let is_watched = match ledger.task {
            ApplierTask::Applying | ApplierTask::Starting => true,
            // A long `save` harms only in the leading engine, and only a ready engine can help.
            ApplierTask::Saving => self.is_hung || ledger.granted.is_some() && has_successor(ledger),
            ApplierTask::Loading => false,
        };
        self.stalled_for = if is_watched && !has_moved { self.stalled_for + passed } else { Duration::ZERO };
        // If every engine needs longer than the timeout to start leading, one of them must still succeed.
        let is_starting = ledger.task == ApplierTask::Starting;
        let factor = match ledger.task {
            ApplierTask::Starting => 1 << self.slow_starts.min(DOUBLINGS_MAX),
            ApplierTask::Saving => SAVE_TIMEOUTS,
            ApplierTask::Applying | ApplierTask::Loading => 1,
        };
        self.is_hung = self.has_stuck_submit || self.stalled_for >= options.timeout.saturating_mul(factor);
        if self.is_hung {
            self.hangs_at_start = is_starting;
        } else if core::mem::take(&mut self.hangs_at_start) {
            self.slow_starts += 1;
        }
        ApplierSample { now, passed, stalled_for: self.stalled_for, records: applier.records() }
    }

    /// Watches the threads that submit. The next [`Lease::watch`] draws the conclusion.
    pub(super) fn watch_submits(
        &mut self,
        passed: Duration,
        options: &LeadershipOptions,
        ledger: &Ledger,
        streams: &SubmitPath<impl StreamPort>,
    ) {
        self.has_stuck_submit = self.submits.is_stuck(passed, options.timeout, ledger, streams);
    }

    /// Prepares the body of a renewal.
    pub(super) fn update_report(
        &mut self,
        now: Time,
        ledger: &Ledger,
        state: &TakeoverState<impl StreamPort>,
        slow_spares: NodeSet,
    ) {
        self.report = LeaseReport {
            pace: PaceReport { progress: self.progress(ledger, &state.progress), slow_spares },
            resync: ledger.resync_receipt,
            figures: self.meter.measure(now, ledger, &state.progress, &state.latencies),
            card: EngineCard {
                round: ledger.audit.round,
                digest: ledger.audit.own,
                address: ledger.address,
                proof: ledger.stated_stage() as u64,
                has_marked: ledger.has_marked.into(),
                is_source: ledger.can_save_for_peer().into(),
                ..EngineCard::default()
            },
            level: ClusterLevel::Own as u64,
        };
    }

    /// Returns the engine's place and speed.
    fn progress(&self, ledger: &Ledger, applier: &ApplyProgress) -> EngineProgress {
        // The leader slows down for a spare that states a speed, which would not help a spare that waits.
        let is_applying = ledger.task == ApplierTask::Applying && !self.is_hung && !ledger.awaits_repair;
        let stamp = ledger.applied().unwrap_or_default().max(applier.last_record());
        let is_counted = is_applying && ledger.applied().is_some();
        EngineProgress::new(stamp, if is_counted { self.lag.record_ns() } else { 0 })
    }

    /// Returns the engine's state. `has_tenure`: its records may still commit.
    pub(crate) fn state(&self, ledger: &Ledger, has_tenure: bool) -> EngineState {
        if ledger.applied().is_none() || ledger.task == ApplierTask::Loading {
            EngineState::Loading
        } else if self.is_hung {
            EngineState::Behind
        } else if has_tenure {
            EngineState::Leading
        } else if self.lag.has_caught_up() && !ledger.audit.has_diverged() {
            EngineState::Ready
        } else {
            EngineState::Behind
        }
    }

    /// Returns a renewal if the note has changed, or the last renewal is old.
    pub(crate) fn renew(
        &mut self,
        now: Time,
        options: &LeadershipOptions,
        note: EngineNote,
        ledger: &Ledger,
    ) -> Option<LeaseRequest> {
        let saves = ledger.save_report;
        if (self.sent == Some((note, saves)) && now < self.renew_at) || self.unanswered == UNANSWERED_MAX {
            return None;
        }
        self.sent = Some((note, saves));
        self.unanswered += 1;
        self.renew_at = now.plus(options.long_pause().min(options.timeout / 4));
        Some(LeaseRequest {
            note,
            saves,
            stream_shards: options.streams,
            timeout: options.timeout,
            patience: options.patience,
            is_lifeline: false,
        })
    }
}

/// Whether another engine could lead at once.
fn has_successor(ledger: &Ledger) -> bool {
    !ledger.engines.ready.intersection(ledger.engines.eligible).is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Epoch, NodeId};

    /// Lets a `save` run for this many seconds, with a timeout of one second. Returns whether the engine then hangs.
    fn hangs_after(seconds: u64, leads: bool, has_successor: bool) -> bool {
        let second = Duration::from_secs(1);
        let options = LeadershipOptions { timeout: second, tick: second, ..crate::engine::tests::options() };
        let mut ledger = Ledger::default();
        ledger.task = ApplierTask::Saving;
        ledger.granted = leads.then_some(Epoch(1));
        ledger.engines.eligible.insert(NodeId(2));
        if has_successor {
            ledger.engines.ready.insert(NodeId(2));
        }
        let mut lease = Lease::new(Time(0));
        for passed in 1..=seconds {
            lease.watch(Time(0).plus(Duration::from_secs(passed)), &options, &ledger, &ApplyProgress::default(), false);
            ledger.granted = ledger.granted.filter(|_| !lease.is_hung());
        }
        lease.is_hung()
    }

    #[test]
    fn engine_that_awaits_a_repair_states_no_speed() {
        let mut ledger = Ledger::default();
        ledger.task = ApplierTask::Applying;
        ledger.set_applied(Some(crate::types::Stamp::ZERO));
        let record_ns = |ledger: &Ledger| Lease::new(Time(0)).progress(ledger, &ApplyProgress::default()).record_ns;
        assert_ne!(record_ns(&ledger), 0);
        ledger.awaits_repair = true;
        assert_eq!(record_ns(&ledger), 0);
    }

    #[test]
    fn endless_save_ends_the_lead_only_beside_a_ready_engine() {
        assert!(!hangs_after(3, true, true));
        assert!(hangs_after(4, true, true));
        assert!(hangs_after(60, true, true));
        assert!(!hangs_after(60, true, false));
        assert!(!hangs_after(60, false, true));
    }
}
