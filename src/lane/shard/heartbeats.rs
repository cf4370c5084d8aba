//! One heartbeat for each peer instead of each shard.
//!
//! A leader whose followers have everything lets its shard *rest* (`raft/rest.rs`). Once per heartbeat interval the
//! lane sends each peer the set of shards that rest with it. The peer compares sets, 64 shards at a time, and visits
//! only shards that have entered or left the set. It answers with the shards in which it cannot rest.
//!
//! | A resting shard wakes | As leader | As follower |
//! |---|---|---|
//! | at any input, and at a new entry | yes | yes |
//! | if the peer is late | after two intervals | after one and a quarter |
//! | if the peer's set says so | the follower refuses | the leader omits the shard |
//! | if a peer connects, or an absent follower answers | yes | |
//!
//! A shard that is awake sends and expects heartbeats of its own. Shards stay awake while a connected follower has an
//! older wire version, and in a lane with a single shard.

use alloc::vec::Vec;
use core::time::Duration;

use super::Shard;
use crate::io::PeerTransport;
use crate::lane::context::{Context, ShardSet};
use crate::lane::{LaneOptions, Observer, Platform};
use crate::raft::RestingFollowers;
use crate::types::{Index, NodeId, NodeSet, Time};
use crate::wire::frame::{FrameBuilder, FrameKind};
use crate::wire::heartbeat::Heartbeat;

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

pub(crate) struct Heartbeats {
    peers: Vec<PeerHeartbeats>,
    /// Peers whose last connection supports these heartbeats.
    supporting: NodeSet,
    next_at: Time,
    frame: FrameBuilder,
}

struct PeerHeartbeats {
    id: NodeId,
    /// Resting shards that this node leads, in which the peer has the whole log.
    level: ShardSet,
    /// Resting shards that this node leads, in which the peer is absent.
    absent: ShardSet,
    /// When the peer has last answered the lane, or a shard of `level` before its rest.
    answered_at: Time,
    /// Resting shards that the peer leads.
    followed: ShardSet,
    /// When the peer's last heartbeat arrived.
    heard_at: Time,
    /// Shards of that heartbeat that do not rest on this node.
    refused: ShardSet,
    is_answer_due: bool,
}

impl Heartbeats {
    pub(crate) fn new(options: &LaneOptions, shards: usize, now: Time) -> Heartbeats {
        let peers = options.peers.iter().map(|id| PeerHeartbeats::new(*id, shards)).collect();
        let next_at = if shards > 1 && !options.peers.is_empty() { now } else { Time::NEVER };
        Heartbeats { peers, supporting: NodeSet::default(), next_at, frame: FrameBuilder::new(FrameKind::Heartbeat) }
    }

    pub(crate) fn add_peer(&mut self, id: NodeId, shards: usize, now: Time) {
        self.peers.push(PeerHeartbeats::new(id, shards));
        if shards > 1 && self.next_at == Time::NEVER {
            self.next_at = now;
        }
    }

    /// Extends all deadlines for peers by a time during which this lane did not run.
    pub(crate) fn extend_deadlines(&mut self, by: Duration) {
        for peer in &mut self.peers {
            peer.answered_at = peer.answered_at.plus(by);
            peer.heard_at = peer.heard_at.plus(by);
        }
    }

    fn slot_of(&self, peer: NodeId) -> Option<usize> {
        self.peers.iter().position(|it| it.id == peer)
    }
}

impl PeerHeartbeats {
    fn new(id: NodeId, shards: usize) -> PeerHeartbeats {
        PeerHeartbeats {
            id,
            level: ShardSet::new(shards),
            absent: ShardSet::new(shards),
            answered_at: Time(0),
            followed: ShardSet::new(shards),
            heard_at: Time(0),
            refused: ShardSet::new(shards),
            is_answer_due: false,
        }
    }
}

/// Wakes the shards of late peers, and sends the heartbeats and answers that are due. Call it before the shards' ticks.
/// Returns when to call it again.
pub(crate) fn run<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) -> Time {
    let is_due = cx.now >= cx.heartbeats.next_at;
    if is_due {
        cx.heartbeats.next_at = cx.now.plus(cx.options.heartbeat);
    }
    let mut next = cx.heartbeats.next_at;
    for slot in 0..cx.heartbeats.peers.len() {
        next = next.min(watch(shards, cx, slot));
    }
    let mut from = 0;
    while is_due && let Some(position) = cx.timers.awake.next(from) {
        shards[position].rest_if_idle(cx);
        from = position + 1;
    }
    let Heartbeats { peers, supporting, frame, .. } = &mut cx.heartbeats;
    let mut has_sent = false;
    for peer in peers {
        // A lost frame is like a late frame.
        if core::mem::take(&mut peer.is_answer_due) {
            has_sent |= link.send(peer.id, &[Heartbeat::encode(frame, true, peer.refused.words())]).is_ok();
        }
        if is_due && supporting.contains(peer.id) && !(peer.level.is_empty() && peer.absent.is_empty()) {
            has_sent |= link.send(peer.id, &[Heartbeat::encode(frame, false, peer.level.words())]).is_ok();
        }
    }
    if has_sent {
        link.flush();
    }
    next
}

