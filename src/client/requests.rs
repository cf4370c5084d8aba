//! Requests to one node with a single answer: reads, status, read index, leadership transfer.

use core::time::Duration;
use std::collections::BTreeMap;
use std::time::Instant;

use super::connection_slot::ConnectionSlot;
use super::inherited::check_process;
use super::submitter::request::{AttemptFailure, Repeat, RequestStep};
use super::submitter::watch::is_watch;
use super::submitter::wire_id;
use super::{Client, ClientError};
use crate::client::after;
use crate::types::{Histogram, Index, NodeId, NodeSet, ShardId};
use crate::wire::client::{self as wire, HealthReport, RecordStage, Reply, Request, ShardMembers, ShardStatus};

/// Number of the first request. Submits count from 1, and never get that far.
pub(super) const FIRST_REQUEST: u64 = 1 << 54;
const _: () = assert!(!is_watch(FIRST_REQUEST << 8), "the answer to a watch would pass for the answer to a request");

/// The shortest time that a leader gets for an attempt, unless the timeout is shorter.
const PATIENCE_MIN: Duration = Duration::from_secs(1);

/// The most requests for states that a lane gets in one turn.
#[cfg(feature = "node")]
const STATUSES_AT_ONCE: usize = 128;

/// Committed records, as they are in a node's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Records {
    /// The index at which the next read continues.
    pub next: Index,
    /// The node's commit index.
    pub commit: Index,
    /// Whole records in the format of `src/log/format.md`, unchecked. Empty if there is no record yet.
    pub bytes: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct PendingRequest {
    pub(super) slot: usize,
    pub(super) sent_at: Instant,
    pub(super) response: Option<Result<Response, ClientError>>,
}

/// A read that still waits at its node, although its caller has returned.
#[derive(Clone, Copy, Debug)]
pub(super) struct ParkedRead {
    from: Index,
    bytes_max: u32,
    id: u64,
}

#[derive(Debug)]
pub(super) enum Response {
    Records(Records),
    Status(ShardStatus),
    Members(ShardMembers),
    Latencies(Vec<(RecordStage, Histogram)>),
    ReadIndex(Index),
    Outcome(wire::Outcome),
}

impl Response {
    /// Returns the body of this node's answer. Fails for every other answer.
    pub(super) fn into_records(self, node: NodeId) -> Result<Records, ClientError> {
        if let Response::Records(records) = self { Ok(records) } else { Err(unexpected_response(node, self)) }
    }
}

impl Client {
    /// Reads committed records of a shard from `node`, starting at `from`.
    ///
    /// With `wait`, the node answers once there is a record at `from`. Returns `None` if that takes longer than `wait`.
    /// The request stays at the node, and the next call with the same arguments gets its answer.
    ///
    /// # Errors
    /// If the node cannot be reached, or is silent for about two deadlines
    /// ([`ClientOptions::deadline`](super::ClientOptions)). The silence counts over several calls, however short each
    /// `wait` is.
    pub fn read(
        &mut self,
        node: NodeId,
        shard: ShardId,
        from: Index,
        bytes_max: u32,
        wait: Option<Duration>,
    ) -> Result<Option<Records>, ClientError> {
        check_process(self.generation)?;
        let until = after(wait.unwrap_or(self.options.deadline));
        let ask = |request| Request::Read { request, shard, from, bytes_max, wait: wait.is_some() };
        let answer = if wait.is_none() {
            self.request(node, shard, until, ask)?
        } else {
            let id = match self.take_parked_read(node, shard, from, bytes_max) {
                Some(id) => id,
                None => match self.send_request(node, shard, until, ask) {
                    // The connection is still being opened. If that fails, a later call reports it.
                    Err(ClientError::Timeout { .. }) => return Ok(None),
                    asked => asked?,
                },
            };
            let Some(answer) = self.await_response(id, until) else {
                // The request stays at the node. A call with the same arguments takes its answer.
                self.parked_reads.insert((node, shard), ParkedRead { from, bytes_max, id });
                return Ok(None);
            };
            answer?
        };
        answer.into_records(node).map(Some)
    }

