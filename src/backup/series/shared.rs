//! The files of the checkpoints in a series. Each is stored once, under its SHA-256, however many full backups have it.
//!
//! A name also has a random part, so that a damaged file can be stored again under a new name. Hard links would not
//! help, because copying tools upload each link.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::names;
use crate::backup::files::file_error;
use crate::checkpoint::{CheckpointFile, Manifest, REPLICA};
use crate::os::random::random_u64;

const FILES: &str = "files";

/// The directory with the shared files. Its clones share the knowledge of which files were read and found sound.
#[derive(Clone, Debug)]
pub(crate) struct SharedFiles {
    pub(super) directory: PathBuf,
    verified: Arc<Mutex<HashSet<PathBuf>>>,
}

/// The copies of each file, by the text of its checksum.
pub(super) type FileCopies = HashMap<String, Vec<PathBuf>>;

pub(super) fn check_length(path: &Path, len_bytes: u64) -> Result<(), String> {
    match fs::metadata(path).map_err(|error| file_error(path, &error))?.len() {
        found if found == len_bytes => Ok(()),
        found => Err(format!("{} has {found} of its {len_bytes} bytes", path.display())),
    }
}

impl SharedFiles {
    pub(super) fn of_series(directory: &Path) -> SharedFiles {
        SharedFiles { directory: directory.join(FILES), verified: Arc::default() }
    }

    /// Returns the files that a backup would share if it were part of a series.
    pub(crate) fn beside(backup: &Path) -> SharedFiles {
        SharedFiles::of_series(&backup.join(".."))
    }

    /// Returns whether a series shares this file.
    pub(crate) fn takes(file: &CheckpointFile) -> bool {
        file.checksum.identifies_content() && file.name != REPLICA
    }

    pub(super) fn verified(&self) -> MutexGuard<'_, HashSet<PathBuf>> {
        self.verified.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets each file be read again at its next use.
    pub(crate) fn distrust(&self) {
        self.verified().clear();
    }

    pub(super) fn list(&self) -> Result<FileCopies, String> {
        let mut copies = FileCopies::new();
        for name in names(&self.directory)? {
            if let Some((checksum, _)) = name.split_once('-') {
                copies.entry(checksum.to_owned()).or_default().push(self.directory.join(&name));
            }
        }
        Ok(copies)
    }

    /// Returns a name that no copy of a file has had.
    pub(super) fn new_path(&self, file: &CheckpointFile) -> PathBuf {
        self.directory.join(format!("{}-{:08x}", file.checksum, random_u64() as u32))
    }

    /// Returns the length of the files of a checkpoint that the series would have to store.
    pub(crate) fn missing_bytes(&self, manifest: &Manifest) -> Result<u64, String> {
        let copies = self.list()?;
        let is_missing = |file: &&CheckpointFile| !copies.contains_key(&file.checksum.to_string());
        Ok(manifest.files.iter().filter(is_missing).map(|file| file.len_bytes).sum())
    }

    /// Checks that the checkpoint in `directory` has all its files, with their lengths.
    pub(super) fn check_lengths(&self, directory: &Path, manifest: &Manifest) -> Result<(), String> {
        self.locate_by(directory, manifest, |file, path| check_length(path, file.len_bytes)).map(drop)
    }

    /// Returns the path of a sound copy of each file of the checkpoint in `directory`.
    pub(crate) fn locate(&self, directory: &Path, manifest: &Manifest) -> Result<Vec<PathBuf>, String> {
        self.locate_by(directory, manifest, |file, path| self.verify(file, path))
    }

    /// Returns the first copy of each file that passes a check.
    fn locate_by(
        &self,
        directory: &Path,
        manifest: &Manifest,
        check: impl Fn(&CheckpointFile, &Path) -> Result<(), String>,
    ) -> Result<Vec<PathBuf>, String> {
        let mut copies = None;
        let mut paths = Vec::new();
        for file in &manifest.files {
            let own = directory.join(&file.name);
            let mut found = check(file, &own).map(|()| own.clone());
            if found.is_err() && SharedFiles::takes(file) && !own.exists() && self.directory.is_dir() {
                let copies = match &copies {
                    Some(copies) => copies,
                    None => copies.insert(self.list()?),
                };
                found = Err(format!("{}/{}-* is missing", self.directory.display(), file.checksum));
                for path in copies.get(&file.checksum.to_string()).into_iter().flatten() {
                    found = found.or_else(|_| check(file, path).map(|()| path.clone()));
                }
            }
            paths.push(found?);
        }
        Ok(paths)
    }

    /// Checks a copy of a file. Reads a shared file only once.
    pub(super) fn verify(&self, file: &CheckpointFile, path: &Path) -> Result<(), String> {
        let failed = |error| file_error(path, &error);
        if self.verified().contains(path) {
            return check_length(path, file.len_bytes);
        }
        if !file.matches(fs::File::open(path).map_err(failed)?, &mut |_| true).map_err(failed)? {
            return Err(format!("{} does not match its checksum", path.display()));
        }
        if path.starts_with(&self.directory) {
            self.verified().insert(path.to_owned());
        }
        Ok(())
    }
}
