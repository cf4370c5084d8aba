//! Asks all lanes of all nodes at the same time, so that silent nodes cost one deadline together.

use core::ops::Range;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use super::LaneLatencies;
use crate::client::connection_end::CloseCause;
use crate::client::inherited::check_process;
use crate::client::options::RETRY_PAUSE;
use crate::client::requests::{Response, unexpected_response};
use crate::client::{Client, ClientError};
use crate::types::{LaneId, NodeId, ShardId};
use crate::wire::client::{BackupChange, BackupRow, HealthReport, Request, ShardStatus, Symptom};
use crate::wire::engine::{EngineDetails, padded};

/// Maximum number of unanswered requests at one lane. It bounds the lane's work for an overview in each turn.
const UNANSWERED_MAX: usize = 64;

/// The requests to one lane of one node, and their answers.
#[derive(Debug, Default)]
pub(super) struct LaneInquiry {
    pub(super) node: NodeId,
    /// The state of each shard that the lane has answered all requests about.
    pub(super) statuses: BTreeMap<ShardId, ShardStatus>,
    pub(super) reports: BTreeMap<ShardId, HealthReport>,
    pub(super) latencies: LaneLatencies,
    pub(super) details: Option<EngineDetails>,
    pub(super) backups: Vec<BackupRow>,
    /// The reason why answers are missing.
    pub(super) error: Option<ClientError>,
    /// Whether the node's machine has refused the connection. Any other error may be a fault of this client.
    pub(super) is_down: bool,
    slot: usize,
    /// The slot's number of failures before this inquiry.
    failures: u64,
    /// Time of the last answer, since the start of all inquiries.
    heard_at: Duration,
    unasked: VecDeque<(InquiryTopic, ShardId)>,
    unanswered: VecDeque<(u64, InquiryTopic, ShardId)>,
}

#[derive(Clone, Copy, Debug)]
enum InquiryTopic {
    Health,
    Status,
    Latencies,
    Figures,
    Backups,
}

/// Asks every member but the `skipped` nodes about these shards. Returns the inquiries by member, and then by lane. A
/// lane is given up after a `deadline` without an answer.
pub(super) fn ask_all(
    client: &mut Client,
    skipped: &[NodeId],
    shards: &Range<u32>,
    deadline: Duration,
) -> Vec<Vec<LaneInquiry>> {
    let started = Instant::now();
    let mut members: Vec<Vec<LaneInquiry>> = Vec::new();
    let mut known = 0;
    let mut until = started;
    loop {
        if !client.generation.is_inherited() {
            client.write_all(Instant::now());
            client.poll_io(until);
        }
        let elapsed = started.elapsed();
        // Nodes report further members meanwhile.
        while let Some(&(node, _)) = client.known_members().get(known) {
            if !skipped.contains(&node) {
                let lanes = (0..client.lanes()).map(LaneId);
                members.push(lanes.map(|lane| LaneInquiry::new(client, known, lane, shards, elapsed)).collect());
            }
            known += 1;
        }
        for inquiry in members.iter_mut().flatten() {
            inquiry.poll(client, elapsed, deadline);
        }
        if members.iter().flatten().all(LaneInquiry::has_ended) {
            return members;
        }
        until = Instant::now() + RETRY_PAUSE;
    }
}

impl LaneInquiry {
    fn new(client: &Client, member: usize, lane: LaneId, shards: &Range<u32>, heard_at: Duration) -> LaneInquiry {
        let shards = shards.clone().map(ShardId).filter(|shard| shard.lane(client.lanes()) == lane);
        let topics = shards.flat_map(|shard| [(InquiryTopic::Health, shard), (InquiryTopic::Status, shard)]);
        // Shard i belongs to lane i.
        let topics = topics.chain([(InquiryTopic::Latencies, ShardId(lane.0.into()))]);
        let slot = client.slot_index(member, lane);
        LaneInquiry {
            node: client.known_members()[member].0,
            slot,
            failures: client.slots[slot].failures,
            heard_at,
            unasked: topics.filter(|(_, shard)| shard.0 < client.shards()).collect(),
            ..LaneInquiry::default()
        }
    }

    fn has_ended(&self) -> bool {
        self.error.is_some() || self.unasked.is_empty() && self.unanswered.is_empty()
    }

    fn poll(&mut self, client: &mut Client, elapsed: Duration, deadline: Duration) {
        // Another node may report the node's new address only after the connection to its former address has failed.
        if self.unanswered.is_empty() && elapsed - self.heard_at <= deadline && client.has_other_address(self.slot) {
            self.error = None;
            self.is_down = false;
        }
        if !self.has_ended()
            && let Err(error) = self.exchange(client, elapsed, deadline)
        {
            self.is_down = matches!(error, ClientError::Unreachable { .. })
                && client.slots[self.slot].last_cause == CloseCause::NodeDown;
            self.error = Some(error);
            for (id, ..) in &self.unanswered {
                client.requests.remove(id);
            }
        }
    }

    /// Takes the answers that have arrived, and sends further requests.
    fn exchange(&mut self, client: &mut Client, elapsed: Duration, deadline: Duration) -> Result<(), ClientError> {
        check_process(client.generation)?;
        while let Some(&(id, topic, shard)) = self.unanswered.front()
            && let Some(response) = client.take_response(id)
        {
            self.on_response(topic, shard, response?)?;
            self.unanswered.pop_front();
            self.heard_at = elapsed;
        }
        if elapsed - self.heard_at > deadline {
            return Err(client.silence_error(self.slot));
        }
        if self.unasked.is_empty() || !client.try_open(self.slot, self.failures)? {
            return Ok(());
        }
        while self.unanswered.len() < UNANSWERED_MAX
            && let Some((topic, shard)) = self.unasked.pop_front()
        {
            let id = client.push_request(self.slot, |request| match topic {
                InquiryTopic::Status => Request::Status { request, shard },
                InquiryTopic::Health => Request::Health { request, shard },
                InquiryTopic::Latencies => Request::Latencies { request, shard },
                InquiryTopic::Figures => Request::Figures { request, shard },
                InquiryTopic::Backups => {
                    let backup = [0; size_of::<BackupRow>()].as_slice().into();
                    Request::Backups { request, shard, change: BackupChange::List, backup }
                }
            });
            self.unanswered.push_back((id, topic, shard));
        }
        Ok(())
    }

    fn on_response(&mut self, topic: InquiryTopic, shard: ShardId, response: Response) -> Result<(), ClientError> {
        let node = self.node;
        match (topic, response) {
            (InquiryTopic::Status, Response::Status(status)) => {
                self.statuses.insert(shard, status);
            }
            (InquiryTopic::Health, Response::Records(body)) => {
                let report = HealthReport::decode(&body.bytes).map_err(|error| ClientError::malformed(node, error))?;
                self.reports.insert(shard, report);
                self.unasked.extend(report.has(Symptom::HasTakeover).then_some((InquiryTopic::Figures, shard)));
                self.unasked.extend(report.has(Symptom::KnowsBackups).then_some((InquiryTopic::Backups, shard)));
            }
            (InquiryTopic::Backups, Response::Records(body)) => {
                self.backups = BackupRow::decode_all(&body.bytes).unwrap_or_default();
            }
            (InquiryTopic::Figures, Response::Records(body)) => self.details = Some(padded(body.bytes[..].into())),
            (InquiryTopic::Latencies, Response::Latencies(stages)) => self.latencies = stages.into_iter().collect(),
            (_, response) => return Err(unexpected_response(node, response)),
        }
        Ok(())
    }
}
