//! Derives the figures that operators see: the rate of transactions, the lag, and the recent times until safe.

use core::time::Duration;
use std::collections::VecDeque;

use super::batch::ApplyProgress;
use super::latency::SafeLatencies;
use super::ledger::Ledger;
use crate::types::{Histogram, Stamp, Time};
use crate::wire::engine::EngineFigures;

/// The time over which the rate is measured.
const RATE_WINDOW: Duration = Duration::from_secs(1);

/// The percentiles cover one to two of these times.
const LATENCY_WINDOW: Duration = Duration::from_secs(5);

/// The most unapplied stamps whose time is kept. Their older half is thinned out then.
const BACKLOG_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct FigureMeter {
    figures: EngineFigures,
    /// The beginning of the rate's window, and the count of records then.
    counted: (Time, u64),
    /// All times until safe at the beginning of the last two windows, and the end of the later window.
    earlier: [Histogram; 2],
    window_ends: Time,
    /// Safe stamps that the engine has yet to apply, and when each became known.
    backlog: VecDeque<(Stamp, Time)>,
}

impl FigureMeter {
    pub(super) fn new(now: Time) -> FigureMeter {
        FigureMeter { counted: (now, 0), backlog: VecDeque::with_capacity(BACKLOG_MAX), ..FigureMeter::default() }
    }

    /// Returns the present figures. Call it for each renewal of the lease.
    pub(super) fn measure(
        &mut self,
        now: Time,
        ledger: &Ledger,
        progress: &ApplyProgress,
        latencies: &SafeLatencies,
    ) -> EngineFigures {
        self.count(now, progress.records());
        let applied = ledger.applied().unwrap_or_default().max(progress.last_record());
        self.figures.lag = Some(self.lag(now, applied, ledger.watermark.max(ledger.spares.leader.stamp()))).into();
        if let Some(times) = latencies.look() {
            self.summarise(now, &times);
        }
        self.figures.save_took = ledger.save_took.into();
        self.figures.compared_ago = ledger.audit.compared.map(|(_, at)| now.since(at)).into();
        self.figures
    }

    fn count(&mut self, now: Time, records: u64) {
        self.figures.transactions = records;
        let (began, before) = self.counted;
        if now.since(began) >= RATE_WINDOW {
            let rate = records.saturating_sub(before) as f64 / now.since(began).as_secs_f64();
            self.figures.transactions_per_s = rate.round() as u64;
            self.counted = (now, records);
        }
    }

    fn lag(&mut self, now: Time, applied: Stamp, safe: Stamp) -> Duration {
        if self.backlog.len() == BACKLOG_MAX {
            let mut keeps = (0..BACKLOG_MAX).map(|at| at >= BACKLOG_MAX / 2 || at % 2 == 0);
            self.backlog.retain(|_| keeps.next() == Some(true));
        }
        if self.backlog.back().is_none_or(|(last, _)| *last < safe) {
            self.backlog.push_back((safe, now));
        }
        self.backlog.retain(|(stamp, _)| *stamp > applied);
        self.backlog.front().map_or(Duration::ZERO, |(_, since)| now.since(*since))
    }

    fn summarise(&mut self, now: Time, times: &Histogram) {
        if now >= self.window_ends {
            self.earlier = [self.earlier[1], *times];
            self.window_ends = now.plus(LATENCY_WINDOW);
        } else if times.sum_ns() == self.figures.safe_sum_ns {
            return;
        }
        let recent = times.since(&self.earlier[0]);
        self.figures.safe = [0.5, 0.99, 0.999].map(|part| recent.quantile(part).into());
        for (count, (_, below)) in self.figures.safe_below.iter_mut().zip(times.counts_below()) {
            *count = below;
        }
        self.figures.safe_count = times.count();
        self.figures.safe_sum_ns = times.sum_ns();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::types::{Epoch, Timestamp};

    #[test]
    fn figures_show_a_pause_and_forget_it() {
        let at = |ms: u64| Time(0).plus(Duration::from_millis(ms));
        let stamp = |timestamp: u64| Stamp::new(Epoch(1), Timestamp(timestamp));
        let mut ledger = Ledger::default();
        ledger.board.begin_tenure(Epoch(1));
        let latencies = SafeLatencies::default();
        let mut meter = FigureMeter::new(at(0));
        let mut seen = Vec::new();
        // Each millisecond has a record, which is applied 2 ms later. The engine pauses from 1 s to 2 s.
        for ms in 10..=15_000 {
            latencies.on_submit(stamp(ms), &ledger.board, || Some(at(ms)));
            ledger.note_watermark(stamp(ms - 2));
            if !(1000..=2000).contains(&ms) {
                ledger.set_applied(Some(stamp(ms - 2)));
                latencies.on_applied(&ledger.board, || at(ms));
            }
            if ms % 50 == 0 {
                let figures = meter.measure(at(ms), &ledger, &ApplyProgress::default(), &latencies);
                if [2000, 4000, 15_000].contains(&ms) {
                    let [lag, p50, p99] = [figures.lag, figures.safe[0], figures.safe[1]].map(|it| it.get().unwrap());
                    seen.push((lag.as_millis(), p50.as_millis(), p99.as_millis() > 800));
                }
            }
        }
        assert_eq!(seen, [(1000, 2, false), (0, 2, true), (0, 2, false)]);
    }
}
