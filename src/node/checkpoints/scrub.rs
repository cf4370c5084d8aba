//! Looks for decay in the node's newest checkpoint, which may be the only copy here of the entries that it covers. It
//! reads the files after the start and then once a day, at the pace of bulk work. It reads them at once and at full
//! speed when an engine has found damage, when the length or the time of a file changes, or when a damaged checkpoint
//! gets a successor, which may share the damaged file.

use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use crate::checkpoint::{ChangeWatch, CheckpointStore, DamageReport, DecaySearch};
use crate::client::overview::gate::BulkGate;
use crate::logging::{Level, log};
use crate::node::store::scrubber::SEARCH_INTERVAL;

/// Interval at which the scrubber looks for an engine's report, and for changed files.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The least ratio of the pause after a look at the files to the time of that look. It matters with thousands of files.
const PAUSE_PER_LOOK: u32 = 50;

/// The longest pause between two looks at the files.
const LOOK_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// The reasons to read the newest checkpoint at once.
struct DamageSigns {
    watch: ChangeWatch,
    next_look: Instant,
    /// The last damaged checkpoint, while it is the newest.
    damaged: Option<PathBuf>,
}

impl DamageSigns {
    /// Returns whether an engine has reported damage, a file has changed, or a damaged checkpoint was replaced.
    fn take(&mut self, store: &CheckpointStore) -> bool {
        let begun = Instant::now();
        let mut has_changed = self.damaged.take_if(|damaged| store.newest_path().as_ref() != Some(damaged)).is_some();
        if begun >= self.next_look {
            has_changed |= self.watch.has_changed(store);
            self.next_look = begun + (begun.elapsed() * PAUSE_PER_LOOK).clamp(REPORT_INTERVAL, LOOK_INTERVAL_MAX);
        }
        store.take_damage_report() || has_changed
    }
}

/// Sends damage to `found` until `stopped` is closed.
pub(super) fn run(store: &CheckpointStore, gate: &BulkGate, found: &Sender<DamageReport>, stopped: &Receiver<()>) {
    let mut signs = DamageSigns { watch: ChangeWatch::default(), next_look: Instant::now(), damaged: None };
    let mut rest = DecaySearch::interrupted(store);
    let mut is_urgent = false;
    loop {
        let is_slow = !std::mem::take(&mut is_urgent);
        // A sign of damage ends a slow search, which may have passed that file.
        let mut pace = |len_bytes: usize| {
            is_urgent = is_slow && signs.take(store);
            !is_urgent && pause(stopped, if is_slow { gate.pause_after(len_bytes) } else { Duration::ZERO })
        };
        // A whole search follows the rest of an interrupted one at once.
        let interval = if rest.is_some() { REPORT_INTERVAL } else { SEARCH_INTERVAL };
        match rest.take().unwrap_or_else(|| DecaySearch::new(store)).run(&mut pace) {
            Ok(None) => {}
            Ok(Some(report)) => {
                signs.damaged = Some(report.0.clone());
                drop(found.send(report));
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => log(Level::Warning, format_args!("checkpoints: cannot look for decay: {error}")),
        }
        let due = Instant::now() + interval;
        while !is_urgent && Instant::now() < due {
            if !pause(stopped, REPORT_INTERVAL) {
                return;
            }
            is_urgent = signs.take(store);
        }
    }
}

/// Returns false if the node stops.
fn pause(stopped: &Receiver<()>, time: Duration) -> bool {
    stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout)
}
