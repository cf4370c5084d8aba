//! An engine's takeover: opening, the fate of records, and stopping.
#![allow(unsafe_code, reason = "exports functions that take C pointers")]

use core::ffi::c_char;
use core::time::Duration;

use super::Status;
use super::barrier::{OutParam, ProcessBound, check_pointer, ffi_call, path, reference, slice};
use super::call_error::CallError;
use super::engine::{EngineCallbacks, EngineExtras, ForeignEngine, is_in_callback, with_callbacks};
use super::node::NodeHandle;
use super::takeover_options::{TakeoverOptions, TakeoverTimeouts};
use super::types::Stamp;
use crate::config::Config;
use crate::engine::{self, ConfirmError, SubmitRefusal, Takeover, TakeoverError};
use crate::os::fork::ForkGeneration;
use crate::types::{self, Epoch, ShardId, Timestamp};

/// The most parts that plimsoll_takeover_try_submit joins.
pub const PLIMSOLL_PARTS_MAX: usize = 8;

/// Time that `plimsoll_takeover_close` gives to pending records.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// An engine's takeover. It replicates the engine's records, applies them at every node, saves checkpoints, and brings
/// all leaderships to one engine that has caught up. Any number of threads may use it at once, also while they end.
pub struct TakeoverHandle {
    pub(super) takeover: Takeover,
    has_checkpoints: bool,
    batch_records: usize,
    generation: ForkGeneration,
}

impl ProcessBound for TakeoverHandle {
    fn generation(&self) -> ForkGeneration {
        self.generation
    }
}

/// A part of a record.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct Part {
    /// The bytes; may be null if `len` is 0.
    pub bytes: *const u8,
    /// The length in bytes.
    pub len: usize,
}

/// The fate of a submitted record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[repr(u32)]
pub enum Fate {
    /// Not decided yet.
    Pending = 0,
    /// Every engine applies the record. This engine has applied and flushed it.
    Safe = 1,
    /// No engine applies the record, ever.
    Dead = 2,
    /// The takeover has ended before the decision, or the stamp is not from one of its submits.
    Unknown = 3,
}

impl From<engine::SubmitFate> for Fate {
    fn from(fate: engine::SubmitFate) -> Fate {
        match fate {
            engine::SubmitFate::Pending => Fate::Pending,
            engine::SubmitFate::Safe => Fate::Safe,
            engine::SubmitFate::Dead => Fate::Dead,
            engine::SubmitFate::Unknown => Fate::Unknown,
        }
    }
}

fn stamp_of(stamp: Stamp) -> types::Stamp {
    types::Stamp::new(Epoch(stamp.epoch), Timestamp(stamp.timestamp))
}

const FOLLOWS: CallError = CallError::with_static(Status::NotLeader, "this engine does not lead");

const NOT_LEADING: CallError =
    CallError::with_static(Status::NotLeader, "this engine does not lead in that epoch; wait for start_leading");

impl From<SubmitRefusal> for CallError {
    #[cold]
    fn from(error: SubmitRefusal) -> CallError {
        match error {
            SubmitRefusal::NotLeading => NOT_LEADING,
            SubmitRefusal::Busy => CallError::with_static(Status::Busy, "the stream's buffer is full; retry"),
            SubmitRefusal::Size { .. } | SubmitRefusal::ExceedsLog { .. } | SubmitRefusal::ExceedsRing { .. } => {
                CallError::with_message(Status::Size, &error)
            }
            SubmitRefusal::NoStream { .. } | SubmitRefusal::Owned { .. } => {
                CallError::with_message(Status::BadArgument, &error)
            }
        }
    }
}

impl From<ConfirmError> for CallError {
    fn from(error: ConfirmError) -> CallError {
        let status = match error {
            ConfirmError::TimedOut => Status::Busy,
            ConfirmError::Ended => Status::Ended,
            ConfirmError::ForeignTicket => Status::BadArgument,
        };
        CallError::with_message(status, &error)
    }
}

impl From<TakeoverError> for CallError {
    fn from(error: TakeoverError) -> CallError {
        CallError::of_takeover(Status::Ended, &error)
    }
}

