//! Keeps the old blocks that pinned snapshots still need, in a file without a name.
//!
//! Only the newest pin gets a block before it changes, and a read looks through all later pins. So a change costs one
//! copy however many readers there are, and no reader holds more than one copy of the database.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use super::protocol::{BLOCK_BYTES, FileBlock};

/// An unused file of more slots than this is emptied.
const SPARE_SLOTS: u64 = 1024;

pub(super) struct KeptBlocks {
    file: File,
    slots: u64,
    free: Vec<u64>,
    pins: BTreeMap<u64, VersionPin>,
}

#[derive(Default)]
struct VersionPin {
    readers: usize,
    blocks: u32,
    /// The slot of each block that has changed between this version and the next pinned version.
    kept: HashMap<u32, u64>,
}

impl KeptBlocks {
    pub(super) fn new(file: File) -> KeptBlocks {
        KeptBlocks { file, slots: 0, free: Vec::new(), pins: BTreeMap::new() }
    }

    /// Pins the present version, which has this number of blocks.
    pub(super) fn pin(&mut self, version: u64, blocks: u32) {
        self.pins.entry(version).or_insert_with(|| VersionPin { blocks, ..VersionPin::default() }).readers += 1;
    }

    pub(super) fn unpin(&mut self, version: u64) {
        let Some(pin) = self.pins.get_mut(&version) else { return };
        pin.readers -= 1;
        if pin.readers > 0 {
            return;
        }
        let kept = self.pins.remove(&version).unwrap_or_default().kept;
        let mut earlier = self.pins.range_mut(..version).next_back().map(|(_, pin)| pin);
        for (block, slot) in kept {
            match earlier.as_mut().filter(|pin| pin.lacks(block)) {
                Some(pin) => drop(pin.kept.insert(block, slot)),
                None => self.free.push(slot),
            }
        }
        if self.pins.is_empty() && self.slots > SPARE_SLOTS && self.file.set_len(0).is_ok() {
            self.slots = 0;
            self.free = Vec::new();
        }
    }

    /// Returns whether a snapshot needs the block's present bytes.
    pub(super) fn needs(&self, block: u32) -> bool {
        self.pins.last_key_value().is_some_and(|(_, pin)| pin.lacks(block))
    }

    /// Call this before a block changes.
    pub(super) fn keep(&mut self, block: u32, bytes: &FileBlock) -> io::Result<()> {
        let Some(pin) = self.pins.values_mut().next_back().filter(|pin| pin.lacks(block)) else { return Ok(()) };
        let slot = self.free.pop().unwrap_or(self.slots);
        self.slots = self.slots.max(slot + 1);
        self.file.write_all_at(bytes, slot * BLOCK_BYTES as u64)?;
        pin.kept.insert(block, slot);
        Ok(())
    }

    /// Reads a block of a pinned version. Returns false if the block has not changed since.
    pub(super) fn read(&self, version: u64, block: u32, bytes: &mut FileBlock) -> io::Result<bool> {
        match self.pins.range(version..).find_map(|(_, pin)| pin.kept.get(&block)) {
            Some(slot) => self.file.read_exact_at(bytes, slot * BLOCK_BYTES as u64).map(|()| true),
            None => Ok(false),
        }
    }
}

impl VersionPin {
    fn lacks(&self, block: u32) -> bool {
        block < self.blocks && !self.kept.contains_key(&block)
    }
}
