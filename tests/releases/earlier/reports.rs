//! JSON fields, metrics and routes of the release remain. The release and today's command each run the same cluster.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::Config;
use serde_json::Value;

use crate::fixture::{command, output_of};
use crate::kafka::CROWDED_PATIENCE;
use crate::support::wait_for;
use crate::{assert_none_lost, cluster, earlier, release_has, today};

/// Routes of all releases.
const ROUTES: [&str; 6] = ["/", "/overview.json", "/metrics", "/health", "/health/live", "/health/ready"];

/// Commands of all releases that report on a cluster.
const REPORTS: [&str; 3] = ["status --json", "members list --json", "doctor --json"];

/// Starts a cluster with an engine, a gateway and two links.
fn start(program: &Path) -> Cluster {
    fn tune(config: &mut Config) {
        relax_timeouts(config);
        config.engine.streams = true;
    }
    let links = vec![LinkKind::Udp, LinkKind::Tcp];
    let small = ClusterOptions { segment_mib: 8, capacity_mib: 32, chunks: 8, ..ClusterOptions::default() };
    let options = ClusterOptions { shards: 3, kafka_shards: 2, admin: true, sealed: false, links, tune, ..small };
    let mut cluster = cluster(program, &options);
    cluster.start_all().unwrap();
    wait_for("all is well", || command(&cluster, "status").output().unwrap().status.success());
    // A node begins its overview at the first request.
    wait_for("the overview lists the nodes", || get(&cluster, "/overview.json").is_none_or(|it| it.contains("[{")));
    cluster
}

/// Returns the body of a route on the first node. Only leaders have some metrics, so those come from all nodes.
fn get(cluster: &Cluster, route: &str) -> Option<String> {
    let nodes = if route == "/metrics" { usize::MAX } else { 1 };
    cluster.ids().iter().take(nodes).map(|node| get_from(cluster.config(*node), route)).collect()
}

/// Returns the body of a route. `None`: the route does not exist.
fn get_from(config: &Config, route: &str) -> Option<String> {
    let mut socket = TcpStream::connect(config.admin.listen.unwrap()).unwrap();
    socket.write_all(format!("GET {route} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n").as_bytes()).unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (!head.starts_with("HTTP/1.1 404")).then(|| body.to_owned())
}

/// Returns each metric with its type, and with the name of each label.
fn metrics(page: &str) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for line in page.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            found.insert(declaration.to_owned());
        } else if let Some((name, labels)) = line.split_once('{').filter(|_| !line.starts_with('#')) {
            let labels = labels.split(',').filter_map(|label| label.split_once('='));
            found.extend(labels.map(|(label, _)| format!("{name}{{{label}}}")));
        }
    }
    found
}

/// Returns the fields of `before` that `now` lacks or has with another type. An empty list and a null have no type.
fn lost_fields(path: &str, before: &Value, now: &Value) -> Vec<String> {
    match (before, now) {
        (Value::Object(before), Value::Object(now)) => {
            let lost = before.iter().flat_map(|(key, value)| match now.get(key) {
                Some(other) => lost_fields(&format!("{path}.{key}"), value, other),
                None => vec![format!("{path}.{key}")],
            });
            lost.collect()
        }
        (Value::Array(before), Value::Array(now)) => {
            let lost = before.iter().filter_map(|item| {
                now.iter().map(|other| lost_fields(&format!("{path}[]"), item, other)).min_by_key(Vec::len)
            });
            Vec::from_iter(BTreeSet::from_iter(lost.flatten()))
        }
        (Value::Null, _) | (_, Value::Null) => Vec::new(),
        _ if std::mem::discriminant(before) == std::mem::discriminant(now) => Vec::new(),
        _ => vec![format!("{path}: was {before}, is {now}")],
    }
}

/// Compares two JSON documents.
fn lost_json(name: &str, before: &str, now: &str) -> Vec<String> {
    let before: Value = serde_json::from_str(before).unwrap_or_else(|error| panic!("{name}: {error}: {before}"));
    match serde_json::from_str(now) {
        Ok(now) => lost_fields(&format!("{name} "), &before, &now),
        Err(error) => vec![format!("{name}: {error}: {now}")],
    }
}

/// Returns the output of a report. Its exit code only judges the cluster or the machine.
fn report(cluster: &Cluster, arguments: &str) -> String {
    String::from_utf8(command(cluster, arguments).output().unwrap().stdout).unwrap()
}

/// Compares today's answer for a route or report with the release's.
fn lost_in(cluster: &Cluster, name: &str, before: &str) -> Vec<String> {
    let now = if name.starts_with('/') { get(cluster, name) } else { Some(report(cluster, name)) };
    match now {
        None => vec![format!("route {name}")],
        Some(now) if name == "/metrics" => metrics(before).difference(&metrics(&now)).cloned().collect(),
        Some(now) if name.ends_with("json") || before.starts_with('{') => lost_json(name, before, &now),
        Some(_) => Vec::new(),
    }
}

/// Returns the answer for each route and report that the release has.
fn answers_of_the_release() -> Vec<(&'static str, String)> {
    let cluster = start(&earlier());
    let page = get(&cluster, "/metrics").unwrap();
    assert!(metrics(&page).len() > 80, "only these metrics were found:\n{page}");
    let routes = ROUTES.into_iter().filter_map(|route| Some((route, get(&cluster, route)?)));
    let reports = REPORTS.into_iter().filter(|arguments| release_has(arguments));
    routes.chain(reports.map(|arguments| (arguments, report(&cluster, arguments)))).collect()
}

#[test]
fn routes_metrics_and_json_fields_remain() {
    let answers = answers_of_the_release();
    let cluster = start(today());
    // Some metrics appear only after their first measurement.
    let until = Instant::now() + CROWDED_PATIENCE / 4;
    loop {
        let lost: Vec<_> = answers.iter().flat_map(|(name, before)| lost_in(&cluster, name, before)).collect();
        if lost.is_empty() || Instant::now() > until {
            return assert_none_lost(&lost);
        }
        std::thread::park_timeout(Duration::from_millis(500));
    }
}

fn assert_demo_fields_remain(arguments: &str) {
    let [before, now] = [&earlier(), today()].map(|it| output_of(Command::new(it).args(arguments.split(' '))));
    assert_none_lost(&lost_json(arguments, &before, &now));
}

#[test]
fn json_fields_of_the_demo_remain() {
    assert_demo_fields_remain("demo --json --seconds 1 --outstanding 4");
}
