//! A quiet shard beside busy ones. Clients release little of it or nothing, so logs that wrap must rewrite its entries.

use super::environment::{Environment, SimEvent};
use super::plan::Plan;
use crate::io::DiskWrite;
use crate::log::record;
use crate::types::random::Random;
use crate::types::{Index, ShardId};

/// Length of a batch's header, after which its records begin.
const BATCH_HEADER_BYTES: usize = 64;

/// Length of the quiet shard's records once it has had its bytes.
const SHORTEST_BYTES: usize = 24;

impl Plan {
    /// Makes the last shard quiet in most runs whose logs need releases.
    pub(super) fn draw_quiet_shard(&mut self) {
        let random = &mut Random::new(self.seed ^ 0x7175_6965);
        if self.needs_releases() && random.chance(900_000) {
            self.shards = self.shards.max(2);
            let most = self.disk.segment_bytes * self.disk.segments_max.unwrap_or(0) / 4;
            self.load.quiet_bytes = Some(random.skewed(10_000, most));
            // The parts of such records could fill the log.
            self.load.large_ppm = 0;
        }
    }

    fn is_quiet(&self, shard: ShardId) -> bool {
        self.load.quiet_bytes.is_some() && shard.0 + 1 == self.plain_shards()
    }
}

impl Environment {
    /// Returns the length of a record for this shard, if a client would like to submit `len_bytes`.
    pub(super) fn record_bytes(&mut self, shard: ShardId, len_bytes: usize) -> usize {
        let Some(most) = self.plan.load.quiet_bytes.filter(|_| self.plan.is_quiet(shard)) else { return len_bytes };
        let len_bytes = len_bytes.min(most.saturating_sub(self.quiet_bytes) as usize / 4).max(SHORTEST_BYTES);
        self.quiet_bytes += len_bytes as u64;
        len_bytes
    }

    /// Returns how far a client releases a shard, if it would like to release it up to `through`.
    pub(super) fn release_through(&mut self, shard: ShardId, through: Index) -> Option<Index> {
        if !self.plan.is_quiet(shard) || self.calm && !self.must_rewrite() {
            return Some(through);
        }
        // In some runs the log begins within the rewritten entries.
        (!self.calm && self.plan.seed.is_multiple_of(3)).then_some(Index(through.0 / 3))
    }

    /// Whether the cluster must serve without a release of the quiet shard: its entries fit the room that even a full
    /// log keeps for rewrites, and all disks are sound.
    fn must_rewrite(&self) -> bool {
        self.quiet_bytes <= self.plan.disk.segment_bytes / 16
            && (0..self.plan.nodes).all(|node| !self.nodes[node].disk.corrupted)
    }

    /// Counts a write with rewritten entries. The node may crash during the rewrite, or right after it.
    pub(super) fn note_rewrite(&mut self, node: usize, write: &DiskWrite) {
        let mut rest = &write.bytes[BATCH_HEADER_BYTES..];
        while let Ok((header, span_bytes)) = record::decode_header(rest) {
            if header.announced_entries() > 0 {
                self.oracle.counts.rewrites += 1;
                if !self.calm && self.random.chance(100_000) {
                    let at_ns = self.now_ns + self.random.skewed(1, 4 * self.plan.disk.write_max_ns);
                    self.schedule(at_ns, SimEvent::AttackLeader { node });
                }
                return;
            }
            rest = &rest[span_bytes..];
        }
    }
}
