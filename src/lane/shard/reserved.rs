//! Shards that are reserved for the node's gateway, which stores the records of Kafka clients in them.
//!
//! The gateway keeps its whole state in these shards, as snapshots and later records. Four rules protect that state:
//! - Only the gateway submits to them and releases their entries.
//! - The log drops their entries only after a release, whatever it does with those of other shards.
//! - The lane requests a new snapshot before an old one keeps the log from overwriting a segment. A log that is full
//!   for other records still accepts that snapshot, and changes of the catalog.
//! - A follower that catches up accepts their unreleased entries last. Those may have to stay for days. Behind them,
//!   the old entries of other shards could not be overwritten, and would fill the log.

use core::ops::Range;
use core::time::Duration;

use super::Shard;
use super::heartbeats::RestState;
use crate::lane::clients::ClientRef;
use crate::lane::context::Context;
use crate::lane::{Lane, Platform};
use crate::log::{NoRoom, record};
use crate::raft::{Message, Role};
use crate::types::{Index, ShardId, Time};
use crate::wire::client::{Request, SNAPSHOT_SERIAL, StreamRequest, SubmitRequest};

/// Election timeouts without an append after which a follower may have missed much.
const ABSENCE_TIMEOUTS: u32 = 4;

/// Election timeouts within which the leaders of all shards reach a follower that has returned.
const CATCH_UP_TIMEOUTS: u32 = 2;

/// How often that time is granted again because a shard has no leader, or because a node has paused.
const CATCH_UP_EXTENSIONS: u32 = 4;

/// A follower's knowledge of its leader.
#[derive(Default)]
pub(crate) struct LeaderContact {
    heard_at: Option<Time>,
    /// Time of the last heartbeat. Only heartbeats say what is released.
    heartbeat_at: Option<Time>,
    released: Index,
}

impl LeaderContact {
    /// Notes the last heartbeat of the lane that has stood for the shard's own.
    pub(crate) fn note_heartbeat(&mut self, at: Time) {
        self.heard_at = Some(at);
        self.heartbeat_at = Some(at);
    }
}

/// The period in which a lane expects old entries that it has missed as a follower.
#[derive(Default)]
pub(crate) struct CatchUp {
    until: Time,
    extensions_left: u32,
}

impl CatchUp {
    /// Notes a message for the shard at `position`. Returns how many entries of an append the shard accepts, if the
    /// others must wait for older entries of other shards.
    pub(crate) fn limit_append<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        position: usize,
        cx: &Context<P>,
        message: &Message,
    ) -> Option<u32> {
        let Message::Append { previous, count, commit, released, .. } = *message else { return None };
        let timeout = cx.options.election_timeout;
        self.extend_for_silent_shards(shards, cx.now, timeout);
        let shard = &mut shards[position];
        let (contact, last) = (&mut shard.leader_contact, shard.raft.last().index);
        let was_absent =
            contact.heard_at.replace(cx.now).is_none_or(|at| cx.now.since(at) > ABSENCE_TIMEOUTS * timeout);
        if count == 0 {
            contact.heartbeat_at = Some(cx.now);
        }
        contact.released = contact.released.max(released);
        let is_behind = commit.0 > last.0 + u64::from(count);
        let lacks_old_entries = if cx.is_reserved(shard.id) { contact.released > last } else { is_behind };
        // A full log receives no more old entries. It may need a new snapshot first.
        let continues = lacks_old_entries && cx.now < self.until && cx.log.room_for(0) != Err(NoRoom::Full);
        if continues || was_absent && commit > last {
            self.until = cx.now.plus(CATCH_UP_TIMEOUTS * timeout);
            self.extensions_left = CATCH_UP_EXTENSIONS;
        }
        // An append after a gap adds nothing, and the leader needs its rejection.
        if cx.now >= self.until || !cx.is_reserved(shard.id) || previous.index > last {
            return None;
        }
        let released_entries = contact.released.0.saturating_sub(previous.index.0);
        u32::try_from(released_entries).ok().filter(|released_entries| *released_entries < count)
    }

    /// Extends a period that has ended, if the lane does not know what a shard lacks.
    fn extend_for_silent_shards(&mut self, shards: &[Shard], now: Time, timeout: Duration) {
        if self.extensions_left == 0 || now < self.until {
            return;
        }
        let mut followed =
            shards.iter().filter(|shard| shard.raft.role() != Role::Leader && shard.rest.state == RestState::Awake);
        if followed.any(|shard| shard.leader_contact.heartbeat_at.is_none_or(|at| now.since(at) > timeout)) {
            self.until = now.plus(CATCH_UP_TIMEOUTS * timeout);
            self.extensions_left -= 1;
        } else {
            self.extensions_left = 0;
        }
    }
}

