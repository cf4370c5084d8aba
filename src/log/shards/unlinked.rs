//! The parts of a shard's log that a start [collects](super::fragments) between holes, until it [links](super::link)
//! them.

use alloc::vec::Vec;

use crate::log::format::members::NamedMembers;
use crate::log::shards::disk_extent::DiskExtent;
use crate::log::shards::non_records::NonRecords;
use crate::log::shards::rewritten::ReplayedCopies;
use crate::log::shards::sketch::{TermMembers, TermRun};
use crate::types::{EntryId, Index};

/// Consecutive entries that a shard's log once had.
#[derive(Debug)]
pub(super) struct LogFragment {
    pub(super) extents: Vec<DiskExtent>,
    pub(super) members: Vec<NamedMembers>,
    pub(super) committed: Index,
    pub(super) non_records: NonRecords,
    pub(super) last_data: Index,
    pub(super) last_state: Index,
}

/// Everything that is known of a shard in a log with holes.
#[derive(Debug, Default)]
pub(in crate::log) struct ShardFragments {
    /// In the order of the log.
    pub(super) ordered: Vec<LogFragment>,
    pub(super) is_detached: bool,
    /// The members that loose entries and uncommitted patches name.
    pub(super) other_members: Vec<TermMembers>,
    /// The last part of a stored state among those entries.
    pub(super) other_state: Index,
    /// Pairs of runs: an entry that follows a gap or begins a term, and before it the entry that its header names.
    pub(super) predecessors: Vec<TermRun>,
    /// The last entry that was checked for such a pair.
    pub(super) last_seen: EntryId,
    /// The highest index that any record names as committed, even if the fragments do not reach it.
    pub(in crate::log) claimed_commit: Index,
    /// The following fields are set at the end of the scan.
    pub(super) is_unlinked: bool,
    pub(super) last: EntryId,
    pub(super) committed: Index,
    pub(super) released: Index,
    pub(super) base: Vec<u8>,
    pub(super) copies: ReplayedCopies,
}
