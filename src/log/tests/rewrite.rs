//! Logs that write needed entries again, so that a quiet shard does not hold them.

use super::super::NoRoom;
use super::*;
use crate::types::Members;
use crate::types::random::Random;

const BUSY: ShardId = ShardId(1);
pub(super) const QUIET: ShardId = ShardId(4);
const SEGMENTS: u64 = 8;

fn start_with(image: Image, segments_max: u64) -> Log<MemDisk> {
    let options = LogOptions { segments_max, ..options() };
    let (mut log, shards) = Log::open(MemDisk::with(image, 512, SEGMENT_BYTES), BufferPool::new(4), options).unwrap();
    for shard in shards {
        log.set_committed(shard.shard, shard.committed);
    }
    log.review_space();
    log
}

fn start(image: Image) -> Log<MemDisk> {
    start_with(image, SEGMENTS)
}

fn restart(log: &Log<MemDisk>) -> Log<MemDisk> {
    start(log.disk().image.clone())
}

fn turn(log: &mut Log<MemDisk>) {
    let events = submit_and_poll(log);
    assert!(!events.iter().any(|event| matches!(event, PollEvent::Failed(_))), "{events:?}");
}

/// Waits while the log is busy. Returns whether it has room for a record.
fn await_room(log: &mut Log<MemDisk>) -> bool {
    for _ in 0..1000 {
        turn(log);
        if log.room_for(2000) != Err(NoRoom::Busy) {
            return log.room_for(2000).is_ok();
        }
    }
    panic!("the log stays busy: {:?}", log.keeper);
}

/// Appends a committed entry to the quiet shard, and returns it.
fn append_quiet(log: &mut Log<MemDisk>, len_bytes: usize) -> Entry {
    assert!(await_room(log));
    let payload = vec![log.last(QUIET).index.0 as u8; len_bytes];
    let last = append(log, QUIET.0, 1, &payload);
    log.set_committed(QUIET, last.index);
    (1, payload)
}

/// Appends an entry to the busy shard and releases it, unless the log is full. Returns whether it did.
fn consume(log: &mut Log<MemDisk>) -> bool {
    let has_room = await_room(log);
    if has_room {
        let last = append(log, BUSY.0, 1, &[7; 1900]);
        log.set_committed(BUSY, last.index);
        log.set_released(BUSY, last.index);
    }
    has_room
}

/// Consumes this many segments. Each gets its index.
fn consume_segments(log: &mut Log<MemDisk>, segments: u64) {
    let goal = u64::from(log.writer.head().next.segment) + segments;
    while u64::from(log.writer.head().next.segment) < goal {
        assert!(consume(log), "{:?}", log.space().usage());
        log.evict_durable();
    }
    turn(log);
}

fn append_kind(log: &mut Log<MemDisk>, kind: RecordKind, serial: u64, payload: &[u8]) {
    let entry = new_entry(QUIET.0, id(1, log.last(QUIET).index.0 + 1), payload);
    log.append(NewEntry { kind, serial, ..entry }, payload);
    log.set_committed(QUIET, entry.id.index);
}

/// Returns a log of four segments, and the entries 2 to 6 of its quiet shard. It has rewritten all but the last.
pub(super) fn sample() -> (Log<MemDisk>, Vec<Entry>) {
    let mut log = start_with(Image::default(), 4);
    let members = bytemuck::bytes_of(&Members::of_voters([NodeId(2)])).to_vec();
    log.append_vote(QUIET, vote(1, 2));
    append_quiet(&mut log, 10);
    let mut entries = vec![append_quiet(&mut log, 20), (1, members.clone()), (1, vec![])];
    append_kind(&mut log, RecordKind::Members, 0, &members);
    append_kind(&mut log, RecordKind::Release, 1, &[]);
    entries.push(append_quiet(&mut log, 700));
    consume_segments(&mut log, 5);
    entries.push(append_quiet(&mut log, 30));
    turn(&mut log);
    (log, entries)
}

