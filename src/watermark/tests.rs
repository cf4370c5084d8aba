//! Small histories for each rule of the module, and many random ones against a slow, obvious model.
#![allow(clippy::unwrap_used)]

use alloc::vec;
use alloc::vec::Vec;

use super::replay::{QueueFull, ReplayQueue};
use super::table::WatermarkTable;
use super::*;
use crate::limits::EPOCH_MAX;
use crate::log::record::{FLAG_MORE, RecordError, RecordHeader, RecordKind};
use crate::types::random::Random;
use crate::types::{Epoch, Stamp, Timestamp};

fn at(epoch: u32, timestamp: u64) -> Stamp {
    Stamp::new(Epoch(epoch), Timestamp(timestamp))
}

fn data(epoch: u32, timestamp: u64) -> ControlRecord {
    ControlRecord::Data(at(epoch, timestamp))
}

fn register(stream: u32) -> ControlRecord {
    ControlRecord::Register { stream: ShardId(stream) }
}

fn end(epoch: u32, complete: bool) -> ControlRecord {
    ControlRecord::EndOfEpoch { epoch: Epoch(epoch), complete }
}

fn closed(epoch: u32, last: u64) -> ControlRecord {
    ControlRecord::EpochClosed { epoch: Epoch(epoch), last: Timestamp(last) }
}

fn header_of(record: &ControlRecord) -> RecordHeader {
    let (Stamp { epoch: Epoch(epoch), timestamp: Timestamp(timestamp) }, session, serial) = record.encode();
    RecordHeader { kind: RecordKind::Control as u8, timestamp, epoch, session, serial, ..RecordHeader::default() }
}

fn state_after(records: &[(u32, ControlRecord)]) -> EpochState {
    let mut state = EpochState::default();
    for (stream, record) in records {
        state.apply(ShardId(*stream), record);
    }
    state
}

#[test]
fn watermark_is_lowest_position_of_registered_streams() {
    let mut state = state_after(&[(0, register(0)), (0, register(1)), (0, data(0, 10)), (1, data(0, 7))]);
    assert_eq!(state.watermark(), at(0, 7));
    // An unregistered stream neither counts nor holds the watermark back.
    state.apply(ShardId(2), &data(0, 3));
    assert_eq!(state.watermark(), at(0, 7));
    state.apply(ShardId(1), &ControlRecord::Advance(at(0, 12)));
    assert_eq!(state.watermark(), at(0, 10));
}

/// Mako ignored streams that were still at zero, so the watermark could pass a stream that started late.
#[test]
fn stream_without_records_holds_the_watermark_back() {
    let mut state = state_after(&[(0, register(0)), (0, register(1)), (0, data(0, 5))]);
    assert_eq!(state.watermark(), Stamp::ZERO);
    state.apply(ShardId(1), &data(0, 9));
    assert_eq!(state.watermark(), at(0, 5));
}

#[test]
fn late_stream_starts_at_position_of_registry_stream() {
    let mut state = state_after(&[(0, register(0)), (0, data(0, 40))]);
    assert_eq!(state.watermark(), at(0, 40));
    state.apply(REGISTRY_SHARD, &register(3));
    assert_eq!(state.registry().floor(ShardId(3)), Some(at(0, 40)));
    state.apply(REGISTRY_SHARD, &data(0, 50));
    assert_eq!(state.watermark(), at(0, 40), "stream 3 may still submit 41");
    state.apply(ShardId(3), &ControlRecord::Open { floor: at(0, 40) });
    state.apply(ShardId(3), &data(0, 41));
    assert_eq!(state.watermark(), at(0, 41));
}

/// A node had not yet read that the previous epoch had closed, and reported the new stream as open there. Transactions
/// that the engine began then were lost, and those that had read from them stayed live.
#[test]
fn epochs_before_registration_count_as_ended() {
    let mut state = state_after(&[(0, register(0)), (0, data(0, 40)), (0, end(0, true)), (0, closed(0, u64::MAX))]);
    state.apply(REGISTRY_SHARD, &data(1, 7));
    state.apply(REGISTRY_SHARD, &register(3));
    let floor = state.registry().floor(ShardId(3)).unwrap();
    assert_eq!(floor, at(1, 7));
    let mut position = StreamPosition::default();
    position.apply(&ControlRecord::Open { floor });
    assert!(position.is_open() && position.has_ended_epoch(Epoch(0)) && !position.has_ended_epoch(Epoch(1)));
    assert_eq!(position.stamp_in(Epoch(1)), floor);
    // A repeated opening by a second leader changes nothing, and neither does an end that comes too late.
    for record in [ControlRecord::Open { floor }, end(0, false)] {
        let before = position.clone();
        position.apply(&record);
        assert_eq!(position, before, "{record:?}");
    }
}

