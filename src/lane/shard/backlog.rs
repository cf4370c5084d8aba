//! Decides whether a follower's old entries go at once, or in the lane's rounds of catch-up.

use super::Shard;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::backlogs::{ROUND_BYTES, ROUND_BYTES_MAX};
use crate::lane::context::outbox::Pass;
use crate::raft::{Backlog, Intake};
use crate::types::NodeId;

impl Shard {
    /// Sends or queues the entries for a follower that lags, or that lacks committed entries.
    #[cold]
    pub(crate) fn catch_up<P: Platform>(&mut self, cx: &mut Context<P>, to: NodeId) {
        let Some(slot) = cx.catch_ups.slot_of(to) else { return };
        let Some(Backlog { unsent: Some(index), intake, .. }) = self.raft.backlog(to, cx.now) else { return };
        let lagging = cx.catch_ups.lagging;
        let end = cx.log.writer().end_offset();
        let peer = &mut cx.catch_ups.peers[slot];
        let is_needed = self.raft.needs_follower(to, lagging, cx.now);
        let is_awaited = is_needed && self.awaits_followers() && cx.log.shard(self.id).is_within_one_read(index);
        let keeps_up = !lagging.contains(to)
            && cx.now >= peer.surveyed_at
            && end <= cx.log.entries().offset_of(self.id, index) + ROUND_BYTES_MAX;
        if keeps_up || is_awaited || intake == Intake::Refusing || cx.log.entries().is_unreadable(self.id, index) {
            self.send_entries(cx, Some(Pass { to, end: None }));
            return;
        }
        if intake == Intake::Overdue {
            return;
        }
        peer.shards.insert(self.position);
        if !lagging.contains(to) {
            (peer.owed_bytes, peer.owed_until) = (0, end);
            cx.catch_ups.lagging.insert(to);
            cx.catch_ups.look_at(slot, cx.now, &mut cx.timers);
        } else if is_needed && !peer.is_needed || end >= peer.owed_until + ROUND_BYTES {
            cx.catch_ups.look_at(slot, cx.now, &mut cx.timers);
        }
    }

    /// Whether a commit or a transfer of leadership is outstanding.
    pub(crate) fn awaits_followers(&self) -> bool {
        self.raft.commit() < self.raft.last().index || self.raft.transfer_target().is_some()
    }
}
