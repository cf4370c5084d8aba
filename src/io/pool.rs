//! Buffer pool for log, disk and links: chunks of memory, filled from the front and frozen piece by piece.
//!
//! A [`Chunk`] is the only writer of its spare room. [`Chunk::freeze`] turns written bytes into a [`Slice`]: shared,
//! immutable, and valid while anyone holds it, such as a write in flight or a lagging peer. When the chunk and all its
//! slices are dropped, the memory returns to the pool. Nothing is allocated after [`BufferPool::new`].
//!
//! An atomic number per chunk counts its holders: the [`Chunk`] and its slices. One bit stands for the pool itself. A
//! chunk is free when only that bit is set. A thread that sees this with acquire ordering comes after everything that
//! the last holder did. Held memory outlives its pool: a helper thread may drop a slice after the lane's end.
//!
//! Bytes in the spare room can be held, too ([`BufferPool::slice_ref`]), and read while the chunk is filled behind
//! them. So no `&mut` ever covers more than the bytes that are about to be written.
//!
//! A link that keeps bytes for a long time holds them as a loan. It releases them once only loans hold their chunk.
#![allow(unsafe_code, reason = "one writer and many readers of disjoint parts of one allocation")]

use alloc::alloc::handle_alloc_error;
use alloc::boxed::Box;
use alloc::sync::Arc;
use alloc::vec::Vec;
use core::alloc::Layout;
use core::fmt;
use core::ops::{Deref, Range};
use core::ptr::NonNull;
use core::sync::atomic::{AtomicU32, Ordering, fence};

use crate::limits::{BLOCK_BYTES_MAX, CHUNK_BYTES};

/// Bit in a chunk's count of holders that is set while the pool exists.
const OWNED: u32 = 1 << 31;

/// Whether chunks ask the system for huge pages, with which processor, card and disk translate fewer addresses.
const WANTS_HUGE_PAGES: bool = cfg!(all(feature = "client", not(miri)));

const HUGE_PAGE_BYTES: usize = 2 << 20;

const ALIGN_BYTES: usize = if WANTS_HUGE_PAGES { HUGE_PAGE_BYTES } else { BLOCK_BYTES_MAX };

const LAYOUT: Layout = match Layout::from_size_align(CHUNK_BYTES, ALIGN_BYTES) {
    Ok(layout) => layout,
    Err(_) => panic!("a chunk is a whole number of blocks, and a block a power of two"),
};

const _: () = assert!(CHUNK_BYTES <= u32::MAX as usize, "offsets in a chunk fit 32 bits");

/// Buffer pool of one lane. Clones are cheap and share the same chunks.
#[derive(Clone)]
pub struct BufferPool {
    chunks: Arc<ChunkList>,
}

/// Chunk that is being filled.
pub struct Chunk {
    memory: ChunkRef,
    /// Offset of the spare room. Frozen slices end here or earlier.
    filled: usize,
}

/// Bytes in a chunk that nobody writes any more.
#[derive(Clone)]
pub struct Slice {
    memory: ChunkRef,
    offset: u32,
    len_bytes: u32,
}

/// A slice that its holder must drop when it is due, so that it does not keep a chunk from being reused.
#[derive(Debug)]
pub(crate) struct Loan(Slice);

impl BufferPool {
    /// Creates a pool of zeroed chunks of [`crate::limits::CHUNK_BYTES`], aligned to
    /// [`crate::limits::BLOCK_BYTES_MAX`].
    pub fn new(chunks: usize) -> BufferPool {
        let mut bases: Vec<_> =
            (0..chunks).map(|_| pages::allocate().unwrap_or_else(|| handle_alloc_error(LAYOUT))).collect();
        bases.sort_unstable();
        // SAFETY: each address has just been allocated, and is used once.
        let regions = (0..chunks).map(|index| unsafe { ChunkMemory::adopt(bases[index], index) }).collect();
        BufferPool { chunks: Arc::new(ChunkList(regions)) }
    }

    /// Returns a free chunk, or `None` if all are in use.
    pub fn acquire(&self) -> Option<Chunk> {
        let memory = self.chunks.0.iter().find_map(|&region| ChunkRef::claim(region))?;
        Some(Chunk { memory, filled: 0 })
    }

