//! Logs that have lost whole blocks, with the headers in them.

use super::repair::{open_with_peers, repair};
use super::*;
use crate::io::unreadable;
use crate::log::decay::{FoundDamage, scrub};
use crate::log::shards::chain::ChainMeans;
use crate::log::shards::memory_extent::LogPosition;
use crate::log::verify::{LogEnd, verify};

const BLOCK: usize = 4096;
const SHARDS: [ShardId; 3] = [ShardId(1), ShardId(4), ShardId(7)];

/// The ways in which a disk loses a block.
#[derive(Clone, Copy, Debug)]
enum Loss {
    Zeros,
    Noise,
    Misplaced,
    Refused,
}

const LOSSES: [Loss; 4] = [Loss::Zeros, Loss::Noise, Loss::Misplaced, Loss::Refused];

/// Returns a closed log of two segments and a half. Two shards share its batches, and their terms change.
fn sample(pool: &BufferPool) -> Image {
    let mut log = empty(pool);
    for number in 0..150 {
        let term = 1 + number / 40;
        if number % 40 == 0 {
            log.append_vote(SHARDS[0], vote(term, 2));
            log.append_vote(SHARDS[1], vote(term, 3));
            for shard in &SHARDS[..2] {
                let first = new_entry(shard.0, id(term, log.last(*shard).index.0 + 1), b"");
                log.append(NewEntry { kind: RecordKind::Noop, serial: term - 1, ..first }, b"");
            }
        }
        append(&mut log, 1, term, format_payload(number).as_bytes());
        append_durably(&mut log, 4, term, b"short");
    }
    log.write_last_proof().unwrap();
    poll(&mut log);
    close(log)
}

/// Returns an image with one batch for each of these many entries of shard 1, and votes of the term of these entries.
fn voted_image(entries: u64, pool: &BufferPool) -> Image {
    let mut log = empty(pool);
    for shard in SHARDS {
        log.append_vote(shard, vote(1, 2));
    }
    for _ in 0..entries {
        append_durably(&mut log, 1, 1, b"short");
    }
    close(log)
}

/// Returns the segment and the offset of each block with entries.
fn used_blocks(image: &Image) -> Vec<(u64, usize)> {
    let has_entry = |block: &[u8]| block.windows(5).any(|bytes| bytes == b"short");
    let blocks = image.0.iter().flat_map(|(number, bytes)| (0..bytes.len()).step_by(BLOCK).map(|at| (*number, at)));
    blocks.filter(|(number, at)| has_entry(&image.0[number][*at..at + BLOCK])).collect()
}

fn lose(image: &mut Image, (segment, at): (u64, usize), loss: Loss) {
    let other = image.0[&1][if at == BLOCK { 0 } else { BLOCK }..][..BLOCK].to_vec();
    let block = &mut image.0.get_mut(&segment).unwrap()[at..at + BLOCK];
    match loss {
        Loss::Zeros => block.fill(0),
        Loss::Noise => block.iter_mut().zip(1_u32..).for_each(|(byte, number)| *byte = (number * number / 7) as u8),
        Loss::Misplaced => block.copy_from_slice(&other),
        Loss::Refused => unreadable::fill(block),
    }
}

/// Reports all damage to the log as the scrubber does, and lets it fetch its entries from `peer`.
pub(super) fn scrub_and_repair(log: &mut Log<MemDisk>, peer: &Image) {
    let mut disk = MemDisk::with(log.disk().image.clone(), 512, SEGMENT_BYTES);
    let durable = log.writer.head().durable;
    scrub(&mut disk, &BufferPool::new(1), &options(), durable, &mut |_| true, &mut |it| log.repair_found(it)).unwrap();
    for _ in 0..8 {
        repair(log, peer);
        log.tick_repairs(&mut |_| {});
    }
}

fn entries_of(log: &mut Log<MemDisk>) -> [Vec<Entry>; 3] {
    SHARDS.map(|shard| read_all(log, shard.0, 1 << 20))
}

fn end_of(image: &Image) -> LogEnd {
    verify(&mut MemDisk::with(image.clone(), 512, SEGMENT_BYTES), &BufferPool::new(1), &options()).unwrap().end
}

