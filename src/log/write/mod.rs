//! Writes to a log: appends batches, makes them durable, and frees the oldest segment.

pub(super) mod append;
pub(super) mod batch_writer;
pub(super) mod copies;
pub(super) mod head;
mod in_flight;
pub(super) mod needed;
mod proof;
mod queries;
pub(super) mod recent_batches;
pub(super) mod reclaim;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) mod restore;
pub(super) mod rewrite;
pub(super) mod room;
mod room_facts;
mod segments;
mod window;
