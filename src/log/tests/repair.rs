//! Repairs of damage, with copies from a whole log.

use super::*;
use crate::log::RepairNote;
use crate::log::format::index::index_offset;

const PEER: NodeId = NodeId(3);

pub(super) fn open_with_peers(
    image: Image,
    pool: &BufferPool,
) -> Result<(Log<MemDisk>, Vec<RecoveredShard>), OpenError> {
    Log::open_as(MemDisk::with(image, 512, SEGMENT_BYTES), pool.clone(), options(), true, ClosingMark::default())
}

/// Returns an entry of the image as a record.
fn copy_of(image: &Image, shard: ShardId, id: EntryId) -> Option<&[u8]> {
    let mut places = image.0.values().flat_map(|segment| (0..segment.len()).step_by(8).map(|at| &segment[at..]));
    places.find_map(|bytes| {
        let (found, span_bytes) = record::decode(bytes).ok()?;
        ((found.header.shard, found.header.id()) == (shard.0, id)).then(|| &bytes[..span_bytes])
    })
}

/// Lets the log repair itself with the entries of `peer`. Returns its notes.
pub(super) fn repair(log: &mut Log<MemDisk>, peer: &Image) -> Vec<RepairNote> {
    let mut notes = Vec::new();
    for _ in 0..20 {
        for event in poll(log) {
            if let PollEvent::Repair(note) = event {
                notes.push(note);
            }
        }
        while let Some((shard, id)) = log.next_wanted() {
            log.offer_copy(PEER, copy_of(peer, shard, id).unwrap_or_default());
        }
        log.submit();
    }
    notes
}

/// Returns an image with votes and entries of two shards in shared batches, and a proof.
fn mixed_image(pool: &BufferPool) -> Image {
    let mut log = empty(pool);
    for term in 1..=3 {
        log.append_vote(ShardId(1), vote(term, 2));
        append(&mut log, 1, term, format_payload(term).as_bytes());
        append_durably(&mut log, 4, term, b"other");
    }
    log.write_proof().unwrap();
    poll(&mut log);
    log.disk().image.clone()
}

#[test]
fn every_flipped_bit_is_restored_and_no_entry_or_vote_is_forgotten() {
    let pool = BufferPool::new(4);
    let whole = mixed_image(&pool);
    let mut restored = 0;
    for at in (0..3 * 512).step_by(3) {
        let mut image = whole.clone();
        image.0.get_mut(&0).unwrap()[at] ^= 1 << (at % 8);
        let is_padding = open(image.clone(), &pool).is_ok();
        let (mut log, shards) = open_with_peers(image, &pool).unwrap();
        assert_eq!((*shards[0].vote.get(), *shards[0].last.get()), (vote(3, 2), id(3, 3)), "byte {at}");
        assert_eq!(*shards[1].last.get(), id(3, 3), "byte {at}");
        let notes = repair(&mut log, &whole);
        if !is_padding {
            assert!(matches!(notes[..], [RepairNote::Found(_), RepairNote::Repaired(_)]), "byte {at}: {notes:?}");
            assert!(log.disk().image.0[&0] == whole.0[&0] && !log.is_damaged(), "byte {at}");
            restored += 1;
        }
    }
    assert!(restored > 300, "{restored}");
}

#[test]
fn damaged_entry_hides_no_other_and_takes_only_an_equal_copy() {
    let pool = BufferPool::new(4);
    let whole = image_of(5, &pool);
    let mut log = open_with_peers(whole.clone(), &pool).unwrap().0;
    log.disk_mut().image.flip_last(b"payload number 3");
    let shard = ShardId(1);
    for (from, count) in [(1, 2), (4, 2)] {
        log.evict_durable();
        log.span(shard, Index(from), 1 << 20);
        repair(&mut log, &Image::default());
        log.span(shard, Index(from), 1 << 20);
        poll(&mut log);
        let span = log.span(shard, Index(from), 1 << 20);
        assert!(matches!(span, Span::Ready { count: found, .. } if found == count), "{from}: {span:?}");
    }
    log.offer_copy(PEER, &records(1, 1, 3, &[vec![b'y'; format_payload(3).len()]]));
    assert_eq!(repair(&mut log, &Image::default()), []);
    assert!(log.entries().is_unreadable(shard, Index(3)));

    log.tick_repairs(&mut |_| {});
    let what = "segment 0 at byte 1024: entry 3 of shard 1, from node 3";
    assert_eq!(repair(&mut log, &whole), [RepairNote::Repaired(what.into())]);
    assert_eq!(read_all(&mut log, 1, 1 << 20).len(), 5);
}

