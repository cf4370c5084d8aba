//! The reader of an engine's safe transactions over TCP, for programs on any machine.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::time::Duration;

use super::Status;
use super::barrier::{HandleCell, OutParam, ProcessBound, close_handle, ffi_call, reference, structure};
use super::call_error::CallError;
use super::client::{ClientHandle, WAIT_MAX};
use super::types::Stamp;
use crate::client::{SafeTransaction, TransactionReadError, TransactionReader};
use crate::os::fork::ForkGeneration;
use crate::types::{self, Epoch, Timestamp};

/// A reader of an engine's safe transactions, in the order of their stamps. It never returns a dead transaction, and
/// changes to another node when its node fails.
#[derive(Debug)]
pub struct TransactionsHandle {
    cell: HandleCell<TransactionReader>,
}

impl ProcessBound for TransactionsHandle {
    fn generation(&self) -> ForkGeneration {
        self.cell.generation
    }
}

/// A transaction that every engine of the cluster applies.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub struct Transaction {
    /// The stamp that the submit has returned.
    pub stamp: Stamp,
    /// The transaction. Valid until the next call on its reader.
    pub bytes: *const u8,
    /// The transaction's length in bytes.
    pub len: usize,
    /// The stream to which it was submitted.
    pub stream: u32,
    /// Always 0.
    pub reserved: u32,
}

impl From<SafeTransaction<'_>> for Transaction {
    fn from(SafeTransaction { stream, stamp, bytes }: SafeTransaction<'_>) -> Transaction {
        Transaction { stamp: stamp.into(), bytes: bytes.as_ptr(), len: bytes.len(), stream: stream.0, reserved: 0 }
    }
}

impl From<TransactionReadError> for CallError {
    fn from(error: TransactionReadError) -> CallError {
        let status = match error {
            TransactionReadError::Client(error) => return error.into(),
            TransactionReadError::NoStreams => Status::NoStreams,
            TransactionReadError::Dropped { .. } => Status::Compacted,
            TransactionReadError::Entry { .. } => Status::Corrupt,
            TransactionReadError::OtherHistory { .. }
            | TransactionReadError::HistoryNeeded { .. }
            | TransactionReadError::FutureEpoch { .. } => Status::Invalid,
        };
        CallError::with_message(status, &error)
    }
}

/// Returns the stamp behind a pointer that may be null.
unsafe fn optional_stamp(stamp: *const Stamp) -> Result<Option<types::Stamp>, CallError> {
    // SAFETY: the caller passes a valid pointer or null.
    let stamp = (!stamp.is_null()).then(|| unsafe { structure(stamp) }).transpose()?;
    Ok(stamp.map(|stamp| types::Stamp::new(Epoch(stamp.epoch), Timestamp(stamp.timestamp))))
}

/// Opens a reader of the transactions of the client's cluster, from the stamp `*from` on. With null, it begins with the
/// oldest stamp from which the log has all transactions. Asks the leaders how much is committed. On PLIMSOLL_OK,
/// `*reader` is a new handle: free it with plimsoll_transactions_close. It has connections of its own, so it may
/// outlive the client, and run on another thread. PLIMSOLL_NO_STREAMS: the cluster serves no engine.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_transactions_open(
    client: *mut ClientHandle,
    from: *const Stamp,
    reader: *mut *mut TransactionsHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (client, from, mut out) = unsafe { (reference(client)?, optional_stamp(from)?, OutParam::new(reader)?) };
        let client = client.handle()?;
        let deadline = client.view.options.deadline;
        let mut reader = TransactionReader::of_any(client)?;
        if let Some(from) = from {
            reader.seek(from);
        }
        reader.confirm(deadline)?;
        out.set(Box::into_raw(Box::new(TransactionsHandle { cell: HandleCell::new(reader) })));
        Ok(())
    })
}

/// Waits up to `timeout_us` for the next transaction, and sets `*found`. Transactions that were safe before
/// plimsoll_transactions_open are found whatever the timeout. No error skips a transaction.
///
/// PLIMSOLL_COMPACTED: the log no longer has all transactions that come next. `transaction->stamp` is then the stamp
/// from which it has all of them, for plimsoll_transactions_seek.
///
/// PLIMSOLL_INVALID: the reader's stamp is from another history, or from an epoch that the cluster has not reached.
/// Or the cluster was restored or imported, and the stamp came without a history: use plimsoll_transactions_resume.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_transactions_next(
    reader: *mut TransactionsHandle,
    timeout_us: u64,
    transaction: *mut Transaction,
    found: *mut bool,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (reader, mut out, mut found) =
            unsafe { (reference(reader)?, OutParam::new(transaction)?, OutParam::new(found)?) };
        reader.cell.with(|reader| {
            let next = reader.next_transaction(Duration::from_micros(timeout_us).min(WAIT_MAX));
            if let Err(TransactionReadError::Dropped { first, .. }) = next {
                out.set(Transaction { stamp: first.into(), bytes: core::ptr::null(), len: 0, stream: 0, reserved: 0 });
            }
            let next = next?;
            found.set(next.is_some());
            if let Some(next) = next {
                out.set(next.into());
            }
            Ok(())
        })
    })
}

/// Continues with the first transaction whose stamp is `*from` or later. With null, continues with the oldest stamp
/// from which the log has all transactions.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_transactions_seek(reader: *mut TransactionsHandle, from: *const Stamp) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (reader, from) = unsafe { (reference(reader)?, optional_stamp(from)?) };
        reader.cell.with(|reader| {
            match from {
                Some(from) => reader.seek(from),
                None => reader.seek_oldest(),
            }
            Ok(())
        })
    })
}

/// Sets `*history` to the id of the cluster's history. Save it with your stamp, for plimsoll_transactions_resume. Fails
/// if no node knows the id within `timeout_us`, as before the cluster's first election.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_transactions_history(
    reader: *mut TransactionsHandle,
    timeout_us: u64,
    history: *mut u64,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (reader, mut out) = unsafe { (reference(reader)?, OutParam::new(history)?) };
        reader.cell.with(|reader| {
            out.set(reader.history(Duration::from_micros(timeout_us).min(WAIT_MAX))?);
            Ok(())
        })
    })
}

/// Continues with the first transaction whose stamp is `from` or later. `history` is the id that was saved with the
/// stamp. Reads return PLIMSOLL_INVALID if the cluster has another history, because a restored or imported cluster
/// gives the same stamps to other transactions.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_transactions_resume(
    reader: *mut TransactionsHandle,
    history: u64,
    from: Stamp,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a valid pointer or null.
        let reader = unsafe { reference(reader)? };
        reader.cell.with(|reader| {
            reader.resume(history, types::Stamp::new(Epoch(from.epoch), Timestamp(from.timestamp)));
            Ok(())
        })
    })
}

/// Closes the connections and frees the handle; null is allowed. Returns PLIMSOLL_REENTERED and closes nothing if the
/// reader is in use.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_transactions_close(reader: *mut TransactionsHandle) -> Status {
    // SAFETY: the caller gives up a live handle, or passes null.
    unsafe { close_handle(reader, |handle| &handle.cell) }
}
