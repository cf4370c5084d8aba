//! Writes to a log: [`batch_writer::BatchWriter`] appends batches, and makes them durable.

pub(super) mod append;
pub(super) mod batch_writer;
pub(super) mod copies;
pub(super) mod head;
mod in_flight;
mod proof;
mod queries;
pub(super) mod recent_batches;
mod segments;
mod window;
