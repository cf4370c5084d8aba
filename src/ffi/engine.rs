//! An engine in C: the callbacks that a takeover runs.
#![allow(unsafe_code, reason = "runs C callbacks")]

use core::cell::Cell;
use core::ffi::{CStr, c_char, c_void};
use std::ffi::CString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::types::Stamp;
use crate::engine;
use crate::types::{self, Epoch, Timestamp};

/// A record that is safe: it is part of the tables of every engine, for ever.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
#[repr(C)]
pub struct SafeRecord {
    /// The stamp that the submit has returned.
    pub stamp: Stamp,
    /// The record. Valid until the callback returns.
    pub bytes: *const u8,
    /// The record's length in bytes.
    pub len: usize,
    /// The stream to which it was submitted.
    pub stream: u32,
    /// Whether it was submitted through this takeover.
    pub is_own: bool,
}

/// Consecutive safe records of one epoch, in the order of their stamps.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
#[repr(C)]
pub struct SafeBatch {
    /// The records. Any thread may read them and their bytes until the callback returns.
    pub records: *const SafeRecord,
    /// The number of records: at least 1, and at most the option `batch_records`.
    pub count: usize,
    /// False at the call. A callback that has applied none of the records may set it. These records and all later
    /// records then go to `apply`.
    pub is_declined: bool,
}

impl From<engine::SafeRecord<'_>> for SafeRecord {
    #[inline]
    fn from(record: engine::SafeRecord<'_>) -> SafeRecord {
        SafeRecord {
            stamp: record.stamp.into(),
            bytes: record.bytes.as_ptr(),
            len: record.bytes.len(),
            stream: record.stream.0,
            is_own: record.is_own,
        }
    }
}

/// The reason why an engine stops leading.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[repr(u32)]
pub enum StopReason {
    /// The engine has lost a leadership, or its epoch has ended. Its pending records may die.
    Lost = 0,
    /// The takeover is being stopped.
    Stopping = 1,
}

/// A place in a cluster's records. An engine with durable tables stores it with them.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct Bookmark {
    /// Identifies the founding of the cluster. A new or restored cluster has another history. 0: no bookmark.
    pub history: u64,
    /// The tables hold the safe records up to this stamp.
    pub stamp: Stamp,
}

/// A checksum of an engine's tables.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct TableDigest {
    /// Names the method of the checksum. Only digests of one version are compared.
    pub version: u32,
    /// False at the call. A callback sets it if the engine has no digests, and is then not called again.
    pub is_declined: bool,
    /// The checksum.
    pub value: u64,
}

/// The functions that an engine supplies. They run one at a time, by default on one thread of the library; only
/// `write_view` runs beside them. Each returns null on success, or else a text that says what failed; the library
/// copies it at once. A failed checkpoint is tried again, and a failed `load` is repeated with an earlier checkpoint or
/// with null. Any other failure ends the takeover, and another engine takes over. Another engine also takes over if a
/// callback runs for longer than `timeout_ms`, unless it is `last_bookmark`, `load` or `write_view`; `save` gets four
/// times as long. An exception or longjmp that leaves a callback ends the process. All but `apply` may be null, and
/// `apply` may be null with `apply_batch` of plimsoll_engine_extras. Callbacks submit with
/// plimsoll_takeover_try_submit, because a full log waits for `save`.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct EngineCallbacks {
    /// The structure's size in the caller's program. Later versions may add fields at its end.
    pub size_bytes: usize,
    /// The first argument of each callback.
    pub context: *mut c_void,
    /// Applies a record to the tables. All engines, the leader included, get every live record once, in the order of
    /// the stamps.
    pub apply: Option<unsafe extern "C" fn(context: *mut c_void, record: *const SafeRecord) -> *const c_char>,
    /// Makes the applied records visible. Follows one or more calls of `apply` or `apply_batch`, before their records
    /// are reported as safe, and before any other callback.
    pub flush: Option<unsafe extern "C" fn(context: *mut c_void, through: Stamp) -> *const c_char>,
    /// Writes the tables as files into the directory, with exactly the records applied so far. The names `manifest` and
    /// `replica` are taken. The library makes the files durable. An empty text means "not now", and is no failure.
    /// May be null only with `prepare_save`, or with the option `no_checkpoints`.
    pub save: Option<unsafe extern "C" fn(context: *mut c_void, directory: *const c_char) -> *const c_char>,
    /// Replaces the tables by the files in the directory, or by empty tables if it is null. The directory is a private
    /// copy, which is deleted after the call; only the files that `save` has linked must not be changed. The first
    /// callback after `last_bookmark`; runs again if the log has dropped records that the engine lacks. An engine with
    /// durable tables deletes its bookmark, and any bookmark in the loaded tables. May be null only with the option
    /// `no_checkpoints`.
    pub load: Option<unsafe extern "C" fn(context: *mut c_void, directory: *const c_char) -> *const c_char>,
    /// The engine leads: the tables hold all earlier epochs, and submits with this epoch are accepted.
    pub start_leading: Option<unsafe extern "C" fn(context: *mut c_void, epoch: u32) -> *const c_char>,
    /// The engine does not lead any more. Submits fail already.
    pub stop_leading: Option<unsafe extern "C" fn(context: *mut c_void, reason: StopReason) -> *const c_char>,
    /// All live records of `last.epoch` were applied, and no later record. The epoch's records after `last` are dead.
    pub epoch_ended: Option<unsafe extern "C" fn(context: *mut c_void, last: Stamp) -> *const c_char>,
}

