//! Logs that lose their oldest segments keep everything else, also after crashes.

use super::super::NoRoom;
use super::*;
use crate::log::format::batch::{BatchHeader, MAGIC};
use crate::log::format::index::{INDEX_WRITE, index_offset};
use crate::types::crc32c;

fn circular(segments_max: u64) -> LogOptions {
    LogOptions { segments_max, reclaim: Reclaim::Oldest, ..options() }
}

fn start(
    image: Image,
    pool: &BufferPool,
    options: LogOptions,
) -> Result<(Log<MemDisk>, Vec<RecoveredShard>), OpenError> {
    Log::open(MemDisk::with(image, 512, SEGMENT_BYTES), pool.clone(), options)
}

/// Appends committed entries of shard 1 until the log has this first segment.
fn advance(log: &mut Log<MemDisk>, until: impl Fn(&Log<MemDisk>) -> bool) {
    for _ in 0..5000 {
        if until(log) {
            return;
        }
        if log.room_for(2000).is_ok() {
            append(log, 1, 9, &[7; 2000]);
            log.submit();
        }
        poll(log);
        let last = log.last(ShardId(1)).index;
        log.set_committed(ShardId(1), last);
        poll(log);
    }
    panic!("the log is stuck: {:?}", log.disk().image.0.keys().collect::<Vec<_>>());
}

fn first_segment(log: &Log<MemDisk>) -> u64 {
    *log.disk().image.0.keys().next().unwrap()
}

fn last_segment(log: &Log<MemDisk>) -> u64 {
    u64::from(log.writer.head().next.segment)
}

/// Returns a log whose first segment is full.
fn beyond_the_first_segment(pool: &BufferPool) -> Log<MemDisk> {
    let mut log = empty(pool);
    while last_segment(&log) < 1 {
        append(&mut log, 1, 1, &[1; 2000]);
        submit_and_poll(&mut log);
    }
    log
}

/// A shard's last base lies before superseded entries, whose predecessors are overwritten.
#[test]
fn shard_whose_whole_log_was_superseded_opens() {
    let pool = BufferPool::new(4);
    let (mut log, _) = start(Image::default(), &pool, circular(4)).unwrap();
    for _ in 0..3 {
        append(&mut log, 4, 1, b"committed");
    }
    log.set_committed(ShardId(4), Index(3));
    advance(&mut log, |log| last_segment(log) == 1);
    // Entries that never commit.
    for _ in 0..7 {
        append(&mut log, 4, 1, b"uncommitted");
    }
    advance(&mut log, |log| first_segment(log) == 1);
    assert_eq!(log.first(ShardId(4)), Index(4));
    append(&mut log, 4, 1, b"uncommitted, after the base");
    advance(&mut log, |log| log.is_flushed());
    // The next leader replaces them all.
    log.truncate_after(ShardId(4), Index(3));
    log.append_replicated(ShardId(4), &records(4, 2, 4, &[b"new".to_vec()]));
    submit_and_poll(&mut log);
    log.set_committed(ShardId(4), Index(4));
    // Others continue, and segment 1 is overwritten.
    let (mut log, _) = start(log.disk().image.clone(), &BufferPool::new(4), circular(4)).unwrap();
    log.set_committed(ShardId(4), Index(4));
    advance(&mut log, |log| first_segment(log) == 2);
    let opened = start(log.disk().image.clone(), &BufferPool::new(4), circular(4));
    let (_, shards) = opened.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((shards[1].before, *shards[1].last.get()), (id(1, 3), id(2, 4)));
}

/// Like an old leader with a long uncommitted tail, whose log restarts after an earlier entry.
fn restart_below_old_tail(base: u64) {
    let pool = BufferPool::new(4);
    let (mut log, _) = start(Image::default(), &pool, circular(4)).unwrap();
    for _ in 0..10 {
        append(&mut log, 4, 1, b"uncommitted");
    }
    advance(&mut log, |log| last_segment(log) == 1);
    for _ in 0..10 {
        append(&mut log, 4, 1, b"uncommitted");
    }
    advance(&mut log, |log| last_segment(log) == 2);
    log.restart_after(ShardId(4), id(5, base), BaseContent { members: None, state: b"state" });
    submit_and_poll(&mut log);
    log.set_committed(ShardId(4), Index(base));
    advance(&mut log, |log| first_segment(log) == 1);
    let opened = start(log.disk().image.clone(), &BufferPool::new(4), circular(4));
    let (_, shards) = opened.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((shards[1].before, *shards[1].last.get()), (id(5, base), id(5, base)));
}