impl TakeoverHandle {
    /// # Safety
    /// `changes` and `timeouts` are null, or point to as many bytes as their first field says.
    unsafe fn open(
        mut options: engine::TakeoverOptions,
        changes: *const TakeoverOptions,
        timeouts: *const TakeoverTimeouts,
    ) -> Result<*mut TakeoverHandle, CallError> {
        if !changes.is_null() {
            // SAFETY: the caller keeps this function's contract.
            unsafe { sized(changes, "plimsoll_takeover_options")? }.apply_to(&mut options);
        }
        if !timeouts.is_null() {
            // SAFETY: as above.
            unsafe { sized(timeouts, "plimsoll_takeover_timeouts")? }.apply_to(&mut options);
        }
        let has_checkpoints = options.checkpoints;
        let batch_records = options.batch_records;
        let takeover = Takeover::new(options).map_err(|error| CallError::of_takeover(Status::Config, &error))?;
        let generation = ForkGeneration::current();
        Ok(Box::into_raw(Box::new(TakeoverHandle { takeover, has_checkpoints, batch_records, generation })))
    }

    fn address(&self) -> usize {
        core::ptr::from_ref(self).addr()
    }

    #[inline]
    pub(super) fn try_submit(
        &self,
        stream: ShardId,
        epoch: Epoch,
        parts: &[&[u8]],
        has_more: bool,
    ) -> Result<types::Stamp, CallError> {
        let submit = if has_more { Takeover::try_submit_more } else { Takeover::try_submit };
        Ok(submit(&self.takeover, stream, epoch, parts)?)
    }

    /// Submits a record of at most [`PLIMSOLL_PARTS_MAX`] parts. Not inlined, so that a single part pays for no array.
    ///
    /// # Safety
    /// The pointer of each part is null, or points to as many bytes as the part says.
    #[inline(never)]
    pub(super) unsafe fn try_submit_parts(
        &self,
        stream: ShardId,
        epoch: Epoch,
        parts: &[Part],
        has_more: bool,
    ) -> Result<types::Stamp, CallError> {
        let mut slices: [&[u8]; PLIMSOLL_PARTS_MAX] = Default::default();
        for (bytes, part) in slices.iter_mut().zip(parts) {
            // SAFETY: the caller keeps this function's contract.
            *bytes = unsafe { slice(part.bytes, part.len)? };
        }
        self.try_submit(stream, epoch, &slices[..parts.len()], has_more)
    }

    /// Rejects a wait on the thread that would have to end it.
    fn check_may_wait(&self) -> Result<(), CallError> {
        const IN_CALLBACK: &str = "a callback cannot wait for its own takeover; call this function on another thread";
        if is_in_callback(self.address()) {
            return Err(CallError::with_static(Status::Reentered, IN_CALLBACK));
        }
        Ok(())
    }
}

/// Copies a structure of the caller that begins with its size.
///
/// # Safety
/// The pointer is null, or points to as many bytes as the structure's first field says.
pub(super) unsafe fn sized<T: Copy + Default>(structure: *const T, name: &str) -> Result<T, CallError> {
    // SAFETY: the caller keeps this function's contract.
    unsafe { sized_since(structure, name, size_of::<T>()) }
}

/// Like [`sized`], for a structure that had `earlier_bytes` in the last release. Its later fields get their defaults.
///
/// # Safety
/// As for [`sized`]. `earlier_bytes` is the offset of a field, or the size of the structure.
unsafe fn sized_since<T: Copy + Default>(
    structure: *const T,
    name: &str,
    earlier_bytes: usize,
) -> Result<T, CallError> {
    check_pointer(structure)?;
    // SAFETY: neither null nor misaligned, and every such structure begins with its size.
    let size_bytes = unsafe { structure.cast::<usize>().read() };
    if size_bytes != size_of::<T>() && size_bytes != earlier_bytes {
        let what = format!(
            "size_bytes of {name} is {size_bytes}, not {}; set it to the structure's size, and compile the program \
             with the headers of this library",
            size_of::<T>()
        );
        return Err(CallError::with_message(Status::Size, &what));
    }
    let mut copy = T::default();
    // SAFETY: the caller guarantees as many bytes, and they end between two fields.
    unsafe { structure.cast::<u8>().copy_to_nonoverlapping((&raw mut copy).cast(), size_bytes) };
    Ok(copy)
}

