//! [`AttachPoint`]: attaches the threads of an engine to the lanes of a node. Threads of the node's own process use it
//! directly, others through the node's socket.

use core::fmt;
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use super::transport::{AttachGuard, AttachQueue, RingUser, SessionLock};
use super::{EngineEnd, LaneEnd, RingRegion, RingSizes};
use crate::limits::{BUNDLE_SESSION, TAKEOVER_OWNED_SESSION, TAKEOVER_SUBMITS_SESSION};
use crate::logging::{Level, log};
use crate::os::fork::ForkGeneration;
use crate::os::reactor::Waker;
use crate::os::spin;
use crate::types::{ClusterId, ShardId};
use crate::wire::attach::AttachRejection;

/// Attaches threads to the lanes of one node. Cheap to clone. It may outlive the node, and then rejects attachments.
#[derive(Clone)]
pub struct AttachPoint {
    queues: Arc<Vec<AttachQueue>>,
    cluster: ClusterId,
    shards: u32,
    ring_bytes_max: usize,
    checkpoints: PathBuf,
    /// Whether the cluster has `engine.bundles`. `None` for a lane that runs without a node.
    has_bundles: Option<bool>,
    /// The NUMA node of each lane, if its rings should prefer one.
    numa_nodes: Arc<[Option<usize>]>,
    session_table: Arc<Mutex<SessionTable>>,
    generation: ForkGeneration,
}

/// The attached sessions and the memory of their rings.
#[derive(Debug, Default)]
struct SessionTable {
    sessions: BTreeSet<(ShardId, u64)>,
    ring_bytes: usize,
}

/// An attachment of a thread in the node's own process.
#[derive(Debug)]
pub struct AttachedRings {
    /// The engine's end of the rings.
    pub end: EngineEnd,
    /// Waker of the lane.
    pub waker: Waker,
    /// Keeps the thread attached until it is dropped.
    pub guard: AttachGuard,
}

/// Reason why a thread was not attached.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum AttachError {
    /// The node rejected the attachment.
    #[error("the node rejects the attachment: {0}")]
    Rejected(#[source] AttachRejection),
    /// The node is unreachable, or a system call failed.
    #[error("{action}: {error}")]
    System {
        action: String,
        #[source]
        error: io::Error,
    },
}

/// The cause of an [`AttachError`] for a node that this library cannot work with.
#[derive(Debug, thiserror::Error)]
#[error("the node runs a release before 0.1.3; upgrade the node to 0.1.3, then to this release")]
struct OutdatedNode;

impl AttachError {
    /// Returns the error for a node of a release before 0.1.3.
    pub(crate) fn outdated_node(socket: &Path) -> AttachError {
        let error = io::Error::new(io::ErrorKind::Unsupported, OutdatedNode);
        AttachError::System { action: format!("cannot attach at {}", socket.display()), error }
    }

    /// Whether the node runs a release before 0.1.3.
    pub(crate) fn is_outdated_node(&self) -> bool {
        let AttachError::System { error, .. } = self else { return false };
        error.get_ref().is_some_and(|cause| cause.is::<OutdatedNode>())
    }

    /// Wraps the error of [`ForkGeneration::check`].
    pub(crate) fn inherited(error: io::Error) -> AttachError {
        AttachError::System { action: "cannot attach".to_owned(), error }
    }
}

/// Reserves a session's place at a shard and the memory of its rings.
#[derive(Debug)]
struct HeldSession {
    session_table: Arc<Mutex<SessionTable>>,
    key: (ShardId, u64),
    ring_bytes: usize,
}

impl SessionLock for HeldSession {}

impl Drop for HeldSession {
    fn drop(&mut self) {
        let mut table = spin::lock(&self.session_table);
        table.sessions.remove(&self.key);
        table.ring_bytes -= self.ring_bytes;
    }
}

impl AttachPoint {
    /// `ring_bytes_max` bounds the memory of all rings together. Public for `plimsoll-bench path`.
    #[doc(hidden)]
    pub fn new(
        cluster: ClusterId,
        shards: u32,
        queues: Vec<AttachQueue>,
        ring_bytes_max: usize,
        checkpoints: PathBuf,
    ) -> AttachPoint {
        let (queues, session_table) = (Arc::new(queues), Arc::default());
        AttachPoint {
            queues,
            cluster,
            shards,
            ring_bytes_max,
            checkpoints,
            has_bundles: None,
            numa_nodes: Arc::default(),
            session_table,
            generation: ForkGeneration::current(),
        }
    }

    /// Returns the attach point of a node with or without `engine.bundles`. It rejects takeovers of the other kind.
    #[cfg(feature = "node")]
    pub(crate) fn with_bundles(self, has_bundles: bool) -> AttachPoint {
        AttachPoint { has_bundles: Some(has_bundles), ..self }
    }

