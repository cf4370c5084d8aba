//! Looks for decay in the node's newest checkpoint, which may be the only copy here of the entries that it covers. It
//! reads the checkpoint after the start and once a day, at the rate of the log's scrubber. It reads it at once and at
//! full speed when an engine has found damage.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use crate::checkpoint::{Checkpoint, CheckpointStore, is_deleted};
use crate::logging::{Level, log};
use crate::node::store::scrubber::{BYTES_PER_SECOND, SEARCH_INTERVAL};

/// Interval at which the scrubber looks for an engine's report.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// A damaged checkpoint, and the description of its damage.
pub(super) type DamageReport = (PathBuf, io::Error);

/// Sends damage to `found` until `stopped` is closed.
pub(super) fn run(store: &CheckpointStore, found: &Sender<DamageReport>, stopped: &Receiver<()>) {
    let mut is_urgent = false;
    loop {
        if let Some(path) = newest(store) {
            // A newer checkpoint ends the search, so that the node can delete this checkpoint.
            let mut pace = |len_bytes: usize| {
                is_urgent = is_urgent || store.take_damage_report();
                let time = Duration::from_secs_f64(if is_urgent { 0.0 } else { len_bytes as f64 / BYTES_PER_SECOND });
                pause(stopped, time) && newest(store).as_ref() == Some(&path)
            };
            match Checkpoint::open_verified(&path, &mut pace) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted || is_deleted(&path) => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => drop(found.send((path, error))),
                Err(error) => log(Level::Warning, format_args!("checkpoints: cannot look for decay: {error}")),
            }
        }
        let due = Instant::now() + SEARCH_INTERVAL;
        is_urgent = false;
        while !is_urgent && Instant::now() < due {
            if !pause(stopped, REPORT_INTERVAL) {
                return;
            }
            is_urgent = store.take_damage_report();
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
