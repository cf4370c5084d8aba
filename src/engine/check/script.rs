//! The log of one run: records and ends of epochs, with the digests that the leading engine had after some of them.

use crate::engine::TableDigest;
use crate::types::{Epoch, Stamp, Timestamp};

/// An entry of the log.
#[derive(Clone, Debug)]
pub(super) struct ScriptEntry {
    pub(super) stamp: Stamp,
    /// Empty at the end of an epoch, whose last live record has the same stamp.
    pub(super) record: Vec<u8>,
    /// The digest of the tables after this entry, if engines compare it.
    pub(super) digest: Option<TableDigest>,
}

/// The stamp, the record's length, and whether a digest follows with its version and value.
type EntryHead = [u64; 6];

/// Returns the bytes in which a child gets the entries.
pub(super) fn encode(entries: &[ScriptEntry]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for ScriptEntry { stamp, record, digest } in entries {
        let [has_digest, version, value] = digest.map_or([0; 3], |it| [1, it.version.into(), it.value]);
        let head: EntryHead =
            [stamp.epoch.0.into(), stamp.timestamp.0, record.len() as u64, has_digest, version, value];
        bytes.extend_from_slice(bytemuck::bytes_of(&head));
        bytes.extend_from_slice(record);
    }
    bytes
}

pub(super) fn decode(mut bytes: &[u8]) -> Option<Vec<ScriptEntry>> {
    let mut entries = Vec::new();
    while !bytes.is_empty() {
        let [epoch, timestamp, len_bytes, has_digest, version, value]: EntryHead =
            bytemuck::pod_read_unaligned(bytes.split_off(..size_of::<EntryHead>())?);
        entries.push(ScriptEntry {
            stamp: Stamp::new(Epoch(epoch as u32), Timestamp(timestamp)),
            record: bytes.split_off(..len_bytes as usize)?.to_vec(),
            digest: (has_digest == 1).then(|| TableDigest::new(version as u32, value)),
        });
    }
    Some(entries)
}
