//! Summary of the entries that a copy has read: the states among them, and the records after those.

use std::collections::BTreeMap;

use super::access::ShardEntry;
use super::parts::Part;
use super::{StateMachine, saved};
use crate::types::{Index, crc32c_append};

/// Bytes that an entry takes in a log, besides its payload.
pub(super) const HEADER_BYTES: u64 = 64;

/// Bytes of commands that never make a state due.
pub(super) const TAIL_BYTES_MIN: u64 = 32 << 10;

/// A state is due when the commands after it have this fraction of its length. A new copy then reads little more than
/// the state, and each byte of a command causes at most this many bytes of states.
const STATE_PER_TAIL: u64 = 4;

/// The parts of one state that the shard has so far.
#[derive(Clone, Debug, Default)]
pub(super) struct StateProgress {
    pub(super) marker: Index,
    /// Length of the whole state, and of its parts so far. Both are 0 after the marker.
    pub(super) len_bytes: u64,
    pub(super) stored_bytes: u64,
    /// The state's first bytes, up to [`saved::HEADER_BYTES`].
    pub(super) beginning: Vec<u8>,
    crc: u32,
    /// [`History::record_bytes`] at the marker.
    record_bytes: u64,
}

impl StateProgress {
    /// Adds a part, if it is the next one. Returns whether the state is now complete, with the right checksum.
    fn push(&mut self, part: &Part<'_>) -> bool {
        if part.offset() != self.stored_bytes {
            return false;
        }
        let unchecked_bytes = saved::CRC_BYTES.saturating_sub(self.beginning.len());
        self.crc = crc32c_append(self.crc, part.bytes.get(unchecked_bytes..).unwrap_or_default());
        self.beginning.extend(part.bytes.iter().take(saved::HEADER_BYTES - self.beginning.len()));
        self.len_bytes = part.state_bytes();
        self.stored_bytes += part.bytes.len() as u64;
        self.stored_bytes == self.len_bytes && saved::peek(&self.beginning).is_some_and(|(crc, _)| crc == self.crc)
    }
}

/// Summary of a shard's entries from an index on.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The first entry that the summary covers.
    pub(super) from: Index,
    pub(super) last_record: Index,
    pub(super) last_part: Index,
    /// Whether a copy of this machine may have sent any entry, as a command or as a part of a state.
    pub(super) has_input: bool,
    /// The last record that no copy of a machine has sent, although this machine may take it for a command.
    pub(super) last_stamped: Index,
    /// The last record of another program.
    pub(super) last_foreign: Index,
    /// The last part that this machine cannot read, and the reason.
    pub(super) last_foreign_part: (Index, &'static str),
    /// Length of all records.
    pub(super) record_bytes: u64,
    /// The newest complete state.
    complete: Option<StateProgress>,
    /// The later states, by their markers.
    begun: BTreeMap<Index, StateProgress>,
}

impl History {
    pub(super) fn new(from: Index) -> History {
        History { from, ..History::default() }
    }

    /// Adds the next record or part. Ignores an entry that it has seen.
    pub(super) fn note<M: StateMachine>(&mut self, entry: &ShardEntry<'_>) {
        let index = entry.index;
        if index <= self.last_record.max(self.last_part) {
            return;
        }
        if !entry.is_state_part {
            self.last_record = index;
            self.record_bytes += HEADER_BYTES + entry.payload.len() as u64;
            if !M::is_command(entry.payload) {
                self.last_foreign = index;
            } else if entry.is_stamped {
                self.last_stamped = index;
            } else {
                self.has_input = true;
            }
            return;
        }
        self.last_part = index;
        match Part::decode(M::kind_name(), entry.payload) {
            Ok(part) => self.note_part(index, &part),
            Err(why) => self.last_foreign_part = (index, why),
        }
    }

    /// Adds a lost entry. It may have been a command.
    pub(super) fn note_lost(&mut self, index: Index) {
        self.last_record = self.last_record.max(index);
    }

    fn note_part(&mut self, index: Index, part: &Part<'_>) {
        self.has_input = true;
        let Some(marker) = part.marker() else {
            let state = StateProgress { marker: index, record_bytes: self.record_bytes, ..StateProgress::default() };
            self.begun.insert(index, state);
            return;
        };
        if self.begun.get_mut(&marker).is_some_and(|state| state.push(part)) {
            self.complete = self.begun.remove(&marker);
            self.begun.retain(|later, _| *later > marker);
        }
    }

    /// Returns the newest complete state, unless it is released.
    pub(super) fn complete(&self, released: Index) -> Option<&StateProgress> {
        self.complete.as_ref().filter(|state| state.marker > released)
    }

    /// Returns the incomplete states after the newest complete state, newest first, unless they are released.
    pub(super) fn begun(&self, released: Index) -> impl Iterator<Item = &StateProgress> {
        self.begun.range(released.next()..).rev().map(|(_, state)| state)
    }

    /// Returns whether so many commands follow this state that another state is due.
    pub(super) fn is_long_after(&self, state: &StateProgress) -> bool {
        self.record_bytes - state.record_bytes >= TAIL_BYTES_MIN.max(state.len_bytes / STATE_PER_TAIL)
    }
}