#[test]
fn block_that_a_running_log_loses_is_repaired_and_the_next_start_needs_no_peer() {
    let pool = BufferPool::new(12);
    let whole = sample(&pool);
    let expected = entries_of(&mut open(whole.clone(), &pool).unwrap().0);
    for (block, loss) in used_blocks(&whole).into_iter().zip(LOSSES.into_iter().cycle()) {
        let mut log = open_with_peers(whole.clone(), &pool).unwrap().0;
        lose(&mut log.disk_mut().image, block, loss);
        assert!(matches!(end_of(&log.disk().image), LogEnd::Corrupt { .. }), "{block:?} {loss:?}");
        scrub_and_repair(&mut log, &whole);
        assert!(!log.is_damaged(), "{block:?} {loss:?}");
        assert!(entries_of(&mut log) == expected, "{block:?} {loss:?}");

        let image = close(log);
        assert_eq!(end_of(&image), LogEnd::Clean, "{block:?} {loss:?}");
        let (mut log, shards) = open(image, &pool).unwrap();
        assert!(!log.repairer.doubts().has_any(), "{block:?} {loss:?}");
        assert_eq!((*shards[0].vote.get(), *shards[1].vote.get()), (vote(4, 2), vote(4, 3)), "{block:?} {loss:?}");
        scrub_and_repair(&mut log, &Image::default());
        assert!(entries_of(&mut log) == expected, "{block:?} {loss:?}");
    }
}

#[test]
fn block_that_a_stopped_log_loses_is_repaired_after_the_start() {
    let pool = BufferPool::new(12);
    let whole = sample(&pool);
    let mut peer = open(whole.clone(), &pool).unwrap().0;
    let expected = entries_of(&mut peer);
    let mut linked = 0;
    for (block, loss) in used_blocks(&whole).into_iter().zip(LOSSES.into_iter().cycle().skip(1)) {
        let mut image = whole.clone();
        lose(&mut image, block, loss);
        let (mut log, shards) = open_with_peers(image, &pool).unwrap();
        assert_eq!((*shards[0].vote.get(), *shards[1].vote.get()), (vote(4, 2), vote(4, 3)), "{block:?} {loss:?}");
        for shard in SHARDS {
            assert!(!log.shard(shard).is_in_doubt(), "the last proof says how each shard ends: {block:?} {loss:?}");
            if log.shard(shard).is_unlinked() {
                let sketch = peer.sketch(shard, u32::MAX);
                let chain = log.find_chain(shard, &[&sketch], ChainMeans::Entries).unwrap();
                log.link(shard, &chain, &[&sketch]);
                linked += 1;
            }
        }
        scrub_and_repair(&mut log, &whole);
        assert!(entries_of(&mut log) == expected, "{block:?} {loss:?}");
        assert_eq!(end_of(&close(log)), LogEnd::Clean, "{block:?} {loss:?}");
    }
    assert!(linked > 0, "no shard has needed the sketch of its peer");
}

#[test]
fn lost_patch_is_repaired_again_although_an_earlier_read_has_seen_it_whole() {
    let pool = BufferPool::new(12);
    let mut log = empty(&pool);
    for _ in 0..24 {
        append_durably(&mut log, 4, 1, b"short");
    }
    log.write_last_proof().unwrap();
    poll(&mut log);
    let whole = close(log);
    let reopen = |image| open_with_peers(image, &pool).unwrap().0;
    let mut log = reopen(whole.clone());
    log.disk_mut().image.0.get_mut(&0).unwrap()[1024..1536].fill(0);
    scrub_and_repair(&mut log, &whole);
    let patch = log.shards.logs[1].patches.extents[0];
    for _ in 0..4 {
        append_durably(&mut log, 4, 1, b"later");
    }
    log.write_last_proof().unwrap();
    poll(&mut log);

    let mut log = reopen(close(log));
    log.shards.logs[1].patches.loose.push(patch);
    let at = patch.place.offset as usize / 512 * 512;
    log.disk_mut().image.0.get_mut(&0).unwrap()[at..at + 512].fill(0);
    scrub_and_repair(&mut log, &Image::default());
    assert!(log.entries().is_unreadable(SHARDS[1], Index(patch.first)));
    scrub_and_repair(&mut log, &whole);
    assert_eq!(read_all(&mut log, 4, 1 << 20).len(), 28);
}

