//! Segments with an index, which opening does not read.

use super::*;
use crate::types::random::Random;

/// Returns a log of this many full segments, with votes and replaced entries.
fn indexed(pool: &BufferPool, segments: usize) -> Image {
    let mut log = empty(pool);
    let mut number = 0;
    while log.disk().image.0.len() <= segments {
        number += 1;
        append(&mut log, 1, 1 + number / 40, format_payload(number).as_bytes());
        append(&mut log, 4, 1, &[number as u8; 300]);
        if number % 50 == 0 {
            log.append_vote(ShardId(7), vote(number, 2));
            log.truncate_after(ShardId(4), Index(log.last(ShardId(4)).index.0 - 3));
        }
        submit_and_poll(&mut log);
        log.evict_durable();
    }
    (0..4).for_each(|_| drop(poll(&mut log)));
    log.disk().image.clone()
}

type ShardSummary = (EntryId, Vote, Vec<EntryId>);

/// Opens the log. Returns its content, and the bytes that were read for that.
fn content(image: &Image, pool: &BufferPool) -> (Vec<ShardSummary>, Vec<Vec<Entry>>, u64) {
    let (mut log, shards) = open(image.clone(), pool).unwrap();
    let read_bytes = log.disk().read_bytes;
    let summary = shards.iter().map(|shard| (*shard.last.get(), *shard.vote.get(), shard.terms.clone())).collect();
    let entries = options().shards.iter().map(|shard| read_all(&mut log, shard.0, 1 << 20)).collect();
    (summary, entries, read_bytes)
}

#[test]
fn opening_skips_segments_with_an_index() {
    let pool = BufferPool::new(4);
    let image = indexed(&pool, 20);
    let offset = super::super::format::index::index_offset(SEGMENT_BYTES) as usize;
    let mut without = image.clone();
    without.0.values_mut().for_each(|segment| segment[offset..].fill(0));
    let (shards, entries, read_bytes) = content(&image, &pool);
    let (expected_shards, expected_entries, all_bytes) = content(&without, &pool);
    assert!(shards == expected_shards && entries == expected_entries, "an index changes the result");
    assert!(all_bytes >= 20 * SEGMENT_BYTES && read_bytes * 2 < all_bytes, "{read_bytes} of {all_bytes} bytes");

    // A damaged index costs time and changes nothing.
    let mut random = Random::new(3);
    for _ in 0..200 {
        let mut image = image.clone();
        let segment = image.0.get_mut(&random.below(20)).unwrap();
        let at = offset + random.below(600) as usize;
        segment[at] ^= 1 << random.below(8);
        let (shards, entries, _) = content(&image, &pool);
        assert!(shards == expected_shards && entries == expected_entries, "byte {at}");
    }
}

#[test]
fn indexes_missing_after_a_restart_are_written_then() {
    let pool = BufferPool::new(4);
    let mut image = indexed(&pool, 12);
    let offset = super::super::format::index::index_offset(SEGMENT_BYTES) as usize;
    image.0.values_mut().for_each(|segment| segment[offset..].fill(0));
    let (mut log, _) = open(image, &pool).unwrap();
    (0..40).for_each(|_| drop(poll(&mut log)));
    let image = close(log);
    let with_index = image.0.values().filter(|segment| segment[offset..].iter().any(|byte| *byte != 0)).count();
    assert!(with_index >= 6, "{with_index} of 13 segments have an index");
}
