//! Memory that the device may access.
#![allow(unsafe_code, reason = "memory that a device reads and writes is registered by its address")]

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::any::Any;
use std::ptr::NonNull;
use std::sync::{Arc, Mutex, PoisonError};

use super::{RdmaDevice, VerbError, sys};
use crate::io::pool::BufferPool;

const PAGE_BYTES: usize = 4096;

/// `IBV_ACCESS_RELAXED_ORDERING`: the device may place bytes in any order, which some processors need for the line
/// rate. A completion still follows all bytes of its message, and the link reads a slot only after its completion.
const RELAXED_ORDERING: u32 = 1 << 20;

/// The protection domain that a queue pair and its memory must share.
#[derive(Debug)]
pub(in super::super) struct ProtectionDomain {
    raw: NonNull<sys::ibv_pd>,
    device: Arc<RdmaDevice>,
}

/// Registered memory. It is kept alive while the device may access it.
#[derive(Debug)]
pub(in super::super) struct MemoryRegion {
    raw: NonNull<sys::ibv_mr>,
    domain: Arc<ProtectionDomain>,
    memory: Option<Backing>,
}

#[derive(Debug)]
enum Backing {
    Own(Allocation),
    /// A buffer of the lane's pool.
    Pool {
        _pool: BufferPool,
    },
}

#[derive(Debug)]
struct Allocation {
    base: NonNull<u8>,
    layout: Layout,
}

// SAFETY: the calls of libibverbs are thread-safe, and the pointer never changes.
unsafe impl Send for ProtectionDomain {}
// SAFETY: as for `Send`.
unsafe impl Sync for ProtectionDomain {}

// SAFETY: as for the domain. The region itself gives only its key and an address.
unsafe impl Send for MemoryRegion {}
// SAFETY: as for `Send`.
unsafe impl Sync for MemoryRegion {}

// SAFETY: the memory belongs to this value alone, which never accesses it.
unsafe impl Send for Allocation {}
// SAFETY: as for `Send`.
unsafe impl Sync for Allocation {}

impl ProtectionDomain {
    pub(in super::super) fn new(device: &Arc<RdmaDevice>) -> Result<Arc<ProtectionDomain>, VerbError> {
        // SAFETY: the device is open.
        let raw = NonNull::new(unsafe { sys::ibv_alloc_pd(device.raw()) });
        let raw = raw.ok_or_else(|| VerbError::last("ibv_alloc_pd"))?;
        Ok(Arc::new(ProtectionDomain { raw, device: Arc::clone(device) }))
    }

    /// Drops `thing` if `returned`, the result of ending the device's access to it, is 0. Otherwise keeps it until the
    /// device closes.
    pub(super) fn release(&self, returned: i32, thing: impl Any + Send) {
        self.device.quarantine.release(returned, thing);
    }

    pub(super) fn raw(&self) -> *mut sys::ibv_pd {
        self.raw.as_ptr()
    }

    /// Allocates and registers zeroed memory. Only the local device may access it: no peer can write to it by RDMA.
    pub(in super::super) fn allocate(
        self: &Arc<ProtectionDomain>,
        len_bytes: usize,
    ) -> Result<MemoryRegion, VerbError> {
        let layout = Layout::from_size_align(len_bytes.max(PAGE_BYTES), PAGE_BYTES)
            .expect("the size is a few MiB and the alignment a power of two");
        // SAFETY: the size of the layout is not zero.
        let Some(base) = NonNull::new(unsafe { alloc_zeroed(layout) }) else { handle_alloc_error(layout) };
        let memory = Backing::Own(Allocation { base, layout });
        self.register(base.as_ptr(), layout.size(), memory)
    }

    /// Registers the buffers of a pool, in the order of [`crate::io::pool::Slice::chunk_index`].
    pub(in super::super) fn register_pool(
        self: &Arc<ProtectionDomain>,
        pool: &BufferPool,
    ) -> Result<Vec<MemoryRegion>, VerbError> {
        pool.chunk_addresses()
            .map(|(base, len_bytes)| self.register(base, len_bytes, Backing::Pool { _pool: pool.clone() }))
            .collect()
    }

    fn register(
        self: &Arc<ProtectionDomain>,
        base: *mut u8,
        len_bytes: usize,
        memory: Backing,
    ) -> Result<MemoryRegion, VerbError> {
        let access = sys::ibv_access_flags::IBV_ACCESS_LOCAL_WRITE.0;
        // SAFETY: the domain exists; the memory has this length, and the region keeps it alive.
        let register =
            |flags| NonNull::new(unsafe { sys::ibv_reg_mr(self.raw(), base.cast(), len_bytes, flags as i32) });
        // An old library or driver rejects the flag instead of ignoring it.
        let raw = [access | RELAXED_ORDERING, access].into_iter().find_map(register);
        let raw = raw.ok_or_else(|| VerbError::last("ibv_reg_mr"))?;
        Ok(MemoryRegion { raw, domain: Arc::clone(self), memory: Some(memory) })
    }
}

impl Drop for ProtectionDomain {
    fn drop(&mut self) {
        // SAFETY: every object made from the domain held it until now. The call may fail if the device is gone.
        unsafe { sys::ibv_dealloc_pd(self.raw()) };
    }
}

impl MemoryRegion {
    /// The key that names this memory in work requests.
    pub(super) fn key(&self) -> u32 {
        // SAFETY: the region is registered until this is dropped.
        unsafe { self.raw.as_ref().lkey }
    }

    /// Start of the memory of a region made by [`ProtectionDomain::allocate`].
    pub(super) fn base(&self) -> NonNull<u8> {
        let Some(Backing::Own(own)) = &self.memory else { unreachable!("only allocated regions have a base") };
        own.base
    }
}

impl Drop for MemoryRegion {
    fn drop(&mut self) {
        // SAFETY: registered once, deregistered once.
        let returned = unsafe { sys::ibv_dereg_mr(self.raw.as_ptr()) };
        self.domain.release(returned, self.memory.take());
    }
}

impl Drop for Allocation {
    fn drop(&mut self) {
        // SAFETY: allocated with this layout. Its region has checked that the device no longer accesses it.
        unsafe { dealloc(self.base.as_ptr(), self.layout) };
    }
}

/// Objects that the device has not released and may still access. Dropped after the device is closed.
#[derive(Debug, Default)]
pub(super) struct Quarantine(Mutex<Vec<Box<dyn Any + Send>>>);

impl Quarantine {
    fn release(&self, returned: i32, thing: impl Any + Send) {
        if returned != 0 {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).push(Box::new(thing));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fixed: memory was freed although the device had refused to deregister it and could still write to it.
    #[test]
    fn memory_that_the_device_still_holds_outlives_it() {
        let (kept, memory) = (Quarantine::default(), Arc::new(()));
        kept.release(0, Arc::clone(&memory));
        assert_eq!(Arc::strong_count(&memory), 1, "the device has released it");
        kept.release(libc::EBUSY, Arc::clone(&memory));
        assert_eq!(Arc::strong_count(&memory), 2);
        drop(kept);
        assert_eq!(Arc::strong_count(&memory), 1, "the device is closed");
    }
}
