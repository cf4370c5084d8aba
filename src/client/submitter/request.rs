//! The course of a request to a shard's leader: which member gets it, for how long, and whether it is repeated.

use core::time::Duration;

use super::leader::LeaderSearch;
use super::{SubmitOutcome, Submitter};
use crate::types::{ShardId, Time};

/// The answers of a leader after which a request is sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    #[cfg(feature = "client")]
    Never,
    /// The leader is busy, is stopping, or does not know the outcome. The request may take effect twice.
    UntilDecided,
}

/// The reason why a member has not carried out a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AttemptFailure {
    /// The connection has failed, or the attempt's time has passed.
    NoAnswer,
    Rejected(SubmitOutcome),
}

/// The step that follows a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestStep {
    /// Ask [`LeaderRequest::member`] at this time.
    AskAt(Time),
    /// The leader's rejection is the result.
    Rejected,
    /// No leader has answered in time.
    Expired,
}

/// A request that is no submit. A shell sends its attempts, one at a time.
#[derive(Debug)]
pub(crate) struct LeaderRequest {
    shard: ShardId,
    repeat: Repeat,
    search: LeaderSearch,
    until: Time,
    /// The part of the timeout that one member may take.
    share: Duration,
    /// The time for the next attempt. A frozen leader gets little time, however long the timeout is.
    patience: Duration,
    attempt_end: Time,
}

impl Submitter {
    /// Begins a request at the member `leader`, or else where a submit would begin. `patience` is the time for the
    /// first attempt.
    pub(crate) fn begin_request(
        &self,
        (shard, repeat): (ShardId, Repeat),
        leader: Option<usize>,
        (timeout, patience): (Duration, Duration),
        now: Time,
    ) -> LeaderRequest {
        let mut search = self.start_leader_search(shard);
        search.member = leader.unwrap_or(search.member);
        let share = timeout / self.slots.member_count() as u32;
        LeaderRequest { shard, repeat, search, until: now.plus(timeout), share, patience, attempt_end: now }
    }
}

impl LeaderRequest {
    /// Returns the member for the next attempt.
    pub(crate) fn member(&self) -> usize {
        self.search.member
    }

    /// Begins an attempt, and returns its end. An attempt gets all remaining time if no longer attempt could follow.
    pub(crate) fn begin_attempt(&mut self, now: Time) -> Time {
        let left = self.until.since(now);
        let wanted = if left / 3 < self.patience { left } else { self.patience };
        self.attempt_end = now.plus(wanted.min(self.share));
        self.attempt_end
    }

    /// Decides what follows a failed attempt.
    pub(crate) fn on_failure(&mut self, submitter: &Submitter, failure: AttemptFailure, now: Time) -> RequestStep {
        let retry_at = now.plus(submitter.options.retry_pause);
        let may_repeat = self.repeat == Repeat::UntilDecided && retry_at < self.until;
        let named = match failure {
            AttemptFailure::NoAnswer => None,
            AttemptFailure::Rejected(SubmitOutcome::NotLeader { leader }) => leader,
            AttemptFailure::Rejected(SubmitOutcome::Stopping | SubmitOutcome::Unknown) if may_repeat => None,
            AttemptFailure::Rejected(SubmitOutcome::Busy(_)) if may_repeat => {
                self.search.finish();
                return RequestStep::AskAt(retry_at);
            }
            AttemptFailure::Rejected(_) => return RequestStep::Rejected,
        };
        if now >= self.attempt_end {
            self.patience = self.patience.saturating_mul(2);
        }
        submitter.continue_leader_search(&mut self.search, self.shard, named, now);
        let next = self.search.not_before;
        if next < self.until { RequestStep::AskAt(next) } else { RequestStep::Expired }
    }
}
