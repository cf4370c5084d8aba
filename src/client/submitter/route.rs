//! The route of a shard's submits: which node gets them, and in which order rejected ones are retried.
//!
//! A node that does not lead rejects submits. They may go to another node, but must precede everything submitted later.
//! A node may also reject one submit, win an election, and accept the next one. After a rejection the client therefore
//! sends nothing new until all submits in flight are answered. Rejected submits that no accepted one has overtaken are
//! then retried in order, ahead of the queue. Overtaken ones end as rejected.
//!
//! Nothing is sent either while submits are in doubt, because their answers were lost: see `lookup.rs`. The route
//! changes its member or term only while nothing is in flight, so all submits in flight or in doubt share both.

use core::time::Duration;
use std::collections::VecDeque;

use super::leader::LeaderSearch;
use super::lookup::{LogSearch, Question};
use crate::types::{EntryId, Term, Time};
use crate::wire::client::ShardStatus;

/// Route of one shard. Submits are identified by ascending numbers.
#[derive(Debug, Default)]
pub(super) struct SubmitRoute {
    pub(super) leader: LeaderSearch,
    pub(super) queue: VecDeque<u64>,
    in_flight: usize,
    rejected: Vec<u64>,
    /// Whether the rejected submits wait for another member.
    is_redirected: bool,
    /// Submits that may be in the log, ascending.
    pub(super) doubtful: VecDeque<u64>,
    pub(super) search: LogSearch,
    /// The question that the member has yet to answer.
    pub(super) question: Option<Question>,
    hint: Option<usize>,
    /// Whether the member has accepted a submit, and so leads. Until then it gets one submit at a time. Otherwise a
    /// member elected between two submits could reject the first and accept the second.
    is_leader_confirmed: bool,
    /// The term in which the member leads, and the last entry that it is known to have. Only a leader of that term
    /// accepts the next submits, and their records follow that entry.
    pub(super) leader_end: Option<EntryId>,
    /// Time of the last answer that has shown `leader_end`.
    leader_end_at: Time,
    /// Whether the member has reported `leader_end` for the queued submits. They then use it however old it is, so a
    /// caller that rarely polls still makes progress.
    is_end_unused: bool,
    /// The latest term whose leader has answered.
    pub(super) newest_term: Term,
    /// Submits in flight are not retried if they are rejected.
    pub(super) is_aborted: bool,
}

impl SubmitRoute {
    pub(super) fn new(leader: LeaderSearch) -> SubmitRoute {
        SubmitRoute { leader, ..SubmitRoute::default() }
    }

    /// Whether the member must report its term and the end of its log before it gets a submit. A lookup starts at that
    /// end. If the end is old, the log may have dropped the entries behind it, and a lost answer would stay unknown.
    pub(super) fn needs_status(&self, now: Time, refresh_after: Duration) -> bool {
        let is_old = self.in_flight == 0 && !self.is_end_unused && now.since(self.leader_end_at) > refresh_after;
        self.leader_end.is_none() || is_old
    }

    /// Lets the queued submits use the known end of the log, however old it is.
    pub(super) fn skip_refresh(&mut self) {
        self.is_end_unused |= self.doubtful.is_empty() && self.question.is_none();
    }

    /// Returns the next submit to send, if one may be sent now.
    pub(super) fn send_next(&mut self) -> Option<u64> {
        if self.is_aborted || !self.rejected.is_empty() || !self.doubtful.is_empty() {
            return None;
        }
        if !self.is_leader_confirmed && self.in_flight > 0 {
            return None;
        }
        let id = self.queue.pop_front()?;
        self.in_flight += 1;
        self.is_end_unused = false;
        Some(id)
    }

    /// Handles the rejection of a submit in flight. `hint` is the leader that the node named.
    pub(super) fn rejected(&mut self, id: u64, hint: Option<usize>) {
        self.finish_in_flight();
        self.rejected.push(id);
        (self.hint, self.is_redirected) = (hint, true);
    }

