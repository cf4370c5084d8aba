//! Decides when a state must be stored again, from the entries that a copy has read.

use super::StateMachine;
use super::parts::Part;
use crate::client::CommittedRecord;
use crate::types::Index;

/// Bytes that an entry takes in a log, besides its payload.
const HEADER_BYTES: u64 = 64;

/// Bytes of commands that never make a state due.
const TAIL_BYTES_MIN: u64 = 32 << 10;

/// A state is due when the commands after it have this fraction of its length. A new copy then reads little more than
/// the state, and each byte of a command causes at most this many bytes of states.
const STATE_PER_TAIL: u64 = 4;

/// Summary of a shard's entries from an index on.
#[derive(Debug)]
pub(super) struct History {
    /// The first entry that the summary covers.
    pub(super) from: Index,
    /// Bytes of the records after the last part of any state. A process that stores one thus keeps the others from it.
    pub(super) tail_bytes: u64,
    /// Length of the last state.
    state_bytes: u64,
    /// Indexes of the last two markers, the newest last.
    markers: [Index; 2],
    /// The last entry of another program.
    pub(super) last_foreign: Index,
}

impl History {
    pub(super) fn new(from: Index) -> History {
        History { from, tail_bytes: 0, state_bytes: 0, markers: [Index::ZERO; 2], last_foreign: Index::ZERO }
    }

    /// Adds the next record or part.
    pub(super) fn note<M: StateMachine>(&mut self, record: &CommittedRecord<'_>) {
        let index = record.id.index;
        if !record.is_state_part() {
            self.tail_bytes += HEADER_BYTES + record.payload.len() as u64;
            if !M::is_command(record.payload) {
                self.last_foreign = self.last_foreign.max(index);
            }
            return;
        }
        match Part::decode(M::kind_name(), record.payload).map(|part| part.state_bytes()) {
            Ok(Some(state_bytes)) => (self.tail_bytes, self.state_bytes) = (0, state_bytes),
            Ok(None) => (self.tail_bytes, self.markers) = (0, [self.markers[1], index]),
            Err(_) => self.last_foreign = self.last_foreign.max(index),
        }
    }

    /// Returns whether so many commands follow the last state that another one is due.
    pub(super) fn is_long(&self) -> bool {
        self.tail_bytes >= TAIL_BYTES_MIN.max(self.state_bytes / STATE_PER_TAIL)
    }

    /// Returns whether one of the last markers lies between the entry `after` and the marker `own`.
    pub(super) fn has_marker_between(&self, after: Index, own: Index) -> bool {
        self.markers.iter().any(|marker| after < *marker && *marker < own)
    }
}
