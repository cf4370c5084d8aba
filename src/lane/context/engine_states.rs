//! The states of the members' engines, for reports and leases. `registry` is the protocol's state of shard 0.

use core::sync::atomic::Ordering;

use super::Context;
use crate::lane::Platform;
use crate::raft::Raft;
use crate::types::{NodeId, NodeSet, ShardId};
use crate::watermark::REGISTRY_SHARD;
use crate::watermark::hints::{ASKS_FOR_SAVE, EngineHints};
use crate::wire::client::{HealthReport, Symptom};
use crate::wire::engine::{
    AdvertisedAddress, EngineCard, EngineState, EngineSurvey, MarkSurvey, ProofStage, ProofSurvey,
};

/// The entry of shard 0 that the checkpoint of an import covers. It stands for no record.
const IMPORTED: u64 = 1;

impl<P: Platform> Context<P> {
    /// Returns the node's knowledge of the engines, if an engine needs to lead this shard.
    pub(crate) fn engine_hints(&self, shard: ShardId) -> Option<&EngineHints> {
        let table = &self.streams.as_ref()?.table;
        (shard == REGISTRY_SHARD || table.floor(shard).is_some()).then_some(&table.hints)
    }

    /// Adds the facts that decide where a stream can go, if an engine could lead.
    pub(crate) fn report_contenders(&self, shard: ShardId, report: &mut HealthReport) {
        let Some(hints) = self.engine_hints(shard).filter(|hints| !hints.eligible().is_empty()) else { return };
        report.note(Symptom::FollowsEngine, true);
        report.engines.eligible = hints.eligible();
        report.impaired = hints.impaired();
    }

    /// Adds the engines, and the problems of this node's checkpoints, to the report of shard 0.
    pub(crate) fn report_engines(&self, registry: &Raft, report: &mut HealthReport) {
        report.note(Symptom::HasTakeover, true);
        report.engines = self.survey_engines(registry);
        report.slow_engines = self.engines.report.pace.slow_spares;
        report.diverged = self.diverged_engines(registry);
        report.note(Symptom::TablesDiffer, self.own_note().is_disputed);
        report.note(Symptom::DigestFails, self.own_note().fails_digests);
        let stage = ProofStage::from_number(self.engines.report.card.proof);
        report.note(Symptom::LoadDiffers, matches!(stage, ProofStage::Failed | ProofStage::Refuted));
        report.note(Symptom::TriesCheckpoint, matches!(stage, ProofStage::Trying | ProofStage::Retrying));
        report.note(Symptom::HasProof, stage == ProofStage::Proved);
        report.note(Symptom::ShardTaken, self.engines.lease.is_some_and(|lease| self.lacks_shard(&lease.terms)));
        report.note(Symptom::EngineHalted, self.engines.resync.order().number != 0);
        report.note(
            Symptom::EngineServes,
            self.serving_engine(registry).is_some_and(|(node, _)| node == self.options.node),
        );
        report.note(Symptom::EngineCrawls, self.own_note().is_crawling);
        report.note(Symptom::EngineBrakes, self.own_note().is_braking);
        if let Some(problem) = self.engines.lease.and_then(|lease| lease.terms.saves.problem) {
            report.note(problem.into(), true);
        }
        if let Some(table) = self.streams.as_ref().map(|streams| &streams.table) {
            report.note(Symptom::SaveLacksSpace, table.fetch_lacks_space.load(Ordering::Relaxed));
            report.note(Symptom::LoadDiffers, table.hints.has_differing_load.load(Ordering::Relaxed));
            report.note(Symptom::Outrun, table.hints.is_outrun.load(Ordering::Relaxed));
            let is_lost = table.has_lost_checkpoint() && !table.has_damaged_checkpoint();
            let has_unmatched_mark = table.hints.has_unmatched_mark.load(Ordering::Relaxed);
            report.note(if has_unmatched_mark { Symptom::TablesMissing } else { Symptom::CheckpointLost }, is_lost);
        }
    }

    /// Returns the members whose engine has diverged.
    pub(crate) fn diverged_engines(&self, registry: &Raft) -> NodeSet {
        self.engines_where(|note| note.has_diverged).intersection(registry.members().all())
    }

