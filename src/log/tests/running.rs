//! A log in operation: appends, durability, reads, limits.

use super::super::ChecksumMismatch;
use super::super::NoRoom;
use super::*;
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, WRITES_IN_FLIGHT_MAX};

#[test]
fn entries_are_readable_before_and_after_flush_and_reopen() {
    let pool = BufferPool::new(4);
    let mut log = empty(&pool);
    append(&mut log, 1, 1, b"one");
    append(&mut log, 4, 1, b"other");
    append(&mut log, 1, 1, b"two");
    let expected = vec![(1, b"one".to_vec()), (1, b"two".to_vec())];
    assert_eq!(read_all(&mut log, 1, 1 << 20), expected);
    assert!(!log.is_flushed());
    log.append_vote(ShardId(7), vote(3, 2));
    log.submit();
    assert_eq!(read_all(&mut log, 1, 1 << 20), expected);
    let reported = poll(&mut log);
    let votes = vec![PollEvent::Vote(7, vote(3, 2))];
    assert_eq!(reported, [votes, vec![PollEvent::Entries(1, id(1, 2)), PollEvent::Entries(4, id(1, 1))]].concat());
    assert!(log.is_flushed());
    assert_eq!(read_all(&mut log, 1, 1 << 20), expected);

    let image = close(log);
    let (mut log, shards) = open(image, &pool).unwrap();
    assert_eq!(read_all(&mut log, 1, 1 << 20), expected);
    assert_eq!(read_all(&mut log, 4, 1 << 20), vec![(1, b"other".to_vec())]);
    let summary = |shard: &RecoveredShard| (shard.shard.0, *shard.vote.get(), *shard.last.get(), shard.terms.clone());
    assert_eq!(summary(&shards[0]), (1, Vote::default(), id(1, 2), vec![id(1, 1)]));
    assert_eq!(summary(&shards[1]), (4, Vote::default(), id(1, 1), vec![id(1, 1)]));
    assert_eq!(summary(&shards[2]), (7, vote(3, 2), EntryId::default(), vec![]));
}

#[test]
fn submit_without_records_writes_nothing() {
    let mut log = new_log();
    poll(&mut log);
    let before = log.disk().operations;
    log.submit();
    assert_eq!((poll(&mut log), log.disk().operations), (vec![], before));
}

#[test]
fn only_the_contiguous_prefix_is_reported_durable() {
    let mut log = new_log();
    log.disk_mut().eager = false;
    for _ in 0..4 {
        append_and_submit(&mut log, 1, 1, b"entry");
    }
    log.disk_mut().finish(3);
    log.disk_mut().finish(1);
    assert_eq!(poll(&mut log), []);
    log.disk_mut().finish(0);
    assert_eq!(poll(&mut log), [PollEvent::Entries(1, id(1, 2))]);
    assert!(!log.is_flushed());
    log.disk_mut().finish(0);
    assert_eq!(poll(&mut log), [PollEvent::Entries(1, id(1, 4))]);
    assert!(log.is_flushed());
}

/// Regression: a follower acknowledged entries of a deposed leader after it had dropped them. Their write was still in
/// flight when they were superseded, and its completion reported them as durable.
#[test]
fn superseded_entries_in_flight_are_never_reported_durable() {
    let mut log = new_log();
    log.disk_mut().eager = false;
    for _ in 0..5 {
        append_and_submit(&mut log, 1, 1, b"old");
    }
    append(&mut log, 1, 1, b"old, not submitted");
    log.truncate_after(ShardId(1), Index(2));
    assert_eq!(log.last(ShardId(1)), id(1, 2));
    log.append_replicated(ShardId(1), &records(1, 2, 3, &[b"new".to_vec()]));
    log.submit();
    for _ in 0..5 {
        log.disk_mut().finish(0);
        for reported in poll(&mut log) {
            let PollEvent::Entries(1, reported) = reported else { panic!("{reported:?}") };
            assert!(reported <= id(1, 2), "{reported}");
        }
    }
    log.disk_mut().finish(0);
    assert_eq!(poll(&mut log), [PollEvent::Entries(1, id(2, 3))]);
    let expected = vec![(1, b"old".to_vec()), (1, b"old".to_vec()), (2, b"new".to_vec())];
    assert_eq!(read_all(&mut log, 1, 1 << 20), expected);
    let (mut log, shards) = open(log.disk().image.clone(), &BufferPool::new(4)).unwrap();
    assert_eq!(read_all(&mut log, 1, 1 << 20), expected);
    assert_eq!(shards[0].terms, [id(1, 1), id(2, 3)]);
}

