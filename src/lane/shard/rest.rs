//! A shard's rest, during which the lane's [heartbeats](crate::lane::peers::heartbeats) replace its own.

use super::Shard;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::raft::RestingFollowers;
use crate::types::{Index, Time};

/// Whether a shard rests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RestState {
    #[default]
    Awake,
    Leading,
    /// Rests with the leader at this slot of the peers.
    Following(usize),
}

/// A shard's part in resting.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Rest {
    pub(crate) state: RestState,
    /// The last index at the previous heartbeat of the lane.
    last: Index,
    /// As leader, the shard stays awake until this time.
    awake_until: Time,
}

impl Shard {
    /// As leader, rests if the log has not grown for an election timeout and nothing else is left to do.
    pub(crate) fn rest_if_idle<P: Platform>(&mut self, cx: &mut Context<P>) {
        let last = self.raft.last().index;
        if core::mem::replace(&mut self.rest.last, last) != last {
            self.rest.awake_until = cx.now.plus(cx.options.election_timeout);
        }
        if cx.now < self.rest.awake_until || cx.drain.is_requested() {
            return;
        }
        let Some(RestingFollowers { level, absent }) = self.raft.may_rest(cx.now) else { return };
        let until = self.balance_due_at(cx, absent);
        if level.is_empty() || !level.difference(cx.connected_peers.met()).is_empty() || until <= cx.now {
            return;
        }
        for peer in &mut cx.heartbeats.peers {
            if level.contains(peer.id) {
                peer.answered_at = peer.answered_at.max(self.raft.heard_at(peer.id));
                peer.level.insert(self.position);
            } else if absent.contains(peer.id) {
                peer.absent.insert(self.position);
            }
        }
        self.raft.rest_as_leader(level, until);
        self.begin_rest(cx, RestState::Leading);
    }

    pub(crate) fn follow_into_rest<P: Platform>(&mut self, cx: &mut Context<P>, slot: usize) {
        self.wake(cx);
        let peer = &mut cx.heartbeats.peers[slot];
        if self.raft.rest_as_follower(cx.now, peer.id) {
            peer.followed.insert(self.position);
            self.begin_rest(cx, RestState::Following(slot));
        } else {
            peer.refused.insert(self.position);
            cx.timers.set(self.position, self.raft.next_wake());
        }
    }

    fn begin_rest<P: Platform>(&mut self, cx: &mut Context<P>, state: RestState) {
        self.rest.state = state;
        self.commit_samples.settle(&self.raft);
        cx.timers.rest(self.position, self.raft.next_wake());
    }

    /// Ends the rest, if the shard rests. It may rest again at the lane's next heartbeat.
    #[inline]
    pub(crate) fn wake<P: Platform>(&mut self, cx: &mut Context<P>) {
        if self.rest.state != RestState::Awake {
            self.end_rest(cx, cx.heartbeats.next_at);
        }
    }

    /// As leader, sends heartbeats of this shard for an election timeout from now on.
    pub(crate) fn keep_awake<P: Platform>(&mut self, cx: &mut Context<P>) {
        self.rest.awake_until = cx.now.plus(cx.options.election_timeout);
        self.end_rest(cx, cx.now);
    }

    /// Ends the rest. A leader sends the shard's next heartbeat at `heartbeat_at`.
    #[cold]
    fn end_rest<P: Platform>(&mut self, cx: &mut Context<P>, heartbeat_at: Time) {
        let peers = &mut cx.heartbeats.peers;
        match core::mem::take(&mut self.rest.state) {
            RestState::Awake => return,
            RestState::Leading => {
                self.raft.wake_as_leader(cx.now, heartbeat_at, |id| {
                    peers.iter().find(|peer| peer.id == id).map_or(Time(0), |peer| peer.answered_at)
                });
                for peer in peers {
                    peer.level.remove(self.position);
                    peer.absent.remove(self.position);
                }
            }
            RestState::Following(slot) => {
                peers[slot].followed.remove(self.position);
                self.raft.wake_as_follower(cx.now, peers[slot].heard_at);
            }
        }
        cx.timers.end_rest(self.position, self.raft.next_wake());
    }
}
