//! The state of a shard's [survey](crate::lane::peers::shard_survey) that the whole lane needs, also after its end.

use crate::raft::Raft;
use crate::types::NodeSet;
use crate::wire::client::LossReport;

#[derive(Default)]
pub(crate) struct ShardRecovery {
    is_suspended: bool,
    awaited: NodeSet,
    loss: LossReport,
}

impl ShardRecovery {
    /// Returns whether the shard takes no message of the protocol.
    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    /// Returns the nodes for whose answer a shard with a hole waits.
    pub(crate) fn awaited(&self) -> NodeSet {
        self.awaited
    }

    /// Returns whether the shard does not count in its group until peers have answered its survey.
    pub(crate) fn is_recovering(&self) -> bool {
        self.is_suspended || !self.awaited.is_empty()
    }

    /// Returns the possible loss for which the shard awaits consent.
    pub(crate) fn loss(&self) -> LossReport {
        self.loss
    }

    pub(crate) fn suspend(&mut self, raft: &mut Raft) {
        assert!(!self.is_suspended, "only a start suspends a shard");
        self.is_suspended = true;
        raft.suspend();
    }

    /// Lets the shard take messages. Returns whether it was suspended.
    pub(crate) fn resume(&mut self) -> bool {
        core::mem::take(&mut self.is_suspended)
    }

    pub(crate) fn await_nodes(&mut self, nodes: NodeSet) {
        self.awaited = nodes;
    }

    pub(crate) fn await_consent(&mut self, loss: LossReport) {
        self.loss = loss;
    }
}
