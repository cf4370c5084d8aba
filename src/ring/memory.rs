//! Memory of one attachment: control words, followed by the two rings.
//!
//! ```text
//! 0                    control words, each in its own cache lines
//! 1024                 the submit ring
//! 1024 + submit_bytes  the completion ring
//! ```
//! The sizes are agreed separately and never read from this memory. It starts zeroed, which means: nothing published,
//! nothing consumed, nobody asleep.
//!
//! The other end may be another process that writes anywhere at any time. Rust references therefore exist only to
//! atomic words. Other bytes are copied through pointers.
//!
//! Under `cfg(loom)` the accesses use loom's atomics, and each line has a cell that shows loom who accesses it.
#![allow(unsafe_code, reason = "bytes that two threads or processes share are reached through pointers")]

use alloc::alloc::{alloc_zeroed, dealloc, handle_alloc_error};
use alloc::sync::Arc;
use core::alloc::Layout;
use core::fmt;
use core::ptr::NonNull;
#[cfg(not(all(loom, test)))]
pub(super) use core::sync::atomic::{AtomicU32, AtomicU64, fence};
#[cfg(all(loom, test))]
pub(super) use loom::sync::atomic::{AtomicU32, AtomicU64, fence};

use super::{LINE_BYTES, RingSizes};
use crate::types::SharedBytes;

/// Size of the control words before the rings.
const CONTROL_BYTES: usize = 1024;

/// Alignment of a region: a page, like mapped memory.
const ALIGN_BYTES: usize = 4096;

/// Offsets of the control words. Each has two cache lines, because processors prefetch lines in pairs.
mod word {
    /// Position up to which the lane has consumed submits. Only the lane writes it.
    pub(super) const SUBMITS_CONSUMED: usize = 0;
    /// State of the lane, written by both ends; see [`crate::ring::wake`].
    pub(super) const LANE: usize = 128;
    /// Position up to which the engine has consumed completions. Only the engine writes it.
    pub(super) const COMPLETIONS_CONSUMED: usize = 256;
    /// Whether the engine's thread sleeps: a futex word, written by both ends.
    pub(super) const ENGINE: usize = 384;
    /// Not 0 if the engine has the lane's doorbell. In the doorbell's own region, the groups that have rung.
    pub(super) const DOORBELL: usize = 512;
    // The library of 0.1.3 writes the word at 640. The lane never uses it.
    /// The four words of an [`ApplyTrace`](crate::ring::trace::ApplyTrace). Only the engine writes them.
    pub(super) const APPLY_TRACE: usize = 768;
}

const _: () = assert!(word::APPLY_TRACE + 128 <= CONTROL_BYTES);

/// The memory of one attachment. It is released when its last user drops it.
pub struct RingRegion {
    pub(super) base: NonNull<u8>,
    pub(super) sizes: RingSizes,
    release: unsafe fn(NonNull<u8>, usize),
    /// Whether this mapping lacks pages, and no thread has undertaken to add them.
    #[cfg(feature = "client")]
    pub(super) is_sparse: core::sync::atomic::AtomicBool,
    #[cfg(feature = "client")]
    pub(super) caller_event: super::caller_event::CallerEvent,
    #[cfg(all(loom, test))]
    shadow: Shadow,
}

// SAFETY: any thread may use the memory: through atomics, or as the end that owns the bytes (`RingLines`).
unsafe impl Send for RingRegion {}
// SAFETY: as for `Send`.
unsafe impl Sync for RingRegion {}

/// The memory as loom sees it.
#[cfg(all(loom, test))]
struct Shadow {
    /// The state words of the lane and of the engine.
    half_words: [AtomicU32; 2],
    /// The lines of the whole region, including the control words.
    lines: alloc::vec::Vec<(AtomicU64, loom::cell::UnsafeCell<()>)>,
}

impl RingRegion {
    /// Returns the size of a region, including its control words.
    pub fn bytes_for(sizes: RingSizes) -> usize {
        CONTROL_BYTES + sizes.submit_bytes + sizes.completion_bytes
    }