    /// Sends the request of a later [`Client::read`] that waits, so that the node reads while the caller works.
    #[cfg(feature = "node")]
    pub(crate) fn read_ahead(&mut self, node: NodeId, shard: ShardId, from: Index, bytes_max: u32) {
        let ask = |request| Request::Read { request, shard, from, bytes_max, wait: true };
        let now = Instant::now();
        // The later call reports an error.
        if let Some(id) = self
            .take_parked_read(node, shard, from, bytes_max)
            .or_else(|| self.send_request(node, shard, now, ask).ok())
        {
            self.parked_reads.insert((node, shard), ParkedRead { from, bytes_max, id });
            self.write_all(now);
        }
    }

    /// Returns the parked read if it has the same arguments. Otherwise gives it up.
    fn take_parked_read(&mut self, node: NodeId, shard: ShardId, from: Index, bytes_max: u32) -> Option<u64> {
        let waiting = self.parked_reads.remove(&(node, shard))?;
        let is_same = waiting.from == from && waiting.bytes_max == bytes_max;
        let pending = self.requests.get(&waiting.id);
        if is_same && pending.is_some_and(|pending| !matches!(pending.response, Some(Err(_)))) {
            return Some(waiting.id);
        }
        self.requests.remove(&waiting.id);
        None
    }

    /// Returns the record after which a node's log of the shard begins ([`Records::bytes`]), and the log's first index
    /// ([`Records::next`]). There is no record if the log is whole.
    pub fn base(&mut self, node: NodeId, shard: ShardId) -> Result<Records, ClientError> {
        let until = Instant::now() + self.options.deadline;
        self.request(node, shard, until, |request| Request::Base { request, shard })?.into_records(node)
    }

    /// Returns the state of a shard on one node. Fails if the node cannot be reached or does not answer within
    /// `timeout`.
    pub fn status(&mut self, node: NodeId, shard: ShardId, timeout: Duration) -> Result<ShardStatus, ClientError> {
        let until = after(timeout);
        match self.request(node, shard, until, |request| Request::Status { request, shard })? {
            Response::Status(status) => Ok(status),
            answer => Err(unexpected_response(node, answer)),
        }
    }

    /// Returns the states of many shards on one node. Fails if a part of the answers takes longer than `timeout`.
    #[cfg(feature = "node")]
    pub(crate) fn statuses(
        &mut self,
        node: NodeId,
        shards: &[ShardId],
        timeout: Duration,
    ) -> Result<Vec<ShardStatus>, ClientError> {
        let mut shards = shards.to_vec();
        let lanes = self.lanes;
        shards.sort_by_key(|shard| shard.lane(lanes));
        let mut all = Vec::new();
        for part in shards.chunk_by(|a, b| a.lane(lanes) == b.lane(lanes)).flat_map(|it| it.chunks(STATUSES_AT_ONCE)) {
            let until = after(timeout);
            let at = self.await_connection(node, part[0], until)?;
            let ids = Vec::from_iter(
                part.iter().map(|&shard| self.push_request(at, |request| Request::Status { request, shard })),
            );
            let answers = ids.iter().map(|id| match self.await_response(*id, until) {
                Some(Ok(Response::Status(status))) => Ok(status),
                Some(answer) => Err(unexpected_response(node, answer?)),
                None => Err(self.silence_error(at)),
            });
            let answers: Result<Vec<_>, _> = answers.collect();
            for id in &ids {
                self.requests.remove(id);
            }
            all.extend(answers?);
        }
        Ok(all)
    }

