//! Deletes the files before the window, on another thread.

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::pauses::LONG_PERIOD;
use crate::backup::series::LockedSeries;
use crate::logging::{Level, log};

pub(super) struct MovingWindow {
    target: Arc<LockedSeries>,
    length: Duration,
    /// The search for the oldest full backup that must stay, and the deletion before it.
    work: Option<JoinHandle<Result<(), String>>>,
    search_at: Instant,
}

impl MovingWindow {
    pub(super) fn new(target: &Arc<LockedSeries>, length: Duration) -> MovingWindow {
        MovingWindow { target: Arc::clone(target), length, work: None, search_at: Instant::now() }
    }

    pub(super) fn advance(&mut self, followed_ms: u64) {
        if let Some(thread) = self.work.take_if(|thread| thread.is_finished())
            && let Err(what) = thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        {
            log(Level::Warning, format_args!("the backup cannot delete the files before its window: {what}"));
        }
        let Some(edge_ms) = followed_ms.checked_sub(self.length.as_millis() as u64) else { return };
        if self.work.is_some() || Instant::now() < self.search_at || self.target.check_place().is_err() {
            return;
        }
        self.search_at = Instant::now() + LONG_PERIOD.min(self.length / 4);
        let target = Arc::clone(&self.target);
        let work = move || target.series().oldest_needed(edge_ms)?.map_or(Ok(()), |kept| target.delete_before(kept));
        self.work = crate::os::thread::spawn("backup-window", work).ok();
    }
}
