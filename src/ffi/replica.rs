//! A replica of the engine's tables, which replays committed records that the watermark covers.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::ffi::c_char;
use core::time::Duration;

use super::Status;
use super::barrier::{HandleCell, OutArray, OutParam, ProcessBound, close_handle, ffi_call, path, reference};
use super::call_error::CallError;
use super::node::NodeHandle;
use super::stream::connect_options;
use super::types::{ReplayedRecord, Stamp, StreamOptions};
use super::waker::WakerHandle;
use crate::checkpoint::{Checkpoint, CheckpointWriter};
use crate::client::ring::{AttachOptions, Attachment, Replica};
use crate::limits::SHARDS_MAX;
use crate::os::fork::ForkGeneration;
use crate::types::ShardId;

/// A replica of the engine's tables. It follows all streams at one node and delivers the records that may be replayed.
/// One thread at a time may use it; it may move between threads.
#[derive(Debug)]
pub struct ReplicaHandle {
    pub(super) cell: HandleCell<ReplicaState>,
}

impl ProcessBound for ReplicaHandle {
    fn generation(&self) -> ForkGeneration {
        self.cell.generation
    }
}

/// A replica, and the checkpoints that its engine is using.
#[derive(Debug)]
pub(super) struct ReplicaState {
    pub(super) replica: Replica,
    pub(super) writer: Option<CheckpointWriter>,
    pub(super) resumed: Option<Checkpoint>,
    /// The bytes of the records that the last poll has returned.
    payloads: Vec<Box<[u8]>>,
}

impl ReplicaHandle {
    fn boxed(rings: Vec<Attachment>, bytes_max: usize) -> *mut ReplicaHandle {
        let state =
            ReplicaState { replica: Replica::new(rings, bytes_max), writer: None, resumed: None, payloads: Vec::new() };
        Box::into_raw(Box::new(ReplicaHandle { cell: HandleCell::new(state) }))
    }
}

/// Follows all shards of a node of this process, from the beginning of their logs: see also plimsoll_replica_resume.
/// Shards that are reserved for Kafka clients are left out.
/// `session` is as in plimsoll_stream_options; no stream of these shards may use the same one. `bytes_max` bounds the
/// records of each stream that wait for the watermark, counting 64 extra bytes per record. A full one is read again
/// when the watermark moves. On PLIMSOLL_OK, `*replica` is a new handle: free it with plimsoll_replica_close. Any
/// thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_replica_open(
    node: *const NodeHandle,
    bytes_max: usize,
    session: u64,
    replica: *mut *mut ReplicaHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (node, mut out) = unsafe { (reference(node)?, OutParam::new(replica)?) };
        let attach = |shard| {
            let options = AttachOptions::new(node.attach_point.cluster(), ShardId(shard), session);
            Attachment::embedded(&node.attach_point, options)
        };
        let rings = (0..node.shards).map(attach).collect::<Result<_, _>>()?;
        out.set(ReplicaHandle::boxed(rings, bytes_max));
        Ok(())
    })
}

/// Follows the shards 0 to `shards` - 1 of a node on this host, through the socket named engine.socket in its
/// configuration. `options->cluster` and `options->session` must be set; `options->shard` is ignored. `bytes_max` and
/// `*replica` are as in plimsoll_replica_open. Any thread may call it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_replica_connect(
    socket_path: *const c_char,
    options: *const StreamOptions,
    shards: u32,
    bytes_max: usize,
    replica: *mut *mut ReplicaHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (socket, mut out) = unsafe { (path(socket_path)?, OutParam::new(replica)?) };
        if !(1..=SHARDS_MAX).contains(&shards) {
            return Err(CallError::with_static(Status::BadArgument, "shards is out of range: 1 to 65536"));
        }
        // SAFETY: the caller passes options whose cluster is a string or null.
        let options = unsafe { connect_options(options)? };
        let attach = |shard| Attachment::connect(socket, AttachOptions { shard: ShardId(shard), ..options });
        let rings = (0..shards).map(attach).collect::<Result<_, _>>()?;
        out.set(ReplicaHandle::boxed(rings, bytes_max));
        Ok(())
    })
}

