//! Notices that somebody writes to the newest checkpoint, without reading its files. An engine does that if it changes
//! a file that it has linked.

use std::io::ErrorKind;
use std::path::PathBuf;

use super::shared::FileVersion;
use super::{CheckpointStore, MANIFEST};

/// The newest checkpoint at the last look, with the version of each listed file and then of the manifest.
#[derive(Debug, Default)]
pub(crate) struct ChangeWatch(Option<(PathBuf, Vec<Option<FileVersion>>)>);

impl ChangeWatch {
    /// Returns whether the newest checkpoint may have changed since the last call, or since it was finished.
    pub(crate) fn has_changed(&mut self, store: &CheckpointStore) -> bool {
        let newest = match store.newest() {
            Ok(Some(newest)) => newest,
            Ok(None) => return false,
            Err(error) => return error.kind() == ErrorKind::InvalidData,
        };
        let listed = &newest.manifest.files;
        let names = listed.iter().map(|file| file.name.as_str()).chain([MANIFEST]);
        let found = Vec::from_iter(names.map(|name| FileVersion::at(&newest.path.join(name))));
        let has_changed = match (&self.0, found[listed.len()]) {
            (Some((path, before)), _) if *path == newest.path => *before != found,
            (_, Some(manifest)) => {
                !listed.iter().zip(&found).all(|(file, found)| found.is_some_and(|it| it.fits(file, manifest)))
            }
            (_, None) => true,
        };
        self.0 = Some((newest.path, found));
        has_changed
    }
}
