//! The blocks that a transaction has written. They stay private until the commit.

use std::collections::BTreeMap;
use std::io;

use crate::journal::ScratchFile;
use crate::protocol::{BLOCK_BYTES, FileBlock};

#[derive(Default)]
pub(crate) struct WrittenBlocks {
    file: ScratchFile,
    /// The offset of each block in the file.
    offsets: BTreeMap<u32, u64>,
    end: u64,
}

impl WrittenBlocks {
    pub(crate) fn has(&self, block: u32) -> bool {
        self.offsets.contains_key(&block)
    }

    pub(crate) fn count(&self) -> usize {
        self.offsets.len()
    }

    /// Reads from a block at an offset. Returns false if the block was not written.
    pub(crate) fn read(&mut self, block: u32, within: usize, bytes: &mut [u8]) -> io::Result<bool> {
        let Some(offset) = self.offsets.get(&block) else { return Ok(false) };
        self.file.read_at(bytes, offset + within as u64).map(|_| true)
    }

    pub(crate) fn write(&mut self, block: u32, bytes: &FileBlock) -> io::Result<()> {
        let offset = *self.offsets.entry(block).or_insert(self.end);
        self.end = self.end.max(offset + BLOCK_BYTES as u64);
        self.file.write_at(bytes, offset)
    }

    /// Forgets the blocks from this number on.
    pub(crate) fn truncate(&mut self, blocks: u32) {
        self.offsets.split_off(&blocks);
    }

    /// Removes the first block, and returns its number.
    pub(crate) fn take_first(&mut self, bytes: &mut FileBlock) -> io::Result<Option<u32>> {
        let Some((block, offset)) = self.offsets.pop_first() else { return Ok(None) };
        self.file.read_at(bytes, offset).map(|_| Some(block))
    }
}
