//! The bytes of a log: batches, records, the members that records name, and the index of a segment.

pub mod assemble;
pub(super) mod batch;
pub(crate) mod bundle;
pub(super) mod index;
pub(super) mod loose;
pub(super) mod members;
pub mod record;
mod writer;
