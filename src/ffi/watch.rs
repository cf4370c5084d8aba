//! The calls of a takeover that an event loop needs: a descriptor, polled reads, and the takeover's end.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use std::os::fd::AsRawFd;

use super::Status;
use super::barrier::{OutParam, ProcessBound, ffi_call, reference};
use super::call_error::CallError;
use super::engine::with_callbacks;
use super::takeover::TakeoverHandle;
use super::types::Stamp;
use crate::engine::{self, TakeoverWatch};
use crate::os::fork::ForkGeneration;

/// A descriptor for an event loop. It becomes readable when the fate of a record that the takeover has stamped, a
/// confirmed read, the lead, the failure or the end may have changed. Then first call plimsoll_watch_clear, and
/// afterwards ask plimsoll_takeover_wait and plimsoll_takeover_leading with a timeout of 0,
/// plimsoll_takeover_poll_read and plimsoll_takeover_ended. In that order no change is missed. Records become safe in
/// the order of their stamps, so a loop asks only for its oldest pending record.
pub struct WatchHandle {
    watch: TakeoverWatch,
    generation: ForkGeneration,
}

impl ProcessBound for WatchHandle {
    fn generation(&self) -> ForkGeneration {
        self.generation
    }
}

/// A read that plimsoll_takeover_begin_read has begun. It holds no resource, so it may be copied, polled any number of
/// times, or forgotten.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct ReadTicket {
    /// Has a meaning only for the takeover that has issued the ticket.
    pub number: u64,
}

/// Creates a descriptor for an event loop. Each loop needs a watch of its own. A new watch is readable. On PLIMSOLL_OK,
/// `*watch` is a new handle: free it with plimsoll_watch_close, before or after the takeover. PLIMSOLL_REFUSED_SYSTEM:
/// the system provides no descriptor.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_watch(
    takeover: *const TakeoverHandle,
    watch: *mut *mut WatchHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(watch)?) };
        let watch = handle.takeover.watch().map_err(|error| CallError::of_takeover(Status::RefusedSystem, &error))?;
        out.set(Box::into_raw(Box::new(WatchHandle { watch, generation: ForkGeneration::current() })));
        Ok(())
    })
}

/// Writes the watch's descriptor, for poll or epoll. It stays the same until plimsoll_watch_close. Do not close it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_watch_descriptor(watch: *const WatchHandle, descriptor: *mut i32) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(watch)?, OutParam::new(descriptor)?) };
        out.set(handle.watch.as_raw_fd());
        Ok(())
    })
}

/// Makes the watch's descriptor unreadable until the next change. Never blocks. Reading 8 bytes from the descriptor
/// does the same.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_watch_clear(watch: *const WatchHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        unsafe { reference(watch)? }.watch.clear();
        Ok(())
    })
}

/// Clears the descriptor like plimsoll_watch_clear, and applies the leading engine's safe records on this thread, by
/// the rules of plimsoll_takeover_wait_applying. The next commit then makes the descriptor readable directly, so call
/// this whenever the descriptor is readable. In a callback, and beside a node in another process, the call only clears
/// the descriptor.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_watch_apply(watch: *const WatchHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        let handle = unsafe { reference(watch)? };
        with_callbacks(|| handle.watch.apply());
        Ok(())
    })
}

/// Closes the watch's descriptor, and frees the handle; null is allowed. No other thread may use the watch: this is not
/// detected.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_watch_close(watch: *mut WatchHandle) -> Status {
    ffi_call(|| {
        if !watch.is_null() {
            // SAFETY: the caller passes a live handle.
            unsafe { reference(watch)? };
            // SAFETY: the pointer comes from `plimsoll_takeover_watch`, and the caller gives it up.
            drop(unsafe { Box::from_raw(watch) });
        }
        Ok(())
    })
}

/// Begins to confirm a read as plimsoll_takeover_confirm_read does, and returns at once. Pass the ticket to
/// plimsoll_takeover_poll_read. Reads are confirmed in the order in which they began.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_begin_read(
    takeover: *const TakeoverHandle,
    ticket: *mut ReadTicket,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(ticket)?) };
        out.set(ReadTicket { number: handle.takeover.begin_read().0 });
        Ok(())
    })
}

/// Returns at once whether a read is confirmed. On PLIMSOLL_OK, a read-only transaction that begins now is
/// linearizable, and `*applied` is the stamp up to which the records are applied. PLIMSOLL_BUSY: the read is not
/// confirmed yet, which lasts for as long as no leader with a majority answers. PLIMSOLL_ENDED: the takeover has ended.
/// PLIMSOLL_BAD_ARGUMENT: this takeover has not issued the ticket.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_poll_read(
    takeover: *const TakeoverHandle,
    ticket: ReadTicket,
    applied: *mut Stamp,
) -> Status {
    const PENDING: CallError =
        CallError::with_static(Status::Busy, "the read is not confirmed yet; poll it again when a watch is readable");
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(applied)?) };
        let result = handle.takeover.poll_read(engine::ReadTicket(ticket.number)).ok_or(PENDING)?;
        out.set(result?.into());
        Ok(())
    })
}

/// Writes whether the takeover has failed, or plimsoll_takeover_stop has ended it. plimsoll_takeover_check tells the
/// two apart. Takes no lock.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_ended(takeover: *const TakeoverHandle, has_ended: *mut bool) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(has_ended)?) };
        out.set(handle.takeover.end().is_some());
        Ok(())
    })
}