/// Writes the next records that may be replayed: each stream in order, nothing beyond the watermark, and no dead
/// records of a closed epoch. Streams are not ordered among each other: for each key, the record with the highest stamp
/// wins. If there are none, waits for at most `timeout_us` until the node's lanes have something. `*count` is the
/// number of records, and may be 0: after the timeout, after plimsoll_wake, if what has arrived may not be replayed
/// yet, and on errors. PLIMSOLL_ENDED: the node is gone; call plimsoll_replica_reattach. PLIMSOLL_COMPACTED: the log
/// has dropped the next records; call plimsoll_replica_resume.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_replica_poll(
    replica: *mut ReplicaHandle,
    records: *mut ReplayedRecord,
    capacity: usize,
    timeout_us: u64,
    count: *mut usize,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (replica, mut records, mut count) =
            unsafe { (reference(replica)?, OutArray::new(records, capacity)?, OutParam::new(count)?) };
        count.set(0);
        if capacity == 0 {
            return Err(CallError::with_static(Status::BadArgument, "there is no room for records: the capacity is 0"));
        }
        replica.cell.with(|state| {
            state.take_records(&mut records)?;
            if records.len() == 0 && timeout_us > 0 {
                state.replica.wait(Duration::from_micros(timeout_us));
                state.take_records(&mut records)?;
            }
            count.set(records.len());
            if records.len() == 0 && !state.replica.is_attached() {
                return Err(CallError::new(Status::Ended));
            }
            Ok(())
        })
    })
}

impl ReplicaState {
    fn take_records(&mut self, records: &mut OutArray<ReplayedRecord>) -> Result<(), CallError> {
        let ReplicaState { replica, payloads, .. } = self;
        payloads.clear();
        replica.take(records.room(), |shard, stamp, payload| {
            let (bytes, len) = (payload.as_ptr(), payload.len());
            // The bytes stay where they are when the box moves.
            payloads.push(payload);
            records.push(ReplayedRecord { stamp: stamp.into(), shard: shard.0, reserved: 0, bytes, len });
        })?;
        Ok(())
    }
}

/// Creates a waker that ends the wait of plimsoll_replica_poll on this replica. On PLIMSOLL_OK, `*waker` is a new
/// handle: free it with plimsoll_waker_close, before or after closing the replica. Call it from the thread that uses
/// the replica.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_replica_waker(replica: *mut ReplicaHandle, waker: *mut *mut WakerHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (replica, mut out) = unsafe { (reference(replica)?, OutParam::new(waker)?) };
        replica.cell.with(|state| {
            out.set(WakerHandle::boxed(state.replica.waker()));
            Ok(())
        })
    })
}

/// Returns the watermark of the logs as far as this replica has read them: everything up to it is committed in every
/// registered stream, although some of it may still wait for plimsoll_replica_poll: it was all delivered if the last
/// poll returned no record. It covers records of its own epoch. After the epoch changes, records of the earlier epoch
/// may be dead; plimsoll_replica_poll delivers only those that live. The watermark is zero from
/// plimsoll_replica_resume until the next successful poll.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_replica_watermark(replica: *mut ReplicaHandle, watermark: *mut Stamp) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (replica, mut out) = unsafe { (reference(replica)?, OutParam::new(watermark)?) };
        replica.cell.with(|state| {
            out.set(state.replica.watermark().into());
            Ok(())
        })
    })
}

/// Attaches again after PLIMSOLL_ENDED, and continues where it was. Does nothing while the replica is attached.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_replica_reattach(replica: *mut ReplicaHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        unsafe { reference(replica)? }.cell.with(|state| Ok(state.replica.reattach()?))
    })
}

/// Detaches and frees the handle; null is allowed. Returns PLIMSOLL_REENTERED and closes nothing if the replica is in
/// use. After PLIMSOLL_OK the handle must not be used again.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_replica_close(replica: *mut ReplicaHandle) -> Status {
    // SAFETY: the caller gives up a live handle, or passes null.
    unsafe { close_handle(replica, |handle| &handle.cell) }
}
