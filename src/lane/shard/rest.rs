//! A shard's rest, during which the lane's [heartbeats](crate::lane::peers::heartbeats) replace its own.

use super::balance::LeaderBalance;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::raft::{Raft, RestingFollowers};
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
    /// The shard's index among the lane's shards.
    position: usize,
    state: RestState,
    /// The last index at the previous heartbeat of the lane.
    last: Index,
    /// As leader, the shard stays awake until this time.
    awake_until: Time,
}

impl Rest {
    pub(super) fn new(position: usize) -> Rest {
        Rest { position, ..Rest::default() }
    }

    pub(crate) fn state(&self) -> RestState {
        self.state
    }

    /// As leader, rests if the log has not grown for an election timeout and nothing else is left to do. Returns
    /// whether it does.
    pub(crate) fn lead<P: Platform>(&mut self, raft: &mut Raft, balance: &LeaderBalance, cx: &mut Context<P>) -> bool {
        let last = raft.last().index;
        if core::mem::replace(&mut self.last, last) != last {
            self.awake_until = cx.now.plus(cx.options.election_timeout);
        }
        if cx.now < self.awake_until || cx.drain.is_requested() {
            return false;
        }
        let Some(RestingFollowers { level, absent }) = raft.may_rest(cx.now) else { return false };
        let until = balance.due_at(raft, cx, absent);
        if level.is_empty() || !level.difference(cx.connected_peers.met()).is_empty() || until <= cx.now {
            return false;
        }
        for peer in &mut cx.heartbeats.peers {
            if level.contains(peer.id) {
                peer.answered_at = peer.answered_at.max(raft.heard_at(peer.id));
                peer.level.insert(self.position);
            } else if absent.contains(peer.id) {
                peer.absent.insert(self.position);
            }
        }
        raft.rest_as_leader(level, until);
        self.begin(raft, cx, RestState::Leading);
        true
    }

    /// As follower, rests with the leader at this slot of the peers, or refuses. Returns whether it rests.
    pub(crate) fn follow<P: Platform>(&mut self, raft: &mut Raft, cx: &mut Context<P>, slot: usize) -> bool {
        self.wake(raft, cx);
        let peer = &mut cx.heartbeats.peers[slot];
        if raft.rest_as_follower(cx.now, peer.id) {
            peer.followed.insert(self.position);
            self.begin(raft, cx, RestState::Following(slot));
        } else {
            peer.refused.insert(self.position);
            cx.timers.set(self.position, raft.next_wake());
        }
        self.state != RestState::Awake
    }

    fn begin<P: Platform>(&mut self, raft: &Raft, cx: &mut Context<P>, state: RestState) {
        assert_eq!(self.state, RestState::Awake, "only an awake shard begins to rest");
        self.state = state;
        cx.timers.rest(self.position, raft.next_wake());
    }

    /// Ends the rest, if the shard rests. It may rest again at the lane's next heartbeat.
    #[inline]
    pub(super) fn wake<P: Platform>(&mut self, raft: &mut Raft, cx: &mut Context<P>) {
        if self.state != RestState::Awake {
            self.end(raft, cx, cx.heartbeats.next_at);
        }
    }

    /// As leader, sends heartbeats of this shard for an election timeout from now on.
    pub(super) fn keep_awake<P: Platform>(&mut self, raft: &mut Raft, cx: &mut Context<P>) {
        self.awake_until = cx.now.plus(cx.options.election_timeout);
        self.end(raft, cx, cx.now);
    }

    /// Ends the rest. A leader sends the shard's next heartbeat at `heartbeat_at`.
    #[cold]
    fn end<P: Platform>(&mut self, raft: &mut Raft, cx: &mut Context<P>, heartbeat_at: Time) {
        let peers = &mut cx.heartbeats.peers;
        match core::mem::take(&mut self.state) {
            RestState::Awake => return,
            RestState::Leading => {
                raft.wake_as_leader(cx.now, heartbeat_at, |id| {
                    peers.iter().find(|peer| peer.id == id).map_or(Time(0), |peer| peer.answered_at)
                });
                for peer in peers {
                    peer.level.remove(self.position);
                    peer.absent.remove(self.position);
                }
            }
            RestState::Following(slot) => {
                peers[slot].followed.remove(self.position);
                raft.wake_as_follower(cx.now, peers[slot].heard_at);
            }
        }
        cx.timers.end_rest(self.position, raft.next_wake());
    }
}
