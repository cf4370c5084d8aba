//! An operator's request for a checkpoint.

use core::time::Duration;

use crate::client::{Client, ClientError, after};
use crate::health::Problem;
use crate::types::{NodeId, ShardId};
use crate::wire::client::{Request, SaveAnswer};

/// The reason why [`Client::save_checkpoint`] does not know of a new checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointRequestError {
    /// No engine runs beside the node, or it has ended meanwhile.
    #[error("no engine runs beside node {0}; start it")]
    NoEngine(NodeId),
    /// The engine saves no checkpoints.
    #[error("node {0} takes no request for a checkpoint; turn on its engine's `checkpoints`")]
    Unsupported(NodeId),
    /// The engine's tables differ from the tables of a majority.
    #[error("node {0} saves no checkpoint, because its engine has diverged; run `plimsoll resync --node {0}`")]
    Diverged(NodeId),
    /// The attempt has failed for this reason. The engine goes on, and repeats it.
    #[error("node {0} {1}")]
    Failed(NodeId, &'static str),
    /// The checkpoint has not ended in time. If it has begun, it goes on.
    #[error("node {0} has no new checkpoint after {1:.1?}; wait longer, or see `plimsoll status` and its engine's log")]
    TimedOut(NodeId, Duration),
    /// The node cannot be reached, or rejects the request.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Client {
    /// Lets the engine beside a node save a checkpoint, and waits until that is durable. The checkpoint holds all
    /// records that the node knew to be safe at the call.
    ///
    /// # Errors
    /// If the node has no engine that takes the request, the attempt fails, or `timeout` passes.
    pub fn save_checkpoint(&mut self, node: NodeId, timeout: Duration) -> Result<(), CheckpointRequestError> {
        let shard = ShardId(0);
        let until = after(timeout);
        // A node that cannot be reached must not look like a slow checkpoint.
        self.await_connection(node, shard, after(self.options.deadline))?;
        let body = match self.request(node, shard, until, |request| Request::Checkpoint { request, shard }) {
            Err(ClientError::Timeout { .. }) => return Err(CheckpointRequestError::TimedOut(node, timeout)),
            answer => answer?.into_records(node)?.bytes,
        };
        match SaveAnswer::decode(&body).ok_or_else(|| ClientError::malformed(node, "an unknown end of a checkpoint"))? {
            SaveAnswer::Saved => Ok(()),
            SaveAnswer::Failed(problem) => Err(CheckpointRequestError::Failed(node, Problem::from(problem).text())),
            SaveAnswer::Diverged => Err(CheckpointRequestError::Diverged(node)),
            SaveAnswer::NoEngine => Err(CheckpointRequestError::NoEngine(node)),
            SaveAnswer::Unsupported => Err(CheckpointRequestError::Unsupported(node)),
        }
    }
}
