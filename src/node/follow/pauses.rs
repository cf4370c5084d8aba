//! Waits between the attempts of a continuous backup, and logs their problems.

use std::time::{Duration, Instant};

use crate::logging::{Level, log, log_info};

/// The time after which an idle cluster gets an empty step, a lasting problem is logged again, and a window moves.
pub(super) const LONG_PERIOD: Duration = Duration::from_secs(60);

/// The longest time between two looks at the wish to stop.
const STOP_PERIOD: Duration = Duration::from_millis(50);

/// Logs a problem, unless it was logged a short time ago.
#[derive(Default)]
pub(super) struct StaleLog(Option<(String, Instant)>);

/// Waits until `time` after `began`. Returns false if the follower must stop.
pub(super) fn reaches(began: Instant, time: Duration, must_stop: &impl Fn() -> bool) -> bool {
    while began.elapsed() < time && !must_stop() {
        std::thread::park_timeout(time.saturating_sub(began.elapsed()).min(STOP_PERIOD));
    }
    !must_stop()
}

impl StaleLog {
    /// Returns false, because the next attempt must wait.
    pub(super) fn report(&mut self, what: String) -> bool {
        if self.0.as_ref().is_none_or(|(known, at)| *known != what || at.elapsed() >= LONG_PERIOD) {
            log(Level::Warning, format_args!("the backup may be stale, and tries again: {what}"));
            self.0 = Some((what, Instant::now()));
        }
        false
    }

    pub(super) fn end(&mut self) {
        self.0.take().inspect(|_| log_info(format_args!("the backup is current again")));
    }
}