/// Creates the takeover of an engine at a node of this process. `options` may be null. On PLIMSOLL_OK, `*takeover` is a
/// new handle: start it with plimsoll_takeover_start, and free it with plimsoll_takeover_close before the node is
/// closed. PLIMSOLL_NO_STREAMS: the node lacks engine.streams. PLIMSOLL_CONFIG: the node cannot serve these options.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_open(
    node: *const NodeHandle,
    options: *const TakeoverOptions,
    takeover: *mut *mut TakeoverHandle,
) -> Status {
    // SAFETY: the caller passes valid pointers or null.
    unsafe { plimsoll_takeover_open_with(node, options, core::ptr::null(), takeover) }
}

/// Creates a takeover like plimsoll_takeover_open. `timeouts` may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_open_with(
    node: *const NodeHandle,
    options: *const TakeoverOptions,
    timeouts: *const TakeoverTimeouts,
    takeover: *mut *mut TakeoverHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (node, mut out) = unsafe { (reference(node)?, OutParam::new(takeover)?) };
        // SAFETY: as above.
        out.set(unsafe { TakeoverHandle::open(node.takeover_options()?, options, timeouts)? });
        Ok(())
    })
}

/// Creates a takeover like plimsoll_takeover_open, at a node in another process of this host. `config_path` is the
/// node's configuration file, which must set engine.socket. Waits for `node_wait_ms` if the node does not run yet.
/// PLIMSOLL_CONFIG: the file is invalid, or the node cannot be reached or used.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_connect(
    config_path: *const c_char,
    options: *const TakeoverOptions,
    takeover: *mut *mut TakeoverHandle,
) -> Status {
    // SAFETY: the caller passes valid pointers or null.
    unsafe { plimsoll_takeover_connect_with(config_path, options, core::ptr::null(), takeover) }
}

/// Creates a takeover like plimsoll_takeover_connect. `timeouts` may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_connect_with(
    config_path: *const c_char,
    options: *const TakeoverOptions,
    timeouts: *const TakeoverTimeouts,
    takeover: *mut *mut TakeoverHandle,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (path, mut out) = unsafe { (path(config_path)?, OutParam::new(takeover)?) };
        let config = Config::load(path).map_err(|error| CallError::with_message(Status::Config, &error))?;
        let defaults = config.takeover_options().map_err(|error| CallError::with_message(Status::Config, &error))?;
        // SAFETY: as above.
        out.set(unsafe { TakeoverHandle::open(defaults, options, timeouts)? });
        Ok(())
    })
}

/// Starts the thread that runs the engine's callbacks. The structure is copied; its context must stay valid until the
/// takeover is stopped or closed. PLIMSOLL_NULL_ARGUMENT: a needed callback is null. PLIMSOLL_ENDED: the takeover was
/// started or stopped before.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_start(
    takeover: *const TakeoverHandle,
    engine: *const EngineCallbacks,
) -> Status {
    // SAFETY: the caller passes valid pointers or null.
    unsafe { plimsoll_takeover_start_with(takeover, engine, core::ptr::null()) }
}

/// Starts a takeover like plimsoll_takeover_start, with further callbacks. `extras` is copied, and may be null.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_start_with(
    takeover: *const TakeoverHandle,
    engine: *const EngineCallbacks,
    extras: *const EngineExtras,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let handle = unsafe { reference(takeover)? };
        // SAFETY: as above.
        let (callbacks, extras) = unsafe { checked_callbacks(engine, extras, handle.has_checkpoints)? };
        // The C++ class sets both callbacks, whichever functions an engine overrides.
        let may_lack_save = callbacks.save.is_some() && extras.prepares_saves();
        let engine = ForeignEngine::new(callbacks, extras, handle.address(), handle.batch_records);
        Ok(handle.takeover.start_engine(engine, may_lack_save)?)
    })
}

