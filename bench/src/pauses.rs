//! Pauses of the machine during a measurement: how late a thread wakes that only sleeps (jHiccup by Gil Tene).

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::local::program::histogram;

const INTERVAL: Duration = Duration::from_millis(1);

/// Runs `measure`. Returns its result, and the delays that any request would have met meanwhile.
pub(crate) fn during<T>(measure: impl FnOnce() -> T) -> (T, Histogram<u64>) {
    let (running, ended) = mpsc::channel::<()>();
    let sleeper = std::thread::spawn(move || {
        let (mut pauses, mut slept_at) = (histogram(), Instant::now());
        while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let woke_at = Instant::now();
            let late = woke_at.saturating_duration_since(std::mem::replace(&mut slept_at, woke_at) + INTERVAL);
            let late_ns = (late.as_nanos() as u64).clamp(1, pauses.high());
            // A long pause counts for every wake-up that was due in it. This corrects coordinated omission.
            pauses.record_correct(late_ns, INTERVAL.as_nanos() as u64).expect("the delay is within the bounds");
        }
        pauses
    });
    let result = measure();
    drop(running);
    (result, sleeper.join().expect("the thread only sleeps and counts"))
}
