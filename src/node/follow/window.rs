//! Deletes the files before the window, on another thread.
//!
//! A step first states which full backup is the oldest that stays. So a series verifies at any moment of a deletion.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::pauses::LONG_PERIOD;
use crate::backup::series::{LockedSeries, StepSummary};
use crate::logging::{Level, log};

pub(super) struct MovingWindow {
    target: Arc<LockedSeries>,
    length: Duration,
    /// The search for the oldest full backup that must stay, or the deletion before it.
    work: Option<JoinHandle<Result<Option<u64>, String>>>,
    /// The oldest full backup that must stay, or 0. The next step states it.
    kept_from: u64,
    is_deletion_due: bool,
    search_at: Instant,
}

impl MovingWindow {
    pub(super) fn new(target: &Arc<LockedSeries>, length: Duration) -> MovingWindow {
        MovingWindow {
            target: Arc::clone(target),
            length,
            work: None,
            kept_from: 0,
            is_deletion_due: false,
            search_at: Instant::now(),
        }
    }

    pub(super) fn kept_from(&self) -> u64 {
        self.kept_from
    }

    pub(super) fn advance(&mut self, last: &StepSummary, followed_ms: u64) {
        if let Some(thread) = self.work.take_if(|thread| thread.is_finished()) {
            match thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
                Ok(chosen) => {
                    self.kept_from = chosen.unwrap_or(self.kept_from);
                    self.is_deletion_due = chosen.is_some();
                }
                Err(what) => {
                    log(Level::Warning, format_args!("the backup cannot delete the files before its window: {what}"));
                }
            }
        }
        if self.work.is_some() || self.target.check_place().is_err() {
            return;
        }
        let target = Arc::clone(&self.target);
        // On a full disk no step can state the choice, and only the deletion makes room.
        let is_overdue = Instant::now() >= self.search_at + self.pause();
        let kept = self.kept_from;
        if self.is_deletion_due && (last.kept_from >= kept || is_overdue) {
            self.is_deletion_due = false;
            self.work =
                crate::os::thread::spawn("backup-window", move || target.delete_before(kept).map(|()| None)).ok();
        } else if let Some(edge_ms) = followed_ms.checked_sub(self.length.as_millis() as u64)
            && !self.is_deletion_due
            && Instant::now() >= self.search_at
        {
            self.search_at = Instant::now() + self.pause();
            self.work = crate::os::thread::spawn("backup-window", move || target.series().oldest_needed(edge_ms)).ok();
        }
    }

    fn pause(&self) -> Duration {
        LONG_PERIOD.min(self.length / 4)
    }
}
