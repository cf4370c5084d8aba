//! Options and errors of the client.

use core::time::Duration;
use std::time::Instant;

use super::submit::{SubmitOutcome, no_such_shard};
use super::submitter::SubmitterOptions;
use crate::address::Address;
use crate::limits::RECORD_BYTES_MAX;
use crate::security::Credentials;
use crate::types::{ClusterId, FoundingId, Index, LaneId, NodeId, ShardId};

/// Pause before the next attempt after a failed connection, and the longest pause in the search for a leader.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// After this time without an answer, a submit first asks its leader for the end of the log. That costs one round trip.
const REFRESH_AFTER: Duration = Duration::from_millis(100);

/// The longest wait. Callers pass `Duration::MAX` for an endless wait, which no `Instant` can hold.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(1 << 31);

/// Returns the end of a caller's wait that begins now.
pub(crate) fn after(wait: Duration) -> Instant {
    Instant::now() + wait.min(WAIT_MAX)
}

/// Options of a [`Client`](super::Client). [`ClientOptions::new`] sets defaults.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The cluster. Nodes of other clusters reject the client.
    pub cluster: ClusterId,
    /// The history that the nodes must have, as [`super::Client::founding`] returns it. `None`: the first one found.
    pub founding: Option<FoundingId>,
    /// Nodes, each with the address of its lane 0 for clients. One node that can be reached is enough, because it
    /// reports the addresses of the others. If an address here fails, the client tries the reported addresses.
    pub members: Vec<(NodeId, Address)>,
    /// The client's identity, for nodes that accept only sealed connections. `None`: connections are plain.
    pub credentials: Option<Credentials>,
    /// A DNS name that a server's certificate must have to count as a node. `None`: any server of the authorities does.
    pub node_name: Option<String>,
    /// The cluster's number of lanes. 0: reported by the nodes.
    pub lanes: u16,
    /// Time limit for finding a leader, and again for the leader's answer. It starts with the first
    /// [`super::Client::flush`] or [`super::Client::poll`] after the submit.
    pub deadline: Duration,
    /// Time limit for a node to accept a connection and answer the hello.
    pub connect_timeout: Duration,
    /// Maximum number of submits whose outcome [`super::Client::poll`] has not returned.
    pub outstanding_max: usize,
    /// Maximum number of bytes in these submits, and so in a single record.
    pub outstanding_bytes_max: usize,
    /// Time for which [`super::Client::poll`] spins before it blocks.
    pub spin: Duration,
    /// Whether a failed submit also fails the later outstanding submits of its shard, so that the log has no gap. They
    /// end as [`SubmitOutcome::Withdrawn`], or the leader rejects them. An `AsyncClient` keeps that order for each
    /// task. Turn it off if the records are independent.
    pub strict_order: bool,
}

/// The reason why a request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum ClientError {
    /// No member has this id.
    #[error("node {0} is not in the list of members")]
    NoSuchMember(NodeId),
    /// The cluster has no such shard. Its shards count from 0.
    #[error("{}", no_such_shard(*.shard, *.shards))]
    NoSuchShard { shard: ShardId, shards: u32 },
    /// All members failed. Contains the error of each.
    #[error("all nodes failed: {0}")]
    AllFailed(String),
    /// The node could not be reached, or the connection was lost.
    #[error("node {node} at {address}: {why}; check that it runs and can be reached from here")]
    Unreachable { node: NodeId, address: Address, why: String },
    /// The node did not answer in time.
    #[error("node {node} at {address} did not answer in time; see its log, or raise the timeout")]
    Timeout { node: NodeId, address: Address },
    /// The node stays behind: it lacks records that a majority has confirmed. Its last entry is `last`, but all entries
    /// up to `confirmed` are committed.
    #[error(
        "node {node} has only {last} of the {confirmed} committed entries of shard {shard} and receives no more; see \
         `plimsoll status`, or read from another node"
    )]
    Behind { node: NodeId, shard: ShardId, last: Index, confirmed: Index },
    /// The node has dropped the requested entries. Its whole records of the shard begin with `first`.
    #[error("node {node} has dropped the requested entries: its log begins with {first}; read from there")]
    Compacted { node: NodeId, first: Index },
    /// The node rejected the request.
    #[error("node {node}: {outcome}")]
    Rejected { node: NodeId, outcome: SubmitOutcome },
    /// The node sent invalid data, which the client discarded. Also: a restore has lost the entries.
    #[error("node {node}: {what}")]
    Malformed { node: NodeId, what: String },
    /// The files of [`ClientOptions::credentials`] cannot be used.
    #[error("{0}")]
    Credentials(String),
    /// The system provided no file descriptor.
    #[error("the system provided no file descriptor: {0}; raise `ulimit -n`")]
    System(String),
}

impl ClientOptions {
    /// Creates options with a deadline of 10 s, 2 s to connect, 4096 submits or 80 MiB outstanding, 50 us of spinning,
    /// and a strict order.
    pub fn new(cluster: ClusterId, members: Vec<(NodeId, Address)>) -> ClientOptions {
        ClientOptions {
            cluster,
            members,
            founding: None,
            credentials: None,
            node_name: None,
            lanes: 0,
            deadline: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(2),
            outstanding_max: 4096,
            outstanding_bytes_max: RECORD_BYTES_MAX + (16 << 20),
            spin: Duration::from_micros(50),
            strict_order: true,
        }
    }

    /// Bounds the times, and makes the paths independent of the working directory, because they are read again.
    pub(super) fn normalized(mut self) -> ClientOptions {
        for time in [&mut self.deadline, &mut self.connect_timeout, &mut self.spin] {
            *time = WAIT_MAX.min(*time);
        }
        if let Some(files) = &mut self.credentials {
            for path in files.authorities.iter_mut().chain([&mut files.certificate, &mut files.key]) {
                if let Ok(absolute) = std::path::absolute(&*path) {
                    *path = absolute;
                }
            }
        }
        self
    }

    pub(super) fn for_submitter(&self) -> SubmitterOptions {
        SubmitterOptions {
            deadline: self.deadline,
            connect_timeout: self.connect_timeout,
            outstanding_max: self.outstanding_max,
            outstanding_bytes_max: self.outstanding_bytes_max,
            strict_order: self.strict_order,
            retry_pause: RETRY_PAUSE,
            refresh_after: REFRESH_AFTER,
        }
    }

    pub(super) fn address(&self, member: usize, lane: LaneId) -> Address {
        self.members[member].1.for_lane(lane)
    }
}

impl ClientError {
    /// Returns the error for data that no sound node sends.
    pub(super) fn malformed(node: NodeId, what: impl core::fmt::Display) -> ClientError {
        let what = format!(
            "it sent invalid data: {what}; check that both ends run the same version, then stop the node and look at \
             its log with `plimsoll log verify`"
        );
        ClientError::Malformed { node, what }
    }

    /// Returns the first index of a log that has dropped the requested entries.
    pub fn first_index(&self) -> Option<Index> {
        if let ClientError::Compacted { first, .. } = self { Some(*first) } else { None }
    }

    /// Combines the errors of several nodes. If some have dropped the requested entries, the longest log counts.
    pub(super) fn combine(mut errors: Vec<ClientError>) -> ClientError {
        let longest = errors.iter().enumerate().filter_map(|(at, error)| Some((error.first_index()?, at))).min();
        if let Some((_, at)) = longest {
            return errors.swap_remove(at);
        }
        if errors.len() == 1 {
            return errors.remove(0);
        }
        let each: Vec<String> = errors.iter().map(ClientError::to_string).collect();
        ClientError::AllFailed(each.join("; "))
    }
}
