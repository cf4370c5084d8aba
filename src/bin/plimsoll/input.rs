//! Splits the input of `plimsoll append` into records, without blocking on a slow writer.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use encoding_rs::{DecoderResult, Encoding};
use plimsoll::limits::RECORD_BYTES_MAX;
use plimsoll::local::program::CommandError;

const UTF8_MARK: &[u8] = "\u{feff}".as_bytes();

/// Maximum length of one read.
const READ_BYTES: usize = 1 << 20;

/// The rule by which an input is cut into records. An empty line is no record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Splitting {
    /// Lines with any line end, without byte order marks. UTF-16 becomes UTF-8.
    Text,
    /// The bytes between line feeds.
    Lines,
    /// This many bytes.
    Length(usize),
}

/// Result of [`RecordInput::next`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InputStatus {
    Record,
    /// A part of a record, or nothing. [`RecordInput::fill`] reads more, and blocks until the input is readable.
    Incomplete,
    End,
}

enum InputEncoding {
    /// The input's first bytes, which may begin a byte order mark.
    Unknown(Vec<u8>),
    Bytes,
    Utf16(encoding_rs::Decoder),
}

/// Records from a file, a pipe or a terminal.
pub(crate) struct RecordInput {
    path: PathBuf,
    file: File,
    len_bytes: Option<u64>,
    /// The rule for the next record. It may change between [`Splitting::Text`] and [`Splitting::Lines`].
    pub(crate) splitting: Splitting,
    encoding: InputEncoding,
    chunk: Vec<u8>,
    /// The decoded bytes of the last read, and how many of them are in records.
    decoded: Vec<u8>,
    taken_bytes: usize,
    ended: bool,
    /// Whether the input has ended before the last record had its line end or its full length.
    is_cut: bool,
}

impl Splitting {
    /// Returns the rule by which a run with this rule has made `record`. Releases up to 0.1.3 split text as
    /// [`Splitting::Lines`].
    pub(crate) fn of_earlier(self, record: &[u8]) -> Splitting {
        let is_uncleaned = record.starts_with(UTF8_MARK) || record.contains(&b'\r');
        if self == Splitting::Text && is_uncleaned { Splitting::Lines } else { self }
    }

    /// Moves the bytes of a record from `rest` to `record`. Returns their number, and whether the record is whole.
    fn take(self, rest: &[u8], record: &mut Vec<u8>) -> (usize, bool) {
        if let Splitting::Length(record_bytes) = self {
            let taken = rest.len().min(record_bytes - record.len());
            record.extend_from_slice(&rest[..taken]);
            return (taken, record.len() == record_bytes);
        }
        // CR LF ends a line and an empty line.
        let end = rest.iter().position(|byte| *byte == b'\n' || *byte == b'\r' && self == Splitting::Text);
        record.extend_from_slice(&rest[..end.unwrap_or(rest.len())]);
        if self == Splitting::Text {
            // Files that were joined have a mark each.
            let marks = record.chunks(UTF8_MARK.len()).take_while(|bytes| *bytes == UTF8_MARK).count();
            record.drain(..marks * UTF8_MARK.len());
        }
        end.map_or((rest.len(), false), |end| (end + 1, true))
    }
}

impl InputEncoding {
    /// Appends the next bytes of the input to `decoded`. Returns false if they are malformed UTF-16.
    fn decode(&mut self, bytes: &[u8], is_last: bool, decoded: &mut Vec<u8>) -> bool {
        match self {
            InputEncoding::Unknown(first) => {
                first.extend_from_slice(bytes);
                if matches!(first[..], [0xfe | 0xff]) && !is_last {
                    return true;
                }
                let first = core::mem::take(first);
                *self = match Encoding::for_bom(&first) {
                    Some((utf16, 2)) => InputEncoding::Utf16(utf16.new_decoder_without_bom_handling()),
                    _ => InputEncoding::Bytes,
                };
                self.decode(&first, is_last, decoded)
            }
            InputEncoding::Bytes => {
                decoded.extend_from_slice(bytes);
                true
            }
            InputEncoding::Utf16(decoder) => {
                let room = decoder.max_utf8_buffer_length_without_replacement(bytes.len()).expect("a read is short");
                let mut text = String::with_capacity(room);
                let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, is_last);
                decoded.extend_from_slice(text.as_bytes());
                result == DecoderResult::InputEmpty
            }
        }
    }
}

