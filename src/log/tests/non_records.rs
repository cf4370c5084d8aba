//! A log knows which dropped entries were no records, and keeps a stored state, also after restarts.

use super::super::{NoRoom, RecordClass};
use super::*;
use crate::log::record::{FLAG_MORE, STATE_SESSION};
use crate::types::{Charter, Purpose};

const QUIET: ShardId = ShardId(4);

fn start(image: Image) -> Log<MemDisk> {
    let options = LogOptions { segments_max: 8, reclaim: Reclaim::Oldest, ..options() };
    Log::open(MemDisk::with(image, 512, SEGMENT_BYTES), BufferPool::new(4), options).unwrap().0
}

fn restart(log: &Log<MemDisk>) -> Log<MemDisk> {
    let mut log = start(log.disk().image.clone());
    commit(&mut log);
    log
}

fn commit(log: &mut Log<MemDisk>) {
    submit_and_poll(log);
    for shard in [ShardId(1), QUIET] {
        log.set_committed(shard, log.last(shard).index);
    }
}

fn next_entry(log: &Log<MemDisk>, payload: &[u8]) -> NewEntry {
    new_entry(QUIET.0, id(1, log.last(QUIET).index.0 + 1), payload)
}

fn append_empty(log: &mut Log<MemDisk>, kind: RecordKind, serial: u64) {
    log.append(NewEntry { kind, serial, ..next_entry(log, &[]) }, &[]);
    commit(log);
}

fn append_state_part(log: &mut Log<MemDisk>) {
    log.append(NewEntry { session: STATE_SESSION, flags: FLAG_MORE, ..next_entry(log, b"part") }, b"part");
    commit(log);
}

/// Writes another shard until `is_done`, or until the log has wrapped around twice or is full. Entries leave memory at
/// once, so every full segment gets an index.
fn write_until(log: &mut Log<MemDisk>, is_done: impl Fn(&Log<MemDisk>) -> bool) {
    for _ in 0..500 {
        if is_done(log) {
            break;
        }
        if log.room_for(2000).is_ok() {
            append(log, 1, 1, &[7; 2000]);
        }
        commit(log);
        log.evict_durable();
    }
    commit(log);
}

#[test]
fn last_dropped_record_is_exact_although_later_records_exist() {
    for restarts in [false, true] {
        let mut log = start(Image::default());
        append(&mut log, QUIET.0, 1, b"seen by every reader");
        append_empty(&mut log, RecordKind::Release, 1);
        write_until(&mut log, |log| log.writer.head().next.segment == 1);
        append_empty(&mut log, RecordKind::Noop, 0);
        write_until(&mut log, |log| log.writer.head().next.segment == 4);
        append(&mut log, QUIET.0, 1, b"later");
        commit(&mut log);
        for (first, last_record) in [(3, 1), (4, 1), (5, 4)] {
            if restarts {
                log = restart(&log);
            }
            write_until(&mut log, |log| log.first(QUIET) == Index(first));
            let restarted = restart(&log);
            for log in [&log, &restarted] {
                assert_eq!((log.first(QUIET).0, log.shard(QUIET).last_dropped_record().0), (first, last_record));
            }
        }
    }
}

#[test]
fn released_no_ops_before_the_first_record_stay_no_records_under_an_index() {
    let mut log = start(Image::default());
    append_empty(&mut log, RecordKind::Noop, 0);
    append_empty(&mut log, RecordKind::Noop, 0);
    append_empty(&mut log, RecordKind::Release, 2);
    log.set_released(QUIET, Index(2));
    append(&mut log, QUIET.0, 1, b"the first command");
    write_until(&mut log, |log| log.writer.head().next.segment == 3);
    let log = restart(&log);
    assert_eq!([2, 4].map(|through| log.shard(QUIET).last_record_through(Index(through)).0), [0, 4]);
}

#[test]
fn follower_learns_the_last_dropped_record_from_the_base() {
    let mut leader = start(Image::default());
    append(&mut leader, QUIET.0, 1, b"a record");
    append_empty(&mut leader, RecordKind::Noop, 0);
    write_until(&mut leader, |log| log.first(QUIET) == Index(3));
    let mut follower = start(Image::default());
    let content = follower.writer().check_base(leader.shard(QUIET).base(), QUIET, id(1, 2)).unwrap();
    follower.restart_after(QUIET, id(1, 2), content);
    commit(&mut follower);
    assert_eq!(follower.shard(QUIET).last_dropped_record(), Index(1));
    assert_eq!(restart(&follower).shard(QUIET).last_dropped_record(), Index(1));
}

