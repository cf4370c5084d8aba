//! `[memory]`: the buffers of a lane.

use serde::{Deserialize, Serialize};

use super::{ConfigError, check_range, invalid};
use crate::limits::CHUNK_BYTES;

const CHUNK_MIB: u64 = (CHUNK_BYTES >> 20) as u64;

/// Memory that each lane reserves at start, for records, disk writes and reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MemoryConfig {
    /// The buffers of each lane in MiB, a multiple of 4.
    pub buffer_mib: u64,
    /// The same in buffers of 4 MiB, as this key was called before 0.1.0.
    pub chunks: Option<u64>,
}

impl Default for MemoryConfig {
    fn default() -> MemoryConfig {
        MemoryConfig { buffer_mib: 64, chunks: None }
    }
}

impl MemoryConfig {
    /// Returns the size of one lane's buffers in bytes.
    pub fn bytes(&self) -> usize {
        self.buffers() * CHUNK_BYTES
    }

    /// Returns the number of one lane's buffers of [`CHUNK_BYTES`].
    pub fn buffers(&self) -> usize {
        (self.buffer_mib / CHUNK_MIB) as usize
    }

    /// Applies the old key. Returns a warning if the configuration has it.
    pub(super) fn migrate(&mut self) -> Option<String> {
        let chunks = self.chunks.take()?;
        self.buffer_mib = chunks.saturating_mul(CHUNK_MIB);
        Some(format!("memory.chunks = {chunks} is outdated; write memory.buffer_mib = {}", self.buffer_mib))
    }

    pub(super) fn check(&self) -> Result<(), ConfigError> {
        check_range("memory.buffer_mib", self.buffer_mib, 4 * CHUNK_MIB..=16_384 * CHUNK_MIB)?;
        if !self.buffer_mib.is_multiple_of(CHUNK_MIB) {
            let what = format!("is {}; give a multiple of {CHUNK_MIB}", self.buffer_mib);
            return Err(invalid("memory.buffer_mib", what));
        }
        Ok(())
    }
}
