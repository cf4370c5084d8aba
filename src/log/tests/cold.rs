//! Entries that are only on the disk: their index stays small, and reads find them among other records.

use alloc::format;
use alloc::string::String;

use super::*;
use crate::log::format::batch::{self, HEADER_BYTES};
use crate::log::record::AppendSummary;
use crate::log::shards::disk_extent::FETCH_BYTES;

/// Returns how many disk extents and memory extents the log has for a shard.
fn extent_counts(log: &Log<MemDisk>, shard: u32) -> (usize, usize) {
    log.shards.logs[log.shards.position_of(ShardId(shard))].extent_counts()
}

/// Appends each payload in a batch of its own and waits until that is durable.
fn append_each(log: &mut Log<MemDisk>, shard: u32, term: u64, payloads: &[Vec<u8>]) {
    for payload in payloads {
        append_durably(log, shard, term, payload);
    }
}

/// Replaces all entries after `keep` with a new leader's.
fn supersede(log: &mut Log<MemDisk>, shard: u32, term: u64, keep: u64, payloads: &[Vec<u8>]) {
    log.truncate_after(ShardId(shard), Index(keep));
    log.append_replicated(ShardId(shard), &records(shard, term, keep + 1, payloads));
    submit_and_poll(log);
}

fn of_term(term: u64, payloads: &[Vec<u8>]) -> Vec<Entry> {
    payloads.iter().map(|payload| (term, payload.clone())).collect()
}

fn numbered(what: &str, numbers: core::ops::Range<u64>) -> Vec<Vec<u8>> {
    numbers.map(|number| format!("{what} {number}").into_bytes()).collect()
}

/// Reads in spans of several lengths, from memory and from the disk, before and after the log is reopened.
fn assert_holds(log: Log<MemDisk>, options: &LogOptions, shard: u32, expected: &[Entry]) {
    let mut log = log;
    let (block, segment_bytes) = (log.disk().block, log.disk().segment_bytes);
    for bytes_max in [1 << 20, 2000] {
        assert!(read_all(&mut log, shard, bytes_max) == expected, "shard {shard}");
        log.evict_durable();
        assert_eq!(extent_counts(&log, shard).1, 0, "nothing is in memory");
        assert!(read_all(&mut log, shard, bytes_max) == expected, "shard {shard} from the disk");
    }
    let disk = MemDisk::with(log.disk().image.clone(), block, segment_bytes);
    let (mut log, _) = Log::open(disk, BufferPool::new(4), options.clone()).unwrap();
    assert!(read_all(&mut log, shard, 2000) == expected, "shard {shard} after it was opened again");
}

/// Regression: a node's memory grew with every batch that it had ever written.
#[test]
fn index_memory_grows_with_log_bytes_not_with_batches() {
    const BATCHES: u64 = 24_000;
    let pool = BufferPool::new(4);
    let disk = || MemDisk::new(512, 8 << 20);
    let (mut log, _) = Log::open(disk(), pool.clone(), options()).unwrap();
    let mut appended = [0u64; 3];
    let mut memory_extents_max = 0;
    for number in 0..BATCHES {
        // Both busy shards are in every batch, the third shard in one of a hundred.
        for (at, shard) in [1, 4, 7].into_iter().enumerate().take(if number % 100 == 0 { 3 } else { 2 }) {
            appended[at] += 1;
            append(&mut log, shard, 1, &appended[at].to_le_bytes());
        }
        submit_and_poll(&mut log);
        memory_extents_max = memory_extents_max.max(extent_counts(&log, 1).1);
    }
    // A batch of one block takes 4 KiB of memory. Two chunks hold durable batches, and a third one is being filled.
    assert!((1900..=3 * 1024).contains(&memory_extents_max), "{memory_extents_max} memory extents");
    let mib = (BATCHES * 512) as usize >> 20;
    assert_eq!(mib, 11);
    for shard in [1, 4, 7] {
        let (disk_extents, _) = extent_counts(&log, shard);
        assert!((mib - 2..=mib + 3).contains(&disk_extents), "{disk_extents} disk extents for {mib} MiB");
    }
    let order = log.shards.order_len();
    assert!(order <= 3 * 3 * 1024, "{order}");

    let image = log.disk().image.clone();
    for reopened in [false, true] {
        if reopened {
            drop(log);
            log = Log::open(MemDisk::with(image.clone(), 512, 8 << 20), pool.clone(), options()).unwrap().0;
        }
        for (shard, appended) in [1, 4, 7].into_iter().zip(appended) {
            let expected: Vec<_> = (1..=appended).map(|index| (1, index.to_le_bytes().to_vec())).collect();
            assert!(read_all(&mut log, shard, 1 << 20) == expected, "shard {shard}");
        }
    }
    for shard in [1, 4, 7] {
        let (disk_extents, memory_extents) = extent_counts(&log, shard);
        assert!(
            (mib..=mib + 3).contains(&disk_extents) && memory_extents == 0,
            "{disk_extents} disk extents, {memory_extents} memory extents"
        );
    }
    // One read brings back a megabyte for a shard.
    let reads = log.disk().operations;
    assert!(reads <= 3 * (mib as u64 + 4), "{reads} reads");
}

