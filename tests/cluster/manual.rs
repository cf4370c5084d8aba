//! A unit test generates `docs/metrics.md` from declared labels. This test compares the page with a running node.

use std::collections::{BTreeMap, BTreeSet};

use plimsoll::config::LinkKind;
use plimsoll::{ClusterOptions, Config};

use crate::metrics::get;
use crate::{cluster, small};

const PAGE: &str = include_str!("../../docs/metrics.md");

/// Labels that need DPDK, RDMA or a problem.
const RARE_LABELS: [&str; 3] = ["port", "way", "member"];

fn with_streams(config: &mut Config) {
    config.engine.streams = true;
}

/// Returns the labels of each metric in a Prometheus text.
fn labels_by_metric(text: &str) -> BTreeMap<&str, BTreeSet<&str>> {
    let mut metrics: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for metric in text.split("# HELP ").skip(1) {
        let (name, _) = metric.split_once(' ').unwrap();
        let pairs = metric.lines().skip(2).flat_map(|sample| sample.split(['{', ',']));
        metrics.insert(name, pairs.filter_map(|pair| Some(pair.split_once('=')?.0)).collect());
    }
    metrics
}

#[test]
fn page_has_every_served_metric_with_its_labels() {
    let links = vec![LinkKind::Udp, LinkKind::Tcp];
    let shape =
        ClusterOptions { shards: 3, kafka_shards: 2, admin: true, sealed: false, links, tune: with_streams, ..small() };
    let mut cluster = cluster("manual-metrics", &shape);
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];

    let (_, _, text) = get(&cluster, leader, "/metrics");
    let served = labels_by_metric(&text);
    assert!(served.len() > 80, "{text}");
    for (name, mut labels) in served {
        let row = PAGE.lines().find(|row| row.starts_with(&format!("| `{name}` |")));
        let cell = row.unwrap_or_else(|| panic!("docs/metrics.md lacks {name}")).split('|').nth(3).unwrap();
        let mut documented: BTreeSet<&str> = cell.split('`').skip(1).step_by(2).collect();
        for label in RARE_LABELS {
            documented.remove(label);
            labels.remove(label);
        }
        assert_eq!(documented, labels, "{name}");
    }
}