/// Further functions of an engine, for plimsoll_takeover_start_with. The rules of plimsoll_engine hold, and they get
/// its context. Each pair may be null, and so may `apply_batch` and `digest_tables`.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct EngineExtras {
    /// The structure's size in the caller's program. Later versions may add fields at its end.
    pub size_bytes: usize,
    /// Replaces `save` by two phases, so that commits do not wait for a checkpoint. Pins the tables with exactly the
    /// records applied so far, sets `*view`, and returns at once. An empty text means "not now". If `*view` stays null,
    /// `save` is used from now on.
    pub prepare_save: Option<unsafe extern "C" fn(context: *mut c_void, view: *mut *mut c_void) -> *const c_char>,
    /// Writes a pinned view into the directory as `save` would, and frees the view. Runs once for each view, on another
    /// thread, while `apply` goes on; `load` waits for it. If `directory` is null, it only frees the view. An empty
    /// text means "not now".
    pub write_view: Option<
        unsafe extern "C" fn(context: *mut c_void, view: *mut c_void, directory: *const c_char) -> *const c_char,
    >,
    /// For tables that survive a restart. The first callback: sets `*bookmark` to the last bookmark that is stored in
    /// the tables, which hold exactly the records up to it, or leaves it 0. With a bookmark, `apply` continues after
    /// it, and `load` runs only if the log cannot be read from there. A bookmark of another history ends the
    /// takeover. An empty text means that the tables are not durable, as does a null callback.
    pub last_bookmark: Option<unsafe extern "C" fn(context: *mut c_void, bookmark: *mut Bookmark) -> *const c_char>,
    /// Passes the bookmark that the next `flush` must store with its batch, atomically. The batch may be empty.
    pub store_bookmark: Option<unsafe extern "C" fn(context: *mut c_void, bookmark: Bookmark) -> *const c_char>,
    /// Replaces `apply`: applies a batch, for example on several threads of the engine, and returns when all its
    /// records are applied. The tables must end as if the records had been applied in order. A batch has the records
    /// that are safe at that moment, and waits for none. The whole call has `timeout_ms`. The threads that it waits for
    /// must not wait for the takeover: this is not detected.
    pub apply_batch: Option<unsafe extern "C" fn(context: *mut c_void, batch: *mut SafeBatch) -> *const c_char>,
    /// Sets `*digest` to a checksum of the tables, with exactly the records applied so far. All engines are asked after
    /// the same record. Equal content must give an equal value, whatever its layout or the checkpoint that it came
    /// from. No record is applied during the call. A failure only skips one comparison, and an empty text does so
    /// silently.
    pub digest_tables: Option<unsafe extern "C" fn(context: *mut c_void, digest: *mut TableDigest) -> *const c_char>,
    /// Replaces `prepare_save`, and gets the directory that `write_view` will get. An engine links its unchanging files
    /// here, before it can delete them. A linked file is read and sent only once, however many checkpoints have it.
    pub prepare_save_in: Option<
        unsafe extern "C" fn(context: *mut c_void, directory: *const c_char, view: *mut *mut c_void) -> *const c_char,
    >,
    /// With `last_bookmark`: makes the tables and their bookmark durable, with all records up to the last `flush`. The
    /// log then drops these records without a checkpoint, and the engine saves only when another node, a backup or an
    /// operator needs one. `last_bookmark` is called again after each sync, and must read the last bookmark from the
    /// tables. `*is_declined` is false at the call. If the callback sets it or fails, the engine saves checkpoints
    /// instead, and is not asked again. An empty text means "not now".
    pub sync_tables: Option<unsafe extern "C" fn(context: *mut c_void, is_declined: *mut bool) -> *const c_char>,
}

impl EngineExtras {
    /// Returns whether the engine may pin views.
    pub(super) fn prepares_saves(&self) -> bool {
        self.prepare_save.is_some() || self.prepare_save_in.is_some()
    }
}

thread_local! {
    /// Address of the takeover whose callbacks this thread runs; 0 on all other threads. Has no destructor.
    static SERVED: Cell<usize> = const { Cell::new(0) };
}

