//! The statements with which engines agree on the [trial](crate::engine::proof) of a cluster's first checkpoint.

use bytemuck::{Pod, Zeroable};

use crate::types::{NodeId, NodeSet};

/// How far an engine is in showing that its checkpoints can be loaded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ProofStage {
    /// It takes no trial: it has no digests or no checkpoints, cannot save, or has the library of 0.1.3.
    #[default]
    Unable = 0,
    Able = 1,
    /// It wants a checkpoint, and waits for the trial of a follower.
    Awaiting = 2,
    Offering = 3,
    Trying = 4,
    /// A load has given the saved digest, here or in another engine.
    Proved = 5,
    /// Its trial has given another digest. It has no tables.
    Failed = 6,
    /// A checkpoint that counted has given another digest. The engine has looked for an earlier origin.
    Refuted = 7,
    /// A load in its trial has failed, and is repeated. Another follower may try meanwhile.
    Retrying = 8,
}

/// A node's knowledge of the stages of all engines. A node of 0.1.3 sends zeros.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct ProofSurvey {
    stages: [NodeSet; ProofStage::ALL.len()],
    is_first: u64,
}

impl ProofStage {
    const ALL: [ProofStage; 9] = {
        use ProofStage::{Able, Awaiting, Failed, Offering, Proved, Refuted, Retrying, Trying, Unable};
        [Unable, Able, Awaiting, Offering, Trying, Proved, Failed, Refuted, Retrying]
    };

    /// Decodes a stage. A stage of a later release counts as the default.
    pub(crate) fn from_number(number: u64) -> ProofStage {
        ProofStage::ALL.into_iter().find(|stage| *stage as u64 == number).unwrap_or_default()
    }

    /// Whether the engine has neither begun a trial nor seen the result of a load.
    pub(crate) fn is_open(self) -> bool {
        matches!(self, ProofStage::Unable | ProofStage::Able | ProofStage::Awaiting | ProofStage::Offering)
    }
}

impl ProofSurvey {
    pub(crate) fn new(engines: impl Iterator<Item = (NodeId, ProofStage)>, is_first: bool) -> ProofSurvey {
        let mut survey = ProofSurvey { is_first: is_first.into(), ..ProofSurvey::default() };
        engines.for_each(|(node, stage)| survey.stages[stage as usize].insert(node));
        survey
    }

    /// Returns the engines at any of these stages.
    pub(crate) fn at(&self, stages: &[ProofStage]) -> NodeSet {
        stages.iter().fold(NodeSet::default(), |nodes, stage| nodes.union(self.stages[*stage as usize]))
    }

    /// Whether the next checkpoint is the first that lets a log of this cluster drop records.
    pub(crate) fn is_first(&self) -> bool {
        self.is_first == 1
    }
}
