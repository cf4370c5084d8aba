//! The continuous backups that a cluster knows, and their retirement.

use core::time::Duration;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use crate::client::{Client, ClientError, after};
use crate::types::{NodeId, ShardId};
use crate::wire::client::{BackupChange, BackupRow, Request};

/// A continuous backup, as the nodes know it from its reports.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContinuousBackup {
    /// The node beside which it runs.
    pub node: NodeId,
    /// Its directory on that node's machine. A long path lacks its beginning.
    pub directory: String,
    /// The backup can restore every commit that is older than this, if it [is heard](ContinuousBackup::is_heard).
    pub lag: Duration,
    /// The time since a node has last heard it.
    pub silence: Duration,
    /// Whether an answering node has heard it since that node's start. Otherwise both times count from that start.
    pub is_heard: bool,
    pub(crate) series: u32,
    pub(crate) run: u32,
}

impl From<&BackupRow> for ContinuousBackup {
    fn from(row: &BackupRow) -> ContinuousBackup {
        ContinuousBackup {
            node: NodeId(row.node),
            directory: row.directory(),
            lag: Duration::from_millis(row.lag_ms),
            silence: Duration::from_millis(row.silence_ms),
            is_heard: row.run != 0,
            series: row.series,
            run: row.run,
        }
    }
}

/// Returns the row that names the backup in a directory, however its path is written.
pub(crate) fn name_backup(node: NodeId, directory: &Path) -> BackupRow {
    let absolute = std::path::absolute(directory).unwrap_or_else(|_| directory.to_owned());
    BackupRow::named(node, absolute.components().collect::<PathBuf>().as_os_str().as_bytes())
}

/// Joins the rows of several nodes. The node that has heard a backup last speaks for it, or else the node that
/// has run longest.
pub(super) fn join_rows(rows: impl Iterator<Item = BackupRow>) -> Vec<ContinuousBackup> {
    let mut all = Vec::from_iter(rows.map(|row| ContinuousBackup::from(&row)));
    let rank = |it: &ContinuousBackup| if it.is_heard { it.silence } else { Duration::MAX - it.silence };
    all.sort_by(|a, b| (a.node, &a.directory, rank(a)).cmp(&(b.node, &b.directory, rank(b))));
    all.dedup_by(|a, b| a.node == b.node && a.directory == b.directory);
    all
}

impl Client {
    /// Returns the backups that a node knows after a change. The cluster must have the level of this release.
    pub(crate) fn change_backups(
        &mut self,
        node: NodeId,
        change: BackupChange,
        backup: &BackupRow,
        timeout: Duration,
    ) -> Result<Vec<BackupRow>, ClientError> {
        let shard = ShardId(0);
        let backup = bytemuck::bytes_of(backup).into();
        let answer =
            self.request(node, shard, after(timeout), |request| Request::Backups { request, shard, change, backup });
        let rows = BackupRow::decode_all(&answer?.into_records(node)?.bytes);
        rows.ok_or_else(|| ClientError::malformed(node, "a list of backups with a wrong length"))
    }

    /// Returns the backups that any answering node knows, or `None` if none has the level for that. Fails if no node
    /// answers.
    #[cfg(feature = "node")]
    pub(crate) fn continuous_backups(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<Vec<ContinuousBackup>>, ClientError> {
        let mut rows: Option<Vec<BackupRow>> = None;
        let mut errors = Vec::new();
        let members = self.known_members().to_vec();
        for &(node, _) in &members {
            let known = self.health(node, ShardId(0), timeout).and_then(|report| {
                let has_risen =
                    crate::types::ClusterLevel::from_number(report.level) == crate::types::ClusterLevel::Own;
                let any = bytemuck::Zeroable::zeroed();
                has_risen.then(|| self.change_backups(node, BackupChange::List, &any, timeout)).transpose()
            });
            match known {
                Ok(Some(known)) => rows.get_or_insert_default().extend(known),
                Ok(None) => {}
                Err(error) => errors.push(error),
            }
        }
        if errors.len() == members.len() {
            return Err(ClientError::combine(errors));
        }
        Ok(rows.map(|rows| join_rows(rows.into_iter())))
    }

    /// Lets one node forget the continuous backup in a directory beside `beside`. Call it for every node. Returns
    /// whether the node has known that backup. A backup that still runs becomes known again.
    ///
    /// # Errors
    /// If the node does not answer within `timeout`, runs an earlier release, or the client is no operator.
    pub fn retire_backup(
        &mut self,
        node: NodeId,
        beside: NodeId,
        directory: &Path,
        timeout: Duration,
    ) -> Result<bool, ClientError> {
        let named = name_backup(beside, directory);
        let known = self.change_backups(node, BackupChange::List, &named, timeout)?;
        // The text of a path that has lost its beginning or a control character names its backup, too.
        let is_named = |row: &&BackupRow| row.is_at(&named) || row.node == beside.0 && *row.directory() == *directory;
        let Some(row) = known.iter().find(is_named) else { return Ok(false) };
        self.change_backups(node, BackupChange::Retire, row, timeout).map(|_| true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restarted_node_does_not_hide_a_lag() {
        let row = |run, ms| BackupRow { run, lag_ms: ms, silence_ms: ms, ..BackupRow::named(NodeId(1), b"/a") };
        let joined = |rows: [BackupRow; 3]| join_rows(rows.into_iter()).pop().map(|it| (it.lag.as_secs(), it.is_heard));
        assert_eq!(joined([row(0, 1000), row(7, 90_000), row(7, 36_000)]), Some((36, true)));
        assert_eq!(joined([row(0, 1000), row(0, 9000), row(0, 3000)]), Some((9, false)));
    }
}
