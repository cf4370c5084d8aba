//! The boundary to C: catches panics, keeps handles to one thread at a time, and checks pointers.
#![allow(unsafe_code, reason = "uses pointers that C passes")]

use core::any::Any;
use core::cell::UnsafeCell;
use core::ffi::{CStr, c_char};
use core::mem;
use core::sync::atomic::{AtomicU32, Ordering};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use super::call_error::CallError;
use super::{Status, last_error};
use crate::os::fork::{ForkGeneration, INHERITED};

/// Runs the body of an exported function and turns its error or panic into a status.
#[inline]
pub(super) fn ffi_call(body: impl FnOnce() -> Result<(), CallError>) -> Status {
    // `HandleCell` poisons the state that a panic leaves inconsistent.
    match catch_unwind(AssertUnwindSafe(body)) {
        Ok(Ok(())) => Status::Ok,
        Ok(Err(failure)) => set_last_error(failure),
        Err(panic) => set_last_error(CallError::with_message(Status::Panicked, &panic_message(&*panic))),
    }
}

#[cold]
fn set_last_error(failure: CallError) -> Status {
    last_error::set(&failure);
    failure.status
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no text");
    format!("a defect in Plimsoll: {text}; close the handle, and report it")
}

const FREE: u32 = 0;
const TAKEN: u32 = 1;
const POISONED: u32 = 2;

/// The state behind a handle: one call at a time may use it, and none after a panic.
#[derive(Debug)]
pub(super) struct HandleCell<T> {
    state: AtomicU32,
    pub(super) generation: ForkGeneration,
    inner: UnsafeCell<T>,
}

// SAFETY: only the call that has acquired the flag uses the state, as with a mutex.
unsafe impl<T: Send> Sync for HandleCell<T> {}

/// Poisons the handle when dropped; only a panic drops it.
struct PoisonGuard<'a>(&'a AtomicU32);

impl Drop for PoisonGuard<'_> {
    fn drop(&mut self) {
        self.0.store(POISONED, Ordering::Release);
    }
}

impl<T> HandleCell<T> {
    pub(super) fn new(inner: T) -> HandleCell<T> {
        HandleCell { state: AtomicU32::new(FREE), generation: ForkGeneration::current(), inner: UnsafeCell::new(inner) }
    }

    /// Runs `body` on the state. A second call during that time is rejected; it does not wait.
    #[inline]
    pub(super) fn with<R>(&self, body: impl FnOnce(&mut T) -> Result<R, CallError>) -> Result<R, CallError> {
        self.state.compare_exchange(FREE, TAKEN, Ordering::Acquire, Ordering::Relaxed).map_err(state_error)?;
        let poison = PoisonGuard(&self.state);
        // SAFETY: the flag was free and is taken, so no other reference exists until the release below; a panic never
        // releases it.
        let result = body(unsafe { &mut *self.inner.get() });
        mem::forget(poison);
        self.state.store(FREE, Ordering::Release);
        result
    }

    /// Acquires the handle for good, to close it; a poisoned handle can be closed, too.
    pub(super) fn acquire_to_close(&self) -> Result<(), CallError> {
        match self.state.compare_exchange(FREE, TAKEN, Ordering::Acquire, Ordering::Acquire) {
            Err(TAKEN) => Err(state_error(TAKEN)),
            _ => Ok(()),
        }
    }
}

#[cold]
fn state_error(state: u32) -> CallError {
    CallError::new(if state == POISONED { Status::Panicked } else { Status::Reentered })
}

/// Rejects a null or misaligned pointer.
#[inline]
pub(super) fn check_pointer<T>(pointer: *const T) -> Result<(), CallError> {
    if pointer.is_null() {
        return Err(NULL);
    }
    if pointer.is_aligned() { Ok(()) } else { Err(MISALIGNED) }
}

/// A handle, which works only in the process that has opened it.
pub(super) trait ProcessBound {
    fn generation(&self) -> ForkGeneration;
}

/// Borrows a handle of the caller. Rejects a handle that was inherited over `fork`.
///
/// # Safety
/// The contract of [`structure`].
#[inline]
pub(super) unsafe fn reference<'a, T: ProcessBound>(pointer: *const T) -> Result<&'a T, CallError> {
    // SAFETY: the caller keeps this function's contract.
    let handle = unsafe { structure(pointer)? };
    if handle.generation().is_inherited() {
        return Err(CallError::with_static(Status::BadArgument, INHERITED));
    }
    Ok(handle)
}

/// Frees a handle, unless a call uses it. Has no effect for null.
///
/// # Safety
/// The pointer is null, or comes from `Box::into_raw` and was not closed.
pub(super) unsafe fn close_handle<H: ProcessBound, T>(pointer: *mut H, cell_of: fn(&H) -> &HandleCell<T>) -> Status {
    ffi_call(|| {
        if pointer.is_null() {
            return Ok(());
        }
        // SAFETY: the caller keeps this function's contract.
        cell_of(unsafe { reference(pointer)? }).acquire_to_close()?;
        // SAFETY: the pointer comes from a box, no other call uses it, and the caller gives it up.
        drop(unsafe { Box::from_raw(pointer) });
        Ok(())
    })
}

