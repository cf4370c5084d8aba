//! Stopped logs whose patches are damaged, or contradict their other entries.

use super::*;
use crate::limits::RECORD_HEADER_BYTES;
use crate::log::salvage::SalvagedLog;
use crate::log::shards::chain::ChainMeans;
use crate::log::verify::{LogEnd, verify};
use crate::log::write::copies::StagedCopies;

const SHARD: ShardId = ShardId(1);
const PAYLOAD: &[u8] = b"the patched entry";

/// Returns a log with entries of these terms. The second has [`PAYLOAD`].
fn log_of(terms: &[u64], pool: &BufferPool) -> Log<MemDisk> {
    let mut log = empty(pool);
    log.append_vote(SHARD, vote(2, 2));
    for (at, term) in terms.iter().enumerate() {
        append_durably(&mut log, SHARD.0, *term, if at == 1 { PAYLOAD } else { b"short" });
    }
    log
}

/// Appends a patch with the second entry of term 1, and closes the log.
fn close_with_patch(mut log: Log<MemDisk>, pool: &BufferPool) -> Image {
    let peer = log_of(&[1, 1], pool);
    let mut pieces = Vec::new();
    peer.entries().pieces(SHARD, Index(2), 1, &mut pieces);
    let mut staged = StagedCopies::default();
    staged.add(0, Index(2), 1, &pieces);
    log.writer.append_copies(&mut log.disk, &log.shards, &staged);
    submit_and_poll(&mut log);
    log.write_last_proof().unwrap();
    poll(&mut log);
    close(log)
}

#[test]
fn damaged_patch_is_no_loss_while_its_entry_is_whole_in_its_first_place() {
    let pool = BufferPool::new(12);
    let mut image = close_with_patch(log_of(&[1, 1, 1], &pool), &pool);
    let mut damage_last_copy = || {
        image.flip_last(PAYLOAD);
        verify(&mut MemDisk::with(image.clone(), 512, SEGMENT_BYTES), &pool, &options()).unwrap().end
    };
    assert_eq!(damage_last_copy(), LogEnd::Clean);
    assert!(matches!(damage_last_copy(), LogEnd::Corrupt { .. }));
}

#[test]
fn salvaged_entry_that_a_later_patch_contradicts_is_uncertain() {
    let pool = BufferPool::new(12);
    let mut image = close_with_patch(log_of(&[1, 2, 2, 2], &pool), &pool);
    image.0.get_mut(&0).unwrap()[1024..2048].fill(0);
    let disk = MemDisk::with(image, 512, SEGMENT_BYTES);
    let salvaged = SalvagedLog::read(disk, &pool, &options(), ClosingMark::default(), [&[]; 2]).unwrap();
    assert!(salvaged.shards().next().unwrap().uncertain.contains(&(2..5)));
}

#[test]
fn entry_is_read_in_its_first_place_if_no_peer_repairs_its_patch() {
    let pool = BufferPool::new(12);
    let mut image = close_with_patch(log_of(&[1, 1, 1], &pool), &pool);
    image.flip_last(PAYLOAD);
    let mut log = super::repair::open_with_peers(image, &pool).unwrap().0;
    for _ in 0..3 {
        super::holes::scrub_and_repair(&mut log, &Image::default());
    }
    assert!(!log.entries().is_unreadable(SHARD, Index(2)));
    assert_eq!(read_all(&mut log, SHARD.0, 1 << 20)[1].1, PAYLOAD);
}

#[test]
fn log_is_damaged_until_it_has_read_the_place_that_it_falls_back_on() {
    let pool = BufferPool::new(12);
    let image = close_with_patch(log_of(&[1, 1, 1], &pool), &pool);
    let mut log = super::repair::open_with_peers(image, &pool).unwrap().0;
    log.disk_mut().image.erase_sector_with(PAYLOAD);
    log.disk_mut().image.erase_sector_with(PAYLOAD);
    log.span(SHARD, Index(2), 1 << 20);
    for tick in 0..10 {
        for _ in 0..50 {
            submit_and_poll(&mut log);
        }
        log.tick_repairs(&mut |_| {});
        assert!(log.is_damaged(), "after tick {tick}");
    }
}

