//! The entry points, and the VFS. A database is replicated if its name ends with `.toml`. The system's VFS gets the
//! temporary files, and the plain files of `ATTACH` and `VACUUM INTO`.
#![allow(unsafe_code, reason = "SQLite's interface is in C")]

use std::ffi::{CStr, OsStr, c_char, c_int};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::ptr::{null, null_mut};
use std::sync::atomic::Ordering;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use libsqlite3_sys::{SQLITE_CANTOPEN, SQLITE_ERROR, SQLITE_OK, SQLITE_OK_LOAD_PERMANENTLY};
use libsqlite3_sys::{SQLITE_OPEN_MAIN_DB, SQLITE_OPEN_MAIN_JOURNAL, SQLITE_OPEN_READONLY};
use libsqlite3_sys::{sqlite3, sqlite3_api_routines, sqlite3_file, sqlite3_vfs};
use serde::Deserialize;

use crate::busy;
use crate::connection::HostConnection;
use crate::database::{ABORTED, OPEN_FILES, ReplicatedFile};
use crate::host::{self, LAST_ERROR, SqlFailure, call};
use crate::journal::ScratchFile;
use crate::methods::{CLAIM, OpenFile, SEVERAL_FILES, VfsFile};
use crate::protocol::socket_beside;

const NAME: &CStr = c"plimsoll";

/// The endings that SQLite adds for the other files of a database. A super-journal's ending goes on with digits.
const JOURNAL: &str = "-journal";
const WAL: &str = "-wal";
const SUPER_JOURNAL: &str = "-mj";

/// The VFS, and the system's VFS from which it has all other functions and fields.
#[repr(C)]
struct LayeredVfs {
    own: sqlite3_vfs,
    system: *mut sqlite3_vfs,
}

#[derive(Deserialize)]
struct NodeFile {
    engine: Option<EngineSection>,
}

#[derive(Deserialize)]
struct EngineSection {
    socket: Option<PathBuf>,
}

/// Registers the VFS, and keeps the library loaded.
///
/// # Safety
/// Only SQLite may call this.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn sqlite3_extension_init(
    connection: *mut sqlite3,
    error: *mut *mut c_char,
    api: *mut sqlite3_api_routines,
) -> c_int {
    // SAFETY: the arguments are the same.
    let code = unsafe { plimsoll_sqlite_register(connection, error, api) };
    if code == SQLITE_OK { SQLITE_OK_LOAD_PERMANENTLY } else { code }
}

/// Registers the VFS. This is the entry point for `sqlite3_auto_extension`.
///
/// # Safety
/// Only SQLite may call this.
#[unsafe(no_mangle)]
pub(crate) unsafe extern "C" fn plimsoll_sqlite_register(
    _: *mut sqlite3,
    error: *mut *mut c_char,
    api: *mut sqlite3_api_routines,
) -> c_int {
    static REGISTERING: Mutex<()> = Mutex::new(());
    let _registering = REGISTERING.lock().unwrap_or_else(PoisonError::into_inner);
    if api.is_null() || !host::adopt(api) {
        return SQLITE_ERROR;
    }
    // SAFETY: a registered VFS lives as long as the process.
    unsafe {
        if call!(libversion_number()) < 3_039_000 {
            *error = host::give_text("Plimsoll needs SQLite 3.39 or later; upgrade SQLite");
            return SQLITE_ERROR;
        }
        let system = call!(vfs_find(null()));
        if system.is_null() || !call!(vfs_find(NAME.as_ptr())).is_null() {
            return if system.is_null() { SQLITE_ERROR } else { SQLITE_OK };
        }
        let own = sqlite3_vfs {
            zName: NAME.as_ptr(),
            pNext: null_mut(),
            szOsFile: (*system).szOsFile.max(size_of::<OpenFile>() as c_int),
            xOpen: Some(open),
            xDelete: Some(delete),
            xAccess: Some(access),
            xSleep: Some(sleep),
            ..*system
        };
        // SQLite declares an automatic extension without its parameters.
        let guard = std::mem::transmute::<*const (), unsafe extern "C" fn()>(check_connection as *const ());
        match call!(auto_extension(Some(guard))) {
            SQLITE_OK => call!(vfs_register(Box::into_raw(Box::new(LayeredVfs { own, system })).cast(), 0)),
            code => code,
        }
    }
}

