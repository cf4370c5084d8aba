//! Decides when a memif client port reconnects.
//!
//! The driver tries only once. The link coming up shows success; a log line of the driver shows a rejection, for
//! example by a starting peer whose port is not ready. Without either sign the handshake is still running. Stopping the
//! port then would break it, so the timeout is long.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Pause after a rejected connection.
const RETRY_AFTER_REFUSAL: Duration = Duration::from_millis(50);

/// Pause after an attempt without any result.
const RETRY_AFTER_SILENCE: Duration = Duration::from_secs(2);

/// Earliest time for the next attempt, in nanoseconds. The link monitor and libdpdk's log callback set it.
#[derive(Debug, Default)]
pub(super) struct ReconnectTimer(AtomicU64);

impl ReconnectTimer {
    /// Call this before an attempt, because the peer may reject it before the attempt returns.
    pub(super) fn attempted(&self, now_ns: u64) {
        self.0.store(now_ns + RETRY_AFTER_SILENCE.as_nanos() as u64, Ordering::SeqCst);
    }

    /// Records that no peer was there, or that the peer disconnected.
    pub(super) fn refused(&self, now_ns: u64) {
        self.0.fetch_min(now_ns + RETRY_AFTER_REFUSAL.as_nanos() as u64, Ordering::SeqCst);
    }

    /// Records a connection. If it ends, the next attempt follows at once.
    pub(super) fn connected(&self) {
        self.0.store(0, Ordering::SeqCst);
    }

    pub(super) fn is_due(&self, now_ns: u64) -> bool {
        self.0.load(Ordering::SeqCst) <= now_ns
    }
}

/// Returns the id of the memif client that this log line reports as disconnected.
pub(super) fn disconnected_client_id(line: &str) -> Option<u32> {
    let (_, rest) = line.split_once("memif_disconnect(): Disconnected, id: ")?;
    let (id, role) = rest.split_once(", role: ")?;
    let connects = ["client", "slave"].iter().any(|name| role.starts_with(name));
    connects.then(|| id.parse().ok()).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// Fixed: a client that a starting peer had disconnected waited two seconds, as for a running handshake. A
    /// restarted node could not reach any peer for that long.
    #[test]
    fn refused_connection_is_retried_soon() {
        let dial = ReconnectTimer::default();
        assert!(dial.is_due(0));
        dial.attempted(10 * MS);
        assert!(!dial.is_due(1999 * MS), "the handshake may still run");
        dial.refused(11 * MS);
        assert!(!dial.is_due(60 * MS) && dial.is_due(61 * MS));
        dial.attempted(61 * MS);
        assert!(!dial.is_due(2060 * MS) && dial.is_due(2061 * MS));
    }

    #[test]
    fn a_connection_that_ends_is_tried_again_at_once() {
        let dial = ReconnectTimer::default();
        dial.attempted(10 * MS);
        dial.connected();
        dial.refused(12 * MS);
        assert!(dial.is_due(12 * MS), "a disconnect does not delay the next attempt");
    }

    #[test]
    fn the_driver_says_who_hung_up() {
        assert_eq!(disconnected_client_id("memif_disconnect(): Disconnected, id: 18, role: client."), Some(18));
        assert_eq!(disconnected_client_id("MEMIF: memif_disconnect(): Disconnected, id: 7, role: client."), Some(7));
        assert_eq!(disconnected_client_id("memif_disconnect(): Disconnected, id: 18, role: server."), None);
        assert_eq!(disconnected_client_id("memif_disconnect(): Disconnected, id: , role: client."), None);
        assert_eq!(disconnected_client_id("memif_msg_receive(): Received msg type: 8"), None);
    }
}