    /// Returns the leader and the address of its engine, if that engine accepts transactions.
    pub(crate) fn serving_engine(&self, registry: &Raft) -> Option<(NodeId, AdvertisedAddress)> {
        let serving = self.engines_where(|note| note.state == EngineState::Leading && !note.is_changing_over);
        let leader = registry.leader().filter(|leader| serving.contains(*leader))?;
        let peer = self.engines.notes.iter().find(|it| it.peer == leader);
        Some((leader, peer.map_or(&self.engines.report.card, |peer| &peer.card).address))
    }

    /// Returns how far the members' engines are in proving their checkpoints. `keeps_records`: the log drops nothing
    /// without a checkpoint, and the node has lost none.
    pub(crate) fn survey_proofs(&self, members: NodeSet, keeps_records: bool) -> ProofSurvey {
        let peers = self.engines.notes.iter().filter(|it| members.contains(it.peer));
        let own = self.streams.as_ref().map(|streams| streams.table.saved(REGISTRY_SHARD).0);
        let has_none = peers.clone().map(|it| it.checkpoint).chain(own).all(|covered| covered <= IMPORTED);
        let stages =
            peers.map(|it| (it.peer, it.card.proof)).chain([(self.options.node, self.engines.report.card.proof)]);
        ProofSurvey::new(stages.map(|(node, stage)| (node, ProofStage::from_number(stage))), keeps_records && has_none)
    }

    /// Returns the card of the own engine, with the node's part.
    pub(crate) fn own_card(&self) -> EngineCard {
        let hints = self.streams.as_ref().map(|streams| &streams.table.hints);
        let fetched_bytes = hints.map_or(0, |hints| hints.fetched_bytes.load(Ordering::Relaxed));
        let has_laggard = hints.is_some_and(|hints| hints.lanes_with_laggard.has_any()).into();
        let card = self.engines.report.card;
        let has_marked = card.has_marked | u64::from(hints.is_some_and(|it| it.counts_mark.load(Ordering::Relaxed)));
        EngineCard { has_marked, fetched_bytes, has_laggard, ..card }
    }

    /// Returns the members whose card satisfies a condition.
    fn cards_where(&self, members: NodeSet, is_wanted: impl Fn(&EngineCard) -> bool) -> NodeSet {
        let peers = self.engines.notes.iter().filter(|it| is_wanted(&it.card)).map(|it| it.peer);
        members.intersection(peers.chain(is_wanted(&self.own_card()).then_some(self.options.node)).collect())
    }

    pub(crate) fn survey_marks(&self, members: NodeSet, is_allowed: bool) -> MarkSurvey {
        let has_marks = !self.cards_where(members, |card| card.has_marked == 1).is_empty();
        let asking = self.cards_where(members, |card| has_marks && card.fetched_bytes == ASKS_FOR_SAVE);
        let table = self.streams.as_ref().map(|streams| &streams.table);
        let has_damage =
            table.is_some_and(|it| it.has_damaged_checkpoint() && it.hints.counts_mark.load(Ordering::Relaxed));
        MarkSurvey {
            asking,
            sources: self.cards_where(members, |card| card.is_source == 1).difference(asking),
            has_damage: has_damage.into(),
            is_allowed: is_allowed.into(),
        }
    }

    /// Returns the peers that fetch a checkpoint, catch up after it, or wait for an engine that will save it for them.
    /// Also returns the length of the longest of these checkpoints.
    pub(crate) fn fetching_peers(&self, members: NodeSet) -> (NodeSet, u64) {
        let MarkSurvey { asking, sources, .. } = self.survey_marks(members, false);
        let has_source = !asking.is_empty() && !sources.is_empty();
        let fetches = |card: &EngineCard| card.fetched_bytes > 0 && (card.fetched_bytes != ASKS_FOR_SAVE || has_source);
        let peers = self.cards_where(members, fetches).without(self.options.node);
        let lengths = self.engines.notes.iter().filter(|it| peers.contains(it.peer)).map(|it| it.card.fetched_bytes);
        (peers, lengths.max().unwrap_or(0))
    }

    /// Returns the states of all engines.
    pub(crate) fn survey_engines(&self, registry: &Raft) -> EngineSurvey {
        let members = registry.members();
        let mut survey = EngineSurvey::default();
        let peers = self.engines.notes.iter().filter(|it| members.all().contains(it.peer)).map(|it| (it.peer, it.note));
        for (node, note) in peers.chain([(self.options.node, self.own_note())]) {
            survey.add(node, &note, members.voters.contains(node));
        }
        survey
    }
}
