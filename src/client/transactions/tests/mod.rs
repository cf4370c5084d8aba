//! The merge and the search, on logs in memory.
#![allow(clippy::unwrap_used)]

mod logs;

use self::logs::{MemoryLogs, Row, at, header};
use super::TransactionReadError;
use super::merge::{HELD_BYTES_MAX, StreamMerge};
use super::search::has_begun;
use crate::log::bundle::{BundleHead, BundleShape, pack};
use crate::log::record::{FLAG_CONTINUES, FLAG_MORE, RecordKind};
use crate::types::random::Random;
use crate::types::{Epoch, Index, ShardId, Stamp};
use crate::watermark::ControlRecord;

/// Adds all transactions that the merge can return now to `rows`.
fn drain(merge: &mut StreamMerge, logs: &mut MemoryLogs, rows: &mut Vec<Row>) -> Result<(), TransactionReadError> {
    while let Some(transaction) = merge.next(logs)? {
        rows.push((transaction.stamp, transaction.stream.0, transaction.bytes.to_vec()));
    }
    Ok(())
}

fn read(logs: &mut MemoryLogs, from: Option<Stamp>) -> Result<Vec<Row>, TransactionReadError> {
    let mut rows = Vec::new();
    drain(&mut StreamMerge::new(from), logs, &mut rows).map(|()| rows)
}

fn stamps(logs: &mut MemoryLogs, from: Option<Stamp>) -> Result<Vec<Stamp>, TransactionReadError> {
    Ok(read(logs, from)?.into_iter().map(|row| row.0).collect())
}

fn dropped<T>(wanted: Stamp, first: Stamp) -> Result<T, TransactionReadError> {
    Err(TransactionReadError::Dropped { wanted, first })
}

fn drop_randomly(logs: &mut MemoryLogs, random: &mut Random, share: u64) {
    for shard in 0..5 {
        let len = logs.len(shard) as u64;
        let through = random.below(len * share / 100 + 1);
        logs.drop_through(shard, through as usize, (through + random.below(len - through + 1)) as usize);
    }
}

#[test]
fn transaction_waits_for_the_watermark_and_dies_with_a_cut() {
    let mut logs = MemoryLogs::with_streams(2);
    logs.data(0, at(0, 2), &[b"safe"]);
    logs.data(0, at(0, 4), &[b"dead"]);
    assert_eq!(stamps(&mut logs, None), Ok(vec![]));
    logs.data(1, at(0, 3), &[b"safe"]);
    assert_eq!(stamps(&mut logs, None), Ok(vec![at(0, 2), at(0, 3)]));
    logs.close_epoch(|| false);
    logs.data(1, at(1, 2), &[b"later"]);
    logs.control(0, ControlRecord::Advance(at(1, 2)));
    assert_eq!(stamps(&mut logs, None), Ok(vec![at(0, 2), at(0, 3), at(1, 2)]));
    assert_eq!(stamps(&mut logs, Some(at(0, 4))), Ok(vec![at(1, 2)]));
}

#[test]
fn random_logs_give_what_replicas_apply_from_every_stamp() {
    let mut dead = 0;
    let mut outcomes = [0; 2];
    for seed in 0..150 {
        let random = &mut Random::new(seed);
        let mut logs = MemoryLogs::with_streams(1 + seed as u32 % 3);
        let mut clock = 0;
        for _ in 0..400 {
            logs.write_randomly(random, &mut clock);
        }
        dead += logs.count_dead();
        logs.has_restarted = seed % 4 == 0;
        assert_eq!(read(&mut logs, None), Ok(logs.safe_from(Stamp::ZERO)), "seed {seed}");
        let share = [0, 30, 100][random.below(3) as usize];
        drop_randomly(&mut logs, random, share);
        let open = logs.epochs.registry().open_epoch();
        assert!((0..=open.0).all(|epoch| has_begun(&mut logs, Epoch(epoch)).unwrap()), "seed {seed}");
        assert_eq!(has_begun(&mut logs, open.next().next()), Ok(false), "seed {seed}");
        for _ in 0..20 {
            let from = at(random.below(u64::from(logs.epochs.registry().open_epoch().0) + 2) as u32, random.below(40));
            let mut next = from;
            let mut rows = Vec::new();
            while let Err(error) = drain(&mut StreamMerge::new(Some(next)), &mut logs, &mut rows) {
                let TransactionReadError::Dropped { wanted, first } = error else { panic!("seed {seed}: {error}") };
                assert!(first > wanted && !logs.reaches_before(from), "seed {seed}: {from}: {error}");
                assert!(next == from && rows.is_empty(), "seed {seed}: {from}: {error}");
                rows.clear();
                next = first;
            }
            assert_eq!(rows, logs.safe_from(next), "seed {seed}: from {next}");
            outcomes[usize::from(next == from)] += 1;
            if next > from && !logs.has_restarted {
                // If the oldest stamp is still to come, an error names it.
                let oldest = read(&mut logs, None).unwrap_or_else(|error| {
                    assert!(matches!(error, TransactionReadError::Dropped { first, .. } if first == next), "{error}");
                    Vec::new()
                });
                assert_eq!(oldest, rows, "seed {seed}: the oldest stamp is {next}");
            }
        }
    }
    assert!(dead > 1000 && outcomes.iter().all(|count| *count > 500), "{dead} dead records, {outcomes:?}");
}

