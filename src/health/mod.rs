//! Decides whether a cluster is well: records commit, and they still would after one more failure.
//!
//! [`assess`] is the only place that decides. It does no I/O and allocates nothing. Its callers differ only in their
//! [`ShardEvidence`]:
//! - `status`, `top` and the page ask all nodes.
//! - `/health/ready`, the metrics and thereby the alerts use the observations of their own node.
//!
//! The verdict on the cluster rests on what its nodes observe of each other. A node that the caller cannot reach is a
//! problem of its own, and no proof of an outage.

mod founding;
mod problem;
#[cfg(test)]
pub(crate) mod tests;
mod verdict;

pub(crate) use self::problem::{Effect, Problem};
pub(crate) use self::verdict::{Occurrence, Verdict};
use crate::raft::succession::{self, Contender, EngineRank, HandoverReason};
use crate::raft::{Fitness, Role};
use crate::types::{ClusterLevel, Index, NodeId, NodeSet, ShardId};
use crate::wire::client::{HealthReport, ShardStatus, Symptom};

/// Used part of a log, in thousandths, from which on it is reported.
pub(crate) const LOG_USED_NOTICE: u16 = 500;

/// Used part of the Kafka catalog's room for offsets, in thousandths, from which on it is reported.
const CATALOG_USED_NOTICE: u64 = 750;

/// Used part of that room from which on a commit of some hundred offsets no longer fits.
const CATALOG_USED_FULL: u64 = 980;

/// The answers of one node about one shard.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Witness {
    pub(crate) node: NodeId,
    pub(crate) status: ShardStatus,
    pub(crate) report: HealthReport,
}

/// Everything that a caller knows about one shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ShardEvidence<'a> {
    pub(crate) shard: ShardId,
    /// All nodes whose address the caller knows.
    pub(crate) nodes: NodeSet,
    pub(crate) witnesses: &'a [Witness],
    /// Nodes that were asked and have not answered.
    pub(crate) silent: NodeSet,
    /// Silent nodes at whose address no process listens.
    pub(crate) down: NodeSet,
    /// Nodes that state another founding of the cluster than the first node that states one, or the caller.
    pub(crate) foreign: NodeSet,
    /// Nodes whose certificate expires soon.
    pub(crate) expiring: NodeSet,
    /// An index that was committed before the witnesses were asked.
    pub(crate) committed_before: Index,
}

/// Returns the verdict on one shard. [`Verdict::merge`] combines those of several.
pub(crate) fn assess(evidence: &ShardEvidence<'_>) -> Verdict {
    let mut verdict = Verdict::of_shard(evidence.shard);
    verdict.blame(Problem::TwoClusters, evidence.foreign);
    verdict.blame(Problem::Unreachable, evidence.silent);
    verdict.blame(Problem::CertificateExpires, evidence.expiring);
    verdict.blame(Problem::EarlierRelease, evidence.below_level());
    assess_disks(evidence, &mut verdict);
    verdict.note(Problem::CharterLost, evidence.reports().any(|report| report.has(Symptom::CharterLost)));
    verdict.blame(Problem::SecondFounding, evidence.select(|witness| witness.has(Symptom::SecondFounding)));
    match evidence.best_witness() {
        Some(leader) if leader.leads() => assess_leader(evidence, leader, &mut verdict),
        Some(follower) => {
            // A leader steps down without a majority, so a follower that hears one vouches for the commits.
            assess_self_reports(evidence, &mut verdict);
            verdict.blame(Problem::Rejected, follower.report.rejected);
            verdict.note(Problem::Changing, follower.has(Symptom::Changing));
        }
        None if founding::explains_outage(evidence, &mut verdict) => return verdict,
        None => {
            assess_self_reports(evidence, &mut verdict);
            for report in evidence.reports() {
                verdict.blame(Problem::Rejected, report.rejected);
            }
            let stopped = evidence.select(|witness| witness.report.loss.exists());
            let lacking = evidence.select(|witness| witness.has(Symptom::LacksEntries));
            verdict.blame(Problem::PossibleLoss, stopped);
            verdict.blame(Problem::LacksEntries, lacking.difference(stopped));
            let is_certain = !evidence.may_have_unseen_majority();
            verdict.note(if is_certain { Problem::NoLeader } else { Problem::NoLeaderReached }, true);
        }
    }
    assess_engines(evidence, &mut verdict);
    assess_gateways(evidence, &mut verdict);
    for report in evidence.reports() {
        verdict.blame(Problem::BackupSilent, report.silent_backups);
        verdict.blame(Problem::BackupLags, report.lagging_backups);
    }
    verdict.blame(Problem::AwaitsCluster, evidence.awaiting_cluster());
    let causes = [
        Problem::EarlierRelease,
        Problem::AwaitsCluster,
        Problem::Rejected,
        Problem::OtherDirectory,
        Problem::NoMember,
        Problem::Recovering,
    ];
    verdict.blame(Problem::Empty, evidence.empty().difference(verdict.blamed_for(causes)));
    assess_links(evidence, &mut verdict);
    verdict
}

