//! The parts in which a state is stored in its shard.
//! ```text
//!  0  version    u32   1
//!  4  machine    u32   CRC32C of `StateMachine::kind_name`
//!  8  marker     u64   index of the state's marker; 0 in the marker itself
//! 16  offset     u64   of this part's bytes in the state
//! 24  len_bytes  u64   of the whole state; 0 in the marker
//! 32  bytes of the state, which has the format of a file of cluster 0: see `saved.rs`
//! ```
//! A state begins with its *marker*, a part without bytes. The state includes at least all commands before the marker.
//! Commands, repeated parts and parts of other states may lie between its parts.

use core::ops::Range;
use std::collections::BTreeMap;

use bytemuck::{Pod, Zeroable};

use crate::log::record::STATE_MARKER_BYTES;
use crate::types::{Index, crc32c};

const VERSION: u32 = 1;

#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
struct PartHeader {
    version: u32,
    machine: u32,
    marker: u64,
    offset: u64,
    len_bytes: u64,
}

const _: () = assert!(size_of::<PartHeader>() == STATE_MARKER_BYTES, "nodes know a marker by its length");

/// Decoded part.
#[derive(Clone, Copy, Debug)]
pub(super) struct Part<'a> {
    header: PartHeader,
    pub(super) bytes: &'a [u8],
}

impl<'a> Part<'a> {
    /// Decodes a part of the machine `name`. The error completes a sentence about the state.
    pub(super) fn decode(name: &str, payload: &'a [u8]) -> Result<Part<'a>, &'static str> {
        let (header, bytes) = payload.split_at_checked(size_of::<PartHeader>()).ok_or("it is no state")?;
        let header: PartHeader = bytemuck::pod_read_unaligned(header);
        if header.version != VERSION {
            return Err("a later release has stored it; upgrade this program");
        }
        if header.machine != crc32c(name.as_bytes()) {
            return Err("it belongs to another kind of state machine; give each machine a shard of its own");
        }
        Ok(Part { header, bytes })
    }

    /// Returns the index of the state's marker. `None` in the marker itself.
    pub(super) fn marker(&self) -> Option<Index> {
        (self.header.marker != 0).then_some(Index(self.header.marker))
    }

    /// Returns the offset of this part's bytes in the state.
    pub(super) fn offset(&self) -> u64 {
        self.header.offset
    }

    /// Returns the length of the whole state.
    pub(super) fn state_bytes(&self) -> u64 {
        self.header.len_bytes
    }
}

/// Encodes the marker of a new state.
pub(super) fn marker(name: &str) -> Vec<u8> {
    encode(name, Index::ZERO, 0, 0, &[])
}

/// Encodes the part that holds this range of a state.
pub(super) fn part(name: &str, marker: Index, state: &[u8], range: Range<usize>) -> Vec<u8> {
    encode(name, marker, range.start, state.len(), &state[range])
}

fn encode(name: &str, marker: Index, offset: usize, len_bytes: usize, bytes: &[u8]) -> Vec<u8> {
    let machine = crc32c(name.as_bytes());
    let header =
        PartHeader { version: VERSION, machine, marker: marker.0, offset: offset as u64, len_bytes: len_bytes as u64 };
    [bytemuck::bytes_of(&header), bytes].concat()
}

/// Assembles the states whose marker is at or after an index.
#[derive(Debug)]
pub(super) struct StateAssembler {
    from: Index,
    /// The beginning of each incomplete state, by the index of its marker.
    incomplete: BTreeMap<u64, Vec<u8>>,
}

impl StateAssembler {
    pub(super) fn new(from: Index) -> StateAssembler {
        StateAssembler { from: from.max(Index(1)), incomplete: BTreeMap::new() }
    }

    /// Adds the shard's next part. Returns the state that it completes.
    pub(super) fn push(&mut self, part: &Part<'_>) -> Option<Vec<u8>> {
        let PartHeader { marker, offset, len_bytes, .. } = part.header;
        if marker < self.from.0 {
            return None;
        }
        let state = self.incomplete.entry(marker).or_default();
        if offset != state.len() as u64 {
            return None;
        }
        state.extend_from_slice(part.bytes);
        if (state.len() as u64) < len_bytes { None } else { self.incomplete.remove(&marker) }
    }
}
