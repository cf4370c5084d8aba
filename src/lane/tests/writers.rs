//! The conditions on the records of writers.

use super::peers::{THREE, TWO};
use super::*;
use crate::types::Stamp;

const OPENING: u64 = 1000;

fn open(generation: u32) -> Request<'static> {
    Request::OpenWriter { request: OPENING, shard: ShardId(0), generation: Epoch(generation) }
}

/// The number of the request is the number of the record.
fn numbered(generation: u32, number: u64) -> Request<'static> {
    Request::Numbered(SubmitRequest { epoch: Epoch(generation), ..submit(number, b"record") })
}

fn opened(index: u64, last: u64) -> (u64, Outcome) {
    let id = EntryId { term: Term(1), index: Index(index) };
    (OPENING, Outcome::Committed { id, timestamp: Timestamp(last) })
}

fn behind(request: u64, generation: u32, number: u64) -> (u64, Outcome) {
    (request, Outcome::Behind { last: Stamp::new(Epoch(generation), Timestamp(number)) })
}

#[test]
fn only_the_next_number_of_the_newest_writer_is_appended() {
    let mut bench = Bench::new();
    let mut ask = |client, requests: &[Request<'_>]| {
        bench.send(client, requests);
        bench.run_and_receive(client)
    };
    assert_eq!(ask(ALICE, &[numbered(1, 1)]), [behind(1, 0, 0)]);
    assert_eq!(ask(ALICE, &[open(1), numbered(1, 1)]), [opened(2, 0), committed(1, 3)]);
    assert_eq!(ask(ALICE, &[numbered(1, 1), numbered(1, 3)]), [behind(1, 1, 1), behind(3, 1, 1)]);
    assert_eq!(ask(BOB, &[open(1), open(3)]), [behind(OPENING, 1, 1); 2]);
    assert_eq!(ask(BOB, &[open(2)]), [opened(4, 1)]);
    assert_eq!(ask(ALICE, &[numbered(1, 2)]), [behind(2, 2, 1)]);
    assert_eq!(ask(BOB, &[numbered(2, 2)]), [committed(2, 5)]);
    assert_eq!(ask(ALICE, &[numbered(1, 3)]), [behind(3, 2, 2)], "the loser's pipeline stays out");
}

#[test]
fn shard_with_a_writer_takes_no_plain_record() {
    let mut bench = Bench::new();
    let forged = SubmitRequest { session: record::WRITER_SESSION, epoch: Epoch(1), ..submit(1, b"x") };
    bench.send(ALICE, &[open(1), Request::Submit(forged), Request::Submit(submit(2, b"x"))]);
    bench.send(ALICE, &[part(3, b"first", 4), part(3, b"last", 0)].map(Request::Submit));
    let mut outcomes = bench.run_and_receive(ALICE);
    outcomes.sort_by_key(|(request, _)| *request);
    assert_eq!(outcomes, [(1, Outcome::Invalid), (2, Outcome::Forbidden), (3, Outcome::Forbidden), opened(2, 0)]);
}

#[test]
fn refusal_waits_for_the_commit_of_the_record_that_it_names() {
    let mut bench = Bench::leader();
    bench.send(ALICE, &[open(1), numbered(1, 1), numbered(1, 1)]);
    bench.run_turns(2, &[]);
    assert_eq!(bench.received(ALICE), []);
    bench.run_turns(20, &[TWO, THREE]);
    let outcomes = bench.received(ALICE);
    assert!(outcomes.contains(&behind(1, 1, 1)) && outcomes.contains(&committed(1, 3)), "{outcomes:?}");
}
