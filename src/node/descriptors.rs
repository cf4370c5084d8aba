//! Shares file descriptors: clients leave enough for the log, the peers, the engines and the admin server.

use std::os::fd::{AsFd, RawFd};

use rustix::process::{Resource, getrlimit};

use super::attach_server;
use super::tls::handshakes;
use crate::config::Config;
use crate::disk::{FIRST_SEGMENT_DESCRIPTOR, OPEN_SEGMENTS_MAX};
use crate::limits::CLIENTS_MAX;
use crate::link::tcp::HANDSHAKES_MAX;
use crate::logging::{Level, log};
use crate::metrics;

/// Descriptors of one lane besides its log and its connections: reactor, wakers, listeners, locks, journal.
const DESCRIPTORS_PER_LANE: u64 = 18;

/// Descriptors of a node besides its lanes: standard streams, wakers, data directory, files that are read once.
const DESCRIPTORS_PER_NODE: u64 = 32;

/// Descriptors that the table has room for besides those of the lanes and their clients: for the Kafka gateway, and for
/// a program that embeds the node.
const DESCRIPTORS_OF_OTHERS: u64 = 8192;

/// Returns the lowest descriptor number that clients must not get. A new descriptor always gets the lowest free number,
/// so all from this one on stay free for the node itself.
pub(super) fn client_descriptor_limit(config: &Config) -> RawFd {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    // With a very low limit, clients still get half of it. A node without clients is useless.
    let below = limit.saturating_sub(reserved(config)).max(limit / 2);
    RawFd::try_from(below).unwrap_or(RawFd::MAX)
}

/// The maximum number of descriptors that the node itself needs.
fn reserved(config: &Config) -> u64 {
    // A log on a device needs only the device.
    let has_files = config.log.device.0.is_empty();
    let segments = if has_files { config.log.segments_max().unwrap_or(0) } else { 1 };
    // An engine's log grows beyond its capacity while a follower fetches a checkpoint.
    let segments = if has_files && config.engine.streams { u64::MAX } else { segments }.min(OPEN_SEGMENTS_MAX as u64);
    // Another thread does TLS handshakes. As many connections as a lane greets may then wait for the lane.
    let is_sealed = config.security.is_enabled();
    let greetings = if is_sealed { 2 * HANDSHAKES_MAX } else { HANDSHAKES_MAX };
    let tls = if is_sealed { handshakes::HANDSHAKES_MAX as u64 } else { 0 };
    // One connection each way and two lifelines per member, and the unfinished handshakes at both listeners.
    let connections = (4 * config.members.len() + 2 * greetings) as u64;
    let engines = if config.engine.socket.is_some() { attach_server::DESCRIPTORS_RESERVED as u64 } else { 0 };
    let admin = metrics::ServerLimits::default().connections as u64;
    let of_lanes = u64::from(config.lanes) * (segments + connections + DESCRIPTORS_PER_LANE);
    of_lanes + engines + admin + tls + DESCRIPTORS_PER_NODE
}

/// Grows the process's table of descriptors to the size that the node can need. Otherwise the `accept` that outgrows it
/// would make a lane sleep for milliseconds, because the kernel waits for all cores when threads share the table.
pub(super) fn grow_table(config: &Config) {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let wanted = u64::from(config.lanes) * CLIENTS_MAX as u64 + reserved(config) + DESCRIPTORS_OF_OTHERS;
    let highest = RawFd::try_from(wanted.min(limit).saturating_sub(1)).unwrap_or(RawFd::MAX);
    if limit < wanted {
        FIRST_SEGMENT_DESCRIPTOR.store(client_descriptor_limit(config), core::sync::atomic::Ordering::Relaxed);
    }
    if let Ok(any) = std::fs::File::open("/") {
        // The table never shrinks. After an error it grows on demand.
        let _ = rustix::io::fcntl_dupfd_cloexec(any.as_fd(), highest);
    }
}

/// Logs a warning if the limit allows fewer clients than the node could serve.
pub(super) fn report_low_limit(config: &Config) {
    let (below, wanted) = (client_descriptor_limit(config), usize::from(config.lanes) * CLIENTS_MAX);
    if (below as usize) < wanted {
        log(
            Level::Warning,
            format_args!(
                "the limit of open files leaves room for {below} clients, not for {wanted}; raise it (ulimit -n, or \
                 LimitNOFILE= in the unit) to {}",
                wanted as u64 + reserved(config)
            ),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_grows_with_lanes_segments_and_members() {
        let mut config = Config::example(1, 1);
        config.log.capacity_mib = Some(4 * config.log.segment_mib);
        let small = reserved(&config);
        config.log.capacity_mib = Some(10 * config.log.segment_mib);
        assert_eq!(reserved(&config), small + 6);
        config.log.capacity_mib = Some(10_000 * config.log.segment_mib);
        assert_eq!(reserved(&config), small - 4 + OPEN_SEGMENTS_MAX as u64);
        config.members = Config::example(1, 2).members;
        assert_eq!(reserved(&config), small + OPEN_SEGMENTS_MAX as u64);
        let one_lane = reserved(&config);
        config.lanes = 3;
        assert!(reserved(&config) > 2 * one_lane);
    }

    /// Regression: strangers with unfinished TLS handshakes used up the descriptors of the log.
    #[test]
    fn unfinished_tls_handshakes_have_descriptors_of_their_own() {
        let mut config = Config::example(1, 1);
        let plain = reserved(&config);
        config.security.certificate = "node1.pem".into();
        assert!(reserved(&config) >= plain + 256);
    }
}
