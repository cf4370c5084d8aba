//! The entries of writers, and their state in a base.
//!
//! The *state* of a shard with a writer is a [`Stamp`]: the generation of the newest writer, and the number of the last
//! record. Every data entry implies the state after it, so a log stores nothing else until it drops entries.

use bytemuck::{Pod, Zeroable};

use super::record::{FLAG_MORE, RecordHeader, RecordKind};
use crate::types::{Epoch, Stamp, Timestamp};

/// The session of a writer's entries. `epoch` is the writer's generation, and `timestamp` the record's number. A
/// generation begins with an empty entry that has [`FLAG_MORE`] and the next number. Readers of every release pass over
/// that entry.
pub(crate) const WRITER_SESSION: u64 = u64::from_le_bytes(*b"\0PLWRITE");

const MAGIC: u32 = u32::from_le_bytes(*b"PLWR");

/// The state in the base of a shard with a writer.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct WriterBase {
    /// The last dropped entries that are no records, as in the base of any other shard. Zeros if there are none.
    run: [u8; 16],
    number: u64,
    generation: u32,
    magic: u32,
}

/// Length of the state in the base of a shard with a writer.
pub(crate) const WRITER_BASE_BYTES: usize = size_of::<WriterBase>();

/// The kind of records that a shard has at some entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WriterState {
    /// No writer has opened the shard.
    #[default]
    Plain,
    /// The generation of the newest writer, and the number of the last complete record.
    Numbered(Stamp),
}

impl WriterState {
    /// Returns the state after a data entry with these fields.
    #[inline]
    pub(crate) fn after(session: u64, flags: u8, Stamp { epoch, timestamp }: Stamp) -> WriterState {
        if session != WRITER_SESSION {
            return WriterState::Plain;
        }
        let is_incomplete = flags & FLAG_MORE != 0;
        WriterState::Numbered(Stamp::new(epoch, Timestamp(timestamp.0.saturating_sub(is_incomplete.into()))))
    }

    /// Returns the state after an entry, unless the entry leaves it unchanged.
    pub(crate) fn of_entry(header: &RecordHeader) -> Option<WriterState> {
        let is_data = header.kind() == Some(RecordKind::Data) && header.lost_through().is_none();
        let stamp = Stamp::new(Epoch(header.epoch), Timestamp(header.timestamp));
        is_data.then(|| WriterState::after(header.session, header.flags, stamp))
    }

    /// Returns the state that a base names. It holds only while no data entry follows the base, because it may include
    /// later entries.
    pub(crate) fn of_base(state: &[u8]) -> WriterState {
        match bytemuck::try_pod_read_unaligned(state) {
            Ok(WriterBase { number, generation, magic: MAGIC, .. }) => {
                WriterState::Numbered(Stamp::new(Epoch(generation), Timestamp(number)))
            }
            _ => WriterState::Plain,
        }
    }

    /// Appends the state for a base. A shard without a writer needs none.
    pub(crate) fn encode(self, into: &mut alloc::vec::Vec<u8>) {
        if let WriterState::Numbered(Stamp { epoch, timestamp }) = self {
            let base = WriterBase { run: [0; 16], number: timestamp.0, generation: epoch.0, magic: MAGIC };
            into.extend_from_slice(bytemuck::bytes_of(&base));
        }
    }
}
