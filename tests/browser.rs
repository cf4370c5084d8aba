//! The page of the HTTP server, in a browser. Needs Chromium: `cargo test --test browser`.
#![allow(clippy::unwrap_used)]

mod support;

use std::fmt;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::types::NodeId;
use plimsoll::{Engine, Node, SafeRecord, Takeover};

use crate::support::{PATIENCE, cluster_dir, temp_dir, wait_for};

fn get(address: SocketAddr, path: &str) -> String {
    let mut server = TcpStream::connect(address).unwrap();
    server.set_read_timeout(Some(PATIENCE)).unwrap();
    write!(server, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    server.read_to_string(&mut response).unwrap();
    response.split_once("\r\n\r\n").unwrap().1.to_owned()
}

/// Returns the page's document, after its script has run.
fn render(address: SocketAddr) -> String {
    let profile = temp_dir();
    let mut chromium = Command::new("chromium");
    chromium.args([
        "--headless",
        "--disable-gpu",
        "--disable-quic",
        "--no-first-run",
        "--disable-background-networking",
    ]);
    if rustix::process::geteuid().is_root() {
        chromium.arg("--no-sandbox");
    }
    chromium.arg(format!("--user-data-dir={}", profile.path().display()));
    chromium.args(["--virtual-time-budget=5000", "--dump-dom", &format!("http://{address}/")]);
    String::from_utf8(chromium.output().expect("Chromium is installed").stdout).unwrap()
}

struct Sink;

impl Engine for Sink {
    fn apply(&mut self, _: SafeRecord<'_>) -> std::io::Result<()> {
        Ok(())
    }
}

#[test]
fn page_shows_the_whole_cluster() {
    let small = ClusterOptions { segment_mib: 16, capacity_mib: 512, chunks: 8, ..ClusterOptions::default() };
    let shape = ClusterOptions { admin: true, tune: relax_timeouts, ..small };
    let mut cluster = Cluster::new(Path::new(env!("CARGO_BIN_EXE_plimsoll")), &cluster_dir("page"), &shape).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let address = cluster.config(NodeId(1)).admin.listen.unwrap();
    // The first request starts to collect the data.
    let what = fmt::from_fn(|f| write!(f, "the node collects an overview{}", cluster.all_log_tails()));
    wait_for(what, || get(address, "/overview.json") != "null");
    let page = render(address);
    assert!(page.contains(r#"class="well">all is well: 3 of 3 nodes answer"#), "{page}");
    assert!(page.contains(&format!(r#"<h1 id="cluster">{}</h1>"#, cluster.config(NodeId(1)).cluster)), "{page}");
    assert_eq!(page.matches("<span>now</span>").count(), 4, "each chart has axes: {page}");
    assert_eq!(page.matches("<svg").count(), 4, "{page}");
    assert_eq!(page.matches("<tr>").count(), 1 + 3, "{page}");
}

#[test]
fn page_shows_the_engines() {
    let shape = ClusterOptions { nodes: 1, admin: true, segment_mib: 8, capacity_mib: 48, ..ClusterOptions::default() };
    let cluster = Cluster::new(Path::new(env!("CARGO_BIN_EXE_plimsoll")), &cluster_dir("engines"), &shape).unwrap();
    let mut config = cluster.config(NodeId(1)).clone();
    config.engine.streams = true;
    let address = config.admin.listen.unwrap();
    Node::create_empty(&config, false).unwrap();
    let node = Node::start(config).unwrap();
    let takeover = Takeover::new(node.takeover_options()).unwrap();
    takeover.advertise("<b>db1</b>:5432").unwrap();
    takeover.start(Sink).unwrap();
    wait_for("a leading engine", || get(address, "/overview.json").contains(r#""engine":"leading""#));
    let page = render(address);
    assert!(page.contains(r#"data-name="address">&lt;b&gt;db1"#) && page.contains(r#"data-name="tx/s">0<"#), "{page}");
    assert_eq!(page.matches("<svg").count(), 8, "{page}");
    takeover.stop(PATIENCE).unwrap();
}
