//! The possible losses at which nodes have stopped shards, and an operator's consent.

use core::fmt;
use core::time::Duration;

use crate::client::requests::{Response, unexpected_response};
use crate::client::{Client, ClientError, after};
use crate::types::{EntryId, Index, NodeId, NodeSet, ShardId};
use crate::wire::client::{LossReport, Outcome, Request};

/// A possible loss of a shard's newest records, as one node reports it. The shard elects no leader until enough nodes
/// have got [consent](Client::accept_loss).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PossibleLoss {
    /// The node that waits for consent.
    pub node: NodeId,
    /// The shard that has stopped.
    pub shard: ShardId,
    /// The last entry that any node has. Any later entry is lost.
    pub last: EntryId,
    /// A later index that the shard's log is known to have reached.
    pub reached: Option<Index>,
    /// The voters that have started with a hole in the log, or from a copy of the data directory.
    pub voters: NodeSet,
    /// A node whose engine's checkpoint covers lost entries. Such a loss cannot be accepted, because that engine would
    /// skip the new entries at their indexes.
    pub checkpoint_on: Option<NodeId>,
    /// A node at which an engine or another reader has read lost entries, and waits for more. Such a loss cannot be
    /// accepted until that program has stopped, for the same reason.
    pub reader_on: Option<NodeId>,
    name: u64,
}

impl PossibleLoss {
    pub(super) fn of(node: NodeId, shard: ShardId, report: LossReport) -> Option<PossibleLoss> {
        let LossReport { name, reached, doubtful, .. } = report;
        let reached = (reached > 0).then_some(Index(reached));
        let checkpoint_on = (report.saved > report.last_index).then_some(node);
        let reader_on = (report.read > report.last_index).then_some(node);
        let last = report.last();
        report.exists().then_some(PossibleLoss {
            node,
            shard,
            last,
            reached,
            voters: doubtful,
            checkpoint_on,
            reader_on,
            name,
        })
    }
}

impl fmt::Display for PossibleLoss {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PossibleLoss { shard, last, voters, .. } = self;
        write!(f, "shard {shard}: the last entry that is left has index {}, in term {}. ", last.index, last.term)?;
        match self.reached {
            Some(reached) => write!(f, "The later entries up to index {reached} at least are lost")?,
            None => write!(f, "If node {voters} had later entries, they are lost")?,
        }
        self.reader_on.map_or(Ok(()), |node| write!(f, ". A program at node {node} has read lost entries"))?;
        self.checkpoint_on.map_or(Ok(()), |node| write!(f, ". A checkpoint on node {node} covers lost entries"))
    }
}

impl Client {
    /// Lets a node go on after a loss from [`Overview::possible_losses`](super::overview::Overview::possible_losses).
    /// It needs no leader. Returns false, and changes nothing, if the node no longer reports that very loss, or a
    /// [checkpoint](PossibleLoss::checkpoint_on) or a [reader](PossibleLoss::reader_on) has lost entries.
    ///
    /// # Errors
    /// If the node does not answer within `timeout`, or the client is no operator.
    pub fn accept_loss(&mut self, loss: &PossibleLoss, timeout: Duration) -> Result<bool, ClientError> {
        let &PossibleLoss { node, shard, name, checkpoint_on: None, reader_on: None, .. } = loss else {
            return Ok(false);
        };
        match self.request(node, shard, after(timeout), |request| Request::AcceptLoss { request, shard, name })? {
            Response::Outcome(Outcome::Accepted) => Ok(true),
            Response::Outcome(Outcome::Invalid) => Ok(false),
            answer => Err(unexpected_response(node, answer)),
        }
    }
}
