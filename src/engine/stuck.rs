//! Notices a thread that hangs inside a submit, for example in a page fault. No later record can pass its record.

use core::time::Duration;

use super::ledger::Ledger;
use super::port::StreamPort;
use super::submits::SubmitPath;
use crate::types::Stamp;

#[derive(Debug, Default)]
pub(super) struct SubmitWatch {
    /// The last watermark, and for how long it has stayed while records have waited.
    watermark: Stamp,
    stalled_for: Duration,
}

impl SubmitWatch {
    /// Returns whether a submit has kept all records from becoming safe for the timeout.
    pub(super) fn is_stuck(
        &mut self,
        passed: Duration,
        timeout: Duration,
        ledger: &Ledger,
        streams: &SubmitPath<impl StreamPort>,
    ) -> bool {
        let has_moved = core::mem::replace(&mut self.watermark, ledger.watermark) != ledger.watermark;
        let is_stalled =
            !has_moved && ledger.granted.is_some_and(|epoch| Stamp::new(epoch, streams.stamped()) > ledger.watermark);
        // The look takes locks, which could cost a submit a system call. It therefore waits for half of the timeout.
        let is_suspect = is_stalled && (self.stalled_for + passed < timeout / 2 || streams.awaits_submitter());
        self.stalled_for = if is_suspect { self.stalled_for + passed } else { Duration::ZERO };
        self.stalled_for >= timeout
    }
}

/// Returns whether a leader in epoch 1 counts as stuck after two timeouts without a commit.
#[cfg(test)]
pub(super) fn gets_stuck(streams: &SubmitPath<impl StreamPort>) -> bool {
    let mut ledger = Ledger::default();
    ledger.granted = Some(crate::types::Epoch(1));
    let mut watch = SubmitWatch::default();
    (0..20).any(|_| watch.is_stuck(Duration::from_millis(100), Duration::from_secs(1), &ledger, streams))
}