#[test]
fn restart_within_overwritten_entries() {
    restart_below_old_tail(6);
}

#[test]
fn restart_at_the_first_remaining_entry() {
    restart_below_old_tail(10);
}

#[test]
fn restart_within_remaining_entries() {
    restart_below_old_tail(14);
}

/// The entry that pinned the oldest segment was superseded.
#[test]
fn superseded_entry_pins_nothing() {
    let pool = BufferPool::new(4);
    let (mut log, _) = start(Image::default(), &pool, circular(4)).unwrap();
    for _ in 0..10 {
        append(&mut log, 4, 1, b"uncommitted");
    }
    advance(&mut log, |log| last_segment(log) == 2);
    log.truncate_after(ShardId(4), Index(2));
    log.append_replicated(ShardId(4), &records(4, 2, 3, &[b"new".to_vec()]));
    submit_and_poll(&mut log);
    log.set_committed(ShardId(4), Index(3));
    advance(&mut log, |log| first_segment(log) == 1);
}

/// An index must not say more about commits than the log on the disk proves.
#[test]
fn index_does_not_commit_superseded_entries() {
    let pool = BufferPool::new(8);
    let mut log = beyond_the_first_segment(&pool);
    for _ in 0..10 {
        append(&mut log, 1, 1, &[1; 200]);
    }
    submit_and_poll(&mut log);
    let last = log.last(ShardId(1)).index.0;
    // A new leader replaces the last five entries by ten, which are committed elsewhere and released.
    log.disk_mut().eager = false;
    log.truncate_after(ShardId(1), Index(last - 5));
    log.append_replicated(ShardId(1), &records(1, 2, last - 4, &vec![vec![2; 200]; 10]));
    log.submit();
    // A heartbeat of that leader says so.
    log.set_released(ShardId(1), Index(last + 5));
    log.evict_durable();
    poll(&mut log);
    let disk = log.disk_mut();
    let index = disk.writes.iter().position(|write| write.sequence == INDEX_WRITE).expect("an index is written");
    disk.finish(index);
    // The entries of the new leader are lost.
    let (_, shards) = start(disk.image.clone(), &BufferPool::new(8), options()).unwrap();
    assert_eq!(*shards[0].last.get(), id(1, last));
    assert!(shards[0].committed.0 <= last - 5, "{} of {last}: never committed", shards[0].committed);
}

/// The first batch of the last segment is still open when the oldest one, directly before it, is dropped.
#[test]
fn overwritten_segment_gets_no_index() {
    let pool = BufferPool::new(8);
    let (mut log, _) = start(Image::default(), &pool, circular(2)).unwrap();
    while log.writer.head().next.segment == 0 {
        append(&mut log, 1, 1, &[1; 2000]);
        if log.writer.head().next.segment == 0 {
            submit_and_poll(&mut log);
        }
    }
    let last = log.last(ShardId(1)).index;
    log.set_committed(ShardId(1), Index(last.0 - 1));
    poll(&mut log);
    log.submit();
    for _ in 0..4 {
        poll(&mut log);
    }
    assert_eq!(first_segment(&log), 1);
    log.evict_durable();
    for _ in 0..4 {
        poll(&mut log);
    }
}

/// Bytes at the place of an index that a client of an older build has chosen.
#[test]
fn imitated_index_is_harmless() {
    let pool = BufferPool::new(8);
    let log = beyond_the_first_segment(&pool);
    let last = log.last(ShardId(1));
    let mut image = log.disk().image.clone();
    let segment = image.0.get_mut(&0).unwrap();
    let mut header = BatchHeader { magic: MAGIC, version: 1, ..Default::default() };
    (header.owner, header.node, header.lane) = (0xC1, 2, 1);
    let mut index = vec![0; 96 + 56];
    index[4..8].copy_from_slice(b"PLMI");
    index[8..12].copy_from_slice(&152_u32.to_le_bytes());
    index[16..20].copy_from_slice(&1_u32.to_le_bytes());
    index[24..32].copy_from_slice(&1_u64.to_le_bytes());
    index[32..96].copy_from_slice(bytemuck::bytes_of(&header));
    index[96..100].copy_from_slice(&1_u32.to_le_bytes());
    index[100..104].copy_from_slice(&9_u32.to_le_bytes());
    let crc = crc32c(&index[4..]);
    index[..4].copy_from_slice(&crc.to_le_bytes());
    let at = index_offset(SEGMENT_BYTES) as usize;
    segment[at..at + index.len()].copy_from_slice(&index);
    let (_, shards) = start(image, &BufferPool::new(8), options()).unwrap();
    assert_eq!(*shards[0].last.get(), last);
}

