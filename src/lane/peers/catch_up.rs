//! Catch-up: how a peer that has fallen behind gets the old entries of all shards that this lane leads.
//!
//! Such a peer *lags*. It gets the lane's log in the log's order, in *rounds* of a few hundred kilobytes. One read thus
//! serves all shards, and the peer's log holds no young record before old records. New entries queue up, too.
//!
//! | A round starts if | Limit of bytes in flight |
//! |---|---|
//! | commits depend on the peer | [`WINDOW_BYTES`] |
//! | the log has grown: the peer gets half as much again, so it gains under any load | [`WINDOW_BYTES`] |
//! | the [pace](crate::types::pace) allows it, or the lane is idle | [`SPARE_WINDOW_BYTES`] |
//!
//! A shard leaves this order if its clients wait for the peer and it lacks little, or if it would block the order.

use core::time::Duration;

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::backlogs::{CatchUps, Queued, ROUND_BYTES, ROUND_BYTES_MAX, WrittenEnd};
use crate::lane::context::outbox::Pass;
use crate::lane::context::window::WindowUser;
use crate::lane::shard::Shard;
use crate::lane::shard::backlog::awaits_followers;
use crate::limits::PEER_OUTGOING_BYTES_MAX;
use crate::raft::Intake;
use crate::types::progress::TransferMeter;
use crate::types::{NodeId, Time};

/// Bytes in flight to a lagging peer. The link still has room for a round, whose last record may be long.
const WINDOW_BYTES: u64 = PEER_OUTGOING_BYTES_MAX as u64 - 3 * ROUND_BYTES_MAX;

/// Bytes in flight up to which a round starts that neither commits nor the load call for.
const SPARE_WINDOW_BYTES: u64 = 2 << 20;

/// The most that the growth of the log entitles a peer to at once.
const OWED_BYTES_MAX: u64 = 4 << 20;

/// Heartbeats after which a silent peer is absent, and within which all shards learn what a returned peer lacks.
const ABSENCE_HEARTBEATS: u32 = 2;

/// Pause after the log had no memory for a read.
const READ_RETRY: Duration = Duration::from_millis(1);

/// The backlog of a lagging peer, over all shards.
struct Survey {
    oldest: Queued,
    in_flight_bytes: u64,
    is_needed: bool,
    /// Whether the peer is needed for entries that are not committed yet.
    is_awaited: bool,
}

/// The reason for a round.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundCause {
    Hurry,
    Load,
    Pace,
}

/// Notes a frame of a peer, or a new connection to it.
#[inline]
pub(crate) fn on_contact<P: Platform>(cx: &mut Context<P>, from: NodeId, is_new: bool) {
    let Some(slot) = cx.catch_ups.slot_of(from) else { return };
    let peer = &mut cx.catch_ups.peers[slot];
    let absence_ns = (cx.options.heartbeat.as_nanos() as u64).saturating_mul(ABSENCE_HEARTBEATS.into());
    if is_new || cx.now.0.saturating_sub(peer.heard_at.0) > absence_ns {
        peer.surveyed_at = Time(cx.now.0.saturating_add(absence_ns));
    }
    peer.heard_at = cx.now;
    if cx.catch_ups.lagging.contains(from) {
        cx.catch_ups.look_at(slot, cx.now, &mut cx.timers);
    }
}

/// Notes that a read of the log has ended.
pub(crate) fn on_fetched<P: Platform>(cx: &mut Context<P>) {
    for peer in cx.catch_ups.lagging.iter() {
        if let Some(slot) = cx.catch_ups.slot_of(peer) {
            cx.catch_ups.look_at(slot, cx.now, &mut cx.timers);
        }
    }
}

/// Starts a round for a peer whose link has room again, if one is due.
pub(super) fn on_room<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, peer: NodeId) {
    if let Some(slot) = cx.catch_ups.slot_of(peer) {
        let next = look(shards, cx, slot);
        cx.catch_ups.look_at(slot, next, &mut cx.timers);
    }
}

