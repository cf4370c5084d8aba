//! The states that copies of a machine are writing to a shard, as far as the headers of their parts tell.

/// The progress of the states since a shard's last release.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::log) struct BegunStates {
    /// Length of the parts since the last marker, at most. They belong to a state that is not in force yet.
    pub(in crate::log) written_bytes: u64,
    /// Length that the most advanced state still lacks.
    pub(in crate::log) missing_bytes: u64,
    /// Whether a marker follows the last complete state.
    is_open: bool,
}

impl BegunStates {
    pub(in crate::log) fn note_marker(&mut self) {
        self.written_bytes = 0;
        self.is_open = true;
    }

    /// Notes a part with `len_bytes` of its state, before which that state lacked `remaining_bytes`.
    pub(in crate::log) fn note_part(&mut self, len_bytes: u64, remaining_bytes: u64) {
        self.written_bytes += len_bytes;
        if self.is_ahead(remaining_bytes) {
            self.missing_bytes = remaining_bytes.saturating_sub(len_bytes);
            self.is_open = self.missing_bytes > 0;
        }
    }

    /// Forgets all parts, after a release or a truncation.
    pub(in crate::log) fn forget(&mut self) {
        *self = BegunStates::default();
    }

    fn is_ahead(&self, remaining_bytes: u64) -> bool {
        self.is_open && (self.missing_bytes == 0 || remaining_bytes <= self.missing_bytes)
    }
}
