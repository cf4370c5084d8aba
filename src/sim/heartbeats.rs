//! Heartbeats of whole lanes: runs with idle shards.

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
        self.oracle.counts.lane_heartbeats += 1;
        let shards = heartbeat.words().next().unwrap_or_default();
        self.record_event(from, TraceEvent::Heartbeat { to: node_id(to), is_answer: heartbeat.is_answer, shards });
    }
}
