//! A process's connection to the simulated nodes, with one request at a time.

use core::cell::{Cell, RefCell};
use core::future::poll_fn;
use core::task::Poll;
use core::time::Duration;
use std::collections::VecDeque;
use std::rc::Rc;

use crate::client::submit::SubmitOutcome;
use crate::client::submitter::Submitter;
use crate::client::submitter::request::{AttemptFailure, Repeat, RequestStep};
use crate::io::ClientId;
use crate::log::record::{self, RecordHeader, STATE_MARKER_BYTES, STATE_SESSION};
use crate::machine::access::{CopyError, CopyResult, KeptEntries, ShardAccess, ShardEntry};
use crate::raft::Role;
use crate::sim::clients::send;
use crate::sim::environment::{ClientInput, NodeInput, SharedEnvironment, SimEvent};
use crate::sim::producer::shell::{new_submitter, options_for};
use crate::types::{Acks, Epoch, Index, ShardId, Term, Time, Timestamp};
use crate::wire::client::{BusyReason, HealthReport, Outcome, Reply, Request, SubmitRequest, Symptom, decode_replies};

/// Election timeouts for a call, and for one answer.
const DEADLINE_TIMEOUTS: u32 = 20;
const ANSWER_TIMEOUTS: u32 = 3;

/// The state that a process shares with the simulator.
#[derive(Clone, Default)]
pub(super) struct SimInbox {
    pub(super) inputs: Rc<RefCell<VecDeque<ClientInput>>>,
    pub(super) has_crashed: Rc<Cell<bool>>,
}

/// Error: no node has answered before the deadline.
#[derive(Debug)]
pub(super) struct NoAnswer;

enum NodeAnswer {
    Outcome(Outcome),
    Records { next: Index, commit: Index, bytes: Vec<u8> },
    ReadIndex(Index),
    Leads,
}

pub(super) struct SimAccess {
    pub(super) env: SharedEnvironment,
    client: usize,
    shard: ShardId,
    inbox: SimInbox,
    connection: Option<(usize, ClientId)>,
    leader: usize,
    /// Decides the course of each request to a leader.
    submitter: Submitter,
    reading_from: usize,
    request: u64,
    session: u64,
    position: Index,
    confirmed: Index,
    commit: Index,
    gaps: u64,
    unread: VecDeque<(RecordHeader, Vec<u8>)>,
    payload: Vec<u8>,
    /// Whether this process has written the last marker that it knows, or a part after it.
    is_storing: bool,
}

impl SimAccess {
    pub(super) fn new(env: SharedEnvironment, client: usize, shard: ShardId, inbox: SimInbox) -> SimAccess {
        let mut shared = env.borrow_mut();
        for node in 0..shared.nodes.len() {
            let own = shared.nodes[node].connections.iter().find(|(_, owner)| *owner == client).map(|(id, _)| *id);
            if let Some(connection) = own {
                shared.send_to_node(client, node, NodeInput::Closed(connection));
                shared.nodes[node].connections.retain(|(id, _)| *id != connection);
            }
        }
        let nodes = shared.nodes.len() as u64;
        let node = shared.random.below(nodes) as usize;
        let session = shared.random.draw() | 1;
        let mut submitter = new_submitter(&shared.plan, client, options_for(&shared.plan, false));
        submitter.options.retry_pause /= 5;
        drop(shared);
        SimAccess {
            env,
            client,
            shard,
            inbox,
            connection: None,
            leader: node,
            submitter,
            reading_from: node,
            request: 0,
            session,
            position: Index(1),
            confirmed: Index::ZERO,
            commit: Index::ZERO,
            gaps: 0,
            unread: VecDeque::new(),
            payload: Vec::new(),
            is_storing: false,
        }
    }

    pub(super) fn election(&self) -> Duration {
        Duration::from_nanos(self.env.borrow().plan.election_ns)
    }

    /// Returns a random number below `bound`.
    pub(super) fn below(&self, bound: u64) -> u64 {
        self.env.borrow_mut().random.below(bound)
    }

    /// Waits for the next input, up to a time.
    async fn receive(&mut self, until: Duration) -> Option<ClientInput> {
        self.env.borrow_mut().schedule(until.as_nanos() as u64, SimEvent::Client { client: self.client });
        poll_fn(|_| match self.inbox.inputs.borrow_mut().pop_front() {
            None if self.now() < until => Poll::Pending,
            input => Poll::Ready(input),
        })
        .await
    }