/// Returns a log with this number of an engine's records, whose last checkpoint has freed an earlier segment.
fn with_unsaved_records(count: usize) -> Log<MemDisk> {
    let mut log = start(Image::default());
    log.set_rule(QUIET, crate::types::KeepRule::Checkpointed);
    append_quiet(&mut log, 700);
    log.set_saved(QUIET, Index(1));
    consume_segments(&mut log, 2);
    for _ in 0..count {
        append_quiet(&mut log, 1900);
    }
    log
}

#[test]
fn records_of_an_engine_are_rewritten_only_if_no_checkpoint_comes() {
    for has_checkpoint in [true, false] {
        let mut log = with_unsaved_records(8);
        for _ in 0..10_000 {
            turn(&mut log);
            if log.room_for(2000).is_ok() {
                consume(&mut log);
            }
        }
        assert_eq!((log.room_for(2000), log.space().rewritten_bytes()), (Err(NoRoom::Busy), 0));
        if has_checkpoint {
            log.set_saved(QUIET, Index(9));
        } else {
            (0..20).for_each(|_| log.review_space());
        }
        consume_segments(&mut log, SEGMENTS);
        assert_eq!(log.space().rewritten_bytes() == 0, has_checkpoint);
    }
}

#[test]
fn short_rewrite_waits_for_no_checkpoint() {
    let mut log = with_unsaved_records(1);
    consume_segments(&mut log, SEGMENTS);
    assert!(log.space().rewritten_bytes() > 0);
}

#[test]
fn rewritten_entries_keep_their_members_and_releases_over_restarts() {
    let (mut log, entries) = sample();
    for _ in 0..12 {
        log = start_with(log.disk().image.clone(), 4);
        assert_eq!(
            (log.first(QUIET), log.shard(QUIET).released(), log.shard(QUIET).members_index()),
            (Index(2), Index(1), Index(3))
        );
        assert_eq!(read_all(&mut log, QUIET.0, 1 << 20), entries);
        log.set_committed(QUIET, Index(6));
        log.set_committed(BUSY, log.last(BUSY).index);
        log.set_released(BUSY, log.last(BUSY).index);
        consume_segments(&mut log, 1);
    }
    log.set_released(QUIET, Index(4));
    consume_segments(&mut log, 5);
    let log = restart(&log);
    assert_eq!((log.first(QUIET), log.shard(QUIET).last_dropped_record()), (Index(5), Index(2)));
    assert_eq!(log.shard(QUIET).members_index(), Index(3));
}

#[test]
fn log_accepts_records_while_most_of_it_is_needed() {
    let mut log = start(Image::default());
    let entries: Vec<Entry> = (0..140).map(|_| append_quiet(&mut log, 1920)).collect();
    consume_segments(&mut log, 4 * SEGMENTS);
    let usage = log.space().usage();
    assert!(usage.used_bytes < 6 * SEGMENT_BYTES && usage.pinned_by == Some(QUIET), "{usage:?}");
    assert_eq!(read_all(&mut restart(&log), QUIET.0, 1 << 20), entries);
}

#[test]
fn few_needed_entries_cost_few_writes_and_stay_together() {
    let mut log = start(Image::default());
    let mut entries = Vec::new();
    for _ in 0..10 * SEGMENTS {
        entries.push(append_quiet(&mut log, 8));
        consume_segments(&mut log, 1);
    }
    let metrics = log.metrics();
    assert!(metrics.rewritten_bytes < metrics.written_bytes / 50, "{metrics:?}");
    assert!(metrics.usage.used_bytes < SEGMENT_BYTES / 2, "{metrics:?}");
    let extents = log.shards.logs[1].extent_counts().0;
    assert!(extents <= 3 * SEGMENTS as usize, "{extents} extents");
    assert_eq!(read_all(&mut log, QUIET.0, 1 << 20), entries);
}

#[test]
fn log_without_garbage_rewrites_nothing_and_keeps_its_version() {
    let mut log = start(Image::default());
    while await_room(&mut log) {
        append_quiet(&mut log, 1920);
    }
    assert_eq!((log.metrics().rewritten_bytes, log.writer.head().version), (0, 1));
}

