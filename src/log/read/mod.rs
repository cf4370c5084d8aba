//! Reads of entries: from recent batches, and from regions that were fetched from the disk.

mod boundaries;
mod crowd;
pub(super) mod damaged;
pub(super) mod fetch;
pub(super) mod reader;
pub(super) mod search;
mod sweep;
pub(super) mod view;