    /// Allocates a region for use within this process.
    pub fn allocate(sizes: RingSizes) -> RingRegion {
        let layout = layout(RingRegion::bytes_for(sizes));
        // SAFETY: the size is not zero, because it includes the control words.
        let base = NonNull::new(unsafe { alloc_zeroed(layout) }).unwrap_or_else(|| handle_alloc_error(layout));
        // SAFETY: the memory was just allocated and zeroed, and `free` uses the same layout.
        unsafe { RingRegion::from_raw_parts(base, sizes, free) }
    }

    /// Uses existing memory, for example a shared mapping.
    ///
    /// # Safety
    /// `base` points to [`RingRegion::bytes_for`] bytes, aligned to a page. They stay readable and writable until
    /// `release` is called with them. This process accesses them only through this region. Another process may access
    /// them only as the other end; it may write arbitrary bytes.
    pub unsafe fn from_raw_parts(
        base: NonNull<u8>,
        sizes: RingSizes,
        release: unsafe fn(NonNull<u8>, usize),
    ) -> RingRegion {
        RingRegion {
            base,
            sizes,
            release,
            #[cfg(feature = "client")]
            is_sparse: false.into(),
            #[cfg(feature = "client")]
            caller_event: Default::default(),
            #[cfg(all(loom, test))]
            shadow: Shadow {
                half_words: Default::default(),
                lines: (0..RingRegion::bytes_for(sizes) / LINE_BYTES).map(|_| Default::default()).collect(),
            },
        }
    }

    pub(super) fn lane_word(&self) -> &AtomicU32 {
        // SAFETY: the offset of a 32-bit control word.
        unsafe { self.word_u32(word::LANE) }
    }

    pub(super) fn engine_word(&self) -> &AtomicU32 {
        // SAFETY: the offset of a 32-bit control word.
        unsafe { self.word_u32(word::ENGINE) }
    }

    #[inline]
    pub(super) fn doorbell_word(&self) -> &AtomicU64 {
        // SAFETY: the offset of a 64-bit control word, which is accessed only as an atomic.
        unsafe { self.word_u64(word::DOORBELL) }
    }

    #[inline]
    pub(super) fn trace_word(&self, number: usize) -> &AtomicU64 {
        assert!(number < 4, "a trace has four words");
        // SAFETY: the offset of a 64-bit control word, which is accessed only as an atomic.
        unsafe { self.word_u64(word::APPLY_TRACE + 8 * number) }
    }

    /// Returns the 32-bit word at `at`.
    ///
    /// # Safety
    /// `at` is the offset of a 32-bit control word.
    unsafe fn word_u32(&self, at: usize) -> &AtomicU32 {
        #[cfg(all(loom, test))]
        return &self.shadow.half_words[usize::from(at == word::ENGINE)];
        #[cfg(not(all(loom, test)))]
        // SAFETY: the word is inside the region, aligned, accessed only as an atomic, and lives as long as `self`.
        unsafe {
            AtomicU32::from_ptr(self.base.as_ptr().add(at).cast())
        }
    }

    /// Returns the 64-bit word at `at`, a multiple of 8.
    ///
    /// # Safety
    /// The word is inside the region, and is accessed only as an atomic while the reference lives.
    #[inline]
    unsafe fn word_u64(&self, at: usize) -> &AtomicU64 {
        #[cfg(all(loom, test))]
        return &self.shadow.lines[at / LINE_BYTES].0;
        #[cfg(not(all(loom, test)))]
        // SAFETY: guaranteed by the caller. A region is aligned to a page.
        unsafe {
            AtomicU64::from_ptr(self.base.as_ptr().add(at).cast())
        }
    }
}

fn layout(len_bytes: usize) -> Layout {
    Layout::from_size_align(len_bytes, ALIGN_BYTES).expect("sizes were checked")
}

/// # Safety
/// `base` was allocated by [`RingRegion::allocate`] with this length.
unsafe fn free(base: NonNull<u8>, len_bytes: usize) {
    // SAFETY: guaranteed by the caller. It was allocated with this layout.
    unsafe { dealloc(base.as_ptr(), layout(len_bytes)) }
}

