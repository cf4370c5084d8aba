//! Writes to a log: appends batches, makes them durable, and frees the oldest segment.

pub(super) mod append;
pub(super) mod head;
pub(super) mod in_flight;
pub(super) mod needed;
mod numbers;
pub(super) mod proof;
pub(super) mod reclaim;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) mod restore;
pub(super) mod rewrite;
pub(super) mod room;
mod room_facts;
pub(super) mod window;