    /// Returns the latencies of the shard's lane on one node, for each stage of a record's way, since the node started.
    /// Fails if the node cannot be reached or does not answer within `timeout`.
    pub fn latencies(
        &mut self,
        node: NodeId,
        shard: ShardId,
        timeout: Duration,
    ) -> Result<Vec<(RecordStage, Histogram)>, ClientError> {
        let until = after(timeout);
        match self.request(node, shard, until, |request| Request::Latencies { request, shard })? {
            Response::Latencies(latencies) => Ok(latencies),
            answer => Err(unexpected_response(node, answer)),
        }
    }

    /// Returns a node's observations about a shard's health.
    pub(crate) fn health(
        &mut self,
        node: NodeId,
        shard: ShardId,
        timeout: Duration,
    ) -> Result<HealthReport, ClientError> {
        let until = after(timeout);
        let body =
            self.request(node, shard, until, |request| Request::Health { request, shard })?.into_records(node)?;
        HealthReport::decode(&body.bytes).map_err(|error| ClientError::malformed(node, error))
    }

    /// Requests the shard's leader to transfer leadership to `to`. Returns the leader that has started the transfer.
    /// Fails if `to` is not a member, or no leader accepts within `timeout`.
    pub fn transfer(&mut self, shard: ShardId, to: NodeId, timeout: Duration) -> Result<NodeId, ClientError> {
        self.member_index(to)?;
        let ask = |request| Request::Transfer { request, shard, to };
        self.request_leader(shard, timeout, Repeat::Never, |client, node, until| {
            match client.request(node, shard, until, ask)? {
                Response::Outcome(wire::Outcome::Accepted) => Ok(node),
                answer => Err(unexpected_response(node, answer)),
            }
        })
    }

    /// Returns the shard's leader, and the members that it knows. Fails if no leader answers within `timeout`.
    pub fn members(&mut self, shard: ShardId, timeout: Duration) -> Result<(NodeId, ShardMembers), ClientError> {
        let ask = |request| Request::Members { request, shard };
        self.request_leader(shard, timeout, Repeat::Never, |client, node, until| {
            match client.request(node, shard, until, ask)? {
                Response::Members(members) => Ok((node, members)),
                answer => Err(unexpected_response(node, answer)),
            }
        })
    }

    /// Starts to change the shard's voters and learners. The shard's leader, and any later one, completes the change:
    /// [`Client::members`] shows when. New voters count once they have the shard's log.
    ///
    /// Change shard 0 first, and give all shards the same members: those that differ later get the members of shard 0.
    ///
    /// # Errors
    /// If no leader accepts it within `timeout`, or while another change is in progress. [`ClientError::Unreachable`]
    /// names a voter without which the leader refuses the change: see [`Client::change_members`].
    pub fn set_members(
        &mut self,
        shard: ShardId,
        voters: NodeSet,
        learners: NodeSet,
        timeout: Duration,
    ) -> Result<NodeId, ClientError> {
        self.request_members(shard, (voters, learners), timeout).map(|(leader, _)| leader)
    }

    /// Returns the leader and the index up to which the shard's log must be read to miss nothing committed before this
    /// call. The leader confirms with a majority that it still leads (read index, Ongaro's dissertation, section 6.4).
    /// Fails if no leader answers within `timeout`, or too many such requests are pending.
    pub fn read_index(&mut self, shard: ShardId, timeout: Duration) -> Result<(NodeId, Index), ClientError> {
        let ask = |request| Request::ReadIndex { request, shard };
        self.request_leader(shard, timeout, Repeat::Never, |client, node, until| {
            match client.request(node, shard, until, ask)? {
                Response::ReadIndex(index) => Ok((node, index)),
                answer => Err(unexpected_response(node, answer)),
            }
        })
    }

