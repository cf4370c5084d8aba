//! A leader with a damaged entry, among peers that send no copy.

use alloc::sync::Arc;

use super::peers::{THREE, TWO};
use super::trio::{TIMEOUT, Trio};
use super::*;
use crate::raft::Role;
use crate::raft::message::{Ack, Message};
use crate::watermark::table::WatermarkTable;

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
    assert!(abstained >= 6 * TIMEOUT, "{abstained:?}");
}

#[test]
fn former_leader_with_a_damaged_entry_does_not_take_the_leadership_back() {
    let mut bench = damaged_leader(&[]);
    while bench.lane.status(ShardId(0)).unwrap().role == Role::Leader {
        turn_with_lagging_peer(&mut bench, &[]);
    }
    bench.deliver(TWO, &Message::TimeoutNow { term: Term(2) }, &[]);
    bench.take_turns(4);
    assert_eq!(bench.lane.status(ShardId(0)).unwrap().role, Role::Follower);
}

#[test]
fn engine_is_sent_to_the_checkpoint_that_covers_an_irreparable_entry() {
    let mut bench = Bench::new();
    bench.send(ALICE, &[Request::Submit(submit(1, b"needle"))]);
    assert_eq!(bench.run_and_receive(ALICE), [committed(1, 2)]);
    let table = Arc::new(WatermarkTable::new(1));
    bench.lane.serve_engine(Arc::clone(&table));
    bench.lane.evict_durable();
    bench.disk().image.flip_last(b"needle");
    bench.transport.0.borrow_mut().attached.push(BOB);
    let damaged = Outcome::Busy(BusyReason::Damaged);
    let compacted = Outcome::Compacted { first: Index(3) };
    for (client, saved, outcome) in [(BOB, 1, damaged), (ALICE, 1, damaged), (BOB, 2, compacted), (ALICE, 2, compacted)]
    {
        table.set_saved([(ShardId(0), Index(saved))].into_iter());
        let read = Request::Read { request: 2, shard: ShardId(0), from: Index(2), bytes_max: 4096, wait: true };
        bench.send(client, &[read]);
        bench.run_turns(200, &[]);
        assert_eq!(bench.received(client), [(2, outcome)], "{client:?} with a checkpoint up to {saved}");
    }
}

/// Returns whether the leader of shard 1 begins a transfer within a second.
fn gives_up_second_stream(bench: &mut Bench) -> bool {
    (0..100).any(|_| {
        bench.run_turns(1, &[TWO, THREE]);
        bench.lane.shards[1].raft.transfer_target().is_some()
    })
}

#[test]
fn node_that_cannot_scan_one_stream_gives_up_the_others() {
    let mut bench = Bench::with_shards(3, 2, 16).elected();
    let marks = [*b"session!", *b"serialno", *b"timestmp"];
    let [session, serial, timestamp] = marks.map(u64::from_le_bytes);
    let marked = SubmitRequest { session, serial, timestamp: Timestamp(timestamp), ..submit(1, b"record") };
    bench.send(ALICE, &[Request::Submit(marked)]);
    bench.run_turns(4, &[TWO, THREE]);
    bench.lane.evict_durable();
    for mark in marks {
        bench.disk().image.flip_last(&mark);
    }
    let table = Arc::new(WatermarkTable::new(2));
    bench.lane.serve_engine(Arc::clone(&table));
    bench.lane.context.due_streams.insert_all();
    assert!(gives_up_second_stream(&mut bench));
    assert!(table.has_stuck_scan(), "the other lanes learn of it");
}

#[test]
fn lane_gives_up_its_streams_while_the_scan_of_another_lane_is_stuck() {
    let mut bench = Bench::with_shards(3, 2, 16).elected();
    let table = Arc::new(WatermarkTable::new(2));
    bench.lane.serve_engine(Arc::clone(&table));
    assert!(!gives_up_second_stream(&mut bench));
    table.count_stuck_scan(true);
    assert!(gives_up_second_stream(&mut bench));
    assert!(!bench.lane.shards[1].raft.is_fit());
    table.count_stuck_scan(false);
    bench.run_turns(20, &[TWO, THREE]);
    assert!(bench.lane.shards[1].raft.is_fit());
}