#[test]
fn first_rewrite_raises_the_version() {
    let mut log = start(Image::default());
    let entry = append_quiet(&mut log, 100);
    consume_segments(&mut log, 2);
    assert_eq!(log.writer.head().version, 1);
    consume_segments(&mut log, 2 * SEGMENTS);
    assert_eq!((log.writer.head().version, read_all(&mut log, QUIET.0, 1 << 20)), (3, vec![entry]));
}

#[test]
fn uncommitted_and_damaged_entries_are_not_rewritten() {
    for is_damaged in [false, true] {
        let mut log = start(Image::default());
        append(&mut log, QUIET.0, 1, b"the only copy");
        consume_segments(&mut log, 1);
        if is_damaged {
            log.set_committed(QUIET, Index(1));
            log.disk_mut().image.flip_last(b"the only copy");
        }
        while consume(&mut log) {}
        assert_eq!((log.metrics().rewritten_bytes, log.first(QUIET)), (0, Index(1)));
        assert!(log.space().usage().used_bytes > 6 * SEGMENT_BYTES, "operators see that the log is full");
    }
}

/// A long copy leaves the end of a segment unused. Whether the other copies still fit depends on that end's length.
#[test]
fn rewrite_of_long_entries_ends_or_leaves_room_for_a_snapshot() {
    let (mut freed, mut blocked) = (0, 0);
    for (len_bytes, short_entries) in [12_000, 15_000, 20_000].into_iter().flat_map(|it| (0..48).map(move |n| (it, n)))
    {
        let mut log = start_with(Image::default(), 4);
        while await_room(&mut log) && log.room_for(len_bytes).is_ok() {
            append_quiet(&mut log, len_bytes);
        }
        for _ in 0..short_entries {
            append_durably(&mut log, BUSY.0, 1, &[7; 800]);
        }
        log.set_committed(BUSY, log.last(BUSY).index);
        log.set_released(BUSY, log.last(BUSY).index);
        for _ in 0..20 {
            log.review_space();
            await_room(&mut log);
        }
        assert_eq!(
            log.room_for_class(None, crate::log::RecordClass::Snapshot, 1000),
            Ok(()),
            "{len_bytes} bytes, then {short_entries} short entries"
        );
        freed += usize::from(log.writer.head().needed > 0);
        blocked += usize::from(!log.keeper.can_rewrite());
    }
    assert!(freed > 0 && blocked > 0, "{freed} logs have freed a segment, and {blocked} could not");
}

#[test]
fn patches_leave_a_full_log_the_room_to_free_itself() {
    let mut log = start(Image::default());
    log.repairer_mut().expect_peers();
    let quiet: Vec<Entry> = (0..5).map(|_| append_quiet(&mut log, 700)).collect();
    while await_room(&mut log) {
        let last = append(&mut log, BUSY.0, 1, &[7; 1900]);
        log.set_committed(BUSY, last.index);
    }
    log.evict_durable();
    let whole = log.disk().image.clone();
    for segment in 0..4 {
        log.disk_mut().image.0.get_mut(&segment).unwrap().fill(0);
    }
    let repair = |log: &mut Log<MemDisk>| {
        for _ in 0..4 {
            super::holes::scrub_and_repair(log, &whole);
            log.review_space();
            turn(log);
        }
    };
    repair(&mut log);
    log.set_released(BUSY, log.last(BUSY).index);
    repair(&mut log);
    consume_segments(&mut log, SEGMENTS);
    assert_eq!(read_all(&mut log, QUIET.0, 1 << 20), quiet);
}

/// Regression: the lane waited for the entry before it let the log drop anything, and the patch waited for room.
#[test]
fn full_log_patches_the_committed_entry_that_its_lane_waits_for() {
    let mut log = start(Image::default());
    log.repairer_mut().expect_peers();
    append_durably(&mut log, QUIET.0, 1, b"awaited");
    // A start finds the commit index in a vote, before the lane has read anything.
    log.shards.logs[1].committed = Index(1);
    while log.writer.head().allowed_room(0).leaves(0, crate::log::space::room::PATCH_EIGHTHS) {
        append_durably(&mut log, BUSY.0, 1, &[7; 1900]);
        turn(&mut log);
    }
    log.evict_durable();
    let whole = log.disk().image.clone();
    log.disk_mut().image.0.get_mut(&0).unwrap()[..512].fill(0);
    super::holes::scrub_and_repair(&mut log, &whole);
    assert!(log.entries().is_unreadable(QUIET, Index(1)));
    log.span(QUIET, Index(1), 1 << 20);
    super::holes::scrub_and_repair(&mut log, &whole);
    assert!(!log.entries().is_unreadable(QUIET, Index(1)));
}

