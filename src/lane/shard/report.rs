//! Observations of a lane about the health of its shards. Clients request them, and the node's metrics use them.

use core::time::Duration;

use super::Shard;
use crate::io::Disk as _;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::ClientRef;
use crate::limits::{BLOCK_BYTES_MAX, LOG_FORMAT_VERSION};
use crate::log::{NoRoom, RecordClass};
use crate::raft::{Fitness, Raft, Role};
use crate::types::{Index, NodeId, NodeSet};
use crate::wire::client::{HealthReport, Reply, ShardStatus, Symptom};

/// Shortest interval between two samples of the commit index. A longer election timeout replaces it.
pub(crate) const SAMPLE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Intervals for which entries must have waited without any commit before the shard counts as stalled.
const STALLED_INTERVALS: u8 = 3;

/// Recent commit indexes of a shard. They tell a follower that is behind from one whose entries are in transit.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CommitSamples {
    older: Index,
    newer: Index,
    /// Number of samples in a row that found the same commit index, and entries after it.
    waiting: u8,
    /// The commit index in the last append of a leader.
    of_leader: Index,
    /// That index at the older and the newer sample. The first append after a time without a leader sets both.
    goals: Option<[Index; 2]>,
}

impl CommitSamples {
    /// Records the commit index. Called once per interval.
    pub(crate) fn sample(&mut self, raft: &Raft) {
        let commit = raft.commit();
        let before = if commit == self.newer { self.waiting } else { 0 };
        let is_waiting = raft.leader().is_some() && raft.last().index > commit;
        let waiting = if is_waiting { before.saturating_add(1) } else { 0 };
        let goals = self.goals.filter(|_| raft.leader().is_some()).map(|[_, newer]| [newer, self.of_leader]);
        *self = CommitSamples { older: self.newer, newer: commit, waiting, goals, ..*self };
    }

    /// Records the commit index that an append states.
    #[inline]
    pub(super) fn on_append(&mut self, commit: Index) {
        self.of_leader = commit;
        self.goals.get_or_insert([commit; 2]);
    }

    /// Records the commit index of a shard that begins to rest, and so is not sampled.
    pub(crate) fn settle(&mut self, raft: &Raft) {
        *self = CommitSamples { older: raft.commit(), newer: raft.commit(), ..CommitSamples::default() };
    }
}

impl Shard {
    /// As leader, returns the followers that lack entries which were committed a second ago, or earlier.
    pub(crate) fn followers_behind(&self) -> impl Iterator<Item = NodeId> {
        self.raft.followers().filter(|(_, durable, _)| *durable < self.commit_samples.older).map(|(node, ..)| node)
    }

    /// As follower, returns whether this node lacks entries which were committed a second ago, or before it heard the
    /// leader.
    fn is_behind(&self) -> bool {
        let is_following = self.raft.role() == Role::Follower && self.raft.leader().is_some();
        is_following && self.commit_samples.goals.is_some_and(|[older, _]| self.pending.durable() < older)
    }

    /// Returns whether the shard may have committed entries that this node lacks.
    pub(crate) fn may_lack_commits(&self) -> bool {
        self.raft.leader().is_none() || self.raft.last().index < self.commit_samples.of_leader
    }

    /// Returns whether the shard does not count in its group until peers have answered its survey.
    pub(crate) fn is_recovering(&self) -> bool {
        self.is_suspended || !self.awaited.is_empty()
    }

    fn report_room<P: Platform>(&self, cx: &Context<P>, report: &mut HealthReport) {
        // A log that has room for less than a block accepts at most one more write.
        let room = cx.log.room_for_class(Some(self.id), RecordClass::Record, BLOCK_BYTES_MAX);
        let is_refused = room == Err(NoRoom::Full) || cx.is_short_of_room(Some(self.id));
        let is_full = cx.log.room_for(BLOCK_BYTES_MAX) == Err(NoRoom::Full) || cx.is_short_of_room(None);
        report.note(if is_full { Symptom::LogFull } else { Symptom::MachineFull }, is_refused);
        // A missing directory delays a segment just as a full filesystem does.
        report.note(Symptom::NoSpace, cx.log.writer().lacks_space() && !cx.log.has_lost_files());
    }