/// Returns whether this thread runs the callbacks of the takeover at this address.
pub(super) fn is_in_callback(takeover: usize) -> bool {
    SERVED.get() == takeover
}

/// Runs a call during which this thread may run callbacks, and afterwards counts as before.
pub(super) fn with_callbacks<T>(call: impl FnOnce() -> T) -> T {
    let served = SERVED.get();
    let result = call();
    SERVED.set(served);
    result
}

/// Runs the callbacks of an engine in C.
pub(super) struct ForeignEngine {
    callbacks: EngineCallbacks,
    extras: EngineExtras,
    /// Address of the takeover's handle.
    takeover: usize,
    /// Room for the longest batch. Its records are valid only during `apply_batch`.
    batch: Vec<SafeRecord>,
    /// Frees the context, if the library owns it.
    close: Option<unsafe extern "C" fn(*mut c_void)>,
}

// SAFETY: the caller of `plimsoll_takeover_start` allows calls from another thread.
unsafe impl Send for ForeignEngine {}

type Callback<T> = Option<unsafe extern "C" fn(*mut c_void, T) -> *const c_char>;

/// A view that the engine has pinned. Dropping it frees the view, unless it was written.
struct ForeignView {
    context: *mut c_void,
    extras: EngineExtras,
    /// Address of the takeover's handle.
    takeover: usize,
    view: *mut c_void,
}

// SAFETY: the contract of `write_view` allows a call from another thread.
unsafe impl Send for ForeignView {}

/// Converts the result of a callback.
///
/// # Safety
/// `error` is null or a NUL-terminated string.
#[inline]
pub(super) unsafe fn result_of(error: *const c_char) -> io::Result<()> {
    if error.is_null() {
        return Ok(());
    }
    // SAFETY: the caller keeps this function's contract.
    Err(error_of(unsafe { CStr::from_ptr(error) }))
}

#[cold]
fn error_of(text: &CStr) -> io::Error {
    // An empty text means "not now".
    let kind = if text.is_empty() { io::ErrorKind::WouldBlock } else { io::ErrorKind::Other };
    io::Error::new(kind, text.to_string_lossy().into_owned())
}

impl ForeignView {
    /// Writes the view into the directory unless that is null, and frees it. Does nothing the second time.
    fn finish(&mut self, directory: *const c_char) -> io::Result<()> {
        let view = core::mem::take(&mut self.view);
        let Some(write_view) = self.extras.write_view.filter(|_| !view.is_null()) else { return Ok(()) };
        SERVED.set(self.takeover);
        // SAFETY: the engine registered this callback with this context, and has pinned the view for one call.
        unsafe { result_of(write_view(self.context, view, directory)) }
    }
}

impl Drop for ForeignView {
    fn drop(&mut self) {
        // No checkpoint depends on a view that is dropped unwritten.
        let _ = self.finish(core::ptr::null());
    }
}

impl ForeignEngine {
    pub(super) fn new(callbacks: EngineCallbacks, extras: EngineExtras, takeover: usize, batch_records: usize) -> Self {
        let batch = Vec::with_capacity(extras.apply_batch.map_or(0, |_| batch_records));
        ForeignEngine { callbacks, extras, takeover, batch, close: None }
    }

    /// Returns an engine without a takeover, which passes its context to `close` when it is dropped.
    pub(super) fn owning(
        callbacks: EngineCallbacks,
        extras: EngineExtras,
        close: unsafe extern "C" fn(*mut c_void),
    ) -> Self {
        ForeignEngine { callbacks, extras, takeover: 0, batch: Vec::new(), close: Some(close) }
    }

    pub(super) fn context(&self) -> *mut c_void {
        self.callbacks.context
    }

    /// Passes a batch to `apply_batch`. Returns false if the engine has declined it.
    fn offer(&mut self, records: &[engine::SafeRecord<'_>]) -> io::Result<bool> {
        self.batch.clear();
        self.batch.extend(records.iter().copied().map(SafeRecord::from));
        let mut batch = SafeBatch { records: self.batch.as_ptr(), count: self.batch.len(), is_declined: false };
        self.call(self.extras.apply_batch, &raw mut batch)?;
        Ok(!batch.is_declined)
    }

    /// Runs a callback, unless it is null.
    fn call<T>(&self, callback: Callback<T>, argument: T) -> io::Result<()> {
        let Some(callback) = callback else { return Ok(()) };
        SERVED.set(self.takeover);
        // SAFETY: the engine registered this callback with this context, and the argument outlives the call.
        unsafe { result_of(callback(self.callbacks.context, argument)) }
    }

    fn call_with_directory(&self, name: &str, callback: Callback<*const c_char>, directory: &Path) -> io::Result<()> {
        if callback.is_none() {
            let what = format!("the callback `{name}` is null, but is needed for {}; set it", directory.display());
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        }
        let directory = CString::new(directory.as_os_str().as_bytes())?;
        self.call(callback, directory.as_ptr())
    }
}

impl Drop for ForeignEngine {
    fn drop(&mut self) {
        if let Some(close) = self.close {
            // SAFETY: the engine has passed this function for this context, which nothing uses afterwards.
            unsafe { close(self.callbacks.context) };
        }
    }
}

impl engine::Engine for ForeignEngine {
    fn apply(&mut self, record: engine::SafeRecord<'_>) -> io::Result<()> {
        let record = SafeRecord::from(record);
        self.call(self.callbacks.apply, &raw const record)
    }

