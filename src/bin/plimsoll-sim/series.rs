//! Runs a series of seeds on all cores. The result does not depend on their number.

use std::collections::BTreeMap;
use std::num::NonZero;
use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::channel;
use std::thread;

use plimsoll::sim::Run;

use crate::watchdog::Watchdog;

/// Calls `run` for each seed, on one thread per core. Passes the results to `accept` in the order of their seeds, until
/// it breaks.
pub(crate) fn run_in_order(
    seeds: Range<u64>,
    run: impl Fn(u64) -> Run + Sync,
    mut accept: impl FnMut(Run) -> ControlFlow<()>,
) {
    let next_seed = AtomicU64::new(seeds.start);
    let take_seed =
        || next_seed.try_update(Ordering::Relaxed, Ordering::Relaxed, |seed| (seed < seeds.end).then(|| seed + 1));
    thread::scope(|scope| {
        let (sender, finished) = channel();
        for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
            let (sender, run) = (sender.clone(), &run);
            scope.spawn(move || {
                let watchdog = Watchdog::new();
                while let Ok(seed) = take_seed() {
                    watchdog.start_seed(seed);
                    if sender.send(run(seed)).is_err() {
                        return;
                    }
                }
            });
        }
        drop(sender);
        let (mut early, mut expected) = (BTreeMap::new(), seeds.start);
        for run in finished {
            early.insert(run.seed, run);
            while let Some(run) = early.remove(&expected) {
                if accept(run).is_break() {
                    return;
                }
                expected += 1;
            }
        }
    });
}
