//! Regions that two processes map: sealed memfds, of which neither process can remove memory.
#![allow(unsafe_code, reason = "mapped memory comes as a pointer")]

use core::ptr::NonNull;
use core::sync::atomic::Ordering;
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::{MemfdFlags, SealFlags};
use rustix::mm::{MapFlags, ProtFlags};

use super::{EngineEnd, RingRegion, RingSizes};
use crate::limits::{TAKEOVER_OWNED_SESSION, TAKEOVER_SUBMITS_SESSION};
use crate::os::fork;

/// Creates and maps a region. The descriptor is for the other process.
pub fn create(sizes: RingSizes) -> io::Result<(RingRegion, OwnedFd)> {
    create_for(0, sizes, None)
}

/// Like [`create`], for the attachment of this session. Its pages come from `numa_node` if possible.
pub(crate) fn create_for(
    session: u64,
    sizes: RingSizes,
    numa_node: Option<usize>,
) -> io::Result<(RingRegion, OwnedFd)> {
    let memory =
        fork::own(|| rustix::fs::memfd_create("plimsoll-ring", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING))?;
    rustix::fs::ftruncate(&memory, RingRegion::bytes_for(sizes) as u64)?;
    rustix::fs::fcntl_add_seals(&memory, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)?;
    if let Some(numa_node) = numa_node {
        map(&memory, sizes, true)?.prefer(numa_node);
    }
    Ok((map(&memory, sizes, is_sparse(session))?, memory))
}

/// Maps a region that another process has created.
///
/// # Errors
/// If its length is not the agreed one, or if it could still shrink.
pub fn open(memory: &OwnedFd, sizes: RingSizes) -> io::Result<RingRegion> {
    open_for(0, memory, sizes)
}

/// Like [`open`], for the attachment of this session.
pub(crate) fn open_for(session: u64, memory: &OwnedFd, sizes: RingSizes) -> io::Result<RingRegion> {
    let seals = rustix::fs::fcntl_get_seals(memory)?;
    let len_bytes = rustix::fs::fstat(memory)?.st_size;
    if !seals.contains(SealFlags::SHRINK) || len_bytes != RingRegion::bytes_for(sizes) as i64 {
        return Err(io::Error::other(format!("invalid shared memory of {len_bytes} bytes from the node")));
    }
    map(memory, sizes, is_sparse(session))
}

/// Creates the region of an attachment within this process. Without a descriptor it takes all its memory at once.
pub(crate) fn allocate_for(session: u64, sizes: RingSizes, numa_node: Option<usize>) -> RingRegion {
    let needs_mapping = is_sparse(session) || numa_node.is_some();
    let mapped = needs_mapping.then(|| create_for(session, sizes, numa_node).ok()).flatten();
    mapped.map_or_else(|| RingRegion::allocate(sizes), |(region, _)| region)
}

/// Whether the rings of a session get their memory only with their first record. Many streams never have a record.
fn is_sparse(session: u64) -> bool {
    matches!(session, TAKEOVER_SUBMITS_SESSION | TAKEOVER_OWNED_SESSION)
}

impl EngineEnd {
    /// Returns a call that gives a sparse ring all its pages, so that no later record causes a page fault.
    #[inline]
    pub(crate) fn populator(&self) -> Option<impl FnOnce() + use<>> {
        let region = self.region.is_sparse().then(|| std::sync::Arc::clone(&self.region))?;
        Some(move || region.populate())
    }
}

impl RingRegion {
    #[inline]
    pub(super) fn is_sparse(&self) -> bool {
        self.is_sparse.load(Ordering::Relaxed)
    }

    /// Adds all pages to this mapping. A submit may make no system call, so this reads a byte of each page. The kernel
    /// maps a memfd's page for writing at once.
    #[cold]
    pub(super) fn populate(&self) {
        const PAGE_BYTES_MIN: usize = 4096;
        self.is_sparse.store(false, Ordering::Relaxed);
        for offset in (0..RingRegion::bytes_for(self.sizes)).step_by(PAGE_BYTES_MIN) {
            // SAFETY: the byte lies in this mapping. The other end may write it meanwhile, so its value is not used.
            unsafe { self.base.add(offset).read_volatile() };
        }
    }

