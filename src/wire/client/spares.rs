//! The figures with which a leading engine keeps a spare engine near. They exist since wire version 7.
//!
//! A lease has a [`PaceReport`] in its body. Nodes exchange the engine's progress in their notes. The answer to a lease
//! has a [`SpareTable`] after the advice on checkpoints.

use bytemuck::{Pod, Zeroable};

use crate::limits::VOTERS_MAX;
use crate::types::{NodeId, NodeSet};
use crate::wire::engine::EngineProgress;

/// An engine's statement about its own speed, and about the speed of its spares.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct PaceReport {
    pub(crate) progress: EngineProgress,
    /// As leader: the spares that are too slow to wait for.
    pub(crate) slow_spares: NodeSet,
}

/// The progress of the other engines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct SpareTable {
    /// The progress of a leading engine, or zeros.
    pub(crate) leader: EngineProgress,
    /// The voters whose engine may lead.
    nodes: NodeSet,
    /// The progress of these engines, ascending by node.
    rows: [EngineProgress; VOTERS_MAX],
}

impl SpareTable {
    /// Adds a spare. Its id must exceed the ids of the earlier spares.
    pub(crate) fn push(&mut self, node: NodeId, progress: EngineProgress) {
        debug_assert!(self.nodes.iter().all(|earlier| earlier < node), "spares ascend");
        self.rows[self.nodes.len()] = progress;
        self.nodes.insert(node);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (NodeId, EngineProgress)> {
        self.nodes.iter().zip(self.rows)
    }
}
