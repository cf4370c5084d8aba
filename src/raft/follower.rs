//! The follower's side of replication: appends, truncation and acknowledgements.
//!
//! An acknowledgement names the lower of two indices. `verified` is the last entry known to agree with this leader's
//! log. The other is the last durable entry. Durable entries beyond `verified` may come from an earlier leader and are
//! not acknowledged. No answer leaves before its term is durable.
//!
//! A leader drops entries that no member needs any more. A follower that lacks some of them begins its log where the
//! leader's does. Everything that it had before is older, or was never committed.

use super::effects::{AppendPlan, Effects, LostCommit};
use super::message::{Fitness, Message};
use super::{Raft, RoleState};
use crate::limits::{INDEX_REACH, JUMP_MAX};
use crate::types::{Durable, EntryId, Index, NodeId, Term, Time};

/// State that a follower keeps about its leader.
#[derive(Clone, Debug)]
pub(super) struct Follower {
    /// The last index up to which the two logs are known to agree. Every leader's log has all committed entries.
    verified: Index,
    /// The last index that may be acknowledged: this leader's appends have matched it, or it commits nothing there.
    /// After a disk has lost commits, a leader may have other entries in the place of committed ones.
    compared: Index,
    acked: Index,
    /// When new entries were last acknowledged.
    acked_at: Time,
    round: u64,
    /// The answer that waits until the term is durable.
    pending_reply: Option<AppendReply>,
}

#[derive(Clone, Copy, Debug)]
enum AppendReply {
    Accept,
    Reject { rejected: Index, hint: EntryId },
}

#[derive(Clone, Copy, Debug)]
pub(super) struct AppendRequest {
    pub(super) previous: EntryId,
    pub(super) is_beginning: bool,
    pub(super) entries_term: Term,
    pub(super) count: u32,
    pub(super) commit: Index,
    pub(super) round: u64,
}

impl Follower {
    pub(super) fn new(commit: Index) -> Follower {
        Follower {
            verified: commit,
            compared: Index::ZERO,
            acked: Index::ZERO,
            acked_at: Time(0),
            round: 0,
            pending_reply: None,
        }
    }
}

/// Returns whether a received index or round is so far ahead of the known value that it is damage or a lie.
fn is_absurd(received: u64, known: u64) -> bool {
    received > known.max(INDEX_REACH) + JUMP_MAX
}

impl Raft {
    /// Handles an append of the current term.
    pub(super) fn on_append(&mut self, now: Time, from: NodeId, request: AppendRequest, effects: &mut Effects) {
        if matches!(self.state, RoleState::Leader(_)) || self.leader.is_some_and(|leader| leader != from) {
            // Two leaders in one term: a member is faulty or has lost its vote.
            self.contradictions += 1;
            return;
        }
        if !matches!(self.state, RoleState::Follower(_)) {
            self.become_follower(now, self.vote.term, Some(from), effects);
        }
        self.leader = Some(from);
        let (heard_term, heard_at) = core::mem::replace(&mut self.last_append, (self.vote.term, now));
        if heard_term == self.vote.term {
            self.peer_timeout.observe(now, now.since(heard_at));
        }
        self.reset_election_timer(now);
        let RoleState::Follower(follower) = &mut self.state else { return };
        if is_absurd(request.round, follower.round) {
            // An echo of this round would make the leader ignore all later answers of this node.
            self.contradictions += 1;
            return;
        }
        let round_is_new = request.round > follower.round;
        follower.round = follower.round.max(request.round);
        if !self.holds(request.previous) {
            if request.is_beginning {
                return self.restart_log(request, effects);
            }
            if request.previous.index <= self.commit {
                // After a rejection the leader would probe earlier, and take the answer for an acknowledgement of its
                // own entries up to this commit index.
                return self.refuse_append(request, effects);
            }
            let hint = self.log.terms().find_conflict_by_term(request.previous.index, request.previous.term);
            self.send_reply(AppendReply::Reject { rejected: request.previous.index, hint }, effects);
            return;
        }
        let Some(appended) = self.accept_entries(request, effects) else {
            return self.refuse_append(request, effects);
        };
        let is_notice = self.is_idle_notice(now, request);
        self.adopt_commit(request.commit);
        // New entries are acknowledged once durable. Heartbeats, known entries and new read rounds get an answer now.
        if appended == 0 && !is_notice || round_is_new {
            self.send_reply(AppendReply::Accept, effects);
        }
    }

