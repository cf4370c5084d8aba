//! The file that counts the starts at which a lane's log has left a shard in doubt without a journal. The count decides
//! which terms such a shard skips, so it must lie outside the log.
//!
//! The file holds one line of three decimal numbers: the version of this format, the count, and the CRC32C of the text
//! before the last space. The line has a fixed length, and every start creates the file. A later start in doubt
//! therefore needs no room on the filesystem.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use super::files::{damaged, if_exists};
use crate::log::DoubtfulStarts;
use crate::node::error::StartError;
use crate::os::durable_file;
use crate::types::{LaneId, Term, crc32c};

const VERSION: u32 = 1;

pub(crate) fn file(data_dir: &Path, lane: LaneId) -> PathBuf {
    data_dir.join(format!("doubts-{:04}", lane.0))
}

fn encode(DoubtfulStarts(count): DoubtfulStarts) -> String {
    let fields = format!("{VERSION} {count:020}");
    format!("{fields} {:010}\n", crc32c(fields.as_bytes()))
}

fn decode(bytes: &[u8]) -> Option<DoubtfulStarts> {
    let text = str::from_utf8(bytes).ok()?;
    let count = DoubtfulStarts(text.split(' ').nth(1)?.parse().ok()?);
    (encode(count) == text).then_some(count)
}

/// Counts this start durably if it is in doubt, and returns the count. `doubtful_term` is the highest term of a shard
/// in doubt.
pub(crate) fn count_start(
    data_dir: &Path,
    lane: LaneId,
    doubtful_term: Option<Term>,
) -> Result<DoubtfulStarts, StartError> {
    let file = file(data_dir, lane);
    let failed = |error: io::Error| StartError::data_dir(&file, "cannot count a start with a hole in the log", error);
    let found = if_exists(fs::read(&file));
    let Some(term) = doubtful_term else {
        // The log has lost no term, so a damaged count may begin again. A start in doubt reports a failure to write.
        let count = found.ok().flatten().and_then(|bytes| decode(&bytes));
        if count.is_none() {
            let _ = durable_file::replace(&file, encode(DoubtfulStarts::default()).as_bytes());
        }
        return Ok(count.unwrap_or_default());
    };
    let Some(bytes) = found.map_err(failed)? else {
        let count = DoubtfulStarts::default().next(term);
        return durable_file::replace(&file, encode(count).as_bytes()).map(|()| count).map_err(failed);
    };
    let count =
        decode(&bytes).ok_or_else(|| damaged(&file, "its checksum is wrong, and the log has a hole"))?.next(term);
    let mut opened = OpenOptions::new().write(true).open(&file).map_err(failed)?;
    opened.write_all(encode(count).as_bytes()).and_then(|()| opened.sync_all()).map_err(failed)?;
    Ok(count)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::support::temp_dir;

    const LANE: LaneId = LaneId(0);

    #[test]
    fn file_of_version_1_is_read() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/formats/doubts-1");
        assert_eq!(decode(&fs::read(file(&directory, LANE)).unwrap()), Some(DoubtfulStarts(7)));
    }

    #[test]
    fn only_starts_in_doubt_are_counted() {
        let directory = temp_dir();
        let start = |term: Option<u64>| count_start(directory.path(), LANE, term.map(Term)).unwrap().0;
        assert_eq!([Some(5), None, Some(5), Some(0), None].map(start), [1, 1, 2, 3, 3]);
    }

    #[test]
    fn damaged_file_stops_only_a_start_in_doubt() {
        let directory = temp_dir();
        fs::write(file(directory.path(), LANE), encode(DoubtfulStarts(7)).replacen('7', "3", 1)).unwrap();
        let error = count_start(directory.path(), LANE, Some(Term(1))).unwrap_err().to_string();
        assert!(error.contains("doubts-0000") && error.contains("members replace"), "{error}");
        count_start(directory.path(), LANE, None).unwrap();
        assert_eq!(count_start(directory.path(), LANE, Some(Term(1))).unwrap(), DoubtfulStarts(1));
    }
}