#[test]
fn truncated_extent_is_read_up_to_the_truncation() {
    let mut log = new_log();
    for number in 0..10 {
        append(&mut log, 1, 1, &[number; 20]);
    }
    log.truncate_after(ShardId(1), Index(4));
    append(&mut log, 1, 2, b"after the cut");
    log.truncate_after(ShardId(1), Index(0));
    assert_eq!(log.last(ShardId(1)), EntryId::default());
    for number in 0..6 {
        append(&mut log, 1, 3, &[number; 21]);
    }
    log.truncate_after(ShardId(1), Index(4));
    append(&mut log, 1, 4, b"last");
    assert_eq!(submit_and_poll(&mut log), [PollEvent::Entries(1, id(4, 5))]);
    let mut expected = (0..4).map(|number| (3, vec![number; 21])).collect::<Vec<_>>();
    expected.push((4, b"last".to_vec()));
    for bytes_max in [88, 100, 200, 1 << 20] {
        assert_eq!(read_all(&mut log, 1, bytes_max), expected);
    }
    let (mut log, _) = open(log.disk().image.clone(), &BufferPool::new(4)).unwrap();
    assert_eq!(read_all(&mut log, 1, 88), expected);
}

#[test]
fn with_all_writes_in_flight_records_gather_in_one_batch() {
    let mut log = new_log();
    log.disk_mut().eager = false;
    for number in 0..100 {
        assert_eq!(log.room_for(8), Ok(()), "{number}");
        append_and_submit(&mut log, 1, 1, b"gathered");
    }
    assert_eq!(log.disk().writes.len(), WRITES_IN_FLIGHT_MAX);
    assert_eq!(log.room_for(52 << 10), Err(NoRoom::Busy));
    log.append_vote(ShardId(1), vote(5, 5));
    log.submit();
    log.disk_mut().finish(0);
    assert_eq!(poll(&mut log), [PollEvent::Entries(1, id(1, 1))]);
    assert_eq!(log.disk().writes.len(), WRITES_IN_FLIGHT_MAX, "the gathered batch is in flight");
    log.disk_mut().eager = true;
    assert_eq!(poll(&mut log), [PollEvent::Vote(1, vote(5, 5)), PollEvent::Entries(1, id(1, 100))]);
    assert_eq!(read_all(&mut log, 1, 1 << 20).len(), 100);
}

/// Filesystems write parts of their blocks slowly. Padding a short batch would cost more than that.
#[test]
fn long_batches_take_whole_blocks_of_the_filesystem() {
    let mut log = new_log();
    log.disk_mut().eager = false;
    let payloads = [10, 17_000, 17_000, 10, 10].map(|len| vec![7; len]);
    for payload in &payloads {
        append_and_submit(&mut log, 1, 1, payload);
    }
    let writes: Vec<_> = log.disk().writes.iter().map(|write| (write.offset, write.bytes.len())).collect();
    // The first long batch follows a short one, and aligns the next.
    assert_eq!(writes, [(0, 512), (512, 17_408), (20_480, 20_480), (40_960, 512), (41_472, 512)]);
    log.disk_mut().eager = true;
    poll(&mut log);
    let (mut log, _) = open(log.disk().image.clone(), &BufferPool::new(4)).unwrap();
    assert_eq!(read_all(&mut log, 1, 1 << 20), payloads.map(|payload| (1, payload)));
}

#[test]
fn a_disk_that_refuses_gets_its_writes_later_and_in_order() {
    let mut log = new_log();
    (log.disk_mut().eager, log.disk_mut().writes_max) = (false, 2);
    for _ in 0..6 {
        append_and_submit(&mut log, 1, 1, b"entry");
    }
    assert_eq!(log.disk().writes.len(), 2);
    for number in 1..=6 {
        assert_eq!(log.disk().writes[0].sequence.0, number);
        log.disk_mut().finish(0);
        assert_eq!(poll(&mut log), [PollEvent::Entries(1, id(1, number))]);
    }
}

