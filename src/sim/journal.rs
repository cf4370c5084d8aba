//! The two copies of a node's journal. A crash tears a write, and damage takes a part of one copy or all of both.

use super::disk::SimDisk;
use super::environment::Environment;
use super::simulator::Simulator;
use crate::io::JournalWrite;
use crate::limits::BLOCK_BYTES_MAX;
use crate::log::{Log, LogOptions, RecoveredShard, first_journal, journaled_terms};
use crate::types::random::{Random, mix};

/// Minimum length of a copy. It is small, so that snapshots are frequent.
const COPY_BYTES_MIN: usize = 6 * BLOCK_BYTES_MAX;

/// The unit that a device writes atomically.
const SECTOR_BYTES: usize = 512;

/// The share of starts at which a run's nodes have no journal, as after an upgrade, in parts per million. A run draws
/// one of these. Only a [run with an operator](super::charters) loses journals, because a loss can need a command.
const LOSSES_PPM: [u32; 4] = [0, 0, 300_000, 1_000_000];

/// The share of starts at which one copy is damaged, in parts per million.
const DAMAGE_PPM: u32 = 300_000;

#[derive(Clone)]
pub(super) struct JournalCopies {
    pub(super) copies: [Vec<u8>; 2],
    /// Whether the journal of the running process covers all shards.
    covers_all: bool,
    /// Whether both copies have had a write of such a journal. Every later start must then find that journal.
    is_established: bool,
    /// Whether a start has written the first journal.
    has_begun: bool,
}

impl Default for JournalCopies {
    fn default() -> JournalCopies {
        let copies = [vec![0; COPY_BYTES_MIN], vec![0; COPY_BYTES_MIN]];
        JournalCopies { copies, covers_all: false, is_established: false, has_begun: false }
    }
}

impl JournalCopies {
    /// Loses both copies.
    pub(super) fn lose(&mut self) {
        *self = JournalCopies { has_begun: self.has_begun, ..JournalCopies::default() };
    }

    /// Writes the first journal, unless an earlier start has done so.
    fn begin(&mut self, options: &LogOptions) {
        if !core::mem::replace(&mut self.has_begun, true) {
            self.write_copy(0, 0, &first_journal(options.cluster, options.node, options.lane));
        }
    }

    fn write_copy(&mut self, copy: usize, offset: usize, bytes: &[u8]) {
        let held = &mut self.copies[copy];
        held.resize(held.len().max(offset + bytes.len()), 0);
        held[offset..offset + bytes.len()].copy_from_slice(bytes);
    }

    pub(super) fn write(&mut self, write: &JournalWrite) {
        for copy in write.order {
            self.write_copy(copy, write.offset, &write.bytes);
        }
        self.is_established |= self.covers_all;
    }

    /// Ends a write in the middle of either copy, or of both copies.
    pub(super) fn tear(&mut self, write: &JournalWrite, random: &mut Random) {
        let [mut torn, second] = write.order;
        if write.is_parallel {
            self.tear_copy(second, write, random);
        } else if random.chance(500_000) {
            self.write_copy(torn, write.offset, &write.bytes);
            torn = second;
        }
        self.tear_copy(torn, write, random);
    }

    fn tear_copy(&mut self, copy: usize, write: &JournalWrite, random: &mut Random) {
        for (at, sector) in (write.offset..).step_by(SECTOR_BYTES).zip(write.bytes.chunks(SECTOR_BYTES)) {
            if random.chance(500_000) {
                self.write_copy(copy, at, sector);
            }
        }
    }
}

impl Environment {
    /// Damages the journal of a node that starts.
    fn damage_journal(&mut self, node: usize) {
        let losses_ppm = LOSSES_PPM[mix(self.plan.seed ^ 0x6a6f_7572) as usize % LOSSES_PPM.len()];
        let journal = &mut self.nodes[node].disk.journal;
        let is_mirrored = journal.copies[0] == journal.copies[1];
        if self.random.chance(losses_ppm) && !self.plan.is_charter_run {
            *journal = JournalCopies::default();
        } else if self.plan.loses_sectors && is_mirrored && self.random.chance(DAMAGE_PPM) {
            let copy = &mut journal.copies[self.random.below(2) as usize];
            let first = self.random.below((copy.len() / BLOCK_BYTES_MAX) as u64) as usize * BLOCK_BYTES_MAX;
            let end = self.random.between(first as u64 + 1, copy.len() as u64) as usize;
            copy[first..end].fill(self.random.draw() as u8);
        }
    }
}

impl Simulator {
    /// Gives a log that has just opened its journal. Checks that no crash and no damage to one copy has voided it, and
    /// that it has each term in which the node has promised anything, or may do so at once.
    pub(super) fn open_journal(&self, node: usize, log: &mut Log<SimDisk>, shards: &mut [RecoveredShard]) {
        self.env.borrow_mut().move_directory(node);
        self.env.borrow_mut().damage_journal(node);
        let options = self.log_options(node);
        self.env.borrow_mut().nodes[node].disk.journal.begin(&options);
        let JournalCopies { copies, is_established, .. } = self.env.borrow().nodes[node].disk.journal.clone();
        let copies = copies.each_ref().map(Vec::as_slice);
        if self.env.borrow().nodes[node].disk.copy_state.is_copy {
            let doubts_write = log.open_journal_of_copy(copies, shards).expect("a blocking write does not fail here");
            let disk = &mut self.env.borrow_mut().nodes[node].disk;
            disk.copy_state.doubts_write = doubts_write;
            disk.journal.covers_all = false;
            disk.journal.is_established = false;
            return;
        }
        let covered = log.open_journal(copies, shards).expect("a blocking write does not fail here");
        let env = &mut *self.env.borrow_mut();
        env.nodes[node].disk.journal.covers_all = shards.iter().all(|shard| log.is_journaled(shard.shard));
        if is_established && covered < shards.len() {
            env.oracle.fail(format!("node {} has lost its journal, although one copy is whole", node + 1));
        }
        let completed = journaled_terms(&options, env.nodes[node].disk.journal.copies.each_ref().map(Vec::as_slice));
        for RecoveredShard { shard, vote, .. } in shards.iter().filter(|_| is_established) {
            if completed.get(shard).is_some_and(|term| *term < vote.get().term) {
                env.oracle.fail(format!("shard {shard}: node {} starts with a vote that its journal lacks", node + 1));
            }
        }
        for (shard, term) in journaled_terms(&options, copies).into_iter().filter(|_| is_established) {
            let promised = env.oracle.announced_term(node, shard);
            if term < promised {
                let id = node + 1;
                env.oracle.fail(format!("shard {shard}: node {id} had sent term {promised}; its journal has {term}"));
            }
        }
    }
}
