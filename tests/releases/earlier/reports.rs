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
use crate::{assert_removals_are_listed, cluster, earlier, release_directory, removed, today};

const ROUTES: [&str; 6] = ["/", "/overview.json", "/metrics", "/health", "/health/live", "/health/ready"];

/// Commands that report on a cluster.
const REPORTS: [&str; 3] = ["status --json", "members list --json", "doctor --json"];

const DEMO: &str = "demo --json";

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
    wait_for("nothing is missing but an engine", || {
        let output = command(&cluster, "status --json").output().unwrap();
        let status: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        status["findings"]
            .as_array()
            .is_some_and(|all| all.iter().all(|it| it["problem"] == "no_engine" || it["effect"] == "warning"))
    });
    // A node begins its overview at the first request.
    wait_for("the overview lists the nodes", || get(&cluster, "/overview.json").is_some_and(|it| it.contains("[{")));
    cluster
}

/// Returns the body of a route on the first node. Only leaders have some metrics, so metrics come from all nodes.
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
        _ => vec![path.to_owned()],
    }
}

/// Compares two JSON documents.
fn lost_json(name: &str, before: &str, now: &str) -> Vec<String> {
    let before: Value = serde_json::from_str(before).unwrap_or_else(|error| panic!("{name}: {error}: {before}"));
    match serde_json::from_str(now) {
        Ok(now) => lost_fields(&format!("{name} "), &before, &now),
        Err(_) => vec![name.to_owned()],
    }
}

/// Returns the output of a report. Its exit code only judges the cluster or the machine.
fn report(cluster: &Cluster, arguments: &str) -> String {
    String::from_utf8(command(cluster, arguments).output().unwrap().stdout).unwrap()
}

/// Returns the names of the metrics in a source tree. They include the metrics of TLS, RDMA and DPDK, which no node of
/// this test reports.
fn metric_names(tree: &Path) -> BTreeSet<String> {
    let mut grep = Command::new("grep");
    grep.args(["-rhoE", r#""plimsoll_[a-z0-9_]+""#, "--include=*.rs", "--exclude=tests*"]);
    let found = output_of(grep.args(["--exclude-dir=tests", "--exclude-dir=ffi"]).arg(tree.join("src")));
    found.lines().map(|name| name.trim_matches('"').to_owned()).collect()
}

/// Returns the metrics that are gone or have another type, and the labels that are gone from the other metrics.
fn lost_metrics(before: &str, now: &str) -> Vec<String> {
    let lost = Vec::from_iter(metrics(before).difference(&metrics(now)).cloned());
    let (declarations, labels): (Vec<_>, Vec<_>) = lost.into_iter().partition(|it| it.contains(' '));
    let names = Vec::from_iter(declarations.iter().map(|it| it.split(' ').next().unwrap().to_owned()));
    let remains = |label: &String| !names.iter().any(|name| label.starts_with(name.as_str()));
    labels.into_iter().filter(remains).chain(names.clone()).collect()
}

/// The names of the release that today's command lacks.
#[derive(Clone, Default)]
struct LostNames {
    routes: BTreeSet<String>,
    metrics: BTreeSet<String>,
    fields: BTreeSet<String>,
}

impl LostNames {
    /// Compares today's answer for a route or report with the release's.
    fn compare(&mut self, cluster: &Cluster, name: &str, before: &str) {
        let now = if name.starts_with('/') { get(cluster, name) } else { Some(report(cluster, name)) };
        match now {
            None => drop(self.routes.insert(name.to_owned())),
            Some(now) if name == "/metrics" => self.metrics.extend(lost_metrics(before, &now)),
            Some(now) if name.ends_with("json") || before.starts_with('{') => {
                self.fields.extend(lost_json(name, before, &now));
            }
            Some(_) => {}
        }
    }

    fn by_kind(&self) -> [(&'static str, &BTreeSet<String>); 3] {
        [("route", &self.routes), ("metric", &self.metrics), ("json", &self.fields)]
    }
}

/// Returns the release's answer for each route and report.
fn answers_of_the_release() -> Vec<(&'static str, String)> {
    let cluster = start(&earlier());
    let page = get(&cluster, "/metrics").unwrap();
    assert!(metrics(&page).len() > 80, "only these metrics were found:\n{page}");
    let routes = ROUTES.map(|route| (route, get(&cluster, route).unwrap()));
    routes.into_iter().chain(REPORTS.map(|arguments| (arguments, report(&cluster, arguments)))).collect()
}

/// Compares the sources' metrics and the demo's report.
fn lost_without_a_cluster() -> LostNames {
    let sources = [&release_directory().join("source"), Path::new(env!("CARGO_MANIFEST_DIR"))].map(metric_names);
    let load = ["--seconds", "1", "--outstanding", "4"];
    let demos = [&earlier(), today()].map(|it| output_of(Command::new(it).args(DEMO.split(' ')).args(load)));
    LostNames {
        routes: BTreeSet::new(),
        metrics: &sources[0] - &sources[1],
        fields: BTreeSet::from_iter(lost_json(DEMO, &demos[0], &demos[1])),
    }
}

#[test]
fn routes_metrics_and_json_fields_remain() {
    let known = lost_without_a_cluster();
    let answers = answers_of_the_release();
    let cluster = start(today());
    // Some metrics appear only after their first measurement.
    let until = Instant::now() + CROWDED_PATIENCE / 4;
    loop {
        let mut lost = known.clone();
        for (name, before) in &answers {
            lost.compare(&cluster, name, before);
        }
        if lost.by_kind().iter().all(|(kind, names)| **names == removed(kind)) || Instant::now() > until {
            for (kind, names) in lost.by_kind() {
                assert_removals_are_listed(kind, names);
            }
            return;
        }
        std::thread::park_timeout(Duration::from_millis(500));
    }
}
