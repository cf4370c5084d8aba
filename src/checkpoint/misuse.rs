//! Finds the mistakes that would leave a checkpoint without its tables, or give an engine wrong tables.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::SystemTime;
use std::{fs, io};

use super::{AtPath as _, Checkpoint, CheckpointWriter, MANIFEST, REPLICA};
use crate::logging::{Level, log};
use crate::types::ClusterId;

/// The length and the time of modification of each listed file, and then of the manifest. `None` for a missing file.
pub(super) type LengthsAndTimes = Vec<Option<(u64, SystemTime)>>;

/// Returns whether a path is a file that is not empty, or a directory with such a file at any depth.
fn has_content(path: &Path) -> bool {
    if path.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return fs::read_dir(path).into_iter().flatten().flatten().any(|entry| has_content(&entry.path()));
    }
    path.metadata().is_ok_and(|found| found.len() > 0)
}

/// Warns once of content beside a checkpoint's directory. Only the engine's developer knows whether it is temporary.
fn warn_of_stray(stray: &Path) {
    static WARNED: Once = Once::new();
    let what = "lies outside of the checkpoint's directory, and is deleted; if the engine needs it, put a slash \
                between the directory and the name";
    WARNED.call_once(|| log(Level::Warning, format_args!("{} {what}", stray.display())));
}

impl CheckpointWriter {
    /// Fails if the engine has written only beside the directory, where its files would be deleted. An engine with
    /// files in the directory may leave temporary files beside it, and gets a warning if they have content.
    pub(crate) fn check_strays(&self) -> io::Result<()> {
        if let Some(stray) = self.tolerated_stray()? {
            warn_of_stray(&stray);
        }
        Ok(())
    }

    /// Returns a path beside the directory that has content. Fails if all files lie beside the directory.
    pub(super) fn tolerated_stray(&self) -> io::Result<Option<PathBuf>> {
        let Some(wrapper) = self.path.parent() else { return Ok(None) };
        let mut tolerated = None;
        for entry in fs::read_dir(wrapper).at("read", wrapper)? {
            let stray = entry.at("read", wrapper)?.path();
            if stray == self.path {
                continue;
            }
            if !self.has_engine_file() {
                let what = format!(
                    "{} lies outside of the checkpoint's directory; put a slash between the directory and the name, \
                     or delete it before `save` returns if it is temporary",
                    stray.display()
                );
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            }
            if has_content(&stray) {
                tolerated = Some(stray);
            }
        }
        Ok(tolerated)
    }

    /// Returns whether the engine has written any file into the directory.
    pub(crate) fn has_engine_file(&self) -> bool {
        fs::read_dir(&self.path).into_iter().flatten().flatten().any(|entry| entry.file_name() != REPLICA)
    }
}

impl Checkpoint {
    /// Fails if the checkpoint is from a cluster with another name.
    pub(crate) fn check_cluster(&self, cluster: ClusterId) -> io::Result<()> {
        if self.manifest.cluster == cluster {
            return Ok(());
        }
        let what =
            format!("{} belongs to another cluster; mount the right volume, or move it away", self.path.display());
        Err(io::Error::new(io::ErrorKind::InvalidInput, what))
    }

    /// Runs a function that must only read the files. Returns its result, and the damage that it has done. Reads the
    /// files only if a length or a time of modification has changed.
    pub(crate) fn lend<T>(&self, reader: impl FnOnce() -> T) -> (T, Option<io::Error>) {
        let before = self.lengths_and_times();
        let result = reader();
        if self.lengths_and_times() == before {
            return (result, None);
        }
        (result, Checkpoint::open_verified(&self.path, &mut |_| true).err())
    }

    pub(super) fn lengths_and_times(&self) -> LengthsAndTimes {
        let names = self.manifest.files.iter().map(|file| file.name.as_str()).chain([MANIFEST]);
        names.map(|name| self.path.join(name).metadata().and_then(|it| Ok((it.len(), it.modified()?))).ok()).collect()
    }
}