#[test]
fn superseded_no_op_hides_no_record() {
    let mut log = start(Image::default());
    append(&mut log, QUIET.0, 1, b"first");
    log.append(NewEntry { kind: RecordKind::Noop, ..next_entry(&log, &[]) }, &[]);
    log.truncate_after(QUIET, Index(1));
    append(&mut log, QUIET.0, 2, b"in its place");
    commit(&mut log);
    let mut restarted = restart(&log);
    for log in [&mut log, &mut restarted] {
        write_until(log, |log| log.first(QUIET) == Index(3));
        assert_eq!(log.shard(QUIET).last_dropped_record(), Index(2));
    }
}

#[test]
fn oldest_entries_are_kept_from_a_stored_state_on_until_it_is_released() {
    let mut log = start(Image::default());
    append(&mut log, QUIET.0, 1, b"covered");
    append_state_part(&mut log);
    append_empty(&mut log, RecordKind::Release, 1);
    append(&mut log, QUIET.0, 1, b"a later command");
    write_until(&mut log, |log| log.writer.head().next.segment == 3);
    let mut log = restart(&log);
    assert!(log.shard(QUIET).holds_state(), "the segment's index says so");
    write_until(&mut log, |_| false);
    assert!(log.first(QUIET) <= Index(2), "the log begins with {}", log.first(QUIET));

    log.set_released(QUIET, Index(4));
    assert!(!log.shard(QUIET).holds_state());
    write_until(&mut log, |_| false);
    assert_eq!(log.first(QUIET), Index(5));
}

#[test]
fn full_log_accepts_a_state_only_if_all_its_parts_fit() {
    let options = LogOptions { segments_max: 8, ..options() };
    let (mut log, _) = Log::open(MemDisk::new(512, SEGMENT_BYTES), BufferPool::new(4), options).unwrap();
    assert_eq!(
        log.room_for_class(None, RecordClass::StatePart { remaining_bytes: 8 * SEGMENT_BYTES }, 100),
        Err(NoRoom::Full)
    );
    write_until(&mut log, |log| log.room_for(2000) == Err(NoRoom::Full));
    assert_eq!(log.room_for(2000), Err(NoRoom::Full));
    assert_eq!(log.room_for_class(None, RecordClass::StatePart { remaining_bytes: 10_000 }, 2000), Ok(()));
    assert_eq!(
        log.room_for_class(None, RecordClass::StatePart { remaining_bytes: SEGMENT_BYTES }, 2000),
        Err(NoRoom::Full)
    );
}

/// Regression: a state that a node of release 6ba5879 had received was dropped after that node's upgrade.
#[test]
#[cfg(feature = "node")]
fn state_is_found_under_the_indexes_of_an_earlier_release() {
    let mut log = start(Image::default());
    log.writer_mut().write_earlier_indexes();
    append_state_part(&mut log);
    write_until(&mut log, |log| log.writer.head().next.segment == 3);
    let mut log = restart(&log);
    assert!(log.shard(QUIET).holds_state());
    write_until(&mut log, |_| false);
    assert_eq!(log.first(QUIET), Index(1));
}

/// Regression: two machines grew until neither had room for its next state.
#[test]
fn machine_keeps_to_its_share_while_the_next_state_of_another_machine_is_missing() {
    let mut log = start(Image::default());
    append_state_part(&mut log);
    log.append(NewEntry { session: STATE_SESSION, flags: FLAG_MORE, ..new_entry(1, id(1, 1), b"part") }, b"part");
    write_until(&mut log, |log| log.space().exceeds_share(ShardId(1)));
    assert!(4 * log.shards.logs[0].need.bytes < log.writer.head().limit_bytes());
    log.set_charter(QUIET, Charter { purpose: Purpose::Machine, ..Charter::default() });
    log.set_released(QUIET, Index(1));
    append(&mut log, QUIET.0, 1, b"a released command");
    assert!(log.space().has_several_machines());
    log.set_charter(QUIET, Charter::default());
    assert!(!log.space().has_several_machines());
}
