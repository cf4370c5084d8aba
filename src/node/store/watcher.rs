//! Watches the storage of a running lane, on a thread of its own. Writes succeed even after a file's deletion or a
//! device's erasure, so the lane itself notices neither.
//!
//! The watcher also keeps the log's [mark](super::closing) up to date, so that a start notices a loss after a crash.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use crossbeam_utils::CachePadded;

use super::closing;
use crate::disk::SegmentReader;
use crate::io::{DiskError, SegmentId};
use crate::log::ClosingMark;
use crate::logging::{Level, log};
use crate::types::LaneId;

const ROUND_PAUSE: Duration = Duration::from_secs(1);

/// Maximum number of segments that a round checks. The next round continues after them.
const SEGMENTS_PER_ROUND: usize = 64;

/// The state that a lane shares with its scrubber and its watcher.
#[derive(Debug, Default)]
pub(super) struct ScrubSignals {
    /// Whether either thread has news for the lane.
    pub(super) has_found: AtomicBool,
    /// The sequence up to which the log is durable.
    pub(super) durable: AtomicU64,
    /// The log's first segment, and the segment after its last.
    pub(super) segments: [AtomicU64; 2],
    /// Whether a segment or the device would no longer open, or a copy has replaced an open segment.
    pub(super) has_lost_files: AtomicBool,
    /// Whether any lane of the node has lost the content of such files, and not only the access to them.
    pub(super) has_lost_log: AtomicBool,
}

pub(super) struct StorageWatcher {
    pub(super) reader: SegmentReader,
    pub(super) lane: LaneId,
    pub(super) mark_file: PathBuf,
    /// The log's incarnation, and its last batch when it opened.
    pub(super) opened: ClosingMark,
    pub(super) shared: Arc<CachePadded<ScrubSignals>>,
    /// Number of the node's lanes that have lost their log. A start needs all logs, and so does an engine's replay.
    pub(super) lost_logs: Arc<AtomicU64>,
}

/// A part of the storage without which the log does not open.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoragePart {
    Device,
    File(SegmentId),
    /// The path or the permissions of a segment whose file still exists.
    Access(SegmentId),
    /// An open file or directory that a copy has replaced.
    Original,
}

impl StoragePart {
    /// Returns whether the log's content is lost with this part.
    fn holds_content(self) -> bool {
        !matches!(self, StoragePart::Access(_))
    }
}

impl StorageWatcher {
    /// Runs until the sender of `stopped` is dropped.
    pub(super) fn run(self, stopped: &Receiver<()>) {
        let mut marked = self.opened;
        let mut next_segment = 0;
        let mut suspect = None;
        let mut reported = None;
        while stopped.recv_timeout(ROUND_PAUSE) == Err(RecvTimeoutError::Timeout) {
            // The next round repeats a failed write. The earlier mark stays true meanwhile.
            if let Some(mark) = marked.advanced(self.shared.durable.load(Ordering::Acquire))
                && closing::overwrite_mark(&self.mark_file, mark).is_ok()
            {
                marked = mark;
            }
            let failure = self.check(&mut next_segment).err();
            // A part must fail twice, because the lane tells of a segment that it overwrites only after its turn.
            let earlier = std::mem::replace(&mut suspect, failure.as_ref().map(|(part, _)| *part));
            if suspect == earlier && suspect != reported {
                self.lost_logs.fetch_add(suspect.is_some_and(StoragePart::holds_content).into(), Ordering::Relaxed);
                self.lost_logs.fetch_sub(reported.is_some_and(StoragePart::holds_content).into(), Ordering::Relaxed);
                reported = suspect;
                self.report(failure);
            }
            let has_lost_log = self.lost_logs.load(Ordering::Relaxed) > 0;
            if self.shared.has_lost_log.swap(has_lost_log, Ordering::Relaxed) != has_lost_log {
                self.shared.has_found.store(true, Ordering::Release);
            }
        }
    }

    fn segments(&self) -> Range<u64> {
        let [first, end] = &self.shared.segments;
        first.load(Ordering::Relaxed)..end.load(Ordering::Relaxed)
    }

    /// Checks the device, and some segments from `next_segment` on. Leaves `next_segment` at a segment that fails.
    fn check(&self, next_segment: &mut u64) -> Result<(), (StoragePart, DiskError)> {
        self.reader.check_device().map_err(|error| (StoragePart::Device, error))?;
        let segments = self.segments();
        self.reader.check_originals(SegmentId(segments.start)).map_err(|error| (StoragePart::Original, error))?;
        if !segments.contains(next_segment) {
            *next_segment = segments.start;
        }
        for segment in (*next_segment..segments.end).take(SEGMENTS_PER_ROUND).map(SegmentId) {
            self.reader.check_file(segment).map_err(|error| (self.failed_part(segment), error))?;
            *next_segment += 1;
        }
        Ok(())
    }

    /// Returns the part that is to blame for a segment that does not open. A renamed directory must hide no lost file.
    fn failed_part(&self, segment: SegmentId) -> StoragePart {
        let mut segments = [segment].into_iter().chain(self.segments().map(SegmentId));
        segments.find(|it| self.reader.has_lost(*it)).map_or(StoragePart::Access(segment), StoragePart::File)
    }

    fn report(&self, loss: Option<(StoragePart, DiskError)>) {
        self.shared.has_lost_files.store(loss.is_some(), Ordering::Relaxed);
        if let Some((part, error)) = loss {
            let effect = match part {
                StoragePart::Device => "The node will not start again with this device",
                StoragePart::File(_) | StoragePart::Access(_) => "The node will not start again without this file",
                StoragePart::Original => "The next start will lack the records since that copy was made",
            };
            let advice = if part.holds_content() {
                "Stop no node before you have paused the writers and made a backup. Then treat this disk as lost, and replace it"
            } else {
                "Give the file and its directories their former names and permissions, and check the disk"
            };
            log(Level::Error, format_args!("lane {}: {error}. {effect}. {advice}", self.lane));
        }
        self.shared.has_found.store(true, Ordering::Release);
    }
}
