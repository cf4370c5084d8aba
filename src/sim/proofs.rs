//! Checks that a node that has stopped cleanly, or was idle for a second, would not take damage for a torn write.
//!
//! The check damages the last batch with an entry, verifies the log as a start would, and undoes the damage.

use super::disk::SimDisk;
use super::plan::SECOND;
use super::simulator::Simulator;
use crate::io::pool::BufferPool;
use crate::log::verify::{LogEnd, verify};

thread_local! {
    /// Memory for reading a log, shared by all runs of a thread.
    pub(super) static POOL: BufferPool = BufferPool::new(1);
}

impl Simulator {
    /// Checks a lane whose drain has ended. Only a drain that has reached its bound, or a full log, may lack a proof.
    pub(super) fn check_stopped_log(&mut self, node: usize) {
        let Some(lane) = &self.lanes[node] else { return };
        let log = lane.log_metrics();
        let may_be_full = log.no_space || log.usage.used_bytes > log.usage.limit_bytes;
        let is_late = log.writes_in_flight > 0 || self.env.borrow().nodes[node].disk.is_busy();
        if lane.is_log_proven() || !may_be_full && !is_late {
            self.check_damage_is_noticed(node, "has stopped cleanly");
        }
    }

    /// Ends a node whose drain has ended, and marks the end of its log if that is proven.
    pub(super) fn stop_cleanly(&mut self, node: usize) {
        let mark = self.lanes[node].as_ref().filter(|lane| lane.is_log_proven()).map(|lane| lane.closing_mark());
        self.stop(node, "drained", true);
        let Some(mark) = mark else { return };
        let env = &mut *self.env.borrow_mut();
        env.nodes[node].disk.closed = mark;
        if self.plan.loses_sectors && !env.calm && env.random.chance(500_000) {
            self.lose_end(env, node);
        }
    }

    /// Lets a second pass, and checks one node if it has written no entry meanwhile.
    pub(super) fn check_idle_log(&mut self) {
        let node = (self.plan.seed % self.plan.nodes as u64) as usize;
        let before = self.env.borrow().nodes[node].disk.last_entry();
        let until_ns = self.env.borrow().now_ns + SECOND;
        let was_busy = self.env.borrow().nodes[node].disk.is_busy();
        let terms = self.terms(node);
        self.run_until(until_ns, |_| false);
        let is_idle = !was_busy && self.env.borrow().nodes[node].disk.last_entry() == before;
        if is_idle && !terms.is_empty() && self.terms(node) == terms {
            self.check_damage_is_noticed(node, "has been idle for a second");
        }
    }

    /// Returns the term of each shard on a node. Empty if the node does not run.
    fn terms(&self, node: usize) -> Vec<u64> {
        let shards = self.lanes[node].iter().flat_map(|lane| lane.shard_metrics());
        shards.map(|shard| shard.status.term.0).collect()
    }

    fn check_damage_is_noticed(&mut self, node: usize, state: &str) {
        let place = {
            let disk = &self.env.borrow().nodes[node].disk;
            disk.last_entry().filter(|_| !disk.corrupted && !disk.has_losses())
        };
        let Some(place) = place else { return };
        let options = self.log_options(node);
        self.env.borrow_mut().nodes[node].disk.flip_bits(place, 0xff);
        let report = POOL.with(|pool| verify(&mut SimDisk { env: self.env.clone(), node }, pool, &options));
        let env = &mut *self.env.borrow_mut();
        env.nodes[node].disk.flip_bits(place, 0xff);
        let end = report.map(|report| report.end);
        // If the damaged batch has let a segment go, the last good batch still names that segment.
        if !matches!(end, Ok(LogEnd::Corrupt { .. } | LogEnd::Missing(_))) {
            env.oracle.fail(format!("node {} {state}, and takes damage to its last entry for {end:?}", node + 1));
        }
    }
}
