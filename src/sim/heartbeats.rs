//! Heartbeats of whole lanes: runs with idle shards, and nodes of a release that does not know these heartbeats.

use super::environment::Environment;
use super::net::node_id;
use super::plan::Plan;
use super::trace::TraceEvent;
use crate::types::random::Random;
use crate::wire::heartbeat::Heartbeat;

impl Plan {
    /// Leaves all shards but the first idle for most of the time in some runs, so that they rest.
    pub(super) fn draw_idle_shards(&mut self) {
        let random = &mut Random::new(self.seed ^ 0x7265_7374);
        if random.chance(300_000) {
            self.load.busy_shard_ppm = self.load.busy_shard_ppm.max(random.between(950_000, 999_000) as u32);
        }
    }

    /// Whether a node states wire version 3. In some runs without bundles, one node does.
    pub(super) fn is_older_release(&self, node: usize) -> bool {
        let random = &mut Random::new(self.seed ^ 0x6f6c_6465);
        // Such a node answers no survey, which ends all recoveries of its run.
        let runs_ppm = if self.aims_at_damage() { 40_000 } else { 150_000 };
        random.chance(runs_ppm)
            && random.below(self.nodes as u64) == node as u64
            && !self.has_bundles()
            && self.lanes == 1
            && !self.is_charter_run
    }

    /// Whether any node is of an older release.
    pub(super) fn has_older_release(&self) -> bool {
        (0..self.nodes).any(|node| self.is_older_release(node))
    }
}

impl Environment {
    /// Checks and traces the heartbeat of a lane, or its answer.
    pub(super) fn record_heartbeat(&mut self, from: usize, to: usize, frame: &[u8]) {
        let heartbeat = match Heartbeat::decode(frame, self.plan.lane_shards().count()) {
            Ok(heartbeat) => heartbeat,
            Err(malformed) => {
                return self.oracle.fail(format!("node {} sends a malformed heartbeat: {malformed}", from + 1));
            }
        };
        if self.plan.is_older_release(to) {
            self.oracle.fail(format!("node {} sends a frame that the release of node {} lacks", from + 1, to + 1));
        }
        self.oracle.counts.lane_heartbeats += 1;
        let shards = heartbeat.words().next().unwrap_or_default();
        self.record_event(from, TraceEvent::Heartbeat { to: node_id(to), is_answer: heartbeat.is_answer, shards });
    }
}
