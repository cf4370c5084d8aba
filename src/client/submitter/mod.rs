//! The client's submits as a state machine without I/O: routing, retries, deadlines and lookups of lost answers.
//!
//! A *shell* owns the connections and the clock. [`Client`](super::Client) is the shell with sockets, and the simulator
//! has another one. Each connection has a *slot*, for one lane of one member. A shell repeats these steps:
//! 1. It calls [`Submitter::send`], opens the connections that [`Submitter::next_dial`] names, and writes the requests.
//! 2. It waits for its connections until [`Submitter::next_wake`], and reports their events with the `on_` functions.
//! 3. It calls [`Submitter::expire`], and closes the connections that this names.
//! 4. It passes [`Submitter::completions`] to its caller.
//!
//! A shell greets with the same session on every connection to a member. A lane then drops the client's earlier
//! connection before it serves a new one, which the order of records and the lookups rely on.

mod deadlines;
mod leader;
mod lookup;
pub(crate) mod request;
mod route;
mod send;
mod slots;
#[cfg(test)]
mod tests;
pub(crate) mod watch;
pub(crate) mod writer;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[cfg(all(test, feature = "client"))]
pub(super) use self::lookup::is_question;
use self::route::SubmitRoute;
use self::slots::Slots;
use self::writer::WriterError;
use super::submit::{Completion, RequestId, Submit, SubmitError, SubmitOutcome};
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX};
use crate::types::{Acks, Epoch, Index, NodeId, ShardId, Stamp, Term, Time, Timestamp};
use crate::wire::client::{BusyReason, Outcome, Reply, Request};

/// Number of payload buffers kept for later submits.
const SPARE_BUFFERS_MAX: usize = 64;
const SPARE_BYTES_MAX: usize = 64 << 10;

/// The outcome of a record that a leader has not taken in time.
const TOO_SLOW: SubmitOutcome = SubmitOutcome::Busy(BusyReason::Other);

/// The sending side of a shell's connections, by slot. The submitter uses only slots that are connected.
pub(crate) trait RequestSink {
    /// Whether the connection takes another submit now.
    fn has_room(&self, slot: usize) -> bool;

    /// Adds a request and its payload. Returns the number of its frame, which counts from 1 on each connection.
    fn push(&mut self, slot: usize, request: &Request<'_>, payload: &[u8]) -> u64;

    /// The number of frames that may have left this host whole. Closing the connection discards the later ones.
    fn sent_frames(&self, slot: usize) -> u64;
}

/// Limits and times of a [`Submitter`]. Fields without a comment are those of `ClientOptions`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SubmitterOptions {
    pub(crate) deadline: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) outstanding_max: usize,
    pub(crate) outstanding_bytes_max: usize,
    pub(crate) strict_order: bool,
    /// Pause after a failed connection, and the longest pause between two members in the search for a leader.
    pub(crate) retry_pause: Duration,
    /// A shard without an answer for this long asks its leader for the end of the log before the next submit.
    pub(crate) refresh_after: Duration,
}

/// The submits of one client, from their acceptance to their outcome.
#[derive(Debug)]
pub(crate) struct Submitter {
    pub(crate) options: SubmitterOptions,
    /// Outcomes that the shell has not taken yet.
    pub(crate) completions: VecDeque<Completion>,
    session: u64,
    shards: u32,
    slots: Slots,
    routes: BTreeMap<ShardId, SubmitRoute>,
    /// Shards with submits that wait to be sent or looked up.
    waiting_shards: BTreeSet<ShardId>,
    pending: BTreeMap<u64, PendingSubmit>,
    pending_bytes: usize,
    next_id: u64,
    next_question: u32,
    /// The first submit since the last [`Submitter::send`]. Deadlines of such submits have not started.
    first_unflushed: u64,
    /// Time of the last `send` or `expire`. Pauses that ended before it need no further wake-up.
    woken_at: Time,
    spare_buffers: Vec<Vec<u8>>,
    /// The reason that a leader has given for an invalid opening of a writer, until the writer takes it.
    refusal: Option<WriterError>,
}