#[test]
fn follower_of_wrapping_logs_misses_nothing_in_silence() {
    let mut overtaken = 0;
    for seed in 0..150 {
        let random = &mut Random::new(seed);
        let mut logs = MemoryLogs::with_streams(2);
        let mut merge = StreamMerge::new(Some(Stamp::ZERO));
        let mut from = Stamp::ZERO;
        let mut rows = Vec::new();
        let mut clock = 0;
        for _ in 0..40 {
            for _ in 0..random.below(20) {
                logs.write_randomly(random, &mut clock);
            }
            if random.below(8) == 0 {
                drop_randomly(&mut logs, random, 100);
            }
            while let Err(error) = drain(&mut merge, &mut logs, &mut rows) {
                let TransactionReadError::Dropped { wanted, first } = error else { panic!("seed {seed}: {error}") };
                let safe = logs.safe_from(from);
                assert!(safe.starts_with(&rows), "seed {seed}");
                assert!(safe.get(rows.len()).is_none_or(|missed| missed.0 >= wanted), "seed {seed}");
                overtaken += 1;
                rows.clear();
                from = first;
                merge = StreamMerge::new(Some(from));
            }
            assert_eq!(rows, logs.safe_from(from), "seed {seed}");
        }
    }
    assert!(overtaken > 50, "{overtaken}");
}

#[test]
fn dead_records_of_forgotten_epochs_are_left_out() {
    let mut logs = MemoryLogs::with_streams(2);
    for epoch in 0..200 {
        logs.data(0, at(epoch, 2), &[b"safe"]);
        logs.data(1, at(epoch, 3), &[b"dead"]);
        logs.close_epoch(|| false);
    }
    // The base knows only the last epochs, and shard 1 still has the records of all epochs.
    logs.drop_through(0, 3 + 3 * 10, logs.len(0));
    assert_eq!(stamps(&mut logs, None), Ok((10..200).map(|epoch| at(epoch, 2)).collect()));
    assert_eq!(stamps(&mut logs, Some(at(9, 2))), dropped(at(9, 2), at(10, 2)));
}

#[test]
fn dropped_promise_of_an_idle_stream_hides_no_transaction() {
    for (idle, busy) in [(1, 0), (0, 1)] {
        let mut logs = MemoryLogs::with_streams(2);
        logs.data(idle, at(0, 2), &[b"dropped"]);
        logs.control(idle, ControlRecord::Advance(at(0, 1000)));
        logs.drop_through(idle, logs.len(idle), logs.len(idle));
        logs.data(busy, at(0, 3), &[b"kept"]);
        assert_eq!(stamps(&mut logs, None), Ok(vec![at(0, 3)]));
        assert_eq!(stamps(&mut logs, Some(at(0, 2))), dropped(at(0, 2), at(0, 3)));

        logs.has_restarted = true;
        assert_eq!(stamps(&mut logs, None), dropped(at(0, 1), at(0, 1001)), "the promise may be a transaction");

        logs.has_restarted = false;
        logs.data(busy, at(0, 1001), &[b"dead"]);
        logs.close_epoch(|| false);
        assert_eq!(stamps(&mut logs, None), Ok(vec![at(0, 3)]), "the epoch is cut at the promise");
    }
}

#[test]
fn stream_that_has_ended_does_not_hold_back_a_reader_of_the_oldest_transactions() {
    let mut logs = MemoryLogs::with_streams(2);
    logs.control(1, ControlRecord::EndOfStream);
    logs.data(0, at(0, 2), &[b"dropped"]);
    logs.drop_through(0, logs.len(0), logs.len(0));
    logs.data(0, at(0, 3), &[b"kept"]);
    assert_eq!(stamps(&mut logs, None), Ok(vec![at(0, 3)]));
    logs.drop_through(1, logs.len(1), logs.len(1));
    assert_eq!(stamps(&mut logs, None), Ok(vec![at(0, 3)]));
}

#[test]
fn stamp_after_the_end_of_a_dropped_epoch_misses_nothing() {
    let mut logs = MemoryLogs::with_bundles(1);
    logs.bundle(at(0, 2), &[(0, b"a")]);
    logs.close_epoch(|| false);
    logs.drop_through(0, logs.len(0), logs.len(0));
    logs.bundle(at(1, 2), &[(0, b"b")]);
    assert_eq!(stamps(&mut logs, Some(at(0, 3))), Ok(vec![at(1, 2)]));
    assert_eq!(stamps(&mut logs, Some(at(0, 2))), dropped(at(0, 2), at(1, 1)));
}