/// A follower is full to the last byte that entries may use. Then everything is committed.
fn full_log_continues(shards: u32, votes: bool) {
    let pool = BufferPool::new(8);
    let options = LogOptions { shards: (1..=shards).map(ShardId).collect(), ..circular(4) };
    let (mut log, _) = start(Image::default(), &pool, options).unwrap();
    for shard in 1..=shards {
        append(&mut log, shard, 1, b"first");
        log.append_vote(ShardId(shard), vote(1, 1));
    }
    for _ in 0..2000 {
        let first = log.last(ShardId(1)).index.0 + 1;
        let records = records(1, 1, first, &[vec![3; 400]]);
        if log.space().room_for_replicated(&records).is_ok() {
            log.append_replicated(ShardId(1), &records);
        }
        submit_and_poll(&mut log);
    }
    while votes && log.writer().room_for_vote().is_ok() {
        log.append_vote(ShardId(1), vote(2, 1));
        submit_and_poll(&mut log);
    }
    assert_eq!(first_segment(&log), 0);
    for shard in 1..=shards {
        log.set_committed(ShardId(shard), log.last(ShardId(shard)).index);
    }
    for _ in 0..100 {
        submit_and_poll(&mut log);
    }
    assert!(first_segment(&log) > 0, "the log stays full for ever");
}

#[test]
fn full_log_with_few_shards_continues() {
    full_log_continues(3, false);
}

#[test]
fn full_log_with_many_shards_continues() {
    full_log_continues(60, false);
}

#[test]
fn full_log_after_many_elections_continues() {
    full_log_continues(3, true);
}

/// The old entries become durable after the log has begun anew. Their indexes mean nothing there.
#[test]
fn writes_of_a_replaced_log_are_never_reported() {
    let mut log = new_log();
    log.disk_mut().eager = false;
    append_and_submit(&mut log, 4, 1, b"being written");
    append(&mut log, 4, 1, b"not submitted yet");
    log.restart_after(ShardId(4), id(2, 40), BaseContent { members: None, state: b"state" });
    log.submit();
    for expected in [&[][..], &[PollEvent::Entries(4, id(2, 40))]] {
        log.disk_mut().finish(0);
        assert_eq!(poll(&mut log), expected);
    }
}

/// After a power cut of all nodes, a full log must know which entries it may drop, or a follower has no room for those
/// that are missing for a commit.
#[test]
fn committed_entries_are_known_after_a_restart() {
    let pool = BufferPool::new(4);
    let (mut log, _) = start(Image::default(), &pool, circular(4)).unwrap();
    advance(&mut log, |log| first_segment(log) == 2);
    let last = log.last(ShardId(1)).index;
    let (_, shards) = start(log.disk().image.clone(), &BufferPool::new(4), circular(4)).unwrap();
    let unknown = last.0 - shards[0].committed.0;
    assert!(unknown * 2000 < SEGMENT_BYTES, "{unknown} of {last} entries may be uncommitted");
}

