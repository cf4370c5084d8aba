//! The files of a checkpoint that is being fetched. A transfer needs only the content that the node lacks.
//! ```text
//! fetched.unfinished/manifest   the manifest that is being fetched
//!                    PART       the bytes of one file that have arrived
//!                    whole/     the checkpoint, while it is verified
//! ```
//! A part has the name of its SHA-256, so it serves any later transfer from any peer. A CRC32C identifies no content,
//! so the part of such a file is named after its source.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use super::{AtPath as _, Checkpoint, CheckpointFile, CheckpointStore, FileChecksum, Manifest};
use super::{create_private, is_own, remove, write_manifest};

/// Directory of a transfer that is not complete.
const FETCHED: &str = "fetched.unfinished";

const WHOLE: &str = "whole";

/// The place from which a transfer takes a file.
enum FileOrigin {
    /// An own checkpoint has the content under this name.
    Own(Rc<Checkpoint>, String),
    Part {
        name: String,
        /// Whether an earlier attempt has written to it.
        is_resumed: bool,
    },
}

/// One attempt to fetch a checkpoint.
pub(crate) struct CheckpointTransfer<'a> {
    store: &'a CheckpointStore,
    /// The directory with the parts. Its manifest lists the files of the result.
    parts: Checkpoint,
    /// The origin of each listed file.
    origins: Vec<FileOrigin>,
}

/// The result of [`CheckpointTransfer::finish`].
pub(crate) enum TransferEnd {
    /// The newest checkpoint covers all that the fetched one does.
    Adopted(Checkpoint),
    /// Only content that was on this disk before is damaged. The next attempt fetches it.
    Stale(String),
    /// The source has sent a file with this damage.
    Damaged(String),
}

impl CheckpointStore {
    pub(super) fn fetched_path(&self) -> PathBuf {
        self.directory.join(FETCHED)
    }

    /// Deletes the rest of an interrupted transfer, if the newest checkpoint covers as much.
    pub(crate) fn remove_fetched(&self, newest: &Checkpoint) -> io::Result<()> {
        match Checkpoint::open(self.fetched_path()) {
            Ok(fetched) if !fetched.manifest.covers_more_than(&newest.manifest) => remove(&fetched.path),
            _ => Ok(()),
        }
    }

    /// Deletes the rest of any interrupted transfer.
    pub(crate) fn abandon_transfer(&self) {
        let _ = remove(&self.fetched_path());
    }
}