#[test]
fn ended_stream_does_not_hold_the_watermark_back() {
    let state = state_after(&[(0, register(0)), (0, register(1)), (0, data(0, 5)), (1, ControlRecord::EndOfStream)]);
    assert_eq!(state.watermark(), at(0, 5));
    assert!(state.position(ShardId(1)).has_ended());
    // The end of a stream ends no epoch of the others.
    let table = WatermarkTable::new(2);
    for stream in [0, 1].map(ShardId) {
        table.register(stream, Stamp::ZERO);
        table.publish(stream, state.position(stream));
    }
    let summary = table.summary();
    assert_eq!((summary.registered, summary.watermark, summary.is_closing), (2, at(0, 5), false));
}

/// A leader ended its stream for good, and cut the epoch before that end had committed. The position of the stream went
/// back from infinity, and the watermark with it.
#[test]
fn control_records_after_end_of_stream_are_ignored() {
    let mut state = state_after(&[(0, register(0)), (0, register(1)), (0, data(0, 9)), (1, data(0, 5))]);
    state.apply(ShardId(1), &ControlRecord::EndOfStream);
    assert_eq!(state.watermark(), at(0, 9));
    state.apply(ShardId(1), &end(0, false));
    assert_eq!(state.watermark(), at(0, 9));
    assert_eq!(state.position(ShardId(1)).stamp_in(Epoch(0)), Stamp::MAX);
}

/// If a stream ends after a cut, the epoch counts the position at the cut. Later epochs ignore the stream.
#[test]
fn stream_that_ends_after_a_cut_counts_at_the_cut() {
    let mut state = state_after(&[
        (0, register(0)),
        (0, register(1)),
        (0, data(0, 9)),
        (1, data(0, 5)),
        (1, end(0, false)),
        (1, ControlRecord::EndOfStream),
    ]);
    assert_eq!((state.watermark(), state.visibility(at(0, 9))), (at(0, 5), Visibility::Dead));
    state.apply(REGISTRY_SHARD, &end(0, true));
    state.apply(REGISTRY_SHARD, &closed(0, 5));
    state.apply(REGISTRY_SHARD, &data(1, 3));
    assert_eq!(state.watermark(), at(1, 3));
}

#[test]
fn cut_stream_kills_later_stamps_of_all_streams() {
    let history = [
        (0, register(0)),
        (0, register(1)),
        (0, data(0, 10)),
        (1, data(0, 12)),
        (0, data(0, 20)),
        (1, end(0, false)),
        (0, end(0, true)),
    ];
    let mut state = state_after(&history);
    assert_eq!(state.watermark(), at(0, 12));
    // Nothing can make this entry live any more, so its fate is known before the epoch closes.
    assert_eq!(state.visibility(at(0, 20)), Visibility::Dead);
    state.apply(REGISTRY_SHARD, &closed(0, 12));
    for (stamp, expected) in [(10, Visibility::Live), (12, Visibility::Live), (20, Visibility::Dead)] {
        assert_eq!(state.visibility(at(0, stamp)), expected, "{stamp}");
    }
    assert_eq!((state.registry().open_epoch(), state.watermark()), (Epoch(1), at(1, 0)));
    // A record after the end of its epoch does not count.
    assert!(!state.apply(ShardId(1), &data(0, 13)));
    assert!(state.apply(ShardId(1), &data(1, 13)));
}

/// A replica had read one stream far into the next epoch, and the registry shard's log less far. It took the stream's
/// latest position for that at the end of the open epoch, and the watermark passed it.
#[test]
fn stream_counts_where_it_ended_the_open_epoch() {
    let mut state = state_after(&[
        (0, register(0)),
        (0, register(1)),
        (0, data(0, 460)),
        (1, data(0, 459)),
        (1, end(0, false)),
        (1, data(1, 500)),
    ]);
    assert_eq!(state.watermark(), at(0, 459));
    state.apply(REGISTRY_SHARD, &end(0, false));
    state.apply(REGISTRY_SHARD, &closed(0, 459));
    state.apply(REGISTRY_SHARD, &data(1, 490));
    assert_eq!(state.watermark(), at(1, 490));
}

