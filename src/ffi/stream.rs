//! A stream: opening, closing, submitting records, and the state that the node last reported.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::ffi::c_char;
use core::time::Duration;

use super::Status;
use super::barrier::{
    HandleCell, OutParam, ProcessBound, check_pointer, close_handle, ffi_call, path, reference, slice, text,
};
use super::call_error::CallError;
use super::events::EventQueue;
use super::node::NodeHandle;
use super::types::{Stamp, StreamOptions};
use crate::client::ring::{AttachOptions, Attachment, EngineStream};
use crate::config::cluster_id;
use crate::os::fork::ForkGeneration;
use crate::types::{Acks, ClusterId, Epoch, ShardId, Timestamp};

/// A thread's stream: the log of one shard, and the node's reports about it. One thread at a time may use it; it may
/// move between threads. A call while another thread is in one returns PLIMSOLL_REENTERED and does nothing.
pub struct StreamHandle {
    pub(super) cell: HandleCell<StreamState>,
}

impl ProcessBound for StreamHandle {
    fn generation(&self) -> ForkGeneration {
        self.cell.generation
    }
}

pub(super) struct StreamState {
    pub(super) stream: EngineStream,
    pub(super) events: EventQueue,
    reserved_bytes: Option<usize>,
}

impl StreamState {
    /// Returns the attachment if nothing is reserved. The next request would overwrite the reservation in the ring.
    #[inline]
    pub(super) fn attachment(&mut self) -> Result<&mut Attachment, CallError> {
        self.check_unreserved()?;
        Ok(self.stream.attachment())
    }

    #[inline]
    pub(super) fn check_unreserved(&self) -> Result<(), CallError> {
        match self.reserved_bytes {
            None => Ok(()),
            Some(_) => Err(CallError::new(Status::Reserved)),
        }
    }
}

/// Runs `body` on the caller's stream.
///
/// # Safety
/// The pointer is null or a live handle.
#[inline]
pub(super) unsafe fn with_stream<R>(
    stream: *mut StreamHandle,
    body: impl FnOnce(&mut StreamState) -> Result<R, CallError>,
) -> Result<R, CallError> {
    // SAFETY: the caller keeps this function's contract.
    unsafe { reference(stream)? }.cell.with(body)
}

/// Runs `body` on the caller's stream, as the whole call of an exported function.
///
/// # Safety
/// The pointer is null or a live handle.
#[inline]
pub(super) unsafe fn call(
    stream: *mut StreamHandle,
    body: impl FnOnce(&mut StreamState) -> Result<(), CallError>,
) -> Status {
    // SAFETY: the caller keeps this function's contract.
    ffi_call(|| unsafe { with_stream(stream, body) })
}

/// Like [`call`], but also writes the result of `body` to `out`.
///
/// # Safety
/// `stream` is null or a live handle; `out` is null or writable.
#[inline]
pub(super) unsafe fn call_with_output<T>(
    stream: *mut StreamHandle,
    out: *mut T,
    body: impl FnOnce(&mut StreamState) -> Result<T, CallError>,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller keeps this function's contract.
        let (stream, mut out) = unsafe { (reference(stream)?, OutParam::new(out)?) };
        stream.cell.with(|inner| {
            out.set(body(inner)?);
            Ok(())
        })
    })
}

#[inline]
pub(super) fn parse_acks(number: u32) -> Result<Acks, CallError> {
    match number {
        0 => Ok(Acks::None),
        1 => Ok(Acks::Leader),
        2 => Ok(Acks::Quorum),
        _ => Err(CallError::with_static(Status::BadArgument, "acks is one of plimsoll_acks: 0, 1 or 2")),
    }
}

fn default_options() -> StreamOptions {
    let AttachOptions { first_serial, sizes, spin, shard, session, .. } =
        AttachOptions::new(ClusterId(0), ShardId(0), 0);
    StreamOptions {
        size_bytes: size_of::<StreamOptions>(),
        cluster: core::ptr::null(),
        session,
        first_serial,
        submit_ring_bytes: sizes.submit_bytes,
        completion_ring_bytes: sizes.completion_bytes,
        spin_us: spin.as_micros() as u32,
        shard: shard.0,
    }
}

