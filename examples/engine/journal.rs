//! Journals of a process, in files that survive its death. Each entry is one unbuffered write, and a killed process
//! does not lose data that the kernel has accepted.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::common::number;

/// An entry is two numbers of 8 bytes.
const NOTE_BYTES: usize = 16;

#[derive(Debug)]
pub(crate) struct Journal {
    file: File,
    bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum JournalKind {
    /// Ids of executed transactions: the first id and their number. Written before they are submitted.
    Begun,
    /// Replies to clients: a transaction's id, and its latency in microseconds. This entry is the reply.
    Released,
}

impl JournalKind {
    fn prefix(self) -> &'static str {
        match self {
            JournalKind::Begun => "begun-",
            JournalKind::Released => "released-",
        }
    }

    fn path(self, directory: &Path, name: &str) -> PathBuf {
        directory.join(format!("{}{name}", self.prefix()))
    }
}

impl Journal {
    pub(crate) fn create(of: JournalKind, directory: &Path, name: &str) -> io::Result<Journal> {
        let file = File::options().append(true).create_new(true).open(of.path(directory, name))?;
        Ok(Journal { file, bytes: Vec::new() })
    }

    pub(crate) fn note(&mut self, notes: impl IntoIterator<Item = (u64, u64)>) -> io::Result<()> {
        self.bytes.clear();
        for (first, second) in notes {
            self.bytes.extend_from_slice(&first.to_le_bytes());
            self.bytes.extend_from_slice(&second.to_le_bytes());
        }
        self.file.write_all(&self.bytes)
    }
}

/// Reads all entries of all processes. An entry cut off by a kill is ignored.
pub(crate) fn read_all(of: JournalKind, directory: &Path) -> io::Result<Vec<(u64, u64)>> {
    let mut notes = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(of.prefix()) {
            let bytes = fs::read(entry.path())?;
            let (whole, _) = bytes.as_chunks::<NOTE_BYTES>();
            notes.extend(whole.iter().map(|note| (number(&note[..8]), number(&note[8..]))));
        }
    }
    Ok(notes)
}