/// Returns the voters that could take the shard over from its leader now. Empty if no leader has answered.
pub(crate) fn successors(evidence: &ShardEvidence<'_>, verdict: &Verdict) -> NodeSet {
    let Some(leader) = evidence.best_witness().filter(|witness| witness.leads()) else { return NodeSet::default() };
    let report = leader.report;
    let unable = verdict.blamed_for([
        Problem::Unreachable,
        Problem::EntriesLost,
        Problem::DiskStalled,
        Problem::OtherDirectory,
        Problem::Empty,
        Problem::StandingDown,
    ]);
    let full = verdict.blamed_for([Problem::LogFull, Problem::NoSpace]);
    let behind = verdict.blamed_for([Problem::Behind]);
    let voter = |node: NodeId| Contender { is_behind: behind.contains(node), ..contender(&report, node, full) };
    let followers = report.voters.difference(unable).without(leader.node).iter().map(voter);
    let found = succession::successors(HandoverReason::Evacuation, &voter(leader.node), followers);
    found.iter().map(|next| next.node).collect()
}

/// Describes a voter from the report of its leader.
fn contender(report: &HealthReport, node: NodeId, unfit: NodeSet) -> Contender {
    let is_heard = report.heard.contains(node);
    let engine = if report.engines.eligible.contains(node) { EngineRank::Ready } else { EngineRank::Unable };
    Contender {
        is_heard,
        is_responsive: is_heard,
        fitness: if unfit.contains(node) { Fitness::Impaired } else { Fitness::Fit },
        has_impaired_lane: report.impaired.contains(node),
        engine,
        ..Contender::sound(node)
    }
}

/// Whether a leader with a full log can pass the shard on.
fn has_successor_with_room(report: &HealthReport, leader: NodeId, full: NodeSet) -> bool {
    let unfit = report.unfit.union(full);
    let own = contender(report, leader, unfit);
    let mut voters = report.voters.iter().map(|node| contender(report, node, unfit));
    voters.any(|next| succession::is_admitted(HandoverReason::LogFull(Index::ZERO), &own, &next))
}

/// Notes what each witness reports about its own disk.
fn assess_disks(evidence: &ShardEvidence<'_>, verdict: &mut Verdict) {
    for (problem, symptom) in [
        (Problem::EntriesLost, Symptom::EntriesLost),
        (Problem::DiskStalled, Symptom::DiskStalled),
        (Problem::DirectoryLost, Symptom::DirectoryLost),
        (Problem::LogFull, Symptom::LogFull),
        (Problem::NoSpace, Symptom::NoSpace),
        (Problem::LogDamaged, Symptom::LogDamaged),
        (Problem::CheckpointDamaged, Symptom::CheckpointDamaged),
        (Problem::CheckpointLost, Symptom::CheckpointLost),
        (Problem::TablesMissing, Symptom::TablesMissing),
        (Problem::CheckpointFailed, Symptom::SaveFails),
        (Problem::CheckpointNoSpace, Symptom::SaveLacksSpace),
        (Problem::CheckpointNoDescriptors, Symptom::SaveLacksDescriptors),
        (Problem::CheckpointUnwritable, Symptom::SaveCannotWrite),
        (Problem::PassedLoss, Symptom::PassedLoss),
        (Problem::LogWorn, Symptom::LogWorn),
        (Problem::NoJournal, Symptom::NoJournal),
        (Problem::Recovering, Symptom::Suspended),
    ] {
        verdict.blame(problem, evidence.select(|witness| witness.has(symptom)));
    }
    verdict.blame(Problem::Awaited, evidence.reports().flat_map(|report| report.awaited.iter()).collect());
    verdict.blame(Problem::LogFilling, evidence.select(|witness| witness.status.log_used_permille >= LOG_USED_NOTICE));
}

