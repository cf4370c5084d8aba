//! The endpoints for operators: `/metrics`, `/health/live` and `/health/ready`, and the replies to invalid requests.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use plimsoll::client::{Client, Submit};
use plimsoll::config::LinkKind;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{NodeId, ShardId};
use plimsoll::wire::datagram::{MAGIC, SessionHeader, encode_data_header};

use crate::ledger::await_outcomes;
use crate::{cluster, small, wait_for};

fn http_request(address: SocketAddr, bytes: &[u8]) -> (u16, String, String) {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    socket.write_all(bytes).unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no header: {response:?}"));
    let status = head.strip_prefix("HTTP/1.1 ").and_then(|rest| rest.get(..3)).unwrap().parse().unwrap();
    assert!(head.contains(&format!("\r\nContent-Length: {}\r\n", body.len())), "{head}");
    (status, head.to_owned(), body.to_owned())
}

pub(crate) fn get(cluster: &Cluster, node: NodeId, path: &str) -> (u16, String, String) {
    http_request(metrics_address(cluster, node), format!("GET {path} HTTP/1.1\r\nHost: node\r\n\r\n").as_bytes())
}

fn metrics_address(cluster: &Cluster, node: NodeId) -> SocketAddr {
    cluster.config(node).admin.listen.unwrap()
}

struct ScrapedMetrics(BTreeMap<String, f64>);

impl ScrapedMetrics {
    /// Reads a node's metrics, and checks the format: each family occurs once, after its help and type.
    fn scrape(cluster: &Cluster, node: NodeId) -> ScrapedMetrics {
        let (status, head, body) = get(cluster, node, "/metrics");
        assert_eq!(status, 200, "{head}");
        assert!(head.contains("\r\nContent-Type: text/plain; version=0.0.4; charset=utf-8\r\n"), "{head}");
        assert!(body.ends_with('\n'));
        let mut metrics = BTreeMap::new();
        let mut families = BTreeSet::new();
        let (mut family, mut kind) = ("", "");
        for line in body.lines() {
            if let Some(help) = line.strip_prefix("# HELP ") {
                family = help.split_once(' ').unwrap().0;
                assert!(families.insert(family), "{family} occurs twice");
            } else if let Some(text) = line.strip_prefix("# TYPE ") {
                kind = text.strip_prefix(family).unwrap().trim();
                let is_counter = kind == "counter" && family.ends_with("_total");
                assert!(is_counter || kind == "gauge" || kind == "histogram", "{line}");
            } else {
                let (name, value) = line.rsplit_once(' ').unwrap();
                let plain = name.split('{').next().unwrap();
                let suffix = plain.strip_prefix(family).unwrap();
                let suffixes = if kind == "histogram" { &["_bucket", "_sum", "_count"][..] } else { &[""] };
                assert!(suffixes.contains(&suffix) && !kind.is_empty(), "{line}");
                let value: f64 = value.parse().unwrap();
                assert_eq!(metrics.insert(name.to_owned(), value), None, "{name} occurs twice");
            }
        }
        assert!(families.len() > 40, "{body}");
        ScrapedMetrics(metrics)
    }

    #[track_caller]
    fn value(&self, name: &str) -> f64 {
        *self.0.get(name).unwrap_or_else(|| panic!("{name} is not among {:#?}", self.0.keys()))
    }
}

fn await_value(cluster: &Cluster, node: NodeId, name: &str, expected: f64) {
    wait_for(format!("node {node} reports {name} = {expected}"), || {
        ScrapedMetrics::scrape(cluster, node).value(name) == expected
    });
}

fn submit(cluster: &Cluster, shard: ShardId, count: usize) {
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let mut ends = Vec::new();
    for number in 0..count {
        client.submit(Submit::new(shard, format!("record {number}").as_bytes())).unwrap();
    }
    await_outcomes(&mut client, count, &mut ends);
    assert!(ends.iter().all(|end| end.outcome.is_committed()), "{ends:?}");
}

const COMMIT: &str = "plimsoll_raft_commit_index{lane=\"1\",shard=\"1\"}";
const TERM: &str = "plimsoll_raft_term{lane=\"1\",shard=\"1\"}";
const LEADS: &str = "plimsoll_raft_is_leader{lane=\"1\",shard=\"1\"}";

