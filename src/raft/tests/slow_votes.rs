//! Elections whose votes take longer to write than the election timeout.

use core::time::Duration;

use super::cluster::{Cluster, ELECTION_TIMEOUT};
use crate::raft::{Input, Message, Role};
use crate::types::{NodeId, Term};

const STEP: Duration = Duration::from_millis(5);

/// A duration that no test reaches.
const HUNG: u32 = u32::MAX;

/// Runs a cluster with a fast network until a leader has committed an entry of its term, or for `timeouts` election
/// timeouts. Each write of a node takes its number of election timeouts in `writes`. Returns the leader's term.
fn elect(cluster: &mut Cluster, writes: &[u32], timeouts: u32) -> Option<Term> {
    elect_without(cluster, writes, timeouts, |_| false)
}

/// Like [`elect`], but the network loses some messages.
fn elect_without(cluster: &mut Cluster, writes: &[u32], timeouts: u32, is_lost: fn(&Message) -> bool) -> Option<Term> {
    let until = cluster.now.plus(timeouts * ELECTION_TIMEOUT);
    let mut began_at = alloc::vec![cluster.now; writes.len()];
    while cluster.now < until {
        cluster.now = cluster.now.plus(STEP);
        for ((id, began_at), write) in (1..).zip(&mut began_at).zip(writes) {
            if !cluster.nodes[&id].is_writing() || cluster.now.since(*began_at) >= *write * ELECTION_TIMEOUT {
                cluster.flush_one(id);
                *began_at = cluster.now;
            }
            cluster.step(id, Input::Tick);
            cluster.replicate(id);
            while let Some(envelope) = cluster.network.pop_front() {
                let to = envelope.to;
                if !is_lost(&envelope.message) {
                    cluster.deliver(envelope);
                }
                cluster.replicate(to);
            }
        }
        let mut rafts = cluster.nodes.values().filter_map(|node| node.raft.as_ref());
        if let Some(leader) =
            rafts.find(|raft| raft.role() == Role::Leader && raft.term_at(raft.commit()) == Some(raft.term()))
        {
            return Some(leader.term());
        }
    }
    None
}

#[test]
fn slow_disks_elect_a_leader_in_the_first_term() {
    for (seed, write) in (0..8).flat_map(|seed| [2, 7, 14].map(|write| (seed, write))) {
        for voters in [1, 3, 5] {
            let mut cluster = Cluster::new(voters, seed);
            let term = elect(&mut cluster, &[write; 5][..voters as usize], 3 * write + 3);
            assert_eq!(term, Some(Term(1)), "seed {seed}, {voters} voters, writes of {write} timeouts");
        }
    }
}

#[test]
fn slow_disks_replace_a_leader_in_one_term() {
    for seed in 0..8 {
        let mut cluster = Cluster::new(3, seed);
        assert_eq!(elect(&mut cluster, &[0; 3], 10), Some(Term(1)));
        cluster.stabilize();
        let leader = cluster.leaders[&1];
        cluster.crash(leader);
        for id in 1..=3 {
            cluster.step(id, Input::PeerEnded(NodeId(leader)));
        }
        assert_eq!(elect(&mut cluster, &[7; 3], 3 * 7 + 1), Some(Term(2)), "seed {seed}");
    }
}

#[test]
fn fast_candidate_waits_for_slow_voters() {
    for seed in 0..8 {
        for writes in [&[0, 7, 7][..], &[0, 7, HUNG], &[0, 0, 7, 7, 7]] {
            let mut cluster = Cluster::new(writes.len() as u32, seed);
            assert!(elect(&mut cluster, writes, 6 * 7).is_some(), "seed {seed}: {writes:?}");
        }
    }
}

