//! The events of shard 0 that concern the engines' leases.

use core::sync::atomic::Ordering;

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::shard::Shard;
use crate::raft::Role;
use crate::types::{NodeId, NodeSet};
use crate::watermark::REGISTRY_SHARD;
use crate::wire::client::{HealthReport, Symptom};
use crate::wire::engine::{AdvertisedAddress, EngineState, EngineSurvey};

impl Shard {
    /// Notes that an engine has claimed an epoch.
    #[cold]
    pub(crate) fn note_claim<P: Platform>(&self, cx: &mut Context<P>) {
        if self.id == REGISTRY_SHARD {
            // The engine may have waited long for its streams, and says only after the commit that it leads.
            cx.engines.moves.restart_patience(cx.now);
        }
    }

    /// Handles a change of this shard's leader.
    pub(crate) fn review_engines<P: Platform>(&self, cx: &mut Context<P>) {
        if self.id == REGISTRY_SHARD && self.raft.role() == Role::Leader {
            cx.engines.moves.restart_patience(cx.now);
        }
        cx.engines.wake();
    }

    /// Adds the facts that decide where a stream can go, if an engine could lead.
    pub(crate) fn report_contenders<P: Platform>(&self, cx: &Context<P>, report: &mut HealthReport) {
        let Some(hints) = self.engine_hints(cx).filter(|hints| !hints.eligible().is_empty()) else { return };
        report.note(Symptom::FollowsEngine, true);
        report.engines.eligible = hints.eligible();
        report.impaired = hints.impaired();
    }

    /// Adds the engines, and the problems of this node's checkpoints, to the report of shard 0.
    pub(crate) fn report_engines<P: Platform>(&self, cx: &Context<P>, report: &mut HealthReport) {
        report.note(Symptom::HasTakeover, true);
        report.engines = self.survey_engines(cx);
        report.slow_engines = cx.engines.report.pace.slow_spares;
        report.diverged = self.diverged_engines(cx);
        report.note(Symptom::TablesDiffer, cx.own_note().is_disputed);
        report.note(Symptom::DigestFails, cx.own_note().fails_digests);
        report.note(Symptom::ShardTaken, cx.engines.lease.is_some_and(|lease| cx.lacks_shard(&lease.terms)));
        report.note(Symptom::EngineHalted, cx.engines.resync.order().number != 0);
        report.note(Symptom::EngineServes, self.serving_engine(cx).is_some_and(|(node, _)| node == cx.options.node));
        report.note(Symptom::EngineCrawls, cx.own_note().is_crawling);
        report.note(Symptom::EngineBrakes, cx.own_note().is_braking);
        if let Some(problem) = cx.engines.lease.and_then(|lease| lease.terms.saves.problem) {
            report.note(problem.into(), true);
        }
        if let Some(table) = cx.streams.as_ref().map(|streams| &streams.table) {
            report.note(Symptom::SaveLacksSpace, table.fetch_lacks_space.load(Ordering::Relaxed));
            report.note(Symptom::CheckpointLost, table.has_lost_checkpoint() && !table.has_damaged_checkpoint());
        }
    }

    /// Returns the members whose engine has diverged. This is shard 0.
    pub(crate) fn diverged_engines<P: Platform>(&self, cx: &Context<P>) -> NodeSet {
        cx.engines_where(|note| note.has_diverged).intersection(self.raft.members().all())
    }

    /// Returns the leader and the address of its engine, if that engine accepts transactions. This is shard 0.
    pub(crate) fn serving_engine<P: Platform>(&self, cx: &Context<P>) -> Option<(NodeId, AdvertisedAddress)> {
        let serving = cx.engines_where(|note| note.state == EngineState::Leading && !note.is_changing_over);
        let leader = self.raft.leader().filter(|leader| serving.contains(*leader))?;
        let peer = cx.engines.notes.iter().find(|it| it.peer == leader);
        Some((leader, peer.map_or(&cx.engines.report.card, |peer| &peer.card).address))
    }

    /// Returns the states of all engines. This is shard 0.
    pub(crate) fn survey_engines<P: Platform>(&self, cx: &Context<P>) -> EngineSurvey {
        let members = self.raft.members();
        let mut survey = EngineSurvey::default();
        let peers = cx.engines.notes.iter().filter(|it| members.all().contains(it.peer)).map(|it| (it.peer, it.note));
        for (node, note) in peers.chain([(cx.options.node, cx.own_note())]) {
            survey.add(node, &note, members.voters.contains(node));
        }
        survey
    }
}
