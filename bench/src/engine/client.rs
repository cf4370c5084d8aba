//! Transports between an engine's thread and its partition's leader: rings in shared memory, as for an engine beside
//! the node, or a TCP client, which finds the next leader after a kill.

use std::time::Duration;

use plimsoll::client::ring::{self, Attachment, RingError, RingSizes};
use plimsoll::client::{self, Client, Completion, Submit, SubmitError};
use plimsoll::local::Cluster;
use plimsoll::types::{Acks, EntryId, Epoch, ShardId, Timestamp};
use plimsoll::wire::client::Reply;

use super::case::PREFERRED_LEADER;
use plimsoll::local::program::CommandError;

/// Maximum number of submits in flight in an open loop: high enough to submit on time during an outage.
const OUTSTANDING_MAX: usize = 32_768;
const OUTSTANDING_BYTES_MAX: usize = 256 << 20;

/// Deadline of a submit over TCP: longer than any failover, so that an outage shows as latency.
const DEADLINE: Duration = Duration::from_secs(30);

/// Size of a ring, for several of the protocol's largest records.
const SUBMIT_RING_BYTES: usize = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Transport {
    /// Rings in memory that is shared with the leader's node
    Ring,
    /// A client over TCP
    Tcp,
}

/// Outcome of a submit, as far as the benchmark distinguishes them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SubmitResult {
    Committed(EntryId),
    Unknown,
    LogFull,
    Rejected,
}

impl From<client::SubmitOutcome> for SubmitResult {
    fn from(outcome: client::SubmitOutcome) -> SubmitResult {
        match outcome {
            client::SubmitOutcome::Committed { id, .. } => SubmitResult::Committed(id),
            client::SubmitOutcome::LogFull => SubmitResult::LogFull,
            outcome if outcome.is_unknown() => SubmitResult::Unknown,
            _ => SubmitResult::Rejected,
        }
    }
}

pub(super) enum EngineClient {
    Ring(Box<Attachment>),
    Tcp(Box<Client>, Vec<Completion>),
}

impl EngineClient {
    pub(super) fn open(
        transport: Transport,
        cluster: &Cluster,
        shard: ShardId,
        bytes: usize,
    ) -> Result<EngineClient, CommandError> {
        if transport == Transport::Tcp {
            let options = client::ClientOptions {
                deadline: DEADLINE,
                // Each record has an outcome of its own, as on a ring.
                strict_order: false,
                outstanding_max: OUTSTANDING_MAX,
                outstanding_bytes_max: OUTSTANDING_BYTES_MAX.max(2 * bytes),
                ..cluster.client_options()
            };
            return Ok(EngineClient::Tcp(Box::new(Client::connect(options)?), Vec::new()));
        }
        let config = cluster.config(PREFERRED_LEADER);
        let socket = config.engine.socket.as_deref().ok_or_else(|| CommandError("engine.socket is not set".into()))?;
        let sizes = RingSizes { submit_bytes: SUBMIT_RING_BYTES, ..RingSizes::default() };
        let session = u64::from(shard.0) + 1;
        let options = ring::AttachOptions { sizes, ..ring::AttachOptions::new(config.cluster_id(), shard, session) };
        Ok(EngineClient::Ring(Box::new(Attachment::connect(socket, options).map_err(CommandError::new)?)))
    }

    /// Submits a record. Returns its request, or `None` if there is no room at the moment.
    pub(super) fn submit(&mut self, shard: ShardId, payload: &[u8]) -> Result<Option<u64>, CommandError> {
        match self {
            EngineClient::Ring(ring) => match ring.submit(payload, Timestamp(0), Epoch(0), Acks::Quorum) {
                Ok(request) => Ok(Some(request.0)),
                Err(RingError::Busy) => Ok(None),
                Err(error) => Err(CommandError::new(error)),
            },
            EngineClient::Tcp(client, _) => match client.submit(Submit::new(shard, payload)) {
                Ok(request) => Ok(Some(request.0)),
                Err(SubmitError::Full) => Ok(None),
                Err(error) => Err(CommandError::new(error)),
            },
        }
    }

    /// Waits for completions for at most `wait`. Calls `each` with the request and result of each submit that ended.
    pub(super) fn poll(&mut self, wait: Duration, mut each: impl FnMut(u64, SubmitResult)) {
        match self {
            EngineClient::Ring(ring) => {
                ring.wait(wait);
                ring.poll(|reply| {
                    if let Reply::Outcome { request, outcome } = reply {
                        each(request, client::SubmitOutcome::from(outcome).into());
                    }
                });
            }
            EngineClient::Tcp(client, completions) => {
                client.poll(wait, completions);
                completions.drain(..).for_each(|ended| each(ended.request.0, ended.outcome.into()));
            }
        }
    }

    pub(super) fn outstanding(&self) -> usize {
        match self {
            EngineClient::Ring(ring) => ring.outstanding(),
            EngineClient::Tcp(client, _) => client.outstanding(),
        }
    }
}
