//! Compressed batches: they are checked, stored as they came, and searched record by record.

use std::io::Write as _;

use bytes::Bytes;
use lz4_flex::frame::{BlockMode, FrameEncoder, FrameInfo};

use crate::harness::*;

/// Compresses the records of a batch with gzip, and lets `change` alter the result. Its highest timestamp is -1.
fn compressed(batch: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> Bytes {
    let mut encoder = flate2::write::GzEncoder::new(batch[..61].to_vec(), flate2::Compression::fast());
    encoder.write_all(&batch[61..]).unwrap();
    let mut bytes = encoder.finish().unwrap();
    bytes[22] = 1;
    bytes[35..43].fill(0xff);
    change(&mut bytes);
    let (len_bytes, checksum) = (bytes.len() as u32 - 12, crc32c::crc32c(&bytes[21..]));
    bytes[8..12].copy_from_slice(&len_bytes.to_be_bytes());
    bytes[17..21].copy_from_slice(&checksum.to_be_bytes());
    bytes.into()
}

#[test]
fn faulty_batches_are_refused() {
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "orders");
    let cut_off = compressed(&batch(0..3, 8), |bytes| bytes.truncate(bytes.len() - 14));
    let counted_as_one = compressed(&batch(0..3, 8), |bytes| (bytes[26], bytes[60]) = (0, 1));
    let empty_member = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()).finish().unwrap();
    let two_members = compressed(&batch(0..3, 8), |bytes| drop(bytes.splice(61..61, empty_member)));
    assert_eq!(client.produce("orders", two_members), Err(ResponseError::InvalidRecord));
    assert_eq!(client.produce("orders", cut_off), Err(ResponseError::InvalidRecord));
    assert_eq!(client.produce("orders", counted_as_one), Err(ResponseError::InvalidRecord));
    assert_eq!(
        client.produce("orders", compressed(&batch(0..1, 17 << 20), |_| {})),
        Err(ResponseError::MessageTooLarge)
    );
    assert_eq!(client.offset("orders", LATEST), Ok(0));
}

#[test]
fn lz4_is_accepted_only_with_independent_blocks() {
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "orders");
    let plain = batch(0..1, 8);
    for (mode, expected) in [(BlockMode::Linked, Err(ResponseError::InvalidRecord)), (BlockMode::Independent, Ok(0))] {
        let to_lz4 = |bytes: &mut Vec<u8>| {
            let mut encoder = FrameEncoder::with_frame_info(FrameInfo::new().block_mode(mode), bytes[..61].to_vec());
            encoder.write_all(&plain[61..]).unwrap();
            *bytes = encoder.finish().unwrap();
            bytes[22] = 3;
        };
        assert_eq!(client.produce("orders", compressed(&plain, to_lz4)), expected);
    }
}

#[test]
fn search_by_time_finds_the_exact_record() {
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "orders");
    let batches = [0, 10, 20].map(|first| compressed(&batch(first..first + 10, 8), |_| {}));
    for batch in &batches {
        client.produce("orders", batch.clone()).unwrap();
    }
    assert!(client.fetch("orders", 0).unwrap() == batches.concat());
    for (timestamp, offset) in [(0, 0), (50, 5), (91, 10), (145, 15), (290, 29), (291, -1), (HIGHEST_TIMESTAMP, 29)] {
        assert_eq!(client.offset("orders", timestamp), Ok(offset), "{timestamp}");
    }
}
