//! The check of an engine in C, without nodes.
#![allow(unsafe_code, reason = "exports a function that takes C pointers")]

use core::ffi::{c_char, c_void};
use std::ffi::{CString, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use super::Status;
use super::barrier::{ffi_call, path, slice};
use super::call_error::CallError;
use super::engine::{EngineCallbacks, EngineExtras, ForeignEngine, result_of};
use super::takeover::{Part, checked_callbacks, sized};
use crate::engine::check::{CheckOptions, check_with};

/// An engine for plimsoll_check_engine. Each function returns null on success, or else a text that says what failed.
/// The fields from `first_seed` on may be 0.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C)]
pub struct EngineCheck {
    /// The structure's size in the caller's program. Later versions may add fields at its end.
    pub size_bytes: usize,
    /// The first argument of `open` and `next_record`.
    pub context: *mut c_void,
    /// The engine's callbacks. They get the engine from `open` instead of their own `context`.
    pub engine: *const EngineCallbacks,
    /// Its further callbacks, which must include `digest_tables`.
    pub extras: *const EngineExtras,
    /// Sets `*engine` to a new engine that keeps its files, if it has any, in the directory. It may get the same
    /// directory again, as after a restart. Several engines exist at once.
    pub open: Option<
        unsafe extern "C" fn(context: *mut c_void, directory: *const c_char, engine: *mut *mut c_void) -> *const c_char,
    >,
    /// Frees an engine.
    pub close: Option<unsafe extern "C" fn(engine: *mut c_void)>,
    /// Runs one transaction on a leading engine's tables, and sets `*record` to its record, which the library copies at
    /// once. It chooses the transaction by the random number, and should use all tables and all kinds of writes.
    pub next_record: Option<
        unsafe extern "C" fn(
            context: *mut c_void,
            engine: *mut c_void,
            random: u64,
            record: *mut Part,
        ) -> *const c_char,
    >,
    /// The seed of the first run.
    pub first_seed: u64,
    /// The number of runs, each with about 1,300 records. 0: two.
    pub seeds: u64,
    /// The place for the engines' directories, which are deleted afterwards. Null: the temporary directory.
    pub directory: *const c_char,
    /// A node's checkpoint that an earlier release of the engine has saved. This release must be able to load it.
    pub earlier_checkpoint: *const c_char,
    /// The arguments, without the program's name, with which this program reaches the same call again, such as the
    /// filter for one test. Null: the program's own arguments.
    pub child_arguments: *const *const c_char,
    /// The number of these arguments.
    pub child_argument_count: usize,
    /// Leaves out the rules that need a child process.
    pub no_children: bool,
}

/// # Safety
/// The pointers in `check` are valid or null.
unsafe fn options_of(check: &EngineCheck) -> Result<CheckOptions, CallError> {
    // SAFETY: the caller keeps this function's contract.
    let optional =
        |text: *const c_char| (!text.is_null()).then(|| unsafe { path(text) }.map(Path::to_owned)).transpose();
    let mut options = CheckOptions::default();
    let seeds = if check.seeds == 0 { options.seeds.end } else { check.seeds };
    options.seeds = check.first_seed..check.first_seed.saturating_add(seeds);
    options.directory = optional(check.directory)?.unwrap_or(options.directory);
    options.earlier_checkpoint = optional(check.earlier_checkpoint)?;
    options.starts_children = !check.no_children;
    if !check.child_arguments.is_null() {
        // SAFETY: as above.
        let arguments = unsafe { slice(check.child_arguments, check.child_argument_count)? }.iter();
        // SAFETY: as above.
        let arguments = arguments.map(|argument| unsafe { path(*argument) }.map(OsString::from));
        options.child_arguments = Some(arguments.collect::<Result<_, _>>()?);
    }
    Ok(options)
}

/// Tests an engine's functions without nodes: see docs/engines.md. PLIMSOLL_CHECK_FAILED: plimsoll_last_error names the
/// broken rule, the seed and the stamp. The check starts this program again as a child, which ends within this call.
/// Whatever the program does before the call therefore happens in each child, too.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn plimsoll_check_engine(check: *const EngineCheck) -> Status {
    const NO_FUNCTION: &str = "`open`, `close` or `next_record` of plimsoll_engine_check is null; set all three";
    ffi_call(|| {
        // SAFETY: the caller passes valid pointers or null.
        let check = unsafe { sized(check, "plimsoll_engine_check")? };
        // SAFETY: as above.
        let (callbacks, extras) = unsafe { checked_callbacks(check.engine, check.extras, true)? };
        // SAFETY: as above.
        let options = unsafe { options_of(&check)? };
        let (Some(open), Some(close), Some(next_record)) = (check.open, check.close, check.next_record) else {
            return Err(CallError::with_static(Status::NullArgument, NO_FUNCTION));
        };
        let mut open = |directory: &Path| {
            let directory = CString::new(directory.as_os_str().as_bytes())?;
            let mut context = core::ptr::null_mut();
            // SAFETY: the caller has passed this function with this context, and the arguments outlive the call.
            unsafe { result_of(open(check.context, directory.as_ptr(), &raw mut context))? };
            Ok(ForeignEngine::owning(EngineCallbacks { context, ..callbacks }, extras, close))
        };
        let mut next_record = |engine: &mut ForeignEngine, random| {
            let mut record = Part::default();
            // SAFETY: as above. The function sets the record to valid bytes.
            unsafe {
                result_of(next_record(check.context, engine.context(), random, &raw mut record))?;
                slice(record.bytes, record.len).map(<[u8]>::to_vec).map_err(|_| io::Error::other("its record is null"))
            }
        };
        check_with(&mut open, &mut next_record, &options, None)
            .map_err(|failure| CallError::with_message(Status::CheckFailed, &failure))
    })
}
