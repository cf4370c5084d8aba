//! Bundles. An input has the epoch (`u32`), the number of declared streams (`u32`), the last timestamp and the `serial`
//! of an entry, and then its payload.

use super::TargetParts;
use crate::limits::CLAIM_TIMESTAMP;
use crate::log::bundle::{Bundle, BundleHead, BundleShape, BundledTransaction, packed_bytes, transaction_header};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The target for bundles.
pub const BUNDLE: TargetParts = TargetParts { samples, repair: |_| {}, attempt };

fn append_packed(stream: ShardId, bytes: &[u8], payload: &mut Vec<u8>) {
    let end = payload.len() + packed_bytes(bytes.len());
    payload.extend(transaction_header(stream, bytes.len()));
    payload.extend(bytes);
    payload.resize(end, 0);
}

fn samples() -> Vec<Vec<u8>> {
    let mut packed = Vec::new();
    for (stream, bytes) in [(0, &b"a"[..]), (7, b"12345678"), (3, &[0xab; 70])] {
        append_packed(ShardId(stream), bytes, &mut packed);
    }
    let sample =
        |serial: u64, payload: &[u8]| [&[8 << 32 | 3, 9, serial].map(u64::to_le_bytes).concat()[..], payload].concat();
    vec![sample(3 << 32, &packed), sample(1 << 32, &packed[..16]), sample(5, b"a transaction that travels alone")]
}

fn attempt(input: &[u8]) -> bool {
    let Some((fields, payload)) = input.split_first_chunk::<24>() else { return false };
    let [first, timestamp, serial]: [u64; 3] = bytemuck::pod_read_unaligned(fields);
    let streams = (first >> 32) as u32;
    let last = Stamp::new(Epoch(first as u32), Timestamp(timestamp));
    let Ok(head) = BundleHead::decode(last, serial) else { return false };
    assert_eq!(head.serial(), serial);
    assert!(head.first().timestamp.0 > CLAIM_TIMESTAMP);
    let Ok(bundle) = Bundle::check(head, payload, streams) else { return false };
    let mut encoded = Vec::new();
    let mut next = head.first();
    for BundledTransaction { stream, stamp, bytes } in bundle.transactions() {
        assert!(stream.0 < streams && stamp == next && !bytes.is_empty());
        next.timestamp.0 += 1;
        match head.shape {
            BundleShape::Packed(_) => append_packed(stream, bytes, &mut encoded),
            BundleShape::Alone(_) => encoded.extend(bytes),
        }
    }
    assert_eq!((next.timestamp.0 - 1, &encoded[..]), (timestamp, payload));
    true
}
