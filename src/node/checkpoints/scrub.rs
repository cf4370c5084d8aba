//! Looks for decay in the node's newest checkpoint, which may be the only copy here of the entries that it covers. It
//! reads the checkpoint after the start and once a day, at the rate of the log's scrubber.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::Duration;

use crate::checkpoint::{Checkpoint, CheckpointStore};
use crate::logging::{Level, log};
use crate::node::store::scrubber::{BYTES_PER_SECOND, SEARCH_INTERVAL};

/// A damaged checkpoint, and the description of its damage.
pub(super) type DamageReport = (PathBuf, io::Error);

/// Sends damage to `found` until `stopped` is closed.
pub(super) fn run(store: &CheckpointStore, found: &Sender<DamageReport>, stopped: &Receiver<()>) {
    loop {
        if let Some(path) = newest(store) {
            // A newer checkpoint ends the search, so that the node can delete this checkpoint.
            let mut pace = |len_bytes: usize| {
                let time = Duration::from_secs_f64(len_bytes as f64 / BYTES_PER_SECOND);
                pause(stopped, time) && newest(store).as_ref() == Some(&path)
            };
            match Checkpoint::open_verified(&path, &mut pace) {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted || !path.exists() => {}
                Err(error) if error.kind() == io::ErrorKind::InvalidData => drop(found.send((path, error))),
                Err(error) => log(Level::Warning, format_args!("checkpoints: cannot look for decay: {error}")),
            }
        }
        if !pause(stopped, SEARCH_INTERVAL) {
            return;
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
