//! Balance of leadership over the nodes.
//!
//! Each shard prefers one of its voters as leader, so that all nodes lead about equally many shards. If another node
//! was elected, it transfers leadership to the preferred one as soon as that has been present for a while.
//!
//! Leadership that was transferred on request stays where it is, until the preferred leader or the former one has been
//! away, or the members change. The former one may have transferred it only because it was stopping.
//!
//! With an engine nothing moves: the engine chooses its leaders, and each change ends an epoch.

use core::time::Duration;

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::raft::{Raft, Role};
use crate::types::{LaneId, NodeId, NodeSet, Time};

/// Election timeouts for which the preferred leader must have been present.
const PRESENT_TIMEOUTS: u32 = 40;

/// Growth of that time after each transfer. A node that fails again and again disturbs its shards less and less.
const GROWTH: u32 = 2;

/// The time after which an earlier transfer has no effect any more.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(3600);

/// A shard's way back to its preferred leader.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LeaderBalance {
    /// The place of the preferred leader among the voters, before it wraps around.
    turn: usize,
    /// The former leader, if this node keeps the leadership that it got on request.
    kept_from: Option<NodeId>,
    /// Since when the preferred leader has been present.
    present_since: Time,
    /// How long it had to be present before the last transfer, and when that was.
    last: (Duration, Time),
}

impl LeaderBalance {
    pub(super) fn new(position: usize, lane: LaneId) -> LeaderBalance {
        // The lanes of a node lead equally many shards, too.
        LeaderBalance { turn: position + usize::from(lane.0), ..LeaderBalance::default() }
    }

    /// This node was elected. `requested_by`: the former leader, if it had requested the election.
    pub(crate) fn on_elected(&mut self, now: Time, requested_by: Option<NodeId>) {
        (self.kept_from, self.present_since) = (requested_by, now);
    }

    /// The preferred leader or the former one is away, or the members have changed.
    pub(crate) fn restart(&mut self, now: Time) {
        (self.kept_from, self.present_since) = (None, now);
    }

    /// How long the preferred leader must be present before the next transfer.
    fn wait(&self, now: Time, election_timeout: Duration) -> Duration {
        let shortest = PRESENT_TIMEOUTS * election_timeout;
        let (waited, at) = self.last;
        if now.since(at) < FORGOTTEN_AFTER { shortest.max(GROWTH * waited) } else { shortest }
    }

    /// Returns the voter that is to lead the shard.
    fn preferred_leader(&self, raft: &Raft) -> Option<NodeId> {
        let voters = raft.members().voters;
        voters.iter().nth(self.turn % voters.len().max(1))
    }

    /// Handles the end of a peer's process. The next one may run before the peer counts as silent.
    pub(crate) fn on_peer_ended(&mut self, raft: &Raft, now: Time, peer: NodeId) {
        if self.kept_from == Some(peer) || self.preferred_leader(raft) == Some(peer) {
            self.restart(now);
        }
    }

    /// As leader, returns when a transfer becomes due, unless a peer leaves or an absent peer returns.
    pub(crate) fn due_at<P: Platform>(&self, raft: &Raft, cx: &Context<P>, absent: NodeSet) -> Time {
        let preferred = self.preferred_leader(raft).filter(|to| *to != cx.options.node && !absent.contains(*to));
        if preferred.is_none() || !cx.options.balance_leaders || cx.streams.is_some() {
            return Time::NEVER;
        }
        match self.kept_from {
            Some(former) if absent.contains(former) => cx.now,
            Some(_) => Time::NEVER,
            None => self.present_since.plus(self.wait(cx.now, cx.options.election_timeout)),
        }
    }

    /// As leader, returns the preferred leader if a transfer to it is due. Called at each tick.
    pub(crate) fn due_transfer<P: Platform>(&mut self, raft: &mut Raft, cx: &Context<P>) -> Option<NodeId> {
        if raft.role() != Role::Leader || !cx.options.balance_leaders || cx.streams.is_some() {
            return None;
        }
        let to = self.preferred_leader(raft).filter(|to| *to != cx.options.node)?;
        let is_former_away = self.kept_from.is_some_and(|former| !raft.is_peer_alive(former, cx.now));
        if is_former_away || !raft.can_take_over(to, cx.now) {
            self.restart(cx.now);
            return None;
        }
        let wait = self.wait(cx.now, cx.options.election_timeout);
        let is_due = self.kept_from.is_none() && cx.now.since(self.present_since) >= wait;
        // One shard after the other: each transfer delays the submits of its shard.
        if !is_due || cx.now < cx.timers.next_balance_at || cx.drain.is_requested() || raft.members().is_changing() {
            return None;
        }
        if raft.can_propose().is_err() || !raft.is_ready_to_lead(to, cx.now) {
            return None;
        }
        self.last = (wait, cx.now);
        self.present_since = cx.now;
        Some(to)
    }
}
