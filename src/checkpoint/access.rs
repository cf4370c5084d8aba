//! Permissions. A checkpoint holds a whole database, so only its writer may use it, unless the node shares the store
//! with the engines of its group. Other users never get access.
//!
//! | Directory or file | Owner | The group may |
//! |---|---|---|
//! | the store | node | add directories; the sticky bit keeps it from renaming those of the node |
//! | a checkpoint that the engine writes | engine | write, so that the node can delete it |
//! | a checkpoint that the node fetches or merges | node | read |
//! | a file of a checkpoint | its writer | read |
//! | a file that an engine has linked | its writer | write, without which Linux allows no further link |
//!
//! Each writer sets group and mode itself, so no umask matters. A setgid bit would not help: the units forbid it, and a
//! file that the engine links or moves into a checkpoint keeps its group. The node follows no symbolic link in the
//! store when it changes or sends a file, because the link could lead to its log or its key.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, Metadata, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _, PermissionsExt as _, chown, lchown};
use std::path::Path;

use rustix::process::{getegid, geteuid, getgroups};

use super::{AtPath as _, CheckpointStore, MANIFEST, Manifest};
use crate::os::shell::shell_word;
use crate::types::ClusterId;

const PERMISSIONS: u32 = 0o777;
const STICKY: u32 = 0o1000;
const GROUP_ALL: u32 = 0o070;
const GROUP_READ: u32 = 0o040;
const GROUP_WRITE: u32 = 0o020;
const OWNER_READ: u32 = 0o400;
const OTHERS_ALL: u32 = 0o007;
const OTHERS_READ: u32 = 0o004;

/// The mode of each new directory, until it is shared.
const PRIVATE_DIRECTORY: u32 = 0o700;

/// The least mode of a shared checkpoint's directory.
const READABLE_DIRECTORY: u32 = 0o750;

/// The advice for a read-only store. systemd makes only the directory writable that exists at the engine's start.
pub(crate) const READ_ONLY_REMEDY: &str = "list the directory of the checkpoints in ReadWritePaths= of the engine's \
    unit, and restart the engine; a directory that was created anew needs only the restart";

/// The way in which this process shares its checkpoints.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sharing {
    group: u32,
    /// Whether another user owns the store, and deletes the checkpoints of this process.
    pub(super) is_guest: bool,
}

impl CheckpointStore {
    /// Checks that this process can write a checkpoint here, and can read the newest one. Leaves no file behind.
    ///
    /// # Errors
    /// If the process lacks a permission, or does not see the node's data directory. The error names the path and the
    /// remedy. A full disk or a damaged checkpoint is no error here.
    pub fn check_access(&self) -> io::Result<()> {
        let data_dir = self.directory.parent().filter(|parent| !parent.as_os_str().is_empty());
        if let Some(data_dir) = data_dir.filter(|data_dir| matches!(data_dir.try_exists(), Ok(false))) {
            let what = format!(
                "cannot use the checkpoints in {}: this process does not see {}; mount the node's data directory there",
                self.directory.display(),
                data_dir.display()
            );
            return Err(io::Error::new(ErrorKind::NotFound, what));
        }
        for error in [self.try_writing(), self.try_reading()].into_iter().filter_map(Result::err) {
            let remedy = match error.kind() {
                ErrorKind::PermissionDenied => self.permission_remedy(),
                ErrorKind::ReadOnlyFilesystem => READ_ONLY_REMEDY.to_owned(),
                _ => continue,
            };
            let what = format!("cannot use the checkpoints in {}: {error}; {remedy}", self.directory.display());
            return Err(io::Error::new(error.kind(), what));
        }
        Ok(())
    }

    fn try_writing(&self) -> io::Result<()> {
        let writer = self.begin(ClusterId(0), Vec::new())?;
        super::remove_wrapper(writer.path());
        Ok(())
    }

    fn try_reading(&self) -> io::Result<()> {
        let Some(newest) = self.newest()? else { return Ok(()) };
        newest.manifest.files.iter().try_for_each(|file| newest.open_file(&file.name).map(drop))
    }

    fn permission_remedy(&self) -> String {
        let user = geteuid().as_raw();
        // The innermost visible directory is the one that hides the rest.
        let visible = self.directory.ancestors().find(|path| path.symlink_metadata().is_ok());
        match visible.filter(|visible| *visible != self.directory) {
            Some(closed) if closed.join(".").metadata().is_err() => format!(
                "user {user} may not enter {}. Run the engine in the node's group, and run `chmod g+x {}`; a unit \
                 needs StateDirectoryMode=0710",
                closed.display(),
                shell_word(closed)
            ),
            _ => format!(
                "run the engine (user {user}) in the node's group, give that directory to the node's user, and restart \
                 the node"
            ),
        }
    }

    /// Creates the store if it is missing, for the user of this process alone.
    pub(crate) fn create(&self) -> io::Result<()> {
        let store = &self.directory;
        store.parent().map_or(Ok(()), fs::create_dir_all).at("create", store)?;
        DirBuilder::new().recursive(true).mode(PRIVATE_DIRECTORY).create(store).at("create", store)
    }

    /// Closes the store to other users, and to its group unless `is_shared`. An operator or an earlier release may have
    /// created it with any mode. The node calls it.
    pub(crate) fn close(&self, is_shared: bool) -> io::Result<()> {
        let found = fs::metadata(&self.directory).at("read", &self.directory)?;
        // The node itself may reach the store of another user through the group.
        let closed = if is_shared || !is_own(&found) { OTHERS_ALL } else { OTHERS_ALL | GROUP_ALL };
        set_mode(&self.directory, &found, found.mode() & !closed)
    }

