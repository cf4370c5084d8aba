//! Log lines about a node's events.

use core::cell::Cell;
use core::fmt;
use std::time::{Duration, Instant};

use super::log_usage::LogUsageMonitor;
use crate::io::DiskError;
use crate::lane::{EngineEvent, Impairment, LaneHost, Observer};
use crate::log::{LogUsage, RepairNote};
use crate::logging::{Level, log, log_info};
use crate::node::members::AlignerHandle;
use crate::raft::effects::LostCommit;
use crate::raft::{LostEntries, Role, RoleChange};
use crate::types::{ClusterLevel, LaneId, NodeId, ShardId};

/// Logs a lane's elections, malformed frames and problems, and reports changes of shard 0.
pub(crate) struct LaneObserver {
    host: Box<dyn LaneHost>,
    node: NodeId,
    lane: LaneId,
    changes: Cell<RoleChanges>,
    /// Number of malformed frames. Beyond [`MALFORMED_LINES_MAX`] they are counted but not logged.
    pub(crate) malformed_frames: u64,
    /// Whether the log says that a request has contradicted the choice of bundles.
    has_explained_bundles: bool,
    pub(crate) log_usage: LogUsageMonitor,
    /// Present if shard 0 lives in this lane.
    aligner: Option<AlignerHandle>,
}

/// Maximum number of lines about malformed frames. A faulty peer must not fill the disk with log lines.
const MALFORMED_LINES_MAX: u64 = 100;

/// Maximum number of role changes that a lane logs one by one per [`SUMMARY_PERIOD`]. Further ones share one line.
const CHANGE_LINES_MAX: u32 = 20;

const SUMMARY_PERIOD: Duration = Duration::from_secs(1);

/// Role changes of a lane's shards in the current period.
#[derive(Clone, Copy, Debug, Default)]
struct RoleChanges {
    period_start: Option<Instant>,
    reported: u32,
    /// Changes beyond [`CHANGE_LINES_MAX`]: to leader, to follower of a known leader, to neither.
    to_leader: u32,
    to_follower: u32,
    without_leader: u32,
}

impl RoleChanges {
    fn unreported(&self) -> u32 {
        self.to_leader + self.to_follower + self.without_leader
    }
}

impl LaneObserver {
    pub(crate) fn new(
        node: NodeId,
        lane: LaneId,
        host: Box<dyn LaneHost>,
        aligner: Option<AlignerHandle>,
    ) -> LaneObserver {
        LaneObserver {
            host,
            node,
            lane,
            changes: Cell::default(),
            malformed_frames: 0,
            has_explained_bundles: false,
            log_usage: LogUsageMonitor::default(),
            aligner,
        }
    }

    /// Logs the summary of role changes when its period has ended. Called in every turn.
    #[inline]
    pub(crate) fn summarise(&self) {
        if self.changes.get().unreported() > 0 {
            self.end_period(Instant::now());
        }
    }

    fn end_period(&self, now: Instant) {
        let changes = self.changes.get();
        if changes.period_start.is_some_and(|begun| now.duration_since(begun) < SUMMARY_PERIOD) {
            return;
        }
        self.changes.set(RoleChanges { period_start: Some(now), ..RoleChanges::default() });
        if changes.unreported() > 0 {
            log_info(format_args!(
                "lane {}: {} more role changes of its shards: {} to leader, {} to follower, {} without a leader",
                self.lane,
                changes.unreported(),
                changes.to_leader,
                changes.to_follower,
                changes.without_leader
            ));
        }
    }

    fn log_change(&mut self, now: Instant, shard: ShardId, change: RoleChange) {
        self.end_period(now);
        let changes = self.changes.get_mut();
        if changes.reported == CHANGE_LINES_MAX {
            let count = match (change.role, change.leader) {
                (Role::Leader, _) => &mut changes.to_leader,
                (Role::Follower, Some(_)) => &mut changes.to_follower,
                _ => &mut changes.without_leader,
            };
            *count += 1;
            return;
        }
        changes.reported += 1;
        let (node, term) = (self.node, change.term);
        let log = |action: fmt::Arguments<'_>| log_info(format_args!("shard {shard}: node {node} {action}"));
        match (change.role, change.leader) {
            (Role::Leader, _) => log(format_args!("leads term {term}")),
            (Role::Follower, Some(leader)) => log(format_args!("follows node {leader} in term {term}")),
            (Role::Follower, None) => log(format_args!("knows no leader in term {term}")),
            (Role::PreCandidate, _) => log(format_args!("starts a pre-vote after term {term}")),
            (Role::Candidate, _) => log(format_args!("starts an election in term {term}")),
        }
    }
}

impl Observer for LaneObserver {
    fn host(&self) -> &dyn LaneHost {
        &*self.host
    }

    fn host_mut(&mut self) -> &mut dyn LaneHost {
        &mut *self.host
    }

    fn role_changed(&mut self, shard: ShardId, change: RoleChange) {
        self.log_change(Instant::now(), shard, change);
        if shard == ShardId(0)
            && let Some(aligner) = &mut self.aligner
        {
            aligner.role_changed(change.role);
        }
    }

    fn members_changed(&mut self, shard: ShardId) {
        if shard == ShardId(0)
            && let Some(aligner) = &self.aligner
        {
            aligner.members_changed();
        }
    }

    fn engine_event(&mut self, event: EngineEvent) {
        let level = match event {
            EngineEvent::Refused => Level::Error,
            EngineEvent::Silent(_) => Level::Warning,
            _ => Level::Info,
        };
        log(level, format_args!("{event}"));
    }