#[test]
fn a_span_goes_on_from_the_disk_into_memory_and_into_the_open_batch() {
    let mut log = new_log();
    append_each(&mut log, 1, 1, &numbered("on the disk", 0..10));
    log.evict_durable();
    assert_eq!(extent_counts(&log, 1), (1, 0));
    assert!(log.entries().peek(ShardId(1), Index(3)).is_none(), "peeking fetches nothing");
    append_each(&mut log, 1, 1, &numbered("in memory", 0..5));
    append(&mut log, 1, 1, b"open");
    assert_eq!(extent_counts(&log, 1), (1, 6));
    assert_eq!(log.span(ShardId(1), Index(4), 1 << 20), Span::Fetching);
    assert_eq!(poll(&mut log), [PollEvent::Fetched]);
    let Span::Ready { count: 13, bytes } = log.span(ShardId(1), Index(4), 1 << 20) else { panic!() };
    let mut pieces = Vec::new();
    log.entries().pieces(ShardId(1), Index(4), 13, &mut pieces);
    let whole = pieces.concat();
    assert_eq!((whole.len(), log.entries().bytes_of(ShardId(1), Index(4), 13)), (bytes, bytes));
    let AppendSummary { term, count, last } = record::check_append(&whole, ShardId(1), Index(4)).unwrap();
    assert_eq!((term, count, last), (Term(1), 13, id(1, 16)));
    assert_eq!(log.entries().peek(ShardId(1), Index(3)).unwrap().id(), id(1, 3), "the whole extent was fetched");
    assert_eq!(log.entries().peek(ShardId(1), Index(16)).unwrap().id(), id(1, 16));
}

/// Regression: a span ended at a region that had to be read, and that read evicted the entries of the span.
#[test]
fn new_read_does_not_evict_what_was_promised_in_this_turn() {
    let mut log = new_log();
    let payloads: Vec<Vec<u8>> = (1..=150).map(|number| format_payload(number).into_bytes()).collect();
    append_each(&mut log, 1, 1, &payloads);
    log.evict_durable();
    assert!(extent_counts(&log, 1).0 >= 2);
    assert_eq!(log.span(ShardId(1), Index(1), 1 << 20), Span::Fetching);
    assert_eq!(poll(&mut log), [PollEvent::Fetched]);
    poll(&mut log);
    let Span::Ready { count, .. } = log.span(ShardId(1), Index(1), 1 << 20) else { panic!() };
    assert!(count < 150);
    // There is memory for one read, and the first span still needs it.
    assert_eq!(log.span(ShardId(1), Index(150), 1 << 20), Span::Fetching);
    assert!(log.disk().reads.is_empty());
    let mut pieces = Vec::new();
    log.entries().pieces(ShardId(1), Index(1), count, &mut pieces);
    assert_eq!(record::check_append(&pieces.concat(), ShardId(1), Index(1)).unwrap().count, count);
}

#[test]
fn superseded_entries_around_live_ones_are_stepped_over() {
    for folded in [false, true] {
        let mut log = new_log();
        append_each(&mut log, 1, 1, &numbered("first", 0..6));
        append_each(&mut log, 4, 1, &numbered("another shard's", 0..3));
        // Replaces the same indices repeatedly, with other terms, the last time in several batches.
        for (term, keep) in [(2, 4), (3, 3), (4, 4), (6, 2)] {
            if folded {
                log.evict_durable();
            }
            supersede(&mut log, 1, term, keep, &numbered("later", term * 100..term * 100 + 5));
        }
        append_each(&mut log, 1, 6, &numbered("last", 0..4));
        let mut expected = of_term(1, &numbered("first", 0..2));
        expected.extend(of_term(6, &numbered("later", 600..605)));
        expected.extend(of_term(6, &numbered("last", 0..4)));
        assert_holds(log, &options(), 1, &expected);
    }
}

