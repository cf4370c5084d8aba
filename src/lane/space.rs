//! Reports how much of the log is used, and decides whether the log may rewrite entries.
//!
//! The first rewrite gives a log format version 3, which earlier releases do not read. It waits until all members read
//! that version, so an upgrade can be taken back as long as it is incomplete.

use core::time::Duration;

use super::clients::ClientRef;
use super::context::Context;
use super::shard::Shard;
use super::{Observer, Platform};
use crate::limits::CHECKPOINT_OVERDUE_PERMILLE;
use crate::log::NoRoom;
use crate::types::{NodeSet, ShardId, Time};
use crate::wire::client::{Reply, ShardStatus};

/// Time for which a rejected record counts as waiting for room. Its client retries sooner.
const SHORTAGE_LIFETIME: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(super) struct SpaceWatch {
    /// The time after which the log knows which of its recovered entries are needed.
    recovered_at: Option<Time>,
    /// Whether a review has followed. The log counts its needed entries in the next turn.
    has_reviewed: bool,
    /// The peers that are known to read version 3, and those that are known not to. `None` after a new connection.
    pub(super) formats: Option<(NodeSet, NodeSet)>,
    /// The length of the last record that the log had no room for, and the time of its rejection.
    pub(super) shortage: Option<(usize, Time)>,
}

impl SpaceWatch {
    /// Notes that a peer has connected, perhaps with another release.
    pub(super) fn on_connected(&mut self) {
        self.formats = None;
    }
}

/// Reviews the log's space. Called once per heartbeat.
pub(super) fn review<P: Platform>(shards: &[Shard], cx: &mut Context<P>) {
    if !has_recovered(cx) {
        return;
    }
    let may_raise_version = all_members_read_rewrites(shards, cx);
    let is_first = !core::mem::replace(&mut cx.space.has_reviewed, true);
    cx.log.review_space(may_raise_version);
    if !is_first && cx.log.is_usage_known() {
        cx.observer.log_usage(cx.log.usage(), cx.clients.rejected_submits.log_full);
        if let Some(streams) = &cx.streams {
            streams.report_log_usage(&cx.log);
        }
    }
}

/// Whether the log has learned which of its recovered entries are needed. A wrapped log looks full until the first turn
/// has applied the commits. With an engine, the streams must be scanned and the checkpoint found, too.
fn has_recovered<P: Platform>(cx: &mut Context<P>) -> bool {
    if cx.space.recovered_at.is_none() && cx.due_streams.is_empty() {
        let wait = if cx.streams.is_some() { cx.options.election_timeout } else { Duration::ZERO };
        cx.space.recovered_at = Some(cx.now.plus(wait));
    }
    cx.space.recovered_at.is_some_and(|at| cx.now >= at)
}

/// A log that this release has created has no earlier release to go back to. It waits for no member that is away,
/// because a new member may have to replace that one. Such members are saved as readers, for the time after a restart.
pub(super) fn all_members_read_rewrites<P: Platform>(shards: &[Shard], cx: &mut Context<P>) -> bool {
    let observer = &mut cx.observer;
    let (readers, older) = *cx.space.formats.get_or_insert_with(|| {
        let trusted: NodeSet = cx.options.peers.iter().copied().filter(|_| cx.log.is_new()).collect();
        let formats = observer.with_founding(|state| {
            state.saved.rewrite_readers = state.saved.rewrite_readers.union(trusted.difference(state.older_formats));
            (state.saved.rewrite_readers, state.older_formats)
        });
        formats.unwrap_or_default()
    });
    let members = shards.first().map(|shard| shard.raft.members().all()).unwrap_or_default();
    let mut others = cx.options.peers.iter().copied().filter(|peer| members.is_empty() || members.contains(*peer));
    others.all(|peer| readers.contains(peer) || cx.log.is_new() && !older.contains(peer))
}

impl<P: Platform> Context<P> {
    /// Returns the shard's part of the log in thousandths, for its status. While a record waits for room, a
    /// stream reports that a checkpoint is overdue.
    pub(super) fn log_used_permille(&self, shard: ShardId) -> u16 {
        if !self.is_stream(shard) {
            return self.log.pinned_permille(shard);
        }
        self.streams_used_permille(Some(shard))
    }

    /// Returns [`Context::log_used_permille`] of a stream, or the largest of all streams.
    fn streams_used_permille(&self, shard: Option<ShardId>) -> u16 {
        let used = self.log.age_permille(shard);
        if self.is_short_of_room() { used.max(CHECKPOINT_OVERDUE_PERMILLE) } else { used }
    }

    /// Whether the log still has no room for a record that it has rejected a moment ago.
    pub(super) fn is_short_of_room(&self) -> bool {
        self.space.shortage.is_some_and(|(len_bytes, rejected_at)| {
            self.now.since(rejected_at) < SHORTAGE_LIFETIME && self.log.room_for_all(len_bytes) == Err(NoRoom::Full)
        })
    }
}

impl Shard {
    /// Answers with the shard's status, and with the use of the log by all shards.
    pub(super) fn report_lane_status<P: Platform>(&self, cx: &mut Context<P>, client: ClientRef, request: u64) {
        let status = ShardStatus { log_used_permille: cx.streams_used_permille(None), ..self.status(cx) };
        cx.clients.reply(client, &Reply::Status { request, status });
    }
}