/// Regression: shards with a majority elsewhere filled the log that another shard's uncommitted entry pinned. That
/// shard's leader then found no room for the entries that it had to commit.
#[test]
fn last_room_is_for_the_shard_that_pins_the_log() {
    let pool = BufferPool::new(4);
    let (mut log, _) = start(Image::default(), &pool, circular(4)).unwrap();
    append(&mut log, 4, 1, b"uncommitted");
    let room_of =
        |log: &Log<MemDisk>, shard: u32| log.space().room_for_replicated(&records(shard, 1, 2, &[vec![7; 2000]]));
    while room_of(&log, 1).is_ok() {
        append(&mut log, 1, 1, &[7; 2000]);
        submit_and_poll(&mut log);
        let last = log.last(ShardId(1)).index;
        log.set_committed(ShardId(1), last);
    }
    assert_eq!((room_of(&log, 1), room_of(&log, 4)), (Err(NoRoom::Full), Ok(())));
    log.set_committed(ShardId(4), Index(1));
    poll(&mut log);
    poll(&mut log);
    assert_eq!(room_of(&log, 1), Ok(()), "{:?}", log.space().usage());
}

#[test]
fn restarted_log_knows_which_entries_are_committed() {
    let pool = BufferPool::new(4);
    let mut log = empty(&pool);
    log.append_vote(ShardId(1), vote(1, 2));
    for _ in 0..5 {
        append(&mut log, 1, 1, b"entry");
    }
    log.set_committed(ShardId(1), Index(4));
    log.note_commits();
    assert_eq!(submit_and_poll(&mut log).len(), 2, "a vote and entries");
    let writes = log.metrics().writes;
    log.note_commits();
    submit_and_poll(&mut log);
    assert_eq!(log.metrics().writes, writes, "nothing has changed since");
    let image = close(log);
    let (_, shards) = open(image, &pool).unwrap();
    let found = shards.iter().find(|found| found.shard == ShardId(1)).unwrap();
    assert_eq!((found.committed, *found.vote.get(), found.last.get().index), (Index(4), vote(1, 2), Index(5)));
}

#[test]
fn log_whose_lost_end_has_let_a_segment_go_opens_in_doubt_at_every_start() {
    let pool = BufferPool::new(4);
    for (first, has_mark) in [(1, true), (2, true), (1, false), (2, false)] {
        let (mut log, _) = start(Image::default(), &pool, circular(4)).unwrap();
        advance(&mut log, |log| first_segment(log) == first && log.is_flushed());
        log.write_last_proof().unwrap();
        poll(&mut log);
        let closed = if has_mark { log.writer().closing_mark() } else { ClosingMark::default() };
        let newest = last_segment(&log);
        let mut image = close(log);
        image.0.get_mut(&newest).unwrap().fill(0);
        for _ in 0..3 {
            let disk = MemDisk::with(image, 512, SEGMENT_BYTES);
            let (mut log, _) = Log::open_as(disk, pool.clone(), circular(4), true, closed).unwrap();
            assert!(
                log.shard(ShardId(1)).is_in_doubt() && log.shard(ShardId(1)).is_unlinked(),
                "first segment {first}"
            );
            submit_and_poll(&mut log);
            image = close(log);
        }
    }
}

#[test]
fn wrapped_log_names_its_missing_newest_segment_and_no_reused_segment() {
    let pool = BufferPool::new(4);
    let (mut log, _) = start(Image::default(), &pool, circular(4)).unwrap();
    advance(&mut log, |log| first_segment(log) == 2 && log.is_flushed());
    let newest = last_segment(&log);
    let mut image = close(log);
    image.0.retain(|segment, _| *segment < newest);
    let error = start(image, &pool, circular(4)).map(drop).unwrap_err();
    assert!(matches!(&error, OpenError::Missing(gap) if gap.segment.0 == newest), "{newest}: {error}");
}

/// Regression: the busy shard's own entries hid the other shard's pin, until a checkpoint covered them in a full log.
#[test]
fn last_room_is_kept_although_an_earlier_shard_needs_the_same_segment() {
    let pool = BufferPool::new(4);
    let (mut log, _) = start(Image::default(), &pool, circular(4)).unwrap();
    log.set_rule(ShardId(1), crate::types::KeepRule::Released);
    append(&mut log, 4, 1, b"uncommitted");
    let room_of =
        |log: &Log<MemDisk>, shard: u32| log.space().room_for_replicated(&records(shard, 1, 2, &[vec![7; 2000]]));
    while room_of(&log, 1).is_ok() {
        append(&mut log, 1, 1, &[7; 2000]);
        submit_and_poll(&mut log);
        let last = log.last(ShardId(1)).index;
        log.set_committed(ShardId(1), last);
    }
    assert_eq!(room_of(&log, 4), Ok(()));
}
