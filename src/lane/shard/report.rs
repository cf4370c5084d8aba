//! Observations of a lane about the health of its shards. Clients request them, and the node's metrics use them.

use super::Shard;
use super::duties::lacks_sound_log;
use crate::io::Disk as _;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::limits::{BLOCK_BYTES_MAX, LOG_FORMAT_VERSION};
use crate::log::{NoRoom, RecordClass};
use crate::raft::Fitness;
use crate::types::ShardId;
use crate::wire::client::{HealthReport, Symptom};

impl Shard {
    /// Returns this node's observations about the shard. Allocates nothing.
    pub(crate) fn health_report<P: Platform>(&self, cx: &Context<P>) -> HealthReport {
        let Shard { raft, commit_samples: samples, .. } = self;
        let members = raft.members();
        let connected = cx.connected_peers.connected().intersection(cx.options.peers.iter().copied().collect());
        let is_behind = samples.is_behind(raft, self.pending.durable());
        let mut report = HealthReport {
            voters: members.voters,
            outgoing: members.outgoing,
            members: members.all(),
            connected,
            behind: samples.followers_behind(raft).chain(is_behind.then_some(cx.options.node)).collect(),
            needed_format: LOG_FORMAT_VERSION.into(),
            node: cx.facts,
            level: cx.level.cluster as u64,
            rejected: cx.host().rejected().intersection(members.all()).difference(connected),
            without_lifeline: cx.host().missing_lifelines(),
            released: cx.log.shard(self.id).released().0,
            awaited: self.recovery.awaited(),
            loss: self.recovery.loss(),
            ..HealthReport::default()
        };
        let fallback = cx.host().fallback();
        report.note_fallback(fallback.preferred, fallback.peers.intersection(members.all()));
        self.report_members(cx, &mut report);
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
        report_room(self.id, cx, &mut report);
        report_transfers(cx, &mut report);
        report.note(Symptom::DiskStalled, raft.fitness() == Fitness::Stalled);
        report.note(Symptom::DirectoryLost, cx.host().has_lost_directory() || cx.log.repairer().has_lost_files());
        report.note(Symptom::NoSoundLog, lacks_sound_log(&self.raft, cx));
        report.note(Symptom::LogDamaged, cx.log.is_damaged());
        report.note(Symptom::NoJournal, cx.log.disk().has_dropped_journal());
        report.note(Symptom::LogWorn, cx.log.writer().is_worn());
        report.note(Symptom::Suspended, self.recovery.is_recovering());
        report.note(Symptom::LacksEntries, !self.recovery.is_recovering() && raft.is_below_floor());
        report
            .note(Symptom::CheckpointDamaged, cx.streams.as_ref().is_some_and(|it| it.table.has_damaged_checkpoint()));
        cx.report_contenders(self.id, &mut report);
        if self.position == 0 && cx.engines.has_takeover() {
            cx.report_engines(raft, &mut report);
        }
        if self.id == ShardId(0) {
            cx.backups.report(cx.now, &mut report);
            report.note(Symptom::HasEarlierBackup, cx.has_earlier_backup());
        }
        report.note(Symptom::HoldsWayBack, cx.level.is_held);
        report.note(Symptom::HasEarlierEngine, cx.level.has_earlier_engine);
        report.note(Symptom::EngineRefused, cx.engines.refused.is_some() || cx.host().has_refused_engine());
        report.note(Symptom::HasBundles, cx.has_bundles());
        report.note(Symptom::HoldsState, cx.log.shard(self.id).holds_state());
        report.note(Symptom::AcceptsShrinks, true);
        self.keeper.report(&self.keep_facts(cx), &mut report);
        report.note(Symptom::ServesKafka, cx.is_reserved(self.id));
        report.gateway = self.gateway_report;
        report.note(Symptom::EntriesLost, raft.lost_commit().is_some());
        report.note(Symptom::CommitStalled, samples.is_stalled(raft));
        report
    }

    /// Adds the members with other data directories, and the state of a change or a founding.
    fn report_members<P: Platform>(&self, cx: &Context<P>, report: &mut HealthReport) {
        let members = self.raft.members();
        for node in members.all().iter() {
            let is_own = node == cx.options.node;
            let tag = if is_own { Some(cx.options.store_tag) } else { cx.connected_peers.store_tag(node) };
            if tag.is_some_and(|tag| tag != members.stores.of(node)) {
                report.strangers.insert(node);
            }
        }
        report.note(Symptom::Changing, members.is_changing() || !members.replacing().is_empty());
        report.note(Symptom::Founding, members.is_founding());
        report.note(Symptom::SecondFounding, self.is_second_founding(cx));
        report.note(Symptom::AwaitsCluster, cx.host().awaits_cluster());
    }
}

fn report_room<P: Platform>(shard: ShardId, cx: &Context<P>, report: &mut HealthReport) {
    // A log that has room for less than a block accepts at most one more write.
    let room = cx.log.room_for_class(Some(shard), RecordClass::Record, BLOCK_BYTES_MAX);
    let is_refused = room == Err(NoRoom::Full) || cx.is_short_of_room(Some(shard));
    let is_full = cx.log.room_for(BLOCK_BYTES_MAX) == Err(NoRoom::Full) || cx.is_short_of_room(None);
    report.note(if is_full { Symptom::LogFull } else { Symptom::MachineFull }, is_refused);
    // A missing directory delays a segment just as a full filesystem does.
    report.note(Symptom::NoSpace, cx.log.writer().lacks_space() && !cx.log.repairer().has_lost_files());
}

fn report_transfers<P: Platform>(cx: &Context<P>, report: &mut HealthReport) {
    report.log_end_bytes = cx.log.writer().end_offset();
    report.fetch = cx.streams.as_ref().map(|streams| streams.table.hints.fetch_progress()).unwrap_or_default();
    let progress_of = |node| {
        let peer = &cx.catch_ups.peers[cx.catch_ups.slot_of(node)?];
        let is_heard = cx.now.since(peer.heard_at) <= cx.options.election_timeout;
        peer.meter.progress(cx.now).filter(|_| is_heard).map(|progress| (node, progress))
    };
    for (place, (node, progress)) in
        report.catch_ups.iter_mut().zip(cx.catch_ups.lagging.iter().filter_map(progress_of))
    {
        report.catching_up.insert(node);
        *place = progress;
    }
}
