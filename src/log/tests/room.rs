//! Full logs, logs without space for another segment, and the room that is reserved for votes.

use super::super::NoRoom;
use super::*;

fn of_leader(payload_bytes: usize) -> Vec<u8> {
    records(1, 1, 1, &[vec![7; payload_bytes]])
}

/// Returns a record without a payload.
fn of_kind(kind: RecordKind, index: u64) -> Vec<u8> {
    encode_record(RecordHeader { shard: 1, term: 1, index, kind: kind as u8, ..RecordHeader::default() }, &[])
}

#[test]
fn full_log_rejects_entries_and_accepts_votes_and_no_ops() {
    let pool = BufferPool::new(4);
    let options = LogOptions { segments_max: 3, ..options() };
    let (mut log, _) = Log::open(MemDisk::new(512, SEGMENT_BYTES), pool.clone(), options.clone()).unwrap();
    let mut appended = 0;
    let mut full_for_leaders = 0;
    let full = loop {
        match log.space().room_for_replicated(&of_leader(1000)) {
            Ok(()) => append(&mut log, 1, 1, &[7; 1000]),
            Err(NoRoom::Full) => break log.last(ShardId(1)),
            Err(_) => panic!("a disk that answers at once is never busy"),
        };
        appended += 1;
        full_for_leaders += usize::from(log.room_for(1000) == Err(NoRoom::Full));
        submit_and_poll(&mut log);
    };
    assert!(appended > 100, "{appended}");
    // An eighth of the log, minus the room for votes and no-ops.
    assert!(full_for_leaders * 16 > appended, "leaders stop earlier: {full_for_leaders} of {appended}");
    assert_eq!(log.disk().image.0.len(), 3);
    assert_eq!(log.room_for(1000), Err(NoRoom::Full));
    assert_eq!(
        log.space().room_for_replicated(&of_kind(RecordKind::Noop, 1)),
        Ok(()),
        "a leader's no-op is still accepted"
    );
    for term in 2..8 {
        assert_eq!(log.writer().room_for_vote(), Ok(()));
        log.append_vote(ShardId(1), vote(term, 2));
        assert_eq!(submit_and_poll(&mut log), [PollEvent::Vote(1, vote(term, 2))]);
    }
    let noop = id(8, full.index.0 + 1);
    log.append(NewEntry { kind: RecordKind::Noop, ..new_entry(1, noop, b"") }, b"");
    assert_eq!(submit_and_poll(&mut log), [PollEvent::Entries(1, noop)]);

    let image = close(log);
    let (mut log, shards) = Log::open(MemDisk::with(image, 512, SEGMENT_BYTES), pool, options).unwrap();
    assert_eq!((*shards[0].vote.get(), *shards[0].last.get()), (vote(7, 2), noop));
    assert_eq!(log.room_for(1000), Err(NoRoom::Full));
    assert_eq!(read_all(&mut log, 1, 1 << 20).len(), appended + 1);

    // When even the reserved room is full, the log fails and gives the reason.
    let mut last = Vec::new();
    for term in 9..200 {
        log.append_vote(ShardId(1), vote(term, 2));
        last = submit_and_poll(&mut log);
        if last.iter().any(|reported| matches!(reported, PollEvent::Failed(_))) {
            break;
        }
    }
    let [PollEvent::Failed(cause)] = &last[..] else { panic!("{last:?}") };
    assert!(cause.contains("every segment"), "{cause}");
}