#[test]
fn crash_at_any_point_of_a_rewrite_loses_nothing() {
    let mut log = start(Image::default());
    let mut entries: Vec<Entry> = (0..20).map(|_| append_quiet(&mut log, 900)).collect();
    append_kind(&mut log, RecordKind::Release, 3, &[]);
    entries.push((1, vec![]));
    consume_segments(&mut log, 5);
    let random = &mut Random::new(1);
    let mut crashes_in_rewrites = 0;
    while log.disk().image.0.contains_key(&0) {
        log.set_committed(QUIET, Index(21));
        for _ in 0..random.between(2, 4) {
            turn(&mut log);
        }
        if log.room_for(1900).is_ok() {
            append(&mut log, BUSY.0, 1, &[7; 1900]);
        }
        log.submit();
        crashes_in_rewrites += usize::from(log.metrics().rewritten_bytes > 0);
        let image = log.disk_mut().crash(random);
        let found = read_all(&mut start(image.clone()), QUIET.0, 1 << 20);
        assert!(found == entries || found == entries[3..], "{} entries", found.len());
        log = start(image);
        log.set_committed(BUSY, log.last(BUSY).index);
        log.set_released(BUSY, log.last(BUSY).index);
    }
    assert!(crashes_in_rewrites >= 4, "{crashes_in_rewrites}");
}

/// A full follower truncates conflicting entries before it has room for their replacements.
#[test]
fn truncated_entries_stay_void_when_their_beginning_is_overwritten() {
    for is_released in [false, true] {
        let mut log = start(Image::default());
        let entry = append_quiet(&mut log, 100);
        for _ in 0..2 {
            append(&mut log, QUIET.0, 1, b"uncommitted");
            consume_segments(&mut log, 1);
        }
        log.truncate_after(QUIET, Index(1));
        log.set_released(QUIET, Index(is_released.into()));
        while log.disk().image.0.contains_key(&0) {
            assert!(consume(&mut log));
        }
        let mut log = restart(&log);
        assert_eq!(log.last(QUIET), id(1, 1));
        assert_eq!(read_all(&mut log, QUIET.0, 1 << 20), if is_released { vec![] } else { vec![entry] });
    }
}

#[test]
fn lower_capacity_is_reached_although_the_oldest_segment_is_needed() {
    let mut log = start(Image::default());
    let entry = append_quiet(&mut log, 100);
    consume_segments(&mut log, 5);
    let mut log = start_with(log.disk().image.clone(), 3);
    for shard in [BUSY, QUIET] {
        log.set_committed(shard, log.last(shard).index);
    }
    log.set_released(BUSY, log.last(BUSY).index);
    consume_segments(&mut log, 1);
    assert_eq!((log.disk().image.0.len(), read_all(&mut log, QUIET.0, 1 << 20)), (3, vec![entry]));
}

#[cfg(feature = "node")]
#[test]
fn stopped_log_yields_its_rewritten_entries_in_order() {
    use crate::log::salvage::{SalvagedEntry, SalvagedLog};
    let (log, entries) = sample();
    let disk = MemDisk::with(log.disk().image.clone(), 512, SEGMENT_BYTES);
    let mut salvaged =
        SalvagedLog::read(disk, &BufferPool::new(1), &options(), ClosingMark::default(), [&[]; 2]).unwrap();
    let mut found = Vec::new();
    let visit = |shard, entry: SalvagedEntry<'_>| {
        let SalvagedEntry::Whole(header, bytes) = entry else { panic!("shard {shard} has lost entries") };
        if shard == QUIET {
            found.push((header.term, record::decode(bytes).unwrap().0.payload.to_vec()));
        }
        Ok(())
    };
    salvaged.each_entry(visit).unwrap();
    assert_eq!(found, entries);
}
