//! Reports to engine threads, and replay by replicas, on three nodes of this process.

use std::collections::BTreeMap;
use std::time::Instant;

use plimsoll::client::CommittedItem;
use plimsoll::client::ring::StreamEvent;
use plimsoll::raft::Role;
use plimsoll::types::{Acks, Epoch, Index, NodeId, ShardId, Stamp, Term, Timestamp};
use plimsoll::watermark::replay::ENTRY_OVERHEAD_BYTES;
use plimsoll::wire::client::{Outcome, StreamRequest};

use crate::nodes::{assert_committed, submit};
use crate::streams::{at, is_committed};
use crate::trio::Trio;
use crate::{PATIENCE, record};

const SHARDS: u32 = 2;
const ROUNDS: u64 = 40;
const RECORD_BYTES: usize = 300;

fn by_stream(replayed: &[(ShardId, Stamp, Vec<u8>)]) -> BTreeMap<ShardId, Vec<(Stamp, Vec<u8>)>> {
    let mut streams = BTreeMap::<_, Vec<_>>::new();
    for (shard, stamp, bytes) in replayed {
        streams.entry(*shard).or_default().push((*stamp, bytes.clone()));
    }
    streams
}

/// Returns the epoch in which every shard accepts records, if it is the same.
fn open_epoch(engine: &Trio) -> Option<Epoch> {
    let mut epochs = (0..SHARDS)
        .map(|shard| Some(engine.clients[&engine.accepting_node(shard)?].streams[shard as usize].role()?.epoch));
    let first = epochs.next()??;
    epochs.all(|epoch| epoch == Some(first)).then_some(first)
}

/// Returns the ends of epochs that each stream of each node has reported.
fn reported_ends(engine: &Trio) -> Vec<Vec<Stamp>> {
    let streams = engine.clients.keys().flat_map(|node| (0..SHARDS).map(|shard| (*node, ShardId(shard))));
    let ends = streams.map(|stream| {
        let events = engine.events.iter().filter(|(node, shard, _)| (*node, *shard) == stream);
        events
            .filter_map(|(.., event)| if let StreamEvent::EpochClosed(last) = event { Some(*last) } else { None })
            .collect()
    });
    ends.collect()
}

/// Lets the streams of a node read their logs, as an engine's threads do.
fn follow(engine: &mut Trio, node: NodeId) {
    for stream in &mut engine.clients.get_mut(&node).unwrap().streams {
        stream.follow(Index(1));
    }
}

#[test]
fn replicas_replay_the_same_records_across_a_leader_change() {
    let mut engine = Trio::start("replicas", SHARDS, 1 << 20);
    for node in engine.nodes.running() {
        follow(&mut engine, node);
    }
    engine.register(0..SHARDS);
    submit_all(&mut engine, Epoch(0));

    // Stops the leader of shard 1 in order, which changes the leader and therefore the epoch. If it also leads shard 0,
    // that may be a second change: each lane transfers its leaderships by itself, possibly in the next epoch.
    let before = [0, 1].map(|shard| engine.leader(shard));
    let gone = before[1].unwrap();
    engine.stop_node(gone);
    let from = engine.events.len();
    engine.poll_until("a later epoch opens in both streams", |engine| {
        open_epoch(engine).is_some_and(|epoch| epoch > Epoch(0))
    });
    let mut gained = Vec::new();
    let mut owed = 0;
    for &(node, shard, event) in &engine.events[from..] {
        if let StreamEvent::Role(role) = event
            && role.role == Role::Leader
        {
            gained.push((shard, role.term));
            if role.epoch == Epoch(0) && before[shard.0 as usize] != Some(node) {
                // The new leader owes the epoch a cut, although the stream is open.
                assert!(!role.takes_records, "{role:?}");
                owed += usize::from(role.open && !role.closing);
            }
        }
    }
    assert!(gained.iter().any(|&(shard, term)| shard == ShardId(1) && term > Term(1)));
    assert!(owed > 0, "no leader reported that it owed the cut before the epoch was closing");
    let epoch = open_epoch(&engine).unwrap();
    submit_all(&mut engine, epoch);

    // The stopped node returns, reads the logs from the beginning, and must replay the same records.
    engine.start_stopped();
    follow(&mut engine, gone);
    let expected = expected([Epoch(0), epoch]);
    // The epochs between have no records.
    let ends = (0..epoch.0)
        .map(|ended| if ended == 0 { stamp(Epoch(0), ROUNDS, 0) } else { Stamp::epoch_start(Epoch(ended)) });
    let ends = ends.collect::<Vec<_>>();
    let total = expected.values().map(Vec::len).sum::<usize>();
    engine.poll_until("every replica has replayed all records up to the watermark", |engine| {
        engine.clients.values().all(|client| client.replayed.len() >= total)
            && reported_ends(engine).iter().all(|found| found.len() >= ends.len())
    });
    assert_eq!(reported_ends(&engine), vec![ends; 3 * SHARDS as usize], "every stream reports each end once");
    for client in engine.clients.values() {
        assert_eq!(by_stream(&client.replayed), expected);
        assert_eq!(client.replica.replay().counters().dead, 1, "the last record of epoch 0 in stream 1 is dead");
    }
    engine.stop();
}

