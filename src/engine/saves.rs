//! Decides when an engine saves a checkpoint.
//!
//! A checkpoint is *needed* if the log fills up, if the node has lost a checkpoint, or if the last attempt has failed.
//! It is *requested* if the program or an operator has asked for it. Only a needed checkpoint waits for the engine's
//! [turn](super::turns). An engine that makes [marks](super::marks) needs none for its log, but peers request them.
//!
//! A log that drops its oldest records *invites* a checkpoint, and keeps the records after it. Such an engine need not
//! be able to save, so the failure of an invited checkpoint is no problem.

use core::time::Duration;

use super::filling::WORTH_PERMILLE;
use super::ledger::Ledger;
use super::marks::{MarkSchedule, is_source};
use super::options::LeadershipOptions;
use super::proof::{Clearance, SaveWish, TrialTurns};
use super::turns::SaveTurns;
use crate::limits::CHECKPOINT_OVERDUE_PERMILLE;
use crate::types::{Index, NodeId, Time};
use crate::wire::client::SaveProblem;
use crate::wire::engine::ProofStage;

/// The pause after a checkpoint, in looks at the use of the log. The node needs time to notice the checkpoint, and the
/// takeover needs time to see the space that it has freed. A log that grows fast ends the pause early.
pub(crate) const CHECKPOINT_PAUSES: u32 = 4;

/// The pause doubles with each failure in a row, at most this many times.
pub(crate) const PAUSE_DOUBLINGS_MAX: u32 = 4;

/// The longest wait of a checkpoint for a comparison of the tables, in pauses after a checkpoint.
pub(crate) const COMPARISON_PAUSES: u32 = 25;

/// The use of a log beyond which it has only the part that leaders leave to followers, in thousandths.
const FULL_PERMILLE: u16 = 875;

/// The time in which a peer finds a new checkpoint, in pauses after a checkpoint.
const PEER_PAUSES: u32 = 15;

/// The way in which an attempt to save has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SaveEnd {
    Saved,
    /// The node has discarded the checkpoint, because it has a checkpoint that covers more.
    Overtaken,
    /// The engine has answered "not now".
    Postponed,
    Failed(SaveProblem),
}

/// The times of an engine's checkpoints.
#[derive(Debug)]
pub(crate) struct SaveSchedule {
    node: NodeId,
    pause: Duration,
    turns: SaveTurns,
    trials: TrialTurns,
    pub(crate) marks: MarkSchedule,
    /// The entries that the last checkpoint covers. Empty if that checkpoint has failed or is lost.
    saved: Vec<Index>,
    /// Whether the node lacked a checkpoint at the last look.
    was_lost: bool,
    /// Whether the program has requested the last checkpoint.
    was_wanted: bool,
    /// Whether the due checkpoint has no reason but an invitation.
    pub(crate) is_invited: bool,
    /// Whether an invitation has shown that the engine has no `save`.
    pub(crate) declines: bool,
    doublings: u32,
    begun_at: Time,
    next_at: Time,
    /// The log's written part when the last attempt began, unless that attempt has saved nothing.
    begun_with_permille: Option<u64>,
    /// No checkpoint for a peer begins before this time, because that peer may not have found the last one yet.
    next_for_peer: Time,
}

/// Returns the operator's request that the tables satisfy now, unless it has its answer.
fn open_request(ledger: &Ledger) -> Option<u32> {
    let advice = &ledger.advice;
    (advice.request > ledger.save_report.answered && ledger.applied() >= Some(advice.through()))
        .then_some(advice.request)
}

/// Whether the engine has tables that have not diverged, and that no operator replaces.
pub(super) fn has_usable_tables(ledger: &Ledger) -> bool {
    ledger.applied().is_some() && !ledger.audit.has_diverged() && ledger.open_resync().is_none()
}

/// Whether a full log keeps the engine from the stamp at which the others compare their tables.
fn is_held_back(node: NodeId, ledger: &Ledger) -> bool {
    ledger.log_used_permille >= FULL_PERMILLE
        && ledger.engines.behind.contains(node)
        && ledger.audit.due.is_some_and(|stamp| ledger.watermark < stamp)
}

impl SaveSchedule {
    pub(crate) fn new(options: &LeadershipOptions) -> SaveSchedule {
        SaveSchedule {
            node: options.node,
            pause: CHECKPOINT_PAUSES * options.long_pause(),
            turns: SaveTurns::new(options),
            trials: TrialTurns::new(options),
            marks: MarkSchedule::new(options),
            saved: Vec::new(),
            was_lost: false,
            was_wanted: false,
            is_invited: false,
            declines: false,
            doublings: 0,
            begun_at: Time(0),
            next_at: Time(0),
            begun_with_permille: None,
            next_for_peer: Time(0),
        }
    }

