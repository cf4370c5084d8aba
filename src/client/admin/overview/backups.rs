//! The continuous backups in an overview.

use core::time::Duration;

use super::Overview;
use crate::client::ContinuousBackup;
use crate::client::admin::backups::join_rows;
use crate::health::Problem;
use crate::os::shell::shell_word;
use crate::types::NodeId;
use crate::wire::client::BackupRow;

impl Overview {
    /// Returns the continuous backups that any answering node knows. Empty if shard 0 was not requested.
    pub fn backups(&self) -> Vec<ContinuousBackup> {
        join_rows(self.backups.values().flatten().copied())
    }

    /// Names each backup beside a node that has a problem, with its directory and the command that retires it.
    pub(super) fn describe_backups(&self, problem: Problem, node: NodeId) -> Option<String> {
        let has_problem = |row: &BackupRow| match problem {
            Problem::BackupSilent => row.is_silent(),
            _ => row.lags() && !row.is_silent(),
        };
        let rows = self.backups.values().flatten().copied().filter(|row| row.node == node.0 && has_problem(row));
        let describe = |backup: ContinuousBackup| {
            let [silence, lag] = [backup.silence, backup.lag].map(|it| Duration::from_secs(it.as_secs()));
            let [silence, lag] = [silence, lag].map(humantime::format_duration);
            let subject = format!("the continuous backup in {} beside node {node}", backup.directory);
            if problem == Problem::BackupSilent {
                format!(
                    "{subject} has not reported to every node for {silence}. Start it before the log overtakes it. If it \
                     is gone for good, run `plimsoll backup {} --retire --node {node}`",
                    shell_word(&backup.directory)
                )
            } else {
                format!("{subject} cannot restore the commits of the last {lag}. Its log has the cause")
            }
        };
        Some(Vec::from_iter(join_rows(rows).into_iter().map(describe)).join(". Also, ")).filter(|it| !it.is_empty())
    }
}
