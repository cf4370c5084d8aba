//! The figures of a run, as JSON and as a table.

use hdrhistogram::Histogram;
use plimsoll::local::program::{histogram, print_line, record};
use serde_json::{Map, Value, json};

use super::stepper::{Commit, LEGS};
use super::takeover::TAKEOVER_LEGS;

/// The times of all commits of one rack.
pub(super) struct PathTimes {
    legs: [Histogram<u64>; LEGS.len()],
    /// Empty without a takeover.
    takeover_legs: [Histogram<u64>; TAKEOVER_LEGS.len()],
    pub(super) path: Histogram<u64>,
    idle_turn: Histogram<u64>,
    frames: u64,
}

impl PathTimes {
    pub(super) fn new() -> PathTimes {
        PathTimes {
            legs: LEGS.map(|_| histogram()),
            takeover_legs: TAKEOVER_LEGS.map(|_| histogram()),
            path: histogram(),
            idle_turn: histogram(),
            frames: 0,
        }
    }

    pub(super) fn add(&mut self, commit: &Commit) {
        for (times, leg) in self.legs.iter_mut().zip(commit.legs) {
            record(times, leg);
        }
        let takeover_legs = commit.takeover_legs.iter().flatten();
        for (times, leg) in self.takeover_legs.iter_mut().zip(takeover_legs.clone()) {
            record(times, *leg);
        }
        record(&mut self.path, commit.legs.iter().chain(takeover_legs).sum());
        record(&mut self.idle_turn, commit.idle_turn);
        self.frames += commit.frames;
    }

    pub(super) fn to_json(&self) -> Value {
        let all = LEGS.iter().zip(&self.legs).chain(TAKEOVER_LEGS.iter().zip(&self.takeover_legs));
        let legs =
            all.filter(|(_, times)| !times.is_empty()).map(|(name, times)| ((*name).to_owned(), quantiles_us(times)));
        json!({
            "commits": self.path.len(),
            "legs_us": legs.collect::<Map<_, _>>(),
            "path_us": quantiles_us(&self.path),
            "idle_turn_us": quantiles_us(&self.idle_turn),
            "frames_per_commit": hundredths(self.frames as f64 / self.path.len() as f64),
        })
    }
}

const QUANTILES: [(&str, f64); 3] = [("p50", 0.5), ("p99", 0.99), ("p999", 0.999)];

pub(super) fn hundredths(value: f64) -> f64 {
    (value * 100.0).round() / 100.0
}

pub(super) fn quantiles_us(times: &Histogram<u64>) -> Value {
    by_quantile(|quantile| times.value_at_quantile(quantile) as f64 / 1000.0)
}

/// Divides each quantile of `times` by the same quantile of `base`.
pub(super) fn ratios(times: &Histogram<u64>, base: &Histogram<u64>) -> Value {
    by_quantile(|quantile| times.value_at_quantile(quantile) as f64 / base.value_at_quantile(quantile) as f64)
}

fn by_quantile(value_at: impl Fn(f64) -> f64) -> Value {
    let values = QUANTILES.map(|(name, quantile)| (name.to_owned(), json!(hundredths(value_at(quantile)))));
    Value::Object(values.into_iter().collect())
}

pub(super) fn print_table(report: &Value) {
    print_line(&format!("{:<28}{:>10}{:>10}{:>10}", "microseconds", "p50", "p99", "p99.9"));
    print_legs(report, "path of a commit");
    print_legs(&report["polling"], "path with polling threads");
    print_row("floor: bare round trip", &report["floor"]["round_trip_us"]);
    print_row("floor: durable write", &report["floor"]["write_us"]);
    print_row("idle turn of the leader", &report["idle_turn_us"]);
    print_row("path without idle things", &report["without_idle"]["path_us"]);
    print_row("ratio to that path", &report["idle_ratio"]);
    print_line(&format!(
        "{} commits with {} frames each; the median path takes {} times its floor",
        report["commits"], report["frames_per_commit"], report["ratio_p50"]
    ));
}

/// Prints the legs of a rack and their sum, if the run has that rack.
fn print_legs(times: &Value, sum_name: &str) {
    for leg in LEGS.iter().chain(&TAKEOVER_LEGS) {
        print_row(&format!("  {leg}"), &times["legs_us"][leg]);
    }
    print_row(sum_name, &times["path_us"]);
}

/// Prints the quantiles of a measurement, if the run has it.
fn print_row(name: &str, quantiles: &Value) {
    let values = QUANTILES.iter().filter_map(|(quantile, _)| quantiles[quantile].as_f64());
    let columns: String = values.map(|value| format!("{value:>10.2}")).collect();
    if !columns.is_empty() {
        print_line(&format!("{name:<28}{columns}"));
    }
}
