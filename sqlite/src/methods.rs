//! The functions through which SQLite uses an open file. SQLite calls them one at a time for each file, with buffers of
//! the stated lengths.
#![allow(unsafe_code, reason = "SQLite's interface is in C")]

use std::ffi::{CStr, c_char, c_int, c_void};
use std::slice;

use libsqlite3_sys::{SQLITE_CANTOPEN, SQLITE_FCNTL_SYNC, SQLITE_IOERR_SHORT_READ, SQLITE_NOTFOUND, SQLITE_OK};
use libsqlite3_sys::{SQLITE_FCNTL_BUSYHANDLER, SQLITE_FCNTL_COMMIT_PHASETWO, SQLITE_FCNTL_PDB, SQLITE_FCNTL_PRAGMA};
use libsqlite3_sys::{SQLITE_IOCAP_POWERSAFE_OVERWRITE, SQLITE_IOCAP_SAFE_APPEND, SQLITE_IOCAP_SEQUENTIAL};
use libsqlite3_sys::{sqlite3_file, sqlite3_io_methods};

use crate::busy::BusyHandler;
use crate::database::{ABORTED, ReplicatedFile};
use crate::host::{SqlFailure, give_text};
use crate::pragmas::{self, PragmaAnswer};

/// Such a commit could succeed in one file alone.
pub(crate) const SEVERAL_FILES: &str =
    "a transaction cannot write a replicated database and another file together; attach that file with mode=ro";

/// The file control with which each new connection claims its file. A second claim gets `SQLITE_CANTOPEN`.
pub(crate) const CLAIM: c_int = i32::from_be_bytes(*b"Plim");

pub(crate) trait VfsFile {
    /// Returns the number of bytes that lie before the file's end.
    fn read(&mut self, bytes: &mut [u8], offset: u64) -> Result<usize, SqlFailure>;

    fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), SqlFailure>;

    fn truncate(&mut self, len_bytes: u64) -> Result<(), SqlFailure>;

    fn len_bytes(&self) -> u64;

    fn lock(&mut self, _level: c_int) -> Result<(), SqlFailure> {
        Ok(())
    }

    fn unlock(&mut self, _level: c_int) {}

    fn note_failure(&mut self, _failure: &SqlFailure) {}

    fn as_database(&mut self) -> Option<&mut ReplicatedFile> {
        None
    }
}

#[repr(C)]
pub(crate) struct OpenFile {
    base: sqlite3_file,
    file: Box<dyn VfsFile>,
}

/// Version 1 has no shared memory and no mapped reads.
static METHODS: sqlite3_io_methods = sqlite3_io_methods {
    iVersion: 1,
    xClose: Some(close),
    xRead: Some(read),
    xWrite: Some(write),
    xTruncate: Some(truncate),
    xSync: Some(sync),
    xFileSize: Some(size),
    xLock: Some(lock),
    xUnlock: Some(unlock),
    xCheckReservedLock: Some(check_reserved),
    xFileControl: Some(control),
    xSectorSize: Some(sector_size),
    xDeviceCharacteristics: Some(characteristics),
    xShmMap: None,
    xShmLock: None,
    xShmBarrier: None,
    xShmUnmap: None,
    xFetch: None,
    xUnfetch: None,
};

impl OpenFile {
    pub(crate) fn new(file: Box<dyn VfsFile>) -> OpenFile {
        OpenFile { base: sqlite3_file { pMethods: &raw const METHODS }, file }
    }
}

/// Runs a call on a file, and reports its failure.
///
/// # Safety
/// The handle is an [`OpenFile`] that nothing else uses.
unsafe fn on(handle: *mut sqlite3_file, call: impl FnOnce(&mut dyn VfsFile) -> Result<c_int, SqlFailure>) -> c_int {
    // SAFETY: as above.
    let file = unsafe { &mut *(*handle.cast::<OpenFile>()).file };
    call(file).unwrap_or_else(|failure| {
        file.note_failure(&failure);
        failure.report()
    })
}

unsafe extern "C" fn close(handle: *mut sqlite3_file) -> c_int {
    // SAFETY: this is the last call.
    unsafe { handle.cast::<OpenFile>().drop_in_place() };
    SQLITE_OK
}