    /// Returns whether an append only says that everything has committed which this node has just acknowledged. No
    /// commit waits for another answer. The next heartbeat moves nothing, and is answered.
    fn is_idle_notice(&self, now: Time, request: AppendRequest) -> bool {
        let RoleState::Follower(follower) = &self.state else { return false };
        request.count == 0
            && request.previous.index == follower.acked
            && request.commit == follower.acked
            && request.commit > self.commit
            && now.since(follower.acked_at) < self.timeouts.heartbeat / 2
    }

    /// Returns whether the log holds this entry of the leader, or has held and dropped it. Only committed entries are
    /// dropped, and the leader has the same.
    fn holds(&self, entry: EntryId) -> bool {
        let terms = self.log.terms();
        entry.index < terms.before().index && entry.term <= terms.before().term
            || terms.term_at(entry.index) == Some(entry.term)
    }

    /// Replaces the log by one that begins where the leader's does. Its first acknowledgement follows once that is
    /// durable.
    fn restart_log(&mut self, request: AppendRequest, effects: &mut Effects) {
        let AppendRequest { previous: before, commit, .. } = request;
        let RoleState::Follower(follower) = &mut self.state else { return };
        if self.lost_commit.is_some() {
            return self.refuse_append(request, effects);
        }
        if before.index <= self.commit || is_absurd(before.index.0, self.log.last().index.0) {
            return self.refuse_append(request, effects);
        }
        follower.verified = before.index;
        self.log.restart_after(before, self.commit);
        self.commit = before.index;
        effects.restart_after = Some(before);
        follower.compared = before.index;
        self.adopt_commit(commit);
    }

    /// Decides which of the carried entries to append, and returns their number. Returns `None` if they contradict
    /// entries that are committed or were acknowledged to this leader. A correct leader never sends such entries.
    fn accept_entries(&mut self, request: AppendRequest, effects: &mut Effects) -> Option<u32> {
        let RoleState::Follower(follower) = &mut self.state else { return None };
        let AppendRequest { previous, entries_term, count, .. } = request;
        let terms = self.log.terms();
        // Entries that this log has dropped are committed, so they agree, unless they have a later term.
        if count > 0 && previous.index < terms.before().index && entries_term > terms.before().term {
            return None;
        }
        let first = previous.index.max(terms.before().index).next();
        let last = Index(previous.index.0 + u64::from(count));
        let present = if first <= last && terms.term_at(first) == Some(entries_term) {
            terms.last_in_run(first).0 - previous.index.0
        } else {
            first.0 - 1 - previous.index.0
        };
        let skip = u32::try_from(present).unwrap_or(u32::MAX).min(count);
        let append = count - skip;
        if append > 0 {
            let agreed = Index(previous.index.0 + u64::from(skip));
            let conflicts = agreed < self.log.last().index;
            // Entries that this log has dropped were not compared, so their terms may contradict.
            let descends = terms.term_at(agreed).is_none_or(|term| entries_term < term);
            if descends || conflicts && agreed < follower.verified {
                return None;
            }
            if conflicts {
                self.log.truncate_after(agreed, self.commit);
            }
            self.log.append(entries_term, u64::from(append));
            effects.append_plan = Some(AppendPlan { truncate_after: conflicts.then_some(agreed), skip, append });
        }
        follower.verified = follower.verified.max(last);
        // A leader that probes far back would otherwise send its whole log again.
        let settled = follower.verified.min(Index(request.commit.0.saturating_sub(1)));
        follower.compared = follower.compared.max(last).max(settled);
        self.lost_commit.take_if(|loss| last >= loss.last);
        Some(append)
    }

    /// Drops an append that contradicts this log. Reports a loss if the append would replace committed entries. The log
    /// keeps these entries, because it may hold their last copy.
    #[cold]
    fn refuse_append(&mut self, request: AppendRequest, effects: &mut Effects) {
        self.contradictions += 1;
        let AppendRequest { previous, entries_term, count, .. } = request;
        let carried =
            (1..=u64::from(count)).map(|n| EntryId { term: entries_term, index: Index(previous.index.0 + n) });
        let of_leader = core::iter::once(previous).chain(carried);
        let conflict = of_leader.take_while(|entry| entry.index <= self.commit).find(|entry| !self.holds(*entry));
        if let (Some(conflict), Some(leader)) = (conflict, self.leader)
            && self.lost_commit.is_none_or(|known| known.term != self.vote.term)
        {
            let loss = LostCommit { leader, term: self.vote.term, first: conflict.index, last: self.commit };
            self.lost_commit = Some(loss);
            effects.lost_commit = Some(loss);
        }
    }

