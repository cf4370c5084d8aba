//! Ends the process if a seed or a fuzz input does not finish: an endless loop neither panics nor returns.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread;
use std::time::Duration;

/// A seed takes a fraction of a second, a few seconds in a debug build, and longer on a busy machine.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);

/// Ends the process with a message if one run takes too long. Stops watching when dropped.
pub(crate) struct Watchdog(Sender<String>);

impl Watchdog {
    pub(crate) fn new() -> Watchdog {
        let (begun, begins) = channel();
        thread::spawn(move || {
            let Ok(mut name) = begins.recv() else { return };
            loop {
                match begins.recv_timeout(RUN_TIMEOUT) {
                    Ok(next) => name = next,
                    Err(RecvTimeoutError::Disconnected) => return,
                    Err(RecvTimeoutError::Timeout) => {
                        eprintln!("{name}: not finished after {RUN_TIMEOUT:?}; run it again and attach a debugger");
                        std::process::exit(1);
                    }
                }
            }
        });
        Watchdog(begun)
    }

    /// Restarts the timeout for the run of this seed.
    pub(crate) fn start_seed(&self, seed: u64) {
        self.start(format!("seed {seed}"));
    }

    /// Restarts the timeout for the run with this name.
    pub(crate) fn start(&self, name: String) {
        // The thread listens until the watchdog is dropped.
        let _ = self.0.send(name);
    }
}