/// Copies an engine's callbacks, and fails unless it has all that it needs.
///
/// # Safety
/// Each pointer is null, or points to its structure.
pub(super) unsafe fn checked_callbacks(
    engine: *const EngineCallbacks,
    extras: *const EngineExtras,
    has_checkpoints: bool,
) -> Result<(EngineCallbacks, EngineExtras), CallError> {
    const NO_APPLY: &str = "the callback `apply` of plimsoll_engine is null; set it, or `apply_batch` of its extras";
    const NO_SAVE: &str = "the callback `save` or `load` of plimsoll_engine is null; set both, or set no_checkpoints";
    const NO_WRITE: &str = "plimsoll_engine_extras has `prepare_save` without `write_view`; set both, or neither";
    const NO_STORE: &str = "plimsoll_engine_extras has `last_bookmark` without `store_bookmark`; set both, or neither";
    // SAFETY: the caller keeps this function's contract.
    let callbacks = unsafe { sized(engine, "plimsoll_engine")? };
    let extras = if extras.is_null() {
        EngineExtras::default()
    } else {
        // SAFETY: as above.
        unsafe { sized_since(extras, "plimsoll_engine_extras", core::mem::offset_of!(EngineExtras, prepare_save_in))? }
    };
    if callbacks.apply.is_none() && extras.apply_batch.is_none() {
        return Err(CallError::with_static(Status::NullArgument, NO_APPLY));
    }
    let saves = callbacks.save.is_some() || extras.prepares_saves();
    if has_checkpoints && (!saves || callbacks.load.is_none()) {
        return Err(CallError::with_static(Status::NullArgument, NO_SAVE));
    }
    if extras.prepares_saves() && extras.write_view.is_none() {
        return Err(CallError::with_static(Status::NullArgument, NO_WRITE));
    }
    if extras.last_bookmark.is_some() && extras.store_bookmark.is_none() {
        return Err(CallError::with_static(Status::NullArgument, NO_STORE));
    }
    Ok((callbacks, extras))
}

/// Writes the fate of a submitted record. Waits for at most `timeout_us` while it is PLIMSOLL_FATE_PENDING. In a
/// callback, a timeout other than 0 returns PLIMSOLL_REENTERED. With a timeout of 0, the call takes no lock.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_wait(
    takeover: *const TakeoverHandle,
    stamp: Stamp,
    timeout_us: u64,
    fate: *mut Fate,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(fate)?) };
        let fate = if timeout_us == 0 {
            handle.takeover.fate(stamp_of(stamp))
        } else {
            handle.check_may_wait()?;
            handle.takeover.wait(stamp_of(stamp), Duration::from_micros(timeout_us))
        };
        out.set(fate.into());
        Ok(())
    })
}

/// Waits like plimsoll_takeover_wait, and meanwhile applies the leading engine's safe records on this thread. That
/// saves a hand-off between threads. The call may run the callbacks apply, apply_batch, store_bookmark, flush and
/// digest_tables, so the thread must hold no lock that they need. They still run one at a time. In a callback, the call
/// returns PLIMSOLL_REENTERED.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_wait_applying(
    takeover: *const TakeoverHandle,
    stamp: Stamp,
    timeout_us: u64,
    fate: *mut Fate,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(fate)?) };
        handle.check_may_wait()?;
        let timeout = Duration::from_micros(timeout_us);
        out.set(with_callbacks(|| handle.takeover.wait_applying(stamp_of(stamp), timeout)).into());
        Ok(())
    })
}

/// Writes the fate of a submitted record like plimsoll_takeover_wait, but does not wait until this engine has applied
/// it: PLIMSOLL_FATE_SAFE means that the record is replicated and lives. A callback may wait here.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_wait_for_log(
    takeover: *const TakeoverHandle,
    stamp: Stamp,
    timeout_us: u64,
    fate: *mut Fate,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(fate)?) };
        let fate = if timeout_us == 0 {
            handle.takeover.log_fate(stamp_of(stamp))
        } else {
            handle.takeover.wait_for_log(stamp_of(stamp), Duration::from_micros(timeout_us))
        };
        out.set(fate.into());
        Ok(())
    })
}

/// Writes the epoch in which submits are accepted now. PLIMSOLL_NOT_LEADER: there is none. Reports a loss at once, also
/// before stop_leading has run.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_submit_epoch(takeover: *const TakeoverHandle, epoch: *mut u32) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(epoch)?) };
        out.set(handle.takeover.submit_epoch().ok_or(FOLLOWS)?.0);
        Ok(())
    })
}

/// Writes the epoch in which the engine leads. Waits for at most `timeout_us` until start_leading has returned.
/// PLIMSOLL_NOT_LEADER: the engine does not lead. In a callback, a timeout other than 0 returns PLIMSOLL_REENTERED.
/// This is a hint: another engine may have begun to lead a moment ago. Only PLIMSOLL_FATE_SAFE and
/// plimsoll_takeover_confirm_read allow an answer to a client. With a timeout of 0, the call takes no lock.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_leading(
    takeover: *const TakeoverHandle,
    timeout_us: u64,
    epoch: *mut u32,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(epoch)?) };
        let leading = if timeout_us == 0 {
            handle.takeover.leading()
        } else {
            handle.check_may_wait()?;
            handle.takeover.wait_until_leading(Duration::from_micros(timeout_us))
        };
        out.set(leading.ok_or(FOLLOWS)?.0);
        Ok(())
    })
}

