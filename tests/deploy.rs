//! The files in `deploy/` work with the node that they are shipped with.
#![cfg(feature = "node")]
#![allow(clippy::unwrap_used)]

mod support;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use plimsoll::config::Config;
use plimsoll::metrics::Family;

/// Cargo reads the manifests of the whole workspace, whichever package it builds.
#[test]
fn container_copies_every_workspace_member() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |name: &str| std::fs::read_to_string(root.join(name)).unwrap();
    let manifest = read("Cargo.toml");
    let members = manifest.lines().find_map(|line| line.strip_prefix("members = [")).unwrap();
    let members: Vec<&str> = members.split('"').skip(1).step_by(2).filter(|member| *member != ".").collect();
    assert!(members.len() >= 2, "{members:?}");
    let container = read("deploy/Containerfile");
    for member in members.into_iter().chain(["src"]) {
        let mut directories = Path::new(member).ancestors().map(Path::display);
        let copied = directories.any(|it| container.lines().any(|line| line == format!("COPY {it} {it}")));
        assert!(copied, "deploy/Containerfile does not copy {member}");
    }
}

#[test]
fn every_configuration_is_valid_and_the_example_cluster_agrees() {
    let deploy = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy");
    let load = |name: &str| Config::load(&deploy.join(name)).unwrap_or_else(|error| panic!("{error}"));
    let alone = load("node.toml");
    assert_eq!((alone.members.len(), alone.cpu.cores.len()), (3, usize::from(alone.lanes)));

    let nodes: Vec<Config> = (1..=3).map(|node| load(&format!("example/node{node}.toml"))).collect();
    for (at, node) in nodes.iter().enumerate() {
        assert_eq!(node.node as usize, at + 1);
        assert_eq!(node.members, nodes[0].members);
        assert_eq!((&node.cluster, node.lanes, node.shards), (&nodes[0].cluster, nodes[0].lanes, nodes[0].shards));
        let same_directory = nodes.iter().filter(|other| other.data_dir == node.data_dir).count();
        assert_eq!(same_directory, 1, "{} is used twice", node.data_dir.display());
    }
}

/// `systemd-analyze` rates what a service could do to its machine: 0 is nothing, 10 everything.
#[test]
fn services_are_confined() {
    if !support::has_program("systemd-analyze") {
        return;
    }
    for name in ["plimsoll", "plimsoll@", "plimsoll-engine", "plimsoll-engine@", "plimsoll-backup", "plimsoll-sqlite"] {
        let unit = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("deploy/{name}.service"));
        let arguments = ["security", "--offline=true", "--threshold=15", "--no-pager"];
        let rated = Command::new("systemd-analyze").args(arguments).arg(unit).output().unwrap();
        assert!(rated.status.success(), "{name}: {rated:?}");
    }
}

/// Returns the settings of a unit, without its description.
fn settings(name: &str) -> Vec<String> {
    let unit = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("deploy/{name}.service")));
    let is_setting = |line: &&str| !line.is_empty() && !line.starts_with('#') && !line.starts_with("Description=");
    unit.unwrap().lines().filter(is_setting).map(str::to_owned).collect()
}

#[test]
fn directory_of_the_engines_socket_outlives_the_node() {
    assert!(settings("plimsoll").contains(&"RuntimeDirectoryPreserve=yes".to_owned()));
}

#[test]
fn templates_differ_from_their_units_only_in_the_places_of_each_cluster() {
    for name in ["plimsoll", "plimsoll-engine"] {
        let template = settings(&format!("{name}@"));
        let plain: Vec<String> = template.iter().map(|line| line.replace("@%i", "").replace("/%i", "")).collect();
        assert_eq!(plain, settings(name));
        for line in template.iter().filter(|line| line.contains("plimsoll")) {
            let names_a_user = line.starts_with("User=") || line.contains("Group");
            assert!(names_a_user || line.contains("%i") || line.contains("$MAINPID"), "all clusters share {line}");
        }
    }
}

