//! The checksums of a checkpoint's files, and the search for files that do not match them.

use std::fmt;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use ring::digest::{Context, SHA256};

use super::{AtPath as _, CheckpointFile, Manifest, is_damage};
use crate::types::crc32c_append;

/// Length of one read.
const READ_BYTES: usize = 1 << 20;

/// Gets the length of each read. The reader fails as interrupted if it returns false.
pub(crate) type Pace<'a> = &'a mut dyn FnMut(usize) -> bool;

/// The checksum of a file. Its text has hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum FileChecksum {
    /// In version 1 of the manifest. It finds damage, but identifies no content: if each page of a file ends in its
    /// own CRC32C, the CRC32C of the file depends only on its length.
    Crc32c(u32),
    /// In version 2 of the manifest. Files with the same value have the same content.
    Sha256([u8; 32]),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChecksumKind {
    Crc32c,
    Sha256,
}

impl FileChecksum {
    pub(super) fn kind(self) -> ChecksumKind {
        match self {
            FileChecksum::Crc32c(_) => ChecksumKind::Crc32c,
            FileChecksum::Sha256(_) => ChecksumKind::Sha256,
        }
    }

    /// Returns whether files with this checksum have the same content.
    pub(crate) fn identifies_content(self) -> bool {
        self.kind() == ChecksumKind::Sha256
    }

    /// Reads the text of a checksum, whose length shows its kind.
    pub(super) fn parse(text: &str) -> Option<FileChecksum> {
        if text.len() == 8 {
            return u32::from_str_radix(text, 16).ok().map(FileChecksum::Crc32c);
        }
        let (high, low) = text.split_at_checked(32).filter(|(_, low)| low.len() == 32)?;
        let [high, low] = [high, low].map(|half| u128::from_str_radix(half, 16).map(u128::to_be_bytes).ok());
        Some(FileChecksum::Sha256(bytemuck::cast([high?, low?])))
    }
}

impl fmt::Display for FileChecksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FileChecksum::Crc32c(crc) => write!(f, "{crc:08x}"),
            FileChecksum::Sha256(bytes) => bytes.iter().try_for_each(|byte| write!(f, "{byte:02x}")),
        }
    }
}

impl ChecksumKind {
    /// Returns the length and the checksum of some content.
    pub(super) fn sum(self, content: impl Read, pace: Pace<'_>) -> io::Result<(u64, FileChecksum)> {
        match self {
            ChecksumKind::Crc32c => {
                let mut crc = 0;
                let len_bytes = read_all(content, pace, |bytes| crc = crc32c_append(crc, bytes))?;
                Ok((len_bytes, FileChecksum::Crc32c(crc)))
            }
            ChecksumKind::Sha256 => {
                let mut hash = Context::new(&SHA256);
                let len_bytes = read_all(content, pace, |bytes| hash.update(bytes))?;
                let hash = *hash.finish().as_ref().first_chunk().expect("a SHA-256 has 32 bytes");
                Ok((len_bytes, FileChecksum::Sha256(hash)))
            }
        }
    }
}

/// Passes all content to `take`, and returns its length.
fn read_all(mut content: impl Read, pace: Pace<'_>, mut take: impl FnMut(&[u8])) -> io::Result<u64> {
    let mut bytes = vec![0; READ_BYTES];
    let mut len_bytes = 0;
    loop {
        match content.read(&mut bytes) {
            Ok(0) => return Ok(len_bytes),
            Ok(read) if !pace(read) => return Err(io::ErrorKind::Interrupted.into()),
            Ok(read) => {
                take(&bytes[..read]);
                len_bytes += read as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

impl CheckpointFile {
    /// Returns whether some content is this file's.
    pub(crate) fn matches(&self, content: impl Read, pace: Pace<'_>) -> io::Result<bool> {
        Ok(self.checksum.kind().sum(content, pace)? == (self.len_bytes, self.checksum))
    }

    /// Describes the damage of the file in `directory`, if it has any. An error says nothing about the file: the
    /// process may lack descriptors, memory or rights, or `pace` has returned false.
    pub(crate) fn find_damage(&self, directory: &Path, pace: Pace<'_>) -> io::Result<Option<String>> {
        let name = &self.name;
        let path = directory.join(&self.name);
        match File::open(&path).and_then(|file| self.matches(file, pace)) {
            Ok(is_whole) => Ok((!is_whole).then(|| format!("{name} does not match its checksum"))),
            Err(error) if is_damage(&error) => Ok(Some(format!("{name}: {error}"))),
            Err(error) => Err(error).at("read", &path),
        }
    }
}

impl Manifest {
    /// Describes the first chosen file in `directory` that is missing or damaged, as [`CheckpointFile::find_damage`].
    pub(crate) fn find_damage(
        &self,
        directory: &Path,
        is_chosen: impl Fn(&str) -> bool,
        pace: Pace<'_>,
    ) -> io::Result<Option<String>> {
        let mut chosen = self.files.iter().filter(|file| is_chosen(&file.name));
        chosen.find_map(|file| file.find_damage(directory, pace).transpose()).transpose()
    }
}