    /// Handles the lost answer to a submit in flight.
    pub(super) fn doubt(&mut self, id: u64) {
        if let Err(at) = self.doubtful.binary_search(&id) {
            self.doubtful.insert(at, id);
        }
        self.finish_in_flight();
    }

    /// Ends the doubt about a submit. The search ends with the last one.
    pub(super) fn resolved(&mut self, id: u64) {
        if let Ok(at) = self.doubtful.binary_search(&id) {
            self.doubtful.remove(at);
        }
        self.is_aborted &= self.is_answer_missing();
        if self.doubtful.is_empty() {
            self.question = None;
        }
    }

    /// Removes and returns the rejected submits before a submit that may be in the log.
    pub(super) fn overtaken_by(&mut self, id: u64) -> Vec<u64> {
        let overtaken = self.rejected.extract_if(.., |rejected| *rejected < id).collect();
        self.is_redirected &= !self.rejected.is_empty();
        overtaken
    }

    pub(super) fn finish_in_flight(&mut self) {
        self.in_flight -= 1;
        self.is_aborted &= self.is_answer_missing();
    }

    pub(super) fn has_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    fn is_answer_missing(&self) -> bool {
        self.in_flight > 0 || !self.doubtful.is_empty()
    }

    /// Returns the rejected submits for good. Those in flight are not retried either.
    pub(super) fn abort(&mut self) -> Vec<u64> {
        (self.is_aborted, self.is_redirected) = (self.is_answer_missing(), false);
        core::mem::take(&mut self.rejected)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.rejected.is_empty() && self.doubtful.is_empty()
    }

    /// The member has accepted a submit, or has rejected it as only a leader does.
    pub(super) fn confirm_leader(&mut self) {
        self.leader.finish();
        self.is_leader_confirmed = true;
    }

    /// Handles the status of a member that leads.
    pub(super) fn leads(&mut self, status: &ShardStatus, now: Time) {
        self.confirm_leader();
        self.newest_term = self.newest_term.max(status.term);
        self.leader_end = Some(EntryId { term: status.term, index: status.last.index });
        self.leader_end_at = now;
        self.is_end_unused = self.doubtful.is_empty();
    }

    /// Handles a record that the member has appended as `entry`.
    pub(super) fn accepted(&mut self, entry: EntryId, now: Time) {
        self.confirm_leader();
        if let Some(end) = self.leader_end.as_mut().filter(|end| end.term == entry.term) {
            end.index = end.index.max(entry.index);
            self.leader_end_at = now;
        }
    }

    /// Forgets the question and its purpose, because no submit waits. A later submit needs a later answer.
    pub(super) fn forget_question(&mut self) {
        self.question = None;
        self.is_end_unused = false;
    }

    /// Whether submits were rejected, and none is in flight any more.
    pub(super) fn has_only_rejected(&self) -> bool {
        self.in_flight == 0 && !self.rejected.is_empty()
    }

    /// Switches to the member that was named as the leader, or else to `next`. Queues the rejected submits again,
    /// unless others are in doubt.
    pub(super) fn requeue_rejected(&mut self, next: usize, now: Time, pause_max: Duration) {
        if core::mem::take(&mut self.is_redirected) {
            // A member that names itself leads in a newer term.
            let is_useful = |hint: &usize| *hint != self.leader.member || self.leader_end.is_some();
            let hint = self.hint.take().filter(is_useful);
            self.switch_member(hint.unwrap_or(next), now, pause_max);
        }
        if self.doubtful.is_empty() {
            self.requeue();
        }
    }

    /// Queues the submits in doubt again, because their records are certainly not in the log. Returns them.
    pub(super) fn requeue_doubtful(&mut self) -> VecDeque<u64> {
        let doubtful = core::mem::take(&mut self.doubtful);
        if !doubtful.is_empty() {
            self.rejected.extend(&doubtful);
            self.requeue();
        }
        doubtful
    }

    fn requeue(&mut self) {
        self.is_redirected = false;
        self.rejected.sort_unstable();
        for id in self.rejected.drain(..).rev() {
            self.queue.push_front(id);
        }
    }

