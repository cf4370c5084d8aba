//! Releases of entries that nobody needs any more.

use super::health::settled_leader;
use super::*;
use crate::raft::Message;

#[test]
fn release_makes_room_in_a_full_log() {
    let mut bench = Bench::with_segments(2);
    let payload = vec![7; ENTRY_PAYLOAD_BYTES_MAX];
    let (mut last, mut request) = (Index::ZERO, 0);
    loop {
        request += 1;
        bench.send(ALICE, &[Request::Submit(submit(request, &payload))]);
        match bench.run_and_receive(ALICE)[..] {
            [(_, Outcome::Committed { id, .. })] => last = id.index,
            [(_, Outcome::LogFull)] => break,
            ref other => panic!("{other:?}"),
        }
    }
    let release = |request, through| Request::Release { request, shard: ShardId(0), through };
    bench.send(ALICE, &[release(100, last.next())]);
    assert_eq!(bench.run_and_receive(ALICE), [(100, Outcome::Invalid)], "this entry is not committed");
    bench.send(ALICE, &[release(101, last)]);
    assert!(matches!(bench.run_and_receive(ALICE)[..], [(101, Outcome::Committed { .. })]));
    bench.send(ALICE, &[release(102, last)]);
    assert_eq!(bench.run_and_receive(ALICE), [(102, Outcome::Accepted)], "it is released already");

    for request in 200..240 {
        bench.send(ALICE, &[Request::Submit(submit(request, &payload))]);
        match bench.run_and_receive(ALICE)[..] {
            [(_, Outcome::Committed { id, .. })] => bench.send(ALICE, &[release(request + 100, id.index)]),
            ref other => panic!("{other:?}"),
        }
        bench.run_and_receive(ALICE);
    }
    let (shard, first) = (ShardId(0), bench.lane.context.log.first(ShardId(0)));
    assert!(first > last, "the log has lapped: it begins with {first}");
    bench.send(BOB, &[Request::Read { request: 1, shard, from: Index(1), bytes_max: 1, wait: false }]);
    assert_eq!(bench.run_and_receive(BOB), [(1, Outcome::Compacted { first })]);
}

/// A leader whose log filled up while it followed others has no room left for a release.
#[test]
fn release_needs_no_room() {
    let mut bench = Bench::with_segments(2);
    bench.send(ALICE, &(1..400).map(|request| Request::Submit(submit(request, b"short"))).collect::<Vec<_>>());
    assert_eq!(bench.run_and_receive(ALICE).len(), 399);
    let payload = vec![7; ENTRY_PAYLOAD_BYTES_MAX];
    while {
        bench.send(ALICE, &[Request::Submit(submit(500, &payload))]);
        matches!(bench.run_and_receive(ALICE)[..], [(_, Outcome::Committed { .. })])
    } {}
    let release = |through| Request::Release { request: 1000, shard: ShardId(0), through };
    // These take room and make none, because the first segment has later entries, too.
    let is_full = (1..400).any(|through| {
        bench.send(ALICE, &[release(Index(through)); 400]);
        bench.run_and_receive(ALICE).contains(&(1000, Outcome::Busy(BusyReason::Room)))
    });
    assert!(is_full, "the log has room for a release");
    let last = bench.lane.status(ShardId(0)).unwrap().commit;
    let is_accepted = (0..10).any(|_| {
        bench.send(ALICE, &[release(last)]);
        matches!(bench.run_and_receive(ALICE)[..], [(1000, Outcome::Committed { .. })])
    });
    assert!(is_accepted, "a release that is repeated makes room for itself");
}

/// An idle shard has only the no-op of its leader. No client ever releases that.
#[test]
fn idle_shard_does_not_keep_a_released_log_full() {
    let mut bench = Bench::with_shards(1, 2, 2).elected();
    let payload = vec![7; ENTRY_PAYLOAD_BYTES_MAX];
    for request in 1..100 {
        bench.send(ALICE, &[Request::Submit(submit(request, &payload))]);
        match bench.run_and_receive(ALICE)[..] {
            [(_, Outcome::Committed { id, .. })] => {
                let release = Request::Release { request: request + 1000, shard: ShardId(0), through: id.index };
                bench.send(ALICE, &[release]);
            }
            ref other => panic!("submit {request}, although everything is released: {other:?}"),
        }
        bench.run_and_receive(ALICE);
    }
}

#[test]
fn release_before_the_first_record_frees_nothing() {
    let mut bench = Bench::with_shards(1, 1, 4).elected();
    bench.send(ALICE, &[Request::Submit(submit(1, b"the first record"))]);
    bench.run_and_receive(ALICE);
    for (through, released) in [(1, 0), (2, 2)] {
        bench.send(ALICE, &[Request::Release { request: 2, shard: ShardId(0), through: Index(through) }]);
        assert!(matches!(bench.run_and_receive(ALICE)[..], [(2, Outcome::Committed { .. })]));
        assert_eq!(bench.lane.log().shard(ShardId(0)).released(), Index(released));
    }
}

/// The second answer said "released before", but nothing had committed the first release.
#[test]
fn release_is_not_reported_before_it_commits() {
    let mut bench = settled_leader(16);
    let release = |request| Request::Release { request, shard: ShardId(0), through: Index(1) };
    bench.send(ALICE, &[release(1), release(2)]);
    bench.run_turns(3, &[]);
    assert_eq!(bench.received(ALICE), [], "no other node has the release");
}

/// A follower with a full log could otherwise keep everything, although it knows that the entries are committed, until
/// the leader has committed an entry of its own term. That may need this follower (seed 21075111).
#[test]
fn followers_learn_of_a_release_before_the_leader_knows_the_commit() {
    let mut bench = settled_leader(16);
    bench.send(ALICE, &[Request::Submit(submit(1, b"not committed here"))]);
    bench.run_turns(3, &[]);
    let last = bench.lane.status(ShardId(0)).unwrap().last.index;
    bench.send(ALICE, &[Request::Release { request: 2, shard: ShardId(0), through: last }]);
    bench.turn().unwrap();
    assert_eq!(bench.received(ALICE), [(2, Outcome::Busy(BusyReason::Earlier))]);
    let mut told = Vec::new();
    for _ in 0..20 {
        bench.advance_clock(Duration::from_millis(10));
        bench.turn().unwrap();
        let messages = bench.sent_of_shards().into_iter();
        told.extend(messages.filter_map(|(_, _, message)| match message {
            Message::Append { count: 0, released, .. } => Some(released),
            _ => None,
        }));
    }
    assert_eq!(told.last(), Some(&last), "{told:?}");
}
