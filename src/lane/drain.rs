//! Drain: stops a lane within a time bound, without losing accepted submits.
//!
//! The lane finishes accepted submits, transfers leadership, flushes the log and disconnects its clients. It starts
//! when the other voters have a quorum without this node, or after a short wait. Nodes are often restarted one after
//! the other: while the previous one is still starting, a new leader would find no majority.
//!
//! The last message to each client is a go-away. Requests are processed in order and answered in order, so a request
//! without a reply before the go-away was not accepted. The lane then discards requests until the client closes. It
//! keeps reading because closing a connection with unread data can lose the last replies.
//!
//! Meanwhile the lane accepts nothing from its peers, and ends its log with a proof. The next start therefore takes no
//! damage for a torn write, and knows how far each shard is committed.

use core::time::Duration;

use super::Platform;
use super::context::Context;
use super::context::drain::{Closing, DrainState, DrainSummary};
use super::shard::Shard;
use crate::log::NoRoom;
use crate::raft::succession::HandoverReason;
use crate::raft::{Input, Role};
use crate::types::Time;

/// The longest time that a drain takes.
pub const DRAIN_BOUND: Duration = Duration::from_secs(3);

/// Election timeouts that a drain waits for other voters to return.
const PEER_RETURN_TIMEOUTS: u32 = 2;

/// Election timeouts, from the request on, that a drain waits for followers that cannot write.
const BLOCKED_TIMEOUTS: u32 = 6;

/// The part of [`DRAIN_BOUND`] in which clients read the go-away and close.
const DISCONNECT_BOUND: Duration = Duration::from_millis(200);

/// Requests a drain, unless one was requested before.
pub(super) fn request<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    if !cx.drain.is_requested() {
        let until = cx.now.plus(DRAIN_BOUND - DISCONNECT_BOUND);
        let begins = cx.now.plus(PEER_RETURN_TIMEOUTS * cx.options.election_timeout).min(until);
        cx.drain = DrainState::Requested { begins, until };
        start_if_dispensable(shards, cx);
    }
}

fn start_if_dispensable<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    if let DrainState::Requested { begins, until } = cx.drain
        && (cx.now >= begins || shards.iter().all(|shard| shard.raft.has_quorum_without_self(cx.now)))
    {
        cx.drain = DrainState::Finishing { until };
        // The next leader must not transfer leadership back.
        shards.iter_mut().for_each(|shard| shard.raft.decline_leadership());
        // Engines must learn that their streams accept no more records.
        cx.due_streams.insert_all();
    }
}

/// Advances the drain up to its last stage. `is_disk_stalled` says that accepted submits do not finish here: they may
/// commit under the next leader.
pub(super) fn poll<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, is_disk_stalled: bool) {
    start_if_dispensable(shards, cx);
    match cx.drain {
        DrainState::Inactive | DrainState::Requested { .. } | DrainState::Disconnecting(_) => {}
        DrainState::Finishing { until } => {
            let is_waiting = |shard: &Shard| !has_finished(shard) && !is_blocked(shard, cx, until);
            if !shards.iter().any(is_waiting) || is_disk_stalled || cx.now >= until {
                transfer_all(shards, cx, until, 0, is_disk_stalled);
            }
        }
        DrainState::Transferring { until, retry_at, attempts } => {
            if cx.now >= retry_at && cx.now < until {
                transfer_all(shards, cx, until, attempts + 1, is_disk_stalled);
            }
            let untransferred_shards = shards.iter().filter(|shard| shard.raft.role() == Role::Leader).count();
            let can_transfer = |shard: &Shard| {
                shard.raft.role() == Role::Leader && !shard.raft.members().is_only_elector(cx.options.node)
            };
            let is_transferred = !shards.iter().any(can_transfer);
            // After a stall, the outcomes of accepted submits may still come.
            let is_done = is_transferred && cx.log.is_flushed() && shards.iter().all(has_finished);
            if is_done || cx.now >= until {
                cx.drain = DrainState::Disconnecting(Closing {
                    clients_until: Some(cx.now.plus(DISCONNECT_BOUND)),
                    log_until: until.max(cx.now).plus(DISCONNECT_BOUND),
                    needs_proof: true,
                    drained: disconnect_clients(shards, cx, untransferred_shards),
                });
            }
        }
    }
}

