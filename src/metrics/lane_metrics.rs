//! The metrics of a lane, shared between the lane and the server.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use crossbeam_utils::CachePadded;

use super::families::{Family, MetricSink};
use super::health::LaneVerdict;
use super::text::Sample;
use crate::types::LaneId;

/// Fills a padded element exactly, so that it shares no cache line with anything else.
const CELLS_PER_LINE: usize = 16;

type CacheLine = CachePadded<[AtomicU64; CELLS_PER_LINE]>;

/// The metrics of one lane. The lane writes them through its [`LaneMetricsWriter`] on request.
#[derive(Debug, Default)]
pub struct LaneMetrics {
    /// Number of requests. Only the server writes it; the lane reads it in every turn.
    requested: CachePadded<AtomicU64>,
    /// The last request that the lane has answered.
    published: CachePadded<AtomicU64>,
    stopped: AtomicBool,
    /// Set by the lane before its first turn.
    cells: OnceLock<MetricCells>,
    /// The lane never waits for this lock.
    verdict: Mutex<LaneVerdict>,
    /// Counters for which [`Family`] has no variant, because programs may match all its variants.
    log_repairs: AtomicU64,
    log_rewritten_bytes: AtomicU64,
}

#[derive(Debug)]
struct MetricCells {
    names: Vec<(Family, String)>,
    lines: Box<[CacheLine]>,
    /// The cells that replace these, once the lane has other metrics. Readers may still use these.
    next: OnceLock<Box<MetricCells>>,
}

impl MetricCells {
    fn new(lane: LaneId, walk: impl FnOnce(&mut dyn MetricSink)) -> MetricCells {
        let mut samples: Vec<Sample<'_>> = Vec::new();
        walk(&mut samples);
        let lines: Box<[CacheLine]> =
            (0..samples.len().div_ceil(CELLS_PER_LINE)).map(|_| CachePadded::default()).collect();
        for (cell, sample) in lines.iter().flat_map(|line| line.iter()).zip(&samples) {
            cell.store(sample.value, Ordering::Relaxed);
        }
        let name = |Sample { family, labels, .. }: Sample<'_>| {
            let comma = if labels.is_empty() { "" } else { "," };
            (family, format!("lane=\"{lane}\"{comma}{labels}"))
        };
        MetricCells { names: samples.into_iter().map(name).collect(), lines, next: OnceLock::new() }
    }
}

impl LaneMetrics {
    /// Requests an update and returns the request's number. The caller then wakes the lane.
    pub(super) fn request(&self) -> u64 {
        self.requested.fetch_add(1, Ordering::Release) + 1
    }

    pub(super) fn is_up_to_date(&self) -> bool {
        self.published.load(Ordering::Acquire) == self.requested.load(Ordering::Relaxed)
    }

    /// Whether the lane has ended, by a panic or otherwise.
    pub(super) fn is_stopped(&self) -> bool {
        self.stopped.load(Ordering::Acquire)
    }

    fn cells(&self) -> Option<&MetricCells> {
        std::iter::successors(self.cells.get(), |cells| cells.next.get().map(Box::as_ref)).last()
    }

    /// The values of the last update. During an update some may be newer.
    pub(super) fn samples(&self) -> impl Iterator<Item = Sample<'_>> {
        self.cells().into_iter().flat_map(|cells| {
            let values = cells.lines.iter().flat_map(|line| line.iter());
            cells.names.iter().zip(values).map(|((family, labels), value)| Sample {
                family: *family,
                labels: labels.into(),
                value: value.load(Ordering::Relaxed),
            })
        })
    }

    /// The verdict of the last update.
    pub(super) fn verdict(&self) -> LaneVerdict {
        *self.verdict.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The number of repairs of the log, as of the last update.
    pub(super) fn log_repairs(&self) -> u64 {
        self.log_repairs.load(Ordering::Relaxed)
    }

    /// The bytes that the log has rewritten, as of the last update.
    pub(super) fn log_rewritten_bytes(&self) -> u64 {
        self.log_rewritten_bytes.load(Ordering::Relaxed)
    }

    /// The last value of a family that the lane has only one of.
    pub(super) fn value(&self, family: Family) -> Option<u64> {
        self.samples().find(|sample| sample.family == family).map(|sample| sample.value)
    }
}

/// The lane's side of its metrics. Dropping it marks the lane as stopped.
#[derive(Debug)]
pub struct LaneMetricsWriter {
    metrics: Arc<LaneMetrics>,
    published: u64,
}

impl LaneMetricsWriter {
    /// Registers the lane's metrics by a first run of `walk`. Every later walk must put the same metrics in the same
    /// order. The label `lane` is added to each. Panics if `metrics` has a writer already.
    pub fn new(metrics: Arc<LaneMetrics>, lane: LaneId, walk: impl FnOnce(&mut dyn MetricSink)) -> LaneMetricsWriter {
        metrics.cells.set(MetricCells::new(lane, walk)).expect("the lane's metrics have a writer already");
        LaneMetricsWriter { metrics, published: 0 }
    }

