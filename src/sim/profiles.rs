//! The size of a run's cluster, and the ways in which its features combine.
//!
//! Some combinations of features cannot promise progress: a node with a hole waits for a peer that is rejected, for
//! example. Such a run still checks safety, and goes through the other checks as far as its cluster recovers.

use super::plan::{Bounds, Fault, Plan};
use crate::types::random::Random;

/// The way in which a run draws its features.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RunProfile {
    /// A feature is left out if the run could not promise progress with it.
    Progress,
    /// All features are drawn independently.
    Mixed,
    /// Like `Mixed`, but the disks always lose sectors, faults are aimed, and short records wrap small segments.
    Damage,
}

/// The nodes of a new cluster. The voters come first.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClusterSize {
    pub(super) voters: usize,
    pub(super) learners: usize,
}

impl RunProfile {
    pub(super) fn draw(seed: u64, bounds: &Bounds) -> RunProfile {
        let is_bounded = bounds.graph.is_some() || bounds.disabled_faults == u32::MAX;
        match Random::new(seed ^ 0x7072_6f66).below(100) {
            0..12 if !is_bounded => RunProfile::Mixed,
            12..42 if !is_bounded => RunProfile::Damage,
            _ => RunProfile::Progress,
        }
    }
}

impl ClusterSize {
    /// Draws one to seven voters, and sometimes learners. Most clusters have the `usual` number of voters.
    pub(super) fn draw(seed: u64, usual: usize, bounds: &Bounds) -> ClusterSize {
        let random = &mut Random::new(seed ^ 0x7369_7a65);
        let profile = RunProfile::draw(seed, bounds);
        if bounds.nodes.is_some() || bounds.disabled_faults == u32::MAX {
            return ClusterSize { voters: bounds.nodes.unwrap_or(usual), learners: 0 };
        }
        let usual = if profile == RunProfile::Damage { *random.pick(&[3, 3, 3, usual]) } else { usual };
        let voters = if random.chance(200_000) { *random.pick(&[1, 2, 2, 4, 4, 6]) } else { usual };
        let has_learners = random.chance(if profile == RunProfile::Progress { 120_000 } else { 450_000 });
        let learners = if has_learners { random.between(1, 2) as usize } else { 0 };
        ClusterSize { voters, learners: learners.max((voters == 1 && profile == RunProfile::Damage).into()) }
    }
}

impl Plan {
    /// Whether features are drawn without regard to progress.
    pub(super) fn mixes(&self) -> bool {
        self.profile != RunProfile::Progress
    }

    /// Whether the run aims its faults at recovery.
    pub fn aims_at_damage(&self) -> bool {
        self.profile == RunProfile::Damage
    }

    /// Whether the cluster survives a lost voter, as the drills expect.
    pub(super) fn is_fit_for_drills(&self) -> bool {
        !self.mixes() && self.voters == self.nodes && self.voters > 2
    }

    /// Makes the records of some runs short, and their segments so small that they still wrap.
    pub(super) fn draw_small_segments(&mut self) {
        let random = &mut Random::new(self.seed ^ 0x736d_616c);
        if self.aims_at_damage() || self.mixes() && random.chance(400_000) {
            self.disk.segment_bytes = *random.pick(&[128, 256]) << if self.disk.block_bytes > 512 { 12 } else { 10 };
            self.disk.segments_max = self.disk.segments_max.map(|segments| segments + 2);
            self.load.bytes_max = random.skewed(24, 2_000);
            self.load.large_ppm = 0;
        }
        if self.aims_at_damage() {
            self.horizon_ns /= 2;
            self.shards = self.shards.min(3);
            // The aimed faults need a cluster that commits in between.
            self.fault_gap_ns *= *random.pick(&[1, 2, 8]);
            self.net.loss_ppm_max = self.net.loss_ppm_max.min(30_000);
            self.start_ns.iter_mut().for_each(|start_ns| *start_ns /= 4);
            self.faults |= 1 << Fault::Kill as u8 | 1 << Fault::Drain as u8;
        }
    }

    /// Returns why the cluster of this run may stop for good, if it may.
    pub(super) fn reason_to_stall(&self) -> Option<&'static str> {
        let loses_replicas = self.disk.corrupted_max > 0 || self.misconfigured.is_some();
        let has_fixed_voters = !self.changes_members && self.voters == self.nodes;
        let has_plain_stores = has_fixed_voters && !self.rots && !loses_replicas && self.net.datagrams.is_none();
        let reasons = [
            (self.rots && loses_replicas, "a repair may wait for a lost replica"),
            (self.rots && !has_fixed_voters, "the last copy of an entry may be on a node without a vote"),
            (self.rots && self.voters < 3, "no leader is elected without the entries that one node has lost"),
            (self.changes_members && loses_replicas, "a few voters may need the lost replica"),
            (self.stores.is_some() && !has_plain_stores, "a full log may need every node, and a fast link"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    pub(super) fn has_small_segments(&self) -> bool {
        self.disk.segment_bytes < crate::limits::BATCH_BYTES_MAX as u64
    }
}
