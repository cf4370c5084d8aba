//! DPDK ports for a local cluster without a NIC: a shared-memory interface (memif) between each pair of nodes.

use std::net::Ipv4Addr;

use crate::config::dpdk::{DpdkConfig, DpdkPeerConfig, DpdkPortConfig, InterfaceAddress};

/// The DPDK configuration of node `id`. The name `cluster` keeps the interfaces of concurrent clusters apart.
pub(super) fn memif_config(cluster: &str, id: u32, nodes: u32) -> DpdkConfig {
    if nodes == 1 {
        return DpdkConfig::default();
    }
    let mut dpdk = DpdkConfig { eal: vec!["--no-huge".to_owned(), "--no-pci".to_owned()], ..DpdkConfig::default() };
    for (number, other) in (1..=nodes).filter(|&other| other != id).enumerate() {
        let (low, high) = (id.min(other), id.max(other));
        let role = if id == low { "server" } else { "client" };
        // Abstract sockets vanish with their processes. The driver identifies an interface by its id alone.
        let pair = low * 16 + high;
        let vdev = format!("--vdev=net_memif{number},role={role},id={pair},socket=/plimsoll-{cluster}-{low}-{high}");
        dpdk.eal.push(vdev);
        dpdk.ports.push(DpdkPortConfig {
            name: Some(format!("net_memif{number}")),
            id: None,
            address: InterfaceAddress { address: address(low, high, id), prefix_bits: 24 },
            mtu: 1500,
            queue_frames: 512,
        });
        dpdk.peers.push(DpdkPeerConfig { id: other, address: address(low, high, other) });
    }
    dpdk
}

/// Every pair has its own network. Node ids are 1 to 15.
fn address(low: u32, high: u32, node: u32) -> Ipv4Addr {
    Ipv4Addr::new(10, 99, (low * 16 + high) as u8, node as u8)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::config::Config;

    /// Regression: a cluster of one node was rejected because it had no ports, which it does not need.
    #[test]
    fn every_node_of_a_cluster_of_any_size_is_configured_soundly() {
        for nodes in 1..=5 {
            for id in 1..=nodes {
                let mut config = Config::example(id, nodes);
                config.dpdk = memif_config("c", id, nodes);
                assert_eq!(config.dpdk.ports.len() as u32, nodes - 1);
                config.check().unwrap();
            }
        }
    }
}
