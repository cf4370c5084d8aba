//! [`Histogram`]: latencies in buckets of constant relative width.

use core::time::Duration;

use bytemuck::{Pod, Zeroable};

const BUCKETS: usize = 256;

/// Longest latency that has a bucket of its own. Longer ones count as this one.
const NS_MAX: u64 = (1 << 34) - 1;

/// Latencies up to 17 s. A bucket is at most an eighth as wide as its values, with eight buckets for each power of two
/// (HdrHistogram by Gil Tene uses the same scheme). Recording costs a few instructions and never allocates.
#[derive(Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
pub struct Histogram {
    counts: [u64; BUCKETS],
    sum_ns: u64,
}

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram { counts: [0; BUCKETS], sum_ns: 0 }
    }
}

impl Histogram {
    /// Adds a latency.
    pub fn record(&mut self, latency: Duration) {
        let ns = u64::try_from(latency.as_nanos()).unwrap_or(u64::MAX).min(NS_MAX);
        let shift = (ns | 15).ilog2() - 3;
        self.counts[(8 * shift) as usize + (ns >> shift) as usize] += 1;
        self.sum_ns = self.sum_ns.wrapping_add(ns);
    }

    /// The number of latencies.
    pub fn count(&self) -> u64 {
        self.counts.iter().fold(0, |sum, count| sum.wrapping_add(*count))
    }

    /// The sum of all latencies, in nanoseconds.
    pub fn sum_ns(&self) -> u64 {
        self.sum_ns
    }

    /// Returns the number of latencies below 2^11 ns, below 2^12 ns, and so on up to 2^33 ns, with these bounds.
    pub fn counts_below(&self) -> impl Iterator<Item = (Duration, u64)> {
        let mut below = self.counts[..8 * 8].iter().sum::<u64>();
        (11..34).map(move |exponent| {
            let first = 8 * (exponent - 3);
            below += self.counts[first..first + 8].iter().sum::<u64>();
            (Duration::from_nanos(1 << exponent), below)
        })
    }

    /// Returns the number of latencies in the buckets that lie wholly above `bound`.
    pub(crate) fn count_above(&self, bound: Duration) -> u64 {
        let above = (1..BUCKETS).filter(|bucket| end_of(bucket - 1) >= bound);
        above.fold(0, |sum, bucket| sum.wrapping_add(self.counts[bucket]))
    }

    /// Returns the latency that this part of all latencies does not exceed: 0.99 gives the 99th percentile. `None` if
    /// there is none.
    pub fn quantile(&self, part: f64) -> Option<Duration> {
        let wanted = ((self.count() as f64 * part).ceil() as u64).max(1);
        let mut seen = 0;
        let bucket = self.counts.iter().position(|count| {
            seen += count;
            seen >= wanted
        })?;
        Some(end_of(bucket))
    }

    /// Returns how long a period is that an arrival at a random time meets with this probability. The histogram holds
    /// the lengths of all such periods within `whole`. Long ones meet more arrivals than their number suggests.
    pub fn met_by(&self, probability: f64, whole: Duration) -> Duration {
        let mut rest_ns = whole.as_nanos() as f64 * probability;
        let bucket = (0..BUCKETS).rev().find(|&bucket| {
            rest_ns -= self.counts[bucket] as f64 * end_of(bucket).as_nanos() as f64;
            rest_ns <= 0.0
        });
        bucket.map_or(Duration::ZERO, end_of)
    }

    /// Adds the latencies of another histogram.
    pub fn add(&mut self, other: &Histogram) {
        self.counts.iter_mut().zip(&other.counts).for_each(|(own, more)| *own = own.wrapping_add(*more));
        self.sum_ns = self.sum_ns.wrapping_add(other.sum_ns);
    }

    /// Returns the latencies that were recorded after `earlier`, a former state of this histogram. If it has been
    /// created anew since, returns all.
    pub fn since(&self, earlier: &Histogram) -> Histogram {
        let mut rest = *self;
        if self.counts.iter().zip(&earlier.counts).all(|(now, before)| now >= before) {
            rest.counts.iter_mut().zip(&earlier.counts).for_each(|(now, before)| *now -= before);
            rest.sum_ns = rest.sum_ns.wrapping_sub(earlier.sum_ns);
        }
        rest
    }
}

/// The latency right above those of a bucket.
fn end_of(bucket: usize) -> Duration {
    let shift = (bucket / 8).saturating_sub(1);
    Duration::from_nanos(((bucket - 8 * shift + 1) as u64) << shift)
}

impl core::fmt::Debug for Histogram {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        let quantiles = [0.5, 0.99, 0.999].map(|part| self.quantile(part));
        f.debug_struct("Histogram").field("count", &self.count()).field("p50_p99_p999", &quantiles).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_exceed_the_latency_by_an_eighth_at_most() {
        for ns in (0..200).chain((5..34).flat_map(|bits| [(1 << bits) - 1, 1 << bits, (1 << bits) + (1 << (bits - 1))]))
        {
            let mut histogram = Histogram::default();
            histogram.record(Duration::from_nanos(ns));
            let found = histogram.quantile(0.5).map_or(0, |found| found.as_nanos() as u64);
            assert!(found > ns && found <= ns + ns / 8 + 1, "{ns}: {found}");
            for (bound, below) in histogram.counts_below() {
                assert_eq!(below, u64::from(ns < bound.as_nanos() as u64), "{ns} below {bound:?}");
            }
        }
    }

    #[test]
    fn rare_long_periods_meet_many_arrivals() {
        let mut histogram = Histogram::default();
        (0..50_000).for_each(|_| histogram.record(Duration::from_micros(5)));
        (0..2).for_each(|_| histogram.record(Duration::from_millis(10)));
        let met = |probability| histogram.met_by(probability, Duration::from_secs(1)).as_micros();
        assert!((10_000..11_500).contains(&met(0.01)), "{}", met(0.01));
        assert!((5..7).contains(&met(0.1)), "{}", met(0.1));
        assert_eq!(met(0.9), 0, "nothing happened at most times");
    }

    #[test]
    fn differences_hold_what_came_since() {
        let mut histogram = Histogram::default();
        assert_eq!(histogram.quantile(0.99), None);
        (0..99).for_each(|_| histogram.record(Duration::from_micros(100)));
        let earlier = histogram;
        histogram.record(Duration::from_secs(60));
        assert_eq!(histogram.quantile(0.99).map(|found| found.as_micros() / 10), Some(10));
        let rest = histogram.since(&earlier);
        assert_eq!((rest.count(), rest.sum_ns()), (1, NS_MAX));
        assert_eq!(earlier.since(&histogram), earlier, "the node has restarted");
        let mut sum = earlier;
        sum.add(&rest);
        assert_eq!(sum, histogram);
    }
}
