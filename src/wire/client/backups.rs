//! The request about continuous backups. It goes to shard 0, and needs the level of release 0.2.0.
//!
//! Its body is one [`BackupRow`]. The answer has a row for each backup that the node then knows, instead of records. It
//! is `Busy` if the node knows too many backups for a further one.

use alloc::string::String;
use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use super::{BACKUPS, Request, RequestRow};
use crate::types::{NodeSet, ShardId, SharedBytes};
use crate::wire::DecodeError;

/// The length of the end of a directory's path that identifies a backup.
const DIRECTORY_BYTES: usize = 256;

/// The silence, and the lag beyond a backup's period, from which on a backup has a problem.
const PATIENCE_MS: u64 = 30_000;

/// The effect of a request on the backups that a node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BackupChange {
    /// Changes nothing.
    List,
    /// Says that the backup runs.
    Report,
    /// Lets the node forget the backup.
    Retire,
}

/// A continuous backup. Its node and its directory identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct BackupRow {
    /// The node beside which it runs.
    pub(crate) node: u32,
    /// The random ids of its files, and of its process. The process is 0 if it has not reported since the node's start.
    pub(crate) series: u32,
    pub(crate) run: u32,
    /// In a report: 0 if the process has never had all commits. It knows only a part of its lag then.
    pub(crate) has_been_current: u32,
    /// The backup can restore every commit that is older than this.
    pub(crate) lag_ms: u64,
    /// The time between two of its steps.
    pub(crate) period_ms: u64,
    /// In an answer: the time since its last report, or since the node's start.
    pub(crate) silence_ms: u64,
    /// In an answer: the nodes whose engines have diverged since the backup has last confirmed them. In a report: the
    /// nodes that the backup confirms, because its steps doubt their checkpoints.
    pub(crate) diverged: NodeSet,
    /// The path, padded with zeros.
    pub(crate) directory: [u8; DIRECTORY_BYTES],
}

impl BackupRow {
    /// Returns the row that names a backup. A long path loses its beginning.
    #[cfg(any(feature = "client", test))]
    pub(crate) fn named(node: crate::types::NodeId, directory: &[u8]) -> BackupRow {
        let mut row = BackupRow { node: node.0, ..BackupRow::zeroed() };
        let end = &directory[directory.len().saturating_sub(DIRECTORY_BYTES)..];
        row.directory[..end.len()].copy_from_slice(end);
        row
    }

    /// Returns whether two rows name the same backup.
    pub(crate) fn is_at(&self, other: &BackupRow) -> bool {
        self.node == other.node && self.directory == other.directory
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.silence_ms >= PATIENCE_MS
    }

    pub(crate) fn lags(&self) -> bool {
        self.lag_ms >= self.period_ms.saturating_add(PATIENCE_MS)
    }

    /// Returns the path as text without control characters.
    #[cfg_attr(not(feature = "client"), expect(dead_code))]
    pub(crate) fn directory(&self) -> String {
        let text = String::from_utf8_lossy(&self.directory);
        text.trim_end_matches('\0').replace(char::is_control, "\u{fffd}")
    }

    pub(crate) fn decode_all(body: &[u8]) -> Option<Vec<BackupRow>> {
        let (rows, rest) = body.as_chunks::<{ size_of::<BackupRow>() }>();
        rest.is_empty().then(|| rows.iter().map(|row| bytemuck::pod_read_unaligned(row)).collect())
    }
}

impl BackupChange {
    pub(super) fn row(self, request: u64, shard: ShardId) -> RequestRow {
        let body_bytes = size_of::<BackupRow>() as u32;
        RequestRow { kind: BACKUPS, flag: self as u8, shard: shard.0, request, body_bytes, ..RequestRow::default() }
    }
}

pub(super) fn backups_from_row<'a>(
    row: &RequestRow,
    shard: ShardId,
    next_bytes: impl FnOnce(u32) -> Result<SharedBytes<'a>, DecodeError>,
) -> Result<Request<'a>, DecodeError> {
    let all = [BackupChange::List, BackupChange::Report, BackupChange::Retire];
    let change = all.get(usize::from(row.flag)).copied().ok_or(DecodeError::Field("change"))?;
    if row.body_bytes as usize != size_of::<BackupRow>() || shard != ShardId(0) {
        return Err(DecodeError::Field("backup"));
    }
    Ok(Request::Backups { request: row.request, shard, change, backup: next_bytes(row.body_bytes)? })
}
