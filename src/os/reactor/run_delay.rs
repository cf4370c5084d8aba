//! [`RunDelay`]: the time that a thread has waited for its core.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

/// Reads the kernel's statistics of the thread that creates it.
#[derive(Debug)]
pub(super) struct RunDelay {
    /// `None` if the kernel has no such statistics.
    statistics: Option<File>,
    total_ns: u64,
}

impl RunDelay {
    pub(super) fn new() -> RunDelay {
        let mut delay = RunDelay { statistics: File::open("/proc/thread-self/schedstat").ok(), total_ns: 0 };
        delay.since_last();
        delay
    }

    /// Returns the time waited since the last call.
    pub(super) fn since_last(&mut self) -> Duration {
        let mut text = [0; 64];
        let Some(len) = self.statistics.as_ref().and_then(|file| file.read_at(&mut text, 0).ok()) else {
            return Duration::ZERO;
        };
        // Time on a core, time waiting for one, and the number of time slices.
        let waited =
            text[..len].split(|byte| *byte == b' ').nth(1).and_then(|it| str::from_utf8(it).ok()?.parse().ok());
        let total_ns: u64 = waited.unwrap_or(self.total_ns);
        Duration::from_nanos(total_ns.saturating_sub(std::mem::replace(&mut self.total_ns, total_ns)))
    }
}