#[test]
fn bundles_are_read_from_any_of_their_stamps() {
    let mut logs = MemoryLogs::with_bundles(100);
    logs.bundle(at(0, 4), &[(7, b"a"), (99, b"bc"), (0, b"123456789")]);
    logs.lone_bundle(at(0, 5), 42, &[b"in ", b"three ", b"parts"]);
    logs.bundle(at(0, 7), &[(1, b"d"), (1, b"e")]);
    logs.close_epoch(|| false);
    logs.bundle(at(1, 3), &[(2, b"f"), (3, b"g")]);
    assert_eq!(read(&mut logs, None).unwrap().len(), 8);
    for from in (0..3).flat_map(|epoch| (0..9).map(move |timestamp| at(epoch, timestamp))) {
        assert_eq!(read(&mut logs, Some(from)), Ok(logs.safe_from(from)), "{from}");
    }
    // The declaration and the first part of the long transaction are gone.
    logs.drop_through(0, 4, logs.len(0));
    assert_eq!(read(&mut logs, Some(at(0, 5))), dropped(at(0, 5), at(0, 6)));
    logs.drop_through(0, 6, logs.len(0));
    assert_eq!(read(&mut logs, Some(at(0, 6))), Ok(logs.safe_from(at(0, 6))));
    assert_eq!(read(&mut logs, None), Ok(logs.safe_from(at(0, 6))));
}

#[test]
fn record_that_loses_its_first_part_before_its_last_commits_is_reported() {
    let mut logs = MemoryLogs::with_streams(1);
    logs.push(0, header(RecordKind::Data, at(0, 5), FLAG_MORE), b"first");
    logs.drop_through(0, logs.len(0), logs.len(0));
    let mut merge = StreamMerge::new(Some(at(0, 1)));
    assert_eq!(merge.next(&mut logs), Ok(None));
    logs.push(0, header(RecordKind::Data, at(0, 5), FLAG_CONTINUES), b"last");
    assert_eq!(merge.next(&mut logs), dropped(at(0, 1), at(0, 6)));
    assert_eq!(stamps(&mut logs, Some(at(0, 5))), dropped(at(0, 5), at(0, 6)));
    assert_eq!(stamps(&mut logs, None), Ok(vec![]));
}

#[test]
fn invalid_bundle_fails_again_and_again() {
    type Transactions<'a> = &'a [(u32, &'a [u8])];
    let cases: [(u64, u32, Transactions<'_>, &str); 3] = [
        (4, 2, &[(0, b"repeats"), (0, b"new")], "begins with 0/3, but the log has reached 0/3"),
        (4, 1, &[(2, b"undeclared")], "has declared 2 streams"),
        (5, 2, &[(0, b"too few")], "transaction 1 of the bundle"),
    ];
    for (last, count, transactions, text) in cases {
        let mut logs = MemoryLogs::with_bundles(2);
        logs.bundle(at(0, 3), &[(0, b"a"), (1, b"b")]);
        logs.push_bundle(BundleHead { last: at(0, last), shape: BundleShape::Packed(count) }, &[&pack(transactions)]);
        let mut merge = StreamMerge::new(None);
        let mut rows = Vec::new();
        for _ in 0..2 {
            let error = drain(&mut merge, &mut logs, &mut rows).unwrap_err();
            assert!(matches!(error, TransactionReadError::Entry { index: Index(4), .. }), "{error}");
            assert!(error.to_string().contains(text), "{error}");
            assert_eq!(rows, logs.safe_from(Stamp::ZERO));
        }
    }
}

#[test]
fn late_stamp_is_found_without_reading_the_log_or_missing_a_stream() {
    let mut logs = MemoryLogs::with_streams(2);
    for timestamp in 1..=20_000 {
        logs.data(timestamp as u32 % 2, at(0, timestamp), &[b"a transaction"]);
        if timestamp == 10_000 {
            logs.control(0, ControlRecord::Register { stream: ShardId(2) });
        }
    }
    assert_eq!(stamps(&mut logs, Some(at(0, 19_998))), Ok(vec![]), "stream 2 holds the watermark back");
    logs.control(2, ControlRecord::EndOfEpoch { epoch: Epoch(0), complete: true });
    logs.read_bytes = 0;
    assert_eq!(stamps(&mut logs, Some(at(0, 19_998))), Ok(vec![at(0, 19_998), at(0, 19_999)]));
    assert!(logs.read_bytes < 20_000 * 80 / 50, "{} bytes", logs.read_bytes);
}

#[test]
fn long_records_of_many_streams_take_bounded_memory() {
    let part = vec![7; 1_000_000];
    let mut logs = MemoryLogs::with_streams(8);
    for shard in 0..8 {
        logs.data(shard, at(0, 9 - u64::from(shard)), &[&part[..]; 12]);
    }
    logs.close_epoch(|| true);
    let mut merge = StreamMerge::new(None);
    for timestamp in 2..10 {
        let transaction = merge.next(&mut logs).unwrap().unwrap();
        assert_eq!(transaction.stamp, at(0, timestamp));
        assert!(transaction.bytes.len() == 12_000_000 && transaction.bytes.chunks(part.len()).all(|it| it == part));
        assert!(merge.held_bytes <= HELD_BYTES_MAX + (14 << 20), "{} bytes", merge.held_bytes);
    }
    assert_eq!(merge.next(&mut logs), Ok(None));
}