/// Waits until the tables hold every record that any engine had applied or reported as safe before this call. A
/// read-only transaction that begins after PLIMSOLL_OK is linearizable, on the leader and on a follower. Writes nothing
/// and trusts no clock; concurrent callers share a round trip. PLIMSOLL_BUSY: not confirmed within `timeout_us`.
/// PLIMSOLL_ENDED: the takeover has ended. PLIMSOLL_REENTERED: the call is in a callback.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_confirm_read(takeover: *const TakeoverHandle, timeout_us: u64) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        let handle = unsafe { reference(takeover)? };
        handle.check_may_wait()?;
        handle.takeover.confirm_read(Duration::from_micros(timeout_us))?;
        Ok(())
    })
}

/// Writes the id of the node that leads shard 0, as far as this node knows; 0 if unknown.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_leader(takeover: *const TakeoverHandle, node: *mut u32) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(node)?) };
        out.set(handle.takeover.leader().map_or(0, |node| node.0));
        Ok(())
    })
}

/// Writes the stamp up to which all live records are applied and flushed. Takes no lock.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_applied(takeover: *const TakeoverHandle, stamp: *mut Stamp) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(stamp)?) };
        out.set(handle.takeover.applied().into());
        Ok(())
    })
}

/// Writes whether this engine has caught up: a leader is known, and its committed records are applied here. A hint.
/// A follower's first call only begins the check, and writes false.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_caught_up(
    takeover: *const TakeoverHandle,
    is_caught_up: *mut bool,
) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let (handle, mut out) = unsafe { (reference(takeover)?, OutParam::new(is_caught_up)?) };
        out.set(handle.takeover.is_caught_up());
        Ok(())
    })
}

/// Makes this engine the leader as soon as it has caught up. Records that the former leader submits during the change
/// may die. Returns at once.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_request_lead(takeover: *const TakeoverHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        unsafe { reference(takeover)? }.takeover.request_lead();
        Ok(())
    })
}

/// Withdraws plimsoll_takeover_request_lead, unless the change has begun.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_cancel_lead_request(takeover: *const TakeoverHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        unsafe { reference(takeover)? }.takeover.cancel_lead_request();
        Ok(())
    })
}

/// Requests a checkpoint, besides the automatic ones. Returns at once.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_request_checkpoint(takeover: *const TakeoverHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        unsafe { reference(takeover)? }.takeover.request_checkpoint();
        Ok(())
    })
}

/// Returns PLIMSOLL_ENDED if the takeover has failed. plimsoll_last_error then has the reason.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_check(takeover: *const TakeoverHandle) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        let handle = unsafe { reference(takeover)? };
        handle.takeover.failure().map_or(Ok(()), |failure| Err(failure.into()))
    })
}

/// Stops the takeover: rejects further submits, waits for at most `timeout_us` until the submitted records are safe,
/// and applies the committed records. No callback runs afterwards. PLIMSOLL_ENDED: the takeover has stopped, but it had
/// failed before, or records are left without a fate. PLIMSOLL_REENTERED: the call is in a callback, and does nothing.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_stop(takeover: *const TakeoverHandle, timeout_us: u64) -> Status {
    ffi_call(|| {
        // SAFETY: the caller passes a live handle or null.
        let handle = unsafe { reference(takeover)? };
        handle.check_may_wait()?;
        Ok(handle.takeover.stop(Duration::from_micros(timeout_us))?)
    })
}

/// Stops the takeover like plimsoll_takeover_stop with a timeout of 5 s, and frees the handle; null is allowed. Only
/// with PLIMSOLL_REENTERED does the handle stay. No other thread of the engine may use it: this is not detected.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_takeover_close(takeover: *mut TakeoverHandle) -> Status {
    ffi_call(|| {
        if takeover.is_null() {
            return Ok(());
        }
        // SAFETY: the caller passes a live handle or null.
        let handle = unsafe { reference(takeover)? };
        handle.check_may_wait()?;
        // The last callbacks may use the handle.
        let stopped = handle.takeover.stop(CLOSE_TIMEOUT);
        // SAFETY: the pointer comes from `TakeoverHandle::open`, no callback runs any more, and the caller gives it up.
        drop(unsafe { Box::from_raw(takeover) });
        Ok(stopped?)
    })
}
