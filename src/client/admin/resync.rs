//! An operator's replacement of an engine's tables.

use core::time::Duration;
use std::time::Instant;

use super::saves::CheckpointRequestError;
use crate::client::{Client, ClientError, after};
use crate::types::{NodeId, ShardId};
use crate::wire::client::{Request, ResyncProblem, ResyncReceipt, ResyncStep};

/// The most checkpoints that the source saves. Its first checkpoint may lack the last records of the halted engine.
const SAVES_MAX: u32 = 3;

/// The reason why [`Client::resync_engine`] does not know of new tables.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ResyncError {
    /// The source is the node itself.
    #[error("node {0} cannot be its own source; name another node")]
    OwnSource(NodeId),
    /// No engine runs beside the node, or it has ended meanwhile.
    #[error("no engine runs beside node {0}, or it has ended meanwhile; see its log, and start it")]
    NoEngine(NodeId),
    /// The engine uses no checkpoints.
    #[error("node {0} takes part in no resync; turn on its engine's `checkpoints`")]
    Unsupported(NodeId),
    /// The engine takes part in another resync, or the node or its engine has restarted meanwhile.
    #[error("the engine of node {0} takes part in another resync, or this resync was interrupted; try again")]
    Interrupted(NodeId),
    /// The source has saved no checkpoint.
    #[error("the source has saved no checkpoint, so mend it or name another source: {0}")]
    NotSaved(CheckpointRequestError),
    /// The checkpoints of the source lack records that the node has.
    #[error("the source is behind node {0}; wait until it has caught up, or name another source")]
    SourceBehind(NodeId),
    /// The node has not got the source's checkpoint.
    #[error("node {0} cannot fetch or store the source's checkpoint; its log says why")]
    NotFetched(NodeId),
    /// The engine cannot read the fetched checkpoint.
    #[error("the engine of node {0} cannot read the fetched checkpoint; its log says why")]
    Unreadable(NodeId),
    /// The time is up. A load that has begun goes on.
    #[error("the engine of node {0} has not loaded new tables in time; see `plimsoll status`, or wait longer")]
    TimedOut(NodeId),
    /// The node cannot be reached, or rejects the request.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl Client {
    /// Replaces the tables of the engine beside `node` by the tables of the engine beside `source`, and waits for that.
    /// The engine halts, the source saves a checkpoint, and the engine loads it. It then no longer counts as diverged.
    ///
    /// # Errors
    /// If a step fails, or `timeout` passes. The engine then goes on with its own tables, unless its `load` has begun.
    pub fn resync_engine(&mut self, node: NodeId, source: NodeId, timeout: Duration) -> Result<(), ResyncError> {
        if node == source {
            return Err(ResyncError::OwnSource(node));
        }
        let until = after(timeout);
        for party in [node, source] {
            self.await_connection(party, ShardId(0), after(self.options.deadline))?;
        }
        let result = self.halt_and_load(node, source, until);
        for party in [node, source] {
            // The end of the connection has the same effect.
            let _ = self.resync_step(party, ResyncStep::Cancel, after(self.options.deadline));
        }
        result
    }

    fn halt_and_load(&mut self, node: NodeId, source: NodeId, until: Instant) -> Result<(), ResyncError> {
        self.resync_step(source, ResyncStep::Offer, until)?;
        let seconds = until.saturating_duration_since(Instant::now()).as_secs() + 1;
        self.resync_step(node, ResyncStep::Halt(seconds.try_into().unwrap_or(u32::MAX)), until)?;
        for _ in 0..SAVES_MAX {
            let left = until.saturating_duration_since(Instant::now());
            self.save_checkpoint(source, left).map_err(ResyncError::NotSaved)?;
            match self.resync_step(node, ResyncStep::LoadFrom(source), until) {
                Err(ResyncError::SourceBehind(_)) => {}
                result => return result,
            }
        }
        Err(ResyncError::SourceBehind(node))
    }

    fn resync_step(&mut self, node: NodeId, step: ResyncStep, until: Instant) -> Result<(), ResyncError> {
        let shard = ShardId(0);
        let body = match self.request(node, shard, until, |request| Request::Resync { request, shard, step }) {
            Err(ClientError::Timeout { .. }) => return Err(ResyncError::TimedOut(node)),
            answer => answer?.into_records(node)?.bytes,
        };
        let receipt = body.first_chunk::<8>().map(|bytes| bytemuck::cast::<_, ResyncReceipt>(*bytes));
        let result = receipt.and_then(|receipt| receipt.result_of(0));
        result.ok_or_else(|| ClientError::malformed(node, "an unknown end of a resync"))?.map_err(|problem| {
            match problem {
                ResyncProblem::NoEngine => ResyncError::NoEngine(node),
                ResyncProblem::Unsupported => ResyncError::Unsupported(node),
                ResyncProblem::OutOfTurn => ResyncError::Interrupted(node),
                ResyncProblem::TooOld => ResyncError::SourceBehind(node),
                ResyncProblem::NotFetched => ResyncError::NotFetched(node),
                ResyncProblem::Unreadable => ResyncError::Unreadable(node),
            }
        })
    }
}
