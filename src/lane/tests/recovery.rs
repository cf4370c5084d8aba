//! Starts with a hole, with and without a journal.

use super::trio::{TIMEOUT, Trio};
use super::*;
use crate::types::NodeSet;
use crate::wire::repair::RepairMessage;

const SHARD: ShardId = ShardId(0);

fn commit_three_records(trio: &mut Trio) {
    for payload in [&b"needle"[..], b"later", b"last"] {
        trio.submit(0, payload);
        trio.run_for(TIMEOUT);
    }
}

fn trio_with_records() -> Trio {
    let mut trio = Trio::new(1);
    commit_three_records(&mut trio);
    trio
}

fn restart_with(trio: &mut Trio, node: usize, change: impl FnOnce(&mut MemDisk)) {
    let old = trio.lanes[node].context.log.disk();
    let mut disk = MemDisk::with(old.image.clone(), 512, SEGMENT_BYTES);
    disk.journal.clone_from(&old.journal);
    change(&mut disk);
    trio.restart(node, disk);
}

fn lose_first_record(disk: &mut MemDisk) {
    disk.image.erase_sector_with(b"needle");
}

fn add_empty_journal(disk: &mut MemDisk) {
    disk.journal = vec![0; 64 << 10];
}

/// Returns three nodes of which the last has a journal, and has just started in doubt.
fn trio_with_a_journal_and_a_doubt() -> Trio {
    let mut trio = Trio::new(1);
    restart_with(&mut trio, 2, add_empty_journal);
    trio.run_for(10 * TIMEOUT);
    commit_three_records(&mut trio);
    restart_with(&mut trio, 2, lose_first_record);
    assert!(is_in_doubt(&trio, 2));
    assert!(trio.lanes[2].context.log.is_journaled(SHARD));
    trio
}

fn is_in_doubt(trio: &Trio, node: usize) -> bool {
    trio.lanes[node].context.log.shard(SHARD).is_in_doubt()
}

fn has_leader(trio: &Trio, nodes: core::ops::Range<usize>) -> bool {
    nodes.into_iter().any(|node| trio.leads_all(node))
}

#[test]
fn leader_alone_ends_the_doubt_of_a_node_with_a_journal() {
    let mut trio = trio_with_a_journal_and_a_doubt();
    trio.isolate(1);
    trio.submit(0, b"needs the damaged node");
    trio.run_until(10 * TIMEOUT, |trio| !is_in_doubt(trio, 2) && trio.lanes[0].shards[0].raft.commit() == Index(5));
    assert!(trio.lanes[2].shards[0].recovery.awaited().is_empty());
}

#[test]
fn node_in_doubt_elects_no_leader_before_every_peer_has_answered() {
    let mut trio = trio_with_a_journal_and_a_doubt();
    trio.isolate(0);
    trio.run_for(20 * TIMEOUT);
    assert!(!has_leader(&trio, 0..3) && !trio.lanes[2].is_suspended(SHARD));
    assert_eq!(trio.lanes[2].shards[0].recovery.awaited(), NodeSet::from_iter([NodeId(1)]));
    trio.cuts = vec![(0, 1), (1, 0)];
    trio.run_until(20 * TIMEOUT, |trio| has_leader(trio, 0..3) && !is_in_doubt(trio, 2));
}

#[test]
fn answer_does_not_outlast_the_start_of_another_peer() {
    let mut trio = trio_with_records();
    restart_with(&mut trio, 2, lose_first_record);
    trio.cuts = vec![(2, 1)];
    trio.run_for(2 * TIMEOUT);
    assert_eq!(trio.lanes[2].shards[0].recovery.awaited(), NodeSet::from_iter([NodeId(2)]));
    trio.cuts = vec![(2, 0)];
    restart_with(&mut trio, 1, |_| {});
    trio.run_for(10 * TIMEOUT);
    assert!(trio.lanes[2].is_suspended(SHARD));
    assert_eq!(trio.lanes[2].shards[0].recovery.awaited(), NodeSet::from_iter([NodeId(1)]));
}

#[test]
fn node_without_a_journal_waits_until_a_peer_has_its_lost_entry() {
    let mut trio = trio_with_records();
    trio.run_for(10 * TIMEOUT);
    let whole = trio.lanes[2].context.log.disk().image.clone();
    for node in 0..3 {
        restart_with(&mut trio, node, lose_first_record);
    }
    trio.run_for(40 * TIMEOUT);
    for lane in &trio.lanes {
        assert!(lane.is_suspended(SHARD) && lane.shards[0].recovery.awaited().is_empty());
    }
    restart_with(&mut trio, 2, |disk| disk.image = whole);
    trio.run_until(40 * TIMEOUT, |trio| trio.lanes.iter().all(|lane| lane.shards[0].raft.commit() > Index(4)));
}