#[derive(Debug)]
struct PendingSubmit {
    shard: ShardId,
    payload: Vec<u8>,
    /// Whether it is a writer's record, or without a payload its opening. Such a submit is never looked up.
    is_numbered: bool,
    acks: Acks,
    timestamp: Timestamp,
    epoch: Epoch,
    session: u64,
    serial: u64,
    submitted: Time,
    /// Time of the first flush after the submit. The deadline for finding a leader starts here.
    first_flush: Time,
    stage: SubmitStage,
    /// Number of attempts, modulo 256. Tells a late answer to an earlier attempt from a current one.
    attempt: u8,
    /// The outcome if the record is not in the log and is not sent again: the reason why its last attempt has failed.
    rejection: SubmitOutcome,
    /// The term whose leader may accept the record. 0 for a writer's record, which any leader may accept.
    term: Term,
    /// The record follows this entry if it is in the log.
    after: Index,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SubmitStage {
    /// Queued or rejected. The record is not in the log and cannot get there.
    Waiting,
    /// `frame` holds the end of the record. It is [`u64::MAX`] until all parts are in frames.
    InFlight { slot: usize, frame: u64, since: Time },
    /// The answer was lost. The submit ends as `otherwise` if the lookup takes longer than a deadline.
    Doubtful { since: Time, otherwise: SubmitOutcome },
}

impl Submitter {
    /// Creates a submitter without members and shards. `session` is not 0, and no other client has it.
    pub(crate) fn new(options: SubmitterOptions, session: u64) -> Submitter {
        Submitter {
            options,
            completions: VecDeque::new(),
            session,
            shards: 0,
            slots: Slots::default(),
            routes: BTreeMap::new(),
            waiting_shards: BTreeSet::new(),
            pending: BTreeMap::new(),
            pending_bytes: 0,
            next_id: 1,
            next_question: 0,
            first_unflushed: 1,
            woken_at: Time(0),
            spare_buffers: Vec::new(),
            refusal: None,
        }
    }

    /// Sets the cluster's number of shards. Every member has a slot for each lane by then.
    pub(crate) fn set_shards(&mut self, shards: u32) {
        self.shards = shards;
    }

    /// Accepts a record for the next [`Submitter::send`].
    pub(crate) fn submit(&mut self, submit: Submit<'_>, now: Time) -> Result<RequestId, SubmitError> {
        let len_bytes = submit.payload.len();
        self.check_length(len_bytes)?;
        self.check_shard(submit.shard)?;
        if self.outstanding() >= self.options.outstanding_max
            || self.pending_bytes + len_bytes > self.options.outstanding_bytes_max
        {
            return Err(SubmitError::Full);
        }
        let request = self.enqueue(submit, false, now);
        let is_failure = |ended: &Completion| ended.shard == submit.shard && ended.outcome.withdraws_later();
        if self.options.strict_order && self.completions.iter().any(is_failure) {
            self.withdraw_after_failure(request, now);
        }
        Ok(request)
    }

    /// Ends a new submit for `strict_order`, because its caller has yet to see the failure of an earlier submit.
    pub(crate) fn withdraw_after_failure(&mut self, RequestId(id): RequestId, now: Time) {
        if let Some(shard) = self.pending.get(&id).map(|pending| pending.shard).filter(|_| self.options.strict_order) {
            self.route(shard).remove(id);
            self.complete(id, SubmitOutcome::Withdrawn, now);
        }
    }

    /// Accepts a writer's record with its generation and number, or without a payload its opening. The writer keeps the
    /// limits.
    fn submit_numbered(&mut self, shard: ShardId, Stamp { epoch, timestamp }: Stamp, payload: &[u8], now: Time) {
        self.enqueue(Submit { epoch, timestamp, ..Submit::new(shard, payload) }, true, now);
    }

    fn check_length(&self, len_bytes: usize) -> Result<(), SubmitError> {
        let is_valid = (1..=RECORD_BYTES_MAX.min(self.options.outstanding_bytes_max)).contains(&len_bytes);
        if is_valid { Ok(()) } else { Err(SubmitError::Size { len_bytes }) }
    }

