//! The calls of a takeover that concern the other engines: advertised addresses, and diverged tables.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::ffi::c_char;

use super::Status;
use super::barrier::{OutParam, ffi_call, reference, text, write_text};
use super::call_error::CallError;
use super::takeover::TakeoverHandle;

/// The room for the longest advertised address and its NUL.
pub const PLIMSOLL_ADDRESS_BYTES: usize = 256;

/// Tells the other engines and operators where this engine serves its clients, for example "db1:5432". Plimsoll never
/// connects to it. An empty text withdraws the address. PLIMSOLL_BAD_ARGUMENT: the text has more than 255 bytes, or
/// other characters than visible ASCII.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_advertise(
    takeover: *const TakeoverHandle,
    address: *const c_char,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, address) = unsafe { (reference(takeover)?, text(address)?) };
        handle.takeover.advertise(address).map_err(|error| CallError::of_takeover(Status::BadArgument, &error))
    })
}

/// Writes the address that the leading engine advertises, as far as the own node knows, and a NUL. The text is empty if
/// no engine leads, or it advertises no address. PLIMSOLL_TOO_SMALL: the text does not fit. PLIMSOLL_ADDRESS_BYTES is
/// always enough.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_leader_address(
    takeover: *const TakeoverHandle,
    buffer: *mut c_char,
    capacity: usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        let address = unsafe { reference(takeover)? }.takeover.leader_address();
        // SAFETY: the caller has room for `capacity` bytes at a pointer that is not null.
        unsafe { write_text(&address.unwrap_or_default(), buffer, capacity) }
    })
}

/// Writes whether the engine's digest has differed from the digests of a majority. The engine then does not lead, saves
/// no checkpoint and confirms no read, until `plimsoll resync` has replaced its tables or they agree again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_diverged(
    takeover: *const TakeoverHandle,
    has_diverged: *mut bool,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(has_diverged)?) };
        out.set(handle.takeover.has_diverged());
        Ok(())
    })
}
