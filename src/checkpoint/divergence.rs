//! The marks with which an engine tells its node, and its later processes, that its tables or its `save` may be wrong.

use std::fs;
use std::io::{self, ErrorKind};

use super::{AtPath as _, CheckpointStore};
use crate::watermark::hints::TableStanding;

/// The names of the marks, the worse first. Each is a directory, because creating one follows no symbolic link.
const MARKS: [(TableStanding, &str); 2] = [(TableStanding::Diverged, "diverged"), (TableStanding::Doubted, "disputed")];

const LOAD_DIFFERS: &str = "load-differs";

impl CheckpointStore {
    fn mark(&self) -> Option<(TableStanding, &'static str)> {
        MARKS.into_iter().find(|(_, name)| self.directory.join(name).exists())
    }

    /// Returns the standing of the tables in these checkpoints.
    pub(crate) fn standing(&self) -> TableStanding {
        self.mark().map_or(TableStanding::Sound, |(standing, _)| standing)
    }

    /// Stores a standing durably. The new mark exists before the former mark goes.
    pub(crate) fn set_standing(&self, standing: TableStanding) -> io::Result<()> {
        for is_set in [true, false] {
            for (_, name) in MARKS.into_iter().filter(|(marked, _)| (*marked == standing) == is_set) {
                self.set_mark(name, is_set)?;
            }
        }
        self.sync()
    }

    /// Returns whether a load has given another digest than was saved, and nothing shows a mend since.
    pub(crate) fn has_differing_load(&self) -> bool {
        self.directory.join(LOAD_DIFFERS).exists()
    }

    pub(crate) fn set_differing_load(&self, differs: bool) -> io::Result<()> {
        self.set_mark(LOAD_DIFFERS, differs).and_then(|()| self.sync())
    }

    fn set_mark(&self, name: &str, is_set: bool) -> io::Result<()> {
        let path = self.directory.join(name);
        if is_set {
            return fs::create_dir_all(&path).at("create", &path);
        }
        match fs::remove_dir(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed.at("delete", &path),
        }
    }

    /// Returns whether these checkpoints may hold the tables of an engine that a majority has outvoted.
    #[cfg(feature = "node")]
    pub(crate) fn has_diverged(&self) -> bool {
        self.standing() == TableStanding::Diverged
    }

    /// Fails if the checkpoints must not be copied.
    pub(crate) fn check_standing(&self) -> io::Result<()> {
        let Some((_, name)) = self.mark() else { return Ok(()) };
        Err(io::Error::other(format!(
            "the tables of this node's engine differ from other engines, so its checkpoints may be wrong; use another \
             node, or run `plimsoll resync` first. If these tables are right or the last copy, stop the engine and \
             delete {}",
            self.directory.join(name).display()
        )))
    }
}
