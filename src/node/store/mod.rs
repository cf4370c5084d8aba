//! A node's data directory and block devices: their owner, their history, and checks of their contents.

pub(super) mod closing;
pub(super) mod devices;
mod files;
pub(super) mod founding;
pub(super) mod identity;
mod losses;
pub(crate) mod mako_runs;
pub(super) mod reservation;
pub(super) mod running;
pub(super) mod scrubber;
pub mod survivor;
pub mod verify;
