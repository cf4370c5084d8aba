#![allow(clippy::unwrap_used)]

use super::environment::{SimEvent, TemporaryFault};
use super::plan::{DiskPlan, Plan, graphs_of_three};
use super::simulator::Simulator;
use super::{Bounds, Run, RunOptions, explore, fuzz, run, shrink};
use crate::types::{Index, ShardId};

fn clean(seed: u64, bounds: &Bounds) -> Run {
    let run = run(seed, bounds, RunOptions::default());
    assert_eq!(run.violation, None, "seed {seed} with {bounds:?}\n{}", run.trace.join("\n"));
    run
}

#[test]
fn same_seed_gives_same_run() {
    for seed in [3, 14, 15] {
        let (first, second) = (clean(seed, &Bounds::default()), clean(seed, &Bounds::default()));
        assert_eq!((first.hash, first.counts, first.simulated_ns), (second.hash, second.counts, second.simulated_ns));
        assert_ne!(first.hash, clean(seed + 100, &Bounds::default()).hash);
    }
}

/// An operator releases the founding's entries before a store begins, and a node loses and repairs one of them.
#[test]
fn store_opens_after_a_release_of_no_records() {
    assert!(clean(276_539_550_131_559, &Bounds::default()).counts.repairs > 0);
}

/// A node without a journal loses a vote, and the candidate's disk is replaced before any other node hears of the term.
#[test]
fn vote_for_a_replaced_candidate_may_be_given_again() {
    assert!(clean(212_002_229_016_786, &Bounds::default()).counts.lost_votes > 0);
}

/// This run tries to damage the batch with the bases on all three nodes, twice in a sector that holds no base.
#[test]
fn last_copy_of_a_base_keeps_its_whole_batch() {
    let plan = Plan::draw(190_234_821_485_399, &Bounds::default());
    assert!(plan.age.is_old() && plan.loses_sectors);
    assert!(clean(plan.seed, &Bounds::default()).counts.lost_ranges > 0);
}

/// The leader's tables go wrong in this run before it has learned a digest of the other engines, which have restarted.
#[test]
fn checkpoint_waits_for_the_first_digests_of_restarted_engines() {
    let plan = Plan::draw(65_091_757_247_096, &Bounds::default());
    assert!(plan.engine && plan.needs_checkpoints());
    assert!(clean(plan.seed, &Bounds::default()).counts.crashes > 0);
}

/// A misplaced sector of this run dirties only the padding of a batch within a hole.
#[test]
fn log_is_whole_with_correctable_damage_in_a_hole() {
    let plan = Plan::draw(63_748_119_775_286, &Bounds::default());
    assert!(plan.loses_sectors && clean(plan.seed, &Bounds::default()).counts.lost_ranges > 0);
}

/// The last entry that a node of this run has written is superseded, and a vote follows it.
#[test]
fn damaged_header_outside_a_hole_is_reported() {
    assert!(clean(274_390_226_295_715, &Bounds::default()).counts.crashes > 0);
}

/// A learner of this run needs a checkpoint from an engine that makes marks, and its own checkpoint is reported again
/// and again meanwhile.
#[test]
fn request_for_a_checkpoint_outlasts_reports_of_an_older_checkpoint() {
    assert!(clean(55_827_523_985_264, &Bounds::default()).counts.fetched > 0);
}

/// The leader's disk hangs in this run while the logs of its followers are full.
#[test]
fn hung_leader_yields_to_a_follower_with_a_full_log() {
    let plan = Plan::draw(5_444_232_913_893, &Bounds::default());
    assert!(plan.has_takeover() && clean(plan.seed, &Bounds::default()).counts.checkpoints > 0);
}

/// The leader's node has no room for checkpoints in this run. Its engine must not slow down and so keep the lead.
#[test]
fn leader_without_room_for_checkpoints_fills_its_log_and_yields() {
    let plan = Plan::draw(189_387_849_689_264, &Bounds::default());
    assert!(plan.has_lanes() && clean(plan.seed, &Bounds::default()).counts.epochs > 0);
}

/// An engine of this run is to refuse an origin that needs no load. Later it gets wrong tables and a resync.
#[test]
fn injected_refusal_ends_with_its_load() {
    let plan = Plan::draw(27_527_464_201_113, &Bounds::default());
    assert!(plan.engine && plan.needs_checkpoints());
    assert!(clean(plan.seed, &Bounds::default()).counts.checkpoints > 0);
}

/// The only node that a majority can elect has a grown timeout, and yields to a node that reaches no majority.
#[test]
fn majority_elects_a_node_that_has_yielded_in_vain() {
    let plan = Plan::draw(196_050_726_867_880, &Bounds::default());
    assert_eq!(plan.voters, 4);
    assert!(clean(plan.seed, &Bounds::default()).counts.elections > 0);
}