#[test]
fn batch_in_memory_is_written_again_if_it_is_lost_within_an_earlier_hole() {
    let pool = BufferPool::new(12);
    let whole = voted_image(2, &pool);
    let mut log = open_with_peers(whole.clone(), &pool).unwrap().0;
    for _ in 0..12 {
        append_durably(&mut log, 4, 1, b"short");
    }
    // A read knows only the block of the damage, so its hole includes whole batches.
    log.disk_mut().image.0.get_mut(&0).unwrap()[512..1024].fill(0);
    log.span(SHARDS[0], Index(2), 1 << 20);
    repair(&mut log, &whole);
    log.disk_mut().image.0.get_mut(&0).unwrap()[2048..2560].fill(0);
    scrub_and_repair(&mut log, &whole);
    assert_eq!(end_of(&close(log)), LogEnd::Clean);
}

#[test]
fn entry_that_is_appended_again_after_a_hole_is_not_read_in_the_hole() {
    let pool = BufferPool::new(4);
    let long = [7; 1000];
    let mut log = empty(&pool);
    append_durably(&mut log, 4, 1, b"short");
    append_durably(&mut log, 1, 1, b"short");
    append_durably(&mut log, 4, 1, &long);
    for _ in 0..2 {
        append_durably(&mut log, 1, 1, b"short");
    }
    let mut image = close(log);
    // The hole begins with the second batch, and leaves the header of the long entry.
    for lost in [512..1024, 1536..2048] {
        image.0.get_mut(&0).unwrap()[lost].fill(0);
    }
    let mut log = open_with_peers(image, &pool).unwrap().0;
    assert_eq!(log.last(SHARDS[1]), id(1, 1));
    append_durably(&mut log, 4, 1, &long);
    let mut log = open_with_peers(close(log), &pool).unwrap().0;
    assert_eq!(read_all(&mut log, 4, 1 << 20).len(), 2);
}

/// Returns a log that has crashed. Its third batch is lost, which had a vote of shard 4, and later batches prove it.
fn without_a_vote(pool: &BufferPool) -> Image {
    let mut log = empty(pool);
    for number in 1..=5 {
        if number == 3 {
            log.append_vote(SHARDS[1], vote(7, 3));
        }
        append_durably(&mut log, 1, 1, b"short");
    }
    let mut image = close(log);
    image.0.get_mut(&0).unwrap()[1024..1536].fill(0);
    image
}

#[test]
fn shard_that_may_have_lost_a_vote_stays_in_doubt_over_restarts() {
    let pool = BufferPool::new(4);
    let mut image = without_a_vote(&pool);
    for _ in 0..2 {
        let mut log = open_with_peers(image, &pool).unwrap().0;
        assert!(log.shard(SHARDS[1]).is_in_doubt());
        log.write_last_proof().unwrap();
        poll(&mut log);
        image = close(log);
    }
    let mut log = open_with_peers(image, &pool).unwrap().0;
    log.end_doubt(SHARDS[1]);
    submit_and_poll(&mut log);
    let log = open_with_peers(close(log), &pool).unwrap().0;
    assert!(!log.shard(SHARDS[1]).is_in_doubt() && log.shard(SHARDS[2]).is_in_doubt());
}

/// Regression: the candidate of the earlier term got a second vote in the term of the lost vote.
#[test]
fn lost_vote_does_not_go_to_the_candidate_of_an_earlier_term() {
    let pool = BufferPool::new(4);
    let mut log = open(voted_image(2, &pool), &pool).unwrap().0;
    let at = log.writer.head().next.offset as usize;
    log.append_vote(SHARDS[0], vote(2, 3));
    submit_and_poll(&mut log);
    for _ in 0..3 {
        append_durably(&mut log, 1, 2, b"short");
    }
    let mut image = close(log);
    image.0.get_mut(&0).unwrap()[at..at + 512].fill(0);
    let shards = open_with_peers(image, &pool).unwrap().1;
    assert_eq!(*shards[0].vote.get(), Vote { term: Term(2), candidate: None });
}

