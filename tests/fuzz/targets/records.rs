//! Records and batches with valid checksums. `src/log` describes their fields.

use plimsoll::limits::RECORD_HEADER_BYTES;
use plimsoll::log::record::{self, RecordHeader, RecordKind};
use plimsoll::types::{crc32c, crc32c_append};

use super::{set_word, word};

const BATCH_HEADER_BYTES: usize = 64;
const BLOCK_BYTES: usize = 512;

/// Returns the first entry of shard 0, as a record.
pub(super) fn first_entry() -> Vec<u8> {
    let payload = b"a record";
    let header = RecordHeader {
        payload_crc: record::payload_crc(payload),
        len_bytes: payload.len() as u32,
        term: 1,
        index: 1,
        kind: RecordKind::Data as u8,
        ..RecordHeader::default()
    };
    let mut bytes = vec![0; record::span_bytes(payload.len())];
    record::encode(header, payload, &mut bytes);
    bytes
}

/// Corrects the checksums of consecutive records. Returns the digest that their batch states.
pub(super) fn repair_records(mut bytes: &mut [u8]) -> u32 {
    let mut digest = 0;
    while bytes.len() >= RECORD_HEADER_BYTES {
        let len_bytes = word(bytes, 8) as usize;
        let (record, rest) = bytes.split_at_mut(record::span_bytes(len_bytes).min(bytes.len()));
        if let Some(payload) = record[RECORD_HEADER_BYTES..].get(..len_bytes) {
            set_word(record, 4, crc32c(payload));
        }
        set_word(record, 0, crc32c(&record[4..RECORD_HEADER_BYTES]));
        digest = crc32c_append(digest, &record[..4]);
        bytes = rest;
    }
    digest
}

/// Corrects the checksums of all batches in a segment, and the chain that links them.
pub(super) fn repair_log(segment: &mut [u8]) {
    let mut previous = None;
    for at in (0..segment.len()).step_by(BLOCK_BYTES) {
        let Some((header, rest)) = segment[at..].split_at_mut_checked(BATCH_HEADER_BYTES) else { break };
        if header[4..8] != *b"PLMB" {
            continue;
        }
        let len_bytes = (word(header, 48) as usize).min(rest.len());
        set_word(header, 44, repair_records(&mut rest[..len_bytes]));
        if let Some(previous) = previous {
            set_word(header, 40, previous);
        }
        set_word(header, 0, crc32c(&header[4..]));
        previous = Some(word(header, 0));
    }
}
