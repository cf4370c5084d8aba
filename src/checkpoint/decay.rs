//! The search for decay in the newest checkpoint.
//!
//! A search of a large database outlasts many checkpoints, which share most of their files. So it reads the files in
//! the order of their checksums, and goes on in each newer checkpoint. The file `searched` keeps its place across a
//! restart.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use super::checksum::Pace;
use super::shared::FileVersion;
use super::{AtPath as _, Checkpoint, CheckpointFile, CheckpointStore, FileChecksum, MANIFEST, damage_of, is_deleted};

/// The file with the checksum and the name after which a search goes on.
const PLACE: &str = "searched";

/// The length that a search reads before it stores its place.
const PLACE_BYTES: u64 = 64 << 20;

/// A damaged checkpoint, and the description of its damage.
pub(crate) type DamageReport = (PathBuf, io::Error);

/// One pass through the files.
pub(crate) struct DecaySearch<'a> {
    store: &'a CheckpointStore,
    /// The checksum and the name of the last file that was read.
    passed: Option<(FileChecksum, String)>,
    /// The length that was read since the place was stored.
    unstored_bytes: u64,
}

impl<'a> DecaySearch<'a> {
    pub(crate) fn new(store: &'a CheckpointStore) -> DecaySearch<'a> {
        DecaySearch { store, passed: None, unstored_bytes: 0 }
    }

    /// Returns the rest of an interrupted search.
    pub(crate) fn interrupted(store: &'a CheckpointStore) -> Option<DecaySearch<'a>> {
        let path =
            Some(store.directory.join(PLACE)).filter(|path| path.symlink_metadata().is_ok_and(|it| it.is_file()));
        let text = fs::read_to_string(path?).ok()?;
        let (checksum, name) = text.split_once(' ')?;
        Some(DecaySearch { passed: Some((FileChecksum::parse(checksum)?, name.to_owned())), ..DecaySearch::new(store) })
    }

    /// Searches until it finds damage, or has read all files. Fails as interrupted if `pace` returns false.
    pub(crate) fn run(mut self, pace: Pace<'_>) -> io::Result<Option<DamageReport>> {
        let mut searched = None;
        let found = loop {
            let Some(path) = self.store.newest_path().filter(|path| searched.as_ref() != Some(path)) else {
                break None;
            };
            if let Some(found) = self.search(searched.insert(path), pace)? {
                break Some(found);
            }
        };
        let _ = fs::remove_file(self.store.directory.join(PLACE));
        Ok(found)
    }

    /// Reads the remaining files of a checkpoint for as long as it is the newest. Holds no lock meanwhile, so that the
    /// node can delete the checkpoint.
    fn search(&mut self, path: &Path, pace: Pace<'_>) -> io::Result<Option<DamageReport>> {
        let mut files = match Checkpoint::open_checked(path) {
            Ok(checkpoint) => checkpoint.manifest.files,
            Err(_) if is_deleted(path) => return Ok(None),
            Err(error) if error.kind() == ErrorKind::InvalidData => return Ok(Some((path.to_owned(), error))),
            Err(error) => return Err(error),
        };
        files.retain(|file| self.passed.as_ref().is_none_or(|(sum, name)| (file.checksum, &file.name) > (*sum, name)));
        files.sort_unstable_by(|one, other| (one.checksum, &one.name).cmp(&(other.checksum, &other.name)));
        for file in files {
            if self.store.newest_path().as_deref() != Some(path) {
                break;
            }
            if let Some(found) = self.read(path, &file, pace)? {
                return Ok(Some(found));
            }
            self.pass(file);
        }
        Ok(None)
    }

    /// Reads one file, unless the newest checkpoint no longer has it.
    fn read(&self, checkpoint: &Path, file: &CheckpointFile, pace: Pace<'_>) -> io::Result<Option<DamageReport>> {
        let [version, manifest] = [&file.name, MANIFEST].map(|name| FileVersion::at(&checkpoint.join(name)));
        let holder = || {
            let has_file = |newest: &Path| version.is_some() && FileVersion::at(&newest.join(&file.name)) == version;
            self.store.newest_path().filter(|newest| newest == checkpoint || has_file(newest))
        };
        let mut is_open = false;
        let mut is_replaced = false;
        let damage = file.find_damage(checkpoint, &mut |len_bytes| {
            is_open = true;
            is_replaced = holder().is_none();
            !is_replaced && pace(len_bytes)
        });
        let damage = if is_replaced { None } else { damage? };
        let Some((mut what, newest)) = damage.zip(holder()) else { return Ok(None) };
        if !is_open && newest != checkpoint {
            // The node may have deleted the file's name before it was opened.
            return self.read(&newest, file, pace);
        }
        if let Some((version, manifest)) = version.zip(manifest)
            && file.is_linked
            && version.fits(file, manifest)
        {
            let mark = self.store.directory.join(version.mark());
            if let Err(error) = fs::create_dir_all(&mark).at("create", &mark).and_then(|()| self.store.sync()) {
                what = format!("{what} ({error})");
            }
        }
        let damage = damage_of(&newest, &what);
        Ok(Some((newest, damage)))
    }

    fn pass(&mut self, file: CheckpointFile) {
        self.unstored_bytes += file.len_bytes;
        if self.unstored_bytes >= PLACE_BYTES {
            self.unstored_bytes = 0;
            // Only the creation of a new file follows no symbolic link. Without the file, a search begins anew.
            let path = self.store.directory.join(PLACE);
            let _ = fs::remove_file(&path);
            let _ = File::create_new(&path).and_then(|mut place| write!(place, "{} {}", file.checksum, file.name));
        }
        self.passed = Some((file.checksum, file.name));
    }
}
