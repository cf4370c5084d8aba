//! Following a new leader at once.
//!
//! Every member holds a *watch* for each shard that has had a submit: a request that the member answers when it leads
//! in a later term. The client thus needs neither a pause between members nor the end of its connection to the former
//! leader, whose system may be frozen, cut off, or busy freeing its memory.
//!
//! Watches only save time. Until a watch is answered, the route searches for the leader.

use super::slots::SlotPhase;
use super::{RequestSink, Submitter};
use crate::raft::Role;
use crate::types::{ShardId, Time};
use crate::wire::client::{Request, ShardStatus};

/// Marks the request number of a watch, unless it is a question. The lower half of the number is the shard.
const WATCH: u64 = 1 << 61;

pub(crate) const fn is_watch(request: u64) -> bool {
    request >> 32 == WATCH >> 32
}

impl Submitter {
    /// Whether a connection holds watches, and no waiting submit is about to use it.
    #[cfg(feature = "client")]
    pub(crate) fn is_standby(&self, slot: usize) -> bool {
        let mut used =
            self.waiting_shards.iter().map(|shard| self.slots.of_shard(self.routes[shard].leader.member, *shard));
        self.slots[slot].is_ready() && used.all(|used| used != slot)
    }

    /// Plans the watches for a shard's first submit.
    pub(super) fn watch_shard(&mut self, shard: ShardId) {
        for member in 0..self.slots.member_count() {
            let slot = self.slots.of_shard(member, shard);
            self.slots[slot].watches.missing.push(shard);
        }
    }

    /// Plans all watches of a slot, for its next connection.
    pub(super) fn reset_watches(&mut self, slot: usize) {
        let shards = self.routes.keys().copied().filter(|shard| self.slots.serves(slot, *shard)).collect();
        self.slots[slot].watches.missing = shards;
    }

    /// Sends the missing watches of a slot, or opens its connection for them.
    pub(super) fn send_watches(&mut self, slot: usize, sink: &mut impl RequestSink, now: Time) {
        if now >= self.watch_dial_at(slot) {
            self.connect(slot, now);
        }
        let state = &mut self.slots[slot];
        while state.is_ready()
            && let Some(shard) = state.watches.missing.pop()
        {
            let after = self.routes[&shard].newest_term;
            sink.push(slot, &Request::Leadership { request: WATCH | u64::from(shard.0), shard, after }, &[]);
        }
    }

    /// Returns when to open a slot's connection for its watches. A client without submits opens none.
    pub(super) fn watch_dial_at(&self, slot: usize) -> Time {
        let state = &self.slots[slot];
        let is_missing = state.phase == SlotPhase::Closed && !state.watches.missing.is_empty();
        if is_missing && !self.pending.is_empty() {
            state.watches.dial_at().max(state.reconnect_at)
        } else {
            Time::NEVER
        }
    }

    /// Handles the answer to a watch: the slot's member leads, and has committed an entry of its term.
    pub(super) fn on_new_leader(&mut self, slot: usize, status: &ShardStatus, now: Time) {
        let shard = status.shard;
        let Some(route) = self.routes.get_mut(&shard) else { return };
        if status.role != Role::Leader || !self.slots.serves(slot, shard) {
            return;
        }
        self.slots[slot].watches.missing.push(shard);
        if status.term < route.newest_term {
            return;
        }
        route.newest_term = status.term;
        let former = self.slots.of_shard(route.leader.member, shard);
        let term = route.leader_end.map(|end| end.term);
        if former == slot && term == Some(status.term) {
            route.leader.not_before = route.leader.not_before.min(now);
            return;
        }
        if route.has_in_flight() {
            if term.is_none_or(|term| term >= status.term) {
                return;
            }
            self.doubt_shard(shard, former, now);
        }
        let member = self.slots[slot].member;
        self.route(shard).follow_leader(member, now);
        self.search_at_new_leader(status, now);
    }
}
