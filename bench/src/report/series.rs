//! A distribution of latencies, reduced to the figures of a report.

use serde_json::{Map, Value, json};

use crate::plot::QUANTILES;

/// Latencies in microseconds.
pub(super) struct Series {
    pub(super) count: u64,
    /// One for each of [`QUANTILES`]. `None` if there are too few samples for it.
    pub(super) quantiles: [Option<f64>; QUANTILES.len()],
    /// For [`crate::plot::draw`].
    pub(super) curve: Vec<f64>,
}

impl Series {
    pub(super) fn of_samples(latencies_ns: &hdrhistogram::Histogram<u64>) -> Series {
        Series::new(latencies_ns.len(), |part| latencies_ns.value_at_quantile(part) as f64 / 1000.0)
    }

    pub(super) fn of_stage(latencies: &plimsoll::types::Histogram) -> Series {
        Series::new(latencies.count(), |part| latencies.quantile(part).unwrap_or_default().as_nanos() as f64 / 1000.0)
    }

    fn new(count: u64, quantile: impl Fn(f64) -> f64) -> Series {
        // A quantile that no sample exceeds would only repeat the maximum.
        let is_known = |part: f64| count > 0 && (part == 1.0 || (1.0 - part) * count as f64 > 0.999);
        Series {
            count,
            quantiles: QUANTILES.map(|(_, part)| is_known(part).then(|| quantile(part))),
            curve: crate::plot::curve(count, quantile),
        }
    }

    pub(super) fn median(&self) -> f64 {
        self.quantiles[0].unwrap_or(0.0)
    }

    pub(super) fn json(&self) -> Value {
        let figures = QUANTILES.iter().zip(self.quantiles).map(|((name, _), us)| ((*name).to_owned(), json!(us)));
        json!({ "samples": self.count, "us": figures.collect::<Map<_, _>>(), "curve_us": self.curve })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantile_needs_a_sample_beyond_it() {
        let known = |count| Series::new(count, |part| part).quantiles.map(|us| us.is_some());
        assert_eq!(known(0), [false; 6]);
        assert_eq!(known(9_000), [true, true, true, true, false, true]);
        assert_eq!(known(10_000), [true; 6]);
    }
}
