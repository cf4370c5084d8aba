//! Registers shared memory, and replaces it in a forked child.
//!
//! `MADV_DONTFORK` would leave a hole, which the child's next mapping fills while inherited values still point there.
#![allow(unsafe_code, reason = "maps memory at a fixed address")]

use core::ptr::NonNull;
use std::collections::BTreeMap;
use std::io;

use rustix::mm::{MapFlags, ProtFlags, mmap_anonymous};

use super::ProcessMutex;
use super::gate::ResourceOpening;

/// The length in bytes of each registered mapping, by its address.
static MAPPINGS: ProcessMutex<BTreeMap<usize, usize>> = ProcessMutex::new();

/// Creates a shared mapping, in whose place a forked child has private zeros.
///
/// # Safety
/// `map` returns a new mapping of `len_bytes`, for which zeros are valid. [`unshare`] is called before it is unmapped.
pub(crate) unsafe fn share(len_bytes: usize, map: impl FnOnce() -> io::Result<NonNull<u8>>) -> io::Result<NonNull<u8>> {
    let _opening = ResourceOpening::begin();
    let base = map()?;
    MAPPINGS.lock().insert(base.as_ptr().expose_provenance(), len_bytes);
    Ok(base)
}

/// Forgets a mapping of [`share`].
pub(crate) fn unshare(base: NonNull<u8>) {
    let _opening = ResourceOpening::begin();
    MAPPINGS.lock().remove(&base.addr().get());
}

/// Replaces each registered mapping with private zeros. Only for the handler in the child.
pub(super) fn replace_all() {
    let Some(mappings) = MAPPINGS.try_lock_inherited() else { return };
    let access = ProtFlags::READ | ProtFlags::WRITE;
    let flags = MapFlags::PRIVATE | MapFlags::FIXED | MapFlags::NORESERVE;
    for (&address, &len_bytes) in mappings.iter() {
        // SAFETY: the caller of `share` guarantees that the range is still its mapping, and accepts zeros. After an
        // error, the generation still keeps inherited handles from using the range.
        let _ = unsafe { mmap_anonymous(core::ptr::with_exposed_provenance_mut(address), len_bytes, access, flags) };
    }
}
