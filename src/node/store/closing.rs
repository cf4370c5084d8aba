//! The file that says how far a lane's log has reached. A clean stop writes it, and a running node every second.
//!
//! It holds one line of four decimal numbers: the version of this format, the two numbers of a [`ClosingMark`], and
//! the CRC32C of the text before the last space. It stays true while the log grows. A missing or damaged file says
//! nothing, and neither does a file of another version.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use crate::log::ClosingMark;
use crate::logging::{Level, log};
use crate::os::durable_file;
use crate::types::{LaneId, crc32c};

const VERSION: u32 = 1;

pub(crate) fn file(data_dir: &Path, lane: LaneId) -> PathBuf {
    data_dir.join(format!("closed-{:04}", lane.0))
}

fn encode(ClosingMark { incarnation, sequence }: ClosingMark) -> String {
    let fields = format!("{VERSION} {incarnation} {sequence}");
    format!("{fields} {}\n", crc32c(fields.as_bytes()))
}

fn decode(bytes: &[u8]) -> Option<ClosingMark> {
    let text = str::from_utf8(bytes).ok()?;
    let mut fields = text.split(' ').skip(1);
    let mark = ClosingMark { incarnation: fields.next()?.parse().ok()?, sequence: fields.next()?.parse().ok()? };
    (encode(mark) == text).then_some(mark)
}

pub(crate) fn read_mark(data_dir: &Path, lane: LaneId) -> ClosingMark {
    fs::read(file(data_dir, lane)).ok().and_then(|bytes| decode(&bytes)).unwrap_or_default()
}

pub(crate) fn write_mark(data_dir: &Path, lane: LaneId, mark: ClosingMark) {
    let file = file(data_dir, lane);
    if let Err(error) = durable_file::replace(&file, encode(mark).as_bytes()) {
        let effect = "The log is closed, but the next start cannot notice the loss of its last blocks";
        log(Level::Warning, format_args!("cannot write {}: {error}. {effect}", file.display()));
    }
}

/// Writes the mark of a running log. It flushes nothing, because a flush would delay commits. A power cut may leave
/// an earlier mark, or a damaged file.
pub(super) fn overwrite_mark(file: &Path, mark: ClosingMark) -> io::Result<()> {
    let text = encode(mark);
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(false).open(file)?;
    file.write_all(text.as_bytes())?;
    if file.metadata()?.len() > text.len() as u64 {
        file.set_len(text.len() as u64)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARK: ClosingMark = ClosingMark { incarnation: 3, sequence: 1207 };

    #[test]
    fn file_of_version_1_is_read() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/closed-1");
        assert_eq!(read_mark(&directory, LaneId(0)), MARK);
    }

    #[test]
    fn running_mark_names_only_a_new_batch_before_the_last_durable_batch() {
        assert_eq!([0, 1207, 1208].map(|durable| MARK.advanced(durable)), [None; 3]);
        assert_eq!(MARK.advanced(1209), Some(ClosingMark { sequence: 1208, ..MARK }));
    }

    #[test]
    fn shorter_mark_replaces_a_longer_mark() {
        let directory = crate::support::temp_dir();
        for mark in [ClosingMark { sequence: u64::MAX, ..MARK }, MARK] {
            assert!(overwrite_mark(&file(directory.path(), LaneId(0)), mark).is_ok());
            assert_eq!(read_mark(directory.path(), LaneId(0)), mark);
        }
    }

    #[test]
    fn file_with_a_flipped_bit_says_nothing() {
        let whole = encode(MARK).into_bytes();
        assert_eq!(decode(&whole), Some(MARK));
        for bit in 0..8 * whole.len() {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode(&bytes), None, "bit {bit}");
        }
    }
}
