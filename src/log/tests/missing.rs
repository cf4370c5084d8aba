//! Logs that have lost a segment.

use alloc::format;
use alloc::string::ToString;

use super::super::verify::{LogEnd, verify};
use super::*;

/// Returns a log with `segments` full segments, and one more that was created ahead.
fn filled(pool: &BufferPool, segments: usize) -> Image {
    let mut log = empty(pool);
    while log.disk().image.0.len() <= segments {
        append(&mut log, 1, 1, &[7; 5000]);
        submit_and_poll(&mut log);
    }
    log.disk().image.clone()
}

#[test]
fn a_log_without_one_of_its_segments_does_not_open_and_names_it() {
    let pool = BufferPool::new(4);
    let whole = filled(&pool, 4);
    assert!(open(whole.clone(), &pool).is_ok());
    let last = whole.0.len() as u64 - 1;
    for missing in 0..last {
        let mut image = whole.clone();
        image.0.remove(&missing);
        let mut disk = MemDisk::with(image.clone(), 512, SEGMENT_BYTES);
        let report = verify(&mut disk, &pool, &options()).unwrap();
        let LogEnd::Missing(gap) = &report.end else { panic!("without segment {missing}: {report:?}") };
        assert_eq!((gap.segment.0, gap.next.0), (missing, missing + 1));

        let error = open(image, &pool).map(|_| ()).unwrap_err();
        let named = format!("segment {missing} of the log is missing");
        assert!(matches!(&error, OpenError::Missing(found) if found == gap), "{error}");
        assert!(error.to_string().contains(&named), "{error}");
        assert!(error.to_string().ends_with("had already replaced, move that file away again"), "{error}");
    }
}

#[test]
fn a_log_says_at_opening_that_it_cut_off_a_write() {
    let pool = BufferPool::new(4);
    let mut log = empty(&pool);
    for _ in 0..3 {
        append(&mut log, 1, 1, &[7; 5000]);
        submit_and_poll(&mut log);
    }
    let (mut image, end) = (log.disk().image.clone(), log.space().usage().used_bytes as usize);
    drop(log);
    assert_eq!(open(image.clone(), &pool).unwrap().0.torn_write(), None);
    // Damages the last record's payload: less than a block of padding follows it.
    image.0.get_mut(&0).unwrap()[end - 1000] ^= 1;
    let (log, shards) = open(image, &pool).unwrap();
    assert_eq!(shards[0].last.get().index, Index(2));
    assert!(log.torn_write().unwrap().starts_with("segment 0 at byte "), "{:?}", log.torn_write());
}

#[test]
fn a_log_without_its_newest_segments_is_not_whole() {
    let pool = BufferPool::new(4);
    let whole = filled(&pool, 4);
    for kept in 1..=3 {
        let mut image = whole.clone();
        image.0.retain(|segment, _| *segment < kept);
        let report = verify(&mut MemDisk::with(image.clone(), 512, SEGMENT_BYTES), &pool, &options()).unwrap();
        assert!(matches!(&report.end, LogEnd::Missing(gap) if gap.segment.0 == kept), "{kept}: {report:?}");
        assert!(matches!(open(image, &pool), Err(OpenError::Missing(_))), "{kept}");
    }
}