    /// Returns the number of free chunks.
    pub fn available(&self) -> usize {
        let free = |region: &&NonNull<ChunkMemory>| {
            // SAFETY: the pool's own bit keeps every region of its list allocated until the list is dropped.
            unsafe { region.as_ref() }.holders.load(Ordering::Relaxed) == OWNED
        };
        self.chunks.0.iter().filter(free).count()
    }

    /// Returns the number of chunks, free or not.
    pub fn chunk_count(&self) -> usize {
        self.chunks.0.len()
    }

    /// Holds bytes in one of this pool's chunks, frozen or not. Returns `None` if they are elsewhere. For links that
    /// send records in place and still read them after the call.
    ///
    /// # Safety
    /// While the slice exists, nobody may write to these bytes or request them from [`Chunk::spare_mut`]. A log
    /// complies, because it never writes to an appended record again.
    pub unsafe fn slice_ref(&self, bytes: &[u8]) -> Option<Slice> {
        let begin = bytes.as_ptr().addr();
        // SAFETY: the pool's own bit keeps every region of its list allocated until the list is dropped.
        let base_of = |region: &NonNull<ChunkMemory>| unsafe { region.as_ref() }.base.addr().get();
        let after = self.chunks.0.partition_point(|region| base_of(region) <= begin);
        let region = *self.chunks.0[..after].last()?;
        let offset = begin - base_of(&region);
        bytes.len().checked_add(offset).filter(|&end| end <= CHUNK_BYTES)?;
        // SAFETY: as above. The lender of `bytes` holds the region, so the count does not drop to the pool's bit alone.
        let holders = unsafe { &region.as_ref().holders };
        let before = holders.fetch_add(1, Ordering::Relaxed);
        assert!(before & !OWNED > 0, "the lender of the bytes holds their chunk");
        Some(Slice { memory: ChunkRef(region), offset: offset as u32, len_bytes: bytes.len() as u32 })
    }

    /// Like [`BufferPool::slice_ref`], for a holder that can do without the bytes.
    ///
    /// # Safety
    /// As for [`BufferPool::slice_ref`].
    pub(crate) unsafe fn lend(&self, bytes: &[u8]) -> Option<Loan> {
        // SAFETY: by this function's own contract.
        unsafe { self.slice_ref(bytes) }.map(Loan::new)
    }

    /// Returns address and length in bytes of every chunk, in the order of [`Slice::chunk_index`], to register them
    /// with a kernel or a device. The addresses are valid as long as the pool or any part of a chunk exists.
    pub fn chunk_addresses(&self) -> impl Iterator<Item = (*mut u8, usize)> + '_ {
        // SAFETY: the pool's own bit keeps every region of its list allocated until the list is dropped.
        self.chunks.0.iter().map(|region| (unsafe { region.as_ref() }.base.as_ptr(), CHUNK_BYTES))
    }
}

impl Chunk {
    /// Returns the bytes that are not frozen yet. They contain whatever their last user left.
    pub fn spare(&self) -> &[u8] {
        // SAFETY: `filled` is at most CHUNK_BYTES. The memory was zeroed when it was allocated, so it is initialized.
        // Only this chunk writes behind `filled`, and it is borrowed while the bytes are. Other readers do no harm.
        unsafe { core::slice::from_raw_parts(self.spare_ptr(), CHUNK_BYTES - self.filled) }
    }

    /// Returns a part of the spare room for writing. The rest stays untouched, because some of it may be held.
    ///
    /// # Panics
    /// If the range is not within the spare room.
    pub fn spare_mut(&mut self, range: Range<usize>) -> &mut [u8] {
        let fits = range.start <= range.end && range.end <= CHUNK_BYTES - self.filled;
        assert!(fits, "{range:?} of {} spare bytes", CHUNK_BYTES - self.filled);
        // SAFETY: in bounds, as was just checked, and initialized as in `spare`. Frozen slices end at `filled`, and the
        // chunk is borrowed while this part is. Held spare bytes are never requested: `slice_ref` demands that.
        unsafe { core::slice::from_raw_parts_mut(self.spare_ptr().add(range.start), range.len()) }
    }

    /// Returns the address of the spare room, for a kernel that reads into it while this chunk is kept and not used.
    pub fn spare_ptr(&self) -> *mut u8 {
        // SAFETY: `filled` is at most CHUNK_BYTES, the size of the allocation that begins at `base`.
        unsafe { self.memory.chunk().base.as_ptr().add(self.filled) }
    }

