//! The view that operators, followers and load balancers have of the engines.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use plimsoll::TakeoverErrorKind;

use super::fixture::{Member, commit, leader, start_with_sockets};
use super::saves::overview;
use super::small;
use crate::support::{KillOnDrop, has_program, temp_dir, wait_for};
use crate::*;

also_with_bundles!(status_metrics_and_page_show_transactions_lag_and_checkpoints);

fn start(name: &str) -> (Cluster, [Member; 3]) {
    start_with(name, small(3, 2))
}

fn start_with(name: &str, options: ClusterOptions) -> (Cluster, [Member; 3]) {
    let mut cluster = with_streams(name, ClusterOptions { admin: true, ..options });
    start_with_sockets(&mut cluster);
    let members = [1, 2, 3].map(|id| Member::attach(&cluster, id, |options| options.may_lead = id != 3));
    (cluster, members)
}

fn get(cluster: &Cluster, at: usize, path: &str) -> String {
    let mut server = TcpStream::connect(cluster.config(NodeId(at as u32 + 1)).admin.listen.unwrap()).unwrap();
    write!(server, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    server.read_to_string(&mut response).unwrap();
    response
}

fn metric(cluster: &Cluster, at: usize, name: &str) -> Option<f64> {
    let prefix = format!("plimsoll_engine_{name} ");
    get(cluster, at, "/metrics").lines().find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
}

#[test]
fn status_metrics_and_page_show_transactions_lag_and_checkpoints() {
    let (cluster, members) = start("takeover-figures");
    members[2].observed().blocks = Some("apply");
    let mut records = 0;
    wait_for("the figures in status and on the page", || {
        records += commit(&members, 1, 10, 10).len();
        let at = leader(&members).0;
        let mut status = Command::new(cluster.program());
        let output = status.args(["status", "--json", "--config"]).arg(cluster.config_path(NODE)).output().unwrap();
        let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let page = get(&cluster, 0, "/overview.json");
        let page: serde_json::Value = serde_json::from_str(page.split_once("\r\n\r\n").unwrap().1).unwrap();
        let engines = &status["engines"];
        let figures = [
            &engines[at]["transactions_per_s"],
            &engines[at]["safe_p99_s"],
            &engines[2]["lag_s"],
            &page["nodes"][at]["safe_p99_us"],
        ];
        figures.iter().all(|figure| figure.as_f64() > Some(0.0))
            && metric(&cluster, at, "safe_seconds_count") > Some(0.0)
    });
    assert_eq!(metric(&cluster, 2, "transactions_total"), Some(0.0));
    assert_eq!(metric(&cluster, 2, "checkpoint_age_seconds"), None);

    members[2].observed().blocks = None;
    members[2].takeover.request_checkpoint();
    wait_for("the count", || metric(&cluster, 2, "transactions_total") == Some(records as f64));
    wait_for("the end of the lag", || metric(&cluster, 2, "lag_seconds") == Some(0.0));
    for name in ["checkpoint_age_seconds", "checkpoint_duration_seconds"] {
        wait_for(name, || metric(&cluster, 2, name) > Some(0.0));
    }
}

#[test]
fn thread_that_only_submits_is_timed_on_request() {
    let cluster = with_streams("takeover-timed", ClusterOptions { admin: true, ..small(1, 1) });
    let members = [Member::start(&cluster, 1, |options| options.times_all_threads = true)];
    wait_for("a time", || {
        let _ = members[0].takeover.submit(SHARD, leader(&members).1, b"unawaited");
        metric(&cluster, 0, "safe_seconds_count") > Some(0.0)
    });
}

#[test]
fn follower_that_asks_rarely_has_caught_up() {
    let (cluster, members) = start("takeover-rare-question");
    let patience = cluster.config(NODE).takeover_options().unwrap().patience;
    leader(&members);
    members[2].takeover.is_caught_up();
    wait_for("an answer that has not expired", || {
        std::thread::sleep(2 * patience);
        members[2].takeover.is_caught_up()
    });
}

#[test]
fn followers_and_the_route_name_the_leading_engine() {
    let (cluster, members) = start("takeover-address");
    let addresses = ["db1:5432".to_owned(), "x".repeat(255)];
    for invalid in ["x".repeat(256), "db 1".to_owned()] {
        assert_eq!(members[0].takeover.advertise(&invalid).unwrap_err().kind(), TakeoverErrorKind::Invalid);
    }
    let routes = || [0, 1, 2].map(|at| get(&cluster, at, "/health/leader").starts_with("HTTP/1.0 200"));
    for (at, address) in addresses.iter().enumerate() {
        members[at].takeover.advertise(address).unwrap();
        wait_for("the leader's address", || {
            members[at].takeover.request_lead();
            members[at..].iter().all(|member| member.takeover.leader_address().as_ref() == Some(address))
                && routes() == [at == 0, at == 1, false]
        });
        assert_eq!(overview(&cluster).engine_activities()[at].address.as_ref(), Some(address));
        let _ = members[at].takeover.stop(PATIENCE);
    }
    wait_for("no leader", || members[2].takeover.leader_address().is_none() && routes() == [false; 3]);
}

/// Relays connections to a server after a pause, as if its machine were busy. Returns the relay's port.
fn slow_relay(server: SocketAddr) -> u16 {
    fn pass(mut from: &TcpStream, mut to: &TcpStream) {
        _ = std::io::copy(&mut from, &mut to);
        _ = to.shutdown(Shutdown::Both);
    }
    fn relay(client: &TcpStream, server: SocketAddr) {
        std::thread::sleep(Duration::from_millis(300));
        let Ok(server) = TcpStream::connect(server) else { return };
        std::thread::scope(|scope| {
            scope.spawn(|| pass(client, &server));
            pass(&server, client);
        });
    }
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            std::thread::spawn(move || relay(&client, server));
        }
    });
    port
}