#[test]
fn hung_disk_does_not_block_an_election() {
    for seed in 0..8 {
        assert!(elect(&mut Cluster::new(3, seed), &[HUNG, 0, 0], 6).is_some(), "seed {seed}");
        // A split vote costs a write, and two more for the patience with the hung voter.
        assert!(elect(&mut Cluster::new(3, seed), &[HUNG, 7, 7], 6 * 7 + 6).is_some(), "seed {seed}");
    }
}

#[test]
fn transfer_waits_for_the_slow_vote_of_its_target() {
    let mut cluster = Cluster::new(3, 42);
    assert_eq!(elect(&mut cluster, &[0; 3], 10), Some(Term(1)));
    cluster.stabilize();
    let leader = cluster.leaders[&1];
    let target = leader % 3 + 1;
    cluster.nodes.get_mut(&leader).unwrap().raft.as_mut().unwrap().allow_for_vote(7 * ELECTION_TIMEOUT);
    cluster.step(leader, Input::Transfer { to: NodeId(target) });
    let began_at = cluster.now;
    while cluster.now.since(began_at) < 7 * ELECTION_TIMEOUT {
        // A target of release 0.1.3 requests no vote before its own vote is durable.
        let is_request = |message: &Message| matches!(message, Message::RequestVote { .. });
        assert_eq!(elect_without(&mut cluster, &[HUNG; 3], 1, is_request), Some(Term(1)));
        assert!(cluster.propose(leader, 100).is_err(), "{:?} after the request", cluster.now.since(began_at));
    }
    cluster.run_for(ELECTION_TIMEOUT / 2);
    assert_eq!(cluster.leaders.get(&2), Some(&target));
}

#[test]
fn voters_write_while_the_candidate_does_and_count_only_after_it() {
    let mut cluster = Cluster::new(3, 42);
    assert_eq!(elect(&mut cluster, &[0; 3], 10), Some(Term(1)));
    cluster.stabilize();
    let leader = cluster.leaders[&1];
    let target = leader % 3 + 1;
    cluster.step(leader, Input::Transfer { to: NodeId(target) });
    for _ in 0..2 {
        while let Some(envelope) = cluster.network.pop_front() {
            cluster.deliver(envelope);
        }
        for voter in (1..=3).filter(|id| *id != target) {
            cluster.flush_one(voter);
        }
    }
    assert!((1..=3).all(|id| id == target || cluster.nodes[&id].disk_vote.candidate == Some(NodeId(target))));
    assert_eq!(cluster.raft(target).unwrap().role(), Role::Candidate);
    cluster.flush_one(target);
    assert_eq!(cluster.raft(target).unwrap().role(), Role::Leader);
}

/// Returns three nodes, of which 1 and 2 have voted for themselves in term 1. Their disks have needed `write` for that.
fn split_vote(write: Duration) -> Cluster {
    let mut cluster = Cluster::new(3, 42);
    cluster.now = cluster.now.plus(2 * ELECTION_TIMEOUT);
    for id in [1, 2] {
        cluster.step(id, Input::Tick);
        cluster.network.clear();
        let message = Message::PreVoteReply { term: Term(1), granted: true };
        cluster.step(id, Input::Peer { from: NodeId(3), message });
    }
    cluster.now = cluster.now.plus(write);
    for id in [1, 2] {
        assert_eq!(cluster.raft(id).unwrap().role(), Role::Candidate);
        assert!(cluster.flush_one(id));
    }
    cluster
}

#[test]
fn disks_that_have_hung_do_not_wait_for_an_absent_voter() {
    let mut cluster = split_vote(1000 * ELECTION_TIMEOUT);
    cluster.crash(3);
    assert_eq!(elect(&mut cluster, &[0; 3], 3), Some(Term(2)));
}

#[test]
fn wait_for_a_hung_voter_ends_after_twice_the_own_write() {
    let mut cluster = split_vote(5 * ELECTION_TIMEOUT);
    assert_eq!(elect(&mut cluster, &[0, 0, HUNG], 10), None);
    assert_eq!(elect(&mut cluster, &[0, 0, HUNG], 3), Some(Term(2)));
}