impl RecordInput {
    /// Opens a file; "-" is standard input.
    pub(crate) fn open(path: &Path, splitting: Splitting) -> Result<RecordInput, CommandError> {
        let (file, len_bytes) = if path.as_os_str() == "-" {
            let own = io::stdin().as_fd().try_clone_to_owned().map_err(CommandError::context("standard input"))?;
            (File::from(own), None)
        } else {
            let file = File::open(path).map_err(CommandError::context(path.display()))?;
            let len_bytes = file.metadata().map_err(CommandError::context(path.display()))?.len();
            (file, Some(len_bytes))
        };
        Ok(RecordInput {
            path: path.to_owned(),
            file,
            len_bytes,
            splitting,
            encoding: if splitting == Splitting::Text {
                InputEncoding::Unknown(Vec::new())
            } else {
                InputEncoding::Bytes
            },
            chunk: vec![0; READ_BYTES],
            decoded: Vec::new(),
            taken_bytes: 0,
            ended: false,
            is_cut: false,
        })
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
            let (taken_bytes, is_whole) = self.splitting.take(&self.decoded[self.taken_bytes..], record);
            self.taken_bytes += taken_bytes;
            self.is_cut = !is_whole && self.ended && !record.is_empty();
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

    /// Whether a pipe has ended before the last record had its line end or its full length. Its producer may have died.
    pub(crate) fn is_record_unfinished(&self) -> bool {
        let kind = || self.file.metadata().map(|metadata| metadata.file_type());
        self.is_cut && kind().map_or(true, |kind| kind.is_fifo() || kind.is_socket())
    }

    /// Reads more of the input. Call it only after [`InputStatus::Incomplete`].
    pub(crate) fn fill(&mut self) -> Result<(), CommandError> {
        let read_bytes = match self.file.read(&mut self.chunk) {
            Ok(read_bytes) => read_bytes,
            Err(error) if matches!(error.kind(), io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock) => {
                return Ok(());
            }
            Err(error) => return Err(CommandError(format!("reading {}: {error}", self.path.display()))),
        };
        self.ended = read_bytes == 0;
        self.decoded.clear();
        self.taken_bytes = 0;
        if self.encoding.decode(&self.chunk[..read_bytes], self.ended, &mut self.decoded) {
            return Ok(());
        }
        Err(CommandError(format!(
            "reading {}: it begins as UTF-16, but has an incomplete or invalid character; save it with the encoding \
             UTF-8, or give --lines to append its bytes",
            self.path.display()
        )))
    }
}

impl AsFd for RecordInput {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::fd::OwnedFd;

    use super::*;

    /// Returns the records of a pipe that delivers one byte at a time.
    fn records(bytes: &[u8], splitting: Splitting) -> Result<Vec<Vec<u8>>, CommandError> {
        let (reader, mut writer) = io::pipe().expect("a pipe");
        writer.write_all(bytes).expect("the pipe has room");
        drop(writer);
        let opened = RecordInput::open(Path::new("/dev/null"), splitting)?;
        let mut input = RecordInput { file: OwnedFd::from(reader).into(), chunk: vec![0], ..opened };
        let mut records = Vec::new();
        let mut record = Vec::new();
        loop {
            match input.next(&mut record) {
                InputStatus::Record => records.push(core::mem::take(&mut record)),
                InputStatus::Incomplete => input.fill()?,
                InputStatus::End => return Ok(records),
            }
        }
    }

    #[test]
    fn saved_forms_of_a_text_give_the_clean_records() {
        let marked = "\u{feff}one\r\n\r\nZürich 🚢\r\n";
        for saved in [
            marked.into(),
            "one\rZürich 🚢".into(),
            "\u{feff}one\n\u{feff}Zürich 🚢\r\n\u{feff}".into(),
            marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            marked.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<u8>>(),
        ] {
            assert_eq!(
                records(&saved, Splitting::Text).ok(),
                Some(vec!["one".into(), "Zürich 🚢".into()]),
                "{saved:?}"
            );
        }
        assert!(records(b"\xff\xfea\0b", Splitting::Text).is_err());
    }

    #[test]
    fn other_bytes_are_kept() {
        assert_eq!(records(b"\xffZ\xfc\n", Splitting::Text).ok(), Some(vec![b"\xffZ\xfc".into()]));
        assert_eq!(records(b"\xff\xfea\r\n\r", Splitting::Lines).ok(), Some(vec![b"\xff\xfea\r".into(), b"\r".into()]));
    }
}