/// Figure 8 of the Raft paper: an old leader returns with entries that another leader's had superseded.
#[test]
fn superseded_entry_that_is_sent_again_is_found_once() {
    for folded in [false, true] {
        let mut log = new_log();
        let old = numbered("of term 1", 0..6);
        append_each(&mut log, 1, 1, &old);
        supersede(&mut log, 1, 2, 2, &numbered("of term 2", 0..2));
        if folded {
            log.evict_durable();
        }
        supersede(&mut log, 1, 1, 2, &old[2..5]);
        append_each(&mut log, 1, 3, &numbered("of term 3", 0..2));
        let mut expected = of_term(1, &old[..5]);
        expected.extend(of_term(3, &numbered("of term 3", 0..2)));
        assert_holds(log, &options(), 1, &expected);
    }
}

/// An old leader's entries are appended around entries of another term with the same indices.
#[test]
fn superseded_entries_of_another_term_are_skipped() {
    for folded in [false, true] {
        let mut log = new_log();
        let old = numbered("of term 1", 0..6);
        append_each(&mut log, 1, 1, &old[..3]);
        supersede(&mut log, 1, 2, 2, &numbered("of term 2", 0..4));
        if folded {
            log.evict_durable();
        }
        supersede(&mut log, 1, 1, 2, &old[2..]);
        log.evict_durable();
        assert_eq!(extent_counts(&log, 1), (1, 0), "they are all in one extent");
        assert_holds(log, &options(), 1, &of_term(1, &old));
    }
}

#[test]
fn log_truncated_into_entries_on_the_disk_continues() {
    let old = numbered("old", 0..20);
    for keep in [0, 1, 7, 10, 11, 19] {
        let mut log = new_log();
        append_each(&mut log, 1, 1, &old[..10]);
        log.evict_durable();
        append_each(&mut log, 1, 2, &old[10..]);
        log.evict_durable();
        assert_eq!(extent_counts(&log, 1), (2, 0));
        // Reads the entries, so that they are in memory when they are superseded.
        assert_eq!(read_all(&mut log, 1, 1 << 20).len(), 20);
        supersede(&mut log, 1, 5, keep, &numbered("new", 0..3));
        append_each(&mut log, 1, 5, &numbered("newer", 0..3));
        let mut expected = of_term(1, &old[..10]);
        expected.extend(of_term(2, &old[10..]));
        expected.truncate(keep as usize);
        expected.extend(of_term(5, &numbered("new", 0..3)));
        expected.extend(of_term(5, &numbered("newer", 0..3)));
        assert_eq!(log.last(ShardId(1)), id(5, keep + 6));
        assert!(log.entries().peek(ShardId(1), Index(keep + 1)).unwrap().id() == id(5, keep + 1));
        assert_holds(log, &options(), 1, &expected);
    }
}

/// Fetched entries are adjacent in memory, but only some of them are still valid.
#[test]
fn cached_entries_behind_a_truncation_are_not_returned() {
    for keep in [1, 6, 9] {
        let mut log = new_log();
        let old = numbered("old", 0..10);
        log.append_replicated(ShardId(1), &records(1, 1, 1, &old));
        submit_and_poll(&mut log);
        log.evict_durable();
        assert_eq!(read_all(&mut log, 1, 1 << 20), of_term(1, &old));
        supersede(&mut log, 1, 2, keep, &numbered("new", 0..3));
        let mut expected = of_term(1, &old[..keep as usize]);
        expected.extend(of_term(2, &numbered("new", 0..3)));
        assert_eq!(read_all(&mut log, 1, 1 << 20), expected, "{keep} kept");
        assert_holds(log, &options(), 1, &expected);
    }
}

/// While a read is in flight, its entries are extended, truncated or replaced.
#[test]
fn read_in_flight_returns_only_current_entries() {
    let old = numbered("old", 0..10);
    for (keep, term) in [(10, 1), (10, 2), (6, 2), (1, 2), (0, 2)] {
        let mut log = new_log();
        append_each(&mut log, 1, 1, &old);
        log.evict_durable();
        assert_eq!(log.span(ShardId(1), Index(1), 1 << 20), Span::Fetching);
        let reads = core::mem::take(&mut log.disk_mut().reads);
        assert_eq!(reads.len(), 1);
        supersede(&mut log, 1, term, keep, &numbered("new", 0..4));
        log.evict_durable();
        log.disk_mut().reads = reads;
        assert_eq!(poll(&mut log), [PollEvent::Fetched]);
        let mut expected = of_term(1, &old[..keep as usize]);
        expected.extend(of_term(term, &numbered("new", 0..4)));
        assert_eq!(read_all(&mut log, 1, 1 << 20), expected, "{keep} kept");
        assert_holds(log, &options(), 1, &expected);
    }
}

