//! The states that copies of a machine are writing to a shard, as far as the headers of their parts tell.

/// The progress of the states since a shard's last release.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::log) struct BegunStates {
    /// Length of the parts since the last marker, at most. They belong to a state that is not in force yet.
    pub(in crate::log) written_bytes: u64,
    /// Length that the most advanced state still lacks.
    pub(in crate::log) missing_bytes: u64,
    /// Length of the longest of the states that were last written at once.
    longest_bytes: u64,
    /// Whether a marker follows the last complete state.
    is_open: bool,
}

impl BegunStates {
    pub(in crate::log) fn note_marker(&mut self) {
        if !self.is_open {
            self.longest_bytes = 0;
        }
        (self.written_bytes, self.is_open) = (0, true);
    }

    /// Notes a part with `len_bytes` of its state, before which that state lacked `remaining_bytes`.
    pub(in crate::log) fn note_part(&mut self, len_bytes: u64, remaining_bytes: u64) {
        self.written_bytes += len_bytes;
        self.longest_bytes = self.longest_bytes.max(remaining_bytes);
        if self.is_ahead(remaining_bytes) {
            self.missing_bytes = remaining_bytes.saturating_sub(len_bytes);
            self.is_open = self.missing_bytes > 0;
        }
    }

    /// Forgets all parts, after a release or a truncation.
    pub(in crate::log) fn forget(&mut self) {
        *self = BegunStates { longest_bytes: self.longest_bytes, ..BegunStates::default() };
    }

    /// Returns the room that a state must leave free if its copy waits for no other. Unless it is ahead, that is the
    /// room to finish the most advanced state, and for a later state that frees the parts of all others.
    pub(in crate::log) fn kept_from_rival(&self, remaining_bytes: u64) -> u64 {
        if self.is_ahead(remaining_bytes) { 0 } else { self.missing_bytes.saturating_add(self.longest_bytes) }
    }

    fn is_ahead(&self, remaining_bytes: u64) -> bool {
        self.is_open && (self.missing_bytes == 0 || remaining_bytes <= self.missing_bytes)
    }
}
