//! DPDK ports for three nodes in one process: a shared-memory interface (memif) between each pair.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use plimsoll::link::dpdk::{DpdkCarrier, DpdkDevice, DpdkOptions, DpdkPortOptions};
use plimsoll::types::NodeId;

use super::rack::{NODES, peers_of};

const UDP_PORT: u16 = 7100;

/// Opens the ports of a node. Returns them with the addresses of its peers.
pub(super) fn open(node: NodeId) -> io::Result<(DpdkCarrier, Vec<(NodeId, SocketAddrV4)>)> {
    let ports: Vec<_> = peers_of(node).map(|peer| port_options(node, peer)).collect();
    let options = DpdkOptions { eal: eal_arguments(), peers: ports.len(), ports, udp_port: UDP_PORT, lanes: 1 };
    let carrier = DpdkCarrier::open(&options, 0).map_err(|error| io::Error::other(error.to_string()))?;
    let peers = peers_of(node).map(|peer| (peer, SocketAddrV4::new(address(peer, node), UDP_PORT)));
    Ok((carrier, peers.collect()))
}

/// Names the interfaces of all nodes, because DPDK starts once per process. The server of a pair must come first.
fn eal_arguments() -> Vec<String> {
    let mut arguments = vec!["--no-huge".to_owned(), "--no-pci".to_owned(), "-m".to_owned(), "256".to_owned()];
    for node in NODES {
        for peer in peers_of(node) {
            let role = if node < peer { "server" } else { "client" };
            let pair = pair_number(node, peer);
            let socket = format!("/plimsoll-path-{}-{pair}", std::process::id());
            arguments.push(format!("--vdev={},role={role},id={pair},socket={socket}", port_name(node, peer)));
        }
    }
    arguments
}

fn port_options(node: NodeId, peer: NodeId) -> DpdkPortOptions {
    let device = DpdkDevice::Name(port_name(node, peer));
    DpdkPortOptions { device, address: address(node, peer), prefix_bits: 24, mtu: 1500, queue_frames: 512 }
}

fn port_name(node: NodeId, peer: NodeId) -> String {
    format!("net_memif{node}{peer}")
}

fn pair_number(node: NodeId, peer: NodeId) -> u8 {
    (10 * node.min(peer).0 + node.max(peer).0) as u8
}

/// The address of `node` on the network that it shares with `peer`.
fn address(node: NodeId, peer: NodeId) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, pair_number(node, peer), node.0 as u8)
}
