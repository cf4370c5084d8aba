//! Runs a series of seeds on all cores. The result does not depend on their number.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::ControlFlow;
use std::sync::mpsc::channel;
use std::sync::{Mutex, PoisonError};
use std::thread;

use plimsoll::sim::Run;

use crate::watchdog::Watchdog;

/// Calls `run` for each seed, on one thread per core. Passes the results to `accept` in the order of their seeds, until
/// it breaks.
pub(crate) fn run_in_order(
    seeds: impl Iterator<Item = u64> + Send,
    run: impl Fn(u64) -> Run + Sync,
    mut accept: impl FnMut(Run) -> ControlFlow<()>,
) {
    let seeds = Mutex::new(seeds.enumerate());
    let take_seed = || seeds.lock().unwrap_or_else(PoisonError::into_inner).next();
    thread::scope(|scope| {
        let (sender, finished) = channel();
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            let (sender, run) = (sender.clone(), &run);
            scope.spawn(move || {
                let watchdog = Watchdog::new();
                while let Some((position, seed)) = take_seed() {
                    watchdog.start_seed(seed);
                    if sender.send((position, run(seed))).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let (mut early, mut expected) = (BTreeMap::new(), 0);
        for (position, run) in finished {
            early.insert(position, run);
            while let Some(run) = early.remove(&expected) {
                if accept(run).is_break() {
                    return;
                }
                expected += 1;
            }
        }
    });
}
