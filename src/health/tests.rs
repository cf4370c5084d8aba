//! Verdicts on a shard of three nodes, of which node 2 leads.
#![allow(clippy::unwrap_used)]

use alloc::vec::Vec;

use super::*;
use crate::types::EntryId;

const LEADER: usize = 1;

fn set(nodes: &[u32]) -> NodeSet {
    nodes.iter().copied().map(NodeId).collect()
}

/// A sound follower of node 2.
pub(crate) fn follower(node: u32) -> Witness {
    let (all, node) = (set(&[1, 2, 3]), NodeId(node));
    let status = ShardStatus { role: Role::Follower, leader: Some(NodeId(2)), ..ShardStatus::of_leader(4, 100) };
    let report =
        HealthReport { voters: all, members: all, connected: all.difference(only(node)), ..HealthReport::default() };
    Witness { node, status, report }
}

/// The answers of a cluster, which a test makes worse.
struct Scene {
    witnesses: Vec<Witness>,
    evidence: ShardEvidence<'static>,
}

impl Scene {
    fn well() -> Scene {
        let evidence =
            ShardEvidence { nodes: set(&[1, 2, 3]), committed_before: Index(100), ..ShardEvidence::default() };
        let mut scene = Scene { witnesses: [1, 2, 3].map(follower).into(), evidence };
        scene.witnesses[LEADER].status.role = Role::Leader;
        scene.report(2).heard = set(&[1, 3]);
        scene
    }

    fn witness(&mut self, node: u32) -> &mut Witness {
        self.witnesses.iter_mut().find(|witness| witness.node.0 == node).unwrap()
    }

    fn report(&mut self, node: u32) -> &mut HealthReport {
        &mut self.witness(node).report
    }

    fn silence(&mut self, nodes: &[u32]) {
        self.evidence.silent = set(nodes);
        self.witnesses.retain(|witness| !nodes.contains(&witness.node.0));
    }

    fn verdict(&self) -> Verdict {
        assess(&ShardEvidence { witnesses: &self.witnesses, ..self.evidence })
    }

    #[track_caller]
    fn expect(&self, expected: &[(Problem, &[u32])]) {
        let found: Vec<_> =
            self.verdict().problems().map(|(problem, occurrence)| (problem, occurrence.nodes)).collect();
        assert_eq!(found, expected.iter().map(|(problem, nodes)| (*problem, set(nodes))).collect::<Vec<_>>());
    }
}

#[test]
fn three_sound_voters_are_well() {
    let verdict = Scene::well().verdict();
    assert!(verdict.is_well() && verdict.commits(), "{verdict:?}");
    assert_eq!(verdict.spare_voters(), Some(1));
}

#[test]
fn node_of_the_last_release_is_named_once_the_level_has_risen() {
    let mut scene = Scene::well();
    scene.report(1).level = ClusterLevel::Last as u64;
    scene.report(2).level = ClusterLevel::Last as u64;
    scene.expect(&[]);

    scene.report(2).level = ClusterLevel::Own as u64;
    scene.report(2).heard = set(&[1]);
    for (node, connected) in [(1, set(&[2])), (2, set(&[1])), (3, set(&[]))] {
        scene.report(node).connected = connected;
    }
    scene.expect(&[(Problem::EarlierRelease, &[3]), (Problem::NoSpare, &[])]);
    scene.witness(3).status.last = EntryId::default();
    scene.expect(&[(Problem::EarlierRelease, &[3]), (Problem::NoSpare, &[])]);
}

#[test]
fn voter_that_answers_but_does_not_count_leaves_no_spare() {
    type Change = fn(&mut Scene);
    let unheard: &[(Problem, Change)] = &[
        (Problem::Rejected, |scene| scene.report(2).rejected = set(&[3])),
        (Problem::OtherDirectory, |scene| scene.report(2).strangers = set(&[3])),
        (Problem::Empty, |scene| scene.witness(3).status.last = EntryId::default()),
        (Problem::Unheard, |_| ()),
    ];
    let heard: &[(Problem, Change)] = &[
        (Problem::Behind, |scene| scene.report(2).behind = set(&[3])),
        (Problem::StandingDown, |scene| scene.report(2).stalled = set(&[3])),
        (Problem::DiskStalled, |scene| scene.report(3).note(Symptom::DiskStalled, true)),
        (Problem::LogFull, |scene| scene.report(3).note(Symptom::LogFull, true)),
        (Problem::EntriesLost, |scene| scene.report(3).note(Symptom::EntriesLost, true)),
    ];
    for (changes, heard) in [(unheard, set(&[1])), (heard, set(&[1, 3]))] {
        for &(problem, change) in changes {
            let mut scene = Scene::well();
            scene.report(2).heard = heard;
            change(&mut scene);
            scene.expect(&[(problem, &[3]), (Problem::NoSpare, &[])]);
            assert!(scene.verdict().commits(), "{problem:?}");
        }
    }
}