impl<'a> CheckpointTransfer<'a> {
    /// Plans the transfer of a checkpoint, and deletes the parts that it does not need. `source` differs between any
    /// two checkpoints. The own files with the checksums in `distrusted` are damaged.
    pub(crate) fn begin(
        store: &'a CheckpointStore,
        manifest: &Manifest,
        source: &str,
        distrusted: &HashSet<FileChecksum>,
    ) -> io::Result<CheckpointTransfer<'a>> {
        let directory = store.fetched_path();
        // A directory of another user could have links that lead the writes elsewhere.
        if !directory.symlink_metadata().is_ok_and(|found| found.is_dir() && is_own(&found)) {
            remove_entry(&directory)?;
            create_private(&directory).at("create", &directory)?;
        }
        let own = Vec::from_iter(store.open_all()?.into_iter().flatten().map(Rc::new));
        let mut held = HashMap::new();
        for checkpoint in own.iter().rev() {
            let is_usable =
                |file: &&CheckpointFile| file.checksum.identifies_content() && !distrusted.contains(&file.checksum);
            held.extend(
                checkpoint
                    .manifest
                    .files
                    .iter()
                    .filter(is_usable)
                    .map(|file| (file.checksum, (checkpoint, &file.name))),
            );
        }
        let origin_of = |(number, file): (usize, &CheckpointFile)| {
            let name = match held.get(&file.checksum) {
                Some(&(checkpoint, name)) => return FileOrigin::Own(Rc::clone(checkpoint), name.clone()),
                None if file.checksum.identifies_content() => file.checksum.to_string(),
                None => format!("{source}-{number}"),
            };
            FileOrigin::Part { is_resumed: directory.join(&name).exists(), name }
        };
        let origins = Vec::from_iter(manifest.files.iter().enumerate().map(origin_of));
        let needed: HashSet<&str> = origins.iter().filter_map(FileOrigin::part).collect();
        for entry in fs::read_dir(&directory).at("read", &directory)? {
            let entry = entry.at("read", &directory)?;
            if !entry.file_name().to_str().is_some_and(|name| needed.contains(name)) {
                remove_entry(&entry.path())?;
            }
        }
        write_manifest(&directory, &manifest.encode())?;
        Ok(CheckpointTransfer { store, parts: Checkpoint::open(directory)?, origins })
    }

    /// Returns each file that the node lacks: its position in the manifest, its length, and the path of its part.
    pub(crate) fn missing(&self) -> impl Iterator<Item = (usize, u64, PathBuf)> {
        let files = self.parts.manifest.files.iter().zip(&self.origins).enumerate();
        files.filter_map(|(at, (file, origin))| Some((at, file.len_bytes, self.parts.path.join(origin.part()?))))
    }

    /// Verifies all files, once the missing ones are durable, and adopts the checkpoint. Deletes damaged parts, and
    /// adds damaged files of own checkpoints to `distrusted`.
    pub(crate) fn finish(self, distrusted: &mut HashSet<FileChecksum>) -> io::Result<TransferEnd> {
        let whole = self.parts.path.join(WHOLE);
        create_private(&whole).at("create", &whole)?;
        let mut end = None;
        let mut damaged_parts = Vec::new();
        for (file, origin) in self.parts.manifest.files.iter().zip(&self.origins) {
            let Some(what) = self.place(file, origin, &whole)? else { continue };
            damaged_parts.extend(origin.part());
            match origin {
                FileOrigin::Part { is_resumed: false, .. } => end = Some(TransferEnd::Damaged(what)),
                // A power cut may have torn a resumed part.
                FileOrigin::Part { .. } | FileOrigin::Own(..) => {
                    distrusted.insert(file.checksum);
                    end.get_or_insert(TransferEnd::Stale(what));
                }
            }
        }
        if let Some(end) = end {
            damaged_parts.into_iter().try_for_each(|name| remove_entry(&self.parts.path.join(name)))?;
            return remove(&whole).map(|()| end);
        }
        write_manifest(&whole, &self.parts.manifest.encode())?;
        let adopted = self.store.adopt_verified(Checkpoint::open(whole)?)?;
        remove(&self.parts.path)?;
        distrusted.clear();
        Ok(TransferEnd::Adopted(adopted))
    }

    /// Puts a file into the directory `whole`, and describes its damage if it has any.
    fn place(&self, file: &CheckpointFile, origin: &FileOrigin, whole: &Path) -> io::Result<Option<String>> {
        let to = whole.join(&file.name);
        match origin {
            FileOrigin::Part { name, .. } => self.parts.link_or_copy(name, &to)?,
            FileOrigin::Own(checkpoint, name) => match checkpoint.link_or_copy(name, &to) {
                Err(error) if !matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                    return Ok(Some(error.to_string()));
                }
                placed => placed?,
            },
        }
        file.find_damage(whole, &mut |_| true)
    }
}

impl FileOrigin {
    fn part(&self) -> Option<&str> {
        match self {
            FileOrigin::Own(..) => None,
            FileOrigin::Part { name, .. } => Some(name),
        }
    }
}

/// Deletes a file or a directory, if it exists.
fn remove_entry(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        Ok(found) if found.is_dir() => remove(path),
        Ok(_) => fs::remove_file(path).at("delete", path),
        Err(_) => Ok(()),
    }
}
