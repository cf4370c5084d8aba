//! Kills the own process at a precise time, whatever its threads do then.
#![allow(unsafe_code, reason = "no safe crate has timers that send a signal of one's choice")]

use core::time::Duration;
use std::io;

/// Lets the kernel send SIGKILL to this process after a delay.
pub(crate) fn kill_self_after(delay: Duration) -> io::Result<()> {
    // A delay of zero would stop the timer.
    let delay = delay.max(Duration::from_nanos(1));
    // SAFETY: zeros are valid for these structures, and all pointers outlive the calls.
    let has_failed = unsafe {
        let (mut event, mut timer, mut time): (libc::sigevent, libc::timer_t, libc::itimerspec) = core::mem::zeroed();
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGKILL;
        time.it_value.tv_sec = delay.as_secs() as _;
        time.it_value.tv_nsec = delay.subsec_nanos().into();
        libc::timer_create(libc::CLOCK_MONOTONIC, &raw mut event, &raw mut timer) != 0
            || libc::timer_settime(timer, 0, &raw const time, core::ptr::null_mut()) != 0
    };
    if has_failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}