#[test]
fn metrics_match_committed_records() {
    let shape = ClusterOptions { lanes: 2, shards: 3, admin: true, ..small() };
    let mut cluster = cluster("metrics", &shape);
    cluster.start_all().unwrap();
    let ids = cluster.ids();
    let count = 100;
    // Retries if the leader changes: its successor appends an entry of its own, which the counts below exclude.
    let mut attempts = 0..5;
    let (leader, before, after, all) = loop {
        attempts.next().expect("the leader changes too often");
        let leader = cluster.await_leaders().unwrap()[1];
        let before = ScrapedMetrics::scrape(&cluster, leader);
        submit(&cluster, ShardId(1), count);
        let after = ScrapedMetrics::scrape(&cluster, leader);
        for &id in &ids {
            wait_for("every node commits the records", || {
                ScrapedMetrics::scrape(&cluster, id).value(COMMIT) >= after.value(COMMIT)
            });
        }
        let all: Vec<ScrapedMetrics> = ids.iter().map(|id| ScrapedMetrics::scrape(&cluster, *id)).collect();
        let stayed = |metrics: &ScrapedMetrics| metrics.value(TERM) == before.value(TERM);
        if before.value(LEADS) == 1.0 && stayed(&after) && all.iter().all(stayed) {
            break (leader, before, after, all);
        }
    };
    let grown = |name: &str| after.value(name) - before.value(name);
    for name in ["commit", "applied", "last"] {
        let name = format!("plimsoll_raft_{name}_index{{lane=\"1\",shard=\"1\"}}");
        assert_eq!(grown(&name), count as f64, "{name}");
    }
    assert!(grown("plimsoll_log_written_bytes_total{lane=\"1\"}") >= (count * 64) as f64);
    assert!(grown("plimsoll_log_writes_total{lane=\"1\"}") >= 1.0);
    assert!(grown("plimsoll_turns_total{lane=\"1\"}") >= 1.0);
    assert!(grown("plimsoll_client_frames_received_total{lane=\"1\"}") >= 1.0);
    assert!(grown("plimsoll_clients_accepted_total{lane=\"1\"}") >= 1.0);
    assert_eq!(after.value("plimsoll_disk_no_space{lane=\"1\"}"), 0.0);
    assert_eq!(after.value("plimsoll_submits_waiting{lane=\"1\",shard=\"1\"}"), 0.0);
    assert!(after.value("plimsoll_turn_longest_seconds{lane=\"1\"}") > 0.0);
    let end = after.value("plimsoll_log_pinned_bytes{lane=\"1\"}");
    assert!(end > 0.0 && end < after.value("plimsoll_log_capacity_bytes{lane=\"1\"}"));

    for (&id, metrics) in ids.iter().zip(&all) {
        assert_eq!(metrics.value(COMMIT), after.value(COMMIT), "node {id}");
        assert_eq!(metrics.value(LEADS), f64::from(u8::from(id == leader)), "node {id}");
        assert_eq!(metrics.value("plimsoll_raft_leader{lane=\"1\",shard=\"1\"}"), f64::from(leader.0));
        assert_eq!(metrics.value("plimsoll_lane_up{lane=\"0\"}"), 1.0);
        for peer in ids.iter().filter(|peer| **peer != id) {
            let link = cluster.config(id).links[0];
            let name = format!("plimsoll_link_taken{{lane=\"1\",peer=\"{peer}\",link=\"{link}\"}}");
            await_value(&cluster, id, &name, 1.0);
        }
        let info: Vec<_> = metrics.0.keys().filter(|name| name.starts_with("plimsoll_node_info{")).collect();
        assert!(info.len() == 1 && info[0].contains(&format!("node=\"{id}\"")), "{info:?}");
        let shards = metrics.0.keys().filter(|name| name.starts_with("plimsoll_raft_term{")).count();
        assert_eq!(shards, 3);
    }
    // Each shard has exactly one leader, except during an election.
    for shard in 0..3 {
        let name = format!("plimsoll_raft_is_leader{{lane=\"{}\",shard=\"{shard}\"}}", shard % 2);
        wait_for("one of three nodes leads", || {
            ids.iter().map(|id| ScrapedMetrics::scrape(&cluster, *id).value(&name)).sum::<f64>() == 1.0
        });
    }
    for &id in &ids {
        wait_for("the node is ready", || get(&cluster, id, "/health/ready").0 == 200);
    }
}

#[test]
fn node_without_a_quorum_lives_and_is_not_ready() {
    let shape = ClusterOptions { lanes: 2, shards: 3, admin: true, ..small() };
    let mut cluster = cluster("ready", &shape);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let (last, others) = (NodeId(1), [NodeId(2), NodeId(3)]);
    wait_for("the node is ready", || get(&cluster, last, "/health/ready").0 == 200);
    for other in others {
        cluster.kill(other).unwrap();
    }
    for path in ["/health", "/health/ready"] {
        wait_for("the response names the shards of both lanes", || {
            let why = "lane 0: 2 shards without a leader\nlane 1: 1 shards without a leader\n";
            let (status, _, body) = get(&cluster, last, path);
            status == 503 && body == why
        });
    }
    let (status, _, body) = get(&cluster, last, "/health/live");
    assert_eq!((status, body.as_str()), (200, "ok\n"), "the node is alive: a restart would not help");
    assert!(ScrapedMetrics::scrape(&cluster, last).value("plimsoll_shards_without_leader{lane=\"1\"}") == 1.0);
    cluster.start_all().unwrap();
    wait_for("the node is ready again", || get(&cluster, last, "/health/ready").0 == 200);
}