#[test]
fn hole_that_appears_while_a_shard_is_unlinked_is_repaired_after_the_link() {
    let pool = BufferPool::new(12);
    let whole = sample(&pool);
    let peer = open(whole.clone(), &pool).unwrap().0;
    let blocks = used_blocks(&whole);
    let mut logs = blocks[4..].iter().map(|block| {
        let mut image = whole.clone();
        lose(&mut image, *block, Loss::Zeros);
        open_with_peers(image, &pool).unwrap().0
    });
    let mut log = logs.find(|log| log.shard(SHARDS[0]).is_unlinked()).unwrap();
    lose(&mut log.disk_mut().image, blocks[1], Loss::Zeros);
    scrub_and_repair(&mut log, &whole);
    while let Some(shard) = SHARDS.into_iter().find(|shard| log.shard(*shard).is_unlinked()) {
        let sketch = peer.sketch(shard, u32::MAX);
        let chain = log.find_chain(shard, &[&sketch], ChainMeans::Entries).unwrap();
        log.link(shard, &chain, &[&sketch]);
    }
    for _ in 0..8 {
        repair(&mut log, &whole);
        log.tick_repairs(&mut |_| {});
    }
    assert_eq!(end_of(&close(log)), LogEnd::Clean);
}

#[test]
fn log_without_peers_does_not_open_with_a_hole() {
    let pool = BufferPool::new(4);
    let image = without_a_vote(&pool);
    assert!(matches!(open(image, &pool), Err(OpenError::Corrupt { segment: 0, offset: 1024, .. })));
}

#[test]
fn closed_log_notices_the_loss_of_its_end_once() {
    let pool = BufferPool::new(4);
    let mut log = open(voted_image(5, &pool), &pool).unwrap().0;
    log.write_last_proof().unwrap();
    poll(&mut log);
    let closed = log.writer().closing_mark();
    let mut image = close(log);
    let open_closed = |image: &Image, has_peers| {
        let disk = MemDisk::with(image.clone(), 512, SEGMENT_BYTES);
        Log::open_as(disk, pool.clone(), options(), has_peers, closed).map(|(log, _)| log)
    };
    image.0.get_mut(&0).unwrap()[BLOCK..].fill(0);
    assert!(!open_closed(&image, false).unwrap().repairer.doubts().has_any(), "only the proof is lost");

    image.0.get_mut(&0).unwrap()[1024..].fill(0);
    assert!(matches!(open_closed(&image, false), Err(OpenError::Corrupt { offset: 1024, .. })));
    let mut log = open_closed(&image, true).unwrap();
    for shard in SHARDS {
        assert!(log.shard(shard).is_in_doubt());
        log.end_doubt(shard);
    }
    submit_and_poll(&mut log);
    assert!(!open_closed(&close(log), true).unwrap().repairer.doubts().has_any());
}

#[test]
fn torn_batch_in_the_next_segment_is_not_taken_for_its_lost_replacement() {
    let pool = BufferPool::new(4);
    let mut log = open(voted_image(5, &pool), &pool).unwrap().0;
    log.writer.skip_to(LogPosition { segment: 1, offset: 0 });
    append_durably(&mut log, 1, 1, b"torn");
    let mut image = close(log);
    image.flip_last(b"torn");
    let mut log = open(image, &pool).unwrap().0;
    for _ in 0..3 {
        append_durably(&mut log, 1, 1, b"short");
    }
    log.write_last_proof().unwrap();
    poll(&mut log);
    let mut image = close(log);
    image.0.get_mut(&0).unwrap()[5 * 512..][..512].fill(0);
    let log = open_with_peers(image, &pool).unwrap().0;
    assert_eq!(log.sketch(SHARDS[0], u32::MAX).last, id(1, 8));
}