#[test]
fn stream_whose_survey_nobody_answers_counts_as_a_stuck_scan() {
    let disk = MemDisk::with(Bench::leader().disk().image.clone(), 512, SEGMENT_BYTES);
    let longer = log::ClosingMark { incarnation: 1, sequence: 100 };
    let log = Log::open_as(disk, BufferPool::new(8), log_options(1, 16), true, longer).unwrap();
    let mut bench = Bench::with_log(3, log, COMMIT_NOTICE);
    let table = Arc::new(WatermarkTable::new(2));
    bench.lane.serve_engine(Arc::clone(&table));
    bench.run_turns(1, &[]);
    assert!(bench.lane.is_suspended(ShardId(0)) && !table.has_stuck_scan());
    bench.run_turns(100, &[]);
    assert!(table.has_stuck_scan());
}

/// Starts three nodes whose logs have lost everything, and accepts that. Returns the term in which they elect a leader.
#[cfg(feature = "node")]
fn term_after_loss_of_all_votes(incarnations: [u32; 3]) -> Term {
    let mut trio = Trio::open(1, |node, host| {
        host.incarnation = incarnations[node];
        log::ClosingMark { incarnation: 1, sequence: 100 }
    });
    assert!(trio.lanes.iter().all(|lane| lane.is_suspended(ShardId(0))));
    trio.run_until(100 * TIMEOUT, |trio| {
        for lane in &mut trio.lanes {
            if let Some(loss) = lane.loss(ShardId(0)) {
                lane.accept_loss(ShardId(0), loss.name);
            }
        }
        (0..3).any(|node| trio.leads_all(node))
    });
    (0..3).flat_map(|node| trio.statuses(node)).map(|status| status.term).max().unwrap()
}

#[cfg(feature = "node")]
#[test]
fn term_does_not_return_after_all_disks_have_lost_it() {
    for incarnations in [[1, 1, 1], [1, 2, 90], [90, 2, 1]] {
        let first = term_after_loss_of_all_votes(incarnations);
        let second = term_after_loss_of_all_votes(incarnations.map(|number| number + 1));
        assert!(second > first, "{incarnations:?}: {first}, then {second}");
    }
}

/// Returns three nodes of which the last has just started with a hole. The others have dropped the lost entry, and
/// their logs begin after the returned entry.
#[cfg(feature = "node")]
fn trio_with_a_hole_before_the_bases() -> (Trio, EntryId) {
    let mut trio = Trio::new(1);
    for payload in [&b"needle"[..], b"later", b"last"] {
        trio.submit(0, payload);
        trio.run_for(TIMEOUT);
    }
    let (shard, before) = (ShardId(0), EntryId { term: Term(1), index: Index(3) });
    for lane in &mut trio.lanes[..2] {
        lane.context.log.adopt_base(shard, before, &record::encode_base(ClusterId(7), shard, before, &[]));
        lane.shards[0].raft.drop_through(before);
    }
    let mut image = trio.lanes[2].context.log.disk().image.clone();
    image.erase_sector_with(b"needle");
    trio.restart(2, MemDisk::with(image, 512, SEGMENT_BYTES));
    (trio, before)
}

#[cfg(feature = "node")]
#[test]
fn base_of_a_follower_comes_with_its_charter() {
    let (shard, (mut trio, before)) = (ShardId(0), trio_with_a_hole_before_the_bases());
    let charters = |trio: &Trio| [1, 2].map(|node| trio.lanes[node].log().shard(shard).charter());
    assert_eq!(charters(&trio).map(|charter| charter.is_declared()), [true, false]);
    trio.cuts = vec![(0, 2)];
    trio.run_until(10 * TIMEOUT, |trio| trio.lanes[2].before(shard) == Some(before));
    let [sent, received] = charters(&trio);
    assert_eq!(received, sent);
}

#[cfg(feature = "node")]
#[test]
fn shard_stays_suspended_until_the_base_of_a_peer_is_durable() {
    let (shard, (mut trio, before)) = (ShardId(0), trio_with_a_hole_before_the_bases());
    trio.lanes[2].context.log.disk_mut().eager = false;
    trio.run_until(10 * TIMEOUT, |trio| trio.lanes[2].before(shard) == Some(before));
    trio.run_for(2 * TIMEOUT);
    assert!(trio.lanes[2].is_suspended(shard));
    trio.lanes[2].context.log.disk_mut().eager = true;
    trio.run_until(10 * TIMEOUT, |trio| !trio.lanes[2].is_suspended(shard));
}
