//! Log lines about checkpoints, for problems that recur with each attempt.

use std::time::{Duration, Instant};

use crate::logging::{Level, log};

/// Interval of log lines that repeat the same problem.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The last problem that was logged, and its time.
#[derive(Debug, Default)]
pub(super) struct ProblemLog(Option<(String, Instant)>);

impl ProblemLog {
    /// Logs a problem, unless it repeats the last one.
    pub(super) fn report(&mut self, what: &str) {
        let is_known = self.0.as_ref().is_some_and(|(last, at)| last == what && at.elapsed() < REPORT_INTERVAL);
        if !is_known {
            log(Level::Warning, format_args!("checkpoints: {what}"));
            self.0 = Some((what.to_owned(), Instant::now()));
        }
    }
}