/// Returns the records that the watermark covers in two epochs: all but the last of stream 1, which is beyond stream 0.
fn expected(epochs: [Epoch; 2]) -> BTreeMap<ShardId, Vec<(Stamp, Vec<u8>)>> {
    let mut streams = BTreeMap::<_, Vec<_>>::new();
    for epoch in epochs {
        for (round, shard) in all_rounds().filter(|&round| round != (ROUNDS, SHARDS - 1)) {
            let stamp = stamp(epoch, round, shard);
            streams.entry(ShardId(shard)).or_default().push((stamp, record(u64::from(shard), round, RECORD_BYTES)));
        }
    }
    streams
}

fn all_rounds() -> impl Iterator<Item = (u64, u32)> {
    (1..=ROUNDS).flat_map(|round| (0..SHARDS).map(move |shard| (round, shard)))
}

fn stamp(epoch: Epoch, round: u64, shard: u32) -> Stamp {
    Stamp::new(epoch, Timestamp(2 * round + u64::from(shard)))
}

/// Submits the records of one epoch to the leaders, and waits until all are committed.
fn submit_all(engine: &mut Trio, epoch: Epoch) {
    let from = engine.events.len();
    for (round, shard) in all_rounds() {
        let leader = engine.accepting_node(shard).unwrap();
        let bytes = record(u64::from(shard), round, RECORD_BYTES);
        let stamp = stamp(epoch, round, shard);
        engine.attachment(leader, shard).submit(&bytes, stamp.timestamp, stamp.epoch, Acks::Quorum).unwrap();
    }
    engine.poll_until("all records have an outcome", |engine| {
        engine.clients.values().flat_map(|client| &client.streams).all(|stream| stream.outstanding() == 0)
    });
    let mut committed = 0;
    for (.., event) in &engine.events[from..] {
        if let StreamEvent::Completed { outcome, .. } = event {
            assert!(is_committed(*outcome), "{outcome:?}");
            committed += 1;
        }
    }
    assert_eq!(committed, ROUNDS * u64::from(SHARDS));
}

