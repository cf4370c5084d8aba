//! Damage in full segments, which nobody reads when a log is opened.

use super::*;
use crate::io::SegmentId;
use crate::log::decay::{Decay, find_decay};

fn find(image: &Image, pool: &BufferPool, from: u64) -> Option<Decay> {
    let mut disk = MemDisk::with(image.clone(), 512, SEGMENT_BYTES);
    find_decay(&mut disk, pool, &options(), SegmentId(from), &mut |_| true).unwrap()
}

#[test]
fn damage_is_found_in_every_full_segment() {
    let pool = BufferPool::new(4);
    let image = image_of(900, &pool);
    let last = image.0.iter().rfind(|(_, segment)| segment[..512] != [0; 512]).map(|(number, _)| *number).unwrap();
    assert!(last >= 6, "{last} full segments");
    assert_eq!(find(&image, &pool, 0), None);
    for segment in 0..=last {
        let is_batch = |at: &usize| image.0[&segment][at + 4..at + 8] == *b"PLMB";
        let later = (SEGMENT_BYTES as usize / 4..).step_by(512).take(90).find(is_batch).unwrap_or(0);
        // In the header of a batch, and in that of its record.
        for at in [0, 100, later, later + 100] {
            let mut image = image.clone();
            image.0.get_mut(&segment).unwrap()[at] ^= 1;
            let found = find(&image, &pool, 0).map(|decay| (decay.segment.0, decay.offset as usize <= at));
            // The end of the last one may be an incomplete write. The next opening decides.
            assert_eq!(found, (segment < last).then_some((segment, true)), "byte {at} of segment {segment}");
            assert_eq!(find(&image, &pool, segment + 1), None);
        }
    }
}

#[test]
fn damaged_segment_is_overwritten_before_the_log_is_full() {
    let pool = BufferPool::new(4);
    let mut log = open(image_of(900, &pool), &pool).unwrap().0;
    log.writer_mut().overwrite_damaged(SegmentId(1));
    let run = |log: &mut Log<MemDisk>| {
        for _ in 0..20 {
            poll(log);
            log.submit();
        }
    };
    run(&mut log);
    assert!(log.is_damaged() && log.first(ShardId(1)) == Index(1), "its entries are needed");
    log.set_released(ShardId(1), Index(800));
    run(&mut log);
    assert!(!log.is_damaged());
    let numbers: Vec<u64> = log.disk().image.0.keys().copied().collect();
    assert_eq!(numbers[0], 2, "{numbers:?}");
    assert!(log.first(ShardId(1)) > Index(1) && read_all(&mut log, 1, 1 << 20).len() > 500);
}
