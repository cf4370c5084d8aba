//! Three nodes in separate network namespaces on one Ethernet. DPDK's ports use kernel interfaces (af_packet). A
//! further host uses the kernel's own network stack.

use std::process::Command;

use crate::harness::{Process, number};

/// Network namespaces of one test, joined by a bridge in the first one. They are removed when this value is dropped.
pub(crate) struct Network {
    pub(crate) hub: String,
    pub(crate) nodes: Vec<String>,
}

pub(crate) fn ip(arguments: &str) -> Result<(), String> {
    let ran = Command::new("ip").args(arguments.split(' ')).output().map_err(|error| format!("ip: {error}"))?;
    if ran.status.success() {
        return Ok(());
    }
    Err(format!("ip {arguments}: {}", String::from_utf8_lossy(&ran.stderr).trim()))
}

/// Returns a command that runs a program in a namespace.
pub(crate) fn within(namespace: &str, program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace, program]);
    command
}

/// Returns VLAN, priority and DSCP of the next datagram of lane 0 on an interface of the hub.
pub(crate) fn marks(network: &Network, interface: &str) -> String {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/dpdk/sniff.py");
    let ran = within(&network.hub, "python3").args([script, interface]).output().unwrap();
    assert!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    String::from_utf8_lossy(&ran.stdout).trim().to_owned()
}

impl Network {
    /// Skips if this process may not create network namespaces.
    pub(crate) fn new(test: &str, nodes: usize) -> Option<Network> {
        let name = |what: &str| format!("plimsoll-{}-{test}-{what}", std::process::id());
        let network = Network { hub: name("hub"), nodes: (0..nodes).map(|node| name(&node.to_string())).collect() };
        crate::support::require("root and iproute2", ip(&format!("netns add {}", network.hub)))?;
        network.build().unwrap();
        Some(network)
    }

    fn build(&self) -> Result<(), String> {
        let hub = &self.hub;
        ip(&format!("-n {hub} link add br0 type bridge"))?;
        ip(&format!("-n {hub} addr add 10.9.7.100/24 dev br0"))?;
        ip(&format!("-n {hub} link set br0 up"))?;
        for (number, node) in self.nodes.iter().enumerate() {
            ip(&format!("netns add {node}"))?;
            ip(&format!("-n {hub} link add v{number} type veth peer name eth0 netns {node}"))?;
            ip(&format!("-n {hub} link set v{number} master br0 up"))?;
            ip(&format!("-n {node} link set eth0 up"))?;
        }
        Ok(())
    }

    fn start(&self, node: usize, rest: &[&str]) -> Process {
        let mut args = vec![
            "eal=--no-huge".to_owned(),
            "eal=--no-pci".to_owned(),
            "eal=--vdev=net_af_packet0,iface=eth0,qpairs=2".to_owned(),
            format!("port=net_af_packet0,10.9.7.{},24", node + 1),
            "lanes=2".to_owned(),
        ];
        args.extend(rest.iter().map(|&text| text.to_owned()));
        Process::start(&format!("node {node}"), Some(&self.nodes[node]), &args)
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for namespace in self.nodes.iter().chain([&self.hub]) {
            let _ = ip(&format!("netns del {namespace}"));
        }
    }
}

/// The kernel distributes datagrams over both queues. A lane forwards those that belong to the other.
#[test]
fn three_nodes_and_a_foreign_host_share_an_ethernet() {
    let Some(network) = Network::new("plain", 3) else { return };
    let mut echoes = [1, 2].map(|node| network.start(node, &["be=echo"]));
    for echo in &mut echoes {
        echo.expect("open");
        echo.expect("open");
    }
    let mut client = network.start(0, &["be=client", "peer=10.9.7.2", "peer=10.9.7.3", "rounds=2000", "bytes=1472"]);
    for _ in 0..2 {
        assert_eq!(number(&client.expect("done"), "answered"), 4000);
    }
    send_foreign_frames(&network);
    let [mut echo, mut other] = echoes;
    link_down_and_up(&network, &mut echo);
    ip(&format!("-n {} link del eth0", network.nodes[2])).unwrap();
    other.expect("unreachable 10.9.7.1");
    other.assert_alive();
    client.end();
    echo.stop();
    let counters = [echo.expect("counters"), echo.expect("counters")];
    // More than five, because the kernel itself sends some. It reassembles fragments, so these are not counted.
    for reason in ["IpChecksum", "UdpChecksum", "Options", "Vlan"] {
        let dropped: u64 = counters.iter().map(|line| number(line, reason)).sum();
        assert!((5..10).contains(&dropped), "{reason}: {counters:?}");
    }
    for event in ["arp_answered", "forwarded"] {
        assert!(counters.iter().map(|line| number(line, event)).sum::<u64>() > 0, "{counters:?}");
    }
    echo.end();
    other.end();
}

#[test]
fn nodes_of_a_vlan_reach_only_each_other() {
    let Some(network) = Network::new("vlan", 3) else { return };
    let mut member = network.start(1, &["be=echo", "vlan=7", "dscp=26"]);
    let mut stranger = network.start(2, &["be=echo", "vlan=8"]);
    for echo in [&mut member, &mut stranger] {
        echo.expect("open");
        echo.expect("open");
    }
    let mut client = network.start(0, &["be=client", "vlan=7", "dscp=26", "peer=10.9.7.2", "rounds=200", "bytes=1472"]);
    for _ in 0..2 {
        assert_eq!(number(&client.expect("done"), "answered"), 200);
    }
    client.end();
    let client = network.start(0, &["be=client", "vlan=7", "dscp=26", "peer=10.9.7.2", "bytes=100"]);
    assert_eq!(marks(&network, "v0"), "vlan=7 priority=3 dscp=26");
    client.end();
    member.end();
    stranger.stop();
    let counters = [stranger.expect("counters"), stranger.expect("counters")];
    let sum = |name| counters.iter().map(|line| number(line, name)).sum::<u64>();
    assert!(sum("Vlan") > 0 && sum("arp_in") == 0, "{counters:?}");
    stranger.end();
}

/// A host with the kernel's own stack exchanges datagrams with a node, which drops frames that no Plimsoll node sends.
fn send_foreign_frames(network: &Network) {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/dpdk/foreign.py");
    let ran = Command::new("ip")
        .args(["netns", "exec", &network.hub, "python3", script, "br0", "10.9.7.100", "10.9.7.2", "7100"])
        .output()
        .unwrap();
    let said = String::from_utf8_lossy(&ran.stdout);
    assert!(ran.status.success() && said.trim() == "good 5", "{said}{}", String::from_utf8_lossy(&ran.stderr));
}

fn link_down_and_up(network: &Network, echo: &mut Process) {
    ip(&format!("-n {} link set v1 down", network.hub)).unwrap();
    echo.expect("unreachable 10.9.7.1");
    ip(&format!("-n {} link set v1 up", network.hub)).unwrap();
    echo.expect("reachable 10.9.7.100:7100");
}