/// Regression: a lost write brought back the header of a torn batch. Its repair overwrote later batches unnoticed.
#[test]
fn torn_batch_that_a_lost_write_brings_back_hides_no_later_entry() {
    let pool = BufferPool::new(12);
    let long = [b'x'; 3000];
    for later_term in [1, 2] {
        let mut log = open(voted_image(2, &pool), &pool).unwrap().0;
        append_durably(&mut log, 4, 1, b"first");
        let at = log.writer.head().next.offset as usize;
        append_durably(&mut log, 1, 1, &long);
        let mut image = close(log);
        image.0.get_mut(&0).unwrap()[at + 512..].fill(0);
        let torn = image.0[&0][at..at + 512].to_vec();

        let mut log = open(image, &pool).unwrap().0;
        log.append_vote(SHARDS[1], vote(later_term, 2));
        log.append(NewEntry { kind: RecordKind::Noop, serial: 1, ..new_entry(4, id(later_term, 2), b"") }, b"");
        append_durably(&mut log, 4, later_term, b"in the place of the torn batch");
        append_durably(&mut log, 1, 1, &long);
        append_durably(&mut log, 1, 1, b"short");
        append_durably(&mut log, 1, 1, b"proof");
        let whole = close(log);
        let mut log = open_with_peers(whole.clone(), &pool).unwrap().0;
        let disk = log.disk_mut().image.0.get_mut(&0).unwrap();
        disk[at..at + 512].copy_from_slice(&torn);
        disk[at + 512..at + 1024].fill(0);
        scrub_and_repair(&mut log, &whole);
        scrub_and_repair(&mut log, &whole);
        let image = close(log);
        assert_eq!(end_of(&image), LogEnd::Clean, "{later_term}");
        let expected = entries_of(&mut open(whole, &pool).unwrap().0);
        assert!(entries_of(&mut open_with_peers(image, &pool).unwrap().0) == expected, "{later_term}");
    }
}

#[test]
fn lost_end_leaves_no_entry_with_a_later_term_than_the_vote() {
    let pool = BufferPool::new(4);
    let mut log = open(voted_image(5, &pool), &pool).unwrap().0;
    while log.writer.head().next.segment == 0 {
        append_durably(&mut log, 1, 1, &[7; 2000]);
    }
    let end = log.writer.head().next.offset as usize;
    log.append_vote(SHARDS[0], vote(2, 3));
    submit_and_poll(&mut log);
    // The index of the first segment omits the earlier vote.
    log.evict_durable();
    poll(&mut log);
    log.write_last_proof().unwrap();
    poll(&mut log);
    let closed = log.writer().closing_mark();
    let mut image = close(log);
    image.0.get_mut(&1).unwrap()[end..].fill(0);
    for mark in [closed, ClosingMark::default()] {
        let disk = MemDisk::with(image.clone(), 512, SEGMENT_BYTES);
        let (log, shards) = Log::open_as(disk, pool.clone(), options(), true, mark).unwrap();
        assert!(log.shard(SHARDS[0]).is_in_doubt());
        assert_eq!((shards[0].vote.get().term, shards[0].last.get().term), (Term(1), Term(1)));
    }
}

#[test]
fn refused_newest_segment_is_not_taken_for_the_end() {
    let pool = BufferPool::new(12);
    let mut image = sample(&pool);
    unreadable::fill(image.0.get_mut(&2).unwrap());
    assert!(matches!(end_of(&image), LogEnd::Corrupt { .. }));
}

#[test]
fn log_without_peers_opens_with_a_hole_in_released_entries() {
    let pool = BufferPool::new(4);
    let mut log = open(voted_image(5, &pool), &pool).unwrap().0;
    log.append(NewEntry { kind: RecordKind::Release, serial: 3, ..new_entry(1, id(1, 6), b"") }, b"");
    submit_and_poll(&mut log);
    log.write_last_proof().unwrap();
    poll(&mut log);
    let whole = close(log);
    let opens_without = |index: usize| {
        let mut image = whole.clone();
        image.0.get_mut(&0).unwrap()[(index - 1) * 512..][..512].fill(0);
        open(image, &pool).is_ok()
    };
    assert_eq!([3, 4].map(opens_without), [true, false]);
}