/// Borrows plain data of the caller.
///
/// # Safety
/// The pointer is null, or points to a `T` that stays alive and unchanged as long as the reference.
#[inline]
pub(super) unsafe fn structure<'a, T>(pointer: *const T) -> Result<&'a T, CallError> {
    check_pointer(pointer)?;
    // SAFETY: neither null nor misaligned, and the caller guarantees the rest.
    Ok(unsafe { &*pointer })
}

/// Borrows an array of the caller. With `len` 0, the pointer may be null.
///
/// # Safety
/// The pointer is null, or points to `len` values that stay alive and unchanged as long as the slice.
#[inline]
pub(super) unsafe fn slice<'a, T>(values: *const T, len: usize) -> Result<&'a [T], CallError> {
    if len == 0 {
        return Ok(&[]);
    }
    check_pointer(values)?;
    // Longer than any memory, usually a negative number that was cast.
    if len > isize::MAX as usize / size_of::<T>() {
        return Err(CallError::new(Status::Size));
    }
    // SAFETY: not null, aligned, of a possible length; the caller guarantees the rest.
    Ok(unsafe { core::slice::from_raw_parts(values, len) })
}

/// Borrows a UTF-8 string of the caller.
///
/// # Safety
/// The pointer is null, or points to a NUL-terminated string that stays unchanged as long as the reference.
pub(super) unsafe fn text<'a>(string: *const c_char) -> Result<&'a str, CallError> {
    // SAFETY: the caller keeps this function's contract.
    let string = unsafe { c_string(string)? };
    string.to_str().map_err(|error| CallError::with_message(Status::BadUtf8, &error))
}

/// Borrows a path of the caller, in any encoding.
///
/// # Safety
/// The contract of [`text`].
pub(super) unsafe fn path<'a>(string: *const c_char) -> Result<&'a Path, CallError> {
    // SAFETY: the caller keeps this function's contract.
    let string = unsafe { c_string(string)? };
    Ok(Path::new(OsStr::from_bytes(string.to_bytes())))
}

/// # Safety
/// The contract of [`text`].
unsafe fn c_string<'a>(string: *const c_char) -> Result<&'a CStr, CallError> {
    if string.is_null() {
        return Err(NULL);
    }
    // SAFETY: it is not null, and the caller guarantees the rest.
    Ok(unsafe { CStr::from_ptr(string) })
}

const NULL: CallError = CallError::new(Status::NullArgument);

const MISALIGNED: CallError =
    CallError::with_static(Status::BadArgument, "a pointer is not aligned for the type that it points to");

/// An output parameter of the caller, which is only written.
pub(super) struct OutParam<T>(*mut T);

impl<T> OutParam<T> {
    /// # Safety
    /// The pointer is null, or a `T` may be written there as long as this value lives.
    #[inline]
    pub(super) unsafe fn new(pointer: *mut T) -> Result<OutParam<T>, CallError> {
        check_pointer(pointer).map(|()| OutParam(pointer))
    }

    #[inline]
    pub(super) fn set(&mut self, value: T) {
        // SAFETY: neither null nor misaligned; the caller of `new` guarantees the rest.
        unsafe { self.0.write(value) }
    }
}

/// An output array of the caller. With capacity 0, the pointer may be null.
pub(super) struct OutArray<T> {
    pointer: *mut T,
    capacity: usize,
    len: usize,
}

impl<T> OutArray<T> {
    /// # Safety
    /// The pointer is null, or `capacity` values of `T` may be written there as long as this value lives.
    pub(super) unsafe fn new(pointer: *mut T, capacity: usize) -> Result<OutArray<T>, CallError> {
        if capacity > 0 {
            check_pointer(pointer)?;
        }
        Ok(OutArray { pointer, capacity, len: 0 })
    }

    /// Returns the number of values that were written.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn room(&self) -> usize {
        self.capacity - self.len
    }

    /// Writes the next value. Does nothing without room.
    pub(super) fn push(&mut self, value: T) {
        if self.len < self.capacity {
            // SAFETY: this is below the capacity, for which the caller of `new` guarantees room.
            unsafe { self.pointer.add(self.len).write(value) };
            self.len += 1;
        }
    }
}

/// Writes a string and its terminating NUL.
///
/// # Safety
/// `buffer` is null or has room for `capacity` bytes.
pub(super) unsafe fn write_text(text: &str, buffer: *mut c_char, capacity: usize) -> Result<(), CallError> {
    if text.len() >= capacity {
        let what = format!("{text:?} takes {} bytes", text.len() + 1);
        return Err(CallError::with_message(Status::TooSmall, &what));
    }
    // SAFETY: the caller keeps this function's contract.
    let mut out = unsafe { OutArray::new(buffer, capacity)? };
    text.bytes().chain([0]).for_each(|byte| out.push(byte as c_char));
    Ok(())
}