/// Notes whether an engine leads, and whether another engine could take over. Only shard 0 reports engines.
fn assess_engines(evidence: &ShardEvidence<'_>, verdict: &mut Verdict) {
    verdict.blame(Problem::EngineDiverged, evidence.reports().flat_map(|report| report.diverged.iter()).collect());
    verdict.blame(Problem::EngineRefused, evidence.select(|witness| witness.has(Symptom::EngineRefused)));
    verdict.blame(Problem::TablesDiffer, evidence.select(|witness| witness.has(Symptom::TablesDiffer)));
    verdict.blame(Problem::DigestFailed, evidence.select(|witness| witness.has(Symptom::DigestFails)));
    verdict.blame(Problem::CheckpointIncomplete, evidence.select(|witness| witness.has(Symptom::LoadDiffers)));
    verdict.blame(Problem::CheckpointOnTrial, evidence.select(|witness| witness.has(Symptom::TriesCheckpoint)));
    let is_current = |witness: &Witness| {
        let engines = witness.report.engines;
        engines.ready.contains(witness.node) || engines.leading.contains(witness.node)
    };
    verdict.blame(Problem::Outrun, evidence.select(|witness| witness.has(Symptom::Outrun) && !is_current(witness)));
    verdict.blame(Problem::ShardTaken, evidence.select(|witness| witness.has(Symptom::ShardTaken)));
    verdict.blame(Problem::EngineHalted, evidence.select(|witness| witness.has(Symptom::EngineHalted)));
    let needs_engine = |witness: &&Witness| witness.has(Symptom::HasTakeover) || witness.has(Symptom::AwaitsTakeover);
    let Some(witness) = evidence.best_witness().filter(needs_engine) else { return };
    let Some(leader) = witness.status.leader else { return };
    let report = witness.report;
    let engines = report.engines;
    let is_leading = engines.leading.contains(leader);
    verdict.note(Problem::NoEngine, !is_leading);
    verdict.note(Problem::EngineSaving, is_leading && engines.saving.contains(leader));
    verdict.blame(Problem::EngineLags, evidence.select(|witness| witness.has(Symptom::EngineCrawls)));
    verdict.blame(Problem::EngineThrottled, evidence.select(|witness| witness.has(Symptom::EngineBrakes)));
    verdict.blame(Problem::EngineSlow, report.slow_engines);
    // A follower does not see the engines of the nodes that it has no link to.
    let spare = engines.eligible.intersection(report.voters).without(leader);
    verdict.note(Problem::NoSpareEngine, is_leading && witness.leads() && report.voters.len() > 1 && spare.is_empty());
}

/// Notes the problems that the witnesses' Kafka gateways observe.
fn assess_gateways(evidence: &ShardEvidence<'_>, verdict: &mut Verdict) {
    let catalog_permille = evidence.reports().map(|report| report.gateway.catalog_permille).max().unwrap_or(0);
    verdict.note(Problem::KafkaCatalogFull, catalog_permille >= CATALOG_USED_FULL);
    verdict.note(Problem::KafkaCatalogFilling, (CATALOG_USED_NOTICE..CATALOG_USED_FULL).contains(&catalog_permille));
    for witness in evidence.witnesses {
        let HealthReport { gateway, members, connected, .. } = witness.report;
        let is_filling = witness.status.log_used_permille >= LOG_USED_NOTICE;
        verdict.note(Problem::KafkaShareFull, gateway.has_full_share());
        verdict.note(Problem::KafkaRetention, gateway.has_unbounded_retention() && is_filling);
        for (problem, peers) in
            [(Problem::KafkaShardsDiffer, gateway.other_shards), (Problem::KafkaSettingsDiffer, gateway.other_settings)]
        {
            // A node that differs from all of several peers is the one to change.
            let is_own = peers.len() > 1 && peers == members.intersection(connected);
            // So is a node that reserves too few shards for the topics.
            let is_own = is_own || peers.contains(witness.node);
            verdict.blame(problem, if is_own { only(witness.node) } else { peers });
        }
    }
}