/// Starts at most one round for each lagging peer.
pub(crate) fn run<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    for peer in cx.catch_ups.lagging.iter() {
        let Some(slot) = cx.catch_ups.slot_of(peer) else { continue };
        if cx.now >= cx.catch_ups.peers[slot].look_at {
            cx.catch_ups.peers[slot].look_at = look(shards, cx, slot);
        }
        cx.timers.wake_by(cx.catch_ups.peers[slot].look_at);
    }
    cx.latencies.catch_up.is_running = !cx.catch_ups.lagging.is_empty() || cx.log.has_repairs();
}

/// Starts a round if one is due. Returns when to look again, unless the peer answers or a read ends earlier.
fn look<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, slot: usize) -> Time {
    let Some(survey) = survey(shards, cx, slot) else { return Time::NEVER };
    let later = cx.now.plus(cx.options.heartbeat);
    let end = cx.log.writer().end_offset();
    let peer = &mut cx.catch_ups.peers[slot];
    let grown = end - core::mem::replace(&mut peer.owed_until, end);
    peer.owed_bytes = (peer.owed_bytes + grown + grown / 2).min(OWED_BYTES_MAX);
    peer.is_needed = survey.is_needed;
    let left_bytes =
        peer.left_bytes(survey.oldest.offset, WrittenEnd { offset: end, record_bytes: cx.log.writer().record_bytes() });
    peer.meter.note(cx.now, 0, left_bytes);
    if cx.now < peer.surveyed_at && shards.len() > 1 && !survey.is_awaited {
        return peer.surveyed_at;
    }
    if !survey.oldest.has_room || cx.now.since(peer.heard_at) > cx.options.election_timeout {
        return later;
    }
    let (cause, round_bytes) = match choose_round(cx, slot, &survey) {
        Ok(round) => round,
        Err(at) => return at.min(later),
    };
    let read_bytes = 2 * round_bytes.max(ROUND_BYTES);
    let Some(offset) = start_of_round(shards, cx, slot, survey.oldest, read_bytes) else {
        return if cx.log.entries().oldest_read().is_some() { later } else { cx.now.plus(READ_RETRY) };
    };
    let window = cx.outbox.window(cx.catch_ups.peers[slot].id);
    if window.is_some_and(|window| window.room_or_wait(WindowUser::Rounds).is_none()) {
        return later;
    }
    let sent_bytes = send_round(shards, cx, slot, offset + round_bytes);
    // Sweeps have one cursor, which several peers would move back and forth.
    if cx.catch_ups.lagging.len() == 1 {
        let Queued { position, index, .. } = survey.oldest;
        cx.log.fetcher().sweep_ahead(shards[position].id, index, offset, read_bytes);
    }
    cx.catch_ups.peers[slot].meter.note(cx.now, sent_bytes, left_bytes.saturating_sub(sent_bytes));
    let passed_bytes = offset.saturating_sub(core::mem::replace(&mut cx.catch_ups.peers[slot].round_offset, offset));
    if cause == RoundCause::Pace {
        // Few entries may have needed a long read.
        cx.latencies.catch_up.pace.charge(cx.now, sent_bytes.max(passed_bytes.min(round_bytes) / 2));
    } else {
        let peer = &mut cx.catch_ups.peers[slot];
        peer.owed_bytes = peer.owed_bytes.saturating_sub(sent_bytes);
    }
    // The next turn may already have new entries, which would keep the peer lagging.
    if offset + round_bytes > end && self::survey(shards, cx, slot).is_none() {
        return Time::NEVER;
    }
    if sent_bytes == 0 { later } else { cx.now }
}

