//! The operator's tools: the state of a cluster, the causes of slow commits, and changes of members.

pub(super) mod backups;
pub(super) mod changes;
pub(super) mod charters;
pub mod diagnosis;
pub(super) mod losses;
pub mod overview;
pub(super) mod resync;
pub(super) mod saves;
