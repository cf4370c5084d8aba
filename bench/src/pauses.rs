//! Pauses of the machine during a measurement: how late a thread wakes that only sleeps (jHiccup by Gil Tene).

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use plimsoll::local::program::{histogram, record};

const INTERVAL: Duration = Duration::from_millis(1);

/// Runs `measure`. Returns its result, and the delays that any request would have met meanwhile.
pub(crate) fn during<T>(measure: impl FnOnce() -> T) -> (T, Histogram<u64>) {
    let (running, ended) = mpsc::channel::<()>();
    let sleeper = std::thread::spawn(move || {
        let (mut pauses, mut slept_at) = (histogram(), Instant::now());
        while ended.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
            let woke_at = Instant::now();
            record_sleep(&mut pauses, woke_at - std::mem::replace(&mut slept_at, woke_at));
        }
        pauses
    });
    let result = measure();
    drop(running);
    (result, sleeper.join().expect("the thread only sleeps and counts"))
}

/// Records the delay of every wake-up that was due during one sleep. This corrects coordinated omission.
fn record_sleep(pauses: &mut Histogram<u64>, mut slept: Duration) {
    while let Some(late) = slept.checked_sub(INTERVAL) {
        record(pauses, late);
        slept = late;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pause_counts_for_every_interval_in_it() {
        let mut pauses = histogram();
        (0..80).for_each(|_| record_sleep(&mut pauses, INTERVAL));
        record_sleep(&mut pauses, 20 * INTERVAL);
        let ms = |part| pauses.value_at_quantile(part) / 1_000_000;
        assert_eq!((pauses.len(), ms(0.5), ms(0.9), ms(1.0)), (100, 0, 9, 19));
    }
}