#[test]
fn a_flipped_bit_on_the_disk_is_an_error_or_harmless_and_never_wrong_data() {
    let pool = BufferPool::new(4);
    let mut log = empty(&pool);
    for number in 0..12 {
        append(&mut log, 4, 1, format_payload(number).as_bytes());
        append_durably(&mut log, 1, 1, format!("payload {number}").as_bytes());
    }
    supersede(&mut log, 1, 2, 6, &numbered("instead", 0..3));
    let mut expected = of_term(1, &numbered("payload", 0..6));
    expected.extend(of_term(2, &numbered("instead", 0..3)));
    let end = log.writer.head().next.offset as usize;
    assert!(end > 8000);
    let (mut harmless, mut found) = (0, 0);
    for at in (0..end).step_by(3) {
        log.evict_durable();
        log.disk_mut().image.0.get_mut(&0).unwrap()[at] ^= 1 << (at % 8);
        match try_read_all(&mut log, 1) {
            Ok(entries) => {
                assert_eq!(entries, expected, "byte {at}");
                harmless += 1;
            }
            Err((index, cause)) => {
                let begins = format!("shard 1 is damaged from entry {index} on: ");
                assert!(cause.starts_with(&begins), "byte {at}: {cause}");
                found += 1;
                let mut image = log.disk().image.clone();
                image.0.get_mut(&0).unwrap()[at] ^= 1 << (at % 8);
                drop(log);
                log = open(image, &pool).unwrap().0;
                continue;
            }
        }
        log.disk_mut().image.0.get_mut(&0).unwrap()[at] ^= 1 << (at % 8);
    }
    // Every batch and record has a header. Payloads of the other shard and padding do not matter for this shard.
    assert!(found > 400 && harmless > 800, "{found} found, {harmless} harmless");
}

/// Reads a shard. On damage, returns the index of the damaged entry and the cause.
fn try_read_all(log: &mut Log<MemDisk>, shard: u32) -> Result<Vec<Entry>, (u64, String)> {
    let last = log.last(ShardId(shard)).index.0;
    let mut entries = Vec::new();
    while (entries.len() as u64) < last {
        let from = Index(entries.len() as u64 + 1);
        let Span::Ready { count, .. } = log.span(ShardId(shard), from, 1 << 20) else {
            let mut events = Vec::new();
            log.poll(&mut |event| events.push(event));
            for event in events {
                let LogEvent::Damaged(crate::io::DiskError { cause, .. }) = event else { continue };
                let index = cause.split(' ').nth(6).unwrap().parse::<u64>().unwrap();
                assert!((from.0..=last).contains(&index), "{from}: {cause}");
                return Err((index, cause));
            }
            continue;
        };
        let mut pieces = Vec::new();
        log.entries().pieces(ShardId(shard), from, count, &mut pieces);
        let whole = pieces.concat();
        record::check_append(&whole, ShardId(shard), from).unwrap();
        let records = record::records(&whole).map(Result::unwrap);
        entries.extend(records.map(|record| (record.header.term, record.payload.to_vec())));
    }
    Ok(entries)
}