/// Fills in the defaults. The caller must still set the session, and for plimsoll_stream_connect the cluster.
/// `size_bytes` is the structure's size in the caller's program. Later versions may add fields at its end; programs
/// that were built before get the defaults. PLIMSOLL_SIZE: the program was built for a later version than this library.
/// Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_stream_options_init(options: *mut StreamOptions, size_bytes: usize) -> Status {
    ffi_call(|| {
        check_pointer(options)?;
        check_size(size_bytes)?;
        let defaults = StreamOptions { size_bytes, ..default_options() };
        // SAFETY: the caller has room for `size_bytes` bytes, which are at most those of the structure here.
        unsafe { options.cast::<u8>().copy_from((&raw const defaults).cast(), size_bytes) };
        Ok(())
    })
}

/// Size of the structure in the first version of the library.
const FIRST_OPTIONS_BYTES: usize = 56;

const _: () = assert!(size_of::<StreamOptions>() >= FIRST_OPTIONS_BYTES, "later versions only add fields");

fn check_size(size_bytes: usize) -> Result<(), CallError> {
    if (FIRST_OPTIONS_BYTES..=size_of::<StreamOptions>()).contains(&size_bytes) {
        return Ok(());
    }
    const OTHER: &str = "size_bytes of plimsoll_stream_options is wrong: fill it with plimsoll_stream_options_init, and use a \
                         library that is at least as new as its header";
    Err(CallError::with_static(Status::Size, OTHER))
}

/// Copies the caller's options, with the defaults of fields that the caller's version lacks.
///
/// # Safety
/// The pointer is null, or points to as many bytes as the structure's first field says.
unsafe fn read_options(options: *const StreamOptions) -> Result<StreamOptions, CallError> {
    check_pointer(options)?;
    // SAFETY: neither null nor misaligned, and every such structure begins with its size.
    let size_bytes = unsafe { options.cast::<usize>().read() };
    check_size(size_bytes)?;
    let mut copy = default_options();
    // SAFETY: the caller guarantees as many bytes, and the structure here is at least as long.
    unsafe { (&raw mut copy).cast::<u8>().copy_from(options.cast(), size_bytes) };
    Ok(copy)
}

const _: () = assert!(core::mem::offset_of!(StreamOptions, size_bytes) == 0, "the size comes first");

fn options_of(options: &StreamOptions, cluster: ClusterId) -> AttachOptions {
    let mut attach = AttachOptions::new(cluster, ShardId(options.shard), options.session);
    attach.first_serial = options.first_serial;
    attach.sizes.submit_bytes = options.submit_ring_bytes;
    attach.sizes.completion_bytes = options.completion_ring_bytes;
    attach.spin = Duration::from_micros(options.spin_us.into());
    attach
}

/// Reads the options of a caller who connects through a socket, with the cluster's name in them.
///
/// # Safety
/// The contract of [`read_options`]; `cluster` is null or a NUL-terminated string.
pub(super) unsafe fn connect_options(options: *const StreamOptions) -> Result<AttachOptions, CallError> {
    // SAFETY: the caller keeps this function's contract.
    let options = unsafe { read_options(options)? };
    // SAFETY: as above.
    let cluster = cluster_id(unsafe { text(options.cluster)? });
    Ok(options_of(&options, cluster))
}

fn new_handle(attachment: Attachment) -> *mut StreamHandle {
    let inner =
        StreamState { stream: EngineStream::new(attachment), events: EventQueue::default(), reserved_bytes: None };
    Box::into_raw(Box::new(StreamHandle { cell: HandleCell::new(inner) }))
}

/// Opens a stream at a node of this process. On PLIMSOLL_OK, `*stream` is a new handle: free it with
/// plimsoll_stream_close. The node may be closed before the stream. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_stream_open(
    node: *const NodeHandle,
    options: *const StreamOptions,
    stream: *mut *mut StreamHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (node, mut out) = unsafe { (reference(node)?, OutParam::new(stream)?) };
        // SAFETY: the caller passes valid pointers or null.
        let options = options_of(&unsafe { read_options(options)? }, node.attach_point.cluster());
        out.set(new_handle(Attachment::embedded(&node.attach_point, options)?));
        Ok(())
    })
}