    /// Returns the chunk's position in [`BufferPool::chunk_addresses`].
    pub fn chunk_index(&self) -> usize {
        self.memory.chunk().index
    }

    /// Freezes the first `len_bytes` of the spare room.
    ///
    /// # Panics
    /// If the spare room is shorter.
    pub fn freeze(&mut self, len_bytes: usize) -> Slice {
        assert!(len_bytes <= CHUNK_BYTES - self.filled, "only spare room is frozen");
        let slice = Slice { memory: self.memory.clone(), offset: self.filled as u32, len_bytes: len_bytes as u32 };
        self.filled += len_bytes;
        slice
    }
}

impl Deref for Slice {
    type Target = [u8];
    #[inline]
    fn deref(&self) -> &[u8] {
        // SAFETY: nobody writes to these bytes while the slice exists. A frozen slice lies before its chunk's `filled`,
        // where nobody writes until the last holder is gone. For a slice from `slice_ref`, the caller guarantees it.
        unsafe { core::slice::from_raw_parts(self.as_ptr(), self.len_bytes as usize) }
    }
}

impl Slice {
    /// Returns a part of the slice.
    ///
    /// # Panics
    /// If the range is not within the slice.
    pub fn slice(&self, range: Range<usize>) -> Slice {
        assert!(range.start <= range.end && range.end <= self.len_bytes as usize, "the range is within the slice");
        Slice {
            memory: self.memory.clone(),
            offset: self.offset + range.start as u32,
            len_bytes: (range.end - range.start) as u32,
        }
    }

    /// Returns the address of the first byte.
    pub fn as_ptr(&self) -> *const u8 {
        // SAFETY: `offset` was at most CHUNK_BYTES, the size of the allocation at `base`, when the slice was created.
        unsafe { self.memory.chunk().base.as_ptr().add(self.offset as usize) }
    }

    /// Returns the position of the slice's chunk in [`BufferPool::chunk_addresses`].
    pub fn chunk_index(&self) -> usize {
        self.memory.chunk().index
    }
}

impl Loan {
    fn new(slice: Slice) -> Loan {
        slice.memory.chunk().loans.fetch_add(1, Ordering::Relaxed);
        Loan(slice)
    }

    /// Whether only loans hold the chunk. Exact if one thread has all loans of the pool.
    pub(crate) fn is_due(&self) -> bool {
        let chunk = self.0.memory.chunk();
        chunk.holders.load(Ordering::Relaxed) & !OWNED == chunk.loans.load(Ordering::Relaxed)
    }
}

impl Deref for Loan {
    type Target = Slice;
    fn deref(&self) -> &Slice {
        &self.0
    }
}

impl Clone for Loan {
    fn clone(&self) -> Loan {
        Loan::new(self.0.clone())
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.0.memory.chunk().loans.fetch_sub(1, Ordering::Relaxed);
    }
}

impl fmt::Debug for BufferPool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "BufferPool({} of {} chunks free)", self.available(), self.chunk_count())
    }
}

impl fmt::Debug for Chunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Chunk({}, {} bytes spare)", self.chunk_index(), CHUNK_BYTES - self.filled)
    }
}

impl fmt::Debug for Slice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Slice({}, {} bytes at {})", self.chunk_index(), self.len_bytes, self.offset)
    }
}

struct ChunkMemory {
    base: NonNull<u8>,
    index: usize,
    /// Number of chunks and slices in this memory, and [`OWNED`].
    holders: AtomicU32,
    /// Number of holders that are loans.
    loans: AtomicU32,
}

impl ChunkMemory {
    /// Takes over the memory at `base`.
    ///
    /// # Safety
    /// `base` must come from [`pages::allocate`], and must have no other user.
    unsafe fn adopt(base: NonNull<u8>, index: usize) -> NonNull<ChunkMemory> {
        // SAFETY: the allocation is CHUNK_BYTES long, and nobody else has its address. Writing the zeros also makes the
        // system provide the pages now, and not in the middle of a turn.
        unsafe { base.as_ptr().write_bytes(0, CHUNK_BYTES) };
        let region = Box::new(ChunkMemory { base, index, holders: AtomicU32::new(OWNED), loans: AtomicU32::new(0) });
        NonNull::from(Box::leak(region))
    }