    /// Makes a request to the shard's leader. `ask` makes one attempt at a node, until the time that it gets.
    pub(super) fn request_leader<T>(
        &mut self,
        shard: ShardId,
        timeout: Duration,
        repeat: Repeat,
        mut ask: impl FnMut(&mut Client, NodeId, Instant) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        check_process(self.generation)?;
        let leader = self.view.lock().leaders.get(&shard).copied();
        self.follow_view();
        let patience = self.options.connect_timeout.max(PATIENCE_MIN).max(2 * self.last_attempt);
        let times = (timeout.min(super::WAIT_MAX), patience);
        let mut request = self.submitter.begin_request((shard, repeat), leader, times, self.time(Instant::now()));
        let mut errors = BTreeMap::new();
        loop {
            let member = request.member();
            let node = self.options.members[member].0;
            let asked_at = Instant::now();
            let answer = ask(self, node, self.instant(request.begin_attempt(self.time(asked_at))));
            self.view.lock().on_answer(shard, member, answer.is_ok());
            let now = Instant::now();
            let (failure, error) = match answer {
                Err(error @ ClientError::Rejected { outcome, .. }) => (AttemptFailure::Rejected(outcome), error),
                Err(error @ (ClientError::Unreachable { .. } | ClientError::Timeout { .. })) => {
                    (AttemptFailure::NoAnswer, error)
                }
                answer => {
                    self.last_attempt = now - asked_at;
                    return answer;
                }
            };
            self.close_if_silent(self.slot_index(member, shard.lane(self.lanes)), asked_at, now);
            errors.insert(node, error.clone());
            match request.on_failure(&self.submitter, failure, self.time(now)) {
                RequestStep::AskAt(time) => self.poll_io(self.instant(time)),
                RequestStep::Rejected => return Err(error),
                RequestStep::Expired => return Err(ClientError::combine(errors.into_values().collect())),
            }
        }
    }

