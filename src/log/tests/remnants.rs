//! The remnants of a torn write, which stay after the end of a log and may hold any bytes.

use super::*;
use crate::log::format::batch::{BatchHeader, HEADER_BYTES};

/// Length of the headers of a batch and of its first record.
const HEADERS_BYTES: usize = 2 * HEADER_BYTES;

/// Returns an image of one entry, followed by a torn write. Its payload has these blocks from the third block on.
fn image_with_torn_write(blocks: &[u8], pool: &BufferPool) -> Image {
    let mut log = open(image_of(1, pool), pool).unwrap().0;
    let payload = [&[1; 512 - HEADERS_BYTES], blocks, b"lost"].concat();
    append_durably(&mut log, 1, 1, &payload);
    let mut image = close(log);
    image.flip_last(b"lost");
    image
}

fn change_header(block: &mut [u8], change: impl FnOnce(&mut BatchHeader)) {
    let mut header = BatchHeader::read(block);
    change(&mut header);
    block[..HEADER_BYTES].copy_from_slice(bytemuck::bytes_of(&header.seal()));
}

#[test]
fn headers_in_a_torn_payload_never_keep_a_log_from_opening() {
    let pool = BufferPool::new(4);
    let changes: [fn(&mut BatchHeader); 5] = [
        |header| header.owner += 1,
        |header| header.node += 1,
        |header| header.version = 0,
        |header| header.version = 200,
        // The header names its place in the payload, and claims that later batches were durable.
        |header| (header.offset, header.sequence, header.durable) = (header.offset + 1024, 100, 99),
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut blocks = image_of(8, &pool).0[&0][..4096].to_vec();
        for block in blocks.chunks_mut(512) {
            change_header(block, change);
        }
        let mut image = image_with_torn_write(&blocks, &pool);
        for last in 1..12 {
            let (mut log, _) = open(image, &pool).unwrap_or_else(|error| panic!("case {case}, entry {last}: {error}"));
            assert_eq!(log.last(ShardId(1)), id(1, last), "case {case}");
            append_durably(&mut log, 1, 1, b"after the power cut");
            image = close(log);
        }
    }
}

#[test]
fn batch_of_a_later_version_is_refused_wherever_the_chain_continues() {
    let pool = BufferPool::new(4);
    let whole = image_of(150, &pool);
    for (segment, offset) in [(0, 512), (1, 0)] {
        let mut image = whole.clone();
        change_header(&mut image.0.get_mut(&segment).unwrap()[offset..], |header| header.version = 200);
        assert!(matches!(open(image, &pool), Err(OpenError::Version { found: 200 })), "segment {segment}");
    }
}

/// The proof of a stop begins at a multiple of 4 KiB, so the header of a torn batch can stay before it.
#[test]
fn torn_batch_hides_no_proof_that_was_written_over_it() {
    let pool = BufferPool::new(4);
    let mut log = open(image_with_torn_write(&[2; 20_000], &pool), &pool).unwrap().0;
    log.write_last_proof().unwrap();
    poll(&mut log);
    append_durably(&mut log, 1, 1, b"acknowledged");
    let mut image = close(log);
    image.0.get_mut(&0).unwrap()[4096 + HEADER_BYTES + 32] ^= 1;

    assert!(matches!(open(image.clone(), &pool), Err(OpenError::Corrupt { .. })));
    let disk = MemDisk::with(image, 512, SEGMENT_BYTES);
    let mut log = Log::open_as(disk, pool.clone(), options(), true, ClosingMark::default()).unwrap().0;
    assert_eq!(log.last(ShardId(1)), id(1, 2));
    assert_eq!(read_all(&mut log, 1, 1 << 20)[1], (1, b"acknowledged".to_vec()));
}

#[test]
fn reads_pass_over_a_torn_batch_whose_replacement_begins_later() {
    let pool = BufferPool::new(4);
    let mut image = image_of(3, &pool);
    image.flip_last(b"payload number 3");
    let mut log = open(image, &pool).unwrap().0;
    log.write_last_proof().unwrap();
    poll(&mut log);
    append_durably(&mut log, 1, 1, b"after the stop");
    log.evict_durable();
    let entries = read_all(&mut log, 1, 1 << 20);
    assert_eq!((entries.len(), &entries[2].1[..]), (3, &b"after the stop"[..]));
    assert!(!log.is_damaged());
}

/// Regression: the start took the torn batch for whole, found no room for the lost batches after it, and failed.
#[test]
fn torn_batch_that_returns_before_a_hole_does_not_keep_the_log_from_opening() {
    let pool = BufferPool::new(4);
    let torn = image_with_torn_write(&[], &pool);
    let mut log = open(torn.clone(), &pool).unwrap().0;
    let at = log.writer.head().next.offset as usize;
    for _ in 0..6 {
        append_durably(&mut log, 1, 1, b"short");
    }
    let mut image = close(log);
    let bytes = image.0.get_mut(&0).unwrap();
    bytes[at..at + 1536].copy_from_slice(&torn.0[&0][at..at + 1536]);
    let log = super::repair::open_with_peers(image, &pool).unwrap().0;
    assert_eq!(log.sketch(ShardId(1), u32::MAX).last, id(1, 7));
}

/// A lost write brings back the first block of a torn batch, whose last bytes lay in the place of a later header.
#[test]
fn repair_sees_a_later_batch_under_the_last_bytes_of_a_torn_batch() {
    use crate::log::format::batch::{BatchHeader, HEADER_BYTES};

    let pool = BufferPool::new(4);
    let mut log = empty(&pool);
    append_durably(&mut log, 1, 1, b"first");
    let mut log = open(close(log), &pool).unwrap().0;
    append_durably(&mut log, 1, 1, b"of a later process");
    let identity = log.writer.head().identity;
    let bytes = &close(log).0[&0];
    let first = BatchHeader::sealed(bytes).unwrap();
    for overlap_bytes in (0..=512).step_by(8) {
        let torn = BatchHeader { len_bytes: 512 + overlap_bytes - HEADER_BYTES as u32, ..first };
        let is_overwritten = crate::log::repair::mend::is_overwritten(&torn, bytes, &identity);
        assert_eq!(is_overwritten, overlap_bytes > 0, "{overlap_bytes} bytes");
    }
}
