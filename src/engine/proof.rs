//! Decides whether an engine may save a checkpoint before anybody has seen that it can be loaded.
//!
//! The log drops the records that a checkpoint covers, so a `save` that forgets a table loses it. A new cluster's first
//! checkpoint therefore has a *trial*: a follower halts, saves, loads the files, and compares the digests. The log
//! still has all records then, and the other engines save nothing meanwhile. Followers that have caught up offer the
//! trial, and the lowest takes it. They know each other's offers a moment late; if two try at once, only time is lost.
//!
//! If a trial hangs until the checkpoint is urgent, the next follower tries, too. Where no follower can try,
//! the checkpoints count as unchecked, unless a trial has failed before.

use core::time::Duration;

use super::ledger::Ledger;
use super::options::LeadershipOptions;
use super::turns::NOTICE_RENEWALS;
use crate::types::{NodeId, NodeSet, Time};
use crate::wire::engine::{ProofStage, ProofSurvey};

/// The longest wait of an urgent checkpoint for a follower that catches up or is on trial, in renewals of the lease.
const FOLLOWER_RENEWALS: u32 = 600;

/// An engine's knowledge of whether its checkpoints can be loaded.
#[derive(Debug, Default)]
pub(crate) struct SaveProof {
    pub(crate) stage: ProofStage,
    /// `None` while the node has not answered.
    pub(super) survey: Option<ProofSurvey>,
    /// Whether a load has given another digest, and nothing shows a mend since. The node's disk keeps this for the
    /// status, and for later processes.
    pub(crate) has_seen_difference: bool,
    /// Whether a trial has failed beside this process. It has the same `save` then, whatever a later trial shows.
    has_witnessed_failure: bool,
}

/// The answer to the question whether a checkpoint may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Clearance {
    Wait,
    Save,
    /// The engine saves, and loads the files before they count.
    Trial,
    /// The checkpoint fails, because a trial has failed.
    Refuse,
}

/// An engine's reasons for and against a checkpoint.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SaveWish {
    pub(super) is_wanted: bool,
    /// Whether somebody waits for it, or the log is nearly full.
    pub(super) is_urgent: bool,
    /// Whether the engine could save now.
    pub(super) is_possible: bool,
}

/// An engine's place among the engines that may take the trial.
#[derive(Debug)]
pub(super) struct TrialTurns {
    node: NodeId,
    takes_digests: bool,
    renewal: Duration,
    offered_at: Option<Time>,
    urgent_since: Option<Time>,
    /// The time since which another engine has been on trial.
    tried_since: Option<Time>,
}

impl SaveProof {
    /// Takes the node's news about the other engines.
    pub(super) fn on_survey(&mut self, survey: ProofSurvey) {
        let failed = survey.at(&[ProofStage::Failed]);
        let was_possible = |before: ProofSurvey| {
            before.at(&[ProofStage::Able, ProofStage::Offering, ProofStage::Trying, ProofStage::Retrying])
        };
        let has_failed =
            !self.survey.replace(survey).map(was_possible).unwrap_or_default().intersection(failed).is_empty();
        self.has_witnessed_failure |= has_failed;
        if !survey.at(&[ProofStage::Proved]).is_empty() {
            self.adopt();
        }
        let is_open = self.stage != ProofStage::Proved && survey.is_first();
        let is_own = matches!(self.stage, ProofStage::Failed | ProofStage::Refuted) || self.has_witnessed_failure;
        self.has_seen_difference = is_own || is_open && (self.has_seen_difference || !failed.is_empty());
    }

    /// Notes whether loaded tables had the digest with which they were saved.
    pub(super) fn on_loaded(&mut self, is_equal: bool) {
        match (self.halts_engine(), is_equal) {
            (true, true) => self.stage = ProofStage::Proved,
            (true, false) => self.stage = ProofStage::Failed,
            (false, true) => self.adopt(),
            (false, false) => self.stage = ProofStage::Refuted,
        }
        self.has_seen_difference |= !is_equal;
    }

    /// Takes the proof of another engine.
    pub(crate) fn adopt(&mut self) {
        if self.stage.is_open() && !self.has_witnessed_failure {
            self.stage = ProofStage::Proved;
        }
    }

