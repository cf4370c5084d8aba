//! Requests the metrics of all lanes, and derives the node's health from them.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::BackupFigures;
use super::families::{Family, MetricSink};
use super::lane_metrics::LaneMetrics;
use super::text::{Sample, render};
use super::{engine, health};

/// Minimum time between two requests to a lane.
pub const REFRESH_INTERVAL: Duration = Duration::from_millis(5);

/// Time after which a lane counts as unresponsive. A lane that turns, or is woken, answers within microseconds.
pub const LANE_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval of checks for a lane's answer. Lanes send no notification, because that would be a system call.
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// Waits for the given time. Returns false if the caller is to stop waiting.
pub(super) type WaitFn<'a> = &'a mut dyn FnMut(Duration) -> bool;

/// Collects the metrics that belong to no lane.
type CollectFn = Box<dyn Fn(&mut dyn MetricSink) + Send>;

/// All metrics of a node.
pub struct MetricRegistry {
    lanes: Vec<MonitoredLane>,
    wake: Box<dyn Fn() + Send>,
    node_metrics: CollectFn,
    /// Returns the state of the cluster as JSON.
    overview: Box<dyn Fn() -> String + Send>,
    /// Returns the time until the certificate of each client expires.
    client_expiries: Box<dyn Fn() -> Vec<(String, Duration)> + Send>,
    /// Replaces all other metrics in the process of a backup.
    pub(super) backup: Option<Arc<Mutex<BackupFigures>>>,
}

#[derive(Debug)]
struct MonitoredLane {
    metrics: Arc<LaneMetrics>,
    requested_at: Option<Instant>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LaneHealth {
    Running,
    /// Has not answered a request for this long.
    Unresponsive(Duration),
    Stopped,
}

impl MetricRegistry {
    /// Creates a registry over the metrics of lanes 0, 1 and so on. `wake` unblocks every lane. `node_metrics` collects
    /// the metrics that belong to no lane, and `overview` returns the state of the cluster as JSON, for the page. Both
    /// run on the server's thread.
    pub fn new(
        lanes: Vec<Arc<LaneMetrics>>,
        wake: impl Fn() + Send + 'static,
        node_metrics: impl Fn(&mut dyn MetricSink) + Send + 'static,
        overview: impl Fn() -> String + Send + 'static,
    ) -> MetricRegistry {
        let lanes = lanes.into_iter().map(|metrics| MonitoredLane { metrics, requested_at: None }).collect();
        let (wake, node_metrics, overview) = (Box::new(wake), Box::new(node_metrics), Box::new(overview));
        MetricRegistry { lanes, wake, node_metrics, overview, client_expiries: Box::new(Vec::new), backup: None }
    }

    pub(crate) fn of_backup(figures: Arc<Mutex<BackupFigures>>) -> MetricRegistry {
        MetricRegistry { backup: Some(figures), ..MetricRegistry::new(Vec::new(), || (), |_| (), String::new) }
    }

    /// Adds the times until the certificates of clients expire.
    pub(crate) fn with_expiries(self, of: impl Fn() -> Vec<(String, Duration)> + Send + 'static) -> MetricRegistry {
        MetricRegistry { client_expiries: Box::new(of), ..self }
    }

    fn render_expiries(&self) -> String {
        const NAME: &str = "plimsoll_client_certificate_validity_seconds";
        const HELP: &str = "Time until the certificate of a client expires that has connected within a day.";
        let mut text = String::new();
        for (client, left) in (self.client_expiries)() {
            if text.is_empty() {
                text = format!("# HELP {NAME} {HELP}\n# TYPE {NAME} gauge\n");
            }
            let client = client.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            text += &format!("{NAME}{{client=\"{client}\"}} {}\n", left.as_secs());
        }
        text
    }

