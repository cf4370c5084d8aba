//! Requests about the state that a state machine stores in its shard.

use core::time::Duration;
use std::time::Instant;

use super::requests::{Response, unexpected_response};
use super::submitter::request::Repeat;
use super::{Client, ClientError, CommittedRecord, SubmitOutcome};
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;
use crate::log::record::{STATE_SESSION, payload_crc};
use crate::raft::Role;
use crate::types::{Acks, Charter, ClusterLevel, Epoch, Index, NodeId, ShardId, Term, Timestamp};
use crate::wire::client::{BusyReason, Outcome, Request, ShardStatus, SubmitRequest, Symptom};

/// The entries that a node keeps of a shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// Whether the node accepts the parts of a state as a leader.
    pub(crate) accepts_states: bool,
    /// Whether a part of a state follows the released entries.
    pub(crate) holds_state: bool,
    /// Whether the node drops the shard's oldest entries without a release.
    pub(crate) drops_oldest: bool,
    /// Whether the node knows of a takeover or a checkpoint.
    pub(crate) expects_checkpoints: bool,
    /// The last released index.
    pub(crate) released: Index,
    /// The charter as the nodes store it.
    pub(crate) charter: Charter,
    /// Whether a machine has the shard for itself alone, or plain records have it.
    pub(crate) has_sole_owner: bool,
}

impl CommittedRecord<'_> {
    /// Returns whether this is a part of a stored state, from a reader that has asked for them.
    pub(crate) fn is_state_part(&self) -> bool {
        self.session == STATE_SESSION
    }

    /// Returns whether this stands in for a lost entry, from a reader of stored states. Only a stand-in has no first
    /// entry. Its `serial` is the end of its gap.
    pub(crate) fn is_stand_in(&self) -> bool {
        self.first == Index::ZERO
    }
}

impl Client {
    /// Returns whether a [release](Client::release) up to `through` reaches the state that a state machine has
    /// stored in the shard, or commands after it. The leader refuses such a release.
    /// Fails if no leader answers within `timeout`.
    pub fn releases_state(&mut self, shard: ShardId, through: Index, timeout: Duration) -> Result<bool, ClientError> {
        let retention = self.leader_retention(shard, timeout)?;
        Ok(retention.holds_state && through > retention.released)
    }

    /// Returns the entries that the shard's leader keeps.
    pub(crate) fn leader_retention(&mut self, shard: ShardId, timeout: Duration) -> Result<Retention, ClientError> {
        self.request_leader(shard, timeout, Repeat::Never, |client, node, until| {
            client.leader_status(node, shard, until)?;
            client.retention(node, shard, until)
        })
    }

    /// Returns the entries that a node keeps.
    pub(crate) fn retention(&mut self, node: NodeId, shard: ShardId, until: Instant) -> Result<Retention, ClientError> {
        let report = self.health(node, shard, until.saturating_duration_since(Instant::now()))?;
        let charter = report.whole_charter().unwrap_or_default();
        let has_risen = ClusterLevel::from_number(report.level) == ClusterLevel::Own;
        Ok(Retention {
            accepts_states: report.has(Symptom::AcceptsStates),
            holds_state: report.has(Symptom::HoldsState),
            drops_oldest: report.has(Symptom::DropsOldest),
            expects_checkpoints: report.has(Symptom::ExpectsCheckpoints),
            released: Index(report.released),
            charter: if has_risen { charter } else { charter.without_sole_owner() },
            has_sole_owner: report.has(Symptom::HasSoleOwner),
        })
    }

    /// Commits a part of a state, and returns its index. `remaining_bytes` is the length of this part and all later
    /// parts. Returns `None` if the leader has a part at `unread` or later.
    pub(crate) fn store_part(
        &mut self,
        shard: ShardId,
        part: &[u8],
        remaining_bytes: u64,
        unread: Index,
        timeout: Duration,
    ) -> Result<Option<Index>, ClientError> {
        self.request_leader(shard, timeout, Repeat::UntilDecided, |client, node, until| {
            // The report holds for the process that leads this term, and only that process accepts the part.
            let term = client.leader_status(node, shard, until)?.term;
            if !client.retention(node, shard, until)?.accepts_states {
                return Err(ClientError::Rejected { node, outcome: SubmitOutcome::Invalid });
            }
            let submit = SubmitRequest {
                timestamp: Timestamp(unread.0),
                term,
                ..plain_submit(shard, STATE_SESSION, remaining_bytes, part)
            };
            match client.request(node, shard, until, |request| Request::Submit(SubmitRequest { request, ..submit }))? {
                Response::Outcome(Outcome::Committed { id, .. }) => Ok(Some(id.index)),
                Response::Outcome(Outcome::Busy(BusyReason::Earlier)) => Ok(None),
                answer => Err(unexpected_response(node, answer)),
            }
        })
    }

    /// Commits a command that makes the state of a machine shorter, perhaps more than once. Returns its index, or
    /// `None` if it may be committed or not. After an error it is never committed.
    pub(crate) fn shrink(
        &mut self,
        shard: ShardId,
        serial: u64,
        command: &[u8],
        timeout: Duration,
    ) -> Result<Option<Index>, ClientError> {
        let submit = plain_submit(shard, self.session(), serial, command);
        let mut is_unknown = false;
        let committed = self.request_leader(shard, timeout, Repeat::UntilDecided, |client, node, until| {
            client.leader_status(node, shard, until)?;
            if command.len() > ENTRY_PAYLOAD_BYTES_MAX {
                return Err(ClientError::Rejected { node, outcome: SubmitOutcome::LogFull });
            }
            let answer =
                client.request(node, shard, until, |request| Request::Shrink(SubmitRequest { request, ..submit }));
            is_unknown |= matches!(answer, Err(_) | Ok(Response::Outcome(Outcome::Unknown | Outcome::Stopping)));
            match answer? {
                Response::Outcome(Outcome::Committed { id, .. }) => Ok(id.index),
                answer => Err(unexpected_response(node, answer)),
            }
        });
        match committed {
            Err(_) if is_unknown => Ok(None),
            committed => committed.map(Some),
        }
    }

    /// Returns the status of a node. Fails like a request for the leader if the node does not lead.
    pub(super) fn leader_status(
        &mut self,
        node: NodeId,
        shard: ShardId,
        until: Instant,
    ) -> Result<ShardStatus, ClientError> {
        let status = self.status(node, shard, until.saturating_duration_since(Instant::now()))?;
        if status.role != Role::Leader {
            return Err(ClientError::Rejected { node, outcome: SubmitOutcome::NotLeader { leader: status.leader } });
        }
        Ok(status)
    }
}

/// Returns a submit without a stamp that waits for a quorum.
fn plain_submit(shard: ShardId, session: u64, serial: u64, payload: &[u8]) -> SubmitRequest<'_> {
    SubmitRequest {
        request: 0,
        shard,
        acks: Acks::Quorum,
        timestamp: Timestamp(0),
        epoch: Epoch(0),
        session,
        serial,
        payload_crc: payload_crc(payload),
        more_bytes: 0,
        term: Term(0),
        payload: payload.into(),
    }
}
