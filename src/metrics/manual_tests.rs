//! Generates the tables of `docs/metrics.md`. `UPDATE_METRICS=1` rewrites them.
//!
//! Names, types and help texts come from the text that a registry renders, so the page also has the metrics without a
//! [`Family`].
#![allow(clippy::unwrap_used)]

use std::fmt::Write as _;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use super::{Family, LaneMetrics, LaneMetricsWriter, LaneVerdict, MetricRegistry, MetricSink};
use crate::health::tests::follower;
use crate::health::{ShardEvidence, assess};
use crate::raft::Role;
use crate::types::{LaneId, NodeSet};
use crate::wire::client::Symptom;

/// The last line of the page that people write.
const MARKER: &str = "<!-- A test generates the rest: UPDATE_METRICS=1 cargo test --lib metrics_page -->\n";

/// The page's sections, each with the beginnings of its names behind `plimsoll_`. The longest beginning counts.
const SECTIONS: &[(&str, &[&str])] = &[
    ("Health", &["health_"]),
    ("Node and machine", &["node_", "log_lines_", "certificate_", "clock_", "stolen_"]),
    ("Lanes", &["lane_", "core_", "turn", "stage_", "memory_"]),
    ("Shards", &["shard", "raft_", "submits_"]),
    ("Log and disk", &["log_", "disk_"]),
    ("Clients", &["client"]),
    ("Links", &["link_"]),
    ("Carriers", &["carrier_"]),
    ("Kafka", &["kafka_"]),
    ("Engines", &["engine_", "engines_", "streams_", "epoch_", "watermark_"]),
    ("Backups", &["backup_"]),
];

#[test]
fn metrics_page_lists_every_metric() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/metrics.md");
    let written = fs::read_to_string(&path).unwrap();
    let (introduction, _) = written.split_once(MARKER).expect("the page has its marker");
    let generated = format!("{introduction}{MARKER}{}", tables(&text_with_every_metric()));
    if std::env::var_os("UPDATE_METRICS").is_some() {
        fs::write(&path, generated).unwrap();
        return;
    }
    let difference = generated.lines().zip(written.lines()).find(|(generated, written)| generated != written);
    assert!(generated == written, "UPDATE_METRICS=1 would rewrite docs/metrics.md: {difference:#?}");
}

/// Renders one sample of each family, and the health of a leader that commits but has a problem.
fn text_with_every_metric() -> String {
    let mut leader = follower(2);
    leader.status.role = Role::Leader;
    let report = &mut leader.report;
    report.heard = report.connected;
    report.note(Symptom::LogDamaged, true);
    let verdict = assess(&ShardEvidence { nodes: NodeSet(0b111), witnesses: &[leader], ..ShardEvidence::default() });

    let lane = Arc::new(LaneMetrics::default());
    let mut writer = LaneMetricsWriter::new(Arc::clone(&lane), LaneId(0), |_| ());
    writer.set_verdict(LaneVerdict {
        node: leader.node,
        verdict,
        engine: Some(crate::wire::engine::EngineState::Ready),
        is_serving: false,
        details: crate::wire::engine::padded([1; 1024][..].into()),
    });
    let expiries = || vec![(String::new(), std::time::Duration::ZERO)];
    MetricRegistry::new(vec![lane], || (), put_every_family, String::new).with_expiries(expiries).metrics()
        + &super::BackupFigures::default().render()
}

fn put_every_family(sink: &mut dyn MetricSink) {
    for family in Family::ALL {
        let labels: Vec<_> = family.labels().iter().map(|label| (*label, &"" as &dyn std::fmt::Display)).collect();
        sink.put(*family, &labels, 0);
    }
}

/// Turns a Prometheus text into one table for each section.
fn tables(text: &str) -> String {
    let rows: Vec<_> = text.split("# HELP ").skip(1).map(row).collect();
    let mut tables = String::new();
    for (section, _) in SECTIONS {
        writeln!(tables, "\n## {section}\n\n| Name | Type | Labels | Meaning |\n|---|---|---|---|").unwrap();
        for (_, row) in rows.iter().filter(|(name, _)| section_of(name) == *section) {
            tables += row;
        }
    }
    tables
}

/// Returns the name of a metric and its row, from its lines in a Prometheus text.
fn row(metric: &str) -> (&str, String) {
    let mut lines = metric.lines();
    let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
    let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
    let mut labels = Vec::new();
    for sample in lines {
        for (label, _) in sample.split(['{', ',']).filter_map(|pair| pair.split_once('=')) {
            let label = format!("`{label}`");
            if !labels.contains(&label) {
                labels.push(label);
            }
        }
    }
    (name, format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", ")))
}

fn section_of(name: &str) -> &'static str {
    let mut best = None;
    for (section, beginnings) in SECTIONS {
        for beginning in beginnings.iter().filter(|beginning| name["plimsoll_".len()..].starts_with(**beginning)) {
            best = best.max(Some((beginning.len(), *section)));
        }
    }
    best.unwrap_or_else(|| panic!("add {name} to SECTIONS")).1
}
