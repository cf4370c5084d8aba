//! Logs that decay at random places while their nodes run under load, and a leader is killed.

use std::collections::BTreeSet;
use std::path::PathBuf;

use plimsoll::limits::{BLOCK_BYTES_MAX, RECORD_HEADER_BYTES};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::verify::LogEnd;
use plimsoll::node::Config;
use plimsoll::node::verify::verify_directory;
use plimsoll::types::NodeId;
use plimsoll::types::random::Random;

use crate::ledger::Ledger;
use crate::sectors::check;
use crate::support::{wait_for, wait_for_some};
use crate::survivors::stop_cleanly;
use crate::windows::{LaneLogs, ProvenBatch, read_byte};
use crate::{cluster, small, wait_for_nodes};

/// Number of places that a test damages.
const PLACES: usize = 6;

/// A cluster under load, whose nodes look for damage all the time.
struct Decay {
    ledger: Ledger,
    cluster: Cluster,
    logs: LaneLogs,
    random: Random,
    /// The indexes of the damaged entries. Each entry is hit once at most, so that whole copies remain.
    entries: BTreeSet<u64>,
    /// The damaged blocks. A second write to a block could undo its repair.
    blocks: BTreeSet<(PathBuf, u64)>,
}

struct FlippedByte {
    path: PathBuf,
    offset: u64,
    original: u8,
}

impl Decay {
    fn start(name: &str) -> Decay {
        fn tune(config: &mut Config) {
            relax_timeouts(config);
            config.log.scrub_interval_s = Some(1);
            config.log.scrub_mib_per_s = Some(256);
        }
        let mut cluster = cluster(name, &ClusterOptions { segment_mib: 8, tune, ..small() });
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
        Decay {
            ledger: Ledger::with_lengths(&cluster, 0, |number| 100 + number as usize % 3000),
            logs: LaneLogs::of(&cluster),
            cluster,
            random: Random::new(1),
            entries: BTreeSet::new(),
            blocks: BTreeSet::new(),
        }
    }

    /// Damages [`PLACES`] places with submits in flight, and kills the leader halfway. Returns each damage.
    fn run<T>(&mut self, damage: fn(&mut Decay) -> Option<T>) -> Vec<T> {
        let mut damages = Vec::new();
        for place in 0..PLACES {
            if place == PLACES / 2 {
                let leader = self.cluster.await_leaders().unwrap()[0];
                self.cluster.kill(leader).unwrap();
                self.load();
                self.cluster.start(leader).unwrap();
            }
            damages.push(wait_for_some("a place to damage", || {
                self.load();
                damage(self)
            }));
        }
        damages
    }

    fn load(&mut self) {
        let goal = self.ledger.acknowledged.len() + 100;
        self.ledger.load(16, |ledger| ledger.acknowledged.len() >= goal || !ledger.rejected.is_empty());
        assert_eq!(self.ledger.rejected.len(), 0, "{}", self.cluster.all_log_tails());
    }

    /// Flips a bit of an entry in a random part of a log. Returns `None` if that part has no suitable entry.
    fn flip_bit(&mut self) -> Option<FlippedByte> {
        let mut memory = Vec::new();
        let window = self.logs.draw(&mut self.random, &mut memory).unwrap()?;
        let entries: Vec<_> = window.proven_batches().into_iter().flat_map(|batch| batch.entries).collect();
        if entries.is_empty() {
            return None;
        }
        let (entry_at, header) = *self.random.pick(&entries);
        let at = entry_at + self.random.below(RECORD_HEADER_BYTES as u64 + u64::from(header.len_bytes)) as usize;
        let block_at = at / BLOCK_BYTES_MAX * BLOCK_BYTES_MAX;
        let block = (window.path.clone(), window.begin + block_at as u64);
        if !self.entries.insert(header.index) || !self.blocks.insert(block) {
            return None;
        }
        let original = window.bytes[at];
        window.bytes[at] ^= 1 << self.random.below(8);
        window.write_block(block_at).unwrap();
        let offset = window.begin + at as u64;
        println!("flipped a bit of entry {} at byte {offset} of {}", header.index, window.path.display());
        Some(FlippedByte { path: window.path, offset, original })
    }

    /// Overwrites a block in a random part of a log, with zeros and with noise in turn. Returns its node, or `None` if
    /// that part has no suitable block.
    fn destroy_sector(&mut self) -> Option<NodeId> {
        let mut memory = Vec::new();
        let window = self.logs.draw(&mut self.random, &mut memory).unwrap()?;
        let batches = window.proven_batches();
        let blocks =
            batches.first()?.bytes.start.div_ceil(BLOCK_BYTES_MAX)..batches.last()?.bytes.end / BLOCK_BYTES_MAX;
        if blocks.is_empty() {
            return None;
        }
        let at = (blocks.start + self.random.below(blocks.len() as u64) as usize) * BLOCK_BYTES_MAX;
        let is_hit = |batch: &&ProvenBatch| batch.bytes.start < at + BLOCK_BYTES_MAX && batch.bytes.end > at;
        let entries = batches.iter().filter(is_hit).flat_map(|batch| &batch.entries);
        let hit: BTreeSet<u64> = entries.map(|(_, header)| header.index).collect();
        if hit.is_empty() || !hit.is_disjoint(&self.entries) {
            return None;
        }
        let offset = window.begin + at as u64;
        println!("destroying entries {hit:?} at byte {offset} of {}", window.path.display());
        self.entries.extend(hit);
        self.blocks.insert((window.path.clone(), offset));
        let block = &mut window.bytes[at..at + BLOCK_BYTES_MAX];
        if self.blocks.len().is_multiple_of(2) {
            block.fill(0);
        } else {
            block.fill_with(|| self.random.below(256) as u8);
        }
        window.write_block(at).unwrap();
        Some(window.node)
    }

    /// Checks that no outcome is unknown, and that every node has every acknowledged record.
    fn audit(&mut self) {
        check(&self.cluster, &mut self.ledger);
        assert_eq!(self.ledger.unknown.len(), 0, "{}", self.cluster.all_log_tails());
        self.cluster.check_running().unwrap();
    }
}

#[test]
fn flipped_bits_are_restored_under_load() {
    let mut decay = Decay::start("flips");
    for flip in decay.run(Decay::flip_bit) {
        let is_restored = || read_byte(&flip.path, flip.offset).unwrap() == flip.original;
        wait_for_nodes(&decay.cluster, "the repair of a flipped bit", is_restored);
    }
    decay.audit();
}

#[test]
fn logs_end_whole_after_sectors_are_destroyed_under_load() {
    let mut decay = Decay::start("sectors");
    let damaged = BTreeSet::from_iter(decay.run(Decay::destroy_sector));
    for node in damaged {
        // Only a stopped node's log can be verified. A repair that the stop interrupts continues after the start.
        wait_for(format_args!("a whole log on node {node}"), || {
            decay.audit();
            stop_cleanly(&mut decay.cluster, node);
            let end = verify_directory(&decay.cluster.config(node).data_dir).unwrap().remove(0).1.end;
            println!("node {node}: {end:?}");
            decay.cluster.start(node).unwrap();
            decay.cluster.await_leaders().unwrap();
            end == LogEnd::Clean
        });
    }
    decay.audit();
}