#[test]
fn a_failed_disk_ends_all_promises_and_is_left_alone() {
    let mut log = new_log();
    log.disk_mut().eager = false;
    append_and_submit(&mut log, 1, 1, b"before");
    append_and_submit(&mut log, 1, 1, b"never");
    log.disk_mut().finish(0);
    log.disk_mut().fail();
    log.disk_mut().finish(0);
    assert_eq!(poll(&mut log), [PollEvent::Entries(1, id(1, 1)), PollEvent::Failed("requested by the test".into())]);
    let before = log.disk().operations;
    append(&mut log, 1, 1, b"nothing");
    log.append_vote(ShardId(1), vote(2, 2));
    log.submit();
    assert_eq!((poll(&mut log), log.disk().operations), (vec![], before));
    assert_eq!(log.room_for(1), Err(NoRoom::Busy));
    assert_eq!(log.span(ShardId(1), Index(3), 1 << 20), Span::Fetching, "later entries are not in memory");
}

/// Regression: an engine's memory changed between the checksum and the copy. The log then held a record with a wrong
/// checksum. No follower accepted it, and the lane did not open again.
#[test]
fn payload_checksum_is_checked_on_the_copy() {
    let pool = BufferPool::new(4);
    let mut log = empty(&pool);
    // Once in a batch that was opened for this entry, and once after another entry.
    for round in 1..=3_u64 {
        assert_eq!(
            log.reserve(b"changed since"[..].into(), record::payload_crc(b"as it was")).err(),
            Some(ChecksumMismatch)
        );
        let payload = [round as u8; 100];
        let reserved = log.reserve(payload[..].into(), record::payload_crc(&payload)).unwrap();
        log.append_reserved(reserved, new_entry(1, id(1, 2 * round - 1), &payload));
        assert_eq!(log.reserve([9; 5000][..].into(), 0).err(), Some(ChecksumMismatch));
        let reserved = log
            .reserve(b"its shard leads no more"[..].into(), record::payload_crc(b"its shard leads no more"))
            .unwrap();
        log.writer_mut().cancel_reserved(reserved);
        append(&mut log, 1, 1, b"short");
        assert_eq!(submit_and_poll(&mut log), [PollEvent::Entries(1, id(1, 2 * round))]);
    }
    assert_eq!(log.reserve([][..].into(), 7).err(), Some(ChecksumMismatch));
    assert!(submit_and_poll(&mut log).is_empty(), "an empty batch is not written");

    let image = close(log);
    let (mut log, shards) = Log::open(MemDisk::with(image, 512, SEGMENT_BYTES), pool, options()).unwrap();
    assert_eq!(*shards[0].last.get(), id(1, 6));
    assert_eq!(read_all(&mut log, 1, 1 << 20).len(), 6);
}

#[test]
fn entries_are_counted_within_a_bound_and_the_first_always() {
    let mut log = new_log();
    let payloads: Vec<Vec<u8>> = (1..200).map(|n| vec![7; 1 + n * 37 % 900]).collect();
    for batch in payloads.chunks(23) {
        for payload in batch {
            append(&mut log, 1, 1, payload);
        }
        submit_and_poll(&mut log);
    }
    for from in [1, 2, 100, 199] {
        let Span::Ready { count, bytes } = log.span(ShardId(1), Index(from), 1 << 20) else { panic!() };
        for bytes_max in [0, 1, 63, 64, 128, 500, 5000, 50_000, bytes - 1, bytes, usize::MAX] {
            let spans = payloads[from as usize - 1..].iter().map(|payload| record::span_bytes(payload.len()));
            let sums = spans.scan(0, |sum, span| {
                *sum += span;
                Some(*sum)
            });
            let expected = sums.take_while(|sum| *sum <= bytes_max).count().max(1) as u32;
            assert_eq!(
                log.entries().count_within(ShardId(1), Index(from), count, bytes_max),
                expected,
                "{from} {bytes_max}"
            );
        }
    }
}

#[test]
fn the_next_segment_not_being_ready_is_busy_and_not_full() {
    let mut log = new_log();
    poll(&mut log);
    log.disk_mut().prepares = false;
    while log.room_for(1000) == Ok(()) {
        append(&mut log, 1, 1, &[7; 1000]);
        submit_and_poll(&mut log);
    }
    assert_eq!(log.room_for(1000), Err(NoRoom::Busy));
    assert_eq!(log.writer().room_for_vote(), Ok(()));
    log.disk_mut().prepares = true;
    poll(&mut log);
    assert_eq!(log.room_for(1000), Ok(()));
}