    /// Sends a request to one node and waits for its answer.
    pub(super) fn request<'a>(
        &mut self,
        node: NodeId,
        shard: ShardId,
        until: Instant,
        make: impl FnOnce(u64) -> Request<'a>,
    ) -> Result<Response, ClientError> {
        let id = self.send_request(node, shard, until, make)?;
        if let Some(answer) = self.await_response(id, until) {
            return answer;
        }
        self.requests.remove(&id);
        let address = self.options.address(self.member_index(node)?, shard.lane(self.lanes));
        Err(ClientError::Timeout { node, address })
    }

    /// Sends a request as soon as the node's connection is ready.
    pub(super) fn send_request<'a>(
        &mut self,
        node: NodeId,
        shard: ShardId,
        until: Instant,
        make: impl FnOnce(u64) -> Request<'a>,
    ) -> Result<u64, ClientError> {
        let at = self.await_connection(node, shard, until)?;
        Ok(self.push_request(at, make))
    }

    /// Waits until the connection to a node's lane for the shard is ready, and returns its slot.
    pub(super) fn await_connection(
        &mut self,
        node: NodeId,
        shard: ShardId,
        until: Instant,
    ) -> Result<usize, ClientError> {
        check_process(self.generation)?;
        self.follow_view();
        let member = self.member_index(node)?;
        if shard.0 >= self.shards {
            return Err(ClientError::NoSuchShard { shard, shards: self.shards });
        }
        let at = self.slot_index(member, shard.lane(self.lanes));
        // Detects that the node has closed an idle connection, before a request is lost on it.
        self.poll_io(Instant::now());
        let failures = self.slots[at].failures;
        while !self.try_open(at, failures)? {
            let now = Instant::now();
            if now >= until {
                return Err(self.silence_error(at));
            }
            self.poll_io(until.min(now + Duration::from_millis(10)));
        }
        Ok(at)
    }

    /// Returns whether a slot's connection is ready, and starts to open it if not. Fails once the slot has more than
    /// this number of `failures`, and no other address is left. Earlier failures thus do not count.
    pub(super) fn try_open(&mut self, at: usize, failures: u64) -> Result<bool, ClientError> {
        let ConnectionSlot { member, lane, .. } = self.slots[at];
        if self.slots[at].failures > failures && self.slots[at].connection.is_none() && !self.has_other_address(at) {
            return Err(self.silence_error(at));
        }
        Ok(self.ensure_open(member, lane, Instant::now()))
    }

    /// Returns the reason why a slot's node has not answered.
    pub(super) fn silence_error(&self, at: usize) -> ClientError {
        let slot = &self.slots[at];
        let node = self.options.members[slot.member].0;
        let address = slot.address.for_lane(slot.lane);
        if slot.connection.is_none() && !slot.last_error.is_empty() {
            return ClientError::Unreachable { node, address, why: slot.last_error.clone() };
        }
        ClientError::Timeout { node, address }
    }

    /// Adds a request to a ready connection, and returns its number.
    pub(super) fn push_request<'a>(&mut self, at: usize, make: impl FnOnce(u64) -> Request<'a>) -> u64 {
        let id = self.next_request;
        self.next_request += 1;
        if let Some(connection) = &mut self.slots[at].connection {
            let request = make(wire_id(id, 0));
            let payload = match request {
                Request::Submit(submit) | Request::Shrink(submit) => submit.payload.to_vec(),
                Request::Backups { backup, .. } => backup.to_vec(),
                _ => Vec::new(),
            };
            connection.push(&request, &payload);
        }
        self.requests.insert(id, PendingRequest { slot: at, sent_at: Instant::now(), response: None });
        id
    }

    /// Ends a request if its answer has arrived, and returns the answer.
    pub(super) fn take_response(&mut self, id: u64) -> Option<Result<Response, ClientError>> {
        self.requests.get(&id)?.response.as_ref()?;
        self.requests.remove(&id)?.response
    }

    /// Waits for an answer and handles everything else that arrives. Returns `None` if `until` passes.
    fn await_response(&mut self, id: u64, until: Instant) -> Option<Result<Response, ClientError>> {
        let spin = Instant::now() + self.options.spin;
        loop {
            if self.submitter.completions.is_empty() {
                self.send_waiting();
            } else {
                self.write_all(Instant::now());
            }
            if self.requests.get(&id)?.response.is_some() {
                return self.requests.remove(&id)?.response;
            }
            let now = Instant::now();
            if now >= until {
                return None;
            }
            self.poll_io(if now < spin { now } else { until });
        }
    }

    pub(super) fn handle_response(&mut self, at: usize, reply: Reply<'_>) {
        if let Reply::Status { status, .. } = reply {
            self.view.lock().on_answer(status.shard, self.slots[at].member, status.role == super::Role::Leader);
        }
        if self.requests.is_empty() {
            return;
        }
        let (request, answer) = match reply {
            Reply::Outcome { request, outcome } => (request, Response::Outcome(outcome)),
            Reply::Status { request, status } => (request, Response::Status(status)),
            Reply::Members { request, members } => (request, Response::Members(members)),
            Reply::Records { request, next, commit, records } => {
                (request, Response::Records(Records { next, commit, bytes: records.to_vec() }))
            }
            Reply::ReadIndex { request, index } => (request, Response::ReadIndex(index)),
            Reply::Latencies { request, stages } => {
                (request, Response::Latencies(wire::decode_latencies(stages).collect()))
            }
            // This client never requests streams, and a `GoAway` answers no request.
            Reply::Stream { .. } | Reply::EpochClosed { .. } | Reply::Addresses { .. } | Reply::GoAway => return,
        };
        // Ignores answers to abandoned requests.
        if let Some(pending) = self.requests.get_mut(&(request >> 8)).filter(|it| it.slot == at) {
            pending.response.get_or_insert(Ok(answer));
        }
    }
}

/// Converts an answer of an unexpected kind to an error.
pub(super) fn unexpected_response(node: NodeId, answer: Response) -> ClientError {
    match answer {
        Response::Outcome(wire::Outcome::Compacted { first }) => ClientError::Compacted { node, first },
        Response::Outcome(outcome) if !matches!(outcome, wire::Outcome::Committed { .. } | wire::Outcome::Accepted) => {
            ClientError::Rejected { node, outcome: outcome.into() }
        }
        _ => ClientError::malformed(node, "an answer of the wrong kind"),
    }
}
