//! Replaces a whole cluster by a restore from the disk of one node.

use std::collections::BTreeMap;
use std::time::Duration;

use super::disk::{DiskState, SimDisk};
use super::environment::SharedEnvironment;
use super::net::node_id;
use super::plan::Plan;
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::identity::RestoredStart;
use crate::io::Parker;
use crate::log::Log;
use crate::log::restore::{RestoreFailure, RestoredLog, ShardCopy};
use crate::log::salvage::SalvagedEntry;
use crate::types::random::Random;
use crate::types::{FoundingId, Index, ShardId};

/// The share of the suitable runs that end with a restore, in parts per million.
const RUNS_PPM: u32 = 700_000;

/// The shards of a backup, with one entry in each piece.
type SimBackup = BTreeMap<ShardId, ShardCopy<Vec<Vec<u8>>>>;

/// Completes the operations of a stopped node's disk, while the simulated time stands still.
struct RestoreParker {
    env: SharedEnvironment,
    node: usize,
}

impl Parker for RestoreParker {
    fn poll(&mut self) {}
    fn submit_io(&mut self) {}
    fn park(&mut self, _timeout: Duration) {
        self.env.borrow_mut().complete_ops(self.node);
    }
}

impl Plan {
    /// Whether the run's last writer opens a restored cluster.
    pub(super) fn ends_with_restore(&self) -> bool {
        let is_plain = self.misconfigured.is_none() && (!self.changes_members && !self.rots || self.mixes());
        self.writers.is_some() && is_plain && Random::new(self.seed ^ 0x7265_7374).chance(RUNS_PPM)
    }
}

impl Simulator {
    /// Restores a settled cluster whose nodes are all sound, and leaves them stopped.
    pub(super) fn restore_cluster(&mut self) {
        let plan = self.plan.clone();
        let is_sound = self.env.borrow().nodes.iter().all(|node| node.up && !node.disk.corrupted);
        if !is_sound || !self.await_quiet_disks() {
            return;
        }
        let source = self.env.borrow_mut().random.below(plan.nodes as u64) as usize;
        self.env.borrow_mut().record_event(source, TraceEvent::Phase { name: "all nodes are restored from one disk" });
        for node in 0..plan.nodes {
            self.stop(node, "its cluster is given up", false);
        }
        let restored = self.back_up(source).map_err(RestoreFailure::Other).and_then(|backup| self.restore_all(&backup));
        match restored {
            Ok(()) => {
                let env = &mut *self.env.borrow_mut();
                // A node rightly rejects a late hello of the former cluster, but the oracle allows no rejection.
                env.empty_network();
                env.oracle.counts.restores += 1;
            }
            // The operator would raise the capacity. The cluster goes on with its old disks.
            Err(RestoreFailure::Full { .. }) => {}
            Err(RestoreFailure::Other(what)) => self.env.borrow_mut().oracle.fail(format!("a restore fails: {what}")),
        }
    }

    /// Waits until every node has all committed entries on its disk, and no others.
    fn await_quiet_disks(&mut self) -> bool {
        let until_ns = self.env.borrow().now_ns + 10 * self.plan.election_ns;
        self.run_until(until_ns, |simulator| {
            let env = simulator.env.borrow();
            let shards = (0..simulator.plan.shards).map(ShardId);
            shards.into_iter().all(|shard| {
                let end = env.oracle.committed_index(shard);
                let mut statuses = simulator.lanes.iter().map(|lane| lane.as_ref()?.status(shard));
                statuses
                    .all(|it| it.is_some_and(|it| it.durable == end && it.last.index == end && it.term == it.last.term))
            })
        })
    }

    fn back_up(&mut self, node: usize) -> Result<SimBackup, String> {
        let mut log = self.salvage(node, &self.pools[node])?;
        let mut backup = SimBackup::new();
        for shard in log.shards() {
            backup.insert(shard.shard, ShardCopy { before: shard.before, state: shard.state, pieces: Vec::new() });
        }
        log.each_entry(|shard, entry| match (entry, backup.get_mut(&shard)) {
            (SalvagedEntry::Whole(_, bytes), Some(copy)) => {
                copy.pieces.push(bytes.to_vec());
                Ok(())
            }
            _ => Err(format!("a sound disk lacks entries of shard {shard}")),
        })?;
        Ok(backup)
    }

    /// Gives each node a new disk, and restores the backup on the first node. Some runs restore it on every node, as
    /// releases up to 0.1.3 did. After a failure, all nodes have their old disks.
    fn restore_all(&mut self, backup: &SimBackup) -> Result<(), RestoreFailure> {
        let mut old_disks = Vec::new();
        for node in &mut self.env.borrow_mut().nodes {
            old_disks.push(std::mem::replace(&mut node.disk, DiskState::new(&self.plan)));
        }
        let has_founder = self.plan.founder().is_some()
            || self.plan.nodes > 1 && Random::new(self.plan.seed ^ 0x6f6e_6365).chance(500_000);
        let restored_nodes = if has_founder { 1 } else { self.plan.nodes };
        let restored = (0..restored_nodes).try_fold(Index::ZERO, |_, node| self.restore(node, backup, has_founder));
        let env = &mut *self.env.borrow_mut();
        for (node, old_disk) in old_disks.into_iter().enumerate() {
            let Ok(last) = restored else {
                env.nodes[node].disk = old_disk;
                continue;
            };
            env.oracle.reset_node(node);
            if node >= restored_nodes {
                env.give_empty_directory(node);
            } else if has_founder {
                env.nodes[node].founding.take();
                env.draw_founding(node);
            } else {
                let source = FoundingId::new(self.plan.seed | 1).expect("it is odd");
                let saved = &mut env.nodes[node].founding.borrow_mut().saved;
                saved.founding = None;
                saved.restored = Some(RestoredStart { source, entry: last.next() });
            }
        }
        restored.map(drop)
    }

    /// Fills the empty disk of a node. Returns the last entry of its first shard.
    pub(super) fn restore(
        &mut self,
        node: usize,
        backup: &SimBackup,
        is_founder: bool,
    ) -> Result<Index, RestoreFailure> {
        let options = self.log_options(node);
        let shards = options.shards.clone();
        self.env.borrow_mut().nodes[node].disk.set_opening(true);
        let opened = Log::open(SimDisk { env: self.env.clone(), node }, self.pools[node].clone(), options);
        self.env.borrow_mut().nodes[node].disk.set_opening(false);
        let (log, _) = opened.map_err(|error| error.to_string())?;
        let parker = RestoreParker { env: self.env.clone(), node };
        let mut members = self.plan.first_members(node);
        for (member, state) in self.env.borrow().nodes.iter().enumerate() {
            members.stores.set(node_id(member), state.store(member).tag());
        }
        let members = if is_founder { members.founded_by(node_id(node)) } else { members };
        RestoredLog { log, parker, members }
            .fill(&shards, |shard| {
                let ShardCopy { before, state, pieces } = &backup[&shard];
                Ok(ShardCopy { before: *before, state: state.clone(), pieces: pieces.iter().cloned().map(Ok) })
            })
            .map(|log| log.last(shards[0]).index)
    }
}
