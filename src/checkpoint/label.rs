//! The file `founding`, which tells the checkpoints of two clusters with one name apart. A manifest has only the name.
//! ```text
//! plimsoll-founding 1
//! founding 00c0ffee00c0ffee
//! end 01234567             CRC32C of all lines before
//! ```
//! This *label* speaks for all finished checkpoints beside it, and means nothing without them. Checkpoints without a
//! valid label count as the node's own, because earlier releases write none.
//!
//! Engines and peers do not read the label. Their node renames the checkpoints that it does not know to be its own.

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use rustix::fs::{Mode, OFlags};

use super::{AtPath as _, CheckpointStore, is_damage, remove};
use crate::types::{FoundingId, crc32c};

const LABEL: &str = "founding";

const HEAD: &str = "plimsoll-founding 1\nfounding ";

const LABEL_BYTES_MAX: u64 = 256;

fn encode(founding: FoundingId) -> String {
    let body = format!("{HEAD}{founding}\n");
    format!("{body}end {:08x}\n", crc32c(body.as_bytes()))
}

fn decode(text: &str) -> Option<FoundingId> {
    let number = u64::from_str_radix(text.strip_prefix(HEAD)?.lines().next()?, 16).ok()?;
    FoundingId::new(number).filter(|founding| encode(*founding) == text)
}

/// Returns the labels that a node's own checkpoints may have. A restore knows only the provisional id.
fn labels_of(own: FoundingId) -> [FoundingId; 2] {
    [own, own.provisional()]
}

fn extension_of(label: FoundingId) -> String {
    format!("of-{label}")
}

impl CheckpointStore {
    /// Fails if the checkpoints belong to another founding. Passes if `own` is not known.
    pub(crate) fn check_founding(&self, own: Option<FoundingId>) -> io::Result<()> {
        let Some((found, own)) = self.foreign_label(own).zip(own) else { return Ok(()) };
        if self.finished()?.is_empty() {
            return Ok(());
        }
        let what = format!(
            "{} has the checkpoints of another cluster: their founding is {found}, and the node's is {own}; mount the \
             right volume there, or an empty directory",
            self.directory.display()
        );
        Err(io::Error::new(ErrorKind::InvalidInput, what))
    }

    /// Renames the checkpoints whose label is not known to be the node's, so that nobody uses or deletes them. Returns
    /// the new paths.
    pub(crate) fn set_aside_foreign(&self, own: Option<FoundingId>) -> io::Result<Vec<PathBuf>> {
        let Some(found) = self.foreign_label(own) else { return Ok(Vec::new()) };
        let moved = self.set_aside(&extension_of(found))?;
        self.remove_label()?;
        Ok(moved)
    }

    /// Takes back the newest checkpoint of this founding that was set aside, unless the store has another by now.
    /// Deletes the superseded checkpoints of this founding.
    pub(crate) fn take_back(&self, own: FoundingId) -> io::Result<()> {
        for label in labels_of(own) {
            let mut aside = self.numbered(&format!(".{}", extension_of(label)))?;
            aside.retain(|(_, path)| path.extension().is_some());
            for (_, path) in aside.iter().rev() {
                let names = self.lock()?;
                if self.finished()?.is_empty() {
                    fs::rename(path, self.path_of(self.next_number()?)).at("rename", path)?;
                    names.sync_all().at("flush", &self.directory)?;
                } else {
                    remove(path)?;
                }
            }
        }
        Ok(())
    }

    /// Labels checkpoints that have no label, or completes their provisional label.
    pub(crate) fn label(&self, own: FoundingId) -> io::Result<()> {
        let is_due = self.read_label()?.is_none_or(|found| found != own && found == own.provisional());
        if !is_due || self.finished()?.is_empty() {
            return Ok(());
        }
        let path = self.directory.join(LABEL);
        let fresh = path.with_extension("new");
        // Only the creation of a new file follows no symbolic link.
        let _ = fs::remove_file(&fresh);
        let mut file = File::create_new(&fresh).at("create", &fresh)?;
        // A backup may run as another user. Some filesystems have no modes.
        let _ = file.set_permissions(Permissions::from_mode(0o644));
        file.write_all(encode(own).as_bytes()).and_then(|()| file.sync_all()).at("write", &fresh)?;
        fs::rename(&fresh, &path).at("rename", &fresh)?;
        self.sync()
    }

    /// Lets the checkpoints count as the node's own.
    pub(crate) fn remove_label(&self) -> io::Result<()> {
        let path = self.directory.join(LABEL);
        if !path.exists() {
            return Ok(());
        }
        fs::remove_file(&path).at("delete", &path)?;
        self.sync()
    }

    fn foreign_label(&self, own: Option<FoundingId>) -> Option<FoundingId> {
        self.read_label().ok()?.filter(|found| own.is_none_or(|own| !labels_of(own).contains(found)))
    }

    /// Returns `None` if the label is missing, is damaged, or has an unknown version.
    fn read_label(&self) -> io::Result<Option<FoundingId>> {
        let path = self.directory.join(LABEL);
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let file = rustix::fs::open(&path, flags, Mode::empty()).map(File::from).map_err(io::Error::from);
        let mut bytes = Vec::new();
        match file.and_then(|file| file.take(LABEL_BYTES_MAX).read_to_end(&mut bytes)) {
            Err(error) if is_damage(&error) => Ok(None),
            read => read.map(|_| decode(&String::from_utf8_lossy(&bytes))).at("read", &path),
        }
    }
}