    /// Switches to the member `next`, because the connection to this one has ended.
    pub(super) fn try_next_member(&mut self, next: usize, now: Time, pause_max: Duration) {
        // A rejected series switches the member once, in `requeue_rejected`.
        if !self.is_redirected {
            self.switch_member(next, now, pause_max);
        }
    }

    /// Switches to a member that has just reported that it leads, without a pause.
    pub(super) fn follow_leader(&mut self, member: usize, now: Time) {
        self.is_redirected = false;
        self.leader.finish();
        self.switch_member(member, now, Duration::ZERO);
    }

    pub(super) fn switch_member(&mut self, member: usize, now: Time, pause_max: Duration) {
        self.leader.turn_to(member, now, pause_max);
        self.forget_member();
    }

    /// Forgets the answers of the member that the search for the leader has left.
    pub(super) fn forget_member(&mut self) {
        self.is_leader_confirmed = false;
        self.leader_end = None;
        self.question = None;
    }

    /// Removes a submit that is not in flight.
    pub(super) fn remove(&mut self, id: u64) {
        self.rejected.retain(|rejected| *rejected != id);
        self.is_redirected &= !self.rejected.is_empty();
        if let Ok(at) = self.queue.binary_search(&id) {
            self.queue.remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE: Duration = Duration::from_millis(10);

    fn sent(route: &mut SubmitRoute) -> Vec<u64> {
        core::iter::from_fn(|| route.send_next()).collect()
    }

    fn with_leader() -> SubmitRoute {
        let mut route = SubmitRoute::default();
        route.confirm_leader();
        route
    }

    #[test]
    fn a_rejected_series_goes_again_in_order() {
        let now = Time(0);
        let mut route = with_leader();
        route.queue.extend([1, 2, 3]);
        assert_eq!(sent(&mut route), [1, 2, 3]);
        route.queue.push_back(4);
        route.rejected(2, Some(2));
        route.rejected(1, Some(2));
        assert!(sent(&mut route).is_empty(), "nothing new while answers are missing");
        assert!(!route.has_only_rejected(), "one is still in flight");
        route.rejected(3, Some(2));
        route.requeue_rejected(1, now, PAUSE);
        assert_eq!(route.leader.member, 2);
        assert_eq!(sent(&mut route), [1], "one at a time until it is known to lead");
        route.confirm_leader();
        assert_eq!(sent(&mut route), [2, 3, 4]);
    }

    #[test]
    fn overtaken_submits_are_given_up() {
        let now = Time(0);
        let mut route = with_leader();
        route.queue.extend([1, 2, 3, 4]);
        assert_eq!(sent(&mut route).len(), 4);
        route.rejected(1, None);
        route.finish_in_flight();
        route.finish_in_flight();
        route.rejected(4, None);
        assert_eq!(route.overtaken_by(3), [1]);
        route.requeue_rejected(1, now, PAUSE);
        assert_eq!((route.leader.member, sent(&mut route)), (1, vec![4]));
    }

    #[test]
    fn redirect_loops_are_slowed_down() {
        let mut now = Time(0);
        let mut route = SubmitRoute::default();
        route.queue.push_back(1);
        let mut waits = Vec::new();
        for _ in 0..9 {
            assert_eq!(route.send_next(), Some(1));
            route.rejected(1, Some(1 - route.leader.member));
            route.requeue_rejected(0, now, PAUSE);
            let at = route.leader.not_before;
            waits.push(at.since(now).as_millis());
            now = at;
        }
        assert_eq!(waits, [0, 1, 2, 4, 8, 10, 10, 10, 10]);
        route.confirm_leader();
        route.try_next_member(0, now, PAUSE);
        assert_eq!(route.leader.not_before, now);
    }

    #[test]
    fn waiting_submits_can_be_removed() {
        let mut route = SubmitRoute::default();
        route.queue.extend([1, 2, 3]);
        route.remove(2);
        assert_eq!(route.send_next(), Some(1));
        route.rejected(1, None);
        route.remove(1);
        assert_eq!(sent(&mut route), [3]);
    }
}
