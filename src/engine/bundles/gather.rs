//! The open bundle, into which any number of threads write at once.
//!
//! One compare-and-swap on the *cursor* gives a transaction its stamp and its place. The thread then copies the
//! transaction without holding anything. A sealed bundle is *whole* when all its threads have done that. A preempted
//! thread therefore delays its own bundle and all later bundles, but no other thread's submit.
#![allow(unsafe_code, reason = "several threads write their own parts of one allocation")]

use core::alloc::Layout;
use core::ptr::NonNull;
use core::sync::atomic::Ordering;
use std::alloc::{alloc_zeroed, dealloc, handle_alloc_error};

use super::sync::{AtomicI32, AtomicPtr, AtomicU32, AtomicU64};
use crate::log::bundle::{TRANSACTION_HEADER_BYTES, packed_bytes, transaction_header};
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The most bytes of a packed bundle for which the cursor has room.
pub(super) const PACKED_BYTES_MAX: usize = 256 << 10;

/// The alignment of a bundle's memory and of an owned stream's reservation.
const ALIGN_BYTES: usize = 64;

const WORD_BYTES: usize = TRANSACTION_HEADER_BYTES;

// The cursor has the used words in bits 0 to 15, and the number of transactions in bits 16 to 30. The number of the
// bundle in the upper half makes a thread's swap fail if the bundle has changed since the thread read the cursor.
const ONE_TRANSACTION: u64 = 1 << 16;
const IS_OPEN: u64 = 1 << 31;
const ONE_BUNDLE: u64 = 1 << 32;

/// The memory of one bundle, or of an owned stream's reservation.
#[derive(Debug)]
pub(crate) struct BundleMemory(NonNull<MemoryBlock>);

struct MemoryBlock {
    /// The number of sealed places, minus the number of written places. 0 in a whole bundle.
    unwritten: AtomicI32,
    bytes: NonNull<u8>,
    capacity: usize,
    /// Shows loom who accesses each word.
    #[cfg(all(loom, test))]
    shadow: Vec<loom::cell::UnsafeCell<()>>,
}

/// The place where transactions gather.
#[derive(Debug)]
pub(super) struct Gathering {
    cursor: AtomicU64,
    /// These three describe the open bundle. They change only while the cursor is closed.
    epoch: AtomicU32,
    before_first: AtomicU64,
    block: AtomicPtr<MemoryBlock>,
    capacity_words: u64,
}

/// The right to open and seal the bundles of a [`Gathering`]. Each has only one.
#[derive(Debug)]
pub(super) struct SealRight(());

/// The stamp and the place of a transaction. Its bundle cannot leave before [`ClaimedPlace::write`].
#[derive(Debug)]
#[must_use]
pub(crate) struct ClaimedPlace {
    block: NonNull<MemoryBlock>,
    offset: usize,
    len_bytes: usize,
    pub(crate) stamp: Stamp,
}

/// The reason why a transaction has got no place.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoPlace {
    /// No bundle of the epoch is open.
    Closed,
    Full,
}

/// A bundle that accepts no further transactions.
#[derive(Debug)]
pub(super) struct GatheredBundle {
    pub(super) memory: BundleMemory,
    pub(super) count: u32,
    pub(super) len_bytes: usize,
}

// SAFETY: the owner accesses the bytes only while no claimed place refers to them.
unsafe impl Send for BundleMemory {}
// SAFETY: a shared reference only reads.
unsafe impl Sync for BundleMemory {}
// SAFETY: a place is the only way to its bytes.
unsafe impl Send for ClaimedPlace {}

fn layout(capacity: usize) -> Layout {
    Layout::from_size_align(capacity, ALIGN_BYTES).expect("a record is far shorter than the address space")
}

fn count_of(cursor: u64) -> u64 {
    cursor % IS_OPEN / ONE_TRANSACTION
}

impl BundleMemory {
    pub(crate) fn new(capacity: usize) -> BundleMemory {
        assert!(capacity > 0, "a bundle has room for a transaction");
        // SAFETY: the size is not zero.
        let bytes = unsafe { alloc_zeroed(layout(capacity)) };
        let block = MemoryBlock {
            unwritten: AtomicI32::new(0),
            bytes: NonNull::new(bytes).unwrap_or_else(|| handle_alloc_error(layout(capacity))),
            capacity,
            #[cfg(all(loom, test))]
            shadow: (0..capacity.div_ceil(WORD_BYTES)).map(|_| loom::cell::UnsafeCell::new(())).collect(),
        };
        BundleMemory(NonNull::from(Box::leak(Box::new(block))))
    }

