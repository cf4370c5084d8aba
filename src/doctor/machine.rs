//! Reads the files in which a machine describes itself: `/sys`, `/proc`, `/dev` and its libraries.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

pub(super) use crate::os::affinity::parse_list;

/// A machine, as described by its files. Tests use another root directory.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    root: PathBuf,
}

/// Directories where the loader finds libraries, on common distributions.
const LIBRARY_DIRECTORIES: &[&str] = &[
    "usr/lib/x86_64-linux-gnu",
    "lib/x86_64-linux-gnu",
    "usr/lib/aarch64-linux-gnu",
    "usr/lib64",
    "lib64",
    "usr/local/lib",
    "usr/local/lib64",
    "usr/lib",
    "lib",
];

impl Machine {
    pub(super) fn this() -> Machine {
        Machine { root: "/".into() }
    }

    /// A machine described by the files under `root`.
    #[cfg(test)]
    pub(super) fn under(root: &Path) -> Machine {
        Machine { root: root.to_owned() }
    }

    /// Returns a path of this machine. `path` starts at the root, without a slash.
    pub(super) fn path(&self, path: impl AsRef<Path>) -> PathBuf {
        self.root.join(path)
    }

    /// Returns a file's text without surrounding space. `None` if the file is missing or unreadable.
    pub(super) fn read(&self, path: impl AsRef<Path>) -> Option<String> {
        std::fs::read_to_string(self.path(path)).ok().map(|text| text.trim().to_owned())
    }

    pub(super) fn number(&self, path: impl AsRef<Path>) -> Option<u64> {
        self.read(path)?.parse().ok()
    }

    /// Returns the names in a directory, ascending. Empty if the directory is missing.
    pub(super) fn list(&self, path: impl AsRef<Path>) -> Vec<String> {
        let Ok(entries) = std::fs::read_dir(self.path(path)) else { return Vec::new() };
        let names: BTreeSet<String> = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
        names.into_iter().collect()
    }

    pub(super) fn has(&self, path: impl AsRef<Path>) -> bool {
        self.path(path).exists()
    }

    /// Returns the first library whose file name starts with `begins`.
    pub(super) fn library(&self, begins: &str) -> Option<String> {
        let found = |directory: &&'static str| {
            self.list(directory)
                .into_iter()
                .find(|name| name.starts_with(begins))
                .map(|name| format!("/{directory}/{name}"))
        };
        LIBRARY_DIRECTORIES.iter().find_map(found)
    }

    /// Returns the kernel's version: 6.1 is (6, 1).
    pub(super) fn kernel(&self) -> Option<(u32, u32)> {
        let text = self.read("proc/sys/kernel/osrelease")?;
        let mut parts = text.split(|character: char| !character.is_ascii_digit());
        Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
    }
}

/// Returns the choice in brackets: `mq-deadline` for `none [mq-deadline] bfq`. Without brackets, returns the whole
/// text.
pub(super) fn parse_choice(text: &str) -> &str {
    let inner = text.split_once('[').and_then(|(_, rest)| rest.split_once(']'));
    inner.map_or(text.trim(), |(choice, _)| choice)
}
