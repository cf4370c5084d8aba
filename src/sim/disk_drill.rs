//! A drill of disks. Random faults rarely meet a leader that is about to rest, or a node that has written only one
//! batch since its last crash.

use super::clients::ClientMode;
use super::failover::SHARD;
use super::phases::TRANSFER_TIMEOUTS;
use super::plan::Plan;
use super::simulator::Simulator;

/// The length of the record on which a disk hangs. The lane allows it more time than a shard needs to come to rest.
const LONG_RECORD_BYTES: usize = 512 << 10;

/// The length of the records in a torn tail. Several of them fit into one block.
const SHORT_RECORD_BYTES: usize = 32;

/// The number of records that a follower is writing when it crashes.
const TORN_RECORDS: usize = 3;

impl Plan {
    /// Whether the run begins with any drill.
    pub fn has_drill(&self) -> bool {
        self.has_disk_drill() || self.has_link_drill || self.slow_journal_ns.is_some()
    }

    /// Whether the run has the drill of disks. It follows the drill of failover, and the drill of narrow links. Only
    /// the latter has the second shard without which no shard rests.
    fn has_disk_drill(&self) -> bool {
        self.has_failover_drill || self.bandwidth.is_some_and(|plan| plan.has_drill)
    }
}

impl Simulator {
    /// Runs the drill of disks, if the plan has it.
    pub(super) fn drill_disks(&mut self) {
        if self.plan.has_disk_drill() {
            self.clients.mode = ClientMode::Paused;
            self.drill("disks are drilled", |simulator| {
                simulator.hang_disk_of_leader()?;
                simulator.crash_twice_before_torn_tail()
            });
            self.clients.mode = ClientMode::Load;
        }
    }

    /// Requires that a leader gives up its shard, although the followers commit its last record without its disk.
    fn hang_disk_of_leader(&mut self) -> Result<(), String> {
        let leader = self.await_steady_leader()?;
        let until_ns = self.hang_disk(leader, TRANSFER_TIMEOUTS);
        self.commit_record(LONG_RECORD_BYTES)?;
        if !self.run_until(until_ns - 1, |simulator| simulator.env.borrow().oracle.leader(SHARD) != Some(leader)) {
            return Err(format!(
                "node {} keeps leadership with a hung disk, although its followers commit",
                leader + 1
            ));
        }
        self.run_until(until_ns, |_| false);
        Ok(())
    }

    /// Leaves whole batches after a lost batch, and crashes again when a new batch has taken the lost batch's place.
    /// The oracle then checks what the follower has recovered.
    fn crash_twice_before_torn_tail(&mut self) -> Result<(), String> {
        let follower = (self.await_steady_leader()? + 1) % self.plan.nodes;
        let until_ns = self.hang_disk(follower, 2);
        for _ in 0..TORN_RECORDS {
            self.commit_record(SHORT_RECORD_BYTES)?;
        }
        self.env.borrow_mut().overtake_oldest_write(follower);
        self.kill_without_restart(follower);
        self.start(follower);
        let found = self.durable_write(follower);
        self.run_until(until_ns, |simulator| simulator.durable_write(follower) != found);
        self.kill_without_restart(follower);
        self.start(follower);
        Ok(())
    }

    /// Lets a disk hang for this number of election timeouts. Returns the time at which it works again.
    fn hang_disk(&mut self, node: usize, timeouts: u64) -> u64 {
        let env = &mut *self.env.borrow_mut();
        let until_ns = env.now_ns + timeouts * self.plan.election_ns;
        env.nodes[node].disk.hung_until_ns = until_ns;
        until_ns
    }

    fn durable_write(&self, node: usize) -> Option<u64> {
        Some(self.lanes[node].as_ref()?.log().writer().durable_write())
    }
}
