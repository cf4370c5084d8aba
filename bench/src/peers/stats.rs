//! The workloads of the comparison, and their results.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::Duration;

use hdrhistogram::Histogram;
use serde_json::{Value, json};

use crate::plot::exceeded_us;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Workload {
    pub(crate) bytes: usize,
    pub(crate) clients: u32,
    pub(crate) outstanding: u32,
    /// Submits per second of an open loop, which has no limit in flight. `None` in a closed loop.
    pub(crate) rate: Option<u64>,
}

impl Workload {
    pub(crate) const fn closed(bytes: usize, clients: u32, outstanding: u32) -> Workload {
        Workload { bytes, clients, outstanding, rate: None }
    }

    pub(crate) const fn open(bytes: usize, rate: u64) -> Workload {
        Workload { bytes, clients: 1, outstanding: 1, rate: Some(rate) }
    }
}

impl FromStr for Workload {
    type Err = &'static str;

    fn from_str(word: &str) -> Result<Workload, Self::Err> {
        let is_open = word.contains('@');
        let numbers: Result<Vec<NonZeroU32>, _> = word.split(if is_open { '@' } else { 'x' }).map(str::parse).collect();
        match numbers.as_deref() {
            Ok(&[bytes, rate]) if is_open => Ok(Workload::open(bytes.get() as usize, rate.get().into())),
            Ok(&[bytes, clients, outstanding]) if !is_open => {
                Ok(Workload::closed(bytes.get() as usize, clients.get(), outstanding.get()))
            }
            _ => Err("give bytes, clients and submits in flight, such as 1024x64x16, or bytes and a rate: 64@1000"),
        }
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Workload { bytes, clients, outstanding, rate } = self;
        f.pad(&rate.map_or(format!("{bytes}x{clients}x{outstanding}"), |rate| format!("{bytes}@{rate}")))
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RunStats {
    pub(crate) ops_per_s: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) p999_us: f64,
    pub(crate) max_us: f64,
    /// See [`exceeded_us`].
    pub(crate) curve_us: Vec<f64>,
}

impl RunStats {
    pub(crate) fn of(latencies_ns: &Histogram<u64>, measured: Duration) -> RunStats {
        let us = |part: f64| latencies_ns.value_at_quantile(part) as f64 / 1000.0;
        RunStats {
            ops_per_s: latencies_ns.len() as f64 / measured.as_secs_f64(),
            p50_us: us(0.5),
            p99_us: us(0.99),
            p999_us: us(0.999),
            max_us: us(1.0),
            curve_us: exceeded_us(latencies_ns),
        }
    }

    /// Reads the report of a process that measured itself.
    pub(crate) fn from_json(report: &Value) -> Option<RunStats> {
        let us = |name: &str| report["commit_us"][name].as_f64();
        Some(RunStats {
            ops_per_s: report["ops_per_s"].as_f64()?,
            p50_us: us("p50")?,
            p99_us: us("p99")?,
            p999_us: us("p999")?,
            max_us: us("max")?,
            curve_us: report["curve_us"].as_array()?.iter().filter_map(Value::as_f64).collect(),
        })
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({
            "ops_per_s": self.ops_per_s,
            "commit_us": { "p50": self.p50_us, "p99": self.p99_us, "p999": self.p999_us, "max": self.max_us },
            "curve_us": self.curve_us,
        })
    }
}

/// Returns the median of each figure over the rounds, but the largest maximum. `None` without rounds.
pub(crate) fn median(rounds: &[RunStats]) -> Option<RunStats> {
    let figure = |figure: fn(&RunStats) -> f64| middle(rounds.iter().map(figure).collect());
    let points = rounds.iter().map(|round| round.curve_us.len()).min()?;
    Some(RunStats {
        ops_per_s: figure(|round| round.ops_per_s),
        p50_us: figure(|round| round.p50_us),
        p99_us: figure(|round| round.p99_us),
        p999_us: figure(|round| round.p999_us),
        max_us: rounds.iter().map(|round| round.max_us).fold(0.0, f64::max),
        curve_us: (0..points).map(|at| middle(rounds.iter().map(|round| round.curve_us[at]).collect())).collect(),
    })
}

/// Returns the median. Panics without values.
pub(crate) fn middle(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let half = values.len() / 2;
    if values.len() % 2 == 1 { values[half] } else { f64::midpoint(values[half - 1], values[half]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stats(value: f64, curve_us: &[f64]) -> RunStats {
        let curve_us = curve_us.to_vec();
        RunStats { ops_per_s: value, p50_us: value, p99_us: value, p999_us: value, max_us: value, curve_us }
    }

    #[test]
    fn median_is_taken_per_figure_and_maximum_over_all() {
        let three = median(&[stats(3.0, &[1.0, 9.0]), stats(1.0, &[2.0, 8.0, 9.0]), stats(2.0, &[3.0, 7.0])]);
        assert_eq!(three, Some(RunStats { max_us: 3.0, ..stats(2.0, &[2.0, 8.0]) }));
        let two = median(&[stats(1.0, &[]), stats(2.0, &[])]);
        assert_eq!(two, Some(RunStats { max_us: 2.0, ..stats(1.5, &[]) }));
        assert_eq!(median(&[]), None);
    }

    #[test]
    fn workload_is_a_closed_or_an_open_loop() {
        assert_eq!("1024x64x16".parse(), Ok(Workload::closed(1024, 64, 16)));
        assert_eq!("64@50000".parse(), Ok(Workload::open(64, 50_000)));
        for word in ["1024x64", "1024x0x16", "1024x64x16x1", "1Kx64x16", "64@0", "64@1@1", "64x1x1@1000"] {
            assert!(word.parse::<Workload>().is_err(), "{word}");
        }
    }

    #[test]
    fn report_is_read_as_it_was_written() {
        let written = stats(4000.5, &[210.0, 351.5]);
        assert_eq!(RunStats::from_json(&written.to_json()), Some(written));
        assert_eq!(RunStats::from_json(&json!({ "ops_per_s": 4000.5 })), None);
    }
}
