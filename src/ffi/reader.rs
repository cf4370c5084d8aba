//! The reader over TCP, for programs on any machine.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::time::Duration;

use super::Status;
use super::barrier::{HandleCell, OutParam, ProcessBound, close_handle, ffi_call, reference};
use super::client::{ClientHandle, WAIT_MAX};
use super::types::Record;
use crate::client::Reader;
use crate::os::fork::ForkGeneration;
use crate::types::{Index, ShardId};

/// A reader of one shard's committed records. It changes to another node when its node fails.
#[derive(Debug)]
pub struct ReaderHandle {
    cell: HandleCell<Reader>,
}

impl ProcessBound for ReaderHandle {
    fn generation(&self) -> ForkGeneration {
        self.cell.generation
    }
}

/// Opens a reader of the client's cluster, from this index on; the first is 1. With 0, it begins at the oldest record
/// that a node still has. Asks the shard's leader how much is committed. On PLIMSOLL_OK, `*reader` is a new handle:
/// free it with plimsoll_reader_close. It has connections of its own, so it may outlive the client, and run on another
/// thread.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_reader_open(
    client: *mut ClientHandle,
    shard: u32,
    from_index: u64,
    reader: *mut *mut ReaderHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (client, mut out) = unsafe { (reference(client)?, OutParam::new(reader)?) };
        let client = client.handle()?;
        let deadline = client.view.options.deadline;
        let mut reader = Reader::of_any(client, ShardId(shard), Index(from_index))?;
        if from_index == 0 {
            reader.seek_oldest();
        }
        reader.confirm(deadline)?;
        out.set(Box::into_raw(Box::new(ReaderHandle { cell: HandleCell::new(reader) })));
        Ok(())
    })
}

/// Waits up to `timeout_us` for the next record, and sets `*found`. Records that had committed before
/// plimsoll_reader_open are found whatever the timeout. The record's bytes are valid until the next call on the reader.
/// PLIMSOLL_COMPACTED: the nodes have dropped the next record. No error skips a record.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_reader_next(
    reader: *mut ReaderHandle,
    timeout_us: u64,
    record: *mut Record,
    found: *mut bool,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (reader, mut out, mut found) =
            unsafe { (reference(reader)?, OutParam::new(record)?, OutParam::new(found)?) };
        reader.cell.with(|reader| {
            let record = reader.next_record(Duration::from_micros(timeout_us).min(WAIT_MAX))?;
            found.set(record.is_some());
            if let Some(record) = record {
                out.set(record.into());
            }
            Ok(())
        })
    })
}

/// Closes the connections and frees the handle; null is allowed. Returns PLIMSOLL_REENTERED and closes nothing if the
/// reader is in use.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_reader_close(reader: *mut ReaderHandle) -> Status {
    // SAFETY: the caller gives up a live handle, or passes null.
    unsafe { close_handle(reader, |handle| &handle.cell) }
}