    /// Opens the store, and the checkpoints that this process owns, to the group of this process. The node calls it.
    pub(crate) fn open_to_group(&self) -> io::Result<()> {
        let store = &self.directory;
        let found = fs::metadata(store).at("read", store)?;
        if is_own(&found) {
            if !is_member(found.gid()) {
                chown(store, None, Some(getegid().as_raw())).at("change the group of", store)?;
            }
            set_mode(store, &found, found.mode() | GROUP_ALL | STICKY)?;
        }
        let Some(sharing) = self.sharing()? else { return Ok(()) };
        for path in self.finished()? {
            if path.symlink_metadata().is_ok_and(|found| found.is_dir() && is_own(&found)) {
                sharing.share(&path)?;
            }
        }
        Ok(())
    }

    /// Returns `None` if the store is not shared with a group of this process.
    pub(super) fn sharing(&self) -> io::Result<Option<Sharing>> {
        let found = fs::metadata(&self.directory).at("read", &self.directory)?;
        let is_guest = !is_own(&found);
        // A umask can make a private store writable for its group, but not sticky.
        let is_shared = found.mode() & GROUP_WRITE != 0 && (is_guest || found.mode() & STICKY != 0);
        let may_use_group = is_member(found.gid()) || geteuid().is_root();
        Ok((is_shared && may_use_group).then_some(Sharing { group: found.gid(), is_guest }))
    }

    /// Shares a checkpoint of this process if the store is shared, and closes it otherwise.
    pub(super) fn share(&self, checkpoint: &Path) -> io::Result<()> {
        if let Some(sharing) = self.sharing()? {
            return sharing.share(checkpoint);
        }
        let found = checkpoint.symlink_metadata().at("read", checkpoint)?;
        // An engine may have replaced the directory. Some filesystems have no modes; the node warns of these.
        let _ = set_mode(checkpoint, &found, found.mode() & !(GROUP_ALL | OTHERS_ALL));
        Ok(())
    }
}

impl Sharing {
    /// Shares the directory and the files of a checkpoint that this process owns.
    pub(super) fn share(self, checkpoint: &Path) -> io::Result<()> {
        let found = checkpoint.symlink_metadata().at("read", checkpoint)?;
        self.set_group(checkpoint, &found)?;
        let readable = (found.mode() | READABLE_DIRECTORY) & !(GROUP_WRITE | OTHERS_ALL);
        set_mode(checkpoint, &found, if self.is_guest { readable | GROUP_WRITE } else { readable })?;
        let linked = linked_files(checkpoint);
        for entry in fs::read_dir(checkpoint).at("read", checkpoint)? {
            let path = entry.at("read", checkpoint)?.path();
            let found = path.symlink_metadata().at("read", &path)?;
            if found.is_file() {
                self.share_file(&path, &found, path.file_name().is_some_and(|name| linked.contains(name)))?;
            }
        }
        Ok(())
    }

    /// Changes only a file that needs it: a link to a readable file may belong to another user.
    fn share_file(self, path: &Path, found: &Metadata, is_linked: bool) -> io::Result<()> {
        let is_opened = is_linked && is_own(found);
        let granted = OWNER_READ | GROUP_READ | if is_opened { GROUP_WRITE } else { 0 };
        let is_reached = found.gid() == self.group || !is_opened && found.mode() & OTHERS_READ != 0;
        if is_reached && found.mode() & granted == granted {
            return Ok(());
        }
        self.set_group(path, found)?;
        set_mode(path, found, found.mode() | granted)
    }

    fn set_group(self, path: &Path, found: &Metadata) -> io::Result<()> {
        if found.gid() == self.group {
            return Ok(());
        }
        lchown(path, None, Some(self.group)).at("change the group of", path)
    }
}

/// Returns the names of the files that an engine has linked. There are none until the manifest is written.
fn linked_files(checkpoint: &Path) -> HashSet<OsString> {
    let path =
        Some(checkpoint.join(MANIFEST)).filter(|path| path.symlink_metadata().is_ok_and(|found| found.is_file()));
    let manifest = path.and_then(|path| Manifest::decode(&fs::read_to_string(path).ok()?).ok());
    manifest.into_iter().flat_map(|it| it.files).filter(|file| file.is_linked).map(|file| file.name.into()).collect()
}

/// Creates the directory of a checkpoint. No other user may add or read a file before it is shared.
pub(crate) fn create_private(directory: &Path) -> io::Result<()> {
    DirBuilder::new().mode(PRIVATE_DIRECTORY).create(directory)
}

/// Changes a mode if it differs. A change drops setuid and setgid bits, because the units refuse a mode with them.
fn set_mode(path: &Path, found: &Metadata, mode: u32) -> io::Result<()> {
    if mode == found.mode() {
        return Ok(());
    }
    fs::set_permissions(path, Permissions::from_mode(mode & (PERMISSIONS | STICKY))).at("change the mode of", path)
}

/// Returns whether the user of this process owns a file.
pub(crate) fn is_own(found: &Metadata) -> bool {
    found.uid() == geteuid().as_raw()
}

fn is_member(group: u32) -> bool {
    getegid().as_raw() == group || getgroups().is_ok_and(|groups| groups.iter().any(|own| own.as_raw() == group))
}