#[test]
fn repair_keeps_a_batch_that_is_written_meanwhile() {
    let pool = BufferPool::new(4);
    let mut log = open_with_peers(image_of(2, &pool), &pool).unwrap().0;
    log.disk_mut().image.0.get_mut(&0).unwrap()[512 + 24] ^= 1;
    log.disk_mut().eager = false;
    append_and_submit(&mut log, 1, 1, b"in the same block of 4 KiB");
    log.repairer_mut().repair(0, 512..1024);
    poll(&mut log);
    poll(&mut log);
    assert_eq!(log.disk().writes.len(), 2, "the repair has read the disk before the batch was there");
    log.disk_mut().eager = true;
    poll(&mut log);
    let image = close(log);
    assert_eq!(read_all(&mut open(image, &pool).unwrap().0, 1, 1 << 20).len(), 3);
}

#[test]
fn damaged_index_is_rebuilt_at_the_start() {
    let pool = BufferPool::new(8);
    let mut log = open(image_of(300, &pool), &pool).unwrap().0;
    repair(&mut log, &Image::default());
    let whole = close(log);
    let at = index_offset(SEGMENT_BYTES) as usize;
    assert_eq!(whole.0[&0][at + 4..at + 8], *b"PLI2");
    let mut image = whole.clone();
    image.0.get_mut(&0).unwrap()[at + 100] ^= 1;
    image.flip_last(b"payload number 3,");
    let mut log = open_with_peers(image, &pool).unwrap().0;
    repair(&mut log, &whole);
    assert!(log.disk().image.0[&0] == whole.0[&0]);
}

#[test]
fn torn_batch_that_the_scrubber_reports_is_no_damage() {
    let pool = BufferPool::new(4);
    let mut image = image_of(2, &pool);
    image.0.get_mut(&0).unwrap()[512 + 64..1024].fill(0);
    for is_replaced in [false, true] {
        let mut log = open_with_peers(image.clone(), &pool).unwrap().0;
        if is_replaced {
            append(&mut log, 1, 1, &[7; 9000]);
            log.submit();
        } else {
            // This proof begins at the next 4 KiB, and has the sequence of the torn batch.
            log.write_last_proof().unwrap();
        }
        poll(&mut log);
        log.repairer_mut().repair(0, 512..1024);
        assert_eq!(repair(&mut log, &image), []);
        assert!(!log.is_damaged());
    }
}

/// Two lagging peers wait for entries of different shards, and each sweep ends at damage before its entry.
#[test]
fn sweeps_that_miss_in_turn_give_way_to_reads_for_single_shards() {
    let pool = BufferPool::new(4);
    let mut log = empty(&pool);
    for (shard, payload) in [(1, &b"first"[..]), (4, b"first"), (7, b"damaged"), (1, b"wanted"), (4, b"wanted")] {
        append_durably(&mut log, shard, 1, payload);
    }
    log.disk_mut().image.flip_last(b"damaged");
    log.evict_durable();
    let mut found = Vec::new();
    for shard in [1, 4, 1, 4].map(ShardId) {
        poll(&mut log);
        assert!(log.fetcher().sweep_from(shard, Index(2), 1 << 20));
        poll(&mut log);
        found.push(log.entries().is_in_memory(shard, Index(2)));
    }
    assert_eq!(found, [false, false, true, true]);
}

#[test]
fn second_copy_during_a_repair_in_place_becomes_no_patch() {
    let pool = BufferPool::new(4);
    let whole = image_of(5, &pool);
    let mut log = open_with_peers(whole.clone(), &pool).unwrap().0;
    log.disk_mut().image.flip_last(b"payload number 3");
    log.span(ShardId(1), Index(3), 1 << 20);
    repair(&mut log, &Image::default());
    assert!(log.entries().is_unreadable(ShardId(1), Index(3)));
    for _ in 0..10 {
        log.offer_copy(PEER, copy_of(&whole, ShardId(1), id(1, 3)).unwrap());
        submit_and_poll(&mut log);
    }
    assert!(!log.is_damaged() && log.disk().image.0[&0] == whole.0[&0]);
}