    fn apply_batch(&mut self, batch: engine::SafeBatch<'_>) -> io::Result<()> {
        const NO_APPLY: &str = "it has declined a batch, but the callback `apply` is null; set it";
        if self.extras.apply_batch.is_some() {
            if self.offer(&batch)? {
                return Ok(());
            }
            self.extras.apply_batch = None;
            self.batch = Vec::new();
        }
        let apply = self.callbacks.apply.ok_or_else(|| io::Error::other(NO_APPLY))?;
        let context = self.callbacks.context;
        // Once for the batch, because a shared library reaches a thread's variable through a call.
        SERVED.set(self.takeover);
        batch.apply_each(|record| {
            let record = SafeRecord::from(record);
            // SAFETY: the engine registered this callback with this context, and the record outlives the call.
            unsafe { result_of(apply(context, &raw const record)) }
        })
    }

    fn flush(&mut self, through: types::Stamp) -> io::Result<()> {
        self.call(self.callbacks.flush, through.into())
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        self.call_with_directory("save", self.callbacks.save, directory)
    }

    fn prepare_save_in(&mut self, directory: &Path) -> io::Result<Option<engine::PinnedView>> {
        let mut view = core::ptr::null_mut();
        if let Some(prepare) = self.extras.prepare_save_in {
            let directory = CString::new(directory.as_os_str().as_bytes())?;
            SERVED.set(self.takeover);
            // SAFETY: the engine registered this callback with this context, and the arguments outlive the call.
            unsafe { result_of(prepare(self.callbacks.context, directory.as_ptr(), &raw mut view))? };
        } else {
            self.call(self.extras.prepare_save, &raw mut view)?;
        }
        if view.is_null() {
            return Ok(None);
        }
        let mut pinned =
            ForeignView { context: self.callbacks.context, extras: self.extras, takeover: self.takeover, view };
        let write = move |directory: &Path| pinned.finish(CString::new(directory.as_os_str().as_bytes())?.as_ptr());
        Ok(Some(engine::PinnedView::new(write)))
    }

    fn last_bookmark(&mut self) -> io::Result<Option<engine::Bookmark>> {
        let mut bookmark = Bookmark::default();
        match self.call(self.extras.last_bookmark, &raw mut bookmark) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            result => result?,
        }
        let stamp = types::Stamp::new(Epoch(bookmark.stamp.epoch), Timestamp(bookmark.stamp.timestamp));
        Ok(self.extras.last_bookmark.map(|_| engine::Bookmark::new(bookmark.history, stamp)))
    }

    fn store_bookmark(&mut self, bookmark: engine::Bookmark) -> io::Result<()> {
        self.call(self.extras.store_bookmark, Bookmark { history: bookmark.history, stamp: bookmark.stamp.into() })
    }

    fn sync_tables(&mut self) -> io::Result<bool> {
        let mut is_declined = self.extras.sync_tables.is_none();
        self.call(self.extras.sync_tables, &raw mut is_declined)?;
        Ok(!is_declined)
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        match directory {
            Some(directory) => self.call_with_directory("load", self.callbacks.load, directory),
            None => self.call(self.callbacks.load, core::ptr::null()),
        }
    }

    fn digest_tables(&mut self) -> io::Result<Option<engine::TableDigest>> {
        let mut digest = TableDigest { is_declined: self.extras.digest_tables.is_none(), ..TableDigest::default() };
        self.call(self.extras.digest_tables, &raw mut digest)?;
        Ok((!digest.is_declined).then(|| engine::TableDigest::new(digest.version, digest.value)))
    }

    fn start_leading(&mut self, epoch: Epoch) -> io::Result<()> {
        self.call(self.callbacks.start_leading, epoch.0)
    }

    fn stop_leading(&mut self, reason: engine::StopCause) -> io::Result<()> {
        let reason = match reason {
            engine::StopCause::Lost => StopReason::Lost,
            engine::StopCause::Stopping => StopReason::Stopping,
        };
        self.call(self.callbacks.stop_leading, reason)
    }

    fn epoch_ended(&mut self, last: types::Stamp) -> io::Result<()> {
        self.call(self.callbacks.epoch_ended, last.into())
    }
}
