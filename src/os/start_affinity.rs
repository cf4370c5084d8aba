//! The affinity with which the process was started. The kernel forgets it once the main thread pins itself.
#![allow(unsafe_code, reason = "only a link section runs a function before `main`")]

use std::sync::OnceLock;

use rustix::process::getpid;
use rustix::thread::{CpuSet, sched_getaffinity};

/// The loader calls this before `main`, or in `dlopen`.
#[used]
#[cfg_attr(not(miri), unsafe(link_section = ".init_array"))]
static AT_LOAD: extern "C" fn() = remember;

extern "C" fn remember() {
    get();
}

/// Returns the affinity of the main thread when the library was loaded.
pub(super) fn get() -> &'static CpuSet {
    static AFFINITY: OnceLock<CpuSet> = OnceLock::new();
    // A linker takes from a static library only the objects that something refers to.
    core::hint::black_box(&AT_LOAD);
    AFFINITY.get_or_init(|| sched_getaffinity(Some(getpid())).unwrap_or_default())
}
