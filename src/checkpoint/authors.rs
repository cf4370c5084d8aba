//! Keeps the checkpoints of the wrong engines from counting: those of another founding, and those of a diverged engine.

use std::path::PathBuf;
use std::{fs, io};

use super::{AtPath as _, Checkpoint, CheckpointStore, Manifest, remove};
use crate::os::random::random_u64;
use crate::types::NodeSet;

/// A node's knowledge of the authors whose checkpoints it must not use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AuthorRule {
    /// The node's history, if it knows it.
    pub(crate) history: Option<u64>,
    pub(crate) diverged: NodeSet,
}

/// The reason why a checkpoint does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WrongAuthor {
    #[error("it belongs to another cluster of the same name; check that the right volume is mounted")]
    Foreign,
    #[error("it is from an engine whose tables have diverged")]
    Diverged,
}

impl WrongAuthor {
    fn extension(self) -> &'static str {
        match self {
            WrongAuthor::Foreign => "foreign",
            WrongAuthor::Diverged => "diverged",
        }
    }
}

impl AuthorRule {
    pub(crate) fn check(&self, manifest: &Manifest) -> Result<(), WrongAuthor> {
        match manifest.author {
            Some(author) if self.history.is_some_and(|own| own != author.history) => Err(WrongAuthor::Foreign),
            Some(author) if self.diverged.contains(author.node) => Err(WrongAuthor::Diverged),
            _ => Ok(()),
        }
    }
}

impl CheckpointStore {
    /// Renames the checkpoints of wrong authors, so that nobody uses them. Returns the new paths.
    pub(crate) fn set_aside_by(&self, rule: AuthorRule) -> io::Result<Vec<(PathBuf, WrongAuthor)>> {
        let mut moved = Vec::new();
        for Checkpoint { path, manifest, .. } in self.open_all()?.into_iter().flatten() {
            let Err(why) = rule.check(&manifest) else { continue };
            // The checkpoint's number is free again afterwards.
            let aside = path.with_extension(format!("{:08x}.{}", random_u64() as u32, why.extension()));
            fs::rename(&path, &aside).at("rename", &path)?;
            self.sync()?;
            moved.push((aside, why));
        }
        Ok(moved)
    }

    /// Deletes the checkpoints of diverged engines that were set aside. Call it once a sound one replaces them.
    pub(crate) fn remove_diverged(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.directory).at("read", &self.directory)? {
            let path = entry.at("read", &self.directory)?.path();
            if path.extension().is_some_and(|it| it == WrongAuthor::Diverged.extension()) {
                remove(&path)?;
            }
        }
        Ok(())
    }
}