#[test]
fn misplaced_or_unchained_batch_is_reported_as_damage() {
    let pool = BufferPool::new(4);
    let image = image_of(6, &pool);
    let headers = |image: &Image, at: usize| -> batch::BatchHeader {
        bytemuck::pod_read_unaligned(&image.0[&0][at..at + HEADER_BYTES])
    };
    let second = headers(&image, 0).span_bytes();
    let third = second + headers(&image, second).span_bytes();
    let spoil = |what: &dyn Fn(&mut Vec<u8>)| {
        let (mut log, _) = open(image.clone(), &pool).unwrap();
        what(log.disk_mut().image.0.get_mut(&0).unwrap());
        try_read_all(&mut log, 1).unwrap_err()
    };
    // In place of the second batch: another batch of this log, a batch of another node, and zeros.
    let decayed =
        |index| format!("shard 1 is damaged from entry {index} on: the batch that was written there is missing");
    assert_eq!(spoil(&|bytes| bytes.copy_within(third..third + 512, second)), (2, decayed(2)));
    let with_header = |bytes: &mut Vec<u8>, change: &dyn Fn(&mut batch::BatchHeader)| {
        let mut header: batch::BatchHeader = bytemuck::pod_read_unaligned(&bytes[second..second + HEADER_BYTES]);
        change(&mut header);
        bytes[second..second + HEADER_BYTES].copy_from_slice(bytemuck::bytes_of(&header.seal()));
    };
    let changed = |change: &dyn Fn(&mut batch::BatchHeader)| spoil(&|bytes| with_header(bytes, change));
    assert_eq!(changed(&|header| header.node += 1), (2, decayed(2)));
    assert_eq!(changed(&|header| header.offset += 512), (2, decayed(2)));
    assert_eq!(spoil(&|bytes| bytes[second..third].fill(0)), (2, decayed(2)));
    // The next batch follows another one.
    assert_eq!(changed(&|header| header.incarnation += 1), (3, decayed(3)));
    assert_eq!(changed(&|header| header.sequence += 1), (3, decayed(3)));
    assert_eq!(changed(&|header| header.durable = 0), (3, decayed(3)));
}

#[test]
fn disk_extent_ends_with_its_segment() {
    let mut log = new_log();
    let payloads: Vec<Vec<u8>> = (1..=300).map(|number| format_payload(number).into_bytes()).collect();
    append_each(&mut log, 1, 1, &payloads);
    log.evict_durable();
    let segments = log.writer.head().next.segment as usize + 1;
    assert!(segments >= 4, "{segments}");
    assert_eq!(extent_counts(&log, 1), (segments, 0));
    assert_holds(log, &options(), 1, &of_term(1, &payloads));
}

/// Entries of several shards in batches of the maximum length, and entries as long as a read.
#[test]
fn large_batches_and_large_entries_are_found() {
    let pool = BufferPool::new(6);
    let disk = MemDisk::new(512, 16 << 20);
    let (mut log, _) = Log::open(disk, pool.clone(), options()).unwrap();
    let mut expected = [Vec::new(), Vec::new(), Vec::new()];
    let mut number = 0u64;
    while log.writer.head().next.segment == 0 {
        let mut at = 0;
        while at < 1_900_000 {
            for (shard, expected) in [1, 4, 7].into_iter().zip(&mut expected) {
                let payload = vec![number as u8; 1 + number as usize * 37 % 30_000];
                number += 1;
                append(&mut log, shard, 1, &payload);
                at += record::span_bytes(payload.len());
                expected.push((1, payload));
            }
        }
        submit_and_poll(&mut log);
    }
    log.evict_durable();
    for (shard, expected) in [1, 4, 7].into_iter().zip(&expected) {
        let (disk_extents, memory_extents) = extent_counts(&log, shard);
        assert!((15..=18).contains(&disk_extents) && memory_extents == 0, "{disk_extents} disk extents");
        assert!(read_all(&mut log, shard, 1 << 20) == *expected, "shard {shard}");
    }
    let large: Vec<Vec<u8>> = (0..3).map(|number| vec![number; FETCH_BYTES as usize - 64]).collect();
    let before = extent_counts(&log, 4).0;
    append_each(&mut log, 4, 1, &large);
    log.evict_durable();
    assert_eq!(extent_counts(&log, 4).0 - before, 3);
    expected[1].extend(of_term(1, &large));
    assert!(read_all(&mut log, 4, 1 << 20) == expected[1]);
    let image = close(log);
    let (mut log, _) = Log::open(MemDisk::with(image, 4096, 16 << 20), pool, options()).unwrap();
    for (shard, expected) in [1, 4, 7].into_iter().zip(&expected) {
        assert!(read_all(&mut log, shard, 1 << 20) == *expected, "shard {shard} after it was opened again");
    }
}