    /// Returns an attach point whose rings prefer these NUMA nodes, one for each lane.
    #[cfg(feature = "node")]
    pub(crate) fn with_numa_nodes(self, numa_nodes: impl Iterator<Item = Option<usize>>) -> AttachPoint {
        AttachPoint { numa_nodes: numa_nodes.collect(), ..self }
    }

    /// Returns the NUMA node for the rings of a shard.
    pub(crate) fn numa_node(&self, shard: ShardId) -> Option<usize> {
        *self.numa_nodes.get(usize::from(shard.lane(self.queues.len() as u16).0))?
    }

    #[cfg(test)]
    pub(crate) fn for_one_lane(queue: AttachQueue, cluster: ClusterId) -> AttachPoint {
        let checkpoints = std::env::temp_dir();
        AttachPoint::new(cluster, 1, vec![queue], crate::limits::RING_MEMORY_BYTES_MAX, checkpoints)
    }

    /// Returns the id of the node's cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the directory with the node's checkpoints.
    pub fn checkpoints(&self) -> &Path {
        &self.checkpoints
    }

    pub(crate) fn lanes(&self) -> usize {
        self.queues.len()
    }

    /// Attaches a thread of this process to the lane of `shard`.
    #[cfg_attr(not(internals), doc(hidden))]
    pub fn attach(&self, shard: ShardId, session: u64, sizes: RingSizes) -> Result<AttachedRings, AttachError> {
        self.attach_as(RingUser::Engine, shard, session, sizes)
    }

    pub(crate) fn attach_as(
        &self,
        user: RingUser,
        shard: ShardId,
        session: u64,
        sizes: RingSizes,
    ) -> Result<AttachedRings, AttachError> {
        self.generation.check().map_err(AttachError::inherited)?;
        let lock = self.lock_session(shard, session, sizes).map_err(AttachError::Rejected)?;
        let (end, lane_end) = super::pair(super::shared::allocate_for(session, sizes, self.numa_node(shard)));
        let name = format!("session {session:#x} at shard {shard}, in this process");
        let guard = self.enqueue(shard, lane_end, user, name, lock).map_err(AttachError::Rejected)?;
        Ok(AttachedRings { end, waker: self.queue(shard).waker().clone(), guard })
    }

    /// Reserves the session's place at the shard and the memory for its rings.
    pub(crate) fn lock_session(
        &self,
        shard: ShardId,
        session: u64,
        sizes: RingSizes,
    ) -> Result<Box<dyn SessionLock>, AttachRejection> {
        self.check_bundles(session)?;
        if shard.0 >= self.shards {
            return Err(AttachRejection::Shard { shards: self.shards });
        }
        if session == 0 {
            return Err(AttachRejection::Session);
        }
        if !sizes.are_valid() {
            return Err(AttachRejection::Sizes);
        }
        let (key, ring_bytes) = ((shard, session), RingRegion::bytes_for(sizes));
        let mut table = spin::lock(&self.session_table);
        if table.sessions.contains(&key) {
            return Err(AttachRejection::Held);
        }
        if table.ring_bytes + ring_bytes > self.ring_bytes_max {
            let mib = |bytes: usize| (bytes >> 20) as u32;
            return Err(AttachRejection::Memory { used_mib: mib(table.ring_bytes), max_mib: mib(self.ring_bytes_max) });
        }
        table.sessions.insert(key);
        table.ring_bytes += ring_bytes;
        Ok(Box::new(HeldSession { session_table: Arc::clone(&self.session_table), key, ring_bytes }))
    }

    /// Rejects a takeover that contradicts the cluster's choice of bundles. The answer has no code for that, so
    /// only the node's log has the reason.
    fn check_bundles(&self, session: u64) -> Result<(), AttachRejection> {
        let reason = match (self.has_bundles, session) {
            (Some(true), TAKEOVER_SUBMITS_SESSION | TAKEOVER_OWNED_SESSION) => {
                "the cluster has engine.bundles = true, but the engine packs no bundles; link the engine to release \
                 0.1.3 or later, and give it the node's configuration"
            }
            (Some(false), BUNDLE_SESSION) => {
                "the cluster has engine.bundles = false, but the engine packs bundles; give it the node's configuration"
            }
            _ => return Ok(()),
        };
        log(Level::Warning, format_args!("rejected an engine: {reason}"));
        Err(AttachRejection::Version)
    }

    pub(crate) fn enqueue(
        &self,
        shard: ShardId,
        end: LaneEnd,
        user: RingUser,
        name: String,
        lock: Box<dyn SessionLock>,
    ) -> Result<AttachGuard, AttachRejection> {
        self.queue(shard).attach(end, user, name, lock).ok_or(AttachRejection::Stopping)
    }

    pub(crate) fn queue(&self, shard: ShardId) -> &AttachQueue {
        &self.queues[usize::from(shard.lane(self.queues.len() as u16).0)]
    }
}

impl fmt::Debug for AttachPoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AttachPoint").field("cluster", &self.cluster).finish_non_exhaustive()
    }
}
