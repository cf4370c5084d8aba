//! Notices that somebody writes to the newest checkpoint, without reading its files. An engine does that if it opens
//! them in place, or links them to its tables.

use std::io::ErrorKind;
use std::path::PathBuf;

use super::misuse::LengthsAndTimes;
use super::{Checkpoint, CheckpointStore};

/// The newest checkpoint and its files at the last look.
#[derive(Debug, Default)]
pub(crate) struct ChangeWatch(Option<(PathBuf, LengthsAndTimes)>);

impl ChangeWatch {
    /// Returns whether the newest checkpoint may have changed since the last call, or since it was finished.
    pub(crate) fn has_changed(&mut self, store: &CheckpointStore) -> bool {
        let newest = match store.newest() {
            Ok(Some(newest)) => newest,
            Ok(None) => return false,
            Err(error) => return error.kind() == ErrorKind::InvalidData,
        };
        let files = newest.lengths_and_times();
        let has_changed = match &self.0 {
            Some((path, before)) if *path == newest.path => *before != files,
            _ => !fits_manifest(&newest, &files),
        };
        self.0 = Some((newest.path, files));
        has_changed
    }
}

/// Returns whether each file has its listed length, and is no newer than the manifest.
fn fits_manifest(checkpoint: &Checkpoint, files: &LengthsAndTimes) -> bool {
    let Some(Some((_, finished_at))) = files.last() else { return false };
    let mut pairs = checkpoint.manifest.files.iter().zip(files);
    pairs.all(|(listed, found)| found.is_some_and(|(bytes, time)| bytes == listed.len_bytes && time <= *finished_at))
}