    /// Returns this node's observations about the shard. Allocates nothing.
    pub(crate) fn health_report<P: Platform>(&self, cx: &Context<P>) -> HealthReport {
        let Shard { raft, commit_samples: samples, .. } = self;
        let members = raft.members();
        let peers = cx.options.peers.iter().copied();
        let connected: NodeSet = peers.filter(|peer| cx.connected_peers.store_tag(*peer).is_some()).collect();
        let mut report = HealthReport {
            voters: members.voters,
            outgoing: members.outgoing,
            members: members.all(),
            connected,
            behind: self.followers_behind().chain(self.is_behind().then_some(cx.options.node)).collect(),
            needed_format: LOG_FORMAT_VERSION.into(),
            node: cx.facts,
            level: cx.level.cluster as u64,
            rejected: cx.host().rejected().intersection(members.all()).difference(connected),
            without_lifeline: cx.host().missing_lifelines(),
            released: cx.log.shard(self.id).released().0,
            awaited: self.awaited,
            ..HealthReport::default()
        };
        let fallback = cx.host().fallback();
        report.note_fallback(fallback.preferred, fallback.peers.intersection(members.all()));
        for node in members.all().iter() {
            let is_own = node == cx.options.node;
            let tag = if is_own { Some(cx.options.store_tag) } else { cx.connected_peers.store_tag(node) };
            if tag.is_some_and(|tag| tag != members.stores.of(node)) {
                report.strangers.insert(node);
            }
        }
        for (node, _, fitness) in raft.followers() {
            for (set, belongs) in [
                (&mut report.heard, connected.contains(node) && raft.is_peer_alive(node, cx.now)),
                (&mut report.unfit, fitness != Fitness::Fit),
                (&mut report.stalled, fitness == Fitness::Stalled),
            ] {
                if belongs {
                    set.insert(node);
                }
            }
        }
        self.report_room(cx, &mut report);
        report.note(Symptom::DiskStalled, raft.fitness() == Fitness::Stalled);
        report.note(Symptom::DirectoryLost, cx.host().has_lost_directory() || cx.log.has_lost_files());
        report.note(Symptom::NoSoundLog, self.lacks_sound_log(cx));
        report.note(Symptom::PossibleLoss, cx.now < self.possible_loss_until);
        report.note(Symptom::LogDamaged, cx.log.is_damaged());
        report.note(Symptom::NoJournal, cx.log.disk().has_dropped_journal());
        report.note(Symptom::LogWorn, cx.log.writer().is_worn());
        report.note(Symptom::Suspended, self.is_recovering());
        report.note(Symptom::LacksEntries, !self.is_recovering() && raft.lacks_entries());
        report
            .note(Symptom::CheckpointDamaged, cx.streams.as_ref().is_some_and(|it| it.table.has_damaged_checkpoint()));
        cx.report_contenders(self.id, &mut report);
        if self.position == 0 && cx.engines.has_takeover() {
            cx.report_engines(raft, &mut report);
        }
        report.note(Symptom::HoldsWayBack, cx.level.is_held);
        report.note(Symptom::HasEarlierEngine, cx.level.has_earlier_engine);
        report.note(Symptom::EngineRefused, cx.engines.refused.is_some());
        report.note(Symptom::HasBundles, cx.has_bundles());
        report.note(Symptom::HoldsState, cx.log.shard(self.id).holds_state());
        report.note(Symptom::AcceptsShrinks, true);
        self.keeper.report(&self.keep_facts(cx), &mut report);
        report.note(Symptom::ServesKafka, cx.is_reserved(self.id));
        report.gateway = self.gateway_report;
        report.note(Symptom::EntriesLost, raft.lost_commit().is_some());
        report.note(Symptom::Changing, members.is_changing() || !members.replacing().is_empty());
        report.note(Symptom::CommitStalled, samples.waiting > STALLED_INTERVALS && raft.commit() == samples.newer);
        report
    }

    pub(crate) fn report_status<P: Platform>(&self, cx: &mut Context<P>, client: ClientRef, request: u64) {
        cx.clients.reply(client, &Reply::Status { request, status: self.status(cx) });
    }

    /// Answers with the shard's status, and with the use of the log by all shards.
    pub(crate) fn report_lane_status<P: Platform>(&self, cx: &mut Context<P>, client: ClientRef, request: u64) {
        let status = ShardStatus { log_used_permille: cx.streams_used_permille(None), ..self.status(cx) };
        cx.clients.reply(client, &Reply::Status { request, status });
    }
}