#[test]
fn first_end_of_an_epoch_counts() {
    let mut state = state_after(&[(0, register(0)), (0, register(1)), (1, data(0, 4)), (0, data(0, 9))]);
    state.apply(ShardId(1), &end(0, false));
    state.apply(ShardId(1), &end(0, true));
    assert_eq!(state.watermark(), at(0, 4));
    state.apply(REGISTRY_SHARD, &closed(0, 4));
    state.apply(REGISTRY_SHARD, &closed(0, 9));
    assert_eq!(state.registry().last_live(Epoch(0)), Some(Timestamp(4)));
    assert_eq!(state.registry().open_epoch(), Epoch(1));
}

#[test]
fn only_last_part_of_a_record_moves_its_stream() {
    let part = RecordHeader { kind: RecordKind::Data as u8, flags: FLAG_MORE, timestamp: 5, ..RecordHeader::default() };
    assert_eq!(ControlRecord::decode(&part), Ok(None));
    assert_eq!(ControlRecord::decode(&RecordHeader { flags: 0, ..part }), Ok(Some(data(0, 5))));
    // Records without a stamp, and stamps that denote the ends of an epoch, do not count.
    for timestamp in [0, u64::MAX] {
        assert_eq!(ControlRecord::decode(&RecordHeader { flags: 0, timestamp, ..part }), Ok(None));
    }
}

#[test]
fn control_records_decode_as_encoded() {
    let records = [
        ControlRecord::Open { floor: at(3, 4) },
        ControlRecord::Advance(at(0, 9)),
        ControlRecord::EndOfStream,
        end(7, true),
        end(7, false),
        register(8),
        closed(2, u64::MAX),
    ];
    for record in records {
        let header = header_of(&record);
        assert_eq!(ControlRecord::decode(&header), Ok(Some(record)));
        for changed in [
            RecordHeader { session: 9, ..header },
            RecordHeader { serial: header.serial + (1 << 40), ..header },
            RecordHeader { session: 0, ..header },
        ] {
            assert!(ControlRecord::decode(&changed).is_err(), "{changed:?}");
        }
    }
}

/// A leader named the highest epoch, and every follower overflowed by adding one to it.
#[test]
fn control_records_beyond_highest_epoch_are_rejected() {
    let table = WatermarkTable::new(1);
    for epoch in [EPOCH_MAX, u32::MAX] {
        for record in
            [end(epoch, false), end(epoch, true), closed(epoch, 3), ControlRecord::Open { floor: at(epoch, 0) }]
        {
            let expected = if epoch == EPOCH_MAX { Ok(Some(record)) } else { Err(RecordError::Field("epoch")) };
            assert_eq!(ControlRecord::decode(&header_of(&record)), expected);
        }
    }
    let state = state_after(&[(0, register(0)), (0, end(EPOCH_MAX, true))]);
    table.publish(ShardId(0), state.position(ShardId(0)));
    assert!(state.position(ShardId(0)).has_ended_epoch(Epoch(EPOCH_MAX)));
    assert_eq!(Epoch(u32::MAX).next(), Epoch(u32::MAX));
}

/// Applies arbitrary control records in any order, as a node does. No arithmetic may overflow.
#[test]
fn arbitrary_control_records_never_panic() {
    let mut chance = Random::new(5);
    let state = [0, 0, 1, 1, 2, 3, EPOCH_MAX - 1, EPOCH_MAX];
    let timestamps = [0, 0, 1, 2, 5, 9, u64::MAX - 1, u64::MAX];
    for _ in 0..if cfg!(miri) { 20 } else { 2000 } {
        let (table, mut registry) = (WatermarkTable::new(3), epochs::Registry::default());
        let mut positions = vec![StreamPosition::default(); 3];
        for _ in 0..30 {
            let header = RecordHeader {
                kind: if chance.below(3) == 0 { RecordKind::Data } else { RecordKind::Control } as u8,
                epoch: state[chance.below(8) as usize],
                timestamp: timestamps[chance.below(8) as usize],
                session: chance.below(7),
                serial: chance.below(3),
                ..RecordHeader::default()
            };
            let Ok(Some(record)) = ControlRecord::decode(&header) else { continue };
            let stream = chance.below(3) as usize;
            if stream == 0 {
                registry.apply(&record, &positions[0]);
                match record {
                    ControlRecord::Register { stream } => table.register(stream, registry.floor(stream).unwrap()),
                    ControlRecord::EpochClosed { epoch, last } => table.close_epoch(Stamp::new(epoch, last)),
                    _ => {}
                }
            }
            positions[stream].apply(&record);
            table.publish(ShardId(stream as u32), &positions[stream]);
            let (watermark, vector) = (table.watermark(), table.vector());
            assert_eq!(watermark, vector.iter().map(|(_, at)| *at).min().unwrap_or_default());
            assert!(table.epoch_to_close().is_none_or(|(epoch, _)| epoch == table.open_epoch()));
        }
    }
}

