//! The settings in which the files of simulated nodes may differ.

use crate::log::Reclaim;
use crate::sim::plan::Plan;
use crate::types::ShardId;
use crate::types::random::Random;

/// The share of ordinary runs in which one file says "oldest" by mistake, in parts per million.
const SLIPS_PPM: u32 = 250_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::sim) struct NodeFile {
    pub(in crate::sim) reclaim: Reclaim,
    /// The first shard of the Kafka gateway.
    pub(in crate::sim) first_reserved: Option<ShardId>,
}

impl NodeFile {
    pub(in crate::sim) fn draw(plan: &Plan, node: usize) -> NodeFile {
        let random = &mut Random::new(plan.seed ^ 0x736c_6970);
        // The file of a single member is all files.
        let has_other_files = plan.voters > 1 && !plan.changes_members;
        let is_wrong = has_other_files && random.chance(SLIPS_PPM) && random.below(plan.nodes as u64) == node as u64;
        let reclaim = if is_wrong { Reclaim::Oldest } else { plan.disk.reclaim };
        NodeFile { reclaim, first_reserved: plan.reserved_shard() }
    }

    pub(super) fn with_other_rule(self) -> NodeFile {
        NodeFile { reclaim: if self.reclaim == Reclaim::Saved { Reclaim::Oldest } else { Reclaim::Saved }, ..self }
    }
}