    /// Returns the attempt that must begin now. Call it repeatedly while no attempt runs.
    pub(super) fn clear(&mut self, now: Time, ledger: &mut Ledger) -> Clearance {
        let written_permille = ledger.log_growth.written_permille;
        if self.begun_with_permille.is_some_and(|begun| written_permille >= begun + u64::from(WORTH_PERMILLE)) {
            self.next_at = self.next_at.min(now);
        }
        let is_requested = ledger.wants_checkpoint || open_request(ledger).is_some();
        let wish = SaveWish {
            is_wanted: self.is_wanted(now, ledger),
            is_urgent: is_requested || ledger.log_used_permille >= CHECKPOINT_OVERDUE_PERMILLE,
            is_possible: now >= self.next_at && has_usable_tables(ledger) && !ledger.is_stopping,
        };
        let clearance = self.trials.clear(now, wish, ledger);
        if matches!(clearance, Clearance::Wait | Clearance::Refuse) {
            ledger.audit.before_save = None;
            return clearance;
        }
        let is_held_back = is_held_back(self.node, ledger);
        if !ledger.audit.clears_save(now, COMPARISON_PAUSES * self.pause, is_held_back) {
            return Clearance::Wait;
        }
        clearance
    }

    fn is_wanted(&mut self, now: Time, ledger: &mut Ledger) -> bool {
        let is_lost = ledger.advice.is_lost();
        if !core::mem::replace(&mut self.was_lost, is_lost) && is_lost {
            self.saved.clear();
        }
        let lacks_room =
            is_lost || !ledger.advice.is_inviting() && ledger.log_growth.lacks_room(ledger.log_used_permille);
        let is_lacking = lacks_room && ledger.read != self.saved && !self.marks.makes_room(ledger);
        let is_asked = now >= self.next_for_peer && is_source(self.node, ledger);
        let request = open_request(ledger);
        let is_requested = ledger.wants_checkpoint || ledger.audit.owes_checkpoint || request.is_some() || is_asked;
        let has_reason = is_requested || is_lacking || ledger.save_report.problem.is_some();
        let is_paused = now < self.next_at && request.is_none_or(|request| request <= ledger.begun_request);
        let has_records = ledger.applied().is_some_and(|applied| applied.timestamp.0 > 0) && ledger.read != self.saved;
        self.is_invited = !has_reason && ledger.advice.is_inviting() && has_records && !self.declines;
        if !has_reason && !self.is_invited || is_paused || !has_usable_tables(ledger) {
            self.turns.leave(ledger);
            return false;
        }
        if is_requested || self.is_invited || !ledger.has_blocking_save || self.turns.is_own_turn(now, ledger) {
            return true;
        }
        // Commits must not wait for an attempt that would only show whether a problem has passed.
        if !is_lacking && ledger.is_home(self.node) {
            ledger.save_report.problem = None;
        }
        false
    }

    /// Notes that an attempt begins, with the records that the engine has applied.
    pub(super) fn begin(&mut self, now: Time, ledger: &mut Ledger) {
        self.turns.leave(ledger);
        self.saved.clone_from(&ledger.read);
        self.was_wanted = core::mem::take(&mut ledger.wants_checkpoint);
        self.was_wanted |= core::mem::take(&mut ledger.audit.owes_checkpoint);
        self.begun_at = now;
        self.begun_with_permille = Some(ledger.log_growth.written_permille);
        ledger.audit.before_save = None;
        ledger.begun_request = open_request(ledger).unwrap_or(0);
    }

    /// Notes the end of the attempt.
    pub(crate) fn end(&mut self, now: Time, end: SaveEnd, ledger: &mut Ledger) {
        if ledger.proof.stage == ProofStage::Trying {
            ledger.proof.stage = ProofStage::Able;
        }
        let report = &mut ledger.save_report;
        let mut pause = self.pause;
        match end {
            SaveEnd::Saved | SaveEnd::Overtaken => {
                report.problem = None;
                self.doublings = 0;
                ledger.save_took = Some(now.since(self.begun_at));
            }
            SaveEnd::Postponed => self.saved.clear(),
            SaveEnd::Failed(problem) => {
                report.problem = (!self.is_invited).then_some(problem);
                self.saved.clear();
                self.doublings = PAUSE_DOUBLINGS_MAX.min(self.doublings + 1);
                // An engine whose attempts fail late still gets half of its time for records.
                pause = (pause * (1 << self.doublings)).max(now.since(self.begun_at));
            }
        }
        if matches!(end, SaveEnd::Saved | SaveEnd::Failed(_)) && ledger.begun_request > report.answered {
            report.answered = ledger.begun_request;
            report.answer = report.problem;
        }
        ledger.saves = matches!(end, SaveEnd::Saved | SaveEnd::Overtaken);
        ledger.wants_checkpoint |= self.was_wanted && !ledger.saves;
        self.next_at = now.plus(pause);
        self.begun_with_permille.take_if(|_| !ledger.saves);
        if ledger.saves {
            self.next_for_peer = now.plus((PEER_PAUSES * self.pause).max(now.since(self.begun_at)));
        }
    }
}
