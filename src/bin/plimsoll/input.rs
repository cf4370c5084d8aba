//! Splits the input of `plimsoll append` into records, without blocking on a slow writer.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use plimsoll::limits::RECORD_BYTES_MAX;

use plimsoll::local::program::CommandError;

/// Result of [`RecordInput::next`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputStatus {
    Record,
    /// A part of a record, or nothing. [`RecordInput::fill`] reads more, and blocks until the input is readable.
    Incomplete,
    End,
}

/// Records from a file, a pipe or a terminal.
#[derive(Debug)]
pub(crate) struct RecordInput {
    path: PathBuf,
    reader: BufReader<File>,
    len_bytes: Option<u64>,
    /// Bytes of each record. `None` makes each line a record.
    record_bytes: Option<usize>,
    ended: bool,
}

impl RecordInput {
    /// Opens a file; "-" is standard input.
    pub(crate) fn open(path: &Path, record_bytes: Option<u64>) -> Result<RecordInput, CommandError> {
        let (file, len_bytes) = if path.as_os_str() == "-" {
            let own = io::stdin().as_fd().try_clone_to_owned().map_err(CommandError::context("standard input"))?;
            (File::from(own), None)
        } else {
            let file = File::open(path).map_err(CommandError::context(path.display()))?;
            let len_bytes = file.metadata().map_err(CommandError::context(path.display()))?.len();
            (file, Some(len_bytes))
        };
        let record_bytes = record_bytes.map(|bytes| bytes as usize);
        let reader = BufReader::with_capacity(1 << 20, file);
        Ok(RecordInput { path: path.to_owned(), reader, len_bytes, record_bytes, ended: false })
    }

    /// The length of the file; `None` for standard input.
    pub(crate) fn len_bytes(&self) -> Option<u64> {
        self.len_bytes
    }

    /// Appends buffered input to `record`, which the caller clears after each [`InputStatus::Record`]. Never blocks.
    ///
    /// Returns a line that exceeds [`RECORD_BYTES_MAX`] early, not at its end.
    pub(crate) fn next(&mut self, record: &mut Vec<u8>) -> InputStatus {
        loop {
            let mut rest = self.reader.buffer();
            let before = rest.len();
            let is_whole = match self.record_bytes {
                Some(record_bytes) => {
                    let taken = rest.len().min(record_bytes - record.len());
                    record.extend_from_slice(&rest[..taken]);
                    rest = &rest[taken..];
                    record.len() == record_bytes
                }
                None => {
                    // Reading from memory cannot fail.
                    let _ = rest.read_until(b'\n', record);
                    record.pop_if(|byte| *byte == b'\n').is_some()
                }
            };
            let taken = before - rest.len();
            self.reader.consume(taken);
            match (is_whole, record.is_empty()) {
                (true, false) => return InputStatus::Record,
                // An empty line is no record.
                (true, true) => {}
                (false, false) if self.ended || record.len() > RECORD_BYTES_MAX => {
                    return InputStatus::Record;
                }
                (false, _) => return if self.ended { InputStatus::End } else { InputStatus::Incomplete },
            }
        }
    }

    /// Whether the last record is a line inside which a pipe has ended. Its producer may have died.
    pub(crate) fn is_line_unfinished(&self) -> bool {
        self.record_bytes.is_none() && self.is_record_unfinished()
    }

    /// Whether a pipe has ended before the last record had its line feed or its full length.
    pub(crate) fn is_record_unfinished(&self) -> bool {
        let kind = || self.reader.get_ref().metadata().map(|metadata| metadata.file_type());
        self.ended && kind().map_or(true, |kind| kind.is_fifo() || kind.is_socket())
    }

    pub(crate) fn fill(&mut self) -> Result<(), CommandError> {
        match self.reader.fill_buf() {
            Ok(bytes) => self.ended = bytes.is_empty(),
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => {}
            Err(error) => return Err(CommandError(format!("reading {}: {error}", self.path.display()))),
        }
        Ok(())
    }
}

impl AsFd for RecordInput {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.reader.get_ref().as_fd()
    }
}