/// Wakes the shards that rest with a peer if it is late. Returns when it will be.
fn watch<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, slot: usize) -> Time {
    let heartbeat = cx.options.heartbeat;
    let mut next = Time::NEVER;
    let answer_by = cx.heartbeats.peers[slot].answered_at.plus(2 * heartbeat);
    while let Some(position) = cx.heartbeats.peers[slot].level.next(0) {
        if cx.now < answer_by {
            next = answer_by;
            break;
        }
        shards[position].keep_awake(cx);
    }
    let heartbeat_by = cx.heartbeats.peers[slot].heard_at.plus(heartbeat + heartbeat / 4);
    while let Some(position) = cx.heartbeats.peers[slot].followed.next(0) {
        if cx.now < heartbeat_by {
            return next.min(heartbeat_by);
        }
        shards[position].wake(cx);
    }
    next
}

/// Handles a new connection. The peer may run another release now, or on another directory.
pub(crate) fn on_connected<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, peer: NodeId) {
    cx.heartbeats.supporting = cx.heartbeats.supporting.without(peer);
    if cx.observer.speaks_version_4(peer) {
        cx.heartbeats.supporting.insert(peer);
    }
    for shard in shards.iter_mut().filter(|shard| shard.rest.state == RestState::Leading) {
        shard.keep_awake(cx);
    }
}

/// Handles a heartbeat of a peer, or its answer.
pub(crate) fn on_frame<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, from: NodeId, frame: &[u8]) {
    let Some(slot) = cx.heartbeats.slot_of(from) else { return };
    match Heartbeat::decode(frame, shards.len()) {
        Ok(answer) if answer.is_answer => on_answer(shards, cx, slot, &answer),
        Ok(heartbeat) => on_heartbeat(shards, cx, slot, &heartbeat),
        Err(malformed) => cx.observer.malformed_frame(from, &malformed),
    }
}

fn on_heartbeat<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, slot: usize, heartbeat: &Heartbeat<'_>) {
    cx.heartbeats.peers[slot].refused.clear();
    // An impairment of the lane shows in every shard, and only a shard's own acknowledgements report it.
    let is_fit = shards[0].raft.is_fit();
    for (number, offered) in heartbeat.words().take(shards.len().div_ceil(64)).enumerate() {
        let followed = cx.heartbeats.peers[slot].followed.words()[number];
        let unchanged = if is_fit { followed & offered } else { 0 };
        for position in positions(number, followed & !unchanged) {
            shards[position].wake(cx);
        }
        for position in positions(number, offered & !unchanged) {
            shards[position].follow_into_rest(cx, slot);
        }
    }
    let peer = &mut cx.heartbeats.peers[slot];
    peer.heard_at = cx.now;
    peer.is_answer_due = true;
    cx.timers.wake_by(cx.now);
}

fn on_answer<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, slot: usize, answer: &Heartbeat<'_>) {
    for (number, refused) in answer.words().take(shards.len().div_ceil(64)).enumerate() {
        let peer = &cx.heartbeats.peers[slot];
        for position in positions(number, refused & peer.level.words()[number] | peer.absent.words()[number]) {
            shards[position].keep_awake(cx);
        }
    }
    cx.heartbeats.peers[slot].answered_at = cx.now;
}

/// Returns the positions of the shards in one word of a set.
fn positions(number: usize, word: u64) -> impl Iterator<Item = usize> {
    let rests = core::iter::successors(Some(word), |rest| Some(rest & rest.wrapping_sub(1)));
    rests.take_while(|rest| *rest != 0).map(move |rest| 64 * number + rest.trailing_zeros() as usize)
}

impl Shard {
    /// As leader, rests if the log has not grown for an election timeout and nothing else is left to do.
    fn rest_if_idle<P: Platform>(&mut self, cx: &mut Context<P>) {
        let last = self.raft.last().index;
        if core::mem::replace(&mut self.rest.last, last) != last {
            self.rest.awake_until = cx.now.plus(cx.options.election_timeout);
        }
        if cx.now < self.rest.awake_until || cx.drain.is_requested() {
            return;
        }
        let Some(RestingFollowers { level, absent }) = self.raft.may_rest(cx.now) else { return };
        let connected: NodeSet = absent.iter().filter(|peer| cx.connected_peers.store_tag(*peer).is_some()).collect();
        let until = self.balance_due_at(cx, absent);
        if level.is_empty()
            || !level.union(connected).difference(cx.heartbeats.supporting).is_empty()
            || until <= cx.now
        {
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

    fn follow_into_rest<P: Platform>(&mut self, cx: &mut Context<P>, slot: usize) {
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
