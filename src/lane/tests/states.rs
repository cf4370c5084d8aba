//! A leader accepts the parts of one state at a time, and keeps room for the next state.

use super::health::turn_with_stuck_followers;
use super::peers::{THREE, TWO};
use super::*;
use crate::raft::Fitness;
use crate::types::Charter;
use crate::wire::charter::CharterNote;
use crate::wire::client::BusyReason;

#[test]
fn part_is_accepted_only_from_a_copy_that_has_read_all_parts() {
    let mut bench = Bench::with_shards(1, 1, 16);
    bench.run_turns(100, &[]);
    let mut offer = |unread: u64| {
        let part =
            SubmitRequest { session: record::STATE_SESSION, timestamp: Timestamp(unread), ..submit(1, &[0; 32]) };
        bench.send(ALICE, &[Request::Submit(part)]);
        bench.run_and_receive(ALICE)[0].1
    };
    let Outcome::Committed { id, .. } = offer(2) else { panic!("the first part is rejected") };
    assert_eq!(offer(id.index.0), Outcome::Busy(BusyReason::Earlier));
    assert!(matches!(offer(id.index.0 + 1), Outcome::Committed { .. }));
    assert!(matches!(offer(0), Outcome::Committed { .. }), "timestamp 0 sets no condition");
    assert_eq!(bench.lane.peek(ShardId(0), id.index).unwrap().timestamp, 0);
}

/// The submit waited for a commit that full followers never allow, and blocked the releases behind it.
#[test]
fn submit_that_waits_for_room_is_answered_if_nothing_commits() {
    let payload = vec![7; 300_000];
    let short = [submit(1, &payload)];
    let long = [part(1, &payload, payload.len()), part(1, &payload, 0)];
    for record in [&short[..], &long[..]] {
        let options = log::LogOptions { reclaim: log::Reclaim::Oldest, ..log_options(2, 4) };
        let log = Log::open(MemDisk::new(512, SEGMENT_BYTES), BufferPool::new(8), options).unwrap();
        let mut bench = Bench::with_log(3, log, COMMIT_NOTICE).elected();
        let (shard, charter) = (ShardId(0), Charter::default());
        let note = CharterNote { shard, charter, wants_answer: false, file_keeps: false, file_reserves: false };
        let mut frame = FrameBuilder::new(FrameKind::Peer);
        frame.push(&note.encode(), 0);
        let frame = frame.finish();
        bench.lane.link_mut().inbox.extend([TWO, THREE].map(|peer| (peer, frame.to_vec())));
        let state = SubmitRequest { shard: ShardId(1), session: record::STATE_SESSION, ..submit(0, &[0; 32]) };
        bench.send(BOB, &[Request::Submit(state)]);
        bench.run_turns(10, &[TWO, THREE]);
        assert!(matches!(bench.received(BOB)[..], [(0, Outcome::Committed { .. })]));

        let written = bench.lane.status(shard).unwrap().commit;
        for _ in 0..150 {
            record.iter().for_each(|part| bench.send(ALICE, &[Request::Submit(*part)]));
        }
        bench.send(ALICE, &[Request::Release { request: 2, shard, through: written }]);
        let mut outcomes = Vec::new();
        for _ in 0..1000 {
            turn_with_stuck_followers(&mut bench, written, Fitness::Impaired);
            outcomes.extend(bench.received(ALICE));
        }
        assert!(outcomes.contains(&(1, Outcome::Busy(BusyReason::Room))), "{outcomes:?}");
        assert!(bench.transport.0.borrow().inbox.is_empty(), "the release is still unread");
    }
}