#[test]
fn unused_preferred_link_is_blamed_on_the_node_that_lacks_it() {
    let mut scene = Scene::well();
    scene.report(2).note_fallback("rdma", set(&[1]));
    scene.expect(&[(Problem::FallbackLink, &[1])]);
    scene.report(3).note_fallback("rdma", set(&[1]));
    scene.report(1).note_fallback("rdma", set(&[2, 3]));
    scene.expect(&[(Problem::FallbackLink, &[1])]);
    assert!(scene.verdict().commits() && !scene.verdict().is_well());
}

#[test]
fn node_with_a_hole_names_the_node_that_it_awaits() {
    let mut scene = Scene::well();
    scene.report(2).heard = set(&[3]);
    scene.witness(1).status.last = EntryId::default();
    scene.report(1).note(Symptom::Suspended, true);
    scene.report(1).awaited = set(&[4]);
    scene.expect(&[(Problem::Recovering, &[1]), (Problem::Awaited, &[4]), (Problem::NoSpare, &[])]);
}

#[test]
fn lost_entries_are_blamed_only_without_a_leader() {
    let mut scene = Scene::well();
    scene.report(1).note(Symptom::LacksEntries, true);
    scene.expect(&[]);
    for witness in &mut scene.witnesses {
        witness.status.role = Role::Follower;
        witness.status.leader = None;
    }
    scene.expect(&[(Problem::NoLeader, &[]), (Problem::LacksEntries, &[1])]);
}

#[test]
fn damage_and_lack_of_space_are_warnings() {
    for (symptom, problem) in [
        (Symptom::LogDamaged, Problem::LogDamaged),
        (Symptom::CheckpointDamaged, Problem::CheckpointDamaged),
        (Symptom::NoSpace, Problem::NoSpace),
        (Symptom::LogWorn, Problem::LogWorn),
        (Symptom::NoJournal, Problem::NoJournal),
    ] {
        let mut scene = Scene::well();
        scene.report(1).note(symptom, true);
        scene.expect(&[(problem, &[1])]);
        assert_eq!(scene.verdict().worst_effect(), Some(Effect::Warning));
    }
}

#[test]
fn removed_node_is_named_and_two_voters_have_no_spare() {
    let mut scene = Scene::well();
    for node in [1, 2] {
        (scene.report(node).voters, scene.report(node).members) = (set(&[1, 2]), set(&[1, 2]));
    }
    scene.expect(&[(Problem::NoMember, &[3]), (Problem::NoSpare, &[])]);
}

#[test]
fn single_node_is_not_well_and_has_no_problem() {
    let mut scene = Scene::well();
    scene.witnesses.retain(Witness::leads);
    scene.evidence.nodes = set(&[2]);
    *scene.report(2) = HealthReport { voters: set(&[2]), members: set(&[2]), ..HealthReport::default() };
    scene.expect(&[]);
    assert!(!scene.verdict().is_well());
}

#[test]
fn followers_without_a_link_could_not_replace_the_leader() {
    let mut scene = Scene::well();
    scene.report(1).connected = set(&[2]);
    scene.report(3).connected = set(&[2]);
    scene.expect(&[(Problem::Unlinked, &[1, 3]), (Problem::NoSpare, &[])]);
}

#[test]
fn full_leader_stops_commits_unless_a_voter_with_room_can_take_over() {
    let mut scene = Scene::well();
    scene.report(2).note(Symptom::LogFull, true);
    scene.report(2).unfit = set(&[1]);
    scene.expect(&[(Problem::LogFull, &[2]), (Problem::NoSpare, &[])]);
    scene.report(3).note(Symptom::LogFull, true);
    scene.expect(&[(Problem::NoRoom, &[]), (Problem::LogFull, &[2, 3])]);
    assert!(!scene.verdict().commits());
}

