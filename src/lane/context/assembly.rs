//! The parts of a large record, while its client sends them.

use alloc::boxed::Box;
use alloc::vec::Vec;

use crate::log::NewEntry;
use crate::types::Acks;

/// A record whose parts a client is sending.
pub(crate) enum RecordAssembly {
    Receiving(Box<RecordParts>),
    /// The record was rejected. Its other parts are skipped.
    Rejected {
        request: u64,
    },
}

pub(crate) struct RecordParts {
    pub(crate) request: u64,
    pub(crate) acks: Acks,
    /// The fields that all parts share. `id`, `flags` and `payload_crc` are each part's own.
    pub(crate) entry: NewEntry,
    /// The length and the checksum of each part.
    pub(crate) layout: Vec<(usize, u32)>,
    pub(crate) bytes: Vec<u8>,
    pub(crate) remaining_bytes: usize,
}

impl RecordParts {
    pub(crate) fn request(&self) -> u64 {
        self.request
    }

    pub(crate) fn len_bytes(&self) -> usize {
        self.bytes.len()
    }
}
