//! The submits of an engine's takeover.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use super::Status;
use super::barrier::{OutParam, ffi_call, reference, slice};
use super::call_error::CallError;
use super::takeover::{PLIMSOLL_PARTS_MAX, Part, TakeoverHandle};
use super::types::Stamp;
use crate::types::{Epoch, ShardId};

/// Copies and submits a record of 1 byte to 64 MiB, and writes its stamp. Stamps follow the order of the submits over
/// all streams, and a record lives only if all earlier records of its epoch do. So submit a transaction before others
/// can read its writes. `epoch` is the epoch in which the transaction has begun. PLIMSOLL_NOT_LEADER: the engine does
/// not lead in it; after start_leading, that is final for the epoch. Waits while the stream's buffer is full.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_submit(
    takeover: *const TakeoverHandle,
    stream: u32,
    epoch: u32,
    bytes: *const u8,
    len: usize,
    stamp: *mut Stamp,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, record, mut out) = unsafe { (reference(takeover)?, slice(bytes, len)?, OutParam::new(stamp)?) };
        out.set(handle.takeover.submit(ShardId(stream), Epoch(epoch), record)?.into());
        Ok(())
    })
}

/// Joins at most PLIMSOLL_PARTS_MAX parts into one record, and submits it like plimsoll_takeover_submit. Does not wait
/// for room. PLIMSOLL_BUSY: the stream's buffer is full; retry.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_try_submit(
    takeover: *const TakeoverHandle,
    stream: u32,
    epoch: u32,
    parts: *const Part,
    count: usize,
    stamp: *mut Stamp,
) -> Status {
    // SAFETY: the caller passes valid pointers or null.
    unsafe { try_submit(takeover, (stream, epoch), (parts, count), false, stamp) }
}

/// Submits a record like plimsoll_takeover_try_submit, and says that more records follow. With bundles, the records
/// then leave together: at plimsoll_takeover_send_submitted, at the next usual submit, or when a thread waits for a
/// fate. If the program forgets that, the takeover sends them after about 10 ms.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_try_submit_more(
    takeover: *const TakeoverHandle,
    stream: u32,
    epoch: u32,
    parts: *const Part,
    count: usize,
    stamp: *mut Stamp,
) -> Status {
    // SAFETY: the caller passes valid pointers or null.
    unsafe { try_submit(takeover, (stream, epoch), (parts, count), true, stamp) }
}

/// Sends the records of plimsoll_takeover_try_submit_more. An event loop calls it before it sleeps.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_send_submitted(takeover: *const TakeoverHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        unsafe { reference(takeover)? }.takeover.send_submitted();
        Ok(())
    })
}

/// # Safety
/// The pointers are valid or null.
#[inline]
unsafe fn try_submit(
    takeover: *const TakeoverHandle,
    (stream, epoch): (u32, u32),
    (parts, count): (*const Part, usize),
    has_more: bool,
    stamp: *mut Stamp,
) -> Status {
    ffi_call(|| {
        if count > PLIMSOLL_PARTS_MAX {
            let what = format!("a record has {count} parts, {PLIMSOLL_PARTS_MAX} are allowed; join some of them");
            return Err(CallError::with_message(Status::BadArgument, &what));
        }
        // SAFETY: the caller passes valid pointers or null.
        let (handle, parts, mut out) = unsafe { (reference(takeover)?, slice(parts, count)?, OutParam::new(stamp)?) };
        let stamp = if let [part] = parts {
            // SAFETY: as above.
            handle.try_submit(ShardId(stream), Epoch(epoch), &[unsafe { slice(part.bytes, part.len)? }], has_more)?
        } else {
            // SAFETY: as above.
            unsafe { handle.try_submit_parts(ShardId(stream), Epoch(epoch), parts, has_more)? }
        };
        out.set(stamp.into());
        Ok(())
    })
}