    /// Renders the page `/metrics`, as of the last [`MetricRegistry::refresh`].
    pub(super) fn metrics(&self) -> String {
        let mut samples: Vec<Sample<'_>> = Vec::new();
        (self.node_metrics)(&mut samples);
        for (number, lane) in self.lanes.iter().enumerate() {
            let is_up = lane.health() == LaneHealth::Running;
            samples.put(Family::LaneUp, &[("lane", &number)], u64::from(is_up));
        }
        samples.extend(self.lanes.iter().flat_map(|lane| lane.metrics.samples()));
        let verdicts: Vec<_> = self.lanes.iter().map(|lane| lane.metrics.verdict()).collect();
        let repairs = self.lane_counter(
            "plimsoll_log_repairs_total",
            "Repairs that the lane has written to its log.",
            LaneMetrics::log_repairs,
        );
        let rewritten = self.lane_counter(
            "plimsoll_log_rewritten_bytes_total",
            "Bytes of needed entries that were written again, to free old segments.",
            LaneMetrics::log_rewritten_bytes,
        );
        let health = health::render(&verdicts, self.ready().is_ok());
        let engine = verdicts.first().map(|first| engine::render(&first.details)).unwrap_or_default();
        render(samples) + &engine + &repairs + &rewritten + &self.render_expiries() + &health
    }

    /// Renders a counter that has no [`Family`].
    fn lane_counter(&self, name: &str, help: &str, value: fn(&LaneMetrics) -> u64) -> String {
        let mut text = format!("# HELP {name} {help}\n# TYPE {name} counter\n");
        for (number, lane) in self.lanes.iter().enumerate() {
            text += &format!("{name}{{lane=\"{number}\"}} {}\n", value(&lane.metrics));
        }
        text
    }

    pub(super) fn overview(&self) -> String {
        (self.overview)()
    }

    /// Fails with a line for each lane that does not turn, as of the last [`MetricRegistry::refresh`].
    pub(super) fn live(&self) -> Result<(), String> {
        self.check(|number, lane| match lane.health() {
            LaneHealth::Running => None,
            LaneHealth::Unresponsive(since) => {
                Some(format!("lane {number} has not turned for {:.1} s\n", since.as_secs_f64()))
            }
            LaneHealth::Stopped => Some(format!("lane {number} has stopped\n")),
        })
    }

    /// Fails with a line for each lane that does not turn, or else for each problem that keeps this node from serving.
    /// As of the last [`MetricRegistry::refresh`].
    pub(super) fn ready(&self) -> Result<(), String> {
        self.live()?;
        self.check(|number, lane| Some(lane.metrics.verdict().failures(number)))
    }

    /// Returns why this node is not beside the leading engine, as of the last [`MetricRegistry::refresh`].
    pub(super) fn why_not_leading(&self) -> Option<String> {
        let is_serving = self.lanes.first().is_some_and(|first| first.metrics.verdict().is_serving);
        self.live().err().or_else(|| (!is_serving).then(|| "no engine leads beside this node\n".to_owned()))
    }

    /// Returns a line for each problem of a ready node, as of the last [`MetricRegistry::refresh`].
    pub(super) fn warnings(&self) -> String {
        let lanes = self.lanes.iter().enumerate();
        lanes.map(|(number, lane)| lane.metrics.verdict().warnings(number, lane.log_usage().as_deref())).collect()
    }

    fn check(&self, complaint: impl Fn(usize, &MonitoredLane) -> Option<String>) -> Result<(), String> {
        let why: String = self.lanes.iter().enumerate().filter_map(|(number, lane)| complaint(number, lane)).collect();
        if why.is_empty() { Ok(()) } else { Err(why) }
    }

    /// Requests the metrics of every lane that has answered, and waits for the answers. A lane that has not answered
    /// for [`LANE_TIMEOUT`] is not waited for again, so it delays only the first caller.
    pub(super) fn refresh(&mut self, wait: WaitFn<'_>) {
        let last = self.lanes.iter().filter_map(|lane| lane.requested_at).max();
        if let Some(rest) = last.and_then(|last| REFRESH_INTERVAL.checked_sub(last.elapsed())) {
            wait(rest);
        }
        let now = Instant::now();
        for lane in self.lanes.iter_mut().filter(|lane| lane.metrics.is_up_to_date()) {
            lane.metrics.request();
            lane.requested_at = Some(now);
        }
        (self.wake)();
        let is_awaited =
            |lane: &MonitoredLane| matches!(lane.health(), LaneHealth::Unresponsive(since) if since < LANE_TIMEOUT);
        while self.lanes.iter().any(is_awaited) && wait(POLL_INTERVAL) {}
    }
}

impl MonitoredLane {
    /// Says how much of the lane's log is used, and for which shard.
    fn log_usage(&self) -> Option<String> {
        let (used, capacity) = (self.metrics.value(Family::LogEnd)?, self.metrics.value(Family::LogCapacity)?);
        let shards = self.metrics.samples().filter(|sample| sample.family == Family::ShardPinned);
        let oldest = shards.max_by_key(|sample| sample.value);
        let shard = oldest.as_ref().and_then(|sample| sample.label("shard"));
        let cause = shard.map_or(String::new(), |shard| format!(", for entries of shard {shard}"));
        Some(format!("{} % of its log is used{cause}", 100 * used / capacity.max(1)))
    }

