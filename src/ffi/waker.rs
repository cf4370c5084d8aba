//! Wakers: other threads wake a thread that waits for a stream or a replica.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use super::Status;
use super::barrier::{ProcessBound, ffi_call, reference};
use super::stream::{StreamHandle, call_with_output};
use crate::client::ring::ThreadWaker;
use crate::os::fork::ForkGeneration;

/// Wakes the thread that waits for a stream or a replica. Any number of threads may use a waker at once.
#[derive(Debug)]
pub struct WakerHandle {
    waker: ThreadWaker,
    generation: ForkGeneration,
}

impl ProcessBound for WakerHandle {
    fn generation(&self) -> ForkGeneration {
        self.generation
    }
}

impl WakerHandle {
    pub(super) fn boxed(waker: ThreadWaker) -> *mut WakerHandle {
        Box::into_raw(Box::new(WakerHandle { waker, generation: ForkGeneration::current() }))
    }
}

/// Creates a waker that ends the wait of plimsoll_poll on this stream. On PLIMSOLL_OK, `*waker` is a new handle: free
/// it with plimsoll_waker_close, before or after closing the stream. Only the thread that uses the stream may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_stream_waker(stream: *mut StreamHandle, waker: *mut *mut WakerHandle) -> Status {
    // SAFETY: the caller passes valid pointers or null.
    unsafe { call_with_output(stream, waker, |inner| Ok(WakerHandle::boxed(inner.stream.waker()))) }
}

/// Ends the current wait of the stream or replica, or else the next one. Several calls before a wait end only one wait.
/// Does nothing if the stream or replica is closed. Makes a system call only if the thread sleeps. Any number of
/// threads may call it at once, but no signal handler.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_wake(waker: *const WakerHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        unsafe { reference(waker)? }.waker.wake();
        Ok(())
    })
}

/// Frees the handle; null is allowed. Any thread may call it, but no other thread may be in plimsoll_wake with it: this
/// is not detected. The handle must not be used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_waker_close(waker: *mut WakerHandle) -> Status {
    ffi_call(|| {
        if !waker.is_null() {
            // SAFETY: the caller passes a live handle.
            unsafe { reference(waker)? };
            // SAFETY: the pointer comes from `WakerHandle::boxed`, and the caller gives up ownership.
            drop(unsafe { Box::from_raw(waker) });
        }
        Ok(())
    })
}