/// Each apply on the leader submits the next record, as Mako's benchmark does, while the applied record is still
/// borrowed. It uses a second attachment: the borrow checker forbids the stream's own.
#[test]
fn every_node_applies_all_records_once_in_order() {
    const SEEDS: u64 = 8;
    const RECORDS: u64 = 3000;
    let mut engine = Trio::start("apply", 1, 1 << 20);
    let leader = engine.leader(0).unwrap();
    let mut within = engine.nodes.attach(leader, 0, 9);
    let mut next = 0;
    let mut submit_next = || {
        if next < RECORDS {
            submit(&mut within, &u64::to_le_bytes(next), Stamp::ZERO, assert_committed);
            next += 1;
        }
        within.poll(|_| ());
    };
    (0..SEEDS).for_each(|_| submit_next());
    let mut applied: Vec<Vec<(Index, u64)>> = vec![Vec::new(); engine.clients.len()];
    engine.clients.values_mut().for_each(|client| client.streams[0].follow(Index(1)));
    let until = Instant::now() + PATIENCE;
    while applied.iter().any(|applied| applied.len() < RECORDS as usize) {
        let counts: Vec<usize> = applied.iter().map(Vec::len).collect();
        assert!(Instant::now() < until, "applied {counts:?} of {RECORDS}");
        for (at, client) in engine.clients.values_mut().enumerate() {
            let stream = &mut client.streams[0];
            stream.poll(|_| ());
            while let Some(item) = stream.next_item().unwrap() {
                let CommittedItem::Record(record) = item else { continue };
                if at == leader.0 as usize - 1 {
                    submit_next();
                }
                let number = u64::from_le_bytes(record.payload.try_into().unwrap());
                applied[at].push((record.id.index, number));
            }
        }
        std::thread::yield_now();
    }
    let first = applied[0][0].0;
    let expected: Vec<_> = (0..RECORDS).map(|number| (Index(first.0 + number), number)).collect();
    applied.iter().for_each(|applied| assert_eq!(*applied, expected));
    drop(within);
    engine.stop();
}

#[test]
fn deferred_records_are_owned_and_bounded() {
    const BYTES_MAX: usize = 64 << 10;
    const RECORDS: u64 = 500;
    const LEN: usize = 1000;
    let mut engine = Trio::start("deferred", 2, BYTES_MAX);
    engine.register(0..2);
    let record = |number: u64| -> Vec<u8> { (0..LEN as u64).map(|at| (at * 31 + number * 7) as u8).collect() };
    let deferred = |engine: &Trio| -> Vec<usize> {
        engine.clients.values().map(|client| client.replica.replay().deferred_bytes()).collect()
    };
    // Stream 1 is at zero, so the watermark covers none of these records. They exceed the bound eight times.
    for number in 1..=RECORDS {
        engine.commit(0, at(0, number), &record(number));
        assert!(deferred(&engine).iter().all(|bytes| *bytes <= BYTES_MAX));
    }
    engine.poll_until("every replica's queue is full", |engine| {
        deferred(engine).iter().all(|bytes| bytes + ENTRY_OVERHEAD_BYTES + LEN > BYTES_MAX)
    });
    // The queue stays full, but this delays no commits.
    (0..100).for_each(|_| engine.poll());
    assert!(deferred(&engine).iter().all(|bytes| *bytes <= BYTES_MAX), "{:?}", deferred(&engine));
    assert!(engine.clients.values().all(|client| client.replayed.is_empty()));

    // The watermark moves beyond the deferred records, then beyond all records.
    let half = RECORDS / 2;
    engine.commit(1, at(0, half), b"of stream 1");
    engine.poll_until("half is replayed", |engine| {
        assert!(deferred(engine).iter().all(|bytes| *bytes <= BYTES_MAX + ENTRY_OVERHEAD_BYTES + b"of stream 1".len()));
        engine.clients.values().all(|client| client.replayed.len() as u64 == half + 1)
    });
    engine.request(1, StreamRequest::Advance(at(0, RECORDS)));
    engine.poll_until("all is replayed", |engine| {
        engine.clients.values().all(|client| client.replayed.len() as u64 == RECORDS + 1)
    });
    assert_eq!(deferred(&engine), [0; 3]);
    // The rings that carried these records were overwritten many times since, so the replica must own its copies.
    let expected: Vec<_> = (1..=RECORDS).map(|number| (at(0, number), record(number))).collect();
    for client in engine.clients.values() {
        let of_stream_0 = client.replayed.iter().filter(|(shard, ..)| *shard == ShardId(0));
        let found: Vec<_> = of_stream_0.map(|(_, stamp, bytes)| (*stamp, bytes.clone())).collect();
        assert!(found == expected, "a replica has replayed the wrong records");
    }
    engine.stop();
}