/// Advances the last stage of the drain. Returns the drain's result at the end.
pub(super) fn close<P: Platform>(cx: &mut Context<P>) -> Option<DrainSummary> {
    let DrainState::Disconnecting(closing) = &mut cx.drain else { return None };
    if closing.needs_proof {
        closing.needs_proof = cx.log.write_last_proof() == Err(NoRoom::Busy);
    } else if cx.log.is_flushed() {
        // Overwriting a segment may have appended copies since.
        closing.needs_proof = cx.log.write_proof() == Err(NoRoom::Busy);
    }
    closing.clients_until.take_if(|until| cx.now >= *until);
    let are_clients_gone = closing.clients_until.is_none() || cx.clients.len() == 0;
    let is_log_closed = !closing.needs_proof && cx.log.is_flushed();
    (are_clients_gone && is_log_closed || cx.now >= closing.log_until).then_some(closing.drained)
}

/// Whether every accepted submit has its outcome.
fn has_finished(shard: &Shard) -> bool {
    shard.pending_submits() == 0 && shard.large_record.is_none()
}

/// Whether a leader still cannot commit after [`BLOCKED_TIMEOUTS`], because too few followers can write. Such a shard
/// must not delay the transfer of the others. `until` is the end of the drain.
fn is_blocked<P: Platform>(shard: &Shard, cx: &Context<P>, until: Time) -> bool {
    let waited = (DRAIN_BOUND - DISCONNECT_BOUND).saturating_sub(until.since(cx.now));
    let raft = &shard.raft;
    waited >= (BLOCKED_TIMEOUTS * cx.options.election_timeout).min(DRAIN_BOUND / 2)
        && raft.commit() < raft.last().index
        && 2 * raft.fit_transfer_targets(cx.now, false).len() < raft.transfer_targets(cx.now).len()
}

/// Transfers every shard that this node leads to the best successor, or to the next one after a failed attempt. A node
/// with a stalled disk steps down then: it may be unable to read what its successors lack. The leader of a
/// blocked shard steps down too: its successors cannot write what they lack.
fn transfer_all<P: Platform>(
    shards: &mut [Shard],
    cx: &mut Context<P>,
    until: Time,
    attempts: usize,
    is_disk_stalled: bool,
) {
    let retry_at = cx.now.plus(cx.options.election_timeout);
    cx.drain = DrainState::Transferring { until, retry_at, attempts };
    for shard in shards.iter_mut().filter(|shard| shard.raft.role() == Role::Leader) {
        let steps_down = attempts > 0 && (is_disk_stalled || is_blocked(shard, cx, until));
        if !steps_down {
            shard.hand_over(cx, HandoverReason::Stopping, attempts);
        } else if shard.successor(cx, HandoverReason::Stopping, 0).is_some() {
            shard.step(cx, Input::StepDown, &[]);
        }
    }
}

/// Answers the submits without an outcome as unknown, and sends a go-away to all clients.
fn disconnect_clients<P: Platform>(
    shards: &mut [Shard],
    cx: &mut Context<P>,
    untransferred_shards: usize,
) -> DrainSummary {
    let mut unknown_submits = 0;
    for shard in shards {
        unknown_submits += shard.pending_submits();
        shard.pending.give_up_commits(&mut cx.clients);
        shard.pending.give_up_writes(&mut cx.clients);
        shard.reads.clear();
        shard.abandon_large_record(cx, None);
    }
    cx.clients.send_go_away();
    DrainSummary { unknown_submits, untransferred_shards }
}
