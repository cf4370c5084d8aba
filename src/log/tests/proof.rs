//! Damage to the last entries of a log that was idle or closed.

use super::*;
use crate::limits::BLOCK_BYTES_MAX;
use crate::log::NoRoom;

const PRECIOUS: &[u8] = b"the last acknowledged record";

/// A log whose last batch holds [`PRECIOUS`], and is durable and committed.
fn flushed_log(pool: &BufferPool) -> Log<MemDisk> {
    let mut log = empty(pool);
    log.append_vote(ShardId(4), vote(1, 2));
    for payload in [b"first", PRECIOUS] {
        append_durably(&mut log, 4, 1, payload);
    }
    log.set_committed(ShardId(4), Index(2));
    log
}

fn image_of_closed(mut log: Log<MemDisk>) -> Image {
    poll(&mut log);
    assert!(log.writer().is_proven());
    log.disk().image.clone()
}

fn offset_of_precious(image: &Image) -> usize {
    image.0[&0].windows(PRECIOUS.len()).position(|bytes| bytes == PRECIOUS).unwrap()
}

#[test]
fn no_flipped_bit_in_a_proven_log_loses_an_entry_or_a_vote() {
    let pool = BufferPool::new(4);
    let mut log = flushed_log(&pool);
    log.write_proof().unwrap();
    let image = image_of_closed(log);
    let mut refused = 0;
    for at in (0..1536).step_by(7) {
        let mut damaged = image.clone();
        damaged.0.get_mut(&0).unwrap()[at] ^= 1;
        match open(damaged, &pool) {
            Ok((_, shards)) => assert_eq!((*shards[1].last.get(), *shards[1].vote.get()), (id(1, 2), vote(1, 2))),
            Err(OpenError::Corrupt { .. }) => refused += 1,
            Err(other) => panic!("byte {at}: {other}"),
        }
    }
    assert!(refused > 40, "only {refused} flips hit a batch");
    assert_eq!(open(image, &pool).unwrap().1[1].committed, Index(2));
}

#[test]
fn closed_log_notices_a_lost_block() {
    let pool = BufferPool::new(4);
    let mut log = flushed_log(&pool);
    log.write_proof().unwrap();
    poll(&mut log);
    log.write_last_proof().unwrap();
    let mut image = image_of_closed(log);

    // The log continues behind the gap, and reads across it.
    let (mut log, _) = open(image.clone(), &pool).unwrap();
    append_durably(&mut log, 4, 1, b"third");
    log.evict_durable();
    assert_eq!(read_all(&mut log, 4, 1 << 20).len(), 3);
    drop(log);

    let block = offset_of_precious(&image) / BLOCK_BYTES_MAX * BLOCK_BYTES_MAX;
    image.0.get_mut(&0).unwrap()[block..block + BLOCK_BYTES_MAX].fill(0);
    assert!(matches!(open(image, &pool), Err(OpenError::Corrupt { .. })));
}

#[test]
fn proof_waits_for_writes_and_is_written_once() {
    let pool = BufferPool::new(4);
    let mut log = flushed_log(&pool);
    append_and_submit(&mut log, 4, 1, b"in flight");
    assert_eq!(log.write_proof(), Err(NoRoom::Busy));
    poll(&mut log);
    let writes = log.metrics().writes;
    for _ in 0..3 {
        log.write_proof().unwrap();
        poll(&mut log);
    }
    assert_eq!(log.metrics().writes, writes + 1);
    log.set_committed(ShardId(4), Index(3));
    log.write_proof().unwrap();
    assert_eq!(open(image_of_closed(log), &pool).unwrap().1[1].committed, Index(3), "a late commit is recorded");
}

#[test]
fn full_log_is_proven_once_in_the_room_for_votes() {
    let pool = BufferPool::new(4);
    let options = LogOptions { segments_max: 1, ..options() };
    let (mut log, _) = Log::open(MemDisk::new(512, SEGMENT_BYTES), pool, options).unwrap();
    while log.writer().room_for_release().is_ok() {
        let last = append_durably(&mut log, 4, 1, b"");
        log.set_committed(ShardId(4), last.index);
    }
    let writes = log.metrics().writes;
    for _ in 0..3 {
        log.write_last_proof().unwrap();
        poll(&mut log);
    }
    assert!(log.writer().is_proven());
    assert_eq!(log.metrics().writes, writes + 1);
}
