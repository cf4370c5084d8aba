//! The leader's side: appends, heartbeats, commit, check-quorum.
//!
//! *Commit.* The commit index follows what a majority has on disk; this node's own disk counts like any other. It moves
//! only to entries of the leader's own term (Raft, figure 8).
//!
//! *Commit notices.* Followers learn the commit index from the next append. If none follows within
//! [`super::RaftOptions::commit_notice`], an empty append carries it. A busy shard needs no extra frame for that: see
//! [`super::flow`]. While no commit waits for the followers' knowledge, the notices are *lazy*, except for a follower
//! that confirms reads.

use alloc::vec::Vec;
use core::time::Duration;

use super::effects::{Effects, Entries, LostEntries, Span};
use super::flow::RecordFlow;
use super::local_log::LocalLog;
use super::message::{Ack, Fitness, Message};
use super::progress::{Progress, ProgressState};
use super::read_index::PendingReads;
use super::transfer::Transfer;
use super::{Raft, RoleState, quorum};
use crate::types::{EntryId, Index, NodeId, Term, Time};

/// The usual [`super::RaftOptions::commit_notice`], for clusters where nobody waits for commits at followers.
pub const COMMIT_NOTICE: Duration = Duration::from_millis(5);

/// The least delay of a lazy commit notice.
pub(crate) const LAZY_NOTICE: Duration = Duration::from_millis(2);

/// The time after a follower's read in which its commit notices are not delayed.
const READER_TIME: Duration = Duration::from_millis(100);

/// State that only a leader has.
#[derive(Clone, Debug)]
pub(super) struct Leader {
    pub(super) followers: Vec<Progress>,
    /// The no-op, which is the first entry of the leader's own term.
    pub(super) noop_index: Index,
    /// Proposals are rejected before this entry has committed.
    pub(super) proposes_from: Index,
    pub(super) heartbeat_at: Time,
    /// When the leader next checks that it still hears a quorum; at the latest when that quorum counts as failed.
    pub(super) quorum_check_at: Time,
    pub(super) transfer: Option<Transfer>,
    /// The former leader, if it had requested the election.
    pub(super) requested_by: Option<NodeId>,
    pub(super) reads: PendingReads,
    flow: RecordFlow,
    has_lazy_notices: bool,
}

/// Fields that are equal in all appends of one step.
#[derive(Clone, Copy)]
struct AppendHeader {
    term: Term,
    commit: Index,
    round: u64,
}

impl AppendHeader {
    fn send_empty(self, follower: &mut Progress, log: &LocalLog, effects: &mut Effects) {
        self.send(follower, log, self.term, 0, effects);
    }

    #[inline]
    fn send(self, follower: &mut Progress, log: &LocalLog, entries_term: Term, count: u32, effects: &mut Effects) {
        let before = log.terms().before();
        // The follower lacks entries that this log has dropped. It must begin its log where this one does.
        let is_beginning = is_before(follower, log);
        let previous = if is_beginning { before } else { log.entry_id(follower.next().previous()) };
        let AppendHeader { term, commit, round } = self;
        follower.round_sent = round;
        follower.commit_unsent_since = None;
        let released = Index::ZERO;
        let append = Message::Append { term, previous, is_beginning, entries_term, count, commit, round, released };
        effects.messages.push((follower.id, append));
    }
}

impl Leader {
    /// Returns the progress of another member. `None` for this node.
    pub(super) fn follower(&self, node: NodeId) -> Option<&Progress> {
        self.followers.iter().find(|follower| follower.id == node)
    }

    fn notice_delay(&self, commit_notice: Duration) -> Duration {
        if self.has_lazy_notices { commit_notice.max(LAZY_NOTICE) } else { commit_notice }
    }

    pub(super) fn next_wake(&self, commit_notice: Duration) -> Time {
        if self.followers.is_empty() {
            return Time::NEVER;
        }
        let transfer_deadline = self.transfer.map_or(Time::NEVER, |transfer| transfer.deadline);
        let delay = self.notice_delay(commit_notice);
        let notices = self.followers.iter().filter_map(|follower| commit_notice_at(follower, delay));
        let notice_at = notices.fold(Time::NEVER, Time::min).max(self.flow.holds_until());
        self.heartbeat_at.min(self.quorum_check_at).min(transfer_deadline).min(notice_at)
    }
}