    fn connect(&mut self, node: usize) -> Option<ClientId> {
        if let Some((_, connection)) = self.connection.filter(|(connected, _)| *connected == node) {
            return Some(connection);
        }
        self.disconnect();
        let env = &mut *self.env.borrow_mut();
        if !env.nodes[node].up {
            return None;
        }
        let connection = ClientId(env.next_connection);
        env.next_connection += 1;
        env.nodes[node].connections.push((connection, self.client));
        env.send_to_node(self.client, node, NodeInput::Opened(connection));
        self.connection = Some((node, connection));
        Some(connection)
    }

    fn disconnect(&mut self) {
        let Some((node, connection)) = self.connection.take() else { return };
        let env = &mut *self.env.borrow_mut();
        env.send_to_node(self.client, node, NodeInput::Closed(connection));
        env.nodes[node].connections.retain(|(id, _)| *id != connection);
    }

    /// Sends a request to a node, and waits for its answer. A node that is down answers that it does not lead.
    async fn ask<'a>(&mut self, node: usize, make: impl Fn(u64) -> Request<'a>) -> Option<NodeAnswer> {
        self.ask_until(node, self.now() + ANSWER_TIMEOUTS * self.election(), make).await
    }

    async fn ask_until<'a>(
        &mut self,
        node: usize,
        until: Duration,
        make: impl Fn(u64) -> Request<'a>,
    ) -> Option<NodeAnswer> {
        let Some(connection) = self.connect(node) else {
            return Some(NodeAnswer::Outcome(Outcome::NotLeader { leader: None }));
        };
        self.request += 1;
        let request = make(self.request);
        let body = match request {
            Request::Submit(submit) | Request::Shrink(submit) => submit.payload.to_vec(),
            _ => Vec::new(),
        };
        send(&mut self.env.borrow_mut(), self.client, node, connection, &request.encode(), &body);
        while let Some(input) = self.receive(until).await {
            match input {
                ClientInput::Frame(from, frame) if from == connection => {
                    let Some(answer) = decode_answer(&frame) else { break };
                    return Some(answer);
                }
                ClientInput::Closed(closed) if closed == connection => break,
                _ => {}
            }
        }
        self.disconnect();
        None
    }

    /// Repeats a request until a leader answers it for good. Sets `is_unknown` if an attempt may have taken effect.
    async fn ask_leader<'a>(
        &mut self,
        make: impl Fn(u64) -> Request<'a>,
        is_unknown: &mut bool,
    ) -> CopyResult<NodeAnswer, SimAccess> {
        let times = (self.deadline(), ANSWER_TIMEOUTS * self.election());
        let mut request =
            self.submitter.begin_request((self.shard, Repeat::UntilDecided), Some(self.leader), times, self.time());
        loop {
            let until = request.begin_attempt(self.time()).since(Time(0));
            let answer = self.ask_until(self.leader, until, &make).await;
            *is_unknown |= matches!(answer, None | Some(NodeAnswer::Outcome(Outcome::Unknown | Outcome::Stopping)));
            let failure = match answer {
                None => AttemptFailure::NoAnswer,
                Some(busy @ NodeAnswer::Outcome(Outcome::Busy(_))) if matches!(make(0), Request::Submit(_)) => {
                    return Ok(busy);
                }
                Some(NodeAnswer::Outcome(
                    outcome @ (Outcome::NotLeader { .. } | Outcome::Busy(_) | Outcome::Unknown | Outcome::Stopping),
                )) => AttemptFailure::Rejected(outcome.into()),
                Some(answer) => return Ok(answer),
            };
            let step = request.on_failure(&self.submitter, failure, self.time());
            self.leader = request.member();
            let RequestStep::AskAt(time) = step else { return Err(CopyError::Access(NoAnswer)) };
            self.sleep(time.since(self.time())).await;
        }
    }

    fn time(&self) -> Time {
        Time(0).plus(self.now())
    }

    async fn kept_by(&mut self, node: usize) -> Option<KeptEntries> {
        let shard = self.shard;
        let NodeAnswer::Records { bytes, .. } = self.ask(node, |request| Request::Health { request, shard }).await?
        else {
            return None;
        };
        let report = HealthReport::decode(&bytes).expect("a node encodes its report");
        Some(KeptEntries {
            accepts_states: report.has(Symptom::AcceptsStates),
            holds_state: report.has(Symptom::HoldsState),
            released: Index(report.released),
            is_claimed: false,
            given_up: Index::ZERO,
        })
    }

    /// Reads more entries. Returns false if the node has none.
    async fn fetch(&mut self) -> CopyResult<bool, SimAccess> {
        let (shard, from) = (self.shard, self.position);
        let read = |request| Request::Read { request, shard, from, bytes_max: 1 << 20, wait: false };
        let until = self.now() + self.deadline();
        while self.now() < until {
            match self.ask(self.reading_from, read).await {
                Some(NodeAnswer::Outcome(Outcome::Compacted { first })) => return Err(CopyError::Dropped { first }),
                Some(NodeAnswer::Records { next, commit, bytes }) => {
                    self.commit = self.commit.max(commit);
                    let records = record::records(&bytes).map(|record| record.expect("a node sends sound records"));
                    self.unread.extend(records.map(|record| (record.header, record.payload.to_vec())));
                    if self.unread.is_empty() && next.min(commit.next()) > from {
                        self.position = next.min(commit.next());
                        self.gaps += 1;
                    }
                    let has_moved = !self.unread.is_empty() || self.position > from;
                    if has_moved || from > self.confirmed {
                        return Ok(has_moved);
                    }
                }
                _ => {}
            }
            self.reading_from = self.other_node();
            self.sleep(self.election() / 20).await;
        }
        Err(CopyError::Access(NoAnswer))
    }

    fn other_node(&self) -> usize {
        let nodes = self.env.borrow().plan.nodes;
        self.below(nodes as u64) as usize
    }

    fn submit_of<'a>(&self, session: u64, serial: u64, payload: &'a [u8]) -> SubmitRequest<'a> {
        SubmitRequest {
            request: 0,
            shard: self.shard,
            acks: Acks::Quorum,
            timestamp: Timestamp(0),
            epoch: Epoch(0),
            session,
            serial,
            payload_crc: record::payload_crc(payload),
            more_bytes: 0,
            term: Term(0),
            payload: payload.into(),
        }
    }

    /// Counts a committed part, and may crash after it.
    async fn after_part(&mut self, part: &[u8], remaining_bytes: u64) {
        let crashes = {
            let env = &mut *self.env.borrow_mut();
            let is_marker = part.len() == STATE_MARKER_BYTES;
            let is_last = !is_marker && remaining_bytes == (part.len() - STATE_MARKER_BYTES) as u64;
            env.oracle.counts.states += u64::from(is_last);
            env.oracle.counts.finished_states += u64::from(is_last && !self.is_storing);
            self.is_storing = is_marker || self.is_storing && !is_last;
            let crash_ppm = env.plan.stores.as_ref().filter(|_| !env.calm).map_or(0, |plan| plan.crash_ppm);
            let crashes = env.random.chance(crash_ppm);
            env.oracle.counts.abandoned_states += u64::from(crashes && !is_last);
            crashes
        };
        if crashes {
            self.inbox.has_crashed.set(true);
            core::future::pending::<()>().await;
        }
    }

    /// Requests a release that the oracle does not allow. Returns the outcome.
    pub(super) async fn release_reserved(&mut self, shard: ShardId) -> Option<Outcome> {
        let through = self.env.borrow().oracle.committed_index(shard);
        let node = self.env.borrow().oracle.leader(shard)?;
        match self.ask(node, |request| Request::Release { request, shard, through }).await? {
            NodeAnswer::Outcome(outcome) => Some(outcome),
            _ => None,
        }
    }
}