    fn check_shard(&self, shard: ShardId) -> Result<(), SubmitError> {
        if shard.0 < self.shards { Ok(()) } else { Err(SubmitError::Shard { shard, shards: self.shards }) }
    }

    fn enqueue(&mut self, submit: Submit<'_>, is_numbered: bool, now: Time) -> RequestId {
        let id = self.next_id;
        self.next_id += 1;
        let mut payload = self.spare_buffers.pop().unwrap_or_default();
        payload.extend_from_slice(submit.payload);
        self.pending_bytes += payload.len();
        let Submit { shard, acks, timestamp, epoch, session, serial, .. } = submit;
        let (session, serial) = if session == 0 { (self.session, id) } else { (session, serial) };
        let pending = PendingSubmit {
            shard,
            payload,
            is_numbered,
            acks,
            timestamp,
            epoch,
            session,
            serial,
            submitted: now,
            first_flush: Time::NEVER,
            stage: SubmitStage::Waiting,
            attempt: 0,
            rejection: SubmitOutcome::NotLeader { leader: None },
            term: Term(0),
            after: Index::ZERO,
        };
        self.pending.insert(id, pending);
        match self.routes.get_mut(&shard) {
            Some(route) => route.queue.push_back(id),
            None => self.add_route(shard).queue.push_back(id),
        }
        self.waiting_shards.insert(shard);
        RequestId(id)
    }

    /// The number of submits whose outcome the shell has not taken yet.
    pub(crate) fn outstanding(&self) -> usize {
        self.pending.len() + self.completions.len()
    }

    /// Ends all submits with `outcome`. The shell must send nothing afterwards.
    #[cfg(feature = "client")]
    pub(crate) fn abandon(&mut self, outcome: SubmitOutcome, now: Time) {
        while let Some(&id) = self.pending.keys().next() {
            self.complete(id, outcome, now);
        }
        self.routes.values_mut().for_each(|route| route.queue.clear());
        self.waiting_shards.clear();
    }

    /// The member that gets the shard's submits, once there was one.
    pub(crate) fn presumed_leader(&self, shard: ShardId) -> Option<usize> {
        self.routes.get(&shard).map(|route| route.leader.member)
    }

    /// Whether submits of the shard are in doubt.
    #[cfg(any(feature = "sim", test))]
    pub(crate) fn is_looking_up(&self, shard: ShardId) -> bool {
        self.routes.get(&shard).is_some_and(|route| !route.doubtful.is_empty())
    }

    /// Handles a reply that arrived on this slot. Ignores replies to the shell's own requests.
    pub(crate) fn on_reply(&mut self, slot: usize, reply: &Reply<'_>, now: Time) {
        match *reply {
            Reply::Outcome { request, .. } | Reply::Status { request, .. } | Reply::Records { request, .. }
                if lookup::is_question(request) =>
            {
                self.on_answer(request, reply, now);
            }
            Reply::Status { request, ref status } if watch::is_watch(request) => self.on_new_leader(slot, status, now),
            Reply::Outcome { request, outcome } => self.on_outcome(slot, request, outcome, now),
            Reply::Records { request, records, .. } if self.pending.contains_key(&(request >> 8)) => {
                self.refusal = writer::decode_refusal(records);
                self.on_outcome(slot, request, Outcome::Invalid, now);
            }
            _ => {}
        }
    }

    /// Handles a `GoAway`: the node has not accepted any unanswered submit of this connection, and accepts no more. The
    /// shell closes the connection next.
    pub(crate) fn on_go_away(&mut self, slot: usize, now: Time) {
        self.slots[slot].watches.on_go_away();
        for (id, _) in self.in_flight(slot) {
            self.reject(id, None, now);
        }
    }