/// Regression: a leader held back the first part of a long record until a later segment existed, but nothing was
/// creating that segment. A drain waited for the record until its timeout.
#[test]
fn leader_is_not_busy_while_no_segment_is_being_created() {
    let pool = BufferPool::new(4);
    let (mut log, _) = Log::open(MemDisk::new(512, SEGMENT_BYTES), pool.clone(), options()).unwrap();
    poll(&mut log);
    let half_segment = vec![7; SEGMENT_BYTES as usize / 2];
    let mut segments = 0;
    for number in 0..48 {
        assert_eq!(log.room_for(half_segment.len()), Ok(()), "entry {number}: the disk answers at once");
        append_durably(&mut log, 1, 1, &half_segment);
        // This moves the position of the next long entry.
        assert_eq!(log.room_for(1000), Ok(()), "entry {number}");
        append(&mut log, 1, 1, &[7; 1000]);
        submit_and_poll(&mut log);
        segments = log.disk().image.0.len();
    }
    assert!(segments > 32, "{segments} segments were used");
}

#[test]
fn without_space_for_the_first_segment_a_log_does_not_open() {
    let mut disk = MemDisk::new(512, SEGMENT_BYTES);
    disk.no_space = true;
    let refused = Log::open(disk, BufferPool::new(4), options()).unwrap_err();
    assert!(refused.to_string().contains("the filesystem is full"), "{refused}");
}

#[test]
fn the_largest_entries_and_a_lagging_reader_in_the_smallest_pool() {
    let pool = BufferPool::new(4);
    let disk = MemDisk::new(4096, 8 << 20);
    let (mut log, _) = Log::open(disk, pool.clone(), options()).unwrap();
    let payload = |number: u64| vec![number as u8; ENTRY_PAYLOAD_BYTES_MAX - (number as usize % 3)];
    let mut appended = 0;
    while appended < 40 {
        if log.room_for(ENTRY_PAYLOAD_BYTES_MAX) == Ok(()) {
            append(&mut log, 4, 1 + appended / 10, &payload(appended));
            append(&mut log, 1, 1, b"small");
            appended += 1;
            log.submit();
        }
        poll(&mut log);
    }
    let all = read_all(&mut log, 4, crate::limits::APPEND_BYTES_MAX);
    assert_eq!(all.len(), 40);
    for (number, entry) in (0..).zip(all) {
        assert!(entry == (1 + number / 10, payload(number)), "entry {number}");
    }
    assert_eq!(read_all(&mut log, 1, 1 << 20).len(), 40);
}

#[test]
fn corruption_without_peers_makes_only_its_entry_unreadable() {
    let pool = BufferPool::new(4);
    let image = image_of(3, &pool);
    let (mut log, _) = open(image, &pool).unwrap();
    let segment = log.disk_mut().image.0.get_mut(&0).unwrap();
    segment[64 + 64 + 3] ^= 1;
    assert_eq!(log.span(ShardId(1), Index(1), 1 << 20), Span::Fetching);
    assert_eq!(poll(&mut log), [PollEvent::Damaged, PollEvent::Fetched]);
    assert!(log.is_damaged() && log.entries().is_unreadable(ShardId(1), Index(1)));
    append(&mut log, 1, 1, b"after the damage");
    let reported = submit_and_poll(&mut log);
    let [PollEvent::Repair(crate::log::RepairNote::Failed(what)), PollEvent::Entries(1, _), ..] = &reported[..] else {
        panic!("{reported:?}")
    };
    assert_eq!(what, "segment 0 is damaged at byte 64, and cannot be repaired: no other node has a copy");

    assert_eq!(log.span(ShardId(1), Index(1), 1 << 20), Span::Fetching);
    assert!(matches!(log.span(ShardId(1), Index(2), 1 << 20), Span::Ready { count: 3, .. }));
    assert!(log.is_damaged() && log.entries().is_unreadable(ShardId(1), Index(1)));
}

#[test]
fn many_shards_share_one_write() {
    let pool = BufferPool::new(4);
    let shards = (0..500).map(|number| ShardId(number * 4)).collect::<Vec<_>>();
    let options = LogOptions { shards: shards.clone(), ..options() };
    let (mut log, _) = Log::open(MemDisk::new(512, 1 << 20), pool.clone(), options.clone()).unwrap();
    for round in 1..=3 {
        for shard in &shards {
            append(&mut log, shard.0, 1, &shard.0.to_le_bytes());
        }
        log.submit();
        assert_eq!(log.disk().writes.len(), 1);
        let reported = poll(&mut log);
        let expected = shards.iter().map(|shard| PollEvent::Entries(shard.0, id(1, round)));
        assert_eq!(reported, expected.collect::<Vec<_>>());
    }
    let image = close(log);
    let (mut log, recovered) = Log::open(MemDisk::with(image, 512, 1 << 20), pool, options).unwrap();
    assert_eq!(recovered.len(), 500);
    for shard in shards {
        assert_eq!(read_all(&mut log, shard.0, 1 << 20), vec![(1, shard.0.to_le_bytes().to_vec()); 3]);
    }
}