/// Cuts a checked append after `limit` entries. The leader sends the rest again, like a lost append.
pub(crate) fn cut_append(mut message: Message, records: &[u8], limit: u32) -> (Message, &[u8]) {
    if let Message::Append { count, .. } = &mut message {
        *count = limit;
    }
    (message, &records[..record::prefix_bytes(records, limit)])
}

impl<P: Platform> Lane<P> {
    /// Reserves the cluster's last shards for the node's gateway. Call it before any other method.
    pub fn reserve_shards(&mut self, reserved: Range<u32>) {
        for shard in self.shards.iter().filter(|shard| reserved.contains(&shard.id.0)) {
            self.context.log.keep_until_released(shard.id);
        }
        self.context.reserved = reserved;
    }
}

impl<P: Platform> Context<P> {
    pub(crate) fn is_reserved(&self, shard: ShardId) -> bool {
        self.reserved.contains(&shard.0)
    }

    /// Whether the shard holds the gateway's catalog. Operators change that to free a full log.
    pub(crate) fn is_catalog(&self, shard: ShardId) -> bool {
        self.is_reserved(shard) && shard.0 + 1 == self.reserved.end
    }

    /// Whether the shard is a stream of an engine, or may become one.
    pub(crate) fn is_stream(&self, shard: ShardId) -> bool {
        self.streams.is_some() && !self.is_reserved(shard)
    }

    /// Whether the request would change a reserved shard, and its client is not the gateway.
    pub(crate) fn violates_reservation(&self, client: ClientRef, request: &Request<'_>) -> bool {
        match *request {
            Request::Stream { command: StreamRequest::Register(shard), .. }
            | Request::Submit(SubmitRequest { shard, .. })
            | Request::Release { shard, .. } => self.is_reserved(shard) && !self.clients.is_gateway(client),
            _ => false,
        }
    }

    /// Whether the log accepts this record in this turn.
    pub(crate) fn room_for_record(&self, submit: &SubmitRequest<'_>) -> Result<(), NoRoom> {
        if self.is_reserved(submit.shard) && submit.serial == SNAPSHOT_SERIAL {
            self.log.room_for_snapshot(submit.payload.len())
        } else if self.is_catalog(submit.shard) {
            self.log.room_in_reserve(submit.payload.len())
        } else if submit.session == record::STATE_SESSION {
            self.log.room_for_state(submit.payload.len(), submit.serial)
        } else {
            self.room_for_submit(submit.payload.len())
        }
    }
}

impl Shard {
    /// Whether the gateway must release old entries of this shard.
    pub(crate) fn is_release_due<P: Platform>(&self, cx: &Context<P>) -> bool {
        // A follower that catches up gets quiet shards first. Their entries are older in its log than in this one.
        let may_fill_follower = || self.raft.has_impaired_follower(cx.now) && !cx.log.is_filled();
        cx.is_reserved(self.id)
            && self.raft.role() == Role::Leader
            && (cx.log.pins_old_segment(self.id) || may_fill_follower())
    }
}

/// Reports to the gateway which shards need a release. Writes of other shards change that.
pub(crate) fn report_due_releases<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    let first = shards.partition_point(|shard| !cx.is_reserved(shard.id));
    shards[first..].iter_mut().for_each(|shard| shard.report_leadership(cx));
}