    /// Subtracts `bits` from the count of holders, and frees the memory if nothing is left.
    ///
    /// # Safety
    /// The caller must own these bits, and must not use the region afterwards.
    unsafe fn release(this: NonNull<ChunkMemory>, bits: u32) {
        // SAFETY: the caller's bits were counted until now, so the region is still allocated.
        if unsafe { this.as_ref() }.holders.fetch_sub(bits, Ordering::Release) != bits {
            return;
        }
        fence(Ordering::Acquire);
        // SAFETY: the count is zero, so this was the last holder. `adopt` leaked the box, and took the pages.
        unsafe {
            let region = Box::from_raw(this.as_ptr());
            pages::free(region.base);
        }
    }
}

/// Memory for chunks, mapped directly.
///
/// An allocator aligns a chunk with up to a huge page of padding, and writes its own header there. A kernel that gives
/// huge pages to all memory later makes that padding resident, which is half as much memory again.
#[cfg(all(feature = "client", not(miri)))]
mod pages {
    use core::ptr::{NonNull, null_mut};

    use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

    use super::{ALIGN_BYTES, CHUNK_BYTES};

    /// Maps [`CHUNK_BYTES`] at a multiple of [`ALIGN_BYTES`]. Returns `None` if the system has no memory.
    pub(super) fn allocate() -> Option<NonNull<u8>> {
        let access = ProtFlags::READ | ProtFlags::WRITE;
        // SAFETY: the system chooses the address, so the mapping replaces nothing.
        let mapped =
            unsafe { mmap_anonymous(null_mut(), ALIGN_BYTES + CHUNK_BYTES, access, MapFlags::PRIVATE) }.ok()?;
        let before_bytes = mapped.addr().next_multiple_of(ALIGN_BYTES) - mapped.addr();
        let base = mapped.wrapping_byte_add(before_bytes);
        let after = base.wrapping_byte_add(CHUNK_BYTES);
        for (padding, len_bytes) in [(mapped, before_bytes), (after, ALIGN_BYTES - before_bytes)] {
            if len_bytes > 0 {
                // SAFETY: the padding consists of whole pages of the new mapping, outside the chunk. If the call fails,
                // the padding stays mapped and is never touched.
                let _ = unsafe { munmap(padding, len_bytes) };
            }
        }
        // SAFETY: the range is the chunk, and the advice changes no contents. A system without transparent huge pages
        // rejects it, and provides small pages.
        let _ = unsafe { madvise(base, CHUNK_BYTES, Advice::LinuxHugepage) };
        // A fork would make the pages copy-on-write while a disk or a card transfers data to them, and would split the
        // huge pages. Unlike `MADV_DONTFORK`, this leaves no hole in the child for other mappings to fill.
        // SAFETY: the advice changes only what a child sees, and a child has no lane. Linux has it since 4.14.
        let _ = unsafe { madvise(base, CHUNK_BYTES, Advice::LinuxWipeOnFork) };
        NonNull::new(base.cast())
    }

    /// Returns a chunk's memory to the system.
    ///
    /// # Safety
    /// `base` must come from [`allocate`], and nobody may use the memory afterwards.
    pub(super) unsafe fn free(base: NonNull<u8>) {
        // SAFETY: the caller guarantees that the range is a chunk that nobody uses.
        let _ = unsafe { munmap(base.as_ptr().cast(), CHUNK_BYTES) };
    }
}

/// Memory for chunks, from the allocator.
#[cfg(not(all(feature = "client", not(miri))))]
mod pages {
    use alloc::alloc::{alloc, dealloc};
    use core::ptr::NonNull;

    use super::LAYOUT;

    /// Allocates the memory of a chunk. Returns `None` if there is none.
    pub(super) fn allocate() -> Option<NonNull<u8>> {
        // SAFETY: LAYOUT is not of size zero.
        NonNull::new(unsafe { alloc(LAYOUT) })
    }

    /// Returns a chunk's memory to the allocator.
    ///
    /// # Safety
    /// `base` must come from [`allocate`], and nobody may use the memory afterwards.
    pub(super) unsafe fn free(base: NonNull<u8>) {
        // SAFETY: the caller guarantees that `base` was allocated with this layout.
        unsafe { dealloc(base.as_ptr(), LAYOUT) };
    }
}