#[test]
fn deferred_entries_drain_in_order_as_the_watermark_moves() {
    let mut replay = ReplayQueue::new(1 << 10);
    let mut give = |stream: u32, record: ControlRecord| replay.push(ShardId(stream), &record, b"entry").unwrap();
    give(0, register(0));
    give(0, register(1));
    for timestamp in [3, 5, 8] {
        give(0, data(0, timestamp));
    }
    let mut out = Vec::new();
    assert_eq!(replay.drain(|_, _, _| unreachable!("stream 1 is at zero")), 0);
    replay.push(ShardId(1), &data(0, 6), b"other").unwrap();
    replay.drain(|stream, stamp, payload| out.push((stream.0, stamp.timestamp.0, payload.len())));
    assert_eq!(out, [(0, 3, 5), (0, 5, 5), (1, 6, 5)]);
    assert_eq!(replay.deferred_bytes(), 5 + replay::ENTRY_OVERHEAD_BYTES);
}

#[test]
fn full_queue_rejects_entries_until_drained() {
    let mut replay = ReplayQueue::new(100);
    for stream in [0, 1] {
        replay.push(REGISTRY_SHARD, &register(stream), &[]).unwrap();
    }
    // One entry always fits, whatever its length.
    replay.push(REGISTRY_SHARD, &data(0, 1), &[0; 500]).unwrap();
    assert_eq!(replay.push(REGISTRY_SHARD, &data(0, 2), &[0; 1]), Err(QueueFull));
    assert_eq!(replay.epochs().position(REGISTRY_SHARD).last(), at(0, 1), "the entry was not added");
    // The other stream has its own queue. Its entry lets the first one drain.
    replay.push(ShardId(1), &data(0, 9), &[0; 100]).unwrap();
    assert_eq!(replay.drain(|_, _, _| ()), 1);
    replay.push(REGISTRY_SHARD, &data(0, 2), &[0; 1]).unwrap();
}

#[test]
fn dead_entries_are_dropped_and_counted() {
    let mut replay = ReplayQueue::new(1 << 10);
    let history = [
        (0, register(0)),
        (0, register(1)),
        (0, data(0, 1)),
        (0, data(0, 9)),
        (1, data(0, 4)),
        (1, end(0, false)),
        (0, end(0, false)),
        (0, closed(0, 4)),
        (1, data(0, 5)),
    ];
    for (stream, record) in history {
        replay.push(ShardId(stream), &record, b"x").unwrap();
    }
    let mut out = Vec::new();
    replay.drain(|_, stamp, _| out.push(stamp));
    assert_eq!(out, [at(0, 1), at(0, 4)]);
    assert_eq!(replay.counters(), replay::ReplayCounters { replayed: 2, dead: 2 });
    assert_eq!(replay.deferred_bytes(), 0);
}

/// The record of stream 0 may have read from that of stream 1.
#[test]
fn entry_of_a_closed_epoch_waits_until_all_streams_are_read_that_far() {
    let mut replay = ReplayQueue::new(1 << 10);
    for record in [register(0), register(1), data(0, 5), end(0, true), closed(0, u64::MAX)] {
        replay.push(REGISTRY_SHARD, &record, b"x").unwrap();
    }
    for (record, expected) in [(data(0, 3), at(0, 3)), (end(0, true), at(0, 5))] {
        replay.push(ShardId(1), &record, b"x").unwrap();
        let mut out = Vec::new();
        replay.drain(|_, stamp, _| out.push(stamp));
        assert_eq!(out, [expected]);
    }
}

/// An engine starts to lead when its replica's watermark enters the open epoch.
#[test]
fn replayable_watermark_enters_an_epoch_when_all_streams_are_read_that_far() {
    let registry = [register(0), register(1), data(0, 5), end(0, false), closed(0, 5)];
    let mut state = state_after(&registry.map(|record| (0, record)));
    for (record, expected) in [(data(0, 3), at(0, 3)), (data(0, 9), at(0, 5)), (end(0, true), at(1, 0))] {
        state.apply(ShardId(1), &record);
        assert_eq!(state.replayable_watermark(), expected);
    }
}

