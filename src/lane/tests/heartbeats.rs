//! Idle shards rest, and still elect, step down, commit and answer reads one by one.

use super::trio::{HEARTBEAT, TIMEOUT, Trio};
use super::*;
use crate::raft::{Input, Role};

fn awake(trio: &Trio, node: usize) -> Vec<usize> {
    trio.lanes[node].context.timers.awake.iter().collect()
}

fn await_rest(trio: &mut Trio, nodes: &[usize]) {
    trio.run_until(5 * TIMEOUT, |trio| nodes.iter().all(|node| awake(trio, *node).is_empty()));
    trio.run_for(HEARTBEAT);
    trio.arrivals.clear();
}

fn resting(shards: u32) -> Trio {
    let mut trio = Trio::new(shards);
    await_rest(&mut trio, &[0, 1, 2]);
    trio
}

#[test]
fn idle_shards_share_one_heartbeat_per_peer() {
    let mut trio = resting(1024);
    trio.run_for(20 * HEARTBEAT);
    assert_eq!(trio.arrivals.len(), 20 * 2 * 2, "a heartbeat and an answer for each of two peers");
    assert!(trio.arrivals.iter().all(|frame| frame.messages.is_empty() && frame.len_bytes == 224));
    assert!(trio.leads_all(0));

    for _ in 0..20 {
        trio.submit(700, b"busy");
        trio.run_for(HEARTBEAT);
        for node in 0..3 {
            assert!(awake(&trio, node).iter().all(|shard| *shard == 700), "node {node}");
        }
    }
    assert_eq!((trio.lag(1), trio.lag(2)), (0, 0));
    assert!(trio.arrivals.iter().flat_map(|frame| &frame.messages).all(|(shard, _)| *shard == ShardId(700)));
    await_rest(&mut trio, &[0, 1, 2]);
}

#[test]
fn resting_leader_steps_down_and_is_replaced_whichever_direction_fails() {
    for cuts in [vec![(0, 1), (0, 2)], vec![(1, 0), (2, 0)], vec![(0, 1), (0, 2), (1, 0), (2, 0)]] {
        let mut trio = resting(8);
        trio.cuts = cuts;
        trio.run_until(TIMEOUT + HEARTBEAT, |trio| trio.statuses(0).all(|status| status.role != Role::Leader));
        trio.run_until(4 * TIMEOUT, |trio| trio.statuses(1).all(|status| status.commit > Index(1)));
    }
}

#[test]
fn shard_without_a_leader_elects_while_the_others_rest() {
    let mut trio = resting(8);
    let Lane { shards, context: cx, .. } = &mut trio.lanes[0];
    shards[5].step(cx, Input::StepDown, &[]);
    // The request for an election is lost, and the former leader starts none.
    shards[5].raft.set_fitness(crate::raft::Fitness::Stalled);
    trio.isolate(0);
    trio.turn();
    trio.cuts.clear();
    trio.run_until(4 * TIMEOUT, |trio| trio.lanes[1].status(ShardId(5)).unwrap().commit > Index(1));
    assert!(trio.statuses(1).all(|status| (status.term == Term(1)) != (status.shard == ShardId(5))));
}

#[test]
fn read_index_of_a_resting_shard_needs_a_quorum() {
    let mut trio = resting(8);
    let read = Request::ReadIndex { request: 9, shard: ShardId(3) };
    trio.request(&read, &[]);
    trio.run_for(HEARTBEAT / 3);
    let frames = trio.take_replies();
    assert_eq!(decode_replies(&frames[0]).unwrap().next(), Some(Reply::ReadIndex { request: 9, index: Index(1) }));

    await_rest(&mut trio, &[0, 1, 2]);
    trio.isolate(0);
    trio.request(&read, &[]);
    trio.run_for(2 * TIMEOUT);
    let frames = trio.take_replies();
    let rejected = Reply::Outcome { request: 9, outcome: Outcome::NotLeader { leader: None } };
    assert_eq!(decode_replies(&frames[0]).unwrap().next(), Some(rejected));
}

#[test]
fn shards_rest_without_an_absent_follower_and_wake_when_it_returns() {
    let mut trio = resting(8);
    trio.isolate(2);
    trio.submit(6, b"missed");
    trio.run_for(TIMEOUT);
    await_rest(&mut trio, &[0, 1]);
    assert!(!trio.lanes[0].shards[1].raft.is_peer_alive(NodeId(3), trio.now()));
    assert_eq!(trio.lag(2), 1);
    trio.cuts.clear();
    trio.run_until(2 * TIMEOUT, |trio| trio.lag(2) == 0);
    await_rest(&mut trio, &[0, 1, 2]);
    assert!(trio.leads_all(0));
}

#[test]
fn follower_that_missed_a_commit_does_not_rest() {
    let mut trio = resting(2);
    trio.submit(1, b"committed");
    trio.turn();
    trio.run_until(HEARTBEAT, |trio| trio.lag(0) == 0);
    let now = trio.now();
    assert_eq!(trio.lag(1), 1);
    assert!(!trio.lanes[1].shards[1].raft.rest_as_follower(now, NodeId(1)));
    await_rest(&mut trio, &[0, 1, 2]);
    assert_eq!((trio.lag(1), trio.lag(2)), (0, 0));
}

#[test]
fn leader_learns_that_a_resting_follower_is_stopping() {
    let mut trio = resting(4);
    trio.lanes[2].shards.iter_mut().for_each(|shard| shard.raft.decline_leadership());
    trio.run_for(2 * HEARTBEAT);
    assert!(trio.lanes[0].shards.iter().all(|shard| !shard.raft.can_take_over(NodeId(3), trio.now())));
}