#[test]
fn empty_and_late_streams_hold_the_watermark() {
    let mut engine = Trio::start("late", 3, 1 << 20);
    engine.register(0..2);
    for timestamp in [10, 20, 30] {
        engine.commit(0, at(0, timestamp), b"an entry");
    }
    // Every node knows that stream 0 has reached 30, and that stream 1 is still at zero.
    engine.await_position(0, at(0, 30));
    engine.await_watermark(Stamp::ZERO);
    assert_eq!(engine.watermarks(), []);

    // Stream 2 registers at the registry stream's position, 30. So it may submit 31.
    engine.register(2..3);
    let outcome = engine.request(1, StreamRequest::Advance(at(0, 100)));
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    engine.commit(0, at(0, 50), b"an entry");
    engine.await_position(0, at(0, 50));
    engine.await_position(2, at(0, 30));
    engine.await_watermark(at(0, 30));
    assert_eq!(engine.submit(2, at(0, 30), b"too late"), Outcome::Behind { last: at(0, 30) });
    engine.commit(2, at(0, 31), b"an entry");
    engine.await_watermark(at(0, 31));
    let watermarks = engine.watermarks();
    assert!(watermarks.iter().all(|stamp| [at(0, 30), at(0, 31)].contains(stamp)), "{watermarks:?}");
    assert!(engine.clients.values().all(|client| client.replayed.last().unwrap().0 == ShardId(2)));
    engine.stop();
}

#[test]
fn transfer_of_one_shard_ends_the_epoch_of_all() {
    let mut engine = Trio::start("epochs", 2, 1 << 20);
    engine.register(0..2);
    engine.commit(0, at(0, 10), b"an entry");
    engine.commit(1, at(0, 12), b"an entry");
    let old = engine.leader(1).unwrap();
    let new = engine.nodes.cluster.ids().into_iter().find(|id| *id != old).unwrap();
    let term = engine.clients[&old].streams[1].role().unwrap().term;

    let from = engine.events.len();
    engine.attachment(old, 1).transfer(new).unwrap();
    let is_reported = |engine: &Trio, node: NodeId, gained: bool| {
        engine.events[from..].iter().any(|event| match event {
            (at, ShardId(1), StreamEvent::Role(role)) if *at == node => {
                (role.role == Role::Leader) == gained && role.term > term
            }
            _ => false,
        })
    };
    engine.poll_until("the old leader reports its loss and the new one its gain", |engine| {
        is_reported(engine, old, false) && is_reported(engine, new, true)
    });
    // Shard 0 keeps its leader, but its epoch ends, too, at the same stamp on every node.
    engine.poll_until("every node reports epoch 1", |engine| {
        let mut roles = engine.clients.values().flat_map(|client| &client.streams).map(|stream| stream.role().unwrap());
        roles.all(|role| role.epoch == Epoch(1))
    });
    engine.poll_until("both accept records", |engine| (0..2).all(|shard| engine.accepting_node(shard).is_some()));
    for shard in 0..2 {
        assert_eq!(engine.submit(shard, at(0, 50), b"late"), Outcome::EpochClosed { open: Epoch(1) });
        engine.commit(shard, at(1, 1), b"an entry");
    }
    engine.await_watermark(at(1, 1));
    for client in engine.clients.values() {
        let mut replayed: Vec<_> = client.replayed.iter().map(|(shard, stamp, _)| (*stamp, shard.0)).collect();
        replayed.sort_unstable();
        // Stream 0 may have lost records beyond 10, and stream 1 beyond 12. So of epoch 0, records up to 10 live.
        assert_eq!(replayed, [(at(0, 10), 0), (at(1, 1), 0), (at(1, 1), 1)]);
        assert_eq!(client.replica.replay().counters().dead, 1);
    }
    engine.stop();
}
