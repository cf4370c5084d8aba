//! The gateway leaves its followers room.

use super::trio::{HEARTBEAT, TIMEOUT, Trio};
use super::*;
use crate::types::Access;
use crate::wire::client::SNAPSHOT_SERIAL;

/// Returns lanes with a partition and a catalog. The logs of the `short` followers have four segments.
fn gateway_trio(short: &[usize]) -> Trio {
    let mut trio = Trio::open(2, |_, _| log::ClosingMark::default());
    for (node, lane) in trio.lanes.iter_mut().enumerate() {
        if short.contains(&node) {
            let options = log::LogOptions { node: lane.context.options.node, ..log_options(2, 4) };
            lane.context.log = Log::open(MemDisk::new(512, SEGMENT_BYTES), BufferPool::new(4), options).unwrap().0;
        }
        lane.reserve_shards(0..2);
    }
    let mut trio = trio.led_by_first();
    trio.lanes[0].context.clients.restrict(ALICE, Access::Gateway);
    trio
}

/// Submits a record of the gateway. Returns its outcome, if it has one within ten election timeouts.
fn outcome_of(trio: &mut Trio, shard: ShardId, serial: u64) -> Option<Outcome> {
    let payload = vec![7; 400_000];
    trio.request(&Request::Submit(SubmitRequest { shard, serial, ..submit(1, &payload) }), &payload);
    (0..10 * TIMEOUT.as_millis()).find_map(|_| {
        trio.turn();
        match crate::wire::client::decode_replies(&trio.take_replies().pop()?).unwrap().next()? {
            Reply::Outcome { outcome, .. } => Some(outcome),
            other => panic!("{other:?}"),
        }
    })
}

fn commits(trio: &mut Trio, shard: ShardId, serial: u64) -> bool {
    matches!(outcome_of(trio, shard, serial), Some(Outcome::Committed { .. }))
}

#[test]
fn gateway_leaves_a_majority_the_room_for_a_snapshot() {
    for shard in [ShardId(0), ShardId(1)] {
        let mut trio = gateway_trio(&[1, 2]);
        while commits(&mut trio, shard, 0) {}
        assert_eq!(outcome_of(&mut trio, shard, 0), Some(Outcome::LogFull));
        assert!(commits(&mut trio, shard, SNAPSHOT_SERIAL));
        let through = trio.lanes[0].status(shard).unwrap().commit.previous();
        trio.request(&Request::Release { request: 2, shard, through }, &[]);
        trio.run_for(4 * HEARTBEAT);
        trio.take_replies();
        assert!(commits(&mut trio, shard, 0));
    }
}

#[test]
fn one_full_follower_stops_the_gateway_only_while_the_other_is_silent() {
    let (mut trio, shard) = (gateway_trio(&[1]), ShardId(1));
    while !trio.lanes[1].context.log.space().has_spent_reserve() {
        assert!(commits(&mut trio, shard, 0));
    }
    trio.isolate(2);
    assert!((0..2).all(|_| commits(&mut trio, shard, 0)), "a late acknowledgement is no silence");
    trio.run_for(2 * TIMEOUT);
    assert_eq!(outcome_of(&mut trio, shard, 0), Some(Outcome::LogFull));
    assert!(commits(&mut trio, shard, SNAPSHOT_SERIAL));
    trio.cuts.clear();
    trio.run_for(2 * TIMEOUT);
    assert!((0..30).all(|_| commits(&mut trio, shard, 0)));
}
