//! The file that says where a lane's log has ended when its node last stopped cleanly.
//!
//! It holds the two numbers of a [`ClosingMark`], in decimal. It stays true while the log grows.
//! A missing or damaged file says nothing.

use std::fs;
use std::path::{Path, PathBuf};

use crate::log::ClosingMark;
use crate::logging::{Level, log};
use crate::os::durable_file;
use crate::types::LaneId;

fn file(data_dir: &Path, lane: LaneId) -> PathBuf {
    data_dir.join(format!("closed-{:04}", lane.0))
}

pub(crate) fn read_mark(data_dir: &Path, lane: LaneId) -> ClosingMark {
    let parse = |text: String| {
        let (incarnation, sequence) = text.strip_suffix('\n')?.split_once(' ')?;
        Some(ClosingMark { incarnation: incarnation.parse().ok()?, sequence: sequence.parse().ok()? })
    };
    fs::read_to_string(file(data_dir, lane)).ok().and_then(parse).unwrap_or_default()
}

pub(crate) fn write_mark(data_dir: &Path, lane: LaneId, ClosingMark { incarnation, sequence }: ClosingMark) {
    let file = file(data_dir, lane);
    if let Err(error) = durable_file::replace(&file, format!("{incarnation} {sequence}\n").as_bytes()) {
        let effect = "The log is closed, but the next start cannot notice the loss of its last blocks";
        log(Level::Warning, format_args!("cannot write {}: {error}. {effect}", file.display()));
    }
}