impl Drop for RingRegion {
    fn drop(&mut self) {
        // SAFETY: there are no other users, and this is the only call.
        unsafe { (self.release)(self.base, RingRegion::bytes_for(self.sizes)) }
    }
}

impl fmt::Debug for RingRegion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RingRegion").field("sizes", &self.sizes).finish_non_exhaustive()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RingKind {
    Submits,
    Completions,
}

/// The lines of one ring. Offsets count from the start of the ring.
#[derive(Clone, Debug)]
pub(super) struct RingLines {
    region: Arc<RingRegion>,
    kind: RingKind,
    begin: usize,
    len_bytes: usize,
}

impl RingLines {
    pub(super) fn new(region: Arc<RingRegion>, kind: RingKind) -> RingLines {
        let RingSizes { submit_bytes, completion_bytes } = region.sizes;
        let (begin, len_bytes) = match kind {
            RingKind::Submits => (CONTROL_BYTES, submit_bytes),
            RingKind::Completions => (CONTROL_BYTES + submit_bytes, completion_bytes),
        };
        RingLines { region, kind, begin, len_bytes }
    }

    pub(super) fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// Position up to which the consumer has released records.
    pub(super) fn consumed(&self) -> &AtomicU64 {
        let at = match self.kind {
            RingKind::Submits => word::SUBMITS_CONSUMED,
            RingKind::Completions => word::COMPLETIONS_CONSUMED,
        };
        // SAFETY: the offset of a 64-bit control word, which is accessed only as an atomic.
        unsafe { self.region.word_u64(at) }
    }

    /// Returns the header word of the line at `at`.
    pub(super) fn header(&self, at: usize) -> &AtomicU64 {
        assert!(at.is_multiple_of(LINE_BYTES) && at < self.len_bytes, "a header at {at}");
        // SAFETY: the bounds were just checked. A line's first word is accessed only as an atomic while it may be a
        // header. Payloads cover that word only in the later lines of a record, where no header can be.
        unsafe { self.region.word_u64(self.begin + at) }
    }

    /// Returns the payload after the header at `at`.
    ///
    /// # Safety
    /// The caller is the ring's consumer, has read the header with acquire ordering, and has not released the record.
    pub(super) unsafe fn bytes(&self, at: usize, len_bytes: usize) -> SharedBytes<'_> {
        let first = self.checked_ptr(at, len_bytes);
        #[cfg(all(loom, test))]
        self.touch(at, len_bytes, |cell| cell.with(|_| ()));
        // SAFETY: `checked_ptr` has checked the bounds, and the caller guarantees that this process does not write
        // there.
        unsafe { SharedBytes::new(first, len_bytes) }
    }

    /// Returns the start of the payload after the header at `at`. Only the producer may write to it: after it has seen
    /// with acquire ordering that the consumer released this memory, and before it publishes the record.
    pub(super) fn payload_ptr(&mut self, at: usize, len_bytes: usize) -> NonNull<u8> {
        #[cfg(all(loom, test))]
        self.touch(at, len_bytes, |cell| cell.with_mut(|_| ()));
        self.checked_ptr(at, len_bytes)
    }

    fn checked_ptr(&self, at: usize, len_bytes: usize) -> NonNull<u8> {
        let first = at + super::HEADER_BYTES;
        assert!(first <= self.len_bytes && len_bytes <= self.len_bytes - first, "{len_bytes} bytes at {at}");
        // SAFETY: the bounds were just checked.
        unsafe { self.region.base.add(self.begin + first) }
    }

    #[cfg(all(loom, test))]
    fn touch(&self, at: usize, len_bytes: usize, touch: impl Fn(&loom::cell::UnsafeCell<()>)) {
        let first = (self.begin + at) / LINE_BYTES;
        let count = (super::HEADER_BYTES + len_bytes).div_ceil(LINE_BYTES);
        self.region.shadow.lines[first..first + count].iter().for_each(|(_, cell)| touch(cell));
    }
}
