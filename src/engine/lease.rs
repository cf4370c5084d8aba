//! The engine's lease at its node: the note that says how far the engine is, and the watch on both ends.
//!
//! Time in which the leadership thread itself did not run counts neither against the engine nor against the node.

use core::time::Duration;

use super::leadership::LeadershipOptions;
use super::ledger::{ApplierTask, Ledger};
use crate::types::{Stamp, Time};
use crate::wire::client::LeaseRequest;
use crate::wire::engine::{EngineNote, EngineState};

/// The most renewals without an answer.
const UNANSWERED_MAX: u32 = 8;

/// The limit for `start_leading` doubles at most this many times.
const DOUBLINGS_MAX: u32 = 10;

/// The state of a lease, as the takeover sees it.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    stepped_at: Time,
    /// The applier's count of steps, and for how long it has not changed.
    steps: u64,
    stalled_for: Duration,
    is_hung: bool,
    /// Whether `start_leading` was running when the engine began to hang.
    hangs_at_start: bool,
    /// The number of tenures in a row in which `start_leading` has hung.
    slow_starts: u32,
    /// For how long the node has owed a reply.
    silent_for: Duration,
    /// A watermark that the engine has yet to apply, and when the node reported it.
    goal: Option<(Stamp, Time)>,
    has_caught_up: bool,
    sent: Option<EngineNote>,
    unanswered: u32,
    renew_at: Time,
}

impl Lease {
    pub(crate) fn new(now: Time) -> Lease {
        Lease { stepped_at: now, ..Lease::default() }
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
        self.goal = None;
        self.has_caught_up = false;
    }

    /// Whether a callback has made no progress for the timeout.
    pub(crate) fn is_hung(&self) -> bool {
        self.is_hung
    }

    /// For how long the node has owed a reply.
    pub(crate) fn silence(&self) -> Duration {
        self.silent_for
    }

    /// Watches the applier and the node. `steps` is the applier's count of steps.
    pub(crate) fn watch(&mut self, now: Time, options: &LeadershipOptions, ledger: &Ledger, steps: u64, is_owed: bool) {
        let passed = now.since(self.stepped_at).min(options.long_pause());
        self.stepped_at = now;
        self.silent_for = if is_owed { self.silent_for + passed } else { Duration::ZERO };
        let has_moved = core::mem::replace(&mut self.steps, steps) != steps;
        let is_watched = matches!(ledger.task, ApplierTask::Applying | ApplierTask::Starting);
        self.stalled_for = if is_watched && !has_moved { self.stalled_for + passed } else { Duration::ZERO };
        // If every engine needs longer than the timeout to start leading, one of them must still succeed.
        let is_starting = ledger.task == ApplierTask::Starting;
        let factor = if is_starting { 1 << self.slow_starts.min(DOUBLINGS_MAX) } else { 1 };
        self.is_hung = self.stalled_for >= options.timeout.saturating_mul(factor);
        if self.is_hung {
            self.hangs_at_start = is_starting;
        } else if core::mem::take(&mut self.hangs_at_start) {
            self.slow_starts += 1;
        }
    }

    /// Compares the engine with the node's watermark. It has caught up if it needs at most `patience` to reach it.
    pub(crate) fn measure_lag(&mut self, now: Time, patience: Duration, ledger: &Ledger) {
        let (goal, since) = *self.goal.get_or_insert((ledger.watermark, now));
        if ledger.applied >= Some(ledger.watermark) {
            self.has_caught_up = true;
            self.goal = None;
        } else if ledger.applied >= Some(goal) {
            self.has_caught_up = now.since(since) <= patience;
            self.goal = None;
        } else if now.since(since) > patience {
            self.has_caught_up = false;
        }
    }

    /// Returns the engine's state. `has_tenure`: its records may still commit.
    pub(crate) fn state(&self, ledger: &Ledger, has_tenure: bool) -> EngineState {
        if ledger.applied.is_none() || ledger.task == ApplierTask::Loading {
            EngineState::Loading
        } else if self.is_hung {
            EngineState::Behind
        } else if has_tenure {
            EngineState::Leading
        } else if self.has_caught_up {
            EngineState::Ready
        } else {
            EngineState::Behind
        }
    }

    /// Returns a renewal if the note has changed, or the last renewal is old.
    pub(crate) fn renew(&mut self, now: Time, options: &LeadershipOptions, note: EngineNote) -> Option<LeaseRequest> {
        if (self.sent == Some(note) && now < self.renew_at) || self.unanswered == UNANSWERED_MAX {
            return None;
        }
        self.sent = Some(note);
        self.unanswered += 1;
        self.renew_at = now.plus(options.long_pause().min(options.timeout / 4));
        Some(LeaseRequest { note, timeout: options.timeout, patience: options.patience, is_lifeline: false })
    }
}
