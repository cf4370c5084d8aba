//! The place of each lane's journal in the data directory, and the first journal of a directory.
//!
//! Releases up to 0.1.2 write the logs without their journals. They also rewrite the file `incarnation` at each start,
//! and drop the [`MARK`] with which later releases begin that file. So the journals count only while the mark is there.
//!
//! A directory gets empty journals before it gets the mark. A lane that finds no journal has therefore lost it.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use super::files::{damaged, read_text};
use crate::config::Config;
use crate::disk;
use crate::log::first_journal;
use crate::node::error::StartError;
use crate::types::LaneId;

pub(crate) const INCARNATION_FILE: &str = "incarnation";

/// The first character of the file `incarnation`. Earlier releases read it as the sign of the number.
pub(super) const MARK: char = '+';

pub(crate) fn files(data_dir: &Path, lane: LaneId) -> [PathBuf; 2] {
    ["a", "b"].map(|copy| data_dir.join(format!("journal-{:04}-{copy}", lane.0)))
}

/// Returns the number in the file `incarnation`, and whether it has the [`MARK`]. A missing file counts as 0.
pub(super) fn read_incarnation(data_dir: &Path) -> Result<(u32, bool), StartError> {
    let file = data_dir.join(INCARNATION_FILE);
    let Some(text) = read_text(&file)? else { return Ok((0, false)) };
    let number = text.trim().parse().map_err(|error| damaged(&file, format!("{error}: {text:?}")))?;
    Ok((number, text.starts_with(MARK)))
}

/// Gives each lane an empty journal, unless a release with journals has run last. Call it before the mark is written.
pub(super) fn prepare(config: &Config) -> Result<(), StartError> {
    let data_dir = &config.data_dir;
    let (number, is_marked) = read_incarnation(data_dir)?;
    // Only a lane creates the second copy, so this directory has lost its file `incarnation`.
    let has_lost_mark = number == 0 && files(data_dir, LaneId(0))[1].exists();
    remove_stale(data_dir, config.lanes)?;
    if is_marked || has_lost_mark {
        return Ok(());
    }
    match write_first(config) {
        // A node starts without a journal if its filesystem is full.
        Err(error) if matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) => Ok(()),
        written => written.map_err(|error| StartError::data_dir(data_dir, "cannot create its journals", error)),
    }
}

fn write_first(config: &Config) -> io::Result<()> {
    for lane in (0..config.lanes).map(LaneId) {
        let mut file = File::create(&files(&config.data_dir, lane)[0])?;
        file.write_all(&first_journal(config.cluster_id(), config.node_id(), lane))?;
        file.sync_data()?;
    }
    File::open(&config.data_dir)?.sync_all()
}

/// Removes the journals of all lanes if a release without journals has run last. Call it before the mark is written.
pub(super) fn remove_stale(data_dir: &Path, lanes: u16) -> Result<(), StartError> {
    let (_, is_marked) = read_incarnation(data_dir)?;
    if is_marked {
        return Ok(());
    }
    let journals = (0..lanes).map(|lane| files(data_dir, LaneId(lane)));
    for copies in journals.filter(|copies| copies.iter().any(|copy| copy.try_exists().unwrap_or(true))) {
        disk::remove_journal(&copies)
            .map_err(|error| StartError::data_dir(&copies[0], "cannot remove an outdated journal", error))?;
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::fs;

    use super::super::identity::increment_incarnation;
    use super::*;
    use crate::support::temp_dir;

    #[test]
    fn journals_do_not_outlast_a_start_of_an_earlier_release() {
        let directory = temp_dir();
        let path = directory.path();
        let copies = files(path, LaneId(1));
        increment_incarnation(path, 1).unwrap();
        for copy in &copies {
            fs::write(copy, "facts").unwrap();
        }
        increment_incarnation(path, 64).unwrap();
        remove_stale(path, 2).unwrap();
        assert!(copies.iter().all(|copy| copy.exists()));

        // An earlier release overwrites the file in place, and reads it in this way.
        let mut text = fs::read_to_string(path.join("incarnation")).unwrap();
        let earlier = format!("{:010}\n", text.trim().parse::<u32>().unwrap() + 1);
        text.replace_range(..earlier.len(), &earlier);
        fs::write(path.join("incarnation"), text).unwrap();
        remove_stale(path, 2).unwrap();
        assert!(copies.iter().all(|copy| !copy.exists()));
        assert_eq!(increment_incarnation(path, 1).unwrap(), 67);
    }
}
