//! Clock based on the processor's time stamp counter.
//!
//! The counter is calibrated against the system's clock at the start and every [`REBASE_NS`]. This limits their
//! difference to some microseconds: the error of the measured rate over that time. After a longer break, the next
//! reading calibrates first, so the clock is right after a lane has slept. If the counter ran ahead, the time stands
//! still until the system's clock has caught up. It never goes back.
#![allow(unsafe_code)] // Reading the counter is an intrinsic of the processor.

use std::arch::x86_64::_rdtsc;
use std::cell::Cell;
use std::time::{Duration, Instant};

use super::Monotonic;
use crate::io::Clock;
use crate::types::Time;

/// Nanoseconds for which a calibration is valid.
const REBASE_NS: u64 = 100_000_000;

/// Duration of the first measurement of the rate.
const CALIBRATION: Duration = Duration::from_millis(5);

/// Readings per sample. The one with the least disturbance counts.
const READINGS: usize = 5;

/// Both clocks, read at nearly the same moment.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    ticks: u64,
    ns: u64,
    /// Ticks between the two readings of the counter around the other clock. The error is at most that.
    width_ticks: u64,
}

/// Clock based on the time stamp counter. Not shared between threads: each lane has its own.
#[derive(Debug)]
pub struct Tsc {
    base: Cell<ClockSample>,
    /// Nanoseconds per tick, times 2³².
    rate: Cell<u64>,
    /// Ticks from the base on for which the calibration is valid.
    valid_ticks: Cell<u64>,
    last_ns: Cell<u64>,
}

impl Tsc {
    /// Measures the counter's rate for some milliseconds. Returns an error if the counter cannot serve as a clock.
    pub fn new() -> Result<Tsc, String> {
        has_invariant_counter()?;
        let first = ClockSample::read();
        let begun = Instant::now();
        while begun.elapsed() < CALIBRATION {
            std::hint::spin_loop();
        }
        let second = ClockSample::read();
        let rate = rate_between(first, second)
            .filter(|rate| plausible_rate(*rate))
            .ok_or("the processor's counter does not follow the system's clock")?;
        let clock = Tsc {
            base: Cell::new(second),
            rate: Cell::new(rate),
            valid_ticks: Cell::new(0),
            last_ns: Cell::new(second.ns),
        };
        clock.set_valid();
        Ok(clock)
    }

    /// Calibrates the counter against the system's clock again.
    #[cold]
    fn rebase(&self) {
        let (base, pair) = (self.base.get(), ClockSample::read());
        let old_rate = self.rate.get();
        // The measured rate replaces the old one only if it is plausible and was measured for long enough. A jump of
        // the counter, as after the migration of a guest, keeps the rate, and the new base corrects the time.
        if pair.ns.saturating_sub(base.ns) >= REBASE_NS / 2
            && let Some(rate) = rate_between(base, pair)
            && rate.abs_diff(old_rate) <= old_rate / 1000
        {
            self.rate.set(rate);
        }
        self.base.set(pair);
        self.set_valid();
    }

    fn set_valid(&self) {
        self.valid_ticks.set(((u128::from(REBASE_NS) << 32) / u128::from(self.rate.get())) as u64);
    }
}

impl Clock for Tsc {
    fn now(&self) -> Time {
        let mut ticks = counter();
        // If the counter is below the base, the difference wraps to a large number, so the clock is calibrated, too.
        if ticks.wrapping_sub(self.base.get().ticks) >= self.valid_ticks.get() {
            self.rebase();
            ticks = counter();
        }
        let base = self.base.get();
        let since = ticks.saturating_sub(base.ticks);
        let ns = base.ns + ((u128::from(since) * u128::from(self.rate.get())) >> 32) as u64;
        let ns = ns.max(self.last_ns.get());
        self.last_ns.set(ns);
        Time(ns)
    }
}