#[test]
fn suspended_shard_does_not_answer_a_read_as_empty() {
    let mut trio = trio_with_records();
    trio.isolate(0);
    restart_with(&mut trio, 0, lose_first_record);
    trio.take_replies();
    trio.request(&Request::Read { request: 9, shard: SHARD, from: Index(3), bytes_max: 4096, wait: false }, &[]);
    trio.run_for(TIMEOUT);
    assert!(trio.lanes[0].is_suspended(SHARD));
    let damaged = Reply::Outcome { request: 9, outcome: Outcome::Busy(BusyReason::Damaged) };
    let replies = trio.take_replies();
    assert!(replies.iter().any(|frame| decode_replies(frame).unwrap().any(|reply| reply == damaged)));
}

#[test]
fn shard_whose_nodes_have_all_lost_a_committed_entry_serves_with_its_journals() {
    let mut trio = trio_with_records();
    for node in 0..3 {
        restart_with(&mut trio, node, add_empty_journal);
    }
    // An idle log writes its commit index.
    trio.run_for(20 * TIMEOUT);
    let committed = trio.lanes[0].shards[0].raft.commit();
    for node in 0..3 {
        restart_with(&mut trio, node, lose_first_record);
    }
    trio.run_until(40 * TIMEOUT, |trio| trio.lanes.iter().all(|lane| lane.shards[0].raft.commit() > committed));
}

#[test]
fn shard_in_doubt_awaits_every_peer_until_its_table_is_deleted() {
    let mut trio = trio_with_records();
    restart_with(&mut trio, 2, lose_first_record);
    let (voter, outsider) = (NodeId(2), NodeId(4));
    trio.cuts = vec![(2, 1), (2, 3)];
    trio.lanes[2].add_peer(outsider);
    for (deleted, awaited) in [(&[][..], &[voter, outsider][..]), (&[voter, outsider], &[voter])] {
        trio.lanes[2].set_deleted_peers(deleted.iter().copied().collect());
        trio.run_for(10 * TIMEOUT);
        assert!(trio.lanes[2].is_suspended(SHARD));
        assert_eq!(trio.lanes[2].shards[0].recovery.awaited(), awaited.iter().copied().collect());
    }
    trio.cuts = vec![(2, 3)];
    trio.run_until(10 * TIMEOUT, |trio| !trio.lanes[2].is_suspended(SHARD));
    assert!(trio.lanes[2].shards[0].recovery.awaited().is_empty());
}

#[test]
fn consent_does_not_outlast_the_start_of_a_peer() {
    let mut trio = trio_with_records();
    for node in [1, 2] {
        restart_with(&mut trio, node, lose_first_record);
    }
    trio.run_for(20 * TIMEOUT);
    let earlier = trio.lanes[2].loss(SHARD).unwrap();
    assert_eq!(earlier.doubtful, [2, 3].map(NodeId).into_iter().collect());
    assert_eq!(earlier.last(), trio.lanes[0].shards[0].raft.last());

    restart_with(&mut trio, 0, |_| {});
    trio.run_for(20 * TIMEOUT);
    assert!(!trio.lanes[2].accept_loss(SHARD, earlier.name));
    trio.run_for(20 * TIMEOUT);
    assert!(!has_leader(&trio, 0..3));

    let name = trio.lanes[2].loss(SHARD).unwrap().name;
    assert!(trio.lanes[2].accept_loss(SHARD, name) && !trio.lanes[2].accept_loss(SHARD, name));
    trio.run_until(40 * TIMEOUT, |trio| has_leader(trio, 0..3) && !is_in_doubt(trio, 1) && !is_in_doubt(trio, 2));
    assert_eq!(trio.lanes[1].loss(SHARD), None);
}

#[test]
fn sketch_that_is_damaged_on_its_way_is_refused() {
    let mut trio = trio_with_records();
    let (mut question, _) = RepairMessage::Survey { shard: SHARD, round: 1, from: Index::ZERO }.encode();
    let lane = &mut trio.lanes[0];
    lane.link_mut().frames.inbox.push_back((NodeId(3), question.finish().to_vec()));
    lane.turn().unwrap();
    let (_, answer) = lane.link_mut().frames.outbox.iter().find(|(_, it)| RepairMessage::decode(it).is_ok()).unwrap();
    for at in 0..answer.len() {
        let mut damaged = answer.clone();
        damaged[at] ^= 1;
        assert!(RepairMessage::decode(&damaged).is_err(), "byte {at}");
    }
}