/// Regression: every record without a payload counted as a no-op. Control records of idle streams used up the room for
/// votes. Then a node without space for another segment stopped at its next vote, and again after each start.
#[test]
fn control_records_do_not_use_the_room_for_votes() {
    for kind in [RecordKind::Control, RecordKind::Data] {
        let mut log = new_log();
        poll(&mut log);
        log.disk_mut().no_space = true;
        let mut appended = 0;
        loop {
            let record = of_kind(kind, appended + 1);
            if log.space().room_for_replicated(&record) != Ok(()) {
                break;
            }
            log.append_replicated(ShardId(1), &record);
            let reported = submit_and_poll(&mut log);
            assert!(
                !reported.iter().any(|reported| matches!(reported, PollEvent::Failed(_))),
                "after {appended}: {reported:?}"
            );
            appended += 1;
        }
        assert!(appended > 100, "{appended}");
        let first = of_kind(kind, appended + 1);
        assert_eq!(log.space().room_for_replicated(&first), Err(NoRoom::Full));
        assert_eq!(log.space().room_for_replicated(&of_kind(RecordKind::Noop, appended + 1)), Ok(()));
        for term in 2..8 {
            log.append_vote(ShardId(1), vote(term, 2));
            assert_eq!(submit_and_poll(&mut log), [PollEvent::Vote(1, vote(term, 2))]);
        }
    }
}

/// Regression: a filesystem that was full when the next segment was needed made the log fail, and the node with it.
#[test]
fn without_space_for_the_next_segment_the_log_is_full_until_there_is_some() {
    let mut log = new_log();
    poll(&mut log);
    log.disk_mut().no_space = true;
    let (mut reported, mut full_for_leaders) = (Vec::new(), 0);
    while log.space().room_for_replicated(&of_leader(1000)) == Ok(()) {
        full_for_leaders += usize::from(log.room_for(1000) == Err(NoRoom::Full));
        append(&mut log, 1, 1, &[7; 1000]);
        reported.extend(submit_and_poll(&mut log));
    }
    assert_eq!(reported.iter().filter(|reported| **reported == PollEvent::NoSpace).count(), 1, "{reported:?}");
    assert!(full_for_leaders > 1, "a leader stops before its followers have to");
    assert_eq!(
        (log.room_for(1000), log.space().room_for_replicated(&of_leader(1000))),
        (Err(NoRoom::Full), Err(NoRoom::Full))
    );
    // The log still serves reads and accepts votes and no-ops.
    let full = log.last(ShardId(1));
    assert_eq!(read_all(&mut log, 1, 1 << 20).len() as u64, full.index.0);
    assert_eq!(log.writer().room_for_vote(), Ok(()));
    log.append_vote(ShardId(1), vote(2, 2));
    assert_eq!(submit_and_poll(&mut log), [PollEvent::Vote(1, vote(2, 2))]);
    let noop = id(3, full.index.0 + 1);
    log.append(NewEntry { kind: RecordKind::Noop, ..new_entry(1, noop, b"") }, b"");
    assert_eq!(submit_and_poll(&mut log), [PollEvent::Entries(1, noop)]);

    log.disk_mut().no_space = false;
    assert_eq!(poll(&mut log), [PollEvent::SpaceAgain]);
    assert_eq!((log.room_for(1000), log.space().room_for_replicated(&of_leader(1000))), (Ok(()), Ok(())));
    append(&mut log, 1, 3, &[7; 1000]);
    assert_eq!(submit_and_poll(&mut log), [PollEvent::Entries(1, id(3, full.index.0 + 2))]);
}

/// Appends this many segments' worth of entries, and commits them.
fn write_segments(log: &mut Log<MemDisk>, segments: u32) -> Vec<PollEvent> {
    let mut reported = Vec::new();
    for _ in 0..segments * 32 {
        for _ in 0..4 {
            reported.extend(submit_and_poll(log));
        }
        assert_eq!(log.room_for(1900), Ok(()), "{:?}", log.space().usage());
        let last = append(log, 1, 1, &[7; 1900]);
        log.set_committed(ShardId(1), last.index);
    }
    reported
}

fn reopen(log: &Log<MemDisk>, segments_max: u64) -> Log<MemDisk> {
    let options = LogOptions { segments_max, reclaim: Reclaim::Oldest, preallocate: true, ..options() };
    Log::open(MemDisk::with(log.disk().image.clone(), 512, SEGMENT_BYTES), BufferPool::new(4), options).unwrap().0
}