    /// Registers the lane's metrics anew, because it has further peers. Later walks must put the same metrics.
    pub(crate) fn register_again(&mut self, lane: LaneId, walk: impl FnOnce(&mut dyn MetricSink)) {
        let cells = self.metrics.cells().expect("the writer has created the cells");
        cells.next.set(Box::new(MetricCells::new(lane, walk))).expect("only the writer adds cells");
    }

    /// Whether an update is requested. Costs one load and one comparison, so it fits into every turn.
    #[inline]
    pub fn is_requested(&self) -> bool {
        self.metrics.requested.load(Ordering::Relaxed) != self.published
    }

    /// Sets the verdict for the next update. The server reads the verdict during an update only if it has given up
    /// waiting for the lane. The earlier verdict then stays.
    pub(crate) fn set_verdict(&mut self, verdict: LaneVerdict) {
        if let Ok(mut shared) = self.metrics.verdict.try_lock() {
            *shared = verdict;
        }
    }

    /// Sets the log's number of repairs and its rewritten bytes for the next update.
    pub(crate) fn set_log_counters(&mut self, repairs: u64, rewritten_bytes: u64) {
        self.metrics.log_repairs.store(repairs, Ordering::Relaxed);
        self.metrics.log_rewritten_bytes.store(rewritten_bytes, Ordering::Relaxed);
    }

    /// Publishes an update, with one plain store per value. Does not allocate or make system calls, unless `walk` does.
    /// Panics if `walk` puts more or fewer values than the first walk.
    pub fn publish(&mut self, walk: impl FnOnce(&mut dyn MetricSink)) {
        let requested = self.metrics.requested.load(Ordering::Acquire);
        let cells = self.metrics.cells().expect("the writer has created the cells");
        let mut sink = ValueSink { cells, at: 0 };
        walk(&mut sink);
        assert_eq!(sink.at, cells.names.len(), "every walk puts the same metrics");
        self.published = requested;
        self.metrics.published.store(requested, Ordering::Release);
    }
}

impl Drop for LaneMetricsWriter {
    fn drop(&mut self) {
        self.metrics.stopped.store(true, Ordering::Release);
    }
}

/// Sink of every walk after the first.
struct ValueSink<'a> {
    cells: &'a MetricCells,
    at: usize,
}

impl MetricSink for ValueSink<'_> {
    fn put(&mut self, _family: Family, _labels: &[(&'static str, &dyn Display)], value: u64) {
        self.cells.lines[self.at / CELLS_PER_LINE][self.at % CELLS_PER_LINE].store(value, Ordering::Relaxed);
        self.at += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(sink: &mut dyn MetricSink, values: &[u64]) {
        for (at, value) in values.iter().enumerate() {
            sink.put(Family::RaftTerm, &[("shard", &at)], *value);
        }
    }

    #[test]
    fn values_change_only_on_request() {
        let metrics = Arc::new(LaneMetrics::default());
        assert_eq!(metrics.samples().count(), 0);
        let first: Vec<u64> = (0..40).collect();
        let mut writer = LaneMetricsWriter::new(Arc::clone(&metrics), LaneId(3), |sink| put(sink, &first));
        let values = || metrics.samples().map(|sample| sample.value).collect::<Vec<_>>();
        assert_eq!(values(), first);
        assert_eq!(metrics.samples().nth(17).map(|sample| sample.labels), Some("lane=\"3\",shard=\"17\"".into()));
        assert!(!writer.is_requested() && metrics.is_up_to_date());

        assert_eq!(metrics.request(), 1);
        assert!(writer.is_requested() && !metrics.is_up_to_date());
        assert_eq!(values(), first, "values change only when the lane answers");
        let second: Vec<u64> = first.iter().map(|value| value * value).collect();
        writer.publish(|sink| put(sink, &second));
        assert_eq!(values(), second);
        assert!(!writer.is_requested() && metrics.is_up_to_date() && !metrics.is_stopped());
        drop(writer);
        assert!(metrics.is_stopped());
    }

    #[test]
    #[should_panic(expected = "every walk puts the same metrics")]
    fn incomplete_walk_panics() {
        let mut writer = LaneMetricsWriter::new(Arc::default(), LaneId(0), |sink| put(sink, &[1, 2, 3]));
        writer.publish(|sink| put(sink, &[1, 2]));
    }

    #[test]
    fn lanes_share_no_cache_line() {
        assert_eq!(size_of::<CacheLine>(), align_of::<CacheLine>());
        assert_eq!(size_of::<CacheLine>(), CELLS_PER_LINE * size_of::<AtomicU64>());
    }
}