#[test]
fn leader_that_commits_nothing_is_an_outage() {
    let mut scene = Scene::well();
    scene.report(2).note(Symptom::CommitStalled, true);
    scene.expect(&[(Problem::CommitStalled, &[])]);
    scene.report(2).heard = NodeSet::default();
    scene.expect(&[(Problem::NoMajority, &[]), (Problem::Unheard, &[1, 3])]);
}

#[test]
fn change_needs_a_majority_of_both_sets_of_voters() {
    let mut scene = Scene::well();
    scene.witnesses.retain(Witness::leads);
    let report = scene.report(2);
    (report.outgoing, report.members) = (set(&[2, 4, 5]), set(&[1, 2, 3, 4, 5]));
    report.note(Symptom::Changing, true);
    scene.expect(&[(Problem::NoMajority, &[]), (Problem::Unheard, &[4, 5]), (Problem::Changing, &[])]);
}

#[test]
fn shards_with_different_members_are_an_unfinished_change() {
    let mut other = Scene::well();
    other.evidence.shard = ShardId(5);
    assert!(Scene::well().verdict().merge(other.verdict()).is_well());
    other.witnesses.retain(Witness::leads);
    let report = other.report(2);
    (report.members, report.heard, report.connected) = (set(&[1, 2, 3, 4]), set(&[1, 3, 4]), set(&[1, 3, 4]));
    let merged = Scene::well().verdict().merge(other.verdict());
    let occurrence = Occurrence { nodes: NodeSet::default(), shards: 1, first_shard: ShardId(5) };
    assert_eq!(merged.problems().collect::<Vec<_>>(), [(Problem::Changing, occurrence)]);
}

#[test]
fn nodes_that_only_the_caller_cannot_reach_are_no_outage() {
    let mut scene = Scene::well();
    scene.silence(&[1, 3]);
    scene.evidence.down = set(&[1, 3]);
    scene.expect(&[(Problem::Unreachable, &[1, 3]), (Problem::OutOfReach, &[1, 3])]);
    for silent in [[1, 3], [2, 3]] {
        let mut scene = Scene::well();
        scene.silence(&silent);
        assert!(scene.verdict().commits() && !scene.verdict().is_well(), "{silent:?}");
    }
}

#[test]
fn outage_is_claimed_only_if_the_silent_nodes_cannot_have_a_leader() {
    let mut scene = Scene::well();
    scene.silence(&[2, 3]);
    scene.witness(1).status.leader = None;
    scene.expect(&[(Problem::NoLeaderReached, &[]), (Problem::Unreachable, &[2, 3])]);
    assert!(!scene.verdict().commits());
    scene.evidence.down = set(&[3]);
    scene.expect(&[(Problem::NoLeader, &[]), (Problem::Unreachable, &[2, 3])]);
}

#[test]
fn empty_node_is_named_without_a_leader_and_its_lost_links_blame_no_other() {
    let mut scene = Scene::well();
    scene.silence(&[2]);
    (scene.witness(1).status.leader, scene.witness(3).status.leader) = (None, None);
    scene.witness(3).status.last = EntryId::default();
    scene.report(3).connected = NodeSet::default();
    scene.expect(&[(Problem::NoLeader, &[]), (Problem::Unreachable, &[2]), (Problem::Empty, &[3])]);
}

#[test]
fn leader_that_has_stepped_down_contradicts_its_followers() {
    let mut scene = Scene::well();
    (scene.witness(2).status.role, scene.witness(2).status.leader) = (Role::Follower, None);
    scene.expect(&[(Problem::NoLeader, &[])]);
}

#[test]
fn two_foundings_never_count_as_serving() {
    let mut scene = Scene::well();
    scene.evidence.foreign = set(&[3]);
    assert!(!scene.verdict().commits());
}

#[test]
fn engines_are_judged_only_in_a_cluster_for_a_takeover() {
    let mut scene = Scene::well();
    scene.expect(&[]);
    scene.report(2).note(Symptom::AwaitsTakeover, true);
    scene.expect(&[(Problem::NoEngine, &[])]);
    let mut scene = Scene::well();
    scene.report(2).note(Symptom::HasTakeover, true);
    scene.report(2).engines.leading = set(&[3]);
    scene.expect(&[(Problem::NoEngine, &[])]);
    scene.report(2).engines.leading = set(&[2]);
    scene.report(2).engines.eligible = set(&[2]);
    scene.expect(&[(Problem::NoSpareEngine, &[])]);
    scene.report(2).engines.eligible = set(&[2, 3]);
    scene.expect(&[]);
}

