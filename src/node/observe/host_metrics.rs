//! Metrics of the machine: its clock, and the time for which lanes could not run.

use std::collections::BTreeMap;
use std::fs;
use std::time::{SystemTime, UNIX_EPOCH};

use crate::metrics::{Family, MetricSink};

/// Length of the unit of `/proc/stat` on x86-64.
const TICK_NS: u64 = 10_000_000;

/// Collects what the kernel reports. Reads files, so it must not run on a lane's thread.
pub(crate) fn collect(sink: &mut dyn MetricSink) {
    let clock = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    sink.put(Family::Clock, &[], u64::try_from(clock.as_nanos()).unwrap_or(u64::MAX));
    for (lane, waited_ns) in core_waits() {
        sink.put(Family::CoreWait, &[("lane", &lane)], waited_ns);
    }
    if let Some(ticks) = fs::read_to_string("/proc/stat").ok().and_then(|text| stolen_ticks(&text)) {
        sink.put(Family::StolenTime, &[], ticks.saturating_mul(TICK_NS));
    }
}

/// Returns the time that the thread of each lane has waited for a core since it started. Nodes in one process share the
/// numbers of their lanes.
fn core_waits() -> BTreeMap<u16, u64> {
    let mut waits = BTreeMap::new();
    for task in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let read = |file| fs::read_to_string(task.path().join(file)).unwrap_or_default();
        let lane = read("comm").trim_end().strip_prefix("lane-").and_then(|lane| lane.parse().ok());
        // Time on a core, time waiting for one, and the number of time slices.
        let waited_ns = read("schedstat").split(' ').nth(1).and_then(|waited| waited.parse::<u64>().ok());
        if let (Some(lane), Some(waited_ns)) = (lane, waited_ns) {
            *waits.entry(lane).or_default() += waited_ns;
        }
    }
    waits
}

/// Returns the time that the hypervisor gave to other machines, over all cores.
fn stolen_ticks(text: &str) -> Option<u64> {
    text.lines().next()?.strip_prefix("cpu ")?.split_whitespace().nth(7)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stolen_time_is_the_eighth_number_of_all_cores() {
        assert_eq!(stolen_ticks("cpu  1 2 3 4 5 6 7 812 9 0\ncpu0 0 0 0 0 0 0 0 1 0 0\n"), Some(812));
        assert_eq!(stolen_ticks("cpu  1 2 3 4\n"), None);
    }

    #[test]
    fn a_lanes_thread_is_found_by_its_name() {
        let lane = std::thread::Builder::new().name("lane-77".to_owned()).spawn(|| core_waits().contains_key(&77));
        assert!(lane.expect("a thread starts").join().expect("it does not panic"));
    }
}
