//! Warnings about a log that fills up, long before leaders reject submits.

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::log::LogUsage;

/// Used sevenths of the length at which leaders reject submits, from which on a warning is due. In a long log these are
/// a half, three quarters, and seven eighths of the whole.
const THRESHOLDS: [u64; 3] = [4, 6, 7];

/// Interval of repeated warnings, and the minimum time over which the growth of the log is measured.
const PERIOD: Duration = Duration::from_secs(60);

const MIB: u64 = 1 << 20;

/// Decides when to warn about the log of one lane.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogUsageMonitor {
    /// The used bytes at the beginning of the previous and of the current period.
    samples: [Option<(Instant, u64)>; 2],
    last_warning: Option<Warning>,
    /// The shards that are reserved for the Kafka gateway.
    pub(crate) reserved: Range<u32>,
}

#[derive(Clone, Copy, Debug)]
struct Warning {
    at: Instant,
    /// Number of reached thresholds.
    reached: usize,
    used_bytes: u64,
    rejected: u64,
}

impl LogUsageMonitor {
    /// Returns a warning if one is due: at each threshold once, and from the second one on in every period in which the
    /// log grew or rejected submits. `rejected` is the number of submits that the lane has rejected because of it.
    pub(crate) fn observe(&mut self, now: Instant, usage: LogUsage, rejected: u64) -> Option<String> {
        let LogUsage { used_bytes, capacity_bytes, limit_bytes, pinned_by } = usage;
        if self.samples[1].is_none_or(|(since, _)| now.duration_since(since) >= PERIOD) {
            self.samples = [self.samples[1], Some((now, used_bytes))];
        }
        let reached = THRESHOLDS.iter().filter(|&&sevenths| used_bytes >= limit_bytes / 7 * sevenths).count();
        let is_due = match self.last_warning {
            None => reached > 0,
            Some(last) => {
                let has_changed = used_bytes > last.used_bytes || rejected > last.rejected;
                reached > last.reached || reached > 1 && has_changed && now.duration_since(last.at) >= PERIOD
            }
        };
        if !is_due {
            return None;
        }
        self.last_warning = Some(Warning { at: now, reached, used_bytes, rejected });
        let effect = if reached == THRESHOLDS.len() {
            format!("leaders reject submits, {rejected} so far")
        } else {
            let time_left = self.time_until(now, used_bytes, limit_bytes);
            let when = time_left.map_or(String::new(), |left| format!(", at the present rate in {}", describe(left)));
            format!("leaders reject submits from {} MiB on{when}", limit_bytes / MIB)
        };
        let shard = pinned_by.map_or(String::new(), |shard| format!(" of shard {shard}"));
        let remedy = if pinned_by.is_some_and(|shard| self.reserved.contains(&shard.0)) {
            "shorten the retention of the Kafka topic that `plimsoll status` names, or delete that topic"
        } else {
            "by a checkpoint of the engine, or with `plimsoll release`"
        };
        Some(format!(
            "the log uses {} of {} MiB; {effect}. Let it drop old entries{shard}: {remedy}. \
             Or raise log.capacity_mib and restart the nodes one after the other",
            used_bytes / MIB,
            capacity_bytes / MIB
        ))
    }

    /// Returns the time until the log reaches `full_bytes`, or `None` if it does not grow.
    fn time_until(&self, now: Instant, used_bytes: u64, full_bytes: u64) -> Option<Duration> {
        let (since, before_bytes) = self.samples[0].or(self.samples[1])?;
        let grown_bytes = used_bytes.checked_sub(before_bytes).filter(|&grown| grown > 0)?;
        let left = full_bytes.saturating_sub(used_bytes) as f64 / grown_bytes as f64;
        Duration::try_from_secs_f64(now.duration_since(since).as_secs_f64() * left).ok()
    }
}

fn describe(time: Duration) -> String {
    match time.as_secs() {
        seconds @ 0..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds @ 7200..172_800 => format!("{} h", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::ShardId;

    /// A log of 800 MiB: warnings are due from 400, 600 and 700 MiB on.
    fn usage(used_mib: u64) -> LogUsage {
        LogUsage {
            used_bytes: used_mib * MIB,
            capacity_bytes: 800 * MIB,
            limit_bytes: 700 * MIB,
            pinned_by: Some(ShardId(3)),
        }
    }

    #[test]
    fn each_threshold_warns_once_and_full_logs_warn_again() {
        let (mut monitor, begun) = (LogUsageMonitor::default(), Instant::now());
        let mut observe = |seconds: u64, used_mib: u64, rejected: u64| {
            monitor.observe(begun + Duration::from_secs(seconds), usage(used_mib), rejected)
        };
        let expected = [
            (0, 100, 0, None),
            (
                150,
                400,
                0,
                Some(
                    "the log uses 400 of 800 MiB; leaders reject submits from 700 MiB on, at the present rate in 2 min",
                ),
            ),
            (250, 599, 0, None),
            (
                251,
                600,
                0,
                Some(
                    "the log uses 600 of 800 MiB; leaders reject submits from 700 MiB on, at the present rate in 50 s",
                ),
            ),
            (310, 601, 0, None),
            (311, 601, 0, Some("the log uses 601 of 800 MiB; leaders reject submits from 700 MiB on")),
            (900, 601, 0, None),
            (901, 700, 5, Some("the log uses 700 of 800 MiB; leaders reject submits, 5 so far")),
            (960, 700, 6, None),
            (961, 700, 7, Some("the log uses 700 of 800 MiB; leaders reject submits, 7 so far")),
            (2000, 700, 7, None),
        ];
        for (seconds, used_mib, rejected, warning) in expected {
            let found = observe(seconds, used_mib, rejected);
            let (found, expected) = (found.as_deref().unwrap_or_default(), warning.unwrap_or_default());
            assert_eq!(found.is_empty(), expected.is_empty(), "after {seconds} s: {found}");
            assert!(found.starts_with(expected), "after {seconds} s: {found}");
        }
    }

    #[test]
    fn log_that_is_full_at_the_start_is_reported_at_once() {
        let warning = LogUsageMonitor::default().observe(Instant::now(), usage(650), 0);
        assert_eq!(
            warning.expect("it is nearly full"),
            "the log uses 650 of 800 MiB; leaders reject submits from 700 MiB on. Let it drop old entries of shard 3: \
             by a checkpoint of the engine, or with `plimsoll release`. Or raise log.capacity_mib and restart the nodes one after \
             the other"
        );
    }
}