/// All nodes are in doubt, and wait for one that has no charter and needs the base of a peer.
#[test]
fn node_without_a_charter_takes_a_base_while_no_node_leads() {
    let plan = Plan::draw(29_835_749_997_574, &Bounds::default());
    assert!(plan.engine && !plan.needs_checkpoints() && plan.loses_sectors);
    assert!(clean(plan.seed, &Bounds::default()).counts.lost_ranges > 0);
}

/// The longest sound log begins with the last part of a record, which no client has read.
#[test]
fn audit_finds_the_later_parts_of_a_dropped_record() {
    assert!(clean(261_993_447_895_585, &Bounds::default()).counts.drops > 0);
}

#[test]
fn output_options_do_not_change_a_run() {
    let quiet = run(7, &Bounds::default(), RunOptions::default());
    let recorded = run(7, &Bounds::default(), RunOptions { history: true, ..RunOptions::default() });
    assert_eq!(quiet.hash, recorded.hash);
    let writes = recorded.history.iter().filter(|line| line.contains(r#""op":"write""#)).count();
    assert!(writes > 50, "{writes} writes");
    assert!(recorded.history.iter().all(|line| line.starts_with(r#"{"client":"#) && line.ends_with('}')));
}

#[test]
fn every_connected_majority_of_three_nodes_serves() {
    let graphs: Vec<u64> = graphs_of_three().collect();
    assert_eq!(graphs.len(), 64);
    for graph in graphs {
        let bounds = Bounds { graph: Some(graph), nodes: Some(3), horizon_ns: Some(1), ..Bounds::default() };
        let run = clean(graph, &bounds);
        assert!(run.counts.commits > 0, "graph {graph:09b}");
    }
}

#[test]
fn some_seeds_pass_with_enough_activity() {
    let runs: Vec<Run> = (0..40).map(|seed| clean(seed, &Bounds::default())).collect();
    let sum = |of: fn(&Run) -> u64| runs.iter().map(of).sum::<u64>();
    assert!(sum(|run| run.counts.commits) > 5_000);
    assert!(sum(|run| run.counts.elections) > 200);
    assert!(sum(|run| run.counts.crashes) > 100);
    assert!(sum(|run| run.counts.index_reads) > 1_000);
    assert!(sum(|run| run.counts.lane_heartbeats) > 5_000);
    assert!(sum(|run| run.counts.datagrams) > 50_000);
    assert!(sum(|run| run.counts.repaired) > 20);
    assert!(sum(|run| run.counts.held_bytes) > 100_000);
    assert!(sum(|run| run.counts.spilled_bytes) > 0);
    assert!(sum(|run| run.counts.sessions) > 100);
    assert!(sum(|run| run.counts.replayed) > 1_000);
    assert!(sum(|run| run.counts.dead) > 20);
    assert!(sum(|run| run.counts.epochs) > 20);
    assert!(sum(|run| run.counts.deaths) > 20);
    assert!(sum(|run| run.counts.cuts) > 5);
}

/// Pauses one of three nodes for up to nine tenths of an election timeout. Returns when to call this again.
fn starve(simulator: &Simulator) -> u64 {
    let env = &mut *simulator.env.borrow_mut();
    let timeout_ns = env.plan.election_ns;
    let node = env.random.below(3) as usize;
    let until_ns = env.now_ns + env.random.below(timeout_ns * 9 / 10);
    if !std::mem::replace(&mut env.nodes[node].paused, true) {
        env.schedule(until_ns, SimEvent::Recover { node, what: TemporaryFault::Paused });
    }
    env.now_ns + env.random.below(timeout_ns / 2)
}

#[test]
fn paused_nodes_keep_their_leader_and_replace_a_dead_one() {
    let bounds = Bounds { nodes: Some(3), calm_network: true, disabled_faults: u32::MAX, ..Bounds::default() };
    for seed in 0..4 {
        let mut plan = Plan::draw(seed, &bounds);
        (plan.leader_fault_ppm, plan.leader_isolation_ppm, plan.disk.spike_ppm) = (0, 0, 0);
        // Only the default is calm: `raft.suspect_after_ms` asks to replace a leader after a short pause.
        plan.suspect_after_ns = None;
        // A leader whose log is full transfers its shards.
        plan.disk.segments_max = None;
        let timeout_ns = plan.election_ns;
        let mut simulator = Simulator::new(plan, false);
        // The node of an engine that fails transfers its shards.
        simulator.takeovers.mishap_ppm = 0;
        simulator.run_until(20 * timeout_ns, |_| false);
        for _ in 0..400 {
            let next_ns = starve(&simulator);
            simulator.run_until(next_ns, |_| false);
        }
        let elections = simulator.env.borrow().oracle.counts.elections;
        let shards = u64::from(simulator.plan.shards);
        assert!(elections <= 3 * shards, "seed {seed}: {elections} elections of {shards} shards");

        let leader = simulator.env.borrow().oracle.leader(ShardId(0)).unwrap();
        simulator.stop(leader, "killed", false);
        let until_ns = simulator.env.borrow().now_ns + 20 * timeout_ns;
        let replaced = simulator.run_until(until_ns, |simulator| {
            simulator.env.borrow().oracle.leader(ShardId(0)).is_some_and(|next| next != leader)
        });
        let violation = simulator.env.borrow().oracle.violation.clone();
        assert!(replaced && violation.is_none(), "seed {seed}: {violation:?}");
    }
}

/// Runs until entries have committed. Returns the leader of shard 0.
fn run_until_committed(simulator: &mut Simulator) -> usize {
    let until_ns = 100 * simulator.plan.election_ns;
    let first = simulator.plan.age.last.index;
    let has_begun = |simulator: &mut Simulator| {
        let oracle = &simulator.env.borrow().oracle;
        oracle.leader(ShardId(0)).is_some() && oracle.committed_index(ShardId(0)) > Index(first.0 + 20)
    };
    assert!(
        simulator.run_until(until_ns, has_begun),
        "seed {}: {:#?}",
        simulator.plan.seed,
        simulator.describe_nodes()
    );
    simulator.env.borrow().oracle.leader(ShardId(0)).unwrap()
}

#[test]
fn other_nodes_lead_and_commit_while_the_disk_of_the_leader_hangs() {
    for seed in 0..30 {
        let bounds = Bounds { disabled_faults: !0, calm_network: true, ..Bounds::default() };
        let plan = Plan::draw(seed, &bounds);
        // A small log could fill up first.
        let disk = DiskPlan { segments_max: None, ..plan.disk.clone() };
        let plan = Plan { leader_isolation_ppm: 0, leader_fault_ppm: 0, disk, ..plan };
        let mut simulator = Simulator::new(plan, false);
        let leader = run_until_committed(&mut simulator);
        let (now_ns, before) = {
            let env = &mut *simulator.env.borrow_mut();
            env.nodes[leader].disk.hung_until_ns = env.now_ns + 1000 * env.plan.election_ns;
            (env.now_ns, env.oracle.committed_index(ShardId(0)))
        };
        let until_ns = now_ns + 60 * simulator.plan.election_ns;
        let goes_on = |simulator: &mut Simulator| {
            let oracle = &simulator.env.borrow().oracle;
            oracle.leader(ShardId(0)) != Some(leader) && oracle.committed_index(ShardId(0)) > Index(before.0 + 20)
        };
        let goes_on = simulator.run_until(until_ns, goes_on);
        let oracle = &simulator.env.borrow().oracle;
        assert_eq!(oracle.violation, None, "seed {seed}");
        let now = (oracle.leader(ShardId(0)), oracle.committed_index(ShardId(0)));
        assert!(goes_on, "seed {seed}: node {leader} led at {before:?}, {now:?}");
    }
}

#[test]
fn no_short_course_of_a_small_cluster_violates_an_invariant() {
    let explored = explore::explore(4).unwrap();
    assert!(explored.states > 5_000, "{explored:?}");
    assert!(explored.led > 0, "{explored:?}");
}

#[test]
fn no_short_course_of_a_change_of_voters_violates_an_invariant() {
    let explored = explore::explore_change(2).unwrap();
    assert!(explored.states > 2_000, "{explored:?}");
}

#[test]
fn no_short_course_with_dropped_entries_violates_an_invariant() {
    let explored = explore::explore_bases(4).unwrap();
    assert!(explored.states > 1_000, "{explored:?}");
}

#[test]
fn shrinking_keeps_only_what_the_failure_needs() {
    let needed = 1 << super::plan::Fault::Kill as u8;
    let fails =
        |bounds: &Bounds| bounds.disabled_faults & needed == 0 && bounds.horizon_ns.is_none_or(|most| most > 1_000_000);
    let best = shrink::shrink(1, &Bounds::default(), fails);
    assert_eq!(best.disabled_faults.count_ones() as usize, super::plan::FAULTS.len() - 1);
    assert_eq!((best.clients_max, best.calm_network), (Some(1), true));
    assert!(best.horizon_ns.unwrap() < 100_000_000);
    assert_eq!(shrink::from_word(&shrink::to_word(&best)), Some(best));
}

#[test]
fn fuzz_targets_never_panic() {
    let targets =
        [fuzz::Target::Wire, fuzz::Target::Log, fuzz::Target::Raft, fuzz::Target::Datagram, fuzz::Target::DatagramLink];
    for target in targets {
        let mut random = crate::types::random::Random::new(9);
        let mut fuzzer = fuzz::Fuzzer::new(target, Vec::new());
        let attempts = match target {
            fuzz::Target::Log => 200,
            fuzz::Target::DatagramLink => 1_000,
            _ => 20_000,
        };
        for _ in 0..attempts {
            let input = fuzzer.next(&mut random);
            fuzzer.attempt(&input);
        }
        assert!(fuzzer.accepted > 10, "{target:?} accepted {}", fuzzer.accepted);
    }
}