    fn block(&self) -> &MemoryBlock {
        // SAFETY: the block lives until `self` is dropped, and nobody has an exclusive reference to it.
        unsafe { self.0.as_ref() }
    }

    pub(crate) fn capacity(&self) -> usize {
        self.block().capacity
    }

    /// Whether all threads have written their transactions.
    #[inline]
    pub(super) fn is_whole(&self) -> bool {
        self.block().unwritten.load(Ordering::Acquire) == 0
    }

    /// Returns the first bytes. Panics unless the bundle is whole.
    #[inline]
    pub(crate) fn bytes(&self, len_bytes: usize) -> &[u8] {
        assert!(self.is_whole() && len_bytes <= self.capacity(), "a bundle is read before it is whole");
        #[cfg(all(loom, test))]
        self.block().shadow[..len_bytes.div_ceil(WORD_BYTES)].iter().for_each(|word| word.with(|_| ()));
        // SAFETY: the bytes are initialized, and no place refers to them any more.
        unsafe { core::slice::from_raw_parts(self.block().bytes.as_ptr(), len_bytes) }
    }

    /// Returns all bytes. Panics unless the bundle is whole.
    #[inline]
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        assert!(self.is_whole(), "a bundle is overwritten before it is whole");
        #[cfg(all(loom, test))]
        self.block().shadow.iter().for_each(|word| word.with_mut(|_| ()));
        // SAFETY: the bytes are initialized, and only `self` refers to them.
        unsafe { core::slice::from_raw_parts_mut(self.block().bytes.as_ptr(), self.capacity()) }
    }

    /// Returns the first byte. Unlike a pointer from [`BundleMemory::bytes_mut`], it outlasts other accesses.
    pub(crate) fn as_mut_ptr(&mut self) -> *mut u8 {
        self.block().bytes.as_ptr()
    }
}

impl Drop for BundleMemory {
    fn drop(&mut self) {
        // The memory of a place that was never written must stay valid.
        if self.is_whole() {
            // SAFETY: `new` has leaked this box, and no place refers to it.
            let block = unsafe { Box::from_raw(self.0.as_ptr()) };
            // SAFETY: `new` has allocated the bytes with this layout.
            unsafe { dealloc(block.bytes.as_ptr(), layout(block.capacity)) };
        }
    }
}

impl Gathering {
    /// Creates a closed gathering for bundles of at most `capacity` bytes.
    pub(super) fn new(capacity: usize) -> (Gathering, SealRight) {
        assert!(capacity <= PACKED_BYTES_MAX, "the cursor has no room for bundles of {capacity} bytes");
        let gathering = Gathering {
            cursor: AtomicU64::new(0),
            epoch: AtomicU32::new(0),
            before_first: AtomicU64::new(0),
            block: AtomicPtr::new(core::ptr::null_mut()),
            capacity_words: (capacity / WORD_BYTES) as u64,
        };
        (gathering, SealRight(()))
    }

    /// Stamps a transaction, and claims its place. Also returns whether it is the first transaction of its bundle.
    #[inline]
    pub(super) fn claim(&self, epoch: Epoch, len_bytes: usize) -> Result<(ClaimedPlace, bool), NoPlace> {
        assert!((1..=PACKED_BYTES_MAX).contains(&len_bytes), "a packed transaction has 1 byte to a whole bundle");
        let words = (packed_bytes(len_bytes) / WORD_BYTES) as u64;
        let mut cursor = self.cursor.load(Ordering::Acquire);
        loop {
            if cursor & IS_OPEN == 0 || self.epoch.load(Ordering::Relaxed) != epoch.0 {
                return Err(NoPlace::Closed);
            }
            let used_words = cursor % ONE_TRANSACTION;
            if used_words + words > self.capacity_words {
                return Err(NoPlace::Full);
            }
            // If the swap succeeds, it precedes the seal, and these loads precede the stores for the next bundle.
            let before_first = self.before_first.load(Ordering::Relaxed);
            let block = self.block.load(Ordering::Relaxed);
            let claimed = cursor + ONE_TRANSACTION + words;
            match self.cursor.compare_exchange_weak(cursor, claimed, Ordering::AcqRel, Ordering::Acquire) {
                Err(found) => cursor = found,
                Ok(_) => {
                    let place = ClaimedPlace {
                        block: NonNull::new(block).expect("an open bundle has memory"),
                        offset: used_words as usize * WORD_BYTES,
                        len_bytes,
                        stamp: Stamp::new(epoch, Timestamp(before_first + count_of(claimed))),
                    };
                    return Ok((place, used_words == 0));
                }
            }
        }
    }

