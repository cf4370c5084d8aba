//! Looks for decay in the node's newest checkpoint, which may be the only copy here of the entries that it covers. It
//! reads the checkpoint after the start and once a day, at the rate of the log's scrubber. It reads it at once and at
//! full speed when an engine has found damage, or when the length or the time of a file changes.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use crate::checkpoint::{ChangeWatch, Checkpoint, CheckpointStore, is_deleted};
use crate::logging::{Level, log};
use crate::node::store::scrubber::{BYTES_PER_SECOND, SEARCH_INTERVAL};

/// Interval at which the scrubber looks for an engine's report, and for changed files.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The least ratio of the pause after a look at the files to the time of that look. It matters with thousands of files.
const PAUSE_PER_LOOK: u32 = 50;

/// The longest pause between two looks at the files.
const LOOK_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// A damaged checkpoint, and the description of its damage.
pub(super) type DamageReport = (PathBuf, io::Error);

/// The reasons to read the newest checkpoint at once.
struct DamageSigns {
    watch: ChangeWatch,
    next_look: Instant,
}

impl DamageSigns {
    /// Returns whether an engine has reported damage, or a file has changed.
    fn take(&mut self, store: &CheckpointStore) -> bool {
        let begun = Instant::now();
        let mut has_changed = false;
        if begun >= self.next_look {
            has_changed = self.watch.has_changed(store);
            self.next_look = begun + (begun.elapsed() * PAUSE_PER_LOOK).clamp(REPORT_INTERVAL, LOOK_INTERVAL_MAX);
        }
        store.take_damage_report() || has_changed
    }
}

/// Sends damage to `found` until `stopped` is closed.
pub(super) fn run(store: &CheckpointStore, found: &Sender<DamageReport>, stopped: &Receiver<()>) {
    let mut signs = DamageSigns { watch: ChangeWatch::default(), next_look: Instant::now() };
    let mut is_urgent = false;
    loop {
        let is_slow = !std::mem::take(&mut is_urgent);
        if let Some(path) = newest(store) {
            // A newer checkpoint ends the search, so that the node can delete this checkpoint. A sign of damage ends a
            // slow search, which may have passed that file.
            let mut pace = |len_bytes: usize| {
                is_urgent = is_slow && signs.take(store);
                let time = Duration::from_secs_f64(if is_slow { len_bytes as f64 / BYTES_PER_SECOND } else { 0.0 });
                !is_urgent && pause(stopped, time) && newest(store).as_ref() == Some(&path)
            };
            match Checkpoint::open_verified(&path, &mut pace) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted || is_deleted(&path) => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => drop(found.send((path, error))),
                Err(error) => log(Level::Warning, format_args!("checkpoints: cannot look for decay: {error}")),
            }
        }
        let due = Instant::now() + SEARCH_INTERVAL;
        while !is_urgent && Instant::now() < due {
            if !pause(stopped, REPORT_INTERVAL) {
                return;
            }
            is_urgent = signs.take(store);
        }
    }
}

fn newest(store: &CheckpointStore) -> Option<PathBuf> {
    store.finished().ok()?.pop()
}

/// Returns false if the node stops.
fn pause(stopped: &Receiver<()>, time: Duration) -> bool {
    stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
}