/// Notes the witnesses whose own log says that they do not count. A leader's log would be more recent.
fn assess_self_reports(evidence: &ShardEvidence<'_>, verdict: &mut Verdict) {
    verdict.blame(Problem::Behind, evidence.behind_by_own_report());
    let waiting = evidence.awaiting_cluster();
    let outsiders = evidence.select(|it| !it.report.members.contains(it.node)).difference(waiting);
    // A node without a log knows no members, but its peers know its former directory.
    let replaced = outsiders.intersection(evidence.reports().flat_map(|report| report.strangers.iter()).collect());
    let strangers = evidence.select(|it| it.report.strangers.contains(it.node));
    verdict.blame(Problem::NoMember, outsiders.difference(replaced));
    verdict.blame(Problem::OtherDirectory, strangers.union(replaced));
}

/// Notes missing links, preferred links and lifelines between members, unless a problem of either end explains that.
fn assess_links(evidence: &ShardEvidence<'_>, verdict: &mut Verdict) {
    let explained = [
        Problem::Unreachable,
        Problem::SecondFounding,
        Problem::EarlierRelease,
        Problem::Rejected,
        Problem::OtherDirectory,
        Problem::NoMember,
        Problem::Empty,
        Problem::Unheard,
    ];
    let explained = verdict.blamed_for(explained);
    for witness in evidence.witnesses.iter().filter(|witness| !explained.contains(witness.node)) {
        let report = witness.report;
        let others = report.members.difference(only(witness.node));
        verdict.blame(Problem::Unlinked, others.difference(report.connected).difference(explained));
        let linked = others.intersection(report.connected).difference(explained);
        if !report.without_lifeline.intersection(linked).is_empty() {
            verdict.blame(Problem::NoLifeline, only(witness.node));
        }
        // If the preferred link fails with every peer, the cause most likely lies at this node.
        let fallback = report.fallback.difference(explained);
        let is_own = !fallback.is_empty() && fallback == linked;
        verdict.blame(Problem::FallbackLink, if is_own { only(witness.node) } else { fallback });
    }
}

/// Judges the members, the commits and the margin of a shard whose leader has answered.
fn assess_leader(evidence: &ShardEvidence<'_>, leader: &Witness, verdict: &mut Verdict) {
    let report = leader.report;
    let lagging = assess_followers(evidence, leader, &report, verdict);
    verdict.note(Problem::Changing, report.has(Symptom::Changing));
    verdict.blame(Problem::ReclaimDiffers, report.other_reclaim);
    verdict.note(Problem::MachineFull, report.has(Symptom::MachineFull));
    verdict.set_members(report.voters, report.members);

    let frozen = verdict.blamed_for([Problem::DiskStalled, Problem::EntriesLost]);
    let writing = report.heard.union(only(leader.node)).difference(frozen);
    let full = verdict.blamed_for([Problem::LogFull]);
    if spare_voters(&report, writing).is_none() {
        verdict.note(Problem::NoMajority, true);
    } else if report.has(Symptom::NoSoundLog) {
        verdict.note(Problem::NoSoundLog, true);
    } else if full.contains(leader.node) && !has_successor_with_room(&report, leader.node, full) {
        verdict.note(Problem::NoRoom, true);
    } else if report.has(Symptom::CommitStalled) {
        verdict.note(Problem::CommitStalled, true);
    } else {
        let sound = writing.difference(lagging.union(full));
        let spare = spare_voters(&report, sound).filter(|_| evidence.can_elect_successor(leader, &report, sound));
        let spare = spare.unwrap_or(0);
        verdict.set_spare(spare);
        // A cluster of one node is as its operator wants it. It is never well, and needs no attention either.
        verdict.note(Problem::NoSpare, spare == 0 && evidence.nodes.len() > 1);
    }
}

