//! The writer over TCP, for programs on any machine.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::time::Duration;
use std::os::fd::{AsFd as _, AsRawFd as _};

use super::Status;
use super::barrier::{HandleCell, OutParam, ProcessBound, close_handle, ffi_call, reference, slice};
use super::call_error::CallError;
use super::client::{ClientHandle, WAIT_MAX};
use crate::client::{SubmitOutcome, Writer, WriterError};
use crate::os::fork::ForkGeneration;
use crate::types::ShardId;

/// The only writer of a shard. Its records have the numbers 1, 2, 3 and so on, over all writers that the shard ever
/// has. A reader finds a record's number in `stamp.timestamp`. A record that is repeated with its number is not
/// appended again.
///
/// PLIMSOLL_EPOCH_CLOSED: another writer has replaced this writer, which appends nothing any more. After
/// PLIMSOLL_UNKNOWN or PLIMSOLL_LOG_FULL the writer keeps its records, and its next call tries again.
#[derive(Debug)]
pub struct WriterHandle {
    cell: HandleCell<Writer>,
}

impl ProcessBound for WriterHandle {
    fn generation(&self) -> ForkGeneration {
        self.cell.generation
    }
}

impl From<WriterError> for CallError {
    fn from(error: WriterError) -> CallError {
        let status = match error {
            WriterError::Submit(error) => return error.into(),
            WriterError::Client(error) => return error.into(),
            WriterError::Replaced { .. } => Status::EpochClosed,
            WriterError::Stalled { outcome, .. } | WriterError::NotOpened { outcome, .. } => match outcome {
                SubmitOutcome::LogFull => Status::LogFull,
                SubmitOutcome::TooLong { .. } => Status::TooLong,
                SubmitOutcome::Forbidden | SubmitOutcome::Invalid => Status::Invalid,
                _ => Status::Unknown,
            },
            WriterError::Unsuitable { .. } => Status::Invalid,
            WriterError::EarlierRelease { .. } | WriterError::UnknownRelease { .. } => Status::RefusedVersion,
            WriterError::Gap { .. } | WriterError::Conflict { .. } => Status::BadArgument,
        };
        CallError::with_message(status, &error)
    }
}

/// Opens a writer in the client's cluster, and replaces the shard's earlier writer. From then on, the shard takes no
/// records of plain clients. On PLIMSOLL_OK, `*last` is the number of the shard's last record, or 0. `*writer` is a new
/// handle with connections of its own: free it with plimsoll_writer_close. PLIMSOLL_REFUSED_VERSION: the leader runs
/// release 0.1.3, and waits for a member; upgrade or start the node that the error names.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_writer_open(
    client: *mut ClientHandle,
    shard: u32,
    last: *mut u64,
    writer: *mut *mut WriterHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (client, mut last, mut out) = unsafe { (reference(client)?, OutParam::new(last)?, OutParam::new(writer)?) };
        let client = client.handle()?;
        let writer = Writer::open_while(client, ShardId(shard), || true)?;
        last.set(writer.committed());
        out.set(Box::into_raw(Box::new(WriterHandle { cell: HandleCell::new(writer) })));
        Ok(())
    })
}

/// Appends the record with this number, and waits until it has committed. Returns PLIMSOLL_OK at once if the shard has
/// that number already. PLIMSOLL_BAD_ARGUMENT: the number leaves a gap, or the writer holds other bytes with it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_writer_append(
    writer: *mut WriterHandle,
    number: u64,
    bytes: *const u8,
    len: usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (writer, payload) = unsafe { (reference(writer)?, slice(bytes, len)?) };
        writer.cell.with(|writer| Ok(writer.append(number, payload).map(drop)?))
    })
}

/// Like plimsoll_writer_append, but only copies the record. The next plimsoll_writer_poll sends it. PLIMSOLL_BUSY: 4096
/// records or 80 MiB are outstanding; poll, then retry.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_writer_submit(
    writer: *mut WriterHandle,
    number: u64,
    bytes: *const u8,
    len: usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (writer, payload) = unsafe { (reference(writer)?, slice(bytes, len)?) };
        writer.cell.with(|writer| Ok(writer.submit(number, payload).map(drop)?))
    })
}

/// Sends the submitted records, and waits up to `timeout_us` until further records commit. Sets `*committed` to the
/// number of the last committed record, also after an error.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_writer_poll(
    writer: *mut WriterHandle,
    timeout_us: u64,
    committed: *mut u64,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (writer, mut out) = unsafe { (reference(writer)?, OutParam::new(committed)?) };
        writer.cell.with(|writer| {
            let polled = writer.poll(Duration::from_micros(timeout_us).min(WAIT_MAX));
            out.set(writer.committed());
            Ok(polled.map(drop)?)
        })
    })
}

/// Writes the number of a recent committed record, and an index. plimsoll_client_release up to that index covers the
/// records up to that number, and no later record.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_writer_last_entry(
    writer: *mut WriterHandle,
    number: *mut u64,
    index: *mut u64,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (writer, mut number, mut index) =
            unsafe { (reference(writer)?, OutParam::new(number)?, OutParam::new(index)?) };
        let last = writer.cell.with(|writer| Ok(writer.last_entry()))?;
        number.set(last.0);
        index.set(last.1.0);
        Ok(())
    })
}

/// Like plimsoll_client_descriptor, for plimsoll_writer_poll.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_writer_descriptor(writer: *mut WriterHandle, descriptor: *mut i32) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (writer, mut out) = unsafe { (reference(writer)?, OutParam::new(descriptor)?) };
        out.set(writer.cell.with(|writer| Ok(writer.as_fd().as_raw_fd()))?);
        Ok(())
    })
}

/// Closes the connections and frees the handle; null is allowed. Outstanding records may commit until another writer
/// opens the shard. Returns PLIMSOLL_REENTERED and closes nothing if the writer is in use.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_writer_close(writer: *mut WriterHandle) -> Status {
    // SAFETY: the caller gives up a live handle, or passes null.
    unsafe { close_handle(writer, |handle| &handle.cell) }
}