    /// Handles the end of a connection, or a failed attempt to open it. Submits behind the first `sent_frames` frames
    /// never left this host whole, so another node may get them. The others are in doubt.
    pub(crate) fn on_closed(&mut self, slot: usize, sent_frames: u64, now: Time) {
        let was_overdue = self.slots[slot].close(now.plus(self.options.retry_pause));
        self.reset_watches(slot);
        self.slots[slot].watches.pause(now, self.options.retry_pause);
        let otherwise = if was_overdue { SubmitOutcome::Deadline } else { SubmitOutcome::Unknown };
        for (id, frame) in self.in_flight(slot) {
            // A plain submit has a term, because its node has said that it leads.
            let pending = self.pending.get_mut(&id).expect("a submit in flight is pending");
            if was_overdue && pending.term != Term(0) {
                pending.rejection = TOO_SLOW;
            }
            if frame <= sent_frames {
                self.doubt(id, otherwise, now);
            } else {
                self.reject(id, None, now);
            }
        }
        let next = self.slots.next_after(slot, now);
        for (shard, route) in &mut self.routes {
            if self.slots.of_shard(route.leader.member, *shard) == slot {
                route.try_next_member(next, now, self.options.retry_pause);
            }
        }
    }

    fn add_route(&mut self, shard: ShardId) -> &mut SubmitRoute {
        self.watch_shard(shard);
        let search = self.start_leader_search(shard);
        self.routes.entry(shard).or_insert(SubmitRoute::new(search))
    }

    fn route(&mut self, shard: ShardId) -> &mut SubmitRoute {
        self.routes.get_mut(&shard).expect("a shard has a route from its first submit on")
    }

    fn on_outcome(&mut self, slot: usize, request: u64, outcome: Outcome, now: Time) {
        let (id, attempt) = (request >> 8, request as u8);
        // Ignores late answers to abandoned submits and to earlier attempts.
        let Some(pending) = self.pending.get(&id).filter(|pending| pending.is_attempt(slot, attempt)) else { return };
        let shard = pending.shard;
        match outcome {
            // A stopping node has not accepted the submit either, and transfers leadership.
            Outcome::NotLeader { leader } => return self.reject(id, leader, now),
            Outcome::Stopping => return self.reject(id, None, now),
            Outcome::Unknown if pending.term != Term(0) => return self.doubt_shard(shard, slot, now),
            Outcome::Committed { id: entry, .. } => self.route(shard).accepted(entry, now),
            // Long records take turns, and a new cluster needs a moment. The record goes to the same leader again.
            Outcome::Busy(BusyReason::LargeRecords | BusyReason::Other) => {
                return self.reject_as(id, outcome.into(), Some(self.slots[slot].member), now);
            }
            Outcome::Busy(_) => self.route(shard).confirm_leader(),
            _ => {}
        }
        self.complete_in_flight(id, outcome.into(), now);
    }

    /// Handles a submit that a node has not accepted. Another node may accept it, unless an earlier submit has failed.
    fn reject(&mut self, id: u64, leader: Option<NodeId>, now: Time) {
        let rejection =
            if leader.is_some() { SubmitOutcome::NotLeader { leader } } else { self.pending[&id].rejection };
        self.reject_as(id, rejection, leader.and_then(|node| self.slots.member_of(node)), now);
    }

    /// Queues a submit again, for this member if there is one. It ends as `rejection` if it cannot be sent again.
    fn reject_as(&mut self, id: u64, rejection: SubmitOutcome, member: Option<usize>, now: Time) {
        let shard = self.pending[&id].shard;
        if self.route(shard).is_aborted {
            return self.complete_in_flight(id, rejection, now);
        }
        self.end_flight(id, SubmitStage::Waiting).rejection = rejection;
        self.route(shard).rejected(id, member);
        self.waiting_shards.insert(shard);
    }

    /// Puts all submits of a shard in doubt, because their leader has lost its term and may answer no more. None may
    /// stay in flight: the route moves on, and later records would overtake it.
    fn doubt_shard(&mut self, shard: ShardId, slot: usize, now: Time) {
        for (id, _) in self.in_flight(slot) {
            if self.pending[&id].shard == shard {
                self.doubt(id, SubmitOutcome::Unknown, now);
            }
        }
    }

