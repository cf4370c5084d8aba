//! The two copies of a node's journal. A crash tears a write, and damage takes a part of one copy or all of both.

use super::environment::Environment;
use crate::limits::BLOCK_BYTES_MAX;
use crate::types::random::{Random, mix};

/// Minimum length of a copy. It is small, so that snapshots are frequent.
const COPY_BYTES_MIN: usize = 6 * BLOCK_BYTES_MAX;

/// The unit that a device writes atomically.
const SECTOR_BYTES: usize = 512;

/// The share of starts at which a run's nodes have lost both copies, in parts per million. A run draws one of these.
/// An upgrade has the same effect.
const LOSSES_PPM: [u32; 4] = [0, 0, 300_000, 1_000_000];

/// The share of starts at which one copy is damaged, in parts per million.
const DAMAGE_PPM: u32 = 300_000;

#[derive(Clone)]
pub(super) struct JournalCopies(pub(super) [Vec<u8>; 2]);

impl Default for JournalCopies {
    fn default() -> JournalCopies {
        JournalCopies([vec![0; COPY_BYTES_MIN], vec![0; COPY_BYTES_MIN]])
    }
}

impl JournalCopies {
    fn write_copy(&mut self, copy: usize, offset: usize, bytes: &[u8]) {
        let held = &mut self.0[copy];
        held.resize(held.len().max(offset + bytes.len()), 0);
        held[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    pub(super) fn write(&mut self, offset: usize, bytes: &[u8]) {
        self.write_copy(0, offset, bytes);
        self.write_copy(1, offset, bytes);
    }

    /// Ends a write in the middle of either copy.
    pub(super) fn tear(&mut self, offset: usize, bytes: &[u8], random: &mut Random) {
        let torn = random.below(2) as usize;
        if torn == 1 {
            self.write_copy(0, offset, bytes);
        }
        for (at, sector) in (offset..).step_by(SECTOR_BYTES).zip(bytes.chunks(SECTOR_BYTES)) {
            if random.chance(500_000) {
                self.write_copy(torn, at, sector);
            }
        }
    }
}

impl Environment {
    /// Damages the journal of a node that is about to start.
    pub(super) fn damage_journal(&mut self, node: usize) {
        let losses_ppm = LOSSES_PPM[mix(self.plan.seed ^ 0x6a6f_7572) as usize % LOSSES_PPM.len()];
        let copies = &mut self.nodes[node].disk.journal;
        if self.random.chance(losses_ppm) {
            *copies = JournalCopies::default();
        } else if self.plan.loses_sectors && copies.0[0] == copies.0[1] && self.random.chance(DAMAGE_PPM) {
            let copy = &mut copies.0[self.random.below(2) as usize];
            let first = self.random.below((copy.len() / BLOCK_BYTES_MAX) as u64) as usize * BLOCK_BYTES_MAX;
            let end = self.random.between(first as u64 + 1, copy.len() as u64) as usize;
            copy[first..end].fill(self.random.draw() as u8);
        }
    }
}
