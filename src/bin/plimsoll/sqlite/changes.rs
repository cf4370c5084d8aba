//! The file `changes`, which the engine shares with its readers. The extension compiles this file, too.
//!
//! Readers take blocks straight from the database's file, while the engine overwrites it. The engine notes a change
//! before it writes a block, and a reader looks for a note after it has read one. No reader can thus delay the engine.
#![allow(unsafe_code, reason = "memory that processes share")]

use std::fs::File;
use std::io;
use std::ptr::{NonNull, null_mut};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use rustix::mm::{MapFlags, ProtFlags, mmap, munmap};

use super::protocol::SnapshotPlace;

/// Blocks share a slot if their numbers differ by a multiple of this number.
const BLOCK_SLOTS: usize = 1 << 16;

/// The number of transactions whose tokens are remembered.
const COMMIT_SLOTS: usize = 1 << 18;

pub(crate) const CHANGES_BYTES: u64 = size_of::<ChangeSlots>() as u64;

#[repr(C)]
struct ChangeSlots {
    opening: AtomicU64,
    /// The version in which a block has last changed.
    blocks: [AtomicU64; BLOCK_SLOTS],
    /// The change counter before a transaction, and the transaction's token.
    commits: [AtomicU64; COMMIT_SLOTS],
}

pub(crate) struct ChangeMap(NonNull<ChangeSlots>);

// SAFETY: the memory holds only atomics.
unsafe impl Send for ChangeMap {}

impl ChangeMap {
    /// Maps the file. Only a map that `writes` may note anything.
    pub(crate) fn new(file: &File, writes: bool) -> io::Result<ChangeMap> {
        if file.metadata()?.len() != CHANGES_BYTES {
            return Err(io::Error::other("the file `changes` has the wrong length"));
        }
        let access = if writes { ProtFlags::READ | ProtFlags::WRITE } else { ProtFlags::READ };
        // SAFETY: the mapping is new, and no engine shortens the file.
        let start = unsafe { mmap(null_mut(), CHANGES_BYTES as usize, access, MapFlags::SHARED, file, 0) }?;
        NonNull::new(start.cast()).map(ChangeMap).ok_or_else(|| io::ErrorKind::OutOfMemory.into())
    }

    fn slots(&self) -> &ChangeSlots {
        // SAFETY: the mapping lives as long as `self`, and any bytes are valid atomics.
        unsafe { self.0.as_ref() }
    }

    /// Voids the snapshots that an earlier process has given out, and counts versions from 0 again.
    pub(crate) fn reopen(&self, opening: u64) {
        self.slots().opening.store(opening, Ordering::SeqCst);
        for slot in &self.slots().blocks {
            slot.store(0, Ordering::Release);
        }
    }

    /// Call this before the block changes in the file.
    pub(crate) fn note_block(&self, block: u32, version: u64) {
        self.slots().blocks[block as usize % BLOCK_SLOTS].store(version, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Returns whether a block that was read before this call belongs to the snapshot for certain.
    #[allow(dead_code, reason = "only the extension reads")]
    pub(crate) fn is_unchanged(&self, block: u32, snapshot: &SnapshotPlace) -> bool {
        // Memory that is mapped for reading allows only relaxed loads.
        fence(Ordering::Acquire);
        let version = self.slots().blocks[block as usize % BLOCK_SLOTS].load(Ordering::Relaxed);
        fence(Ordering::Acquire);
        version <= snapshot.version && self.slots().opening.load(Ordering::Relaxed) == snapshot.opening
    }

    pub(crate) fn note_commit(&self, counter: u32, token: u32) {
        let entry = u64::from(counter) << 32 | u64::from(token);
        self.slots().commits[counter as usize % COMMIT_SLOTS].store(entry, Ordering::Relaxed);
    }

    /// Returns the token of the transaction that has followed a change counter, if that is still known.
    pub(crate) fn token_after(&self, counter: u32) -> Option<u32> {
        let entry = self.slots().commits[counter as usize % COMMIT_SLOTS].load(Ordering::Relaxed);
        (entry != 0 && entry >> 32 == u64::from(counter)).then_some(entry as u32)
    }
}

impl Drop for ChangeMap {
    fn drop(&mut self) {
        // SAFETY: no reference into the mapping is left.
        let _ = unsafe { munmap(self.0.as_ptr().cast(), CHANGES_BYTES as usize) };
    }
}
