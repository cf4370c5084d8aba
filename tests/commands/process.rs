//! A node process survives problems with its standard error, terminal, file descriptors and network.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt as _;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use plimsoll::address::Address;
use plimsoll::client::{Client, Submit};
use plimsoll::local::Cluster;
use plimsoll::types::{LaneId, ShardId, StoreId};
use plimsoll::wire::hello::{Extensions, Greeting, Hello, HelloError};
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
use rustix::process::{Pid, Signal, kill_process};

use super::{NODE_1, binary, small};
use crate::configured;
use crate::support::{KillOnDrop, PATIENCE, wait_for, wait_for_some};

/// A node that the test starts itself, not its cluster.
struct NodeChild(KillOnDrop);

impl NodeChild {
    /// Starts node 1. The command line begins with `before`.
    fn start(cluster: &Cluster, before: &[&str], stderr: impl Into<Stdio>) -> NodeChild {
        cluster.create().unwrap();
        let binary = binary().display().to_string();
        let config = cluster.config_path(NODE_1).display().to_string();
        let words = [before, &[&binary, "node", "--with-parent", "--config", &config]].concat();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
        NodeChild(KillOnDrop(command.spawn().unwrap()))
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }

    fn stop(mut self) -> ExitStatus {
        self.signal(Signal::TERM);
        wait_for_some("the node ends", || self.0.try_wait().unwrap())
    }
}

fn one_node(name: &str) -> Cluster {
    configured(name, &small(1))
}

fn connect(cluster: &Cluster) -> Client {
    wait_for_some("the node accepts clients", || Client::connect(cluster.client_options()).ok())
}

/// Returns a file for a node's standard error, and a function that reads it.
fn stderr_file(cluster: &Cluster) -> (File, impl Fn() -> String) {
    let path = cluster.directory().join("lines");
    (File::create(&path).unwrap(), move || std::fs::read_to_string(&path).unwrap())
}

#[track_caller]
fn commit(client: &mut Client, count: usize, bytes: usize) {
    let payload = vec![7; bytes];
    for _ in 0..count {
        client.submit(Submit::new(ShardId(0), &payload)).unwrap();
        let mut ends = Vec::new();
        wait_for("a record is committed", || client.poll(Duration::from_millis(100), &mut ends) > 0);
        assert!(ends.iter().all(|end| end.outcome.is_committed()), "{ends:?}");
    }
}

fn greet(cluster: &Cluster) -> (TcpStream, Greeting) {
    let config = cluster.config(NODE_1);
    let mut socket =
        TcpStream::connect(config.own_member().unwrap().client_of(LaneId(0)).socket_addr().unwrap()).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let (node, to, store) = (None, None, StoreId(0));
    let extensions = Extensions::CLIENT;
    let hello = Hello { cluster: config.cluster_id(), node, store, to, lane: LaneId(0), lanes: 1, extensions };
    socket.write_all(&Greeting::Hello(hello).encode()).unwrap();
    let mut greeting = [0; 96];
    socket.read_exact(&mut greeting).unwrap();
    (socket, Greeting::decode(&greeting).unwrap())
}

fn provoke_log_lines(cluster: &Cluster) {
    for _ in 0..50 {
        let mut socket = TcpStream::connect(cluster.config(NODE_1).own_member().unwrap().client_of(LaneId(0))).unwrap();
        socket.write_all(&[b'x'; 64]).unwrap();
        // The node logs the reason before it closes the connection.
        let _ = socket.read(&mut [0; 1]);
    }
}

/// Fills a pipe, as if its reader had stopped.
fn fill(writer: impl AsFd) {
    let flags = fcntl_getfl(&writer).unwrap();
    fcntl_setfl(&writer, flags | OFlags::NONBLOCK).unwrap();
    while rustix::io::write(&writer, &[b'.'; 4096]).is_ok() {}
    fcntl_setfl(&writer, flags).unwrap();
}

#[test]
fn node_works_and_stops_if_its_log_lines_cannot_be_written() {
    let (_, closed) = std::io::pipe().unwrap();
    let (_unread, full) = std::io::pipe().unwrap();
    fill(&full);
    let device = File::options().write(true).open("/dev/full").unwrap();
    for (what, stderr) in [("closed", closed.into()), ("not read", full.into()), ("full", Stdio::from(device))] {
        let cluster = one_node("lines");
        let node = NodeChild::start(&cluster, &["env"], stderr);
        let mut client = connect(&cluster);
        provoke_log_lines(&cluster);
        commit(&mut client, 10, 100);
        assert_eq!(node.stop().code(), Some(0), "{what}");
    }
}

#[test]
fn node_that_cannot_start_exits_even_if_its_error_is_not_read() {
    let cluster = one_node("unread");
    std::fs::write(cluster.config_path(NODE_1), "nonsense").unwrap();
    let (_unread, full) = std::io::pipe().unwrap();
    fill(&full);
    let mut node = NodeChild::start(&cluster, &["env"], full);
    assert_eq!(wait_for_some("the node exits", || node.0.try_wait().unwrap()).code(), Some(2));
}

