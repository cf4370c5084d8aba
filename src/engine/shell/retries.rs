//! Errors that a takeover retries: which of them are final, and their lines in the log.

use core::fmt;
use core::time::Duration;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Instant;

use crate::engine::{TakeoverError, TakeoverErrorKind};
use crate::logging::{Level, log};
use crate::ring::attach::AttachError;
use crate::wire::attach::AttachRejection;

/// The interval at which the log repeats a problem that lasts.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// The number of different problems whose last line is remembered.
const REMEMBERED: usize = 8;

/// Logs each problem when it appears, and once a minute while it lasts.
#[derive(Debug, Default)]
pub(super) struct RetryLog(Vec<(String, Instant)>);

impl RetryLog {
    /// Logs a sentence that begins with "the takeover".
    pub(super) fn report(&mut self, problem: fmt::Arguments<'_>) {
        if self.is_due(&problem.to_string()) {
            log(Level::Warning, format_args!("the takeover {problem}"));
        }
    }

    /// Logs a problem and its cause. Another text of the cause is no news, because it may name a temporary path.
    pub(super) fn report_cause(&mut self, problem: &str, cause: &str) {
        if self.is_due(problem) {
            log(Level::Warning, format_args!("the takeover {problem} {cause}"));
        }
    }

    /// Returns whether to log a problem now, and remembers it if so.
    fn is_due(&mut self, problem: &str) -> bool {
        self.0.retain(|(_, logged_at)| logged_at.elapsed() < REPEAT_INTERVAL);
        let is_due = self.0.len() < REMEMBERED && self.0.iter().all(|(known, _)| known != problem);
        if is_due {
            self.0.push((problem.to_owned(), Instant::now()));
        }
        is_due
    }

    /// Logs a failed attempt to attach again. Returns the error instead if no later attempt can succeed.
    pub(super) fn report_attach(&mut self, error: &AttachError) -> Result<(), TakeoverError> {
        let is_final = match error {
            AttachError::Rejected(rejection) => {
                matches!(rejection, AttachRejection::Cluster { .. } | AttachRejection::Shard { .. })
            }
            AttachError::System { error, .. } => error.kind() == ErrorKind::InvalidData,
        };
        if is_final {
            return Err(kind_of(error).error(error.to_string()));
        }
        self.report(format_args!("has lost its node, and tries again: {error}"));
        Ok(())
    }

    /// Forgets the problems, because they have passed.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

/// Fails if the node's socket or its directory was deleted, and a mount still shows it. No later socket appears there.
pub(super) fn check_mount(socket: &Path) -> Result<(), TakeoverError> {
    let is_deleted = |path: &Path| path.metadata().is_ok_and(|found| found.nlink() == 0);
    // Without a mount, only a look that overlaps the deletion finds the file.
    let Some(stale) = socket.ancestors().take(2).find(|path| is_deleted(path) && is_deleted(path)) else {
        return Ok(());
    };
    Err(TakeoverErrorKind::NodeAway.error(format!(
        "cannot attach to the node again, because {} was deleted after it was mounted; restart the container, and \
         mount a directory that stays while the node restarts",
        stale.display()
    )))
}

/// Returns the cause of a failed attempt to attach.
pub(super) fn kind_of(error: &AttachError) -> TakeoverErrorKind {
    match error {
        AttachError::Rejected(AttachRejection::Stopping) => TakeoverErrorKind::NodeAway,
        AttachError::Rejected(AttachRejection::Held) => TakeoverErrorKind::Occupied,
        AttachError::Rejected(AttachRejection::System | AttachRejection::Memory { .. }) => TakeoverErrorKind::System,
        AttachError::Rejected(_) => TakeoverErrorKind::Invalid,
        _ if error.is_outdated_node() => TakeoverErrorKind::Invalid,
        AttachError::System { error, .. } => match error.kind() {
            // A node that starts may listen long before it answers.
            ErrorKind::NotFound | ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset | ErrorKind::TimedOut => {
                TakeoverErrorKind::NodeAway
            }
            ErrorKind::InvalidData => TakeoverErrorKind::ForeignTables,
            _ => TakeoverErrorKind::System,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_with_a_changing_path_is_logged_once() {
        let mut retries = RetryLog::default();
        for path in ["1.unfinished/a7", "2.unfinished/3f"] {
            retries.report_cause("repeats a failed checkpoint:", path);
        }
        assert_eq!(retries.0.len(), 1);
    }
}
