//! One election and one leader, however the nodes are started, and even if a follower is unreachable for a while.

use std::time::{Duration, Instant};

use plimsoll::client::Client;
use plimsoll::local::{Cluster, ClusterOptions, slowness};
use plimsoll::node::Config;
use plimsoll::types::{NodeId, ShardId, Term};
use rustix::process::Signal;

use crate::ledger::Ledger;
use crate::proxy::Proxies;
use crate::support::{PATIENCE, wait_for_some};
use crate::{cluster, small};

/// On a busy machine a disk may finish no write for half a second. A leader transfers its leadership after an election
/// timeout without a write.
const ELECTION_TIMEOUT: Duration = Duration::from_millis(1500);

/// Three election timeouts. A follower's timer expires after two at the latest.
const QUIET: Duration = ELECTION_TIMEOUT.saturating_mul(3);

/// Returns the term and the leader, on which all nodes must agree.
fn agreed(cluster: &Cluster) -> (Term, NodeId) {
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let mut found = Vec::new();
    for id in cluster.ids() {
        let status = client.status(id, ShardId(0), PATIENCE).unwrap();
        found.push((status.term, status.leader.unwrap()));
    }
    assert!(found.windows(2).all(|pair| pair[0] == pair[1]), "the nodes do not agree: {found:?}");
    found[0]
}

/// A fixed pause: the test is that nothing happens.
fn quiet(duration: Duration) {
    std::thread::sleep(duration);
}

/// Checks that there was one election, with a term of at most 2, and that a quiet period changes nothing.
fn assert_one_election(cluster: &mut Cluster) {
    cluster.await_leaders().unwrap();
    let (term, leader) = agreed(cluster);
    assert!(term <= Term(2), "term {term}");
    quiet(QUIET);
    assert_eq!(agreed(cluster), (term, leader), "leader or term changed{}", cluster.all_log_tails());
    let mut client = Client::connect(cluster.client_options()).unwrap();
    for id in cluster.ids() {
        assert_eq!(client.status(id, ShardId(0), PATIENCE).unwrap().elections, 1, "node {id}");
    }
    let won = |id: NodeId| cluster.log(id).matches(" leads term ").count();
    assert_eq!(cluster.ids().into_iter().map(won).sum::<usize>(), 1, "more than one election");
}

/// Options of a cluster that must keep its leader.
fn undisturbed() -> ClusterOptions {
    let tune = |config: &mut Config| {
        config.raft.election_timeout_ms = ELECTION_TIMEOUT.as_millis() as u32 / slowness();
        config.raft.heartbeat_ms = 300 / slowness();
    };
    ClusterOptions { tune, ..small() }
}

#[test]
fn nodes_started_together_elect_once() {
    let mut cluster = cluster("at-once", &undisturbed());
    cluster.start_all().unwrap();
    assert_one_election(&mut cluster);
}

#[test]
fn nodes_started_two_seconds_apart_elect_once() {
    let mut cluster = cluster("apart", &undisturbed());
    cluster.start(NodeId(1)).unwrap();
    quiet(Duration::from_secs(2));
    let mut client = wait_for_some("node 1 accepts clients", || Client::connect(cluster.client_options()).ok());
    let alone = client.status(NodeId(1), ShardId(0), PATIENCE).unwrap();
    assert_eq!(alone.leader, None, "a founder shows no leader before its members have joined");
    cluster.start(NodeId(2)).unwrap();
    quiet(Duration::from_secs(2));
    cluster.start(NodeId(3)).unwrap();
    assert_one_election(&mut cluster);
}

#[test]
fn follower_that_was_cut_off_keeps_leader_and_term() {
    let mut cluster = cluster("cut", &undisturbed());
    let proxies = Proxies::between(&mut cluster);
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let before = agreed(&cluster);
    let follower = cluster.ids().into_iter().find(|&id| id != leader).unwrap();

    let mut ledger = Ledger::open(&cluster, 0);
    ledger.load_for(8, Duration::from_millis(300));
    proxies.cut(follower);
    let cut_at = Instant::now();
    ledger.load(8, |ledger| cut_at.elapsed() >= QUIET && ledger.acknowledged.len() > 100);
    proxies.heal(follower);
    ledger.await_outcomes();
    let ids = cluster.ids();
    // `check` reads the follower to the end, so it waits until the follower has caught up.
    ledger.check(&cluster, &ids);
    assert_eq!(agreed(&cluster), before, "leader or term changed{}", cluster.all_log_tails());
}

#[test]
fn follower_that_was_stopped_keeps_leader_and_term() {
    let mut cluster = cluster("stopped", &undisturbed());
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let before = agreed(&cluster);
    let follower = cluster.ids().into_iter().find(|&id| id != leader).unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    cluster.signal(follower, Signal::STOP).unwrap();
    let stopped_at = Instant::now();
    ledger.load(8, |_| stopped_at.elapsed() >= QUIET);
    cluster.signal(follower, Signal::CONT).unwrap();
    ledger.await_outcomes();
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
    assert_eq!(agreed(&cluster), before, "leader or term changed{}", cluster.all_log_tails());
}

/// A hypervisor may pause a machine with all its nodes. No node may blame another for that time.
#[test]
fn nodes_paused_together_keep_their_leader() {
    let mut cluster = cluster("paused", &undisturbed());
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let before = agreed(&cluster);
    for _ in 0..2 {
        // Every timer expires during the pause. A node that blames its peers does so as soon as it continues.
        for (signal, lasting) in [(Signal::STOP, 2 * ELECTION_TIMEOUT), (Signal::CONT, ELECTION_TIMEOUT)] {
            for id in cluster.ids() {
                cluster.signal(id, signal).unwrap();
            }
            quiet(lasting);
        }
    }
    assert_eq!(agreed(&cluster), before, "leader or term changed{}", cluster.all_log_tails());
}