    fn health(&self) -> LaneHealth {
        if self.metrics.is_stopped() {
            LaneHealth::Stopped
        } else if self.metrics.is_up_to_date() {
            LaneHealth::Running
        } else {
            LaneHealth::Unresponsive(self.requested_at.map_or(Duration::ZERO, |asked_at| asked_at.elapsed()))
        }
    }
}

impl fmt::Debug for MetricRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetricRegistry").field("lanes", &self.lanes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::health::tests::follower;
    use crate::health::{ShardEvidence, assess};
    use crate::metrics::{LaneMetricsWriter, LaneVerdict};
    use crate::types::{LaneId, NodeSet};
    use crate::wire::client::{HealthReport, ShardStatus, Symptom};

    fn walk(turns: u64) -> impl Fn(&mut dyn MetricSink) {
        move |sink| sink.put(Family::Turns, &[], turns)
    }

    /// A registry over two lanes, their writers, and the number of wake-ups.
    fn two_lanes() -> (MetricRegistry, [LaneMetricsWriter; 2], Arc<AtomicU64>) {
        let metrics: Vec<Arc<LaneMetrics>> = (0..2).map(|_| Arc::default()).collect();
        let writer = |lane: u16| LaneMetricsWriter::new(Arc::clone(&metrics[usize::from(lane)]), LaneId(lane), walk(0));
        let writers = [writer(0), writer(1)];
        let woken = Arc::new(AtomicU64::new(0));
        let count = Arc::clone(&woken);
        let wake = move || {
            count.fetch_add(1, Ordering::Relaxed);
        };
        let rest = |sink: &mut dyn MetricSink| sink.put(Family::NodeInfo, &[("node", &5)], 1);
        (MetricRegistry::new(metrics, wake, rest, String::new), writers, woken)
    }

    #[test]
    fn page_shows_values_from_after_its_request() {
        let (mut registry, mut writers, woken) = two_lanes();
        for round in 1..4 {
            registry.refresh(&mut |_| {
                for writer in writers.iter_mut().filter(|writer| writer.is_requested()) {
                    writer.publish(walk(round));
                }
                true
            });
            let text = registry.metrics();
            for line in [
                "plimsoll_node_info{node=\"5\"} 1".to_owned(),
                "plimsoll_lane_up{lane=\"1\"} 1".to_owned(),
                format!("plimsoll_turns_total{{lane=\"0\"}} {round}"),
                format!("plimsoll_turns_total{{lane=\"1\"}} {round}"),
            ] {
                assert_eq!(text.lines().filter(|found| **found == line).count(), 1, "{line}:\n{text}");
            }
            assert_eq!(woken.load(Ordering::Relaxed), round);
        }
    }

    #[test]
    fn unresponsive_lane_is_reported_and_waited_for_once() {
        let (mut registry, mut writers, _) = two_lanes();
        let begun = Instant::now();
        let paused = std::cell::Cell::new(Duration::ZERO);
        let mut pause = |pause: Duration| {
            std::thread::park_timeout(pause);
            paused.set(paused.get() + pause);
            if writers[0].is_requested() {
                writers[0].publish(walk(1));
            }
            true
        };
        registry.refresh(&mut pause);
        let why = registry.live().expect_err("lane 1 does not answer");
        assert!(begun.elapsed() >= LANE_TIMEOUT && why.starts_with("lane 1 has not turned for "), "{why}");
        assert_eq!(why.lines().count(), 1, "{why}");
        // Lane 1 has not answered for a second. Another refresh requests the other lane and does not wait for lane 1.
        paused.set(Duration::ZERO);
        registry.refresh(&mut pause);
        let text = registry.metrics();
        assert!(paused.get() < LANE_TIMEOUT / 2, "{paused:?}");
        assert!(text.contains("plimsoll_lane_up{lane=\"0\"} 1\nplimsoll_lane_up{lane=\"1\"} 0\n"), "{text}");
        // Lane 1 turns again.
        writers[1].publish(walk(2));
        let mut both = |_| {
            writers.iter_mut().for_each(|writer| writer.publish(walk(3)));
            true
        };
        registry.refresh(&mut both);
        assert_eq!(registry.live(), Ok(()));
        let [_, gone] = writers;
        drop(gone);
        registry.refresh(&mut |_| false);
        assert_eq!(registry.live(), Err("lane 0 has not turned for 0.0 s\nlane 1 has stopped\n".to_owned()));
        assert_eq!(registry.ready(), registry.live(), "a lane that does not turn is not ready");
    }