unsafe extern "C" fn read(handle: *mut sqlite3_file, to: *mut c_void, len_bytes: c_int, offset: i64) -> c_int {
    // SAFETY: see the module.
    unsafe {
        let bytes = slice::from_raw_parts_mut(to.cast(), len_bytes as usize);
        on(handle, |file| {
            let held = file.read(bytes, offset as u64)?;
            bytes[held..].fill(0);
            Ok(if held == bytes.len() { SQLITE_OK } else { SQLITE_IOERR_SHORT_READ })
        })
    }
}

unsafe extern "C" fn write(handle: *mut sqlite3_file, from: *const c_void, len_bytes: c_int, offset: i64) -> c_int {
    // SAFETY: see the module.
    unsafe {
        let bytes = slice::from_raw_parts(from.cast(), len_bytes as usize);
        on(handle, |file| file.write(bytes, offset as u64).map(|()| SQLITE_OK))
    }
}

unsafe extern "C" fn truncate(handle: *mut sqlite3_file, len_bytes: i64) -> c_int {
    // SAFETY: see the module.
    unsafe { on(handle, |file| file.truncate(len_bytes as u64).map(|()| SQLITE_OK)) }
}

extern "C" fn sync(_: *mut sqlite3_file, _: c_int) -> c_int {
    SQLITE_OK
}

unsafe extern "C" fn size(handle: *mut sqlite3_file, len_bytes: *mut i64) -> c_int {
    // SAFETY: see the module.
    unsafe {
        on(handle, |file| {
            *len_bytes = file.len_bytes() as i64;
            Ok(SQLITE_OK)
        })
    }
}

unsafe extern "C" fn lock(handle: *mut sqlite3_file, level: c_int) -> c_int {
    // SAFETY: see the module.
    unsafe { on(handle, |file| file.lock(level).map(|()| SQLITE_OK)) }
}

unsafe extern "C" fn unlock(handle: *mut sqlite3_file, level: c_int) -> c_int {
    // SAFETY: see the module.
    unsafe {
        on(handle, |file| {
            file.unlock(level);
            Ok(SQLITE_OK)
        })
    }
}

/// SQLite asks only about a journal that exists.
unsafe extern "C" fn check_reserved(_: *mut sqlite3_file, is_reserved: *mut c_int) -> c_int {
    // SAFETY: see the module.
    unsafe { *is_reserved = 0 };
    SQLITE_OK
}

unsafe extern "C" fn control(handle: *mut sqlite3_file, what: c_int, argument: *mut c_void) -> c_int {
    // SAFETY: SQLite documents the argument of each kind of call.
    unsafe {
        on(handle, |file| {
            let Some(file) = file.as_database() else { return Ok(SQLITE_NOTFOUND) };
            match what {
                SQLITE_FCNTL_COMMIT_PHASETWO => file.commit()?,
                // The main database takes the first phase of a commit before all others.
                SQLITE_FCNTL_SYNC if file.host.writes_other_file() => {
                    return Err(SqlFailure::new(ABORTED, SEVERAL_FILES));
                }
                SQLITE_FCNTL_PDB => file.host.set_handle(argument),
                SQLITE_FCNTL_BUSYHANDLER => file.busy = BusyHandler::new(argument),
                CLAIM if std::mem::replace(&mut file.is_claimed, true) => return Ok(SQLITE_CANTOPEN),
                SQLITE_FCNTL_PRAGMA => return pragma(file, &mut *argument.cast()),
                _ => return Ok(SQLITE_NOTFOUND),
            }
            Ok(SQLITE_OK)
        })
    }
}

/// # Safety
/// The texts are the result, the pragma's name, and its value or null.
unsafe fn pragma(file: &mut ReplicatedFile, texts: &mut [*mut c_char; 3]) -> Result<c_int, SqlFailure> {
    let [result, name, value] = texts;
    // SAFETY: as above.
    let [name, value] =
        [*name, *value].map(|text| (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_string_lossy()));
    match pragmas::run(file, name.as_deref().unwrap_or_default(), value.as_deref()) {
        Ok(PragmaAnswer::Foreign) => Ok(SQLITE_NOTFOUND),
        Ok(PragmaAnswer::Row(row)) => {
            *result = give_text(&row);
            Ok(SQLITE_OK)
        }
        Err(failure) => {
            *result = give_text(&failure.why);
            Err(failure)
        }
    }
}

extern "C" fn sector_size(_: *mut sqlite3_file) -> c_int {
    512
}

extern "C" fn characteristics(_: *mut sqlite3_file) -> c_int {
    SQLITE_IOCAP_SAFE_APPEND | SQLITE_IOCAP_SEQUENTIAL | SQLITE_IOCAP_POWERSAFE_OVERWRITE
}