impl ClockSample {
    fn read() -> ClockSample {
        let once = || {
            let before = counter();
            let ns = Monotonic.now().0;
            let width_ticks = counter().saturating_sub(before);
            ClockSample { ticks: before + width_ticks / 2, ns, width_ticks }
        };
        let mut best = once();
        for _ in 1..READINGS {
            let next = once();
            if next.width_ticks < best.width_ticks {
                best = next;
            }
        }
        best
    }
}

fn counter() -> u64 {
    // SAFETY: every x86_64 processor has the counter. A system that forbids reading it kills the process, and Linux
    // does so only if a program requests it.
    unsafe { _rdtsc() }
}

fn rate_between(from: ClockSample, to: ClockSample) -> Option<u64> {
    let (ticks, ns) = (to.ticks.checked_sub(from.ticks)?, to.ns.checked_sub(from.ns)?);
    if ticks == 0 {
        return None;
    }
    u64::try_from((u128::from(ns) << 32) / u128::from(ticks)).ok().filter(|rate| *rate > 0)
}

/// Returns whether the rate is between 100 MHz and 10 GHz.
fn plausible_rate(rate: u64) -> bool {
    ((1 << 32) / 10..=10 << 32).contains(&rate)
}

/// Checks that processor and system report a constant rate of the counter, on all cores and in all power states.
fn has_invariant_counter() -> Result<(), String> {
    let text = std::fs::read_to_string("/proc/cpuinfo").map_err(|error| format!("/proc/cpuinfo: {error}"))?;
    let flags = text.lines().find(|line| line.starts_with("flags")).unwrap_or("");
    for wanted in ["constant_tsc", "nonstop_tsc"] {
        if !flags.split_whitespace().any(|flag| flag == wanted) {
            return Err(format!("the processor lacks the feature {wanted}"));
        }
    }
    let source = "/sys/devices/system/clocksource/clocksource0/available_clocksource";
    // The system removes a counter that runs unevenly from this list. Without a list, the flags decide.
    match std::fs::read_to_string(source) {
        Ok(sources) if !sources.split_whitespace().any(|source| source == "tsc") => {
            Err("the system does not trust the processor's counter".into())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::support::require;

    fn counter() -> Option<Tsc> {
        require("an invariant time stamp counter", has_invariant_counter())?;
        Some(Tsc::new().unwrap())
    }

    #[test]
    fn it_never_goes_back_and_stays_near_the_systems_clock() {
        let Some(clock) = counter() else { return };
        let until = Instant::now() + Duration::from_millis(350);
        let (mut last, mut readings, mut near) = (Time(0), 0u64, 0u64);
        while Instant::now() < until {
            let before = Monotonic.now();
            let now = clock.now();
            let after = Monotonic.now();
            assert!(now >= last);
            last = now;
            readings += 1;
            // If the thread was interrupted between the readings, the difference means nothing.
            if after.since(before) < Duration::from_micros(20) {
                let off = now.0.abs_diff(before.0);
                assert!(off < 1_000_000, "{off} ns off after {readings} readings");
                near += u64::from(off < 100_000);
            }
        }
        assert!(readings > 1000, "{readings} readings");
        assert!(near * 2 > readings, "{near} of {readings} readings were within 100 µs");
    }

    #[test]
    fn a_clock_that_ran_ahead_stands_until_time_has_caught_up() {
        let Some(clock) = counter() else { return };
        let ahead = clock.now().0 + 20_000_000;
        clock.last_ns.set(ahead);
        assert_eq!(clock.now(), Time(ahead));
        clock.rebase();
        assert_eq!(clock.now(), Time(ahead));
        std::thread::sleep(Duration::from_millis(25));
        assert!(clock.now() > Time(ahead));
    }

    #[test]
    fn calibration_corrects_a_wrong_base() {
        let Some(clock) = counter() else { return };
        let base = clock.base.get();
        // As after the migration to a host with a lower counter.
        clock.base.set(ClockSample { ticks: base.ticks + (1 << 50), ..base });
        let (before, now, after) = (Monotonic.now(), clock.now(), Monotonic.now());
        assert!((before.0 - 50_000_000..after.0 + 50_000_000).contains(&now.0), "{before:?}, {now:?}, {after:?}");
    }
}