    #[test]
    fn lanes_get_requests_at_a_limited_rate() {
        let (mut registry, mut writers, _) = two_lanes();
        let mut asked = 0;
        let begun = Instant::now();
        for _ in 0..20 {
            let mut turn = |pause: Duration| {
                std::thread::park_timeout(pause);
                for writer in writers.iter_mut().filter(|writer| writer.is_requested()) {
                    writer.publish(walk(1));
                    asked += 1;
                }
                true
            };
            registry.refresh(&mut turn);
            assert_eq!(registry.live(), Ok(()));
        }
        assert_eq!(asked, 40);
        assert!(begun.elapsed() >= 10 * REFRESH_INTERVAL, "20 questions in {:?}", begun.elapsed());
    }

    /// The verdict of node 1, a follower among three, after `change`.
    fn verdict(change: impl FnOnce(&mut ShardStatus, &mut HealthReport)) -> LaneVerdict {
        let mut witness = follower(1);
        change(&mut witness.status, &mut witness.report);
        let verdict =
            assess(&ShardEvidence { nodes: NodeSet(0b111), witnesses: &[witness], ..ShardEvidence::default() });
        LaneVerdict { node: witness.node, verdict, ..LaneVerdict::default() }
    }

    #[test]
    fn ready_requires_disk_and_leaders() {
        let metrics = Arc::new(LaneMetrics::default());
        let mut writer = LaneMetricsWriter::new(Arc::clone(&metrics), LaneId(0), walk(0));
        let registry = MetricRegistry::new(vec![metrics], || (), |_| (), String::new);
        let mut ready = |verdict| {
            writer.set_verdict(verdict);
            assert_eq!(registry.live(), Ok(()));
            let line = format!("\nplimsoll_health_ready {}\n", u8::from(registry.ready().is_ok()));
            assert!(registry.metrics().contains(&line), "{line}");
            registry.ready()
        };
        assert_eq!(ready(verdict(|_, _| ())), Ok(()));
        assert_eq!(
            ready(verdict(|status, _| status.leader = None)),
            Err("lane 0: 1 shards without a leader\n".to_owned())
        );
        let why = ready(verdict(|_, report| report.note(Symptom::DiskStalled, true))).expect_err("the disk hangs");
        assert!(why.starts_with("lane 0: its disk has finished no write"), "{why}");
        let why = ready(verdict(|_, report| report.members = NodeSet(0b110))).expect_err("it was removed");
        assert!(why.starts_with("lane 0: node 1 is no member"), "{why}");

        assert_eq!(ready(verdict(|_, report| report.note(Symptom::LogDamaged, true))), Ok(()));
        assert!(registry.warnings().starts_with("warning: lane 0: node 1 has a damaged segment"));
        let text = registry.metrics();
        let problem = r#"plimsoll_health_problem{lane="0",problem="log_damaged",effect="warning",member="1"} 1"#;
        assert!(text.contains(problem) && text.contains("\nplimsoll_health_well 0\n"), "{text}");
    }

    #[test]
    fn filling_log_is_a_warning() {
        for (used, warnings) in [(49, ""), (50, "warning: lane 0: 50 % of its log is used, for entries of shard 4\n")] {
            let metrics = Arc::new(LaneMetrics::default());
            let mut writer = LaneMetricsWriter::new(Arc::clone(&metrics), LaneId(0), |sink| {
                sink.put(Family::LogEnd, &[], used);
                sink.put(Family::LogCapacity, &[], 100);
                for (shard, pinned) in [(0, 10), (4, used), (8, 0)] {
                    sink.put(Family::ShardPinned, &[("shard", &shard)], pinned);
                }
            });
            writer.set_verdict(verdict(|status, _| status.log_used_permille = 10 * used as u16));
            assert_eq!(MetricRegistry::new(vec![metrics], || (), |_| (), String::new).warnings(), warnings);
        }
    }
}
