//! Decides when a leader gives its shard away: while its node cannot serve, and to follow shard 0.

use crate::io::Disk;
use crate::lane::context::Context;
use crate::lane::events::Impairment;
use crate::lane::{LaneOptions, Platform};
use crate::log::{Log, NoRoom, RecordClass};
use crate::raft::succession::HandoverReason;
use crate::raft::{Raft, Role};
use crate::types::{ShardId, Time};

/// Minimum time, in election timeouts, that a new leader keeps leadership although its disk or its core is slow.
const NEW_LEADER_TIMEOUTS: u32 = 2;

/// Pause, in election timeouts, between a failed transfer and the attempt with the next node.
const RETRY_TIMEOUTS: u32 = 8;

/// Election timeouts for which a leader with a full log waits for the copy of a checkpoint. No record commits
/// meanwhile, whereas the node that has saved the checkpoint has room.
const COPY_TIMEOUTS: u32 = 5;

/// Election timeouts between two transfers of a stream to the leader of shard 0.
const FOLLOW_TIMEOUTS: u32 = 2;

/// The attempts of a shard's leader to transfer leadership, and the pauses between them.
#[derive(Default)]
pub(crate) struct LeaderDuties {
    /// The number of attempts because this node cannot serve, or leaves the voters.
    attempts: usize,
    next_at: Time,
    /// The first and the last time at which this leader has found its log full, while it waited for a checkpoint.
    full_during: Option<(Time, Time)>,
    /// This leader does not transfer the stream to the leader of shard 0 before this time.
    follows_at: Time,
    /// That time for a stream that has come back. Two nodes may each take the other for the leader of shard 0.
    follows_again_at: Time,
}

/// The way in which a leader that cannot serve gives up.
pub(super) enum Retreat {
    /// A transfer, after this number of failed attempts.
    HandOver(HandoverReason, usize),
    StepDown,
}

impl LeaderDuties {
    pub(super) fn on_role_change(&mut self, role: Role, now: Time, options: &LaneOptions) {
        self.follows_at = self.follows_again_at;
        if role == Role::Leader {
            self.attempts = 0;
            self.next_at = now.plus(NEW_LEADER_TIMEOUTS * options.election_timeout);
        }
    }

    /// Returns the step that is due if this node leads, and cannot serve. With a stalled disk it steps down after a
    /// failed attempt.
    pub(super) fn due_retreat<P: Platform>(
        &mut self,
        why: Impairment,
        shard: ShardId,
        raft: &Raft,
        cx: &Context<P>,
    ) -> Option<Retreat> {
        let is_free = raft.role() == Role::Leader && raft.transfer_target().is_none();
        let is_full = why == Impairment::LogFull;
        // A leader with a full log accepts nothing, so it loses nothing by transferring at once.
        let is_due = cx.now >= self.next_at || (is_full && self.attempts == 0);
        let has_reserve =
            is_full && cx.is_catalog(shard) && cx.log.room_for_class(Some(shard), RecordClass::Catalog, 0).is_ok();
        if !is_free || !is_due || has_reserve || cx.drain.is_requested() {
            return None;
        }
        let reason = match why {
            Impairment::LogFull if self.awaits_checkpoint(shard, cx) => return None,
            Impairment::LogFull => HandoverReason::LogFull(raft.last().index),
            Impairment::LogDamaged => HandoverReason::LogLost,
            Impairment::DiskStalled if self.attempts > 0 => return Some(Retreat::StepDown),
            Impairment::DiskStalled => HandoverReason::DiskStalled,
            Impairment::DiskSlow | Impairment::CoreOverloaded => HandoverReason::Slow,
        };
        Some(Retreat::HandOver(reason, self.attempts))
    }

    /// Whether a leader with a full log keeps the stream, because its node is about to fetch a follower's checkpoint.
    /// A transfer would end the epoch of the engine that leads here. Call it repeatedly while the log is full.
    fn awaits_checkpoint<P: Platform>(&mut self, shard: ShardId, cx: &Context<P>) -> bool {
        let hints = cx.streams.as_ref().filter(|_| cx.is_stream(shard)).map(|streams| &streams.table.hints);
        if !hints.is_some_and(|hints| hints.wants_copy() && !hints.is_absent()) || cx.log.writer().lacks_space() {
            return false;
        }
        let timeout = cx.options.election_timeout;
        let full = self.full_during.filter(|(_, last)| cx.now.since(*last) < 2 * timeout);
        let since = full.map_or(cx.now, |(since, _)| since);
        self.full_during = Some((since, cx.now));
        cx.now.since(since) < COPY_TIMEOUTS * timeout
    }

    /// Notes that the transfer of a retreat has begun.
    pub(super) fn note_retreat(&mut self, why: Impairment, now: Time, options: &LaneOptions) {
        let pause = if why == Impairment::DiskStalled { 1 } else { RETRY_TIMEOUTS };
        self.next_at = now.plus(pause * options.election_timeout);
        self.count_attempt();
    }

    /// Counts an attempt. Returns the number of earlier attempts.
    pub(super) fn count_attempt(&mut self) -> usize {
        self.attempts += 1;
        self.attempts - 1
    }

    /// Notes that the node can serve again.
    pub(crate) fn forget_attempts(&mut self) {
        self.attempts = 0;
    }

    /// Returns whether the stream may be transferred to the leader of shard 0.
    pub(crate) fn may_follow(&self, now: Time) -> bool {
        now >= self.follows_at
    }

    /// Notes that a transfer to the leader of shard 0 has begun.
    pub(crate) fn note_followed(&mut self, now: Time, options: &LaneOptions) {
        self.follows_at = now.plus(FOLLOW_TIMEOUTS * options.election_timeout);
        self.follows_again_at = now.plus(options.heartbeat);
    }
}

/// Returns whether this leader must reject records, because a majority of lost logs might commit them.
#[inline]
pub(super) fn lacks_sound_log<P: Platform>(raft: &Raft, cx: &Context<P>) -> bool {
    cx.admission.has_lost_log && raft.role() == Role::Leader && has_unfit_majority(raft, cx.now)
}

/// Returns whether this leader and the voters that are silent or impaired form a majority. A voter with a lost log
/// reports an impairment.
#[cold]
fn has_unfit_majority(raft: &Raft, now: Time) -> bool {
    let voters = raft.members().voters;
    voters.iter().filter(|voter| !raft.is_fit_follower(*voter, now)).count() >= voters.majority()
}

pub(crate) fn is_full<D: Disk>(log: &Log<D>) -> bool {
    log.space().is_filled() || log.room_for(0) == Err(NoRoom::Full)
}