    /// Prefers a NUMA node for the memfd's future pages, in every mapping and process. Ignores a refusal.
    fn prefer(&self, numa_node: usize) {
        const WORD_BITS: usize = usize::BITS as usize;
        let mut mask = vec![0_usize; numa_node / WORD_BITS + 1];
        mask[numa_node / WORD_BITS] = 1 << (numa_node % WORD_BITS);
        // The kernel reads one bit less than this number.
        let bits = mask.len() * WORD_BITS + 1;
        let len_bytes = RingRegion::bytes_for(self.sizes);
        let mode = libc::MPOL_PREFERRED as usize;
        // SAFETY: the range is this region, whose contents stay. The kernel reads only the mask.
        unsafe { libc::syscall(libc::SYS_mbind, self.base.as_ptr(), len_bytes, mode, mask.as_ptr(), bits, 0_usize) };
    }
}

fn map(memory: impl AsFd, sizes: RingSizes, is_sparse: bool) -> io::Result<RingRegion> {
    let (len_bytes, access) = (RingRegion::bytes_for(sizes), ProtFlags::READ | ProtFlags::WRITE);
    // Populated, so that submits cause no page faults.
    let flags = MapFlags::SHARED | if is_sparse { MapFlags::empty() } else { MapFlags::POPULATE };
    let map = || {
        // SAFETY: a new mapping at an address that the kernel chooses affects no memory in use.
        let base = unsafe { rustix::mm::mmap(core::ptr::null_mut(), len_bytes, access, flags, memory, 0) }?;
        NonNull::new(base.cast()).ok_or_else(|| io::Error::other("mapped at address 0"))
    };
    // SAFETY: the mapping is new and has this length, a region may hold any bytes, and `unmap` unshares it.
    let base = unsafe { fork::share(len_bytes, map) }?;
    // SAFETY: just mapped with this length, aligned to a page and sealed against shrinking. `unmap` releases it.
    let region = unsafe { RingRegion::from_raw_parts(base, sizes, unmap) };
    region.is_sparse.store(is_sparse, Ordering::Relaxed);
    Ok(region)
}

/// # Safety
/// `base` was mapped with this length and is no longer used.
unsafe fn unmap(base: NonNull<u8>, len_bytes: usize) {
    fork::unshare(base);
    // SAFETY: guaranteed by the caller. An error cannot be handled here.
    let _ = unsafe { rustix::mm::munmap(base.as_ptr().cast(), len_bytes) };
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::LaneEnd;
    use super::*;
    use crate::limits::RING_BYTES_MIN;

    #[test]
    fn numa_node_is_a_preference_of_every_mapping() {
        let sizes = RingSizes::default();
        create_for(1, sizes, Some(1000)).expect("a missing node does no harm");
        // SAFETY: an empty range changes nothing.
        let has_policies =
            unsafe { libc::syscall(libc::SYS_mbind, 0_usize, 0_usize, 0_usize, 0_usize, 0_usize, 0_usize) } == 0;
        let (_, memory) = create_for(1, sizes, Some(0)).unwrap();
        for region in [open(&memory, sizes).unwrap(), allocate_for(1, sizes, Some(0))] {
            let maps = std::fs::read_to_string("/proc/self/numa_maps").unwrap_or_default();
            assert_eq!(maps.contains(&format!("{:x} prefer:0 ", region.base.addr())), has_policies, "{maps}");
        }
    }

    #[test]
    fn two_mappings_are_one_ring_and_nobody_shrinks_it() {
        let sizes = RingSizes { submit_bytes: RING_BYTES_MIN, completion_bytes: RING_BYTES_MIN };
        let (here, memory) = create(sizes).unwrap();
        assert!(rustix::fs::ftruncate(&memory, 4096).is_err());
        let there = open(&memory, sizes).unwrap();
        assert!(open(&memory, RingSizes { submit_bytes: 2 * RING_BYTES_MIN, ..sizes }).is_err());
        drop(memory);
        let (mut lane, mut engine) = (LaneEnd::from_memory(here), EngineEnd::from_memory(there));
        let mut reserved = engine.submits.reserve(5).unwrap();
        reserved.write(0, b"hello");
        reserved.publish();
        drop(engine);
        assert_eq!(lane.submits.peek().unwrap().unwrap().to_vec(), b"hello", "it outlives who wrote it");
        lane.submits.advance();
    }
}
