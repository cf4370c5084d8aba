//! Two whole nodes in different networks, with the kernel as the router between them.

use std::fs;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::namespaces::{Network, ip, marks, within};
use crate::support::{KillOnDrop, PATIENCE, temp_dir};

const PLIMSOLL: &str = env!("CARGO_BIN_EXE_plimsoll");

/// Node n is in network 10.9.n.0/24, where the router is host 254, DPDK host 1 and the node's kernel host 2.
fn route(network: &Network) {
    let router = &network.hub;
    assert!(within(router, "sh").args(["-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"]).status().unwrap().success());
    for (at, namespace) in network.nodes.iter().enumerate() {
        let node = at + 1;
        ip(&format!("-n {router} link set v{at} nomaster")).unwrap();
        ip(&format!("-n {router} addr add 10.9.{node}.254/24 dev v{at}")).unwrap();
        ip(&format!("-n {namespace} link set lo up")).unwrap();
        ip(&format!("-n {namespace} addr add 10.9.{node}.2/24 dev eth0")).unwrap();
        ip(&format!("-n {namespace} route add default via 10.9.{node}.254")).unwrap();
    }
}

fn config(directory: &Path, node: u32) -> String {
    let data = directory.join(format!("data-{node}")).display().to_string();
    format!(
        r#"cluster = "routed"
node = {node}
data_dir = "{data}"
link = ["dpdk"]
security = {{ insecure = true }}
memory = {{ buffer_mib = 16 }}
log = {{ segment_mib = 8, capacity_mib = 16 }}
raft = {{ election_timeout_ms = 1000 }}
admin = {{ listen = "10.9.{node}.2:7300" }}
member = [
    {{ id = 1, peer = "10.9.1.2:7100", client = "10.9.1.2:7200" }},
    {{ id = 2, peer = "10.9.2.2:7100", client = "10.9.2.2:7200" }},
]

[dpdk]
eal = ["--no-huge", "--no-pci", "--vdev=net_af_packet0,iface=eth0"]
dscp = 26

[[dpdk.port]]
name = "net_af_packet0"
address = "10.9.{node}.1/24"
gateway = "10.9.{node}.254"
queue_frames = 500
"#
    )
}

fn peer(node: u32) -> String {
    format!("[[dpdk.peer]]\nid = {node}\naddress = \"10.9.{node}.1\"\n")
}

/// Runs a command until it succeeds.
#[track_caller]
fn retry(command: &mut Command) -> String {
    let began = Instant::now();
    loop {
        let Output { status, stdout, stderr } = command.output().unwrap();
        if status.success() {
            return String::from_utf8(stdout).unwrap();
        }
        assert!(began.elapsed() < PATIENCE, "{command:?}: {}", String::from_utf8_lossy(&stderr));
        std::thread::sleep(Duration::from_millis(50));
    }
}

#[test]
fn nodes_commit_through_a_gateway_and_gain_a_peer_behind_it() {
    if !crate::support::has_program("curl") {
        return;
    }
    let Some(network) = Network::new("routed", 2) else { return };
    route(&network);
    let temporary = temp_dir();
    let directory = temporary.path();
    let paths = [1, 2].map(|node| directory.join(format!("{node}.toml")).display().to_string());
    fs::write(&paths[0], config(directory, 1)).unwrap();
    fs::write(&paths[1], config(directory, 2) + &peer(1)).unwrap();
    assert!(Command::new(PLIMSOLL).args(["create", "--config", &paths[0]]).status().unwrap().success());
    let log = directory.join("1.log").display().to_string();
    let start = |at: usize, log: Stdio| {
        KillOnDrop(
            within(&network.nodes[at], PLIMSOLL).args(["node", "--config", &paths[at]]).stderr(log).spawn().unwrap(),
        )
    };
    let nodes = [start(0, fs::File::create(&log).unwrap().into()), start(1, Stdio::null())];

    retry(Command::new("grep").args(["-q", "DPDK port net_af_packet0: link up", &log]));
    let metrics = retry(within(&network.hub, "curl").args(["-sf", "--noproxy", "*", "http://10.9.1.2:7300/metrics"]));
    let is_drop = |line: &str| line.contains("port=\"net_af_packet0\"") && line.contains("reason=\"port_missed\"");
    assert!(metrics.lines().any(is_drop), "{metrics}");
    let lines = fs::read_to_string(&log).unwrap();
    assert!(lines.contains("gateway 10.9.1.254") && lines.contains("rounded up to 512"), "{lines}");

    fs::write(&paths[0], config(directory, 1) + &peer(2)).unwrap();
    kill_process(Pid::from_child(&nodes[0]), Signal::HUP).unwrap();
    let append = format!("echo record | {PLIMSOLL} append --timeout 5 --config {}", paths[0]);
    retry(within(&network.hub, "sh").args(["-c", &append]));
    assert_eq!(marks(&network, "v0"), "vlan=0 priority=0 dscp=26");
}
