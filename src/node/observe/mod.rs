//! Reports of a node to its operator: log lines about events, metrics, and the overview of the cluster.

pub(super) mod collect;
mod host_metrics;
mod log_usage;
pub(super) mod observer;
pub(super) mod overview;