/// Opens a stream at a node on this host, through the socket named engine.socket in the node's configuration.
/// `options->cluster` must be set. On PLIMSOLL_OK, `*stream` is a new handle: free it with plimsoll_stream_close. Any
/// thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_stream_connect(
    socket_path: *const c_char,
    options: *const StreamOptions,
    stream: *mut *mut StreamHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (socket, mut out) = unsafe { (path(socket_path)?, OutParam::new(stream)?) };
        // SAFETY: the caller passes options whose cluster is a string or null.
        let options = unsafe { connect_options(options)? };
        out.set(new_handle(Attachment::connect(socket, options)?));
        Ok(())
    })
}

/// Attaches again after PLIMSOLL_ENDED, when the node has restarted; does nothing while the stream is attached. The
/// stream continues where it was. Outstanding requests remain so until plimsoll_poll reports their end. Replies that
/// were not polled are lost, and those requests end as PLIMSOLL_UNKNOWN. An open reservation is dropped with its bytes.
/// Blocks for at most a second, until the node has released the old attachment.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_stream_reattach(stream: *mut StreamHandle) -> Status {
    let reattach = |inner: &mut StreamState| {
        if inner.stream.reattach()? {
            inner.reserved_bytes = None;
            inner.events.is_detached = false;
        }
        Ok(())
    };
    // SAFETY: the caller passes a live handle or null.
    unsafe { call(stream, reattach) }
}

/// Detaches and frees the handle; null is allowed. Outstanding records may still be committed, but nothing reports it.
/// An open reservation is dropped. Returns PLIMSOLL_REENTERED and closes nothing if the stream is in use. After
/// PLIMSOLL_OK the handle must not be used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_stream_close(stream: *mut StreamHandle) -> Status {
    // SAFETY: the caller gives up a live handle, or passes null.
    unsafe { close_handle(stream, |handle| &handle.cell) }
}

/// Reserves room for a record of `len` bytes in the ring itself. Write the record at `*bytes`, then call
/// plimsoll_publish or plimsoll_abandon. The room is valid until then, or until the stream is closed or reattached.
/// Until then other requests and polls return PLIMSOLL_RESERVED. PLIMSOLL_BUSY: the ring is full, poll and retry.
/// PLIMSOLL_SIZE: the record is longer than 1,048,512 bytes or half the ring; use plimsoll_submit. Makes no system
/// call.
///
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_reserve(stream: *mut StreamHandle, len: usize, bytes: *mut *mut u8) -> Status {
    let reserve = |inner: &mut StreamState| {
        let first = inner.attachment()?.reserve(len)?.as_mut_ptr();
        inner.reserved_bytes = Some(len);
        Ok(first)
    };
    // SAFETY: the caller passes valid pointers or null.
    unsafe { call_with_output(stream, bytes, reserve) }
}

/// Submits the reserved record. `acks` is a plimsoll_acks. Its completion will have `user_data`, which may be any
/// number. Ends the reservation, also on PLIMSOLL_ENDED, when nothing was submitted. Makes no system call unless the
/// node's lane sleeps and must be woken.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_publish(
    stream: *mut StreamHandle,
    timestamp: u64,
    epoch: u32,
    acks: u32,
    user_data: u64,
) -> Status {
    let publish = |inner: &mut StreamState| {
        let acks = parse_acks(acks)?;
        let len = inner.reserved_bytes.take().ok_or(CallError::new(Status::NotReserved))?;
        // Returns the same room: nothing used the ring in between.
        let room = inner.stream.attachment().reserve(len)?;
        let request = room.publish(Timestamp(timestamp), Epoch(epoch), acks);
        inner.events.requests.insert(request, user_data);
        Ok(())
    };
    // SAFETY: the caller passes a live handle or null.
    unsafe { call(stream, publish) }
}

