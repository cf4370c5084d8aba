//! The fields of a database's first block that the engine uses. <https://sqlite.org/fileformat.html> describes them.

use super::protocol::FileBlock;

pub(super) const MAGIC: &[u8; 16] = b"SQLite format 3\0";

/// The versions for writing and reading: 1 with a rollback journal, and 2 in WAL mode.
const VERSIONS: std::ops::Range<usize> = 18..20;
const WITHOUT_WAL: [u8; 2] = [1, 1];

const COUNTER_AT: usize = 24;

/// The value of the change counter for which the header's number of pages is valid.
const VALID_FOR_AT: usize = 92;

/// Returns the number that each commit raises. A connection drops its cached pages if that has changed.
pub(super) fn change_counter(first: &FileBlock) -> u32 {
    u32::from_be_bytes(bytemuck::pod_read_unaligned(&first[COUNTER_AT..COUNTER_AT + 4]))
}

/// Takes a database out of WAL mode, into which the backup API can put it. Raises the change counter, so that the
/// writer reads the block again.
pub(super) fn leave_wal_mode(first: &mut FileBlock) {
    if first[VERSIONS] == WITHOUT_WAL {
        return;
    }
    first[VERSIONS].copy_from_slice(&WITHOUT_WAL);
    let old = change_counter(first);
    for at in [COUNTER_AT, VALID_FOR_AT] {
        if first[at..at + 4] == old.to_be_bytes() {
            first[at..at + 4].copy_from_slice(&old.wrapping_add(1).to_be_bytes());
        }
    }
}