/// The chunks of a pool, in the order of their addresses.
struct ChunkList(Vec<NonNull<ChunkMemory>>);

// SAFETY: the list never changes, and its regions are counted atomically.
unsafe impl Send for ChunkList {}
// SAFETY: as for `Send`.
unsafe impl Sync for ChunkList {}

impl Drop for ChunkList {
    fn drop(&mut self) {
        for &region in &self.0 {
            // SAFETY: OWNED is this list's own bit. It is released once, and the list is gone afterwards.
            unsafe { ChunkMemory::release(region, OWNED) };
        }
    }
}

/// Counted reference to a chunk's memory.
struct ChunkRef(NonNull<ChunkMemory>);

// SAFETY: the count is atomic. On any thread, `Chunk` (one writer, by `&mut`) and `Slice` (readers) control access.
unsafe impl Send for ChunkRef {}
// SAFETY: a shared reference gives access only to the region's address and to shared bytes.
unsafe impl Sync for ChunkRef {}

impl ChunkRef {
    /// Takes the first reference to a free region. Returns `None` if the region is in use.
    fn claim(region: NonNull<ChunkMemory>) -> Option<ChunkRef> {
        // SAFETY: the region belongs to an existing pool, whose own bit keeps it allocated.
        let holders = unsafe { &region.as_ref().holders };
        // Acquire: everything that the last holder did with the memory, on any thread, comes before this.
        holders.compare_exchange(OWNED, OWNED + 1, Ordering::Acquire, Ordering::Relaxed).ok().map(|_| ChunkRef(region))
    }

    fn chunk(&self) -> &ChunkMemory {
        // SAFETY: this reference is counted, so the region is allocated.
        unsafe { self.0.as_ref() }
    }
}

impl Clone for ChunkRef {
    fn clone(&self) -> ChunkRef {
        let before = self.chunk().holders.fetch_add(1, Ordering::Relaxed);
        assert!(before & !OWNED < OWNED / 2, "a chunk has fewer holders than bytes");
        ChunkRef(self.0)
    }
}