/// Decodes the only reply of a frame. `None` if the node goes away.
fn decode_answer(frame: &[u8]) -> Option<NodeAnswer> {
    Some(match decode_replies(frame).expect("a node sends sound frames").next()? {
        Reply::Outcome { outcome, .. } => NodeAnswer::Outcome(outcome),
        Reply::Records { next, commit, records, .. } => NodeAnswer::Records { next, commit, bytes: records.to_vec() },
        Reply::ReadIndex { index, .. } => NodeAnswer::ReadIndex(index),
        Reply::Status { status, .. } if status.role == Role::Leader => NodeAnswer::Leads,
        Reply::Status { status, .. } => NodeAnswer::Outcome(Outcome::NotLeader { leader: status.leader }),
        _ => return None,
    })
}

impl ShardAccess for SimAccess {
    type Error = NoAnswer;

    fn now(&self) -> Duration {
        Duration::from_nanos(self.env.borrow().now_ns)
    }

    fn deadline(&self) -> Duration {
        DEADLINE_TIMEOUTS * self.election()
    }

    async fn sleep(&mut self, time: Duration) {
        let until = self.now() + time;
        // Between two requests a node only closes the connection, or says that it will.
        while self.receive(until).await.is_some() {
            self.disconnect();
        }
    }

    fn part_bytes(&self) -> usize {
        self.env.borrow().plan.stores.as_ref().map_or(0, |plan| plan.part_bytes)
    }