    fn follower_lost_entries(&mut self, shard: ShardId, lost: LostEntries) {
        let LostEntries { follower, acknowledged, missing } = lost;
        let lacks = format_args!(
            "shard {shard}: node {follower} lacks entry {missing}, although it had acknowledged all up to {acknowledged}: its \
             disk lost them, or its data directory is an older copy. They are sent again. Check that disk before another node \
             fails"
        );
        log(Level::Error, lacks);
    }

    fn committed_entries_lost(&mut self, shard: ShardId, loss: LostCommit) {
        let LostCommit { leader, term, first, last } = loss;
        let lost = format_args!(
            "shard {shard}: committed entries are lost: node {leader} leads term {term} without the entries {first} to \
             {last}, which this node knows to be committed, and perhaps earlier ones. This node keeps them, and accepts no more entries of this shard. \
             Stop it and save them with `plimsoll backup --from`, then replace its data directory like a lost disk"
        );
        log(Level::Error, lost);
    }

    fn disk_space_changed(&mut self, error: Option<&DiskError>) {
        let lane = self.lane;
        match error {
            Some(error) => log(
                Level::Warning,
                format_args!(
                    "lane {lane}: no room for the next segment of the log: {error}. The node retries every second. \
                     Meanwhile the existing segments are the whole log"
                ),
            ),
            None => log_info(format_args!("lane {lane}: there is room again for segments of the log")),
        }
    }

    fn log_damaged(&mut self, error: &DiskError) {
        let advice = "The node repairs it. Check the disk";
        log(Level::Warning, format_args!("lane {}: {error}. {advice}", self.lane));
    }

    fn possible_loss(&mut self, shard: ShardId, what: &dyn core::fmt::Display) {
        log(Level::Error, format_args!("shard {shard}: {what}"));
    }

    fn loss_accepted(&mut self, shard: ShardId, what: &dyn core::fmt::Display) {
        log(Level::Warning, format_args!("shard {shard}: {what}"));
    }

    fn log_repair(&mut self, note: &RepairNote) {
        let lane = self.lane;
        match note {
            RepairNote::Found(what) => {
                log(Level::Warning, format_args!("lane {lane}: {what}. The node repairs it. Check the disk"));
            }
            RepairNote::Repaired(what) => log_info(format_args!("lane {lane}: repaired {what}")),
            RepairNote::Waiting(what) => {
                let advice = "The node keeps trying. Check that all members run, and see `plimsoll status`";
                log(Level::Warning, format_args!("lane {lane}: {what}. {advice}"));
            }
            RepairNote::Failed(what) => {
                let advice = "Check the disk, and replace it if the entries are needed";
                log(Level::Error, format_args!("lane {lane}: {what}. {advice}"));
            }
        }
    }

    fn log_usage(&mut self, usage: LogUsage, rejected: u64) {
        if let Some(warning) = self.log_usage.observe(Instant::now(), usage, rejected) {
            log(Level::Warning, format_args!("lane {}: {warning}", self.lane));
        }
    }

    fn leader_blocked(&mut self, shard: ShardId, to: NodeId) {
        let why = "it reaches too few nodes that can write";
        log_info(format_args!("shard {shard}: node {} transfers leadership to node {to}, because {why}", self.node));
    }

    fn leadership_released(&mut self, shard: ShardId, to: Option<NodeId>, why: Impairment) {
        let node = self.node;
        match to {
            Some(to) => {
                log_info(format_args!("shard {shard}: node {node} transfers leadership to node {to}, because {why}"));
            }
            None => log_info(format_args!(
                "shard {shard}: node {node} steps down, because {why} and no other node has taken over"
            )),
        }
    }

    fn level_rose(&mut self, level: ClusterLevel) {
        let last = ClusterLevel::Last;
        log_info(format_args!("the cluster has the level of release {level} now, so no node can return to {last}"));
    }

    fn request_contradicts_bundles(&mut self, has_bundles: bool) {
        if std::mem::replace(&mut self.has_explained_bundles, true) {
            return;
        }
        let reason = if has_bundles {
            "with engine.bundles, only the takeover beside this node writes stamped records; raw streams need a cluster \
             without that key"
        } else {
            "it needs a cluster with engine.bundles; choose another session for ordinary records"
        };
        log(Level::Warning, format_args!("lane {}: rejected a request: {reason}", self.lane));
    }

    fn malformed_frame(&mut self, peer: NodeId, what: &dyn fmt::Display) {
        self.malformed_frames += 1;
        if self.malformed_frames <= MALFORMED_LINES_MAX {
            log(Level::Warning, format_args!("lane {}: dropped a malformed frame of node {peer}: {what}", self.lane));
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::types::Term;

    #[test]
    fn excess_role_changes_are_counted_by_kind() {
        let mut lines = LaneObserver::new(NodeId(1), LaneId(0), Box::new(crate::lane::FixedHost::default()), None);
        let begun = Instant::now();
        for number in 0..1000 {
            let (role, leader) = match number % 4 {
                0 => (Role::Leader, Some(NodeId(1))),
                1 => (Role::Follower, Some(NodeId(2))),
                2 => (Role::Follower, None),
                _ => (Role::Candidate, None),
            };
            lines.log_change(begun, ShardId(number), RoleChange { role, term: Term(1), leader });
        }
        let changes = lines.changes.get();
        assert_eq!((changes.reported, changes.unreported()), (CHANGE_LINES_MAX, 1000 - CHANGE_LINES_MAX));
        assert_eq!((changes.to_leader, changes.to_follower, changes.without_leader), (245, 245, 490));
        lines.end_period(begun + SUMMARY_PERIOD / 2);
        assert_eq!(lines.changes.get().unreported(), 980, "the period has not ended");
        lines.end_period(begun + SUMMARY_PERIOD);
        assert_eq!((lines.changes.get().reported, lines.changes.get().unreported()), (0, 0));
    }
}
