//! The lessons of `tests/lessons` that need control over a lane's time and peers.

use super::peers::{THREE, TWO, append, entries};
use super::*;
use crate::raft::message::{Ack, Message};

/// A timer of a millisecond woke idle lanes, another one polled for replies, and applying slept for one more. That was
/// 2.3 of the 2.6 ms of a commit. Here a commit completes while the clock stands still.
#[test]
fn n11_commit_waits_for_no_timer() {
    let mut bench = Bench::leader();
    bench.settle();
    let now = bench.clock.0.get();
    for request in 1..=100 {
        bench.send(ALICE, &[Request::Submit(submit(request, b"a record"))]);
        // The first turn appends, sends and writes the record. The second one processes the results and answers.
        assert!(bench.lane.turn().unwrap().work > 0);
        bench.reply_from_peers();
        assert!(bench.lane.turn().unwrap().work > 0);
        let replies = bench.received(ALICE);
        assert!(matches!(replies[..], [(of, Outcome::Committed { .. })] if of == request), "{request}: {replies:?}");
        // The third turn processes the peer that the quorum did not need.
        bench.lane.turn().unwrap();
    }
    assert_eq!(bench.clock.0.get(), now);

    // A follower acknowledges an entry in the turn in which its disk finishes.
    let mut bench = Bench::with_voters(3, 16);
    bench.turn().unwrap();
    let now = bench.clock.0.get();
    let mut last = EntryId::default();
    for index in 1..=100 {
        let message = append(Term(1), last, 1, index - 1);
        bench.deliver(TWO, &message, &entries(Term(1), index, &[b"a record"]));
        last = EntryId { term: Term(1), index: Index(index) };
        (0..2).for_each(|_| assert!(bench.lane.turn().unwrap().work > 0));
        let mut acks = bench.sent().into_iter().filter_map(|(to, message)| match message {
            Message::AppendAccepted(ack) => Some((to, ack.matched())),
            _ => None,
        });
        assert_eq!(acks.next_back(), Some((TWO, Index(index))));
    }
    assert_eq!(bench.clock.0.get(), now);
}

/// A single group for all partitions made each wait for all others. Here one of two shards has no quorum.
#[test]
fn n12_shard_without_quorum_delays_no_other_shard_of_its_lane() {
    let mut bench = Bench::with_shards(3, 2, 16);
    let (stalled, goes_on) = (ShardId(0), ShardId(1));
    while [stalled, goes_on].iter().any(|shard| bench.lane.status(*shard).unwrap().commit == Index(0)) {
        bench.run_turns(1, &[TWO, THREE]);
    }
    bench.settle();
    // From now on the peers ignore all messages about the stalled shard.
    bench.send(ALICE, &[Request::Submit(SubmitRequest { shard: stalled, ..submit(1000, b"waits") })]);
    for request in 1..=100 {
        let requests = [Request::Submit(SubmitRequest { shard: goes_on, ..submit(request, b"goes on") })];
        bench.send(BOB, &requests);
        bench.lane.turn().unwrap();
        for (to, shard, message) in bench.sent_of_shards() {
            if let (true, Message::Append { term, previous, count, round, .. }) = (shard == goes_on, message) {
                let matched = Index(previous.index.0 + u64::from(count));
                bench.deliver_to_shard(to, shard, &Message::AppendAccepted(Ack::received(term, matched, round)), &[]);
            }
        }
        bench.lane.turn().unwrap();
        let frames = core::mem::take(&mut bench.transport.0.borrow_mut().outbox);
        let replies: Vec<_> =
            frames.iter().flat_map(|(to, frame)| decode_replies(frame).unwrap().map(|it| (*to, it))).collect();
        assert!(
            matches!(replies[..], [(BOB, Reply::Outcome { request: of, outcome: Outcome::Committed { .. } })] if of == request),
            "{request}: {replies:?}"
        );
    }
    assert_eq!(bench.lane.pending_requests(), 1, "the submit to the stalled shard has no outcome yet");
}

/// A record too long for any frame was resent forever. Now such a record is rejected at its first part.
#[test]
fn n10_record_above_the_limit_is_rejected_once() {
    let mut bench = Bench::new();
    let payload = [7; 1000];
    let mut more_bytes = RECORD_BYTES_MAX;
    for _ in 0..10 {
        bench.send(ALICE, &[Request::Submit(part(1, &payload, more_bytes))]);
        more_bytes -= payload.len();
    }
    bench.send(ALICE, &[Request::Submit(submit(2, b"the next one"))]);
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Invalid), committed(2, 2)]);
    assert_eq!(bench.lane.context.admission.assembling_bytes, 0);
}
