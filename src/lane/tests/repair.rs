//! A leader with a damaged entry, among peers that send no copy.

use super::peers::{THREE, TWO};
use super::trio::TIMEOUT;
use super::*;
use crate::raft::Role;
use crate::raft::message::{Ack, Message};

/// Returns a leader whose second entry is damaged. The peers of `holders` have that entry.
fn damaged_leader(holders: &[NodeId]) -> Bench {
    let mut bench = Bench::leader();
    bench.send(ALICE, &[Request::Submit(submit(1, b"needle"))]);
    bench.run_turns(4, holders);
    bench.lane.evict_durable();
    bench.disk().image.flip_last(b"needle");
    bench
}

/// Runs a turn in which node 3 reports that it has only the first entry. Returns the peers that were asked to lead.
fn turn_with_lagging_peer(bench: &mut Bench, others: &[NodeId]) -> Vec<NodeId> {
    let term = bench.lane.status(ShardId(0)).unwrap().term;
    bench.advance_clock(Duration::from_millis(10));
    bench.turn().unwrap();
    let mut successors = Vec::new();
    for (to, message) in bench.sent() {
        match message {
            Message::Append { previous, round, .. } if to == THREE && previous.index > Index(1) => {
                let hint = EntryId { term, index: Index(1) };
                bench.deliver(to, &Message::AppendRejected { term, rejected: previous.index, hint, round }, &[]);
            }
            Message::Append { previous, count, round, .. } if to == THREE || others.contains(&to) => {
                let matched = Index(previous.index.0 + u64::from(count));
                bench.deliver(to, &Message::AppendAccepted(Ack::received(term, matched, round)), &[]);
            }
            Message::TimeoutNow { .. } => successors.push(to),
            _ => {}
        }
    }
    successors
}

#[test]
fn leader_transfers_leadership_only_if_a_follower_needs_the_damaged_entry() {
    let mut bench = damaged_leader(&[TWO, THREE]);
    bench.send(BOB, &[Request::Read { request: 2, shard: ShardId(0), from: Index(2), bytes_max: 4096, wait: false }]);
    assert_eq!(bench.run_turns(100, &[TWO, THREE]), []);
    assert_eq!(bench.received(BOB), [(2, Outcome::Busy(BusyReason::Damaged))]);

    let mut bench = damaged_leader(&[TWO]);
    let successors: Vec<NodeId> = (0..100).flat_map(|_| turn_with_lagging_peer(&mut bench, &[TWO])).collect();
    assert!(!successors.is_empty() && successors.iter().all(|node| *node == TWO), "{successors:?}");
}

#[test]
fn leader_steps_down_and_keeps_an_entry_that_no_majority_can_get() {
    let mut bench = damaged_leader(&[]);
    for _ in 0..70 {
        turn_with_lagging_peer(&mut bench, &[]);
    }
    let status = bench.lane.status(ShardId(0)).unwrap();
    assert_eq!((status.role, status.last.index, status.commit), (Role::Follower, Index(2), Index(1)));
}

/// The follower that is asked to lead loses its election, because its log is short. Its term reaches the former leader.
#[test]
fn former_leader_with_a_damaged_entry_abstains_although_the_term_rises() {
    let mut bench = damaged_leader(&[]);
    while bench.lane.status(ShardId(0)).unwrap().role == Role::Leader {
        turn_with_lagging_peer(&mut bench, &[]);
    }
    let last = EntryId { term: Term(1), index: Index(1) };
    bench.deliver(THREE, &Message::RequestVote { term: Term(2), last, transfer: true }, &[]);
    let mut abstained = Duration::ZERO;
    while !bench.sent().iter().any(|(_, message)| matches!(message, Message::PreVote { .. })) {
        assert!(abstained < 10 * TIMEOUT, "the node never starts an election again");
        bench.advance_clock(TIMEOUT / 10);
        abstained += TIMEOUT / 10;
        bench.turn().unwrap();
    }
    assert_eq!(bench.lane.status(ShardId(0)).unwrap().term, Term(2));
    assert!(abstained > 3 * TIMEOUT, "{abstained:?}");
}
