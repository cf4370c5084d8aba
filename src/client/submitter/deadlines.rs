//! Timers: connections that are silent, questions without an answer, and submits whose deadline has passed.

use super::slots::{SlotPhase, SlotState};
use super::{PendingSubmit, RequestSink, SubmitOutcome, SubmitStage, Submitter, TOO_SLOW};
use crate::types::{ShardId, Time};

/// A connection that the shell must close, because its node does not answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OverdueConnection {
    pub(crate) slot: usize,
    pub(crate) why: &'static str,
}

impl Submitter {
    #[cfg(feature = "client")]
    pub(crate) fn set_deadline(&mut self, deadline: core::time::Duration) {
        self.options.deadline = deadline;
    }

    /// The time at which [`Submitter::expire`] or [`Submitter::send`] has work, unless a connection has an event first.
    pub(crate) fn next_wake(&self, now: Time) -> Time {
        let mut due = self.next_expiry(now);
        for slot in 0..self.slots.len() {
            due = due.min(self.silence_deadline(&self.slots[slot]));
            if self.watch_dial_at(slot) > self.woken_at {
                due = due.min(self.watch_dial_at(slot));
            }
        }
        for shard in &self.waiting_shards {
            let route = &self.routes[shard];
            if let Some(question) = &route.question {
                due = due.min(question.asked_at.plus(self.options.connect_timeout));
            }
            let slot = &self.slots[self.slots.of_shard(route.leader.member, *shard)];
            let pauses = [route.leader.not_before, slot.reconnect_at];
            due = pauses.into_iter().filter(|end| *end > self.woken_at).fold(due, Time::min);
        }
        due
    }

    /// Handles the timers that are due. Call it after reading all connections, so that no answer is taken for silence.
    /// If it returns a connection, close that and call it again.
    pub(crate) fn expire(&mut self, sink: &impl RequestSink, now: Time) -> Option<OverdueConnection> {
        self.woken_at = now;
        if let Some(slot) = (0..self.slots.len()).find(|&slot| now >= self.silence_deadline(&self.slots[slot])) {
            return Some(self.give_up_connection(slot));
        }
        if let Some(slot) = self.expire_questions(now) {
            return Some(OverdueConnection { slot, why: "no answer to a request in time" });
        }
        if now < self.oldest_expiry() {
            return None;
        }
        let mut overdue = None;
        let due = self.pending.iter().filter(|(_, pending)| now >= self.expiry(pending));
        for id in due.map(|(id, _)| *id).collect::<Vec<u64>>() {
            // An expired submit before it may have ended this one too.
            let Some(&PendingSubmit { shard, stage, rejection, .. }) = self.pending.get(&id) else { continue };
            match stage {
                SubmitStage::Waiting => {
                    self.leave_if_silent(shard, now);
                    let route = self.route(shard);
                    route.remove(id);
                    let is_queued_for_leader = route.leader_end.is_some() && route.has_in_flight();
                    self.complete(id, if is_queued_for_leader { TOO_SLOW } else { rejection }, now);
                    if self.options.strict_order {
                        self.withdraw(shard, now);
                    }
                }
                // An unsent record can still leave while the connection is open. Closing makes certain that no node
                // gets the record. It also ends a long record, so that a lookup can tell the outcome.
                SubmitStage::InFlight { slot, frame, .. }
                    if frame > sink.sent_frames(slot) || self.slots[slot].awaits_long_record() =>
                {
                    overdue.get_or_insert(slot);
                }
                SubmitStage::InFlight { .. } => self.complete_in_flight(id, SubmitOutcome::Deadline, now),
                SubmitStage::Doubtful { otherwise, .. } => self.resolve(id, otherwise, now),
            }
        }
        overdue.map(|slot| self.give_up_connection(slot))
    }

    /// The time at which a node has been silent for too long. A leader may be frozen or cut off while the other nodes
    /// serve, so its submits are looked up after half of their deadline.
    fn silence_deadline(&self, slot: &SlotState) -> Time {
        match slot.phase {
            SlotPhase::Opening { since } => since.plus(self.options.connect_timeout),
            SlotPhase::Ready if slot.in_flight > 0 && !slot.awaits_long_record() => {
                slot.quiet_since.plus(self.options.deadline / 2)
            }
            SlotPhase::Ready | SlotPhase::Closed => Time::NEVER,
        }
    }

    fn give_up_connection(&mut self, slot: usize) -> OverdueConnection {
        let state = &mut self.slots[slot];
        state.is_overdue = true;
        if let SlotPhase::Opening { .. } = state.phase {
            state.silence += self.options.connect_timeout;
            return OverdueConnection { slot, why: "no greeting in time" };
        }
        OverdueConnection { slot, why: "no answer to a submit in time" }
    }

    /// Leaves members that do not say whether they lead. They may be frozen. Returns the slot of such a member if it is
    /// silent and has no submits: its machine may have vanished, and only a new connection finds the node again.
    fn expire_questions(&mut self, now: Time) -> Option<usize> {
        for shard in &self.waiting_shards {
            let route = self.routes.get_mut(shard).expect("a waiting shard has a route");
            let Some(asked_at) = route.question.map(|question| question.asked_at) else { continue };
            if now >= asked_at.plus(self.options.connect_timeout) {
                let slot = self.slots.of_shard(route.leader.member, *shard);
                route.switch_member(self.slots.next_after(slot, now), now, self.options.retry_pause);
                let state = &self.slots[slot];
                if state.is_ready() && state.in_flight == 0 && state.quiet_since <= asked_at {
                    return Some(slot);
                }
            }
        }
        None
    }

    /// Leaves a member whose silence has cost a submit its deadline. With a short deadline, no question lasts until its
    /// own timeout, so every later submit would ask that member again.
    fn leave_if_silent(&mut self, shard: ShardId, now: Time) {
        let route = self.routes.get_mut(&shard).expect("a waiting shard has a route");
        let is_silent = route.question.is_some_and(|it| now >= it.asked_at.plus(self.options.deadline / 2));
        if is_silent && !route.has_in_flight() {
            let slot = self.slots.of_shard(route.leader.member, shard);
            route.switch_member(self.slots.next_after(slot, now), now, self.options.retry_pause);
        }
    }

    fn next_expiry(&self, now: Time) -> Time {
        let oldest = self.oldest_expiry();
        if now < oldest {
            return oldest;
        }
        self.pending.values().map(|pending| self.expiry(pending)).fold(Time::NEVER, Time::min)
    }

    /// No submit expires before the oldest one has waited for a whole deadline.
    fn oldest_expiry(&self) -> Time {
        self.pending.values().next().map_or(Time::NEVER, |oldest| oldest.first_flush.plus(self.options.deadline))
    }

    fn expiry(&self, pending: &PendingSubmit) -> Time {
        let begun = match pending.stage {
            SubmitStage::Waiting => pending.first_flush,
            SubmitStage::InFlight { since, .. } | SubmitStage::Doubtful { since, .. } => since,
        };
        begun.plus(self.options.deadline)
    }
}