#[test]
fn refused_block_that_was_never_written_does_not_prevent_the_start() {
    let pool = BufferPool::new(4);
    let mut image = image_of(5, &pool);
    lose_unwritten(&mut image);
    let (mut log, _) = open(image, &pool).unwrap();
    assert_eq!(read_all(&mut log, 1, 1 << 20).len(), 5);
}

/// Returns an idle log whose device refuses one block, and the scrubber's report of that block.
fn with_refused_end((segment, at): (u64, usize), pool: &BufferPool) -> (Log<MemDisk>, FoundDamage) {
    let mut log = open_with_peers(voted_image(5, pool), pool).unwrap().0;
    unreadable::fill(&mut log.disk_mut().image.0.get_mut(&segment).unwrap()[at..at + BLOCK]);
    assert!(matches!(end_of(&log.disk().image), LogEnd::Corrupt { .. }));
    let mut found = Vec::new();
    let durable = log.writer.head().durable;
    scrub(log.disk_mut(), &BufferPool::new(1), &options(), durable, &mut |_| true, &mut |it| found.push(it)).unwrap();
    (log, found.remove(0))
}

#[test]
fn refused_block_at_which_the_next_batch_may_begin_is_overwritten() {
    let pool = BufferPool::new(4);
    for place in [(0, 5 * 512), (1, 0)] {
        let (mut log, damage) = with_refused_end(place, &pool);
        log.repair_found(damage);
        poll(&mut log);
        assert_eq!(end_of(&close(log)), LogEnd::Clean, "{place:?}");
    }
}

#[test]
fn zeros_after_the_end_of_a_log_overwrite_no_new_batch() {
    let pool = BufferPool::new(4);
    for is_report_late in [false, true] {
        let (mut log, damage) = with_refused_end((0, 5 * 512), &pool);
        if is_report_late {
            append_durably(&mut log, 1, 1, b"before the report");
        }
        log.disk_mut().eager = false;
        log.repair_found(damage);
        append_and_submit(&mut log, 1, 1, b"after the report");
        poll(&mut log);
        while let Some(newest) = log.disk().writes.len().checked_sub(1) {
            log.disk_mut().finish(newest);
            poll(&mut log);
        }
        let last = log.last(SHARDS[0]);
        assert_eq!(open(close(log), &pool).unwrap().0.last(SHARDS[0]), last, "late: {is_report_late}");
    }
}

fn lose_unwritten(image: &mut Image) {
    for segment in image.0.values_mut() {
        unreadable::fill(&mut segment[5 * BLOCK..6 * BLOCK]);
    }
}

#[cfg(feature = "node")]
#[test]
fn stopped_log_yields_every_entry_outside_a_lost_block_and_names_the_others() {
    use crate::log::salvage::{SalvagedEntry, SalvagedLog};
    let pool = BufferPool::new(4);
    let whole = sample(&pool);
    for (block, loss) in used_blocks(&whole).into_iter().zip(LOSSES.into_iter().cycle()) {
        let mut image = whole.clone();
        lose(&mut image, block, loss);
        let copies = |image: &Image| -> usize {
            let places = image.0.values().flat_map(|bytes| (0..bytes.len()).step_by(8).map(|at| &bytes[at..]));
            places.filter(|bytes| record::decode(bytes).is_ok_and(|(it, _)| it.payload == b"short")).count()
        };
        let mut without = whole.clone();
        lose(&mut without, block, Loss::Zeros);
        let mut salvaged = SalvagedLog::read(
            MemDisk::with(image, 512, SEGMENT_BYTES),
            &pool,
            &options(),
            ClosingMark::default(),
            [&[]; 2],
        )
        .unwrap();
        let (mut indexes, mut whole_count) = (Vec::new(), 0);
        let visit = |shard, entry: SalvagedEntry<'_>| {
            match entry {
                _ if shard != SHARDS[1] => {}
                SalvagedEntry::Whole(header, _) => {
                    indexes.push(header.index);
                    whole_count += usize::from(header.len_bytes > 0);
                }
                SalvagedEntry::Lost(_, lost) => indexes.extend(lost),
            }
            Ok(())
        };
        salvaged.each_entry(visit).unwrap();
        assert!(indexes.into_iter().eq(1..=154), "{block:?} {loss:?}");
        assert_eq!(whole_count, copies(&without), "{block:?} {loss:?}");
    }
}

