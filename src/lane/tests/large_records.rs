//! Large records as units: in releases, in reads, and in their turns.

use super::*;
use crate::lane::context::assembly::STALL_MAX;
use crate::limits::ASSEMBLY_BYTES_MAX;

const SHARD: ShardId = ShardId(0);
const CAROL: ClientId = ClientId(3);
const PART_BYTES: usize = ENTRY_PAYLOAD_BYTES_MAX;

impl Bench {
    /// Sends the parts of a record after which these numbers of parts follow.
    fn send_parts(&self, client: ClientId, request: u64, following: core::ops::Range<usize>) {
        let payload = vec![7; PART_BYTES];
        for more in following.rev() {
            self.send(client, &[Request::Submit(part(request, &payload, more * PART_BYTES))]);
        }
    }

    /// Runs until this many requests have committed. Returns their numbers, in the order of the log.
    fn await_commits(&mut self, count: usize) -> Vec<u64> {
        let mut commits = alloc::collections::BTreeMap::new();
        for _ in 0..2000 {
            self.turn().unwrap();
            assert!(self.lane.context.large_records.len_bytes() <= ASSEMBLY_BYTES_MAX);
            for (_, frame) in self.transport.0.borrow_mut().outbox.drain(..) {
                commits.extend(decode_replies(&frame).unwrap().map(|reply| match reply {
                    Reply::Outcome { request, outcome: Outcome::Committed { id, .. } } => (id.index, request),
                    other => panic!("{other:?}"),
                }));
            }
            if commits.len() == count {
                return commits.into_values().collect();
            }
        }
        panic!("only {commits:?} have committed");
    }
}

fn release(request: u64, through: u64) -> Request<'static> {
    Request::Release { request, shard: SHARD, through: Index(through) }
}

#[test]
fn release_ends_between_two_records_that_are_only_on_the_disk() {
    let mut bench = Bench::new();
    for (request, parts) in [(1, 1), (2, 4), (3, 40)] {
        bench.send_parts(ALICE, request, 0..parts);
    }
    bench.await_commits(3);
    assert!(bench.lane.peek(SHARD, Index(5)).is_none());
    for (through, released) in [(5, 2), (30, 6), (46, 46)] {
        bench.send(BOB, &[release(9, through)]);
        bench.await_commits(1);
        assert_eq!(bench.lane.context.log.shard(SHARD).released(), Index(released));
    }
}

#[test]
fn release_spares_the_record_that_is_being_appended() {
    let mut bench = Bench::new();
    bench.send_parts(ALICE, 1, 0..30);
    while bench.lane.status(SHARD).unwrap().commit < Index(3) {
        bench.turn().unwrap();
    }
    bench.send(BOB, &[release(2, bench.lane.status(SHARD).unwrap().commit.0)]);
    assert_eq!(bench.await_commits(2), [1, 2]);
    assert_eq!(bench.lane.context.log.shard(SHARD).released(), Index::ZERO);
}

#[test]
fn read_of_dropped_entries_learns_of_the_next_whole_record() {
    let options = log::LogOptions { reclaim: log::Reclaim::Oldest, ..log_options(1, 4) };
    let log = Log::open(MemDisk::new(512, SEGMENT_BYTES), BufferPool::new(8), options).unwrap();
    let mut bench = Bench::with_log(1, log, COMMIT_NOTICE).elected();
    let begins_record = |index: u64| index % 5 == 2;
    let begins_inside = (1..20).any(|request| {
        bench.send_parts(ALICE, request, 0..5);
        bench.await_commits(1);
        let first = bench.lane.context.log.first(SHARD).0;
        first > 1 && !begins_record(first)
    });
    assert!(begins_inside);
    let first = (bench.lane.context.log.first(SHARD).0..100).find(|index| begins_record(*index)).map(Index).unwrap();
    bench.send(BOB, &[Request::Read { request: 1, shard: SHARD, from: Index(1), bytes_max: 1, wait: false }]);
    assert_eq!(bench.run_and_receive(BOB), [(1, Outcome::Compacted { first })]);
}

#[test]
fn waiting_request_comes_before_the_next_large_record() {
    let mut bench = Bench::new();
    bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(CAROL));
    bench.disk().eager = false;
    bench.send_parts(ALICE, 1, 0..40);
    bench.take_turns(64);
    bench.send(BOB, &[Request::Submit(submit(2, b"short"))]);
    bench.take_turns(4);
    bench.send_parts(CAROL, 3, 0..9);
    bench.take_turns(16);
    // A busy transport does not offer every request in every turn.
    let short = bench.transport.0.borrow_mut().inbox.pop_front().unwrap();
    bench.disk().eager = true;
    bench.take_turns(128);
    bench.transport.0.borrow_mut().inbox.push_back(short);
    assert_eq!(bench.await_commits(3), [1, 2, 3]);
}

#[test]
fn records_that_exceed_the_memory_together_commit_in_turn() {
    let mut bench = Bench::with_segments(32);
    bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(CAROL));
    for more in (0..46).rev() {
        for client in [ALICE, BOB, CAROL] {
            bench.send_parts(client, client.0, more..more + 1);
        }
    }
    assert_eq!(bench.await_commits(3), [1, 2, 3]);
}

#[test]
fn stalled_record_yields_its_memory_unless_it_is_the_oldest() {
    let mut bench = Bench::new();
    let waiting = [REMOTE, CAROL, ClientId(4)];
    bench.transport.0.borrow_mut().inbox.extend(waiting.map(MockEvent::Opened));
    bench.send_parts(ALICE, 1, 1..63);
    bench.send_parts(BOB, 2, 1..63);
    // The later records would fit, but must not overtake.
    for (client, (request, parts)) in waiting.into_iter().zip([(3, 5), (4, 2), (5, 2)]) {
        bench.send_parts(client, request, 0..parts);
    }
    bench.take_turns(160);
    let busy = Outcome::Busy(BusyReason::LargeRecords);
    assert_eq!(bench.received(waiting[2]), [(5, busy)], "the transport holds only two frames");
    bench.advance_clock(STALL_MAX);
    bench.turn().unwrap();
    assert_eq!(bench.received(BOB), [(2, busy)]);
    bench.send_parts(BOB, 2, 0..1);
    bench.send_parts(ALICE, 1, 0..1);
    assert!(bench.await_commits(3).contains(&1));
}

#[test]
fn slow_record_delays_no_records_that_fit_beside_it_in_turn() {
    let mut bench = Bench::with_segments(32);
    bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(CAROL));
    bench.send_parts(ALICE, 1, 30..63);
    for more in (0..52).rev() {
        for client in [BOB, CAROL] {
            bench.send_parts(client, client.0, more..more + 1);
        }
    }
    assert_eq!(bench.await_commits(2), [2, 3]);
}

#[test]
fn chain_has_no_gap_where_a_large_record_does_not_fit() {
    let mut bench = Bench::with_segments(2);
    let chain = Request::Chain { request: 0, shard: SHARD };
    bench.send(ALICE, &[chain]);
    bench.send_parts(ALICE, 1, 0..20);
    bench.send(ALICE, &[Request::Submit(submit(2, b"after the gap"))]);
    bench.send(ALICE, &[chain, Request::Submit(submit(3, b"a new chain"))]);
    let outcomes = bench.run_and_receive(ALICE);
    assert!(matches!(outcomes[0], (1, Outcome::TooLong { .. })), "{outcomes:?}");
    assert_eq!(outcomes[1..], [(2, Outcome::Busy(crate::wire::client::BusyReason::Earlier)), committed(3, 2)]);
}
