//! Holds the parts of a long transaction until its last part is safe. Each part has its length as a u32 before it.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::file::open_private;

pub(super) struct PartSpool {
    pub(super) name: String,
    pub(super) len_bytes: u64,
    file: File,
}

impl PartSpool {
    /// Opens a spool, and drops all after its first bytes.
    pub(super) fn open(directory: &Path, name: String, len_bytes: u64) -> io::Result<PartSpool> {
        let file = open_private(&directory.join(&name))?;
        file.set_len(len_bytes)?;
        Ok(PartSpool { name, len_bytes, file })
    }

    /// Returns the present parts. They stay readable when the spool grows or is deleted.
    pub(super) fn pin(&self) -> io::Result<PartSpool> {
        Ok(PartSpool { name: self.name.clone(), len_bytes: self.len_bytes, file: self.file.try_clone()? })
    }

    pub(super) fn append(&mut self, blocks: &[u8]) -> io::Result<()> {
        for bytes in [&(blocks.len() as u32).to_le_bytes(), blocks] {
            self.file.write_all_at(bytes, self.len_bytes)?;
            self.len_bytes += bytes.len() as u64;
        }
        Ok(())
    }

    pub(super) fn each_part(&self, visit: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut offset = 0;
        let mut blocks = Vec::new();
        while offset < self.len_bytes {
            let mut length = [0; 4];
            self.file.read_exact_at(&mut length, offset)?;
            blocks.resize(u64::from(u32::from_le_bytes(length)).min(self.len_bytes) as usize, 0);
            self.file.read_exact_at(&mut blocks, offset + 4)?;
            visit(&blocks)?;
            offset += 4 + blocks.len() as u64;
        }
        Ok(())
    }

    pub(super) fn copy_to(&self, mut file: &File) -> io::Result<()> {
        self.each_part(&mut |blocks| {
            file.write_all(&(blocks.len() as u32).to_le_bytes())?;
            file.write_all(blocks)
        })
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        plimsoll::sync_gently(&self.file)
    }
}