/// The files are a log with a hole in an indexed segment and one in its last segment. Both are patched.
#[test]
fn files_with_patched_holes_open() {
    let pool = BufferPool::new(12);
    let whole = sample(&pool);
    let directory = alloc::format!("{}/tests/formats/v3-patched", env!("CARGO_MANIFEST_DIR"));
    let path = |segment: u64| alloc::format!("{directory}/segment-{segment}.bin");
    if std::env::var_os("PLIMSOLL_REWRITE_FORMATS").is_some() {
        let mut log = open_with_peers(whole.clone(), &pool).unwrap().0;
        for block in [(0, 3 * BLOCK), (2, BLOCK)] {
            lose(&mut log.disk_mut().image, block, Loss::Zeros);
        }
        scrub_and_repair(&mut log, &whole);
        std::fs::create_dir_all(&directory).unwrap();
        close(log).0.iter().for_each(|(segment, bytes)| std::fs::write(path(*segment), bytes).unwrap());
    }
    let image = Image((0..=3).map(|segment| (segment, std::fs::read(path(segment)).unwrap())).collect());
    assert_eq!(end_of(&image), LogEnd::Clean);
    let (mut log, shards) = open_with_peers(image, &pool).unwrap();
    assert_eq!((*shards[0].vote.get(), *shards[0].last.get()), (vote(4, 2), id(4, 154)));
    assert!(entries_of(&mut log) == entries_of(&mut open(whole, &pool).unwrap().0));
}

#[test]
fn damaged_patch_is_no_loss_while_the_hole_has_its_entry() {
    const PAYLOAD: &[u8] = b"whole behind a lost header";
    let pool = BufferPool::new(12);
    let mut log = open(voted_image(4, &pool), &pool).unwrap().0;
    let begin = log.writer.head().next.offset as usize;
    append(&mut log, 1, 1, &[7; 600]);
    append_durably(&mut log, 1, 1, PAYLOAD);
    let finish = |mut log: Log<MemDisk>| {
        for _ in 0..4 {
            append_durably(&mut log, 1, 1, b"later");
        }
        log.write_last_proof().unwrap();
        poll(&mut log);
        close(log)
    };
    let whole = finish(log);
    let mut log = open_with_peers(whole.clone(), &pool).unwrap().0;
    log.disk_mut().image.0.get_mut(&0).unwrap()[begin..begin + 512].fill(0);
    scrub_and_repair(&mut log, &whole);
    let mut image = finish(log);
    let mut damage_last_copy = || {
        let bytes = image.0.get_mut(&0).unwrap();
        let at = bytes.windows(PAYLOAD.len()).rposition(|found| found == PAYLOAD).unwrap();
        bytes[at..at + PAYLOAD.len()].fill(1);
        end_of(&image)
    };
    assert_eq!(damage_last_copy(), LogEnd::Clean);
    assert!(matches!(damage_last_copy(), LogEnd::Corrupt { .. }));
}

#[cfg(any(feature = "node", feature = "sim"))]
#[test]
fn shard_in_a_missing_first_segment_is_not_salvaged_as_empty() {
    let pool = BufferPool::new(4);
    let mut log = open(voted_image(5, &pool), &pool).unwrap().0;
    while log.writer.head().next.segment == 0 {
        append_durably(&mut log, 4, 1, &[7; 2000]);
    }
    let mut image = close(log);
    image.0.remove(&0);
    let disk = MemDisk::with(image, 512, SEGMENT_BYTES);
    let salvaged =
        crate::log::salvage::SalvagedLog::read(disk, &pool, &options(), ClosingMark::default(), [&[]; 2]).unwrap();
    let quiet = salvaged.shards().next().unwrap();
    assert!(quiet.is_in_doubt || quiet.last.index == Index(5));
}
