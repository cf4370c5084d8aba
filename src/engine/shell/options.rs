//! The options of a takeover, and its attachments to the node.

use core::time::Duration;
use std::path::PathBuf;
use std::time::Instant;

use super::TakeoverError;
use crate::client::ClientOptions;
use crate::client::ring::{AttachOptions, Attachment, RingSizes};
use crate::limits::{RING_BYTES_MAX, RING_BYTES_MIN};
use crate::ring::attach::{AttachError, AttachPoint};
use crate::types::{NodeId, ShardId};
use crate::wire::attach::AttachRejection;

/// Time for the node to release the sessions of an engine that has just ended.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

const PATIENCE_MIN: Duration = Duration::from_millis(20);
const PATIENCE_MAX: Duration = Duration::from_secs(3600);

/// The way to the own node.
#[derive(Clone, Debug)]
pub(crate) enum NodeTarget {
    Embedded(AttachPoint),
    Socket(PathBuf),
}

/// The use of an attachment. Its number is the session, so a node serves one takeover at a time.
#[derive(Clone, Copy, Debug)]
pub(super) enum RingPurpose {
    Submits = 0x7a6b_0001,
    Leadership = 0x7a6b_0002,
    Replay = 0x7a6b_0003,
}

/// The options of a [`Takeover`](super::Takeover). `Node::takeover_options` and `Config::takeover_options` create them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TakeoverOptions {
    /// The number of streams. They use the first shards. The default is all shards that Kafka does not use. The number
    /// must be equal in all engines of a cluster, and cannot be lowered later.
    pub streams: u32,
    /// Whether the engine saves checkpoints. The default is true. Without checkpoints, the node needs
    /// `log.reclaim = "oldest"`, and the takeover fails if the log drops a record before the engine has applied it.
    pub checkpoints: bool,
    /// Whether this engine may lead. The default is true, except on a learner.
    pub may_lead: bool,
    /// The node whose engine leads first in a new cluster. The default is any node. Equal in all engines.
    pub first_leader: Option<NodeId>,
    /// Time after which another engine leads a new cluster if the first leader stays away. The default is 30 s.
    pub first_leader_wait: Duration,
    /// Time without a leading engine after which an engine that has caught up fetches the leaderships. The default is
    /// 1 s. An engine has caught up if it applies all committed records within this time.
    pub patience: Duration,
    /// Bytes of uncommitted records that each stream keeps for resubmission. The default is 4 MiB. A longer record
    /// waits for an empty buffer, and enlarges it.
    pub buffer_bytes: usize,
    /// Time for which the takeover's threads spin before they sleep. The default is 20 us.
    pub spin: Duration,
    pub(crate) target: NodeTarget,
    pub(crate) node: NodeId,
    /// The number of shards that Kafka does not use.
    pub(crate) shards: u32,
    /// Whether the node has `engine.streams`.
    pub(crate) has_streams: bool,
    /// Whether the node's log keeps its records until a checkpoint covers them.
    pub(crate) keeps_records: bool,
    pub(crate) client: ClientOptions,
}

impl TakeoverOptions {
    pub(crate) fn new(target: NodeTarget, node: NodeId, shards: u32, client: ClientOptions) -> TakeoverOptions {
        TakeoverOptions {
            streams: shards,
            checkpoints: true,
            may_lead: true,
            first_leader: None,
            first_leader_wait: Duration::from_secs(30),
            patience: Duration::from_secs(1),
            buffer_bytes: 4 << 20,
            spin: Duration::from_micros(20),
            target,
            node,
            shards,
            has_streams: true,
            keeps_records: true,
            client,
        }
    }

    pub(super) fn check(&self) -> Result<(), TakeoverError> {
        let TakeoverOptions { streams, shards, patience, buffer_bytes, .. } = self;
        let stranger = self.first_leader.filter(|first| self.client.members.iter().all(|(id, _)| id != first));
        let mistake = if !self.has_streams {
            "the node has no streams; set `engine.streams = true` on all nodes".to_owned()
        } else if !(1..=*shards).contains(streams) {
            format!("`streams` is {streams}; give 1 to {shards}, the number of shards")
        } else if !(PATIENCE_MIN..=PATIENCE_MAX).contains(patience) {
            format!("`patience` is {patience:?}; give {PATIENCE_MIN:?} to {PATIENCE_MAX:?}")
        } else if !(1..=RING_BYTES_MAX).contains(buffer_bytes) {
            format!("`buffer_bytes` is {buffer_bytes}; give 1 to {RING_BYTES_MAX}")
        } else if let Some(first) = stranger {
            format!("`first_leader` is node {first}; give a member of the cluster")
        } else {
            return Ok(());
        };
        Err(TakeoverError(mistake))
    }

    /// Attaches to each of the first shards.
    pub(super) fn attach_all(&self, shards: u32, purpose: RingPurpose) -> Result<Vec<Attachment>, TakeoverError> {
        (0..shards).map(|shard| self.attach(ShardId(shard), purpose)).collect()
    }

    fn attach(&self, shard: ShardId, purpose: RingPurpose) -> Result<Attachment, TakeoverError> {
        let default = RingSizes::default();
        let (submit_bytes, completion_bytes) = match purpose {
            RingPurpose::Submits => (default.submit_bytes, 1 << 20),
            RingPurpose::Leadership => (RING_BYTES_MIN, RING_BYTES_MIN),
            RingPurpose::Replay => (RING_BYTES_MIN, default.completion_bytes),
        };
        let options = AttachOptions {
            sizes: RingSizes { submit_bytes, completion_bytes },
            spin: self.spin,
            ..AttachOptions::new(self.client.cluster, shard, purpose as u64)
        };
        let until = Instant::now() + RELEASE_TIMEOUT;
        loop {
            let attached = match &self.target {
                NodeTarget::Embedded(attach_point) => Attachment::embedded(attach_point, options),
                NodeTarget::Socket(path) => Attachment::connect(path, options),
            };
            match attached {
                Ok(attachment) => return Ok(attachment),
                Err(AttachError::Rejected(AttachRejection::Held)) if Instant::now() < until => {
                    std::thread::sleep(Duration::from_millis(1));
                }
                Err(AttachError::Rejected(AttachRejection::Held)) => {
                    return Err(TakeoverError(format!("node {} already has a takeover; stop it first", self.node)));
                }
                Err(error) => return Err(TakeoverError(format!("cannot attach to shard {shard}: {error}"))),
            }
        }
    }
}