    /// Whether the engine must apply no records, because a trial uses its tables or has spoiled them.
    pub(crate) fn halts_engine(&self) -> bool {
        matches!(self.stage, ProofStage::Trying | ProofStage::Retrying | ProofStage::Failed)
    }
}

impl Ledger {
    /// Returns the stage that the other engines learn. They must not wait for an engine that needs their checkpoint.
    pub(super) fn stated_stage(&self) -> ProofStage {
        let needs_tables = self.audit.has_diverged() || self.open_resync().is_some();
        if needs_tables && self.proof.stage.is_open() { ProofStage::Unable } else { self.proof.stage }
    }
}

impl TrialTurns {
    pub(super) fn new(options: &LeadershipOptions) -> TrialTurns {
        TrialTurns {
            node: options.node,
            takes_digests: options.digest_every.is_some(),
            renewal: options.long_pause(),
            offered_at: None,
            urgent_since: None,
            tried_since: None,
        }
    }

    /// Returns what the engine does now. Call it repeatedly while no checkpoint is being saved.
    pub(super) fn clear(&mut self, now: Time, wish: SaveWish, ledger: &mut Ledger) -> Clearance {
        let if_wanted = |clearance| if wish.is_wanted { clearance } else { Clearance::Wait };
        let offered_at = self.offered_at.take();
        self.urgent_since = (wish.is_wanted && wish.is_urgent).then(|| self.urgent_since.unwrap_or(now));
        if !ledger.proof.stage.is_open() {
            return if_wanted(Clearance::Save);
        }
        let has_digests = self.takes_digests && !ledger.audit.is_off;
        let is_fit = wish.is_possible && ledger.engines.ready.contains(self.node) && !ledger.is_home(self.node);
        let proof = &mut ledger.proof;
        let is_able = has_digests && !proof.has_witnessed_failure && ledger.save_report.problem.is_none();
        proof.stage = if is_able { ProofStage::Able } else { ProofStage::Unable };
        let survey = match proof.survey {
            _ if !has_digests => return if_wanted(Clearance::Save),
            _ if proof.has_witnessed_failure => return if_wanted(Clearance::Refuse),
            Some(survey) if survey.is_first() => survey,
            Some(_) => return if_wanted(Clearance::Save),
            None => return Clearance::Wait,
        };
        let peers = |stages: &[ProofStage]| survey.at(stages).without(self.node);
        self.tried_since = (!peers(&[ProofStage::Trying]).is_empty()).then(|| self.tried_since.unwrap_or(now));
        let is_overdue = |since| self.urgent_since.is_some() && now.since(since) >= FOLLOWER_RENEWALS * self.renewal;
        if self.tried_since.is_some_and(|since| !(is_fit && is_overdue(since))) {
            return Clearance::Wait;
        }
        if is_fit && (wish.is_wanted || offered_at.is_some() || !peers(&[ProofStage::Awaiting]).is_empty()) {
            proof.stage = ProofStage::Offering;
            let has_told_all =
                now.since(*self.offered_at.insert(offered_at.unwrap_or(now))) >= NOTICE_RENEWALS * self.renewal;
            let rivals = peers(&[ProofStage::Offering]).intersection(ledger.engines.ready);
            let is_next = has_told_all && rivals.iter().all(|rival| rival > self.node);
            return if is_next { Clearance::Trial } else { Clearance::Wait };
        }
        if !wish.is_wanted {
            return Clearance::Wait;
        }
        proof.stage = ProofStage::Awaiting;
        let needs_trial = proof.has_seen_difference || !peers(&[ProofStage::Retrying]).is_empty();
        let without_trial = if needs_trial { Clearance::Refuse } else { Clearance::Save };
        let has_waited = self.urgent_since.is_some_and(|since| now.since(since) >= FOLLOWER_RENEWALS * self.renewal);
        if has_waited || self.followers(survey, ledger).is_empty() { without_trial } else { Clearance::Wait }
    }

    /// Returns the engines that can take the trial once they have caught up.
    fn followers(&self, survey: ProofSurvey, ledger: &Ledger) -> NodeSet {
        let able = survey.at(&[ProofStage::Able, ProofStage::Awaiting, ProofStage::Offering]);
        let able = able.difference(ledger.engines.leading);
        if ledger.is_home(self.node) { able.without(self.node) } else { able }
    }
}

#[cfg(test)]
mod tests;