#[test]
fn log_lines_for_the_journal_start_with_a_severity() {
    let cluster = one_node("journal");
    let (file, lines) = stderr_file(&cluster);
    let stat = file.metadata().unwrap();
    let stream = format!("JOURNAL_STREAM={}:{}", stat.dev(), stat.ino());
    let node = NodeChild::start(&cluster, &["env", &stream], file);
    drop(connect(&cluster));
    provoke_log_lines(&cluster);
    assert_eq!(node.stop().code(), Some(0));
    let lines = lines();
    assert!(lines.lines().all(|line| line.starts_with('<') && line[2..].starts_with(">plimsoll: ")), "{lines}");
    assert!(lines.contains("<4>") && lines.contains("<6>"), "{lines}");
}

#[test]
fn node_ignores_the_hangup_of_its_terminal() {
    let cluster = one_node("hangup");
    let node = NodeChild::start(&cluster, &["env"], Stdio::null());
    let mut client = connect(&cluster);
    for _ in 0..3 {
        node.signal(Signal::HUP);
        commit(&mut client, 3, 100);
    }
    assert_eq!(node.stop().code(), Some(0));
}

/// Sets an address from the range for documentation, which no machine has.
fn use_missing_address(address: &mut Address) {
    *address = format!("192.0.2.1:{}", address.port()).parse().unwrap();
}

#[test]
fn node_waits_until_its_address_exists() {
    let mut cluster = one_node("address");
    cluster.skip_create();
    cluster.reconfigure(NODE_1, |config| use_missing_address(&mut config.members[0].peer)).unwrap();
    cluster.reconfigure(NODE_1, |config| config.security.insecure = true).unwrap();
    let (file, lines) = stderr_file(&cluster);
    let mut node = NodeChild::start(&cluster, &["env"], file);
    wait_for("the node reports the address", || lines().contains("Waiting until"));
    assert!(node.0.try_wait().unwrap().is_none(), "{}", lines());
    assert!(!cluster.config(NODE_1).data_dir.exists(), "the data directory was created");
    assert_eq!(node.stop().code(), Some(0));
    let lines = lines();
    assert!(lines.contains("192.0.2.1") && lines.lines().count() == 1, "{lines}");
}

#[test]
fn node_starts_when_its_address_appears() {
    let mut cluster = one_node("late");
    // In a separate network namespace the test can add the address to the loopback device.
    let unshare = ["unshare", "--map-root-user", "--net"];
    let (begin, add_address) = ("ip link set lo up", "ip address add 192.0.2.1/32 dev lo");
    let script = format!("{begin} && {add_address}");
    let mut trial = Command::new(unshare[0]);
    trial.args(&unshare[1..]).args(["sh", "-c", &script]);
    if crate::support::require_success("iproute2 and a network namespace", &mut trial).is_none() {
        return;
    }
    cluster
        .reconfigure(NODE_1, |config| {
            use_missing_address(&mut config.members[0].peer);
            use_missing_address(&mut config.members[0].client);
            config.security.insecure = true;
        })
        .unwrap();
    let (file, lines) = stderr_file(&cluster);
    let flag = cluster.directory().join("network-is-up");
    let later = format!("(until test -e {}; do sleep 0.1; done; {add_address}) &", flag.display());
    let script = format!("{begin}; {later} exec \"$0\" \"$@\"");
    let node = NodeChild::start(&cluster, &[&unshare[..], &["sh", "-c", &script]].concat(), file);
    wait_for("the node reports the address", || lines().contains("Waiting until"));
    File::create(flag).unwrap();
    wait_for("the shard has a leader", || lines().contains("node 1 leads"));
    assert_eq!(node.stop().code(), Some(0), "{}", lines());
}

#[test]
fn clients_leave_descriptors_to_the_log() {
    let cluster = one_node("descriptors");
    let node = NodeChild::start(&cluster, &["sh", "-c", "ulimit -n 512; exec \"$0\" \"$@\""], Stdio::null());
    let mut client = connect(&cluster);
    let mut accepted = Vec::new();
    let rejection = loop {
        assert!(accepted.len() < 512, "the node has more clients than descriptors");
        match greet(&cluster) {
            (socket, Greeting::Welcome(_)) => accepted.push(socket),
            (_, greeting) => break greeting,
        }
    };
    assert_eq!(rejection, Greeting::Reject(HelloError::TooManyClients));
    assert!(accepted.len() >= 100, "only {} clients", accepted.len());
    // Silent connections use descriptors, too, and must also leave enough for the log.
    let address = cluster.config(NODE_1).own_member().unwrap().client_of(LaneId(0)).socket_addr().unwrap();
    let silent: Vec<TcpStream> = (0..200).map(|_| TcpStream::connect(address).unwrap()).collect();
    // Needs several segments, each with its own descriptor.
    commit(&mut client, 70, 1 << 20);
    drop((accepted, silent));
    wait_for("new clients are accepted", || matches!(greet(&cluster).1, Greeting::Welcome(_)));
    assert_eq!(node.stop().code(), Some(0));
}
