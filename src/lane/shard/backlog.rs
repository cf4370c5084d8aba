//! Decides whether a follower's old entries go at once, or in the lane's rounds of catch-up.

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::backlogs::{ROUND_BYTES, ROUND_BYTES_MAX};
use crate::lane::context::outbox::Pass;
use crate::raft::{Backlog, Intake, Raft};
use crate::types::{NodeId, ShardId};

impl<P: Platform> Context<P> {
    /// Returns the pass for a follower that lags or lacks committed entries, or queues the shard at position `at`.
    #[cold]
    pub(super) fn pass_or_queue(&mut self, shard: ShardId, at: usize, raft: &Raft, to: NodeId) -> Option<Pass> {
        let slot = self.catch_ups.slot_of(to)?;
        let Some(Backlog { unsent: Some(index), intake, .. }) = raft.backlog(to, self.now) else { return None };
        let lagging = self.catch_ups.lagging;
        let end = self.log.writer().end_offset();
        let peer = &mut self.catch_ups.peers[slot];
        let is_needed = raft.needs_follower(to, lagging, self.now);
        let is_awaited = is_needed && awaits_followers(raft) && self.log.shard(shard).is_within_one_read(index);
        let keeps_up = !lagging.contains(to)
            && self.now >= peer.surveyed_at
            && end <= self.log.entries().offset_of(shard, index) + ROUND_BYTES_MAX;
        if keeps_up || is_awaited || intake == Intake::Refusing || self.log.entries().is_unreadable(shard, index) {
            return Some(Pass { to, end: None });
        }
        if intake == Intake::Overdue {
            return None;
        }
        peer.shards.insert(at);
        if !lagging.contains(to) {
            (peer.owed_bytes, peer.owed_until) = (0, end);
            self.catch_ups.lagging.insert(to);
            self.catch_ups.look_at(slot, self.now, &mut self.timers);
        } else if is_needed && !peer.is_needed || end >= peer.owed_until + ROUND_BYTES {
            self.catch_ups.look_at(slot, self.now, &mut self.timers);
        }
        None
    }
}

/// Whether a commit or a transfer of leadership is outstanding.
pub(crate) fn awaits_followers(raft: &Raft) -> bool {
    raft.commit() < raft.last().index || raft.transfer_target().is_some()
}