    /// Handles the lost answer to a submit in flight. The submit ends as `otherwise` if it cannot be looked up.
    fn doubt(&mut self, id: u64, otherwise: SubmitOutcome, now: Time) {
        if self.pending[&id].term == Term(0) {
            return self.complete_in_flight(id, otherwise, now);
        }
        let shard = self.end_flight(id, SubmitStage::Doubtful { since: now, otherwise }).shard;
        self.route(shard).doubt(id);
        self.start_search(shard);
        self.waiting_shards.insert(shard);
    }

    /// Takes a submit off its connection.
    fn end_flight(&mut self, id: u64, stage: SubmitStage) -> &mut PendingSubmit {
        let pending = self.pending.get_mut(&id).expect("a submit in flight is pending");
        if let SubmitStage::InFlight { slot, .. } = core::mem::replace(&mut pending.stage, stage) {
            self.slots[slot].in_flight -= 1;
            self.slots[slot].long_in_flight -= usize::from(pending.is_long());
        }
        pending
    }

    /// Ends a submit in flight, and the rejected ones that can no longer be kept in order.
    fn complete_in_flight(&mut self, id: u64, outcome: SubmitOutcome, now: Time) {
        let shard = self.end_flight(id, SubmitStage::Waiting).shard;
        self.route(shard).finish_in_flight();
        self.complete_sent(id, shard, outcome, now);
    }

    /// Ends a submit that was in flight or in doubt, and the rejected ones that it has overtaken.
    fn complete_sent(&mut self, id: u64, shard: ShardId, outcome: SubmitOutcome, now: Time) {
        let may_be_in_log = outcome.is_committed() || outcome.is_unknown();
        let overtaken = if may_be_in_log { self.route(shard).overtaken_by(id) } else { Vec::new() };
        self.complete(id, outcome, now);
        for id in &overtaken {
            self.complete_rejected(*id, now);
        }
        if self.options.strict_order && (!outcome.is_committed() || !overtaken.is_empty()) {
            self.withdraw(shard, now);
        }
    }

    fn complete_rejected(&mut self, id: u64, now: Time) {
        if let Some(pending) = self.pending.get(&id) {
            self.complete(id, pending.rejection, now);
        }
    }

    /// Ends everything of the shard that comes after a failure, for `strict_order`.
    fn withdraw(&mut self, shard: ShardId, now: Time) {
        for id in self.route(shard).abort() {
            self.complete_rejected(id, now);
        }
        for id in core::mem::take(&mut self.route(shard).queue) {
            self.complete(id, SubmitOutcome::Withdrawn, now);
        }
    }

    fn complete(&mut self, id: u64, outcome: SubmitOutcome, now: Time) {
        let Some(mut pending) = self.pending.remove(&id) else { return };
        self.pending_bytes -= pending.payload.len();
        let latency = now.since(pending.submitted);
        self.completions.push_back(Completion { request: RequestId(id), shard: pending.shard, outcome, latency });
        if self.spare_buffers.len() < SPARE_BUFFERS_MAX && pending.payload.capacity() <= SPARE_BYTES_MAX {
            pending.payload.clear();
            self.spare_buffers.push(pending.payload);
        }
    }

    /// The submits in flight on a connection, ascending, each with the frame that holds its end.
    fn in_flight(&self, slot: usize) -> Vec<(u64, u64)> {
        let here = self.pending.iter().filter_map(|(id, pending)| match pending.stage {
            SubmitStage::InFlight { slot: used, frame, .. } if used == slot => Some((*id, frame)),
            _ => None,
        });
        here.take(self.slots[slot].in_flight).collect()
    }
}

impl PendingSubmit {
    fn is_long(&self) -> bool {
        self.payload.len() > ENTRY_PAYLOAD_BYTES_MAX
    }

    /// Whether this attempt is in flight on this slot.
    fn is_attempt(&self, slot: usize, attempt: u8) -> bool {
        self.attempt == attempt && matches!(self.stage, SubmitStage::InFlight { slot: used, .. } if used == slot)
    }
}

/// The request number on the wire: the submit and its attempt.
pub(crate) fn wire_id(id: u64, attempt: u8) -> u64 {
    id << 8 | u64::from(attempt)
}
