//! Turns waiting submits into requests.

use core::ops::Bound;

use super::slots::PartialRecord;
use super::{RequestSink, SubmitOutcome, SubmitStage, Submitter, wire_id};
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::log::record::payload_crc;
use crate::types::{ShardId, Time};
use crate::wire::client::{Request, SubmitRequest, UNMATCHED_REQUEST};

impl Submitter {
    /// Whether submits wait to be sent or looked up.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting_shards.is_empty()
    }

    /// Lets the waiting submits leave without a recent end of the log, because their caller may not poll again soon.
    pub(crate) fn skip_refresh(&mut self) {
        for shard in &self.waiting_shards {
            self.routes.get_mut(shard).expect("a waiting shard has a route").skip_refresh();
        }
    }

    /// Passes waiting submits to the connections, as far as they have room, and the questions that must precede them.
    /// Starts the deadlines of new submits.
    pub(crate) fn send(&mut self, sink: &mut impl RequestSink, now: Time) {
        for (_, pending) in self.pending.range_mut(self.first_unflushed..) {
            pending.first_flush = now;
        }
        self.first_unflushed = self.next_id;
        self.woken_at = now;
        for slot in 0..self.slots.len() {
            self.send_parts(slot, sink, now);
            self.send_watches(slot, sink, now);
        }
        let mut done = Bound::Unbounded;
        while let Some(&shard) = self.waiting_shards.range((done, Bound::Unbounded)).next() {
            done = Bound::Excluded(shard);
            if !self.route(shard).is_idle() {
                self.send_shard(shard, sink, now);
            }
            let route = self.route(shard);
            if route.is_idle() {
                route.forget_question();
                self.waiting_shards.remove(&shard);
            }
        }
    }

    /// Whether the connection has a record of which parts wait for room.
    pub(crate) fn has_parts(&self, slot: usize) -> bool {
        self.slots[slot].partial.is_some()
    }

    /// Adds further parts of the connection's partly sent record, while there is room.
    pub(crate) fn send_parts(&mut self, slot: usize, sink: &mut impl RequestSink, now: Time) {
        let state = &mut self.slots[slot];
        while let Some(partial) = state.partial {
            // The submit has ended after its first parts. At the node, the next submit ends it.
            let pending = self.pending.get_mut(&partial.id);
            let Some(pending) = pending.filter(|pending| pending.is_attempt(slot, partial.attempt)) else {
                state.partial = None;
                return;
            };
            if !sink.has_room(slot) {
                return;
            }
            let rest = &pending.payload[partial.offset..];
            let part = &rest[..rest.len().min(ENTRY_PAYLOAD_BYTES_MAX)];
            let more_bytes = rest.len() - part.len();
            let submit = SubmitRequest {
                request: wire_id(partial.id, partial.attempt),
                shard: pending.shard,
                acks: pending.acks,
                timestamp: pending.timestamp,
                epoch: pending.epoch,
                session: pending.session,
                serial: pending.serial,
                payload_crc: payload_crc(part),
                more_bytes: u32::try_from(more_bytes).expect("a record is shorter than 4 GiB"),
                term: pending.term,
                payload: part.into(),
            };
            let request = match (pending.is_numbered, part.is_empty()) {
                (false, _) => Request::Submit(submit),
                (true, false) => Request::Numbered(submit),
                (true, true) => {
                    Request::OpenWriter { request: submit.request, shard: submit.shard, generation: submit.epoch }
                }
            };
            let last_frame = sink.push(slot, &request, part);
            if let (0, SubmitStage::InFlight { frame, .. }) = (more_bytes, &mut pending.stage) {
                *frame = last_frame;
            }
            if partial.offset > 0 {
                // A node that takes a long record has nothing to say before its end.
                state.quiet_since = now;
            }
            state.partial =
                (more_bytes > 0).then_some(PartialRecord { offset: partial.offset + part.len(), ..partial });
        }
    }

    fn send_shard(&mut self, shard: ShardId, sink: &mut impl RequestSink, now: Time) {
        let route = self.routes.get_mut(&shard).expect("a waiting shard has a route");
        if route.has_only_rejected() {
            let next = self.slots.next_after(self.slots.of_shard(route.leader.member, shard), now);
            route.requeue_rejected(next, now, self.options.retry_pause);
        }
        let slot = self.slots.of_shard(route.leader.member, shard);
        let must_wait = now < route.leader.not_before || route.question.is_some();
        let must_ask = !route.doubtful.is_empty() || route.needs_status(now, self.options.refresh_after);
        if !self.connect(slot, now) || must_wait {
            return;
        }
        if must_ask {
            return self.ask(shard, slot, sink, now);
        }
        while sink.has_room(slot) && !self.has_parts(slot) {
            let route = self.route(shard);
            let is_first = !route.has_in_flight();
            let Some(id) = route.send_next() else { return };
            // The numbers of a writer's records already rule out a gap.
            if self.options.strict_order && is_first && !self.pending[&id].is_numbered {
                sink.push(slot, &Request::Chain { request: UNMATCHED_REQUEST, shard }, &[]);
            }
            self.start_flight(id, slot, now);
            self.send_parts(slot, sink, now);
        }
    }

    fn start_flight(&mut self, id: u64, slot: usize, now: Time) {
        let pending = self.pending.get_mut(&id).expect("a queued submit is pending");
        let state = &mut self.slots[slot];
        let end = self.routes[&pending.shard].leader_end.filter(|_| !pending.is_numbered).unwrap_or_default();
        pending.term = end.term;
        pending.rejection = SubmitOutcome::NotLeader { leader: None };
        pending.after = end.index;
        pending.attempt = pending.attempt.wrapping_add(1);
        pending.stage = SubmitStage::InFlight { slot, frame: u64::MAX, since: now };
        if state.in_flight == 0 {
            state.quiet_since = now;
        }
        state.in_flight += 1;
        state.long_in_flight += usize::from(pending.is_long());
        state.partial = Some(PartialRecord { id, attempt: pending.attempt, offset: 0 });
    }
}