#[test]
fn log_on_a_full_filesystem_overwrites_its_oldest_segment() {
    let mut log = reopen(&new_log(), 16);
    while log.disk().image.0.len() < 5 {
        poll(&mut log);
    }
    log.disk_mut().no_space = true;
    let mut reported = write_segments(&mut log, 20);
    reported.retain(|event| matches!(event, PollEvent::NoSpace | PollEvent::SpaceAgain));
    assert_eq!(reported, [PollEvent::NoSpace]);
    assert_eq!((log.disk().image.0.len(), log.space().usage().capacity_bytes), (5, 5 * SEGMENT_BYTES));
    assert!(read_all(&mut reopen(&log, 16), 1, 1 << 20).len() > 3 * 30);

    log.disk_mut().no_space = false;
    assert!(write_segments(&mut log, 1).contains(&PollEvent::SpaceAgain));
    assert_eq!((log.disk().image.0.len(), log.space().usage().capacity_bytes), (16, 16 * SEGMENT_BYTES));
}

#[test]
fn lower_capacity_deletes_unused_segments_first_and_then_the_oldest() {
    let mut log = reopen(&new_log(), 12);
    write_segments(&mut log, 5);
    let mut log = reopen(&log, 8);
    poll(&mut log);
    assert_eq!((log.disk().image.0.len(), log.first(ShardId(1))), (8, Index(1)));

    let mut log = reopen(&log, 3);
    let last = log.last(ShardId(1));
    for is_committed in [false, true] {
        for _ in 0..20 {
            submit_and_poll(&mut log);
        }
        assert_eq!(log.disk().image.0.len() == 3, is_committed, "needed entries stay");
        log.set_committed(ShardId(1), last.index);
    }
    write_segments(&mut log, 5);
    assert_eq!(reopen(&log, 3).disk().image.0.len(), 3);
}

#[test]
fn stretched_log_keeps_more_entries_without_more_room_and_shrinks_again() {
    let mut log = reopen(&new_log(), 4);
    write_segments(&mut log, 6);
    let first = log.first(ShardId(1));
    log.stretch_by(3 * SEGMENT_BYTES);
    write_segments(&mut log, 2);
    assert_eq!(log.first(ShardId(1)), first);
    write_segments(&mut log, 6);
    assert_eq!((log.disk().image.0.len(), log.space().usage().capacity_bytes), (7, 4 * SEGMENT_BYTES));
    assert_eq!(reopen(&log, 4).first(ShardId(1)), log.first(ShardId(1)));
    log.stretch_by(0);
    write_segments(&mut log, 1);
    assert_eq!(log.disk().image.0.len(), 4);
}

#[test]
fn stretch_ends_at_a_full_filesystem() {
    let mut log = reopen(&new_log(), 4);
    write_segments(&mut log, 6);
    log.stretch_by(8 * SEGMENT_BYTES);
    write_segments(&mut log, 2);
    log.disk_mut().no_space = true;
    write_segments(&mut log, 6);
    assert_eq!((log.disk().image.0.len(), log.space().usage().capacity_bytes), (6, 4 * SEGMENT_BYTES));
    log.stretch_by(0);
    write_segments(&mut log, 3);
    assert!(log.disk().image.0.len() == 4 && log.writer.head().no_space.is_none());
}

#[test]
fn smallest_pool_writes_indexes() {
    let mut log = empty(&BufferPool::new(crate::log::POOL_CHUNKS_MIN));
    // Each batch takes 4 KiB of memory, so the first ones leave it.
    for _ in 0..3000 {
        append_durably(&mut log, 1, 1, b"short");
    }
    let at = crate::log::format::index::index_offset(SEGMENT_BYTES) as usize + 4;
    assert_eq!(log.disk().image.0[&0][at..at + 4], *b"PLI2");
}

/// A leader that waits writes nothing, so the disk cannot learn of the need from a write.
#[test]
fn leader_that_waits_for_a_segment_hurries_the_disk() {
    let (mut log, _) = Log::open(MemDisk::new(512, SEGMENT_BYTES), BufferPool::new(4), options()).unwrap();
    log.disk.prepares = false;
    while log.room_for(1000).is_ok() {
        assert!(!log.disk.is_hurried.get());
        append(&mut log, 1, 1, &[7; 1000]);
        submit_and_poll(&mut log);
    }
    assert!(log.disk.is_hurried.get());
}