/// Both replicas have read stream 1 to the end of epoch 0. Only one of them still defers its record.
#[test]
fn replica_is_behind_one_that_has_forgotten_its_open_epoch() {
    let [deferring, mut ahead] = [(); 2].map(|()| {
        let mut replay = ReplayQueue::new(1 << 10);
        for (stream, record) in
            [(0, register(0)), (0, register(1)), (1, data(0, 1)), (1, end(0, true)), (0, end(0, true))]
        {
            replay.push(ShardId(stream), &record, b"x").unwrap();
        }
        replay
    });
    for record in (0..3 * EPOCHS_KEPT).flat_map(|epoch| [closed(epoch, u64::MAX), end(epoch + 1, true)]) {
        ahead.push(REGISTRY_SHARD, &record, &[]).unwrap();
    }
    assert_eq!(ahead.drain(|_, _, _| ()), 1);
    assert_eq!(ahead.epochs().registry().last_live(Epoch(0)), None);
    assert_eq!(ahead.epochs().replay_limit(), deferring.epochs().replay_limit());
    assert!(deferring.is_behind(&ahead) && !ahead.is_behind(&deferring));
}

/// The table, written stream by stream, must agree with [`EpochState`] over the same records.
#[test]
fn watermark_table_agrees_with_epoch_state() {
    let rounds = if cfg!(miri) { 4 } else { 200 };
    let mut random = Random::new(9);
    let mut moved = 0;
    for _ in 0..rounds {
        let streams = 3;
        let table = WatermarkTable::new(streams);
        let mut tracker = tracker::WatermarkTracker::new(&table);
        let (mut state, mut registry) = (EpochState::default(), epochs::Registry::default());
        let mut positions = vec![StreamPosition::default(); streams as usize];
        let mut clock = 0;
        for step in 0..60 {
            let stream = if step < streams { 0 } else { random.below(u64::from(streams)) as u32 };
            clock += random.skewed(1, 1_000);
            let open = registry.open_epoch();
            let record = match random.below(12) {
                _ if step < streams => register(step),
                0 => end(open.0, random.below(2) == 0),
                1 => ControlRecord::Advance(at(open.0, clock + random.below(5_000))),
                2 if stream == 0 => match table.epoch_to_close() {
                    Some((epoch, last)) => ControlRecord::EpochClosed { epoch, last },
                    None => data(open.0, clock),
                },
                _ => data(open.0, clock),
            };
            let before = state.watermark();
            state.apply(ShardId(stream), &record);
            moved += usize::from(state.watermark() > before);
            if stream == 0 {
                registry.apply(&record, &positions[0]);
                if let ControlRecord::Register { stream } = record {
                    table.register(stream, registry.floor(stream).unwrap());
                }
                if let ControlRecord::EpochClosed { epoch, last } = record {
                    table.close_epoch(Stamp::new(epoch, last));
                }
                assert_eq!(table.open_epoch(), registry.open_epoch());
            }
            positions[stream as usize].apply(&record);
            for (stream, position) in (0..).map(ShardId).zip(&mut positions) {
                position.discard_ends_before(registry.open_epoch());
                table.publish(stream, position);
            }
            assert_eq!(table.watermark(), state.watermark(), "after {record:?} in stream {stream}");
            assert_eq!(tracker.summary(&table), table.summary());
            let least = table.vector().into_iter().map(|(_, stamp)| stamp).min().unwrap_or_default();
            assert_eq!(least, state.watermark());
        }
    }
    assert!(moved > 5 * rounds, "the watermark moved only {moved} times, which shows little");
}

#[test]
fn table_keeps_the_ends_of_the_last_epochs() {
    let table = WatermarkTable::new(1);
    assert_eq!(table.epoch_ends(Epoch(0), table.open_epoch()).count(), 0);
    for epoch in 0..100 {
        table.close_epoch(at(epoch, u64::from(epoch) + 7));
        // A second leader has written the same record with another value. It is ignored.
        table.close_epoch(at(epoch, 1));
        assert_eq!(table.open_epoch(), Epoch(epoch + 1));
    }
    let ends = |from, open| table.epoch_ends(Epoch(from), Epoch(open)).collect::<Vec<_>>();
    assert_eq!(ends(97, 100), [at(97, 104), at(98, 105), at(99, 106)]);
    assert_eq!(ends(0, 100), (36..100).map(|epoch| at(epoch, u64::from(epoch) + 7)).collect::<Vec<_>>());
    assert_eq!(ends(0, 37), [at(36, 43)], "older ones were replaced");
    assert_eq!(ends(100, 100), []);
}