#[test]
fn dashboard_and_alerts_use_existing_metrics() {
    // These have no `Family`. `tests/cluster/` and `tests/engine/` find them on real nodes.
    let verdicts = [
        "plimsoll_health_ready",
        "plimsoll_health_problem",
        "plimsoll_health_engine",
        "plimsoll_engine_transactions_total",
        "plimsoll_engine_safe_seconds_bucket",
        "plimsoll_engine_lag_seconds",
        "plimsoll_engine_checkpoint_age_seconds",
        "plimsoll_engine_checkpoint_duration_seconds",
        "plimsoll_client_certificate_validity_seconds",
        "plimsoll_backup_lag_seconds",
        "plimsoll_backup_gaps_total",
        "plimsoll_backup_full_failures",
    ];
    let names: BTreeSet<&str> = Family::ALL.iter().map(|family| family.name()).chain(verdicts).collect();
    let metrics = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/metrics");
    let read = |file: &str| fs::read_to_string(metrics.join(file)).unwrap();
    let dashboard: serde_json::Value = serde_json::from_str(&read("grafana.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap();
    let queries = panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap());
    let queries: Vec<String> = queries.map(|target| target["expr"].as_str().unwrap().to_owned()).collect();
    assert!(queries.len() >= panels.len() && panels.len() > 5);
    for (text, least) in [(queries.join("\n"), 12), (read("rules.yml"), 9)] {
        let word = |character: char| !character.is_ascii_alphanumeric() && character != '_';
        let found: BTreeSet<&str> = text.split(word).filter(|word| word.starts_with("plimsoll_")).collect();
        assert!(found.len() >= least, "only {found:?}");
        let unknown: Vec<_> = found.difference(&names).collect();
        assert!(unknown.is_empty(), "no node exports {unknown:?}");
    }
}

/// Returns the seconds of a duration such as `10s` or `1m`.
fn seconds(duration: &str) -> u64 {
    let (number, unit) = duration.trim().split_at(duration.trim().len() - 1);
    number.parse::<u64>().unwrap() * if unit == "m" { 60 } else { 1 }
}

/// Returns all values of a key in a YAML text.
fn values<'a>(text: &'a str, key: &str) -> Vec<&'a str> {
    text.lines().filter_map(|line| line.trim().strip_prefix(key)?.strip_prefix(':')).map(str::trim).collect()
}

#[test]
fn alerts_report_dead_nodes_and_wait_a_minute_at_most() {
    let metrics = Path::new(env!("CARGO_MANIFEST_DIR")).join("deploy/metrics");
    let read = |file: &str| fs::read_to_string(metrics.join(file)).unwrap();
    let (scrapes, rules) = (read("prometheus.yml"), read("rules.yml"));
    // A dead node exports no metrics: only `up` shows it. If no node is scraped, only the absence of `up` does.
    let expressions = values(&rules, "expr");
    assert!(expressions.iter().any(|expr| expr.starts_with("up{") && expr.ends_with("== 0")), "{expressions:?}");
    assert!(expressions.iter().any(|expr| expr.starts_with("absent(up")), "{expressions:?}");
    // An alert fires after a scrape, an evaluation, and the time that its condition must last.
    let scrape = seconds(values(&scrapes, "scrape_interval")[0]);
    let evaluation = seconds(values(&rules, "interval")[0]);
    assert_eq!(seconds(values(&scrapes, "evaluation_interval")[0]), evaluation);
    let waits = values(&rules, "for");
    assert!(waits.len() >= 6, "{waits:?}");
    for wait in waits {
        let wait = seconds(wait);
        assert!(wait >= 2 * evaluation && scrape + evaluation + wait <= 75, "for: {wait}s");
    }
    assert!(scrapes.contains("alertmanagers:"), "no alertmanager receives the alerts");
}

/// Needs promtool, which comes with Prometheus.
#[test]
fn alert_rules_pass_their_promtool_tests() {
    if !support::has_program("promtool") {
        return;
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let directory = support::temp_dir();
    fs::copy(root.join("deploy/metrics/rules.yml"), directory.path().join("rules.yml")).unwrap();
    fs::copy(root.join("tests/deploy/alerts.yml"), directory.path().join("alerts.yml")).unwrap();
    let mut promtool = Command::new("promtool");
    let tested = promtool.args(["test", "rules", "alerts.yml"]).current_dir(&directory).output().unwrap();
    assert!(tested.status.success(), "{}", String::from_utf8_lossy(&tested.stderr));
}