    /// Whether a bundle of this epoch is open. False may also mean that the next bundle is about to open.
    #[inline]
    pub(super) fn is_open_in(&self, epoch: Epoch) -> bool {
        self.cursor.load(Ordering::Acquire) & IS_OPEN != 0 && self.epoch.load(Ordering::Relaxed) == epoch.0
    }

    /// The number of transactions in the open bundle.
    pub(super) fn waiting(&self) -> u64 {
        count_of(self.cursor.load(Ordering::Acquire))
    }

    /// Opens a bundle whose first transaction follows the stamp `last`.
    pub(super) fn open(&self, _: &mut SealRight, last: Stamp, memory: BundleMemory) {
        let cursor = self.cursor.load(Ordering::Relaxed);
        assert!(cursor & IS_OPEN == 0, "a bundle opens beside an open bundle");
        let has_room = memory.capacity() >= self.capacity_words as usize * WORD_BYTES;
        assert!(has_room && memory.is_whole(), "a bundle opens in memory that is too short or in use");
        self.epoch.store(last.epoch.0, Ordering::Relaxed);
        self.before_first.store(last.timestamp.0, Ordering::Relaxed);
        self.block.store(core::mem::ManuallyDrop::new(memory).0.as_ptr(), Ordering::Relaxed);
        self.cursor.store(cursor.wrapping_add(ONE_BUNDLE) | IS_OPEN, Ordering::Release);
    }

    /// Seals the open bundle, which may be empty. `None` if no bundle is open.
    pub(super) fn seal(&self, _: &mut SealRight) -> Option<GatheredBundle> {
        let cursor = self.cursor.fetch_and(!(ONE_BUNDLE - 1), Ordering::AcqRel);
        let block = NonNull::new(self.block.load(Ordering::Relaxed)).filter(|_| cursor & IS_OPEN != 0)?;
        let memory = BundleMemory(block);
        let count = count_of(cursor) as u32;
        memory.block().unwritten.fetch_add(count as i32, Ordering::AcqRel);
        Some(GatheredBundle { memory, count, len_bytes: (cursor % ONE_TRANSACTION) as usize * WORD_BYTES })
    }
}

impl Drop for Gathering {
    fn drop(&mut self) {
        drop(self.seal(&mut SealRight(())));
    }
}

impl ClaimedPlace {
    /// Copies the transaction into its place. Returns whether that has made a sealed bundle whole.
    ///
    /// # Panics
    /// If the parts have another length than the place was claimed for.
    #[inline]
    pub(super) fn write(self, stream: ShardId, parts: &[&[u8]]) -> bool {
        let block = self.block.as_ptr();
        let span = packed_bytes(self.len_bytes);
        // SAFETY: the block lives until this place counts as written, and `claim` has given these bytes to no other.
        let place = unsafe { core::slice::from_raw_parts_mut((*block).bytes.as_ptr().add(self.offset), span) };
        #[cfg(all(loom, test))]
        // SAFETY: as above.
        unsafe { &(&(*block).shadow)[self.offset / WORD_BYTES..][..span / WORD_BYTES] }
            .iter()
            .for_each(|word| word.with_mut(|_| ()));
        place[span - WORD_BYTES..].fill(0);
        let (header, padded) = place.split_at_mut(WORD_BYTES);
        header.copy_from_slice(&transaction_header(stream, self.len_bytes));
        copy_parts(parts, &mut padded[..self.len_bytes]);
        // SAFETY: as above. Another thread may free the block right after this change, so only the counter is borrowed.
        unsafe { (*block).unwritten.fetch_sub(1, Ordering::AcqRel) == 1 }
    }
}

/// Fills `into` with the parts. Panics if they have another length.
#[inline]
pub(super) fn copy_parts(parts: &[&[u8]], mut into: &mut [u8]) {
    for part in parts {
        let (place, rest) = into.split_at_mut(part.len());
        place.copy_from_slice(part);
        into = rest;
    }
    assert!(into.is_empty(), "the parts of a transaction are shorter than its place");
}

/// Requests all cache lines of a value at once. A thread that finds them in another core's cache would otherwise wait
/// for one after the other.
#[inline]
pub(super) fn prefetch_for_write<T>(value: &T) {
    for offset in (0..size_of::<T>()).step_by(ALIGN_BYTES) {
        let _line = core::ptr::from_ref(value).cast::<u8>().wrapping_add(offset);
        #[cfg(all(target_arch = "x86_64", not(miri)))]
        // SAFETY: the instruction is a hint, which accesses no memory.
        unsafe {
            core::arch::asm!("prefetchw [{}]", in(reg) _line, options(nostack, readonly, preserves_flags));
        }
    }
}
