//! Entries and votes that a damaged log must keep, because no peer may have them.

use super::holes::scrub_and_repair;
use super::repair::open_with_peers;
use super::*;
use crate::log::LogSketch;
use crate::log::shards::chain::TermChain;

const SHARD: ShardId = ShardId(4);
const PRECIOUS: &[u8] = b"the last copy of a record";

/// Returns an empty log in which each shard has voted for node 2 in term 3.
fn voted_log(pool: &BufferPool) -> Log<MemDisk> {
    let mut log = empty(pool);
    for shard in options().shards {
        log.append_vote(shard, vote(3, 2));
    }
    submit_and_poll(&mut log);
    log
}

fn offset_of(image: &Image, payload: &[u8]) -> Option<usize> {
    image.0[&0].windows(payload.len()).position(|bytes| bytes == payload)
}

/// Appends entries of two terms. [`SHARD`] is unlinked after the loss of the sector with the payload `link`.
fn append_two_terms(log: &mut Log<MemDisk>) {
    append_durably(log, SHARD.0, 1, b"short");
    append(log, SHARD.0, 1, b"link");
    append_durably(log, SHARD.0, 2, b"short");
    for _ in 0..3 {
        append_durably(log, SHARD.0, 2, b"short");
    }
}

#[test]
fn log_that_has_lost_its_end_overwrites_no_whole_entry_of_its_last_batch() {
    let pool = BufferPool::new(12);
    let mut log = voted_log(&pool);
    append(&mut log, SHARD.0, 3, &[7; 2000]);
    append(&mut log, SHARD.0, 3, PRECIOUS);
    append(&mut log, SHARD.0, 3, b"lost");
    append_durably(&mut log, SHARD.0, 3, &[7; 2000]);
    log.write_last_proof().unwrap();
    poll(&mut log);
    let closed = log.writer().closing_mark();
    let mut image = close(log);
    let lost_from = offset_of(&image, b"lost").unwrap();
    image.0.get_mut(&0).unwrap()[lost_from..].fill(0);

    let disk = MemDisk::with(image, 512, SEGMENT_BYTES);
    let mut log = Log::open_as(disk, pool.clone(), options(), true, closed).unwrap().0;
    assert!(log.shard(SHARD).is_in_doubt());
    for term in 4..20 {
        log.append_vote(SHARD, vote(term, 2));
        submit_and_poll(&mut log);
    }
    assert!(offset_of(&close(log), PRECIOUS).is_some());
}

#[test]
fn entry_behind_a_misplaced_batch_is_loose_although_that_batch_seems_to_go_on() {
    let pool = BufferPool::new(12);
    let mut log = voted_log(&pool);
    // Only batches from this version on have the log's id.
    log.writer.require_version(crate::log::format::batch::CIRCULAR_LOG);
    append_durably(&mut log, 1, 1, b"short");
    let [first, second, ..] = [PRECIOUS, b"later", b"proof", b"last"].map(|payload| {
        let at = log.writer.head().next.offset as usize;
        append(&mut log, SHARD.0, 3, &[7; 600]);
        append_durably(&mut log, SHARD.0, 3, payload);
        at
    });
    let mut image = close(log);
    image.0.get_mut(&0).unwrap().copy_within(second..second + 512, first);
    let log = open_with_peers(image, &pool).unwrap().0;
    assert!(log.shards.logs[1].patches.loose.iter().any(|extent| extent.indexes().contains(&2)));
}

/// The disk goes back to the header of a torn batch, whose records its longer replacement has repeated.
#[test]
fn entry_in_the_padding_of_a_batch_that_has_returned_is_loose() {
    let pool = BufferPool::new(12);
    let [mut torn, mut replaced] = [(); 2].map(|()| voted_log(&pool));
    let at = torn.writer.head().next.offset as usize;
    append_durably(&mut torn, SHARD.0, 3, &[7; 600]);
    append(&mut replaced, SHARD.0, 3, &[7; 600]);
    for payload in [PRECIOUS, b"later", b"proof", b"last"] {
        append_durably(&mut replaced, SHARD.0, 3, payload);
    }
    let mut image = close(replaced);
    image.0.get_mut(&0).unwrap()[at..at + 512].copy_from_slice(&close(torn).0[&0][at..at + 512]);
    let log = open_with_peers(image, &pool).unwrap().0;
    assert!(log.shards.logs[1].patches.loose.iter().any(|extent| extent.indexes().contains(&2)));
}

/// A peer in doubt takes its floor from the sketch. With a shorter log there, it would forget acknowledged entries.
#[test]
fn sketch_states_the_whole_log_although_no_peer_sends_a_lost_entry() {
    let pool = BufferPool::new(12);
    let mut log = open_with_peers(image_of(5, &pool), &pool).unwrap().0;
    log.disk_mut().image.erase_sector_with(b"payload number 3");
    scrub_and_repair(&mut log, &Image::default());
    let sketch = log.sketch(ShardId(1), 1);
    assert!(sketch.lacks_index(Index(3)));
    assert_eq!(sketch.last, id(1, 5));
    log.set_committed(ShardId(1), Index(5));
    assert!(log.sketch(ShardId(1), 1).lacks_index(Index(3)));
}

/// A lost write brings back the header of a torn batch, and a peer has the entry that would complete that batch.
#[test]
fn repair_of_a_torn_batch_overwrites_no_entry_of_an_unlinked_shard() {
    let pool = BufferPool::new(12);
    let long = [b'x'; 3000];
    let mut log = voted_log(&pool);
    append_two_terms(&mut log);
    let at = log.writer.head().next.offset as usize;
    append_durably(&mut log, 1, 1, &long);
    let mut torn = close(log);
    torn.0.get_mut(&0).unwrap()[at + 512..].fill(0);

    let mut log = open(torn.clone(), &pool).unwrap().0;
    append(&mut log, SHARD.0, 3, &[7; 600]);
    append(&mut log, SHARD.0, 3, PRECIOUS);
    append_durably(&mut log, SHARD.0, 3, &[7; 2400]);
    for payload in [&long[..], b"short", b"proof"] {
        append_durably(&mut log, 1, 1, payload);
    }
    let whole = close(log);
    let mut image = whole.clone();
    image.erase_sector_with(b"link");

    let mut log = open_with_peers(image, &pool).unwrap().0;
    assert!(log.shard(SHARD).is_unlinked() && !log.shard(ShardId(1)).is_unlinked());
    log.disk_mut().image.0.get_mut(&0).unwrap()[at..at + 512].copy_from_slice(&torn.0[&0][at..at + 512]);
    scrub_and_repair(&mut log, &whole);
    assert!(offset_of(&close(log), PRECIOUS).is_some());
}

#[test]
fn vote_does_not_count_for_the_later_term_of_a_peers_base() {
    let pool = BufferPool::new(12);
    let mut log = voted_log(&pool);
    append_two_terms(&mut log);
    let mut image = close(log);
    image.erase_sector_with(b"link");
    let mut log = open_with_peers(image, &pool).unwrap().0;

    let before = id(5, 20);
    let peer = LogSketch { base: record::encode_base(options().cluster, SHARD, before, &[]), ..LogSketch::default() };
    let chain = TermChain {
        before,
        base_of: Some(0),
        runs: Vec::new(),
        needs_journal: false,
        is_guessed: false,
        uncertain: Vec::new(),
    };
    let linked = log.link(SHARD, &chain, &[&peer]);
    assert_eq!(*linked.vote.get(), Vote { term: Term(5), candidate: None });
}