/// Drops the reservation and submits nothing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_abandon(stream: *mut StreamHandle) -> Status {
    let abandon =
        |inner: &mut StreamState| inner.reserved_bytes.take().map(drop).ok_or(CallError::new(Status::NotReserved));
    // SAFETY: the caller passes a live handle or null.
    unsafe { call(stream, abandon) }
}

/// Copies a record of 1 byte to 64 MiB into the ring and submits it. `acks` is a plimsoll_acks. Its completion will
/// have `user_data`, which may be any number. `bytes` is not read after the call returns. PLIMSOLL_BUSY: the ring is
/// full, poll and retry. A record longer than 1,048,512 bytes is split, and the call waits for room between its parts.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_submit(
    stream: *mut StreamHandle,
    bytes: *const u8,
    len: usize,
    timestamp: u64,
    epoch: u32,
    acks: u32,
    user_data: u64,
) -> Status {
    let submit = |inner: &mut StreamState| {
        // SAFETY: the caller passes a valid pointer or null.
        let record = unsafe { slice(bytes, len)? };
        let acks = parse_acks(acks)?;
        let request = inner.attachment()?.submit(record, Timestamp(timestamp), Epoch(epoch), acks)?;
        inner.events.requests.insert(request, user_data);
        Ok(())
    };
    // SAFETY: the caller passes a live handle or null.
    unsafe { call(stream, submit) }
}

/// Returns the number of requests whose end was not reported yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_outstanding(stream: *mut StreamHandle, count: *mut usize) -> Status {
    let count_all = |inner: &mut StreamState| Ok(inner.stream.outstanding() + inner.events.pending_completions());
    // SAFETY: the caller passes valid pointers or null.
    unsafe { call_with_output(stream, count, count_all) }
}

/// Returns the serial number of the next record.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_next_serial(stream: *mut StreamHandle, serial: *mut u64) -> Status {
    // SAFETY: the caller passes valid pointers or null.
    unsafe { call_with_output(stream, serial, |inner| Ok(inner.stream.attachment().next_serial())) }
}

/// Returns the stamp that the stream has reached in the epoch that accepts records, as last reported. New transactions
/// need a later stamp. A timestamp of UINT64_MAX means that the stream has ended that epoch, or ended for good. Zero
/// means that the epoch has no record yet, or that nothing was reported yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_stream_stands_at(stream: *mut StreamHandle, stamp: *mut Stamp) -> Status {
    let stands_at = |inner: &mut StreamState| {
        let status = inner.stream.status();
        let stands_at = status.map(|status| crate::types::Stamp::new(status.epoch, status.stands_at));
        Ok(stands_at.unwrap_or_default().into())
    };
    // SAFETY: the caller passes valid pointers or null.
    unsafe { call_with_output(stream, stamp, stands_at) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connect(options: *const StreamOptions) -> Status {
        let mut stream = core::ptr::null_mut();
        let path = std::ffi::CString::new("/nowhere").expect("no zero byte");
        // SAFETY: a string and a writable pointer; the options are what is tested.
        unsafe { plimsoll_stream_connect(path.as_ptr(), options, &mut stream) }
    }

    /// Regression: the size was read through a reference to the whole structure, which may be longer than the caller's.
    #[test]
    fn options_of_another_size_are_rejected_by_their_size_alone() {
        // Nothing lies behind it: Miri and sanitizers report any read beyond.
        let shorter = Box::new(size_of::<usize>());
        assert_eq!(connect((&raw const *shorter).cast()), Status::Size);
    }

    #[test]
    fn pointers_that_cannot_be_are_rejected_before_they_are_used() {
        let memory = [0_u64; 16];
        let odd = (&raw const memory).cast::<u8>().wrapping_add(1);
        assert_eq!(connect(core::ptr::null()), Status::NullArgument);
        assert_eq!(connect(odd.cast()), Status::BadArgument);
        // SAFETY: nothing is read or written before the pointer is checked.
        let (out, values) =
            unsafe { (OutParam::new(odd.cast::<u64>().cast_mut()).map(drop), slice(odd.cast::<u64>(), 2).map(drop)) };
        for rejected in [out, values] {
            assert_eq!(rejected.map_err(|failure| failure.status), Err(Status::BadArgument));
        }
    }
}
