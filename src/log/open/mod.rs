//! Reads a log from its disk: to open it, to verify it, or to save its entries.

pub(super) mod bridge;
mod cases;
pub(super) mod error;
mod gap;
mod indexed;
mod lost_end;
pub(super) mod recovery;
pub(super) mod replay;
#[cfg(any(feature = "node", feature = "sim"))]
pub(crate) mod salvage;
pub(super) mod scan;
pub mod verify;