impl Drop for ChunkRef {
    fn drop(&mut self) {
        // SAFETY: this reference was counted once, and ends here.
        unsafe { ChunkMemory::release(self.0, 1) };
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    #[cfg(all(feature = "client", not(miri)))]
    fn chunks_ask_for_huge_pages() {
        let setting = std::fs::metadata("/sys/kernel/mm/transparent_hugepage");
        if crate::support::require("a kernel with transparent huge pages", setting).is_none() {
            return;
        }
        let pool = BufferPool::new(1);
        let address = pool.acquire().unwrap().spare_ptr().addr();
        assert!(address.is_multiple_of(HUGE_PAGE_BYTES));
        let holds_chunk = |line: &str| {
            let (begin, end) = line.split(' ').next()?.split_once('-')?;
            Some((usize::from_str_radix(begin, 16).ok()?..usize::from_str_radix(end, 16).ok()?).contains(&address))
        };
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut mapping = maps.lines().skip_while(|line| holds_chunk(line) != Some(true));
        let flags = mapping.find(|line| line.starts_with("VmFlags:")).unwrap();
        assert!(flags.contains(" hg"), "{flags}");
    }

    #[test]
    fn held_bytes_outlive_their_chunk() {
        let pool = BufferPool::new(2);
        let mut chunk = pool.acquire().unwrap();
        chunk.spare_mut(0..5).copy_from_slice(b"laid.");
        // SAFETY: nobody writes to these bytes again.
        let held = unsafe { pool.slice_ref(&chunk.spare()[1..4]) }.unwrap();
        // SAFETY: these bytes are constant.
        assert!(unsafe { pool.slice_ref(b"elsewhere") }.is_none());
        drop(chunk);
        assert_eq!((&*held, pool.available()), (&b"aid"[..], 1));
        drop(held);
        assert_eq!(pool.available(), 2);
    }

    #[test]
    fn bytes_are_found_at_both_ends_of_every_chunk() {
        let pool = BufferPool::new(5);
        for chunk in [(); 5].map(|()| pool.acquire().unwrap()) {
            for bytes in [&chunk.spare()[..1], &chunk.spare()[CHUNK_BYTES - 1..]] {
                // SAFETY: nobody writes to the chunk.
                let held = unsafe { pool.slice_ref(bytes) }.unwrap();
                assert_eq!((held.chunk_index(), held.as_ptr()), (chunk.chunk_index(), bytes.as_ptr()));
            }
        }
    }

    /// Regression: a link read a record in place while the log appended the next one. A `&mut` to the whole spare room
    /// made that undefined behaviour, as Miri reports.
    #[test]
    fn held_bytes_can_be_read_while_the_chunk_is_filled() {
        let pool = BufferPool::new(1);
        let mut chunk = pool.acquire().unwrap();
        chunk.spare_mut(64..72).copy_from_slice(b"record 1");
        // SAFETY: nobody writes to these bytes or requests them again.
        let held = unsafe { pool.slice_ref(&chunk.spare()[64..72]) }.unwrap();
        let read: &[u8] = &held;
        chunk.spare_mut(72..80).copy_from_slice(b"record 2");
        chunk.spare_mut(0..64).fill(7);
        assert_eq!(read, b"record 1");
        let frozen = chunk.freeze(80);
        chunk.spare_mut(0..8).fill(9);
        assert_eq!((read, &frozen[72..]), (&b"record 1"[..], &b"record 2"[..]));
    }

    #[test]
    #[should_panic(expected = "spare bytes")]
    fn frozen_bytes_are_never_given_out_to_be_written() {
        let mut chunk = BufferPool::new(1).acquire().unwrap();
        chunk.freeze(64);
        chunk.spare_mut(CHUNK_BYTES - 64..CHUNK_BYTES);
    }

    #[test]
    fn a_chunk_comes_back_when_its_last_slice_is_gone() {
        let pool = BufferPool::new(2);
        let mut chunk = pool.acquire().unwrap();
        let other = pool.acquire().unwrap();
        assert!(pool.acquire().is_none());
        assert_eq!(chunk.spare().len(), CHUNK_BYTES);
        assert!(chunk.spare().as_ptr().addr().is_multiple_of(BLOCK_BYTES_MAX));
        chunk.spare_mut(0..3).copy_from_slice(b"abc");
        let slice = chunk.freeze(3);
        assert_eq!(chunk.spare().len(), CHUNK_BYTES - 3);
        chunk.spare_mut(0..1)[0] = b'd';
        let part = slice.slice(1..3);
        assert_eq!((&*slice, &*part), (&b"abc"[..], &b"bc"[..]));
        assert_eq!(part.chunk_index(), chunk.chunk_index());
        drop((chunk, slice));
        assert_eq!(pool.available(), 0);
        drop(part);
        assert_eq!(pool.available(), 1);
        drop(other);
        assert_eq!(pool.available(), 2);
    }

    #[test]
    fn a_slice_outlives_its_pool() {
        let pool = BufferPool::new(1);
        let mut chunk = pool.acquire().unwrap();
        chunk.spare_mut(0..5).copy_from_slice(b"later");
        let slice = chunk.freeze(5);
        drop((pool, chunk));
        assert_eq!(&*slice, b"later");
    }

    #[test]
    fn two_threads_never_hold_the_same_spare_room() {
        let pool = BufferPool::new(2);
        let work = |mark: u8, pool: BufferPool| {
            move || {
                for _ in 0..if cfg!(miri) { 50 } else { 2000 } {
                    let Some(mut chunk) = pool.acquire() else { continue };
                    chunk.spare_mut(0..64).fill(mark);
                    let slice = chunk.freeze(64);
                    drop(chunk);
                    assert!(slice.iter().all(|&byte| byte == mark));
                }
            }
        };
        let threads = [1, 2, 3].map(|mark| std::thread::spawn(work(mark, pool.clone())));
        for thread in threads {
            thread.join().unwrap();
        }
        assert_eq!(pool.available(), 2);
    }

    #[test]
    fn chunk_addresses_are_in_the_order_of_their_index() {
        let pool = BufferPool::new(3);
        let regions = pool.chunk_addresses().collect::<Vec<_>>();
        assert_eq!(regions.len(), 3);
        let chunk = pool.acquire().unwrap();
        assert_eq!(regions[chunk.chunk_index()], (chunk.spare_ptr(), CHUNK_BYTES));
    }
}
