//! Values that the gateway writes, and the node's HTTP server reads.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::metrics::{Family, MetricSink};

#[derive(Debug, Default)]
pub(crate) struct GatewayMetrics {
    pub(super) connections: AtomicU64,
    pub(super) disconnects: AtomicU64,
    pub(super) accepted_batches: AtomicU64,
    pub(super) failed_batches: AtomicU64,
    pub(super) fetched_bytes: AtomicU64,
    pub(super) catalog_bytes: AtomicU64,
}

impl GatewayMetrics {
    pub(crate) fn collect(&self, sink: &mut dyn MetricSink) {
        for (family, value) in [
            (Family::KafkaConnections, &self.connections),
            (Family::KafkaDisconnects, &self.disconnects),
            (Family::KafkaBatchesAccepted, &self.accepted_batches),
            (Family::KafkaBatchesFailed, &self.failed_batches),
            (Family::KafkaFetched, &self.fetched_bytes),
            (Family::KafkaCatalog, &self.catalog_bytes),
        ] {
            sink.put(family, &[], value.load(Ordering::Relaxed));
        }
    }
}
