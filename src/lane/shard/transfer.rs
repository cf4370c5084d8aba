//! Transfer of a shard's leadership while this node cannot serve.

use super::Shard;
use crate::io::Disk;
use crate::lane::context::Context;
use crate::lane::events::Impairment;
use crate::lane::{LaneOptions, Observer, Platform};
use crate::log::{Log, NoRoom, RecordClass};
use crate::raft::succession::HandoverReason;
use crate::raft::{Input, Role};
use crate::types::{Index, Time};
use crate::wire::client::Outcome;

/// Minimum time, in election timeouts, that a new leader keeps leadership although its disk or its core is slow.
const NEW_LEADER_TIMEOUTS: u32 = 2;

/// Pause, in election timeouts, between a failed transfer and the attempt with the next node.
const RETRY_TIMEOUTS: u32 = 8;

/// Election timeouts for which a leader with a full log waits for the copy of a checkpoint. No record commits
/// meanwhile, whereas the node that has saved the checkpoint has room.
const COPY_TIMEOUTS: u32 = 5;

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TransferAttempts {
    pub(crate) made: usize,
    next_at: Time,
}

impl TransferAttempts {
    /// The state for a shard that this node has led since `now`.
    pub(crate) fn of_new_leader(now: Time, options: &LaneOptions) -> TransferAttempts {
        TransferAttempts { made: 0, next_at: now.plus(NEW_LEADER_TIMEOUTS * options.election_timeout) }
    }
}

impl Shard {
    /// Transfers leadership to a node that can serve, if this node leads and such a node exists. With a stalled disk it
    /// steps down after a failed attempt. Returns whether it did either.
    pub(crate) fn transfer_leadership<P: Platform>(&mut self, cx: &mut Context<P>, why: Impairment) -> bool {
        let is_free = self.raft.role() == Role::Leader && self.raft.transfer_target().is_none();
        let TransferAttempts { made, next_at } = self.transfer_attempts;
        // A leader with a full log accepts nothing, so it loses nothing by transferring at once.
        let is_due = cx.now >= next_at || (why == Impairment::LogFull && made == 0);
        let has_reserve = why == Impairment::LogFull
            && cx.is_catalog(self.id)
            && cx.log.room_for_class(Some(self.id), RecordClass::Catalog, 0).is_ok();
        if !is_free || !is_due || has_reserve || cx.drain.is_requested() {
            return false;
        }
        if why == Impairment::LogFull && self.awaits_checkpoint(cx) {
            return false;
        }
        if why == Impairment::DiskStalled && made > 0 {
            cx.observer.leadership_released(self.id, None, why);
            self.step(cx, Input::StepDown, &[]);
            return true;
        }
        let reason = match why {
            Impairment::LogFull => HandoverReason::LogFull(self.raft.last().index),
            Impairment::LogDamaged => HandoverReason::LogLost,
            Impairment::DiskStalled => HandoverReason::DiskStalled,
            Impairment::DiskSlow | Impairment::CoreOverloaded => HandoverReason::Slow,
        };
        let Some(to) = self.hand_over(cx, reason, made) else { return false };
        let pause = if why == Impairment::DiskStalled { 1 } else { RETRY_TIMEOUTS };
        let next_at = cx.now.plus(pause * cx.options.election_timeout);
        self.transfer_attempts = TransferAttempts { made: made + 1, next_at };
        cx.observer.leadership_released(self.id, Some(to), why);
        true
    }

    /// Returns whether this leader must reject records, because a majority of lost logs might commit them.
    #[inline]
    pub(super) fn lacks_sound_log<P: Platform>(&self, cx: &Context<P>) -> bool {
        cx.admission.has_lost_log && self.raft.role() == Role::Leader && self.has_unfit_majority(cx.now)
    }

    /// Returns whether this leader and the voters that are silent or impaired form a majority. A voter with a lost log
    /// reports an impairment.
    #[cold]
    fn has_unfit_majority(&self, now: Time) -> bool {
        let voters = self.raft.members().voters;
        voters.iter().filter(|voter| !self.raft.is_fit_follower(*voter, now)).count() >= voters.majority()
    }

    /// Returns the answer to a submit for which the log has no room. [`Outcome::NotLeader`] if another node has room:
    /// it leads soon, and the client retries until then. [`Outcome::LogFull`] if no node has room.
    pub(crate) fn reject_log_full<P: Platform>(&mut self, cx: &mut Context<P>, len_bytes: usize) -> Outcome {
        cx.admission.shortage = Some((len_bytes, cx.now));
        // A fit successor promises only what this log has, too. It would reject the record, and pass leadership back.
        if !is_full(&cx.log) {
            return Outcome::LogFull;
        }
        // An immediate transfer saves the client an error.
        self.transfer_leadership(cx, Impairment::LogFull);
        let leader = self.raft.transfer_target();
        let has_successor = leader.is_some() || self.successor(cx, HandoverReason::LogFull(Index::ZERO), 0).is_some();
        if has_successor { Outcome::NotLeader { leader } } else { Outcome::LogFull }
    }

    /// Whether a leader with a full log keeps the stream, because its node is about to fetch a follower's checkpoint.
    /// A transfer would end the epoch of the engine that leads here. Call it repeatedly while the log is full.
    pub(crate) fn awaits_checkpoint<P: Platform>(&mut self, cx: &Context<P>) -> bool {
        let hints = cx.streams.as_ref().filter(|_| cx.is_stream(self.id)).map(|streams| &streams.table.hints);
        if !hints.is_some_and(|hints| hints.wants_copy() && !hints.is_absent()) || cx.log.writer().lacks_space() {
            return false;
        }
        let timeout = cx.options.election_timeout;
        let full = self.stream.full_during.filter(|(_, last)| cx.now.since(*last) < 2 * timeout);
        let since = full.map_or(cx.now, |(since, _)| since);
        self.stream.full_during = Some((since, cx.now));
        cx.now.since(since) < COPY_TIMEOUTS * timeout
    }
}

pub(crate) fn is_full<D: Disk>(log: &Log<D>) -> bool {
    log.is_filled() || log.room_for(0) == Err(NoRoom::Full)
}
