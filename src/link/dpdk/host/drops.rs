//! Frames that a port itself has lost. Some drivers need system calls to count them, so the link monitor reads the
//! counts, and lanes read its copy.

use std::sync::atomic::{AtomicU64, Ordering};

use dpdk_bindings::PortCounters;

/// The reason in the metric, and the words in the log.
const REASONS: [(&str, &str); 4] = [
    ("port_missed", "because a receive queue was full (raise dpdk.port.queue_frames, or set cpu.busy_poll)"),
    ("port_no_memory", "for lack of buffers"),
    ("port_receive_error", "that arrived damaged or too long (check the cable, and the MTU of the peers)"),
    ("port_send_error", "that could not be sent"),
];

#[derive(Debug, Default)]
pub(in crate::link::dpdk) struct PortDrops {
    totals: [AtomicU64; REASONS.len()],
    /// Totals at the last log line.
    logged: [AtomicU64; REASONS.len()],
}

impl PortDrops {
    pub(super) fn store(&self, counters: PortCounters) {
        let PortCounters { missed, no_memory, errors_in, errors_out } = counters;
        for (total, count) in self.totals.iter().zip([missed, no_memory, errors_in, errors_out]) {
            total.store(count, Ordering::Relaxed);
        }
    }

    /// Returns each reason with its total.
    pub(in crate::link::dpdk) fn totals(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        REASONS.iter().zip(&self.totals).map(|((reason, _), total)| (*reason, total.load(Ordering::Relaxed)))
    }

    /// Describes the losses since the last call. `None` if there were none.
    pub(super) fn take_news(&self) -> Option<String> {
        let mut parts = Vec::new();
        for (((_, words), total), logged) in REASONS.iter().zip(&self.totals).zip(&self.logged) {
            let total = total.load(Ordering::Relaxed);
            let new = total.saturating_sub(logged.swap(total, Ordering::Relaxed));
            if new > 0 {
                parts.push(format!("{new} frames {words}"));
            }
        }
        (!parts.is_empty()).then(|| parts.join(", and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_loss_is_exported_and_logged_once() {
        let drops = PortDrops::default();
        assert_eq!(drops.take_news(), None);
        drops.store(PortCounters { missed: 7, no_memory: 0, errors_in: 0, errors_out: 0 });
        assert!(drops.take_news().is_some_and(|news| news.starts_with("7 frames because a receive queue was full")));
        drops.store(PortCounters { missed: 7, no_memory: 2, errors_in: 0, errors_out: 1 });
        let news = drops.take_news();
        assert_eq!(news.as_deref(), Some("2 frames for lack of buffers, and 1 frames that could not be sent"));
        assert_eq!(drops.take_news(), None);
        let totals: Vec<_> = drops.totals().collect();
        assert_eq!(
            totals,
            [("port_missed", 7), ("port_no_memory", 2), ("port_receive_error", 0), ("port_send_error", 1)]
        );
    }
}
