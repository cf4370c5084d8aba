//! The thread that sends the transactions that have waited for a commit.
//!
//! It sleeps on the futex word of the ring for bundles. Any thread that takes a step of the bundler sets that word, so
//! the node wakes this thread only while transactions wait, and asking for that costs no system call.

use super::rings::RingPort;
use crate::engine::bundles::Bundler;

/// Takes a step after each wake-up, until the port has lost its ring.
pub(super) fn run(bundler: &Bundler<RingPort>) {
    while let Some(sleep) = bundler.step_as_sealer(RingPort::prepare_sleep) {
        sleep.sleep();
    }
}