/// Returns the cause and the size of a round that may start now, or else when one may.
fn choose_round<P: Platform>(cx: &Context<P>, slot: usize, survey: &Survey) -> Result<(RoundCause, u64), Time> {
    let owed_bytes = cx.catch_ups.peers[slot].owed_bytes;
    let catch_up = &cx.latencies.catch_up;
    if survey.in_flight_bytes >= WINDOW_BYTES {
        Err(Time::NEVER)
    } else if survey.is_needed {
        Ok((RoundCause::Hurry, ROUND_BYTES_MAX))
    } else if owed_bytes >= ROUND_BYTES {
        Ok((RoundCause::Load, owed_bytes.min(ROUND_BYTES_MAX)))
    } else if survey.in_flight_bytes >= SPARE_WINDOW_BYTES {
        Err(Time::NEVER)
    } else if catch_up.is_idle(cx.now, cx.options.election_timeout) {
        Ok((RoundCause::Hurry, ROUND_BYTES_MAX))
    } else if cx.now >= catch_up.pace.next_at() {
        Ok((RoundCause::Pace, catch_up.pace.piece_bytes().min(ROUND_BYTES)))
    } else {
        Err(catch_up.pace.next_at())
    }
}

/// Returns the offset at which a round starts. Starts a read instead if the oldest entry is not in memory.
fn start_of_round<P: Platform>(
    shards: &[Shard],
    cx: &mut Context<P>,
    slot: usize,
    oldest: Queued,
    read_bytes: u64,
) -> Option<u64> {
    let CatchUps { peers, queue, .. } = &mut cx.catch_ups;
    let peer = &mut peers[slot];
    // A read makes the offset of its entry exact, so that another entry may seem older. Each would evict the other.
    let read = queue.iter().find(|queued| queued.has_room && peer.read_for == Some((queued.position, queued.index)));
    let mut candidates = core::iter::once(&oldest).chain(read);
    if let Some(first) =
        candidates.find(|queued| cx.log.entries().is_in_memory(shards[queued.position].id, queued.index))
    {
        return Some(first.offset);
    }
    if cx.log.fetcher().sweep_from(shards[oldest.position].id, oldest.index, read_bytes as usize) {
        peer.read_for = Some((oldest.position, oldest.index));
    }
    None
}

/// Finds what a lagging peer lacks. Ends the catch-up if no entry waits for a round.
fn survey<P: Platform>(shards: &[Shard], cx: &mut Context<P>, slot: usize) -> Option<Survey> {
    let CatchUps { peers, lagging, queue, .. } = &mut cx.catch_ups;
    let peer = &mut peers[slot];
    let mut in_flight_bytes = 0;
    let mut is_needed = false;
    let mut is_awaited = false;
    queue.clear();
    for position in peer.shards.iter() {
        let shard = &shards[position];
        let Some(backlog) = shard.raft.backlog(peer.id, cx.now).filter(|it| it.intake == Intake::Steady) else {
            continue;
        };
        in_flight_bytes += backlog.in_flight_bytes;
        let Some(index) = backlog.unsent.filter(|index| !cx.log.entries().is_unreadable(shard.id, *index)) else {
            continue;
        };
        queue.push(Queued {
            position,
            index,
            offset: cx.log.entries().offset_of(shard.id, index),
            has_room: backlog.has_room,
        });
        if shard.raft.needs_follower(peer.id, *lagging, cx.now) {
            is_needed = true;
            is_awaited |= awaits_followers(&shard.raft);
        }
    }
    let Some(&oldest) = queue.iter().min_by_key(|queued| queued.offset) else {
        peer.shards.clear();
        peer.meter = TransferMeter::default();
        peer.first_end = None;
        *lagging = lagging.without(peer.id);
        return None;
    };
    Some(Survey { oldest, in_flight_bytes, is_needed, is_awaited })
}

/// Sends the queued entries that are in memory and begin before the offset `end`. Returns their length in bytes.
fn send_round<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, slot: usize, end: u64) -> u64 {
    let pass = Pass { to: cx.catch_ups.peers[slot].id, end: Some(end) };
    let mut queue = core::mem::take(&mut cx.catch_ups.queue);
    queue.retain(|queued| queued.offset < end);
    queue.sort_unstable_by_key(|queued| queued.offset);
    let mut sent_bytes = 0;
    for queued in &queue {
        sent_bytes += shards[queued.position].send_entries(cx, Some(pass)).passed_bytes;
        cx.active.insert(queued.position);
    }
    cx.catch_ups.queue = queue;
    sent_bytes
}
