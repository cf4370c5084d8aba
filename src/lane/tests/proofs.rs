//! Proofs of idle and stopping lanes, and committed entries that a leader lacks.

use super::peers::{THREE, TWO, append, entries};
use super::*;
use crate::log::tests::disk::Image;
use crate::log::{OpenError, RecoveredShard};

const PRECIOUS: &[u8] = b"the last acknowledged record";

fn reopen(image: Image) -> Result<RecoveredShard, OpenError> {
    let disk = MemDisk::with(image, 512, SEGMENT_BYTES);
    Log::open(disk, BufferPool::new(4), log_options(1, 16)).map(|(_, mut shards)| shards.remove(0))
}

/// Asserts that a start on the lane's disk knows the commit index, and refuses damage to the last record.
fn assert_proven(bench: &mut Bench) {
    let commit = bench.lane.status(ShardId(0)).unwrap().commit;
    let mut image = bench.disk().image.clone();
    assert_eq!(reopen(image.clone()).unwrap().committed, commit);
    image.flip_last(PRECIOUS);
    assert!(matches!(reopen(image), Err(OpenError::Corrupt { .. })));
}

/// Sends entry `index` from the leader of term 1, with the commit of all earlier entries.
fn replicate(bench: &mut Bench, index: u64) {
    let previous = EntryId { term: Term(u64::from(index > 1)), index: Index(index - 1) };
    bench.deliver(TWO, &append(Term(1), previous, 1, index - 1), &entries(Term(1), index, &[PRECIOUS]));
}

#[test]
fn damage_after_an_idle_second_is_no_torn_write() {
    let mut bench = Bench::new();
    bench.send(ALICE, &[Request::Submit(submit(1, PRECIOUS))]);
    // The lane runs only when it asks to, as in production.
    let until = bench.clock.0.get() + 1_000_000_000;
    while bench.clock.0.get() < until {
        let wake = bench.lane.turn().unwrap().next_wake.0;
        let is_writing = bench.lane.context.log.writer().oldest_write().is_some();
        let now = bench.clock.0.get() + 1000;
        bench.clock.0.set(if is_writing { now } else { wake.max(now) });
    }
    assert_eq!(bench.received(ALICE), [committed(1, 2)]);
    assert_proven(&mut bench);
    let writes = bench.lane.log_metrics().writes;
    bench.run_turns(300, &[]);
    assert_eq!(bench.lane.log_metrics().writes, writes, "one proof is enough");
}

#[test]
fn busy_lane_writes_no_proofs() {
    let mut bench = Bench::new();
    bench.turn().unwrap();
    let writes = bench.lane.log_metrics().writes;
    for request in 1..=50 {
        bench.send(ALICE, &[Request::Submit(submit(request, b"busy"))]);
        bench.run_turns(4, &[]);
    }
    assert_eq!(bench.lane.log_metrics().writes, writes + 50);
}

#[test]
fn damage_after_a_stop_under_load_is_no_torn_write() {
    let mut bench = Bench::with_voters(3, 16);
    let mut is_stopped = false;
    for index in 1..5000 {
        if index == 10 {
            bench.lane.drain();
        }
        // The leader never pauses, and the clients never close.
        replicate(&mut bench, index);
        bench.advance_clock(Duration::from_millis(1));
        is_stopped = bench.turn().is_err();
        if is_stopped {
            break;
        }
    }
    assert!(is_stopped && bench.lane.is_log_proven());
    assert_proven(&mut bench);
}

#[test]
fn follower_reports_and_keeps_committed_entries_that_a_leader_lacks() {
    let mut bench = Bench::with_voters(3, 16);
    for index in 1..=4 {
        replicate(&mut bench, index);
        bench.turn().unwrap();
    }
    let after = |index| EntryId { term: Term(1), index: Index(index) };
    bench.deliver(THREE, &append(Term(2), after(3), 1, 0), &entries(Term(2), 4, &[b"replaces an uncommitted one"]));
    bench.turn().unwrap();
    assert_eq!(bench.lane.shards[0].raft.lost_commit(), None);

    for _ in 0..2 {
        bench.deliver(TWO, &append(Term(3), after(1), 1, 0), &entries(Term(3), 2, &[b"replaces a committed one"]));
        bench.turn().unwrap();
    }
    let loss = LostCommit { leader: TWO, term: Term(3), first: Index(2), last: Index(3) };
    assert_eq!(bench.lane.shards[0].raft.lost_commit(), Some(loss));
    assert_eq!(bench.lane.observer().0, [loss], "it is reported once");

    // A leader's probe carries no entries.
    bench.sent();
    bench.deliver(THREE, &append(Term(4), EntryId { term: Term(3), index: Index(3) }, 0, 0), &[]);
    bench.take_turns(3);
    assert_eq!(bench.lane.observer().0[1..], [LostCommit { leader: THREE, term: Term(4), first: Index(3), ..loss }]);
    assert_eq!(bench.sent(), []);
    bench.run_turns(1000, &[]);
    assert_ne!(bench.lane.shards[0].raft.leader(), Some(THREE));
    assert!(bench.lane.shards[0].raft.lost_commit().is_some(), "it outlasts the leader's silence");
    assert_eq!(bench.lane.term_at(ShardId(0), Index(3)), Some(Term(1)));
}

#[test]
fn follower_acknowledges_only_what_its_leader_has_compared() {
    let mut bench = Bench::with_voters(3, 16);
    for index in 1..=4 {
        replicate(&mut bench, index);
        bench.turn().unwrap();
    }
    bench.take_turns(3);
    bench.sent();
    bench.deliver(THREE, &append(Term(2), EntryId { term: Term(1), index: Index(1) }, 0, 0), &[]);
    bench.take_turns(3);
    let sent = bench.sent();
    assert!(
        matches!(&sent[..], [(THREE, crate::raft::Message::AppendAccepted(ack))] if ack.matched() == Index(1)),
        "{sent:?}"
    );
}

#[test]
fn follower_spares_its_leader_the_entries_that_both_have_committed() {
    let mut bench = Bench::with_voters(3, 16);
    for index in 1..=9 {
        replicate(&mut bench, index);
        bench.take_turns(3);
    }
    bench.sent();
    bench.deliver(THREE, &append(Term(2), EntryId::default(), 0, 7), &[]);
    bench.take_turns(3);
    let sent = bench.sent();
    assert!(
        matches!(&sent[..], [(THREE, crate::raft::Message::AppendAccepted(ack))] if ack.matched() == Index(6)),
        "{sent:?}"
    );
}
