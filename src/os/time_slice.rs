//! Requests short time slices for lanes.
//!
//! A lane works for microseconds at a time and must then answer its peers. With the default slice of some milliseconds,
//! a waking thread waits for the slice of any busy thread. With a short slice it preempts that thread, and its share of
//! the processor stays the same. Beside eight busy loops on two cores, nine of ten wake-ups took up to 0.1 ms instead
//! of 3.3 ms.
#![allow(unsafe_code, reason = "no safe interface has these system calls")]

use std::io;

/// The shortest slice that the kernel grants.
const SLICE_NS: u64 = 100_000;

/// Requests short slices for the calling thread, unless it has a real-time policy. Linux before 6.12 ignores this.
pub(crate) fn request_short() -> io::Result<()> {
    let bytes = size_of::<libc::sched_attr>() as u32;
    let mut attributes = libc::sched_attr {
        size: bytes,
        sched_policy: 0,
        sched_flags: 0,
        sched_nice: 0,
        sched_priority: 0,
        sched_runtime: 0,
        sched_deadline: 0,
        sched_period: 0,
    };
    // SAFETY: the kernel writes at most `bytes` bytes, which `attributes` has, and only during the call.
    let got = unsafe { libc::syscall(libc::SYS_sched_getattr, 0, &raw mut attributes, bytes, 0) };
    if got < 0 {
        return Err(io::Error::last_os_error());
    }
    if attributes.sched_policy != libc::SCHED_OTHER as u32 {
        return Ok(());
    }
    attributes.sched_runtime = SLICE_NS;
    // SAFETY: the kernel reads `attributes.size` bytes, which the kernel itself has set to at most `bytes`.
    let set = unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) };
    if set < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn any_thread_may_ask_for_short_slices() {
        super::request_short().expect("needs no privilege");
    }
}
