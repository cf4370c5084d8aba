//! Reads a log from its disk: to open it, to verify it, or to save its entries.

pub(super) mod error;
pub(super) mod gap;
pub(super) mod recovery;
#[cfg(feature = "node")]
pub(crate) mod salvage;
pub(super) mod scan;
pub mod verify;