/// Returns when an empty append must carry the commit index to a follower. During a probe, heartbeats carry it.
fn commit_notice_at(follower: &Progress, delay: Duration) -> Option<Time> {
    let since = follower.commit_unsent_since.filter(|_| follower.state == ProgressState::Replicate)?;
    Some(if since < follower.reads_until { since } else { since.plus(delay) })
}

impl Raft {
    /// As leader, lets the commit notices be lazy, or not.
    #[inline]
    pub(crate) fn set_lazy_notices(&mut self, are_lazy: bool) {
        if let RoleState::Leader(leader) = &mut self.state {
            leader.has_lazy_notices = are_lazy;
        }
    }

    /// As leader, notes that a follower confirms a read, for which it needs the commit index.
    pub(crate) fn note_reader(&mut self, now: Time, node: NodeId) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if let Some(follower) = leader.followers.iter_mut().find(|follower| follower.id == node) {
            follower.reads_until = now.plus(READER_TIME);
        }
    }

    pub(super) fn become_leader(&mut self, now: Time, effects: &mut Effects) {
        self.lost_commit = None;
        assert_eq!(self.vote_durable.get().term, self.vote.term, "a leader's term is durable");
        let last = self.log.last().index;
        // Otherwise a series of leaders that commit nothing could fill the logs, until followers have no room for what
        // must commit first.
        let has_backlog = self.log.terms().differ_after(self.commit);
        let others = self.members.all().iter().filter(|node| *node != self.id);
        let requested_by = match &self.state {
            RoleState::Candidate(campaign) => campaign.requested_by,
            _ => None,
        };
        self.leader = Some(self.id);
        self.state = RoleState::Leader(alloc::boxed::Box::new(Leader {
            followers: others.map(|node| Progress::new(node, last, now)).collect(),
            noop_index: last.next(),
            proposes_from: if has_backlog { last.next() } else { Index::ZERO },
            heartbeat_at: now.plus(self.timeouts.heartbeat),
            quorum_check_at: now.plus(self.timeouts.election),
            transfer: None,
            requested_by,
            reads: PendingReads::default(),
            flow: RecordFlow::default(),
            has_lazy_notices: false,
        }));
        self.log.append(self.vote.term, 1);
        effects.noop = Some(self.log.last());
    }

    pub(super) fn on_leader_tick(&mut self, now: Time, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        if leader.transfer.is_some_and(|transfer| now >= transfer.deadline) {
            leader.transfer = None;
        }
        if now >= leader.quorum_check_at {
            let heard_at = quorum::reached_by_quorum(&self.members, |node| {
                leader.follower(node).map_or(Time::NEVER, |follower| follower.heard_at)
            });
            leader.quorum_check_at = heard_at.plus(self.peer_timeout.get());
            if now >= leader.quorum_check_at {
                self.become_follower(now, self.vote.term, None, effects);
                return;
            }
        }
        let header = AppendHeader { term: self.vote.term, commit: self.commit, round: leader.reads.round };
        let is_heartbeat_due = now >= leader.heartbeat_at;
        if is_heartbeat_due {
            leader.followers.retain(|follower| now < follower.leaves_at);
        }
        let holds_notices = now < leader.flow.holds_until();
        let delay = leader.notice_delay(self.timeouts.commit_notice);
        for follower in &mut leader.followers {
            let is_notice_due = commit_notice_at(follower, delay).is_some_and(|at| now >= at);
            if is_heartbeat_due || is_notice_due && !holds_notices {
                header.send_empty(follower, &self.log, effects);
            }
        }
        if is_heartbeat_due {
            leader.heartbeat_at = now.plus(self.timeouts.heartbeat);
            self.send_timeout_now(true, effects);
        }
    }

    pub(super) fn send_appends(&mut self, now: Time, entries: &mut impl Entries, effects: &mut Effects) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        leader.flow.observe(now, self.log.last().index);
        if self.commit >= leader.noop_index {
            leader.reads.start_round(self.commit);
        }
        let header = AppendHeader { term: self.vote.term, commit: self.commit, round: leader.reads.round };
        for follower in &mut leader.followers {
            send_entries(now, header, follower, &self.log, entries, effects);
            let is_empty_probe =
                follower.state == ProgressState::Probe { unanswered: None } && follower.next() > self.log.last().index;
            if is_empty_probe {
                follower.record_sent(now, 0, 0);
            }
            if is_empty_probe || follower.round_sent < header.round {
                header.send_empty(follower, &self.log, effects);
            }
        }
        self.confirm_reads(effects);
    }

    pub(super) fn on_append_accepted(&mut self, now: Time, from: NodeId, ack: Ack, effects: &mut Effects) {
        let last = self.log.last().index;
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(follower) = leader.followers.iter_mut().find(|follower| follower.id == from) else { return };
        if ack.matched() > last || ack.round() > leader.reads.round {
            // The acknowledgement names entries or rounds that this leader never sent.
            self.contradictions += 1;
            return;
        }
        if !follower.is_from_current_process(ack.round()) {
            return;
        }
        // The silence of a disconnected follower does not measure its pace.
        if follower.state == ProgressState::Replicate {
            self.peer_timeout.observe(now, now.since(follower.heard_at));
        }
        follower.heard_at = now;
        follower.fitness = ack.fitness();
        follower.has_spent_reserve = ack.has_spent_reserve();
        follower.round_echoed = follower.round_echoed.max(ack.round());
        if follower.record_ack(ack.matched()) {
            self.advance_commit(now);
            self.send_timeout_now(false, effects);
        }
        self.confirm_reads(effects);
    }

    pub(super) fn on_append_rejected(
        &mut self,
        now: Time,
        from: NodeId,
        (rejected, hint, round): (Index, EntryId, u64),
        is_reordered: bool,
        effects: &mut Effects,
    ) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        let Some(follower) = leader.followers.iter_mut().find(|follower| follower.id == from) else { return };
        if round > leader.reads.round {
            self.contradictions += 1;
            return;
        }
        if !follower.is_from_current_process(round) {
            return;
        }
        follower.heard_at = now;
        // Only an acknowledgement reports the fitness, and the last one may be from a process that was stopping.
        if follower.matched() == Index::ZERO {
            follower.fitness = Fitness::Impaired;
        }
        follower.round_echoed = follower.round_echoed.max(round);
        if !is_reordered && follower.is_reject_new(rejected) {
            // The logs may agree before the first entry of this one.
            let agreed = self.log.terms().find_conflict_by_term(hint.index, hint.term).index.min(hint.index);
            if let Some(acknowledged) = follower.record_reject(rejected, agreed) {
                self.contradictions += 1;
                effects.lost_entries = Some(LostEntries { follower: from, acknowledged, missing: rejected });
            }
        } else if !is_reordered && follower.is_reject_of_matched(rejected, hint) {
            leader.reads.round += 1;
            follower.on_disconnect(now, leader.reads.round);
        }
        self.confirm_reads(effects);
    }

    /// Advances the commit index to what a majority has on disk, if that entry is of the leader's own term.
    pub(super) fn advance_commit(&mut self, now: Time) {
        let own = self.log.durable();
        let RoleState::Leader(leader) = &mut self.state else { return };
        let durable =
            quorum::reached_by_quorum(&self.members, |node| leader.follower(node).map_or(own, Progress::matched));
        if durable <= self.commit || durable < leader.noop_index {
            return;
        }
        assert!(durable <= self.log.last().index, "a quorum holds what the leader has");
        self.commit = durable;
        leader.flow.on_commit(now);
        for follower in &mut leader.followers {
            follower.commit_unsent_since.get_or_insert(now);
        }
    }
}

/// Returns whether the follower lacks entries that this log has dropped.
fn is_before(follower: &Progress, log: &LocalLog) -> bool {
    follower.next() <= log.terms().before().index
}

#[inline]
fn send_entries(
    now: Time,
    header: AppendHeader,
    follower: &mut Progress,
    log: &LocalLog,
    entries: &mut impl Entries,
    effects: &mut Effects,
) {
    while follower.next() <= log.last().index && !is_before(follower, log) {
        let Some(budget) = follower.budget() else { return };
        let first = follower.next();
        let Span::Ready { count, bytes } = entries.span_for(follower.id, first, budget) else { return };
        let end = Index(first.0 + u64::from(count)).previous();
        assert!(count > 0 && end <= log.terms().last_in_run(first), "a span has entries, all of one term");
        let term = log.entry_id(first).term;
        header.send(follower, log, term, count, effects);
        follower.record_sent(now, count, bytes);
    }
}