/// The disk has written a sector too early, and has lost its batch. The third entry then survives only in the padding
/// of the batch before the hole, where a start does not look for it.
#[test]
fn loose_entry_that_no_peer_has_survives_a_restart() {
    let pool = BufferPool::new(12);
    let mut log = super::repair::open_with_peers(Image::default(), &pool).unwrap().0;
    for shard in options().shards {
        log.append_vote(shard, vote(1, 2));
    }
    append_durably(&mut log, SHARD.0, 1, b"short");
    append_durably(&mut log, SHARD.0, 1, &[7; 1464]);
    append(&mut log, 4, 1, &[7; 512]);
    append_durably(&mut log, SHARD.0, 1, PAYLOAD);
    for _ in 0..3 {
        append_durably(&mut log, SHARD.0, 1, b"short");
    }
    log.evict_durable();
    let segment = log.disk_mut().image.0.get_mut(&0).unwrap();
    let sector = segment.windows(PAYLOAD.len()).position(|bytes| bytes == PAYLOAD).unwrap() / 512 * 512;
    segment.copy_within(sector..sector + 512, sector - 1024);
    segment[sector - 512..sector + 512].fill(0);
    for _ in 0..3 {
        super::holes::scrub_and_repair(&mut log, &Image::default());
    }
    assert!(!log.entries().is_unreadable(SHARD, Index(3)));

    let log = super::repair::open_with_peers(close(log), &pool).unwrap().0;
    assert!(!log.shard(SHARD).is_unlinked() && !log.entries().is_unreadable(SHARD, Index(3)));
}

/// A start takes copies of a shard's first entries for rewritten entries, and forgets their first place.
#[test]
fn entry_that_is_read_in_its_first_place_again_survives_a_restart() {
    let pool = BufferPool::new(12);
    let mut log = super::repair::open_with_peers(Image::default(), &pool).unwrap().0;
    for shard in options().shards {
        log.append_vote(shard, vote(2, 2));
    }
    append_durably(&mut log, SHARD.0, 1, PAYLOAD);
    log.shards.logs[0].committed = Index(1);
    let mut pieces = Vec::new();
    log.entries().pieces(SHARD, Index(1), 1, &mut pieces);
    let mut staged = StagedCopies::default();
    staged.add(0, Index(1), 1, &pieces);
    let (_, patch) = log.writer.append_copies(&mut log.disk, &log.shards, &staged)[0];
    for _ in 0..3 {
        append_durably(&mut log, 4, 1, b"proof");
    }
    log.evict_durable();
    log.shards.logs[0].add_patch(patch);
    let segment = log.disk_mut().image.0.get_mut(&0).unwrap();
    segment[patch.place.offset as usize + RECORD_HEADER_BYTES..][..PAYLOAD.len()].fill(0);
    for _ in 0..3 {
        super::holes::scrub_and_repair(&mut log, &Image::default());
    }
    assert!(!log.entries().is_unreadable(SHARD, Index(1)));

    let mut disk = MemDisk::with(close(log), 512, SEGMENT_BYTES);
    assert_eq!(verify(&mut disk, &pool, &options()).unwrap().end, LogEnd::Clean);
}

#[test]
fn entries_return_when_their_sector_reads_again() {
    for (has_peers, is_at_start) in [(false, false), (true, false), (true, true)] {
        let pool = BufferPool::new(12);
        let mut log = empty(&pool);
        for shard in options().shards {
            log.append_vote(shard, vote(1, 2));
        }
        for payload in [b"short".as_slice(), PAYLOAD, b"short", b"short"] {
            append_durably(&mut log, SHARD.0, 1, payload);
        }
        log.write_last_proof().unwrap();
        poll(&mut log);
        let whole = close(log);
        let at = whole.0[&0].windows(PAYLOAD.len()).position(|bytes| bytes == PAYLOAD).unwrap() / 512 * 512;
        let mut failing = whole.clone();
        crate::io::unreadable::fill(&mut failing.0.get_mut(&0).unwrap()[at..at + 512]);
        let disk = MemDisk::with(if is_at_start { failing.clone() } else { whole.clone() }, 512, SEGMENT_BYTES);
        let mut log = Log::open_as(disk, pool.clone(), options(), has_peers, ClosingMark::default()).unwrap().0;
        if log.shard(SHARD).is_unlinked() {
            let peer = super::repair::open_with_peers(whole.clone(), &BufferPool::new(4)).unwrap().0.sketch(SHARD, 0);
            let chain = log.find_chain(SHARD, &[&peer], ChainMeans::Entries).unwrap();
            log.link(SHARD, &chain, &[&peer]);
        }
        for (image, is_damaged) in [(failing, true), (whole, false)] {
            log.disk_mut().image.0.get_mut(&0).unwrap()[at..at + 512].copy_from_slice(&image.0[&0][at..at + 512]);
            for _ in 0..2 {
                super::holes::scrub_and_repair(&mut log, &Image::default());
            }
            let found = [log.entries().is_unreadable(SHARD, Index(2)), log.is_damaged()];
            assert_eq!(found, [is_damaged; 2], "peers: {has_peers}, at the start: {is_at_start}");
        }
        assert_eq!(read_all(&mut log, SHARD.0, 1 << 20)[1].1, PAYLOAD);
    }
}