    fn session(&self) -> u64 {
        self.session
    }

    fn position(&self) -> Index {
        self.position
    }

    fn seek(&mut self, from: Index) {
        self.position = from;
        self.unread.clear();
    }

    fn expect(&mut self, committed: Index) {
        self.confirmed = self.confirmed.max(committed);
    }

    fn known_commit(&self) -> Index {
        self.commit.max(self.confirmed)
    }

    fn gaps(&self) -> u64 {
        self.gaps
    }

    async fn confirm(&mut self) -> CopyResult<Index, Self> {
        let shard = self.shard;
        let answer = self.ask_leader(|request| Request::ReadIndex { request, shard }, &mut false).await?;
        let NodeAnswer::ReadIndex(index) = answer else { return Err(CopyError::Access(NoAnswer)) };
        self.expect(index);
        Ok(index)
    }

    async fn next_entry(&mut self, _: Duration) -> CopyResult<Option<ShardEntry<'_>>, Self> {
        loop {
            let Some((header, payload)) = self.unread.pop_front() else {
                if self.fetch().await? {
                    continue;
                }
                return Ok(None);
            };
            self.position = Index(header.index).next();
            if header.kind() == Some(record::RecordKind::Data) {
                self.payload = payload;
                let RecordHeader { index, session, serial, .. } = header;
                let is_state_part = header.is_state_part();
                return Ok(Some(ShardEntry {
                    index: Index(index),
                    session,
                    serial,
                    is_state_part,
                    is_stamped: header.timestamp > 0,
                    payload: &self.payload,
                }));
            }
        }
    }

    async fn kept_by_any(&mut self) -> CopyResult<KeptEntries, Self> {
        self.kept_by(self.reading_from).await.ok_or(CopyError::Access(NoAnswer))
    }

    async fn kept_by_leader(&mut self) -> CopyResult<KeptEntries, Self> {
        let shard = self.shard;
        self.ask_leader(|request| Request::Status { request, shard }, &mut false).await?;
        self.kept_by(self.leader).await.ok_or(CopyError::Access(NoAnswer))
    }

    async fn claim(&mut self, _: Option<Index>, _: bool) -> CopyResult<(), Self> {
        // These stores have no engine beside them. `charters` runs the claims.
        Ok(())
    }

    async fn commit(&mut self, serial: u64, command: &[u8], shrinks: bool) -> CopyResult<Index, Self> {
        let submit = self.submit_of(self.session, serial, command);
        let kind = if shrinks { Request::Shrink } else { Request::Submit };
        let mut is_unknown = false;
        match self.ask_leader(|request| kind(SubmitRequest { request, ..submit }), &mut is_unknown).await {
            Ok(NodeAnswer::Outcome(Outcome::Committed { id, .. })) => {
                self.env.borrow_mut().oracle.counts.shrinks += u64::from(shrinks);
                Ok(id.index)
            }
            _ if is_unknown => Err(CopyError::Unknown),
            Ok(NodeAnswer::Outcome(outcome)) => Err(CopyError::Rejected(outcome.into())),
            _ => Err(CopyError::Rejected(SubmitOutcome::NotLeader { leader: None })),
        }
    }

    async fn store_part(
        &mut self,
        part: &[u8],
        remaining_bytes: u64,
        unread: Index,
    ) -> CopyResult<Option<Index>, Self> {
        let submit =
            SubmitRequest { timestamp: Timestamp(unread.0), ..self.submit_of(STATE_SESSION, remaining_bytes, part) };
        match self.ask_leader(|request| Request::Submit(SubmitRequest { request, ..submit }), &mut false).await? {
            NodeAnswer::Outcome(Outcome::Committed { id, .. }) => {
                self.after_part(part, remaining_bytes).await;
                Ok(Some(id.index))
            }
            NodeAnswer::Outcome(Outcome::Busy(BusyReason::Earlier)) => {
                self.env.borrow_mut().oracle.counts.contested_parts += 1;
                Ok(None)
            }
            NodeAnswer::Outcome(outcome) => Err(CopyError::Rejected(outcome.into())),
            _ => Err(CopyError::Access(NoAnswer)),
        }
    }

    async fn release(&mut self, through: Index) -> CopyResult<(), Self> {
        let shard = self.shard;
        self.env.borrow_mut().oracle.on_release(shard, through);
        match self.ask_leader(|request| Request::Release { request, shard, through }, &mut false).await? {
            NodeAnswer::Outcome(Outcome::Committed { .. } | Outcome::Accepted) => Ok(()),
            _ => Err(CopyError::Access(NoAnswer)),
        }
    }
}