/// An orphaned batch may stand between the last good batch and the next multiple of a larger block.
#[test]
fn orphaned_batch_before_a_larger_block_is_skipped() {
    let pool = BufferPool::new(4);
    let mut log = empty(&pool);
    append_each(&mut log, 1, 1, &numbered("durable", 0..3));
    log.disk_mut().eager = false;
    for (shard, payload) in [(4, b"lost"), (1, b"void")] {
        append_and_submit(&mut log, shard, 1, payload);
    }
    log.disk_mut().finish(1);
    let mut image = close(log);
    let mut expected = of_term(1, &numbered("durable", 0..3));
    for block in [4096, 512] {
        let (mut log, _) = Log::open(MemDisk::with(image, block, SEGMENT_BYTES), pool.clone(), options()).unwrap();
        append_each(&mut log, 1, 1, &numbered("after", 0..2));
        expected.extend(of_term(1, &numbered("after", 0..2)));
        log.evict_durable();
        assert_eq!(extent_counts(&log, 1), (1, 0));
        assert_eq!(read_all(&mut log, 1, 1 << 20), expected, "block of {block}");
        image = log.disk().image.clone();
    }
    let at = 4 * 512;
    let void: batch::BatchHeader = bytemuck::pod_read_unaligned(&image.0[&0][at..at + HEADER_BYTES]);
    assert_eq!((void.magic, void.sequence), (batch::MAGIC, 5), "it is still there");
}

#[test]
fn a_shard_that_was_busy_once_gives_its_memory_back() {
    let pool = BufferPool::new(4);
    let (mut log, _) = Log::open(MemDisk::new(512, 8 << 20), pool, options()).unwrap();
    append_each(&mut log, 1, 1, &numbered("busy", 0..2000));
    assert!(log.shards.logs[0].room() >= 2000);
    append_each(&mut log, 4, 1, &numbered("another", 0..5000));
    assert_eq!(extent_counts(&log, 1).1, 0);
    assert!(log.shards.logs[0].room() <= 64, "{}", log.shards.logs[0].room());
}

/// Regression: after a restart, each of 1,024 streams read the whole log.
#[test]
fn many_shards_that_read_at_once_share_their_reads() {
    const SHARDS: u32 = 300;
    const ENTRIES: u64 = 200;
    let options = LogOptions { shards: (0..SHARDS).map(ShardId).collect(), ..options() };
    let (mut log, _) = Log::open(MemDisk::new(512, 8 << 20), BufferPool::new(16), options).unwrap();
    for number in 0..ENTRIES {
        for shard in 0..SHARDS {
            append(&mut log, shard, 1, &number.to_le_bytes());
        }
        submit_and_poll(&mut log);
    }
    log.evict_durable();
    let mut read_bytes = 0;
    let mut read = vec![0; SHARDS as usize];
    while read.iter().any(|count| *count < ENTRIES) {
        for (shard, read) in (0..).map(ShardId).zip(&mut read).filter(|(_, read)| **read < ENTRIES) {
            let from = Index(*read + 1);
            let Span::Ready { count, .. } = log.span(shard, from, 1 << 20) else { continue };
            let mut pieces = Vec::new();
            log.entries().pieces(shard, from, count, &mut pieces);
            record::check_append(&pieces.concat(), shard, from).unwrap();
            *read += u64::from(count);
        }
        read_bytes += log.disk().reads.iter().map(|read| read.len_bytes as u64).sum::<u64>();
        poll(&mut log);
    }
    let passes = read_bytes / log.writer().end_offset();
    assert!((1..=3).contains(&passes), "the log was read {passes} times");
}

#[test]
fn a_crowd_at_the_beginning_does_not_starve_a_later_shard() {
    const SHARDS: u32 = 20;
    let options = LogOptions { shards: (0..=SHARDS).map(ShardId).collect(), ..options() };
    let (mut log, _) = Log::open(MemDisk::new(512, 8 << 20), BufferPool::new(4), options).unwrap();
    for _ in 0..60 {
        for shard in 0..SHARDS {
            append(&mut log, shard, 1, &[7; 4000]);
        }
        submit_and_poll(&mut log);
    }
    append_and_submit(&mut log, SHARDS, 1, b"late");
    poll(&mut log);
    log.evict_durable();
    let mut reads = [0; SHARDS as usize];
    let is_served = (0..1000).any(|turn| {
        // The crowd never finishes: it alternates between two places that do not fit the cache together.
        for (shard, reads) in (0..).map(ShardId).zip(&mut reads) {
            *reads += u64::from(log.span(shard, Index(1 + 30 * (*reads % 2)), 1 << 16) != Span::Fetching);
        }
        let is_ready = turn > 1 && log.span(ShardId(SHARDS), Index(1), 1 << 16) != Span::Fetching;
        poll(&mut log);
        is_ready
    });
    assert!(is_served);
}
