//! Proves the log of a lane that has become idle, so that damage to its last batches is never taken for a torn write.
//!
//! A timer compares the log's last write with the write at its previous look. Commits therefore pay nothing for this.

use core::time::Duration;

use crate::io::Disk;
use crate::log::Log;
use crate::types::Time;

/// Time between two looks. A proof starts at most two of these after the last write, and is durable within a second.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(crate) struct IdleWatch {
    next_at: Time,
    /// The log's last write at the previous look.
    last_write: u64,
}

impl IdleWatch {
    /// Writes a proof if a look is due, and nothing was written since the previous look. Returns when the next is due.
    pub(crate) fn look<D: Disk>(&mut self, now: Time, log: &mut Log<D>) -> Time {
        if now >= self.next_at {
            if log.writer().last_write() == self.last_write {
                // Without room, the next look tries again.
                let _ = log.write_proof();
            }
            self.last_write = log.writer().last_write();
            self.next_at = now.plus(LOOK_INTERVAL);
        }
        self.next_at
    }
}