#[test]
fn haproxy_sends_clients_to_the_leading_engine() {
    if !has_program("haproxy") {
        return;
    }
    let (cluster, members) = start_with("takeover-haproxy", ClusterOptions { sealed: true, ..small(3, 2) });
    let directory = temp_dir();
    let front = directory.path().join("front");
    let mut config = include_str!("../../../deploy/haproxy.cfg").replace(":5000", front.to_str().unwrap());
    let security = &cluster.config(NODE).security;
    let joined = directory.path().join("plimsoll.pem");
    fs::write(&joined, [&security.certificate, &security.key].map(|file| fs::read(file).unwrap()).concat()).unwrap();
    config = config.replace("/etc/haproxy/ca.pem", security.ca[0].to_str().unwrap());
    config = config.replace("/etc/haproxy/plimsoll.pem", joined.to_str().unwrap());
    for id in 1..=3_u8 {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = slow_relay(cluster.config(NodeId(id.into())).admin.listen.unwrap());
        let place = format!("{} check port {port}", server.local_addr().unwrap());
        config = config.replace(&format!("db{id}:5432 check port 9464"), &place);
        std::thread::spawn(move || server.incoming().flatten().for_each(|mut client| drop(client.write_all(&[id]))));
    }
    assert!(!config.contains(" db"), "a server is not on the loopback interface: {config}");
    let file = directory.path().join("haproxy.cfg");
    fs::write(&file, config).unwrap();
    let _haproxy =
        KillOnDrop(Command::new("haproxy").args(["-db", "-f"]).arg(file).stderr(Stdio::null()).spawn().unwrap());
    let answer = || {
        let mut id = [0];
        UnixStream::connect(&front).and_then(|mut client| client.read_exact(&mut id)).ok().map(|()| id[0])
    };
    for (id, member) in (1..=2).zip(&members) {
        wait_for("only answers of the leader", || {
            member.takeover.request_lead();
            (0..6).all(|_| answer() == Some(id))
        });
        let _ = member.takeover.stop(PATIENCE);
    }
    wait_for("no answer", || (0..6).all(|_| answer().is_none()));
}