    /// Returns the committed entries that the last leader lacks. This node then accepts no entries of that leader.
    pub fn lost_commit(&self) -> Option<LostCommit> {
        self.lost_commit
    }

    /// Drops the entries that conflict with an append for which the log has no room: they may be what fills it. Returns
    /// the last entry that is left, or `None` if nothing conflicts.
    pub fn drop_conflicting(&mut self, from: NodeId, append: &Message) -> Option<Index> {
        let Message::Append { term, previous, entries_term, .. } = *append else { return None };
        let RoleState::Follower(follower) = &self.state else { return None };
        let is_current = term == self.vote.term && self.leader == Some(from) && self.holds(previous);
        let conflicts = self.log.terms().term_at(previous.index.next()).is_some_and(|found| found != entries_term);
        if !is_current || !conflicts || previous.index < follower.verified.max(self.commit) {
            return None;
        }
        self.log.truncate_after(previous.index, self.commit);
        Some(previous.index)
    }

    /// Advances the commit index up to the leader's, as far as the logs are known to agree.
    fn adopt_commit(&mut self, commit: Index) {
        let RoleState::Follower(follower) = &self.state else { return };
        self.commit = self.commit.max(commit.min(follower.verified));
        assert!(self.commit <= self.log.last().index, "committed entries are in the log");
    }

    /// Answers an append of a lower term. Its leader must learn the higher term, or this node could follow nobody.
    pub(super) fn on_stale_append(&mut self, from: NodeId, term: Term, previous: EntryId, effects: &mut Effects) {
        let durable = self.vote_durable.get().term;
        if durable > term {
            let reject =
                Message::AppendRejected { term: durable, rejected: previous.index, hint: EntryId::default(), round: 0 };
            effects.messages.push((from, reject));
        }
    }

    pub(super) fn on_log_durable(&mut self, now: Time, entry: Durable<EntryId>, effects: &mut Effects) {
        if !self.log.mark_durable(entry) {
            return;
        }
        match &self.state {
            RoleState::Leader(_) => self.advance_commit(now),
            RoleState::Candidate(_) => self.request_first_votes(now, effects),
            RoleState::Follower(follower) if self.ack_index(follower) > follower.acked => {
                self.send_reply(AppendReply::Accept, effects);
                if let RoleState::Follower(follower) = &mut self.state {
                    follower.acked_at = now;
                }
            }
            _ => {}
        }
    }

    /// Sends the answer that waited until the term was durable.
    pub(super) fn send_pending_reply(&mut self, effects: &mut Effects) {
        let RoleState::Follower(follower) = &mut self.state else { return };
        if let Some(reply) = follower.pending_reply.take() {
            self.send_reply(reply, effects);
        }
    }

    fn send_reply(&mut self, reply: AppendReply, effects: &mut Effects) {
        let RoleState::Follower(follower) = &self.state else { return };
        let Some(leader) = self.leader else { return };
        let term = self.vote.term;
        let is_term_durable = self.vote_durable.get().term == term;
        let (matched, round) = (self.ack_index(follower), follower.round);
        let RoleState::Follower(follower) = &mut self.state else { return };
        if !is_term_durable {
            follower.pending_reply = Some(reply);
            return;
        }
        let message = match reply {
            AppendReply::Accept => {
                follower.acked = follower.acked.max(matched);
                let fitness = if self.is_stopping { Fitness::Stalled } else { self.fitness };
                Message::AppendAccepted(self.log.ack(term, matched, round).with_fitness(fitness))
            }
            AppendReply::Reject { rejected, hint } => Message::AppendRejected { term, rejected, hint, round },
        };
        effects.messages.push((leader, message));
    }

    fn ack_index(&self, follower: &Follower) -> Index {
        follower.compared.min(self.log.durable())
    }
}