#[test]
fn node_is_outrun_only_until_its_engine_has_caught_up() {
    let mut scene = Scene::well();
    scene.report(3).note(Symptom::Outrun, true);
    scene.expect(&[(Problem::Outrun, &[3])]);
    scene.report(3).engines.ready = set(&[3]);
    scene.expect(&[]);
}

#[test]
fn node_whose_kafka_settings_differ_is_named() {
    let mut scene = Scene::well();
    scene.report(1).gateway.other_shards = set(&[3]);
    scene.report(3).gateway.other_shards = set(&[1, 2]);
    scene.report(3).gateway.other_settings = set(&[2]);
    scene.expect(&[(Problem::KafkaShardsDiffer, &[3]), (Problem::KafkaSettingsDiffer, &[2])]);
    assert!(scene.verdict().commits() && !scene.verdict().is_well());
}

#[test]
fn kafka_catalog_and_retention_are_reported_as_they_fill() {
    let mut scene = Scene::well();
    scene.report(1).gateway.retention_ms = 1;
    scene.report(2).gateway.catalog_permille = 749;
    scene.expect(&[]);
    scene.report(2).gateway.catalog_permille = 750;
    scene.expect(&[(Problem::KafkaCatalogFilling, &[])]);
    scene.report(3).gateway.catalog_permille = 999;
    scene.witness(1).status.log_used_permille = 500;
    scene.expect(&[(Problem::LogFilling, &[1]), (Problem::KafkaCatalogFull, &[]), (Problem::KafkaRetention, &[])]);
    scene.report(1).gateway.share = crate::wire::client::GatewayReport::IN_SHARE;
    scene.expect(&[(Problem::LogFilling, &[1]), (Problem::KafkaCatalogFull, &[])]);
}

#[test]
fn only_current_voters_with_room_are_successors() {
    fn after(change: impl FnOnce(&mut Scene)) -> NodeSet {
        let mut scene = Scene::well();
        change(&mut scene);
        successors(&ShardEvidence { witnesses: &scene.witnesses, ..scene.evidence }, &scene.verdict())
    }
    fn fill(scene: &mut Scene, nodes: &[u32]) {
        for node in nodes {
            scene.report(*node).note(Symptom::LogFull, true);
        }
    }
    assert_eq!(after(|_| {}), set(&[1, 3]));
    assert_eq!(after(|scene| scene.report(2).behind = set(&[3])), set(&[1]));
    assert_eq!(after(|scene| scene.report(2).stalled = set(&[3])), set(&[1]));
    assert_eq!(after(|scene| scene.report(2).heard = set(&[1])), set(&[1]));
    assert_eq!(after(|scene| scene.report(2).voters = set(&[1, 2])), set(&[1]));
    assert_eq!(after(|scene| scene.silence(&[3])), set(&[1]));
    assert_eq!(after(|scene| fill(scene, &[1, 3])), set(&[]));
    assert_eq!(after(|scene| fill(scene, &[1, 2, 3])), set(&[1, 3]));
}

#[test]
fn missing_lifeline_is_a_warning_unless_the_peer_is_gone() {
    let mut scene = Scene::well();
    scene.report(1).without_lifeline = set(&[3]);
    scene.expect(&[(Problem::NoLifeline, &[1])]);
    scene.report(1).connected = set(&[2]);
    assert!(scene.verdict().blamed_for([Problem::NoLifeline]).is_empty());
}

#[test]
fn voter_of_another_shard_gets_no_advice_to_stop() {
    let mut changed = Scene::well();
    changed.report(2).voters = set(&[1, 2]);
    changed.report(2).members = set(&[1, 2]);
    assert_eq!(changed.verdict().merge(changed.verdict()).blamed_for([Problem::NoMember]), set(&[3]));
    let both = changed.verdict().merge(Scene::well().verdict());
    assert!(both.problems().all(|(problem, _)| problem != Problem::NoMember));
}