/// Notes the most specific problem of each follower. Returns the followers that have one.
fn assess_followers(
    evidence: &ShardEvidence<'_>,
    leader: &Witness,
    report: &HealthReport,
    verdict: &mut Verdict,
) -> NodeSet {
    let followers = report.members.difference(only(leader.node));
    let unheard = followers.difference(report.heard);
    let mut blamed = NodeSet::default();
    for (problem, nodes) in [
        (Problem::EarlierRelease, evidence.below_level()),
        (Problem::SecondFounding, verdict.blamed_for([Problem::SecondFounding])),
        (Problem::Rejected, report.rejected),
        (Problem::OtherDirectory, report.strangers),
        (Problem::NoMember, evidence.select(|witness| !report.members.contains(witness.node))),
        (Problem::Recovering, verdict.blamed_for([Problem::Recovering])),
        (Problem::Empty, evidence.empty()),
        (Problem::Unheard, unheard.difference(evidence.silent)),
        (
            Problem::StandingDown,
            report.stalled.intersection(report.heard).difference(verdict.blamed_for([Problem::DiskStalled])),
        ),
        (
            Problem::Behind,
            followers.intersection(report.behind.union(evidence.behind_by_own_report())).difference(unheard),
        ),
    ] {
        verdict.blame(problem, nodes.difference(blamed));
        blamed = blamed.union(nodes);
    }
    verdict.blame(Problem::OutOfReach, evidence.silent.intersection(report.heard));
    blamed
}

/// Returns how many voters among `nodes` exceed a majority, or `None` if they are no majority.
fn spare_voters(report: &HealthReport, nodes: NodeSet) -> Option<usize> {
    let sets = [report.voters, report.outgoing].into_iter().filter(|voters| !voters.is_empty());
    sets.map(|voters| voters.intersection(nodes).len().checked_sub(voters.majority())).min().flatten()
}

fn only(node: NodeId) -> NodeSet {
    NodeSet::from_iter([node])
}

impl Witness {
    fn leads(&self) -> bool {
        self.status.role == Role::Leader && self.status.leader == Some(self.node)
    }

    fn has(&self, symptom: Symptom) -> bool {
        self.report.has(symptom)
    }
}

impl ShardEvidence<'_> {
    fn select(&self, is_selected: impl Fn(&Witness) -> bool) -> NodeSet {
        self.witnesses.iter().filter(|witness| is_selected(witness)).map(|witness| witness.node).collect()
    }

    /// Returns the witnesses that run the last release, if the cluster has left the level of that release.
    fn below_level(&self) -> NodeSet {
        let has_risen = self.reports().any(|report| ClusterLevel::from_number(report.level) == ClusterLevel::Own);
        self.select(|witness| has_risen && witness.report.level == 0)
    }

    fn awaiting_cluster(&self) -> NodeSet {
        self.select(|witness| witness.has(Symptom::AwaitsCluster))
    }

    fn behind_by_own_report(&self) -> NodeSet {
        self.select(|witness| witness.report.behind.contains(witness.node))
    }

    /// Returns the witnesses without any entry, if entries are committed.
    fn empty(&self) -> NodeSet {
        self.select(|witness| self.committed_before > Index::ZERO && witness.status.last.index == Index::ZERO)
    }

    fn reports(&self) -> impl Iterator<Item = &HealthReport> {
        self.witnesses.iter().map(|witness| &witness.report)
    }

    /// Returns the leader of the highest term, or else a node that follows it.
    fn best_witness(&self) -> Option<&Witness> {
        let credible = self.witnesses.iter().filter(|witness| witness.leads() || self.follows_live_leader(witness));
        credible.max_by_key(|witness| (witness.status.term, witness.leads()))
    }

    /// Returns whether a node names a leader, and nothing contradicts that.
    fn follows_live_leader(&self, follower: &Witness) -> bool {
        let Some(leader) = follower.status.leader else { return false };
        let denies = |it: &Witness| it.node == leader && it.status.term >= follower.status.term && !it.leads();
        !self.witnesses.iter().any(denies)
    }

    /// Returns whether the nodes that nothing is known about could have a leader of their own.
    fn may_have_unseen_majority(&self) -> bool {
        let newest = self.witnesses.iter().max_by_key(|witness| witness.status.last);
        let named = newest.map(|witness| witness.report.voters);
        let voters = named.filter(|voters| !voters.is_empty()).unwrap_or(self.nodes);
        voters.difference(self.select(|_| true)).difference(self.down).len() >= voters.majority()
    }

    /// Returns whether one of the `sound` voters has links to a majority without the leader, as far as that is known.
    fn can_elect_successor(&self, leader: &Witness, report: &HealthReport, sound: NodeSet) -> bool {
        let remaining = sound.difference(only(leader.node));
        remaining.intersection(report.voters).iter().any(|candidate| {
            let witness = self.witnesses.iter().find(|witness| witness.node == candidate);
            let links = witness.map_or(remaining, |witness| witness.report.connected);
            spare_voters(report, remaining.intersection(links).union(only(candidate))).is_some()
        })
    }
}
