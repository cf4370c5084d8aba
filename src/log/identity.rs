//! The cluster, node and lane to which a log belongs.

use core::fmt;

use crate::log::format::batch;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogIdentity {
    pub(super) cluster: u64,
    pub(super) node: u32,
    pub(super) lane: u16,
    /// Known once a batch of a circular log was found.
    pub(super) log_id: Option<u32>,
}

impl LogIdentity {
    /// Returns whether a batch belongs to this log. The cluster of a circular log stands in its bases.
    pub(super) fn owns(&self, header: &batch::BatchHeader) -> bool {
        let is_cluster = header.log_id().is_some() || header.owner == self.cluster;
        is_cluster && (header.node, header.lane) == (self.node, self.lane)
    }

    /// Returns whether a batch has the id of this log, or one of them has no id.
    pub(super) fn has_id_of(&self, header: &batch::BatchHeader) -> bool {
        header.log_id().zip(self.log_id).is_none_or(|(found, own)| found == own)
    }

    /// Returns the owner of another log's batch.
    pub(super) fn of(&self, header: &batch::BatchHeader) -> LogIdentity {
        let cluster = if header.log_id().is_some() { self.cluster } else { header.owner };
        LogIdentity { cluster, node: header.node, lane: header.lane, log_id: None }
    }
}

impl fmt::Display for LogIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cluster {}, node {}, lane {}", self.cluster, self.node, self.lane)
    }
}
