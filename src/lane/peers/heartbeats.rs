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

use crate::io::PeerTransport;
use crate::lane::context::Context;
use crate::lane::context::rests::Heartbeats;
use crate::lane::shard::Shard;
use crate::lane::shard::rest::RestState;
use crate::lane::{Observer, Platform};
use crate::types::{NodeId, Time};
use crate::wire::heartbeat::Heartbeat;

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
        let Shard { raft, rest, balance, commit_samples, .. } = &mut shards[position];
        if rest.lead(raft, balance, cx) {
            commit_samples.settle(raft);
        }
        from = position + 1;
    }
    let met = cx.connected_peers.met();
    let Heartbeats { peers, frame, .. } = &mut cx.heartbeats;
    let mut has_sent = false;
    for peer in peers {
        // A lost frame is like a late frame.
        if core::mem::take(&mut peer.is_answer_due) {
            has_sent |= link.send(peer.id, &[Heartbeat::encode(frame, true, peer.refused.words())]).is_ok();
        }
        if is_due && met.contains(peer.id) && !(peer.level.is_empty() && peer.absent.is_empty()) {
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
pub(crate) fn on_connected<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    for shard in shards.iter_mut().filter(|shard| shard.rest.state() == RestState::Leading) {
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
            let Shard { raft, rest, commit_samples, .. } = &mut shards[position];
            if rest.follow(raft, cx, slot) {
                commit_samples.settle(raft);
            }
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
