//! The way back to the last release.

use super::Report;
use crate::config::Config;
use crate::node::trial::read_level;
use crate::types::ClusterLevel;

const TOPIC: &str = "way back";

pub(super) fn examine(config: &Config, report: &mut Report) {
    // An unreadable directory is among the reasons why the node would not start.
    let Ok(standing) = read_level(config) else { return };
    let last = ClusterLevel::Last;
    let found = if standing.cluster > last {
        format!("closed: the cluster has the level of release {}", standing.cluster)
    } else if standing.is_held {
        format!("held for release {last}")
    } else if standing.has_earlier_engine {
        format!("not held: open to release {last} until this node's engine is upgraded")
    } else {
        "not held: it closes once all members run this release".to_owned()
    };
    report.ok(TOPIC, found);
}
