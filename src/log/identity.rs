//! The cluster, node and lane to which a log belongs.

use core::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogIdentity {
    pub(super) cluster: u64,
    pub(super) node: u32,
    pub(super) lane: u16,
    /// Known once a batch of a circular log was found.
    pub(super) log_id: Option<u32>,
}

impl fmt::Display for LogIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {}, node {}, lane {}", self.cluster, self.node, self.lane)
    }
}
