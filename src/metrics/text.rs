//! The Prometheus text exposition format, version 0.0.4.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

use super::families::{Description, Family, MetricKind, MetricSink};

pub(super) const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// One value: a line of the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sample<'a> {
    pub(super) family: Family,
    /// Labels, as they stand between the braces.
    pub(super) labels: Cow<'a, str>,
    pub(super) value: u64,
}

impl Sample<'_> {
    /// Returns the value of a label. It must contain no comma and no quote.
    pub(super) fn label(&self, name: &str) -> Option<&str> {
        self.labels.split(',').find_map(|label| label.strip_prefix(name)?.strip_prefix("=\"")?.strip_suffix('"'))
    }
}

impl MetricSink for Vec<Sample<'_>> {
    fn put(&mut self, family: Family, labels: &[(&'static str, &dyn Display)], value: u64) {
        let mut text = String::new();
        for (at, (name, label)) in labels.iter().enumerate() {
            if at > 0 {
                text.push(',');
            }
            write_label(&mut text, name, label);
        }
        self.push(Sample { family, labels: text.into(), value });
    }
}

/// Writes `name="value"`, escaped as the format requires.
fn write_label(text: &mut String, name: &str, value: &dyn Display) {
    let _ = write!(text, "{name}=\"");
    for character in value.to_string().chars() {
        match character {
            '\\' => text.push_str("\\\\"),
            '"' => text.push_str("\\\""),
            '\n' => text.push_str("\\n"),
            other => text.push(other),
        }
    }
    text.push('"');
}

/// Renders the text. Sorts the samples by family, as the format requires, and keeps their order otherwise.
pub(super) fn render(mut samples: Vec<Sample<'_>>) -> String {
    samples.sort_by_key(|sample| sample.family);
    let mut text = String::with_capacity(samples.len() * 96);
    let mut before = None;
    for Sample { family, labels, value } in samples {
        let Description { name, kind, help } = family.description();
        if before.replace(family) != Some(family) {
            let described = match kind {
                MetricKind::Counter | MetricKind::SecondsTotal => Some((name, "counter")),
                MetricKind::Gauge | MetricKind::Seconds => Some((name, "gauge")),
                MetricKind::Buckets => Some((name.trim_end_matches("_bucket"), "histogram")),
                MetricKind::HistogramSum | MetricKind::HistogramCount => None,
            };
            if let Some((name, kind)) = described {
                let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}");
            }
        }
        text.push_str(name);
        if !labels.is_empty() {
            let _ = write!(text, "{{{labels}}}");
        }
        let _ = match kind {
            MetricKind::Seconds | MetricKind::SecondsTotal | MetricKind::HistogramSum => {
                writeln!(text, " {}.{:09}", value / 1_000_000_000, value % 1_000_000_000)
            }
            _ => writeln!(text, " {value}"),
        };
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_stand_together_and_labels_are_escaped() {
        let mut collected = Vec::new();
        let name = "a \"quoted\" \\ name\nof two lines";
        collected.put(Family::LogWrites, &[("lane", &0)], 7);
        collected.put(Family::NodeInfo, &[("cluster", &name), ("node", &2)], 1);
        collected.put(Family::TurnLongest, &[], 1_000_020_003);
        collected.put(Family::LogWrites, &[("lane", &1)], u64::MAX);
        let expected = "\
# HELP plimsoll_node_info Always 1. The labels name the cluster, the node and the version.
# TYPE plimsoll_node_info gauge
plimsoll_node_info{cluster=\"a \\\"quoted\\\" \\\\ name\\nof two lines\",node=\"2\"} 1
# HELP plimsoll_turn_longest_seconds Longest turn with work since the node started.
# TYPE plimsoll_turn_longest_seconds gauge
plimsoll_turn_longest_seconds 1.000020003
# HELP plimsoll_log_writes_total Writes to the log started.
# TYPE plimsoll_log_writes_total counter
plimsoll_log_writes_total{lane=\"0\"} 7
plimsoll_log_writes_total{lane=\"1\"} 18446744073709551615
";
        assert_eq!(render(collected), expected);
        assert_eq!(render(Vec::new()), "");
    }
}
