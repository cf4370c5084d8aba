//! A node's data directory and block devices: their owner, their history, and checks of their contents.

pub(super) mod backups;
pub(super) mod bundles;
pub(super) mod charters;
pub(super) mod closing;
pub(super) mod devices;
pub(crate) mod doubts;
pub(super) mod empty;
pub(super) mod files;
pub(super) mod founding;
pub(super) mod holds;
pub(super) mod identity;
pub(crate) mod journal;
pub(super) mod migration;
pub(crate) mod notes;
pub(super) mod original;
pub(super) mod purposes;
pub(crate) mod room;
pub(super) mod scrubber;
pub mod verify;
mod watcher;