#[test]
fn dropped_datagrams_and_connections_are_counted() {
    let shape = ClusterOptions { links: vec![LinkKind::Udp, LinkKind::Tcp], admin: true, ..small() };
    let mut cluster = cluster("counted", &shape);
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let port = cluster.config(leader).own_member().unwrap().peer.socket_addr().unwrap();
    let before = ScrapedMetrics::scrape(&cluster, leader);

    // Garbage, and a valid datagram of an unknown session.
    let socket = UdpSocket::bind((port.ip(), 0)).unwrap();
    let body = [7; 200];
    let stranger = SessionHeader { session: 77, number: 0, limit: 0 };
    let garbage = [&MAGIC.to_le_bytes()[..], &body].concat();
    let alien = [&encode_data_header(stranger, body.len())[..], &body].concat();
    let mut counted = Vec::new();
    for (reason, bytes, times) in [("malformed", garbage, 3), ("alien", alien, 2)] {
        for _ in 0..times {
            socket.send_to(&bytes, port).unwrap();
        }
        let name = format!("plimsoll_link_datagrams_dropped_total{{lane=\"0\",link=\"udp\",reason=\"{reason}\"}}");
        await_value(&cluster, leader, &name, before.value(&name) + f64::from(times));
        counted.push((name, f64::from(times)));
    }
    let name = "plimsoll_link_connections_dropped_total{lane=\"0\",link=\"tcp\",reason=\"malformed\"}";
    let mut stream = TcpStream::connect(port).unwrap();
    stream.write_all(&[7; 64]).unwrap();
    await_value(&cluster, leader, name, before.value(name) + 1.0);
    counted.push((name.to_owned(), 1.0));

    let after = ScrapedMetrics::scrape(&cluster, leader);
    for (name, times) in counted {
        assert_eq!(after.value(&name) - before.value(&name), times, "{name}");
    }
}

#[test]
fn metrics_server_rejects_malformed_requests() {
    let mut cluster = cluster("asked", &ClusterOptions { admin: true, ..small() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let id = NodeId(1);
    let address = metrics_address(&cluster, id);
    let (status, head, body) = get(&cluster, id, "/health/live");
    assert_eq!((status, body.as_str()), (200, "ok\n"), "{head}");
    for path in ["/other", "/metrics/", "/healthy", "/../metrics"] {
        assert_eq!(get(&cluster, id, path).0, 404, "{path}");
    }
    for method in ["POST", "HEAD", "DELETE"] {
        let (status, head, _) =
            http_request(address, format!("{method} /metrics HTTP/1.1\r\nHost: a\r\n\r\n").as_bytes());
        assert!(status == 405 && head.contains("\r\nAllow: GET\r\n"), "{method}: {head}");
    }
    // Also requests longer than the server reads: it must still respond.
    let long = [&[b'x'; 100_000][..], b" / HTTP/1.1\r\n\r\n"].concat();
    let headers = [b"GET /metrics HTTP/1.1\r\nHost: a\r\nX: ".to_vec(), vec![b'x'; 100_000]].concat();
    let noise: Vec<u8> = (0..50_000_u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 13) as u8).collect();
    for (what, bytes, expected) in [
        ("noise", &noise[..], 400),
        ("no line", &b"\x00\r\n\r\n"[..], 400),
        ("another protocol", &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], 400),
        ("no host", &b"GET /metrics HTTP/1.1\r\n\r\n"[..], 400),
        ("a long line", &long[..], 431),
        ("long headers", &headers[..], 431),
    ] {
        assert_eq!(http_request(address, bytes).0, expected, "{what}");
    }
    // Half a request; an empty connection; and many silent connections, which must not block later clients for ever.
    let mut half = TcpStream::connect(address).unwrap();
    half.write_all(b"GET /metr").unwrap();
    half.shutdown(Shutdown::Write).unwrap();
    let mut response = String::new();
    half.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
    let silent: Vec<TcpStream> = (0..50).map(|_| TcpStream::connect(address).unwrap()).collect();
    drop(silent);
    assert_eq!(get(&cluster, id, "/health/live").0, 200);
    assert_eq!(cluster.try_wait(id).unwrap(), None);
    assert!(ScrapedMetrics::scrape(&cluster, id).value("plimsoll_turns_total{lane=\"0\"}") > 0.0);
}

#[test]
fn node_does_not_start_if_its_metrics_port_is_in_use() {
    let mut cluster = cluster("admin-port", &ClusterOptions { nodes: 1, admin: true, ..small() });
    let id = NodeId(1);
    let address = metrics_address(&cluster, id);
    let _taken = TcpListener::bind(address).unwrap();
    cluster.skip_create();
    cluster.start(id).unwrap();
    assert_eq!(cluster.wait(id).unwrap().code(), Some(2));
    let log = cluster.log_tail(id);
    assert!(log.contains(&format!("{address} (for admin) is in use")), "{log}");
    assert!(!cluster.config(id).data_dir.exists(), "the data directory was created");
}