/// Regression: a read from the disk reached into batches that were still in flight, and took their zeros for damage.
#[test]
fn batches_in_flight_are_never_read_from_the_disk() {
    let pool = BufferPool::new(4);
    let disk = MemDisk::new(512, 4 << 20);
    let (mut log, _) = Log::open(disk, pool.clone(), options()).unwrap();
    log.disk_mut().eager = false;
    let mut appended = [0u64; 3];
    for number in 0..6000usize {
        if log.room_for(8) == Ok(()) {
            let shard = number % 3;
            appended[shard] += 1;
            append_and_submit(&mut log, [1, 4, 7][shard], 1, &appended[shard].to_le_bytes());
        }
        if log.disk().writes.len() > 10 {
            log.disk_mut().finish(number % 3);
        }
        poll(&mut log);
        if number % 500 == 499 {
            for (shard, appended) in [1, 4, 7].into_iter().zip(appended) {
                let expected = (1..=appended).map(|index| (1, index.to_le_bytes().to_vec())).collect::<Vec<_>>();
                assert!(read_all(&mut log, shard, 1 << 20) == expected, "shard {shard} after {number}");
            }
            assert!(log.disk().writes.len() >= 8);
        }
    }
    assert!(appended.iter().all(|&appended| appended > 1900), "{appended:?}");
}

/// Regression: with memory for one read, only the shard that asked first in every turn was served.
#[test]
fn lagging_readers_of_several_shards_take_turns() {
    let pool = BufferPool::new(4);
    let options = options();
    let (mut log, _) = Log::open(MemDisk::new(512, 16 << 20), pool.clone(), options.clone()).unwrap();
    for number in 0..12 {
        for shard in [1, 4, 7] {
            append(&mut log, shard, 1, &vec![number; 300_000]);
            log.submit();
        }
        poll(&mut log);
    }
    let image = close(log);
    let (mut log, _) = Log::open(MemDisk::with(image, 512, 16 << 20), pool, options).unwrap();
    let mut next = [1u64; 3];
    for turn in 0.. {
        assert!(turn < 1000, "someone starves: {next:?}");
        let mut pieces = 0;
        for (shard, next) in [1, 4, 7].into_iter().zip(&mut next) {
            if *next <= 12
                && let Span::Ready { count, .. } = log.span(ShardId(shard), Index(*next), 1 << 20)
            {
                let mut bytes = Vec::new();
                log.entries().pieces(ShardId(shard), Index(*next), count, &mut bytes);
                record::check_append(&bytes.concat(), ShardId(shard), Index(*next)).unwrap();
                *next += u64::from(count);
                pieces += 1;
            }
        }
        assert!(pieces <= 1, "memory for one read serves one shard per turn");
        let (least, most) = (next.iter().min().unwrap(), next.iter().max().unwrap());
        assert!(most - least <= 6, "{next:?}");
        if *least > 12 {
            break;
        }
        poll(&mut log);
    }
}

#[test]
fn stalled_disk_rejects_entries_and_accepts_votes() {
    let pool = BufferPool::new(5);
    let (mut log, _) = Log::open(MemDisk::new(4096, 16 << 20), pool.clone(), options()).unwrap();
    poll(&mut log);
    for round in 0..3 {
        log.disk_mut().eager = false;
        let mut appended = 0;
        while log.room_for(500_000) == Ok(()) {
            append(&mut log, 1, 1, &vec![round; 500_000]);
            appended += 1;
            submit_and_poll(&mut log);
        }
        assert_eq!(log.room_for(500_000), Err(NoRoom::Busy));
        assert!(appended >= 16, "{appended} in round {round}");
        for term in 1..=200 {
            log.append_vote(ShardId(4), vote(term, 3));
            assert_eq!(submit_and_poll(&mut log), []);
        }
        let last = log.last(ShardId(1));
        log.disk_mut().eager = true;
        let mut reported = Vec::new();
        while !log.is_flushed() {
            reported.extend(poll(&mut log));
        }
        assert!(reported.contains(&PollEvent::Vote(4, vote(200, 3))));
        assert_eq!(reported.last(), Some(&PollEvent::Entries(1, last)));
    }
    assert_eq!(read_all(&mut log, 1, 1 << 20).len() as u64, log.last(ShardId(1)).index.0);
}
