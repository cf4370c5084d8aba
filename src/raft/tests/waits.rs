//! Which waits of a node grow on a busy machine.

use super::cluster::{Cluster, ELECTION_TIMEOUT};
use crate::raft::{Input, Role};
use crate::types::NodeId;

/// Returns three nodes whose timeouts have grown to their limit. Node 3 leads, and has just been heard.
fn busy_cluster() -> Cluster {
    let mut cluster = Cluster::new(3, 42);
    time_out(&mut cluster, 3);
    cluster.stabilize();
    cluster.now = cluster.now.plus(2 * ELECTION_TIMEOUT);
    cluster.propose(3, 100).unwrap();
    cluster.replicate(3);
    cluster.stabilize();
    assert_eq!(state(&cluster, 1), (Role::Follower, Wait::Grown));
    cluster
}

fn time_out(cluster: &mut Cluster, id: u32) {
    cluster.now = cluster.now.max(cluster.raft(id).unwrap().election_at);
    cluster.step(id, Input::Tick);
}

/// Delivers the oldest message between two nodes.
fn deliver(cluster: &mut Cluster, from: u32, to: u32) {
    let at = cluster.network.iter().position(|envelope| (envelope.from, envelope.to) == (from, to)).unwrap();
    let envelope = cluster.network.remove(at).unwrap();
    cluster.deliver(envelope);
}

#[derive(Debug, PartialEq)]
enum Wait {
    Configured,
    Grown,
}

/// Returns a node's role, and how long it waits until its next pre-vote.
fn state(cluster: &Cluster, id: u32) -> (Role, Wait) {
    let raft = cluster.raft(id).unwrap();
    let wait = raft.election_at.since(cluster.now);
    assert!(wait >= ELECTION_TIMEOUT, "node {id} waits {wait:?}");
    (raft.role(), if wait <= 2 * ELECTION_TIMEOUT { Wait::Configured } else { Wait::Grown })
}

#[test]
fn unanswered_pre_vote_is_repeated_after_the_configured_timeout() {
    let mut cluster = busy_cluster();
    time_out(&mut cluster, 1);
    assert_eq!(state(&cluster, 1), (Role::PreCandidate, Wait::Configured));
}

#[test]
fn rejected_pre_vote_is_repeated_after_the_configured_timeout() {
    let mut cluster = busy_cluster();
    cluster.step(1, Input::PeerDown(NodeId(3)));
    time_out(&mut cluster, 1);
    for voter in [2, 3] {
        deliver(&mut cluster, 1, voter);
        deliver(&mut cluster, voter, 1);
    }
    assert_eq!(state(&cluster, 1), (Role::Follower, Wait::Configured));
}

/// The better pre-candidate may reach no majority.
#[test]
fn node_that_yields_tries_again_after_the_configured_timeout() {
    let mut cluster = busy_cluster();
    time_out(&mut cluster, 1);
    time_out(&mut cluster, 2);
    deliver(&mut cluster, 2, 1);
    assert_eq!(state(&cluster, 1), (Role::Follower, Wait::Configured));
}

/// Votes need durable writes, and a new election would make them void.
#[test]
fn candidate_and_voter_keep_the_grown_timeout() {
    let mut cluster = busy_cluster();
    time_out(&mut cluster, 1);
    deliver(&mut cluster, 1, 2);
    deliver(&mut cluster, 2, 1);
    assert_eq!(state(&cluster, 1), (Role::Candidate, Wait::Grown));
    assert!(cluster.flush_one(1));
    deliver(&mut cluster, 1, 2);
    assert_eq!(cluster.raft(2).unwrap().term(), cluster.raft(1).unwrap().term());
    assert_eq!(state(&cluster, 2), (Role::Follower, Wait::Grown));
}