/// Runs for each new connection of the process, and refuses two mistakes that no VFS learns of. If SQLite takes a URI
/// for a path, it creates a plain file with that name. If the connection shares a cache, it reads without a lock.
unsafe extern "C" fn check_connection(
    connection: *mut sqlite3,
    error: *mut *mut c_char,
    _: *mut sqlite3_api_routines,
) -> c_int {
    // SAFETY: the connection has a main database, and SQLite frees the error.
    unsafe {
        let name = call!(db_filename(connection, c"main".as_ptr()));
        let path = CStr::from_ptr(name).to_string_lossy();
        let what = if path.contains("vfs=plimsoll") || path.contains("/file:") && path.ends_with(".toml") {
            "would be a plain file without replication; begin the name with file:, and turn URIs on, as with uri=true"
        } else if replicated_ending(name).is_some()
            && call!(file_control(connection, c"main".as_ptr(), CLAIM, null_mut())) == SQLITE_CANTOPEN
        {
            "would share the cache and the snapshot of another connection; open it with SQLITE_OPEN_PRIVATECACHE"
        } else {
            return SQLITE_OK;
        };
        *error = host::give_text(&format!("{path} {what}"));
    }
    SQLITE_CANTOPEN
}

/// Returns the cause of this thread's last failure, or an empty text. It is valid until the thread's next failure.
#[unsafe(no_mangle)]
pub(crate) extern "C" fn plimsoll_sqlite_last_error() -> *const c_char {
    LAST_ERROR.try_with(|last| last.borrow().as_ptr()).unwrap_or(c"".as_ptr())
}

/// Returns what follows `.toml` in the name of a replicated database, or of one of its other files.
///
/// # Safety
/// The name is a text, or null.
unsafe fn replicated_ending(name: *const c_char) -> Option<String> {
    // SAFETY: as above.
    let name = (!name.is_null()).then(|| unsafe { CStr::from_ptr(name) })?.to_string_lossy().to_ascii_lowercase();
    let (_, ending) = name.rsplit_once(".toml").filter(|(_, ending)| !ending.contains('/'))?;
    (["", JOURNAL, WAL].contains(&ending) || ending.starts_with(SUPER_JOURNAL)).then(|| ending.to_owned())
}

fn find_socket(config: &Path) -> Result<PathBuf, SqlFailure> {
    let refuse = |what: &str| SqlFailure::new(SQLITE_CANTOPEN, format!("{} {what}", config.display()));
    let bytes = std::fs::read(config)
        .map_err(|error| refuse(&format!("cannot be read: {error}; give a node's file that this user may read")))?;
    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
    let file: NodeFile = toml::from_str(&text).map_err(|error| {
        let line = 1 + text.bytes().take(error.span().unwrap_or_default().start).filter(|byte| *byte == b'\n').count();
        refuse(&format!("is invalid in line {line}: {}; it must be TOML in UTF-8", error.message()))
    })?;
    let socket = file.engine.and_then(|engine| engine.socket);
    let socket = socket.ok_or_else(|| refuse("lacks engine.socket; give the file of a node that has an engine"))?;
    if socket.starts_with("~") {
        return Err(refuse("has an engine.socket with ~, which differs from user to user; write the absolute path"));
    }
    Ok(socket_beside(&config.with_file_name("").join(socket)))
}

