//! A private file that vanishes with its process. SQLite needs its journal only for rollbacks here, because a crash
//! leaves nothing to undo.

use std::ffi::c_int;
use std::io::{self, ErrorKind, Read as _, Seek as _, SeekFrom, Write as _};

use libsqlite3_sys::{SQLITE_FULL, SQLITE_IOERR_READ, SQLITE_IOERR_TRUNCATE, SQLITE_IOERR_WRITE};
use tempfile::SpooledTempFile;

use crate::host::SqlFailure;
use crate::methods::VfsFile;

/// A longer file moves to the disk.
const MEMORY_BYTES_MAX: usize = 4 << 20;

pub(crate) struct ScratchFile {
    file: SpooledTempFile,
    len_bytes: u64,
}

/// Uses the directory of SQLite's own temporary files.
impl Default for ScratchFile {
    fn default() -> ScratchFile {
        let named = ["SQLITE_TMPDIR", "TMPDIR"].into_iter().find_map(std::env::var_os);
        let file = SpooledTempFile::new_in(MEMORY_BYTES_MAX, named.unwrap_or_else(|| "/var/tmp".into()));
        ScratchFile { file, len_bytes: 0 }
    }
}

/// Returns a function that gives the error of a scratch file its code.
pub(crate) fn scratch_failure(code: c_int) -> impl Fn(io::Error) -> SqlFailure {
    move |error| {
        let code = if error.kind() == ErrorKind::StorageFull { SQLITE_FULL } else { code };
        SqlFailure::new(
            code,
            format!("a temporary file has failed: {error}; set SQLITE_TMPDIR to a directory with room"),
        )
    }
}

impl ScratchFile {
    /// Returns the number of bytes that lie before the file's end.
    pub(crate) fn read_at(&mut self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let len_bytes = self.len_bytes.saturating_sub(offset).min(bytes.len() as u64) as usize;
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.read_exact(&mut bytes[..len_bytes]).map(|()| len_bytes)
    }

    pub(crate) fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.seek(SeekFrom::Start(offset))?;
        self.file.write_all(bytes)?;
        self.len_bytes = self.len_bytes.max(offset + bytes.len() as u64);
        Ok(())
    }
}

impl VfsFile for ScratchFile {
    fn read(&mut self, bytes: &mut [u8], offset: u64) -> Result<usize, SqlFailure> {
        self.read_at(bytes, offset).map_err(scratch_failure(SQLITE_IOERR_READ))
    }

    fn write(&mut self, bytes: &[u8], offset: u64) -> Result<(), SqlFailure> {
        self.write_at(bytes, offset).map_err(scratch_failure(SQLITE_IOERR_WRITE))
    }

    fn truncate(&mut self, len_bytes: u64) -> Result<(), SqlFailure> {
        self.file.set_len(len_bytes).map_err(scratch_failure(SQLITE_IOERR_TRUNCATE))?;
        self.len_bytes = len_bytes;
        Ok(())
    }

    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }
}
