//! The observer of a simulated lane.

use super::environment::{SharedEnvironment, SimEvent};
use super::host::SimHost;
use super::net::node_index;
use super::trace::TraceEvent;
use crate::lane::{EngineEvent, LaneHost, Observer};
use crate::log::RepairNote;
use crate::raft::effects::LostCommit;
use crate::raft::{LostEntries, Role, RoleChange};
use crate::types::ShardId;

/// Records a lane's events, and schedules attacks on new leaders.
pub(super) struct SimObserver {
    pub(super) env: SharedEnvironment,
    pub(super) node: usize,
    pub(super) host: SimHost,
}

impl Observer for SimObserver {
    fn host(&self) -> &dyn LaneHost {
        &self.host
    }

    fn host_mut(&mut self) -> &mut dyn LaneHost {
        &mut self.host
    }

    fn role_changed(&mut self, shard: ShardId, change: RoleChange) {
        let mut env = self.env.borrow_mut();
        env.record_event(self.node, TraceEvent::RoleChanged { shard, change });
        if change.role == Role::Candidate {
            env.aim_at_candidate(shard, self.node);
        }
        if change.role != Role::Leader || env.calm {
            return;
        }
        let leader_fault_ppm = env.plan.leader_fault_ppm;
        let leader_isolation_ppm = env.plan.leader_isolation_ppm;
        if leader_isolation_ppm > 0 && env.random.chance(leader_isolation_ppm) {
            env.isolate_soon(self.node);
        }
        if env.random.chance(leader_fault_ppm) {
            // Between the leader's first append and its first commit.
            let after_ns = env.plan.net.delay_max_ns + env.plan.disk.write_max_ns;
            let at_ns = env.now_ns + env.random.skewed(1, 3 * after_ns);
            env.schedule(at_ns, SimEvent::AttackLeader { node: self.node });
        }
    }

    fn members_changed(&mut self, shard: ShardId) {
        self.env.borrow_mut().aim_at_members(shard, self.node);
    }

    fn engine_event(&mut self, event: EngineEvent) {
        let mut env = self.env.borrow_mut();
        env.oracle.counts.passes += u64::from(matches!(event, EngineEvent::LeadPassed(..)));
        env.record_event(self.node, TraceEvent::Engine { event });
    }

    fn follower_lost_entries(&mut self, shard: ShardId, lost: LostEntries) {
        let mut env = self.env.borrow_mut();
        if !env.plan.rots && !env.nodes[node_index(lost.follower)].disk.corrupted {
            env.oracle.fail(format!("shard {shard}: node {} blames a sound disk: {lost:?}", self.node + 1));
        }
    }

    fn committed_entries_lost(&mut self, shard: ShardId, loss: LostCommit) {
        self.env.borrow_mut().oracle.fail(format!("shard {shard}: node {} reports {loss:?}", self.node + 1));
    }

    fn log_repair(&mut self, note: &RepairNote) {
        let mut env = self.env.borrow_mut();
        if env.trace.is_verbose() {
            println!("node {}: {note:?}", self.node + 1);
        }
        env.oracle.counts.repairs += u64::from(matches!(note, RepairNote::Repaired(_)));
        if let RepairNote::Failed(what) = note
            && !env.nodes[self.node].disk.corrupted
        {
            env.oracle.stall(format!("node {}: {what}", self.node + 1));
        }
    }

    fn malformed_frame(&mut self, peer: crate::types::NodeId, what: &dyn core::fmt::Display) {
        let mut env = self.env.borrow_mut();
        if env.plan.net.corrupt_ppm == 0 {
            let node = self.node + 1;
            let peer = node_index(peer) + 1;
            env.oracle.fail(format!("node {node} received a malformed frame of node {peer}: {what}"));
        }
    }
}
