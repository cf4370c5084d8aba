//! A drill of progress, which follows the drill of failover. Among random faults, the next election or crash hides that
//! a long record or a drain waits for ever.

use super::failover::SHARD;
use super::plan::Fault;
use super::simulator::Simulator;
use crate::limits::ENTRY_PAYLOAD_BYTES_MAX;

/// The share of drills with long records, in parts per million. They slow down the rest of their run.
const LONG_RECORDS_PPM: u32 = 300_000;

/// The number of long records in a drill. They begin at various places of several segments.
const LONG_RECORDS: usize = 10;

/// Election timeouts within which a drain must find a successor. They end before [`crate::lane::DRAIN_BOUND`].
const SUCCESSOR_TIMEOUTS: u64 = 6;

impl Simulator {
    /// Runs the drill of progress, if the plan has the drill of failover.
    pub(super) fn drill_progress(&mut self) {
        if self.plan.has_failover_drill {
            self.drill("progress is drilled", |simulator| {
                if simulator.env.borrow_mut().random.chance(LONG_RECORDS_PPM) {
                    simulator.commit_long_records()?;
                }
                simulator.drain_beside_deaf_follower()
            });
        }
    }

    fn commit_long_records(&mut self) -> Result<(), String> {
        self.await_steady_leader()?;
        let part_bytes = ENTRY_PAYLOAD_BYTES_MAX as u64;
        for _ in 0..LONG_RECORDS {
            let len_bytes = self.env.borrow_mut().random.between(part_bytes + 1, 2 * part_bytes) as usize;
            self.commit_record(len_bytes)?;
        }
        Ok(())
    }

    /// Lets the production client submit a record of this length, and awaits the outcomes of all its submits.
    pub(super) fn commit_record(&mut self, len_bytes: usize) -> Result<(), String> {
        self.producer.submit_bytes_now(&mut self.env.borrow_mut(), len_bytes);
        let until_ns = self.env.borrow().now_ns + 10 * self.plan.election_ns;
        if !self.run_until(until_ns, |simulator| simulator.producer.is_idle()) {
            return Err(format!("a record of {len_bytes} bytes has no outcome, although a majority has no faults"));
        }
        Ok(())
    }

    /// Drains the leader while one follower receives everything but requests to take over leadership.
    fn drain_beside_deaf_follower(&mut self) -> Result<(), String> {
        let leader = self.await_steady_leader()?;
        let distance = self.env.borrow_mut().random.between(1, self.plan.nodes as u64 - 1) as usize;
        let deaf = (leader + distance) % self.plan.nodes;
        self.env.borrow_mut().net.drop_transfers_to(deaf);
        self.inject_fault(Fault::Drain, leader);
        let until_ns = self.env.borrow().now_ns + SUCCESSOR_TIMEOUTS * self.plan.election_ns;
        if !self.run_until(until_ns, |simulator| simulator.env.borrow().oracle.leader(SHARD) != Some(leader)) {
            return Err(format!(
                "node {} drains without a successor, although only node {} is deaf",
                leader + 1,
                deaf + 1
            ));
        }
        self.env.borrow_mut().net.pass_transfers_to(deaf);
        Ok(())
    }
}
