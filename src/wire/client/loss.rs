//! The possible loss at which a node has stopped a shard. An operator reads it in the node's health report, and accepts
//! it with request 41, whose `session` has the loss's name.

use bytemuck::{Pod, Zeroable};

use crate::types::{EntryId, Index, NodeSet, Term};

/// A possible loss of a shard's last committed entries, as one node knows it. The default is no loss.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct LossReport {
    /// The number by which consent names this loss to this node. Any later loss has another name.
    pub(crate) name: u64,
    /// The term of the last entry that any node has.
    pub(crate) last_term: u64,
    /// The index of that entry.
    pub(crate) last_index: u64,
    /// A later index that a log is known to have reached, or 0.
    pub(crate) reached: u64,
    /// The voters that may have lost entries.
    pub(crate) doubtful: NodeSet,
    /// The last index that a checkpoint on this node covers.
    pub(crate) saved: u64,
    /// The last index that an engine or another client has read, of those that wait for more at this node.
    pub(crate) read: u64,
}

impl LossReport {
    pub(crate) fn exists(&self) -> bool {
        self.name != 0
    }

    /// Returns the last entry that any node has.
    pub(crate) fn last(&self) -> EntryId {
        EntryId { term: Term(self.last_term), index: Index(self.last_index) }
    }
}
