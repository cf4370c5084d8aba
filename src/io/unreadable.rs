//! The bytes that stand in for sectors which a device refuses to read.
//!
//! Such a read succeeds with this pattern in place of the sectors. Checksums then find the damage like any other.

/// Smallest unit that a device loses.
pub(crate) const SECTOR_BYTES: usize = 512;

const PATTERN: [u8; 16] = *b"<unreadable!!!>\n";

/// Marks whole sectors as unreadable.
#[cfg(any(feature = "node", feature = "sim", test))]
pub(crate) fn fill(sectors: &mut [u8]) {
    for part in sectors.chunks_mut(PATTERN.len()) {
        part.copy_from_slice(&PATTERN[..part.len()]);
    }
}

/// Returns whether a sector is marked as unreadable.
pub(crate) fn is_unreadable(sector: &[u8]) -> bool {
    !sector.is_empty() && sector.chunks(PATTERN.len()).all(|part| part == PATTERN)
}