/// Returns `None` for a file of the system's VFS.
///
/// # Safety
/// The arguments are from `xOpen`.
unsafe fn open_own(name: *const c_char, flags: c_int) -> Result<Option<Box<dyn VfsFile>>, SqlFailure> {
    // SAFETY: as above.
    let ending = unsafe { replicated_ending(name) };
    if flags & SQLITE_OPEN_MAIN_DB == 0 || name.is_null() {
        return match ending {
            Some(_) if flags & SQLITE_OPEN_MAIN_JOURNAL != 0 => Ok(Some(Box::new(ScratchFile::default()))),
            Some(_) => Err(SqlFailure::new(ABORTED, SEVERAL_FILES)),
            None => Ok(None),
        };
    }
    // SAFETY: the parameters of the URI follow a database's name.
    let (path, vfs, lacks_locks) = unsafe {
        let [vfs, cache] = [c"vfs", c"cache"].map(|key| call!(uri_parameter(name, key.as_ptr())));
        let lacks_locks = !cache.is_null() && CStr::from_ptr(cache) == c"shared"
            || [c"nolock", c"immutable"].iter().any(|key| call!(uri_boolean(name, key.as_ptr(), 0)) != 0);
        (Path::new(OsStr::from_bytes(CStr::from_ptr(name).to_bytes())), !vfs.is_null(), lacks_locks)
    };
    let refuse = |what: &str| Err(SqlFailure::new(SQLITE_CANTOPEN, format!("{} {what}", path.display())));
    if ending.as_deref() != Some("") {
        // A file that inherits the VFS from a connection is plain. A program that names the VFS expects replication.
        let is_inherited = !vfs && ending.is_none() && OPEN_FILES.load(Ordering::Relaxed) > 0;
        return if is_inherited {
            Ok(None)
        } else {
            refuse("is no configuration; open the node's file, such as node.toml")
        };
    }
    if lacks_locks {
        return refuse("needs a lock for each transaction; remove nolock, immutable and cache=shared from the URI");
    }
    let file = ReplicatedFile::open(find_socket(path)?, flags & SQLITE_OPEN_READONLY != 0, HostConnection::new(name));
    Ok(Some(Box::new(file.map_err(|error| SqlFailure::new(SQLITE_CANTOPEN, error))?)))
}

/// Calls a function of the system's VFS.
macro_rules! pass {
    ($vfs:expr, $name:ident($($argument:expr),*)) => {{
        let system = (*$vfs.cast::<LayeredVfs>()).system;
        (*system).$name.map_or(SQLITE_ERROR, |function| function(system, $($argument),*))
    }};
}

unsafe extern "C" fn open(
    vfs: *mut sqlite3_vfs,
    name: *const c_char,
    handle: *mut sqlite3_file,
    flags: c_int,
    granted: *mut c_int,
) -> c_int {
    // SAFETY: the handle has room for a file of either VFS.
    unsafe {
        (*handle).pMethods = null();
        match open_own(name, flags) {
            Ok(Some(file)) => {
                handle.cast::<OpenFile>().write(OpenFile::new(file));
                if let Some(granted) = granted.as_mut() {
                    *granted = flags;
                }
                SQLITE_OK
            }
            Ok(None) => pass!(vfs, xOpen(name, handle, flags, granted)),
            Err(failure) => failure.report(),
        }
    }
}

unsafe extern "C" fn delete(vfs: *mut sqlite3_vfs, name: *const c_char, syncs: c_int) -> c_int {
    // SAFETY: the arguments are from SQLite.
    unsafe { if replicated_ending(name).is_some() { SQLITE_OK } else { pass!(vfs, xDelete(name, syncs)) } }
}

unsafe extern "C" fn access(vfs: *mut sqlite3_vfs, name: *const c_char, flags: c_int, result: *mut c_int) -> c_int {
    // SAFETY: the arguments are from SQLite.
    unsafe {
        *result = 0;
        if replicated_ending(name).is_some() { SQLITE_OK } else { pass!(vfs, xAccess(name, flags, result)) }
    }
}

unsafe extern "C" fn sleep(vfs: *mut sqlite3_vfs, microseconds: c_int) -> c_int {
    if busy::sleep_until_answer(Duration::from_micros(microseconds.max(0) as u64)) {
        return microseconds;
    }
    // SAFETY: the arguments are from SQLite.
    unsafe { pass!(vfs, xSleep(microseconds)) }
}
