//! A stream of a takeover that one thread owns.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use super::Status;
use super::barrier::{HandleCell, OutParam, ProcessBound, close_handle, ffi_call, reference, slice};
use super::call_error::CallError;
use super::takeover::TakeoverHandle;
use super::types::Stamp;
use crate::engine::OwnedStream;
use crate::os::fork::ForkGeneration;
use crate::types::{Epoch, ShardId};

/// The only way to submit to a stream of a takeover. A record is written into the handle's own memory, and publishing
/// copies it into the stream. One thread at a time may use the handle. It outlives changes of the leader and restarts
/// of the node.
pub struct OwnedStreamHandle {
    cell: HandleCell<OwnerState>,
}

struct OwnerState {
    stream: OwnedStream,
    /// The epoch and the length of the room that was reserved last, until it is published or given up.
    room: Option<(Epoch, usize)>,
}

impl ProcessBound for OwnedStreamHandle {
    fn generation(&self) -> ForkGeneration {
        self.cell.generation
    }
}

/// Gives the caller a stream for itself. On PLIMSOLL_OK, `*owned` is a new handle: free it with plimsoll_owned_close,
/// before or after the takeover. Until then, other submits to the stream return PLIMSOLL_BAD_ARGUMENT. The engine need
/// not lead. PLIMSOLL_CONFIG: the stream does not exist or has an owner, or the takeover has ended.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_own_stream(
    takeover: *const TakeoverHandle,
    stream: u32,
    owned: *mut *mut OwnedStreamHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(owned)?) };
        let stream = handle.takeover.own_stream(ShardId(stream));
        let stream = stream.map_err(|error| CallError::of_takeover(Status::Config, &error))?;
        let cell = HandleCell::new(OwnerState { stream, room: None });
        out.set(Box::into_raw(Box::new(OwnedStreamHandle { cell })));
        Ok(())
    })
}

/// Writes the length of the longest record that plimsoll_owned_reserve accepts: almost 1 MiB with the default options.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_owned_len_max(owned: *const OwnedStreamHandle, len: *mut usize) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(owned)?, OutParam::new(len)?) };
        out.set(handle.cell.with(|state| Ok(state.stream.len_max()))?);
        Ok(())
    })
}

/// Reserves room for a record of at most `len` bytes, aligned to 64 bytes. Write the record at `*bytes`, then call
/// plimsoll_owned_publish. The next reserve or submit gives up a room that was not published. Other streams do not wait
/// for the room. `epoch` is the epoch in which the transaction has begun. If the buffer is full, or earlier records
/// must be resubmitted, the call waits if `waits` is true, and otherwise returns PLIMSOLL_BUSY. Callbacks do not wait.
/// PLIMSOLL_NOT_LEADER: the engine does not lead in `epoch`. PLIMSOLL_SIZE: see plimsoll_owned_len_max.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_owned_reserve(
    owned: *mut OwnedStreamHandle,
    epoch: u32,
    len: usize,
    waits: bool,
    bytes: *mut *mut u8,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(owned)?, OutParam::new(bytes)?) };
        handle.cell.with(|OwnerState { stream, room }| {
            *room = None;
            let epoch = Epoch(epoch);
            let reserved = if waits { stream.reserve(epoch, len) } else { stream.try_reserve(epoch, len) };
            out.set(reserved?.as_mut_ptr());
            *room = Some((epoch, len));
            Ok(())
        })
    })
}

/// Submits the first `len` bytes of the reserved room as a record, and writes its stamp, as plimsoll_takeover_submit
/// does. Never waits for room. Do not write to the room afterwards, whatever the status. PLIMSOLL_NOT_LEADER: the
/// engine does not lead in the room's epoch any more. PLIMSOLL_BAD_ARGUMENT: no room is reserved. PLIMSOLL_SIZE: `len`
/// is 0, or exceeds the room.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_owned_publish(
    owned: *mut OwnedStreamHandle,
    len: usize,
    stamp: *mut Stamp,
) -> Status {
    const NO_ROOM: &str = "no room is reserved in this stream; call plimsoll_owned_reserve first";
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(owned)?, OutParam::new(stamp)?) };
        handle.cell.with(|OwnerState { stream, room }| {
            let (epoch, reserved) = room.take().ok_or(CallError::with_static(Status::BadArgument, NO_ROOM))?;
            if !(1..=reserved).contains(&len) {
                let what = format!("the record has {len} bytes; its room allows 1 to {reserved}");
                return Err(CallError::with_message(Status::Size, &what));
            }
            out.set(stream.reserved(epoch, len).publish()?.into());
            Ok(())
        })
    })
}

/// Copies a record of 1 byte to 64 MiB into the stream, and writes its stamp, as plimsoll_takeover_submit does. `waits`
/// is as for plimsoll_owned_reserve. `bytes` must not point into a room of this stream.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_owned_submit(
    owned: *mut OwnedStreamHandle,
    epoch: u32,
    bytes: *const u8,
    len: usize,
    waits: bool,
    stamp: *mut Stamp,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, record, mut out) = unsafe { (reference(owned)?, slice(bytes, len)?, OutParam::new(stamp)?) };
        handle.cell.with(|OwnerState { stream, room }| {
            *room = None;
            let epoch = Epoch(epoch);
            out.set(if waits { stream.submit(epoch, record) } else { stream.try_submit(epoch, record) }?.into());
            Ok(())
        })
    })
}

/// Gives the stream back and frees the handle; null is allowed. The published records still commit.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_owned_close(owned: *mut OwnedStreamHandle) -> Status {
    // SAFETY: the caller gives up a live handle, or passes null.
    unsafe { close_handle(owned, |handle| &handle.cell) }
}
