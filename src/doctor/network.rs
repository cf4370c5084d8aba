//! Checks that one of the configured links is available, and that other machines can reach this node.

use std::net::ToSocketAddrs as _;

use super::Report;
use super::machine::Machine;
use crate::address::Address;
use crate::config::{Config, LinkKind, Member};

pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) {
    let is_used = |link| config.is_none_or(|config| config.links.contains(&link));
    let has_rdma = is_used(LinkKind::Rdma) && super::rdma::examine(machine, config, report);
    let has_dpdk = is_used(LinkKind::Dpdk) && super::dpdk::examine(machine, config.map(|it| &it.dpdk), report);
    if let Some(config) = config {
        check_links(&config.links, has_rdma, has_dpdk, report);
        report.unmet.extend(find_own_loopback(config));
    }
}

/// Describes an address of this node that is on loopback, although a peer is on another machine. Debian and Ubuntu map
/// a machine's own name to 127.0.1.1.
fn find_own_loopback(config: &Config) -> Option<String> {
    let loopback_of = |address: &Address| {
        let first = address.to_socket_addrs().ok()?.next()?;
        first.ip().is_loopback().then_some(first.ip())
    };
    let own = config.own_member()?;
    let (address, ip) = [&own.peer, &own.client].into_iter().find_map(|it| Some((it, loopback_of(it)?)))?;
    let is_elsewhere = |member: &&Member| member.id != own.id && loopback_of(&member.peer).is_none();
    let other = config.members.iter().find(is_elsewhere)?;
    Some(format!(
        "the node would listen at {ip} for {address}, where node {} on {} does not reach it; remove the name from the \
         line of {ip} in /etc/hosts, or configure this machine's IP address",
        other.id,
        other.peer.host()
    ))
}

/// Reports an unmet requirement unless one of the links is available.
pub(super) fn check_links(links: &[LinkKind], has_rdma: bool, has_dpdk: bool, report: &mut Report) {
    let has = |link: &LinkKind| match link {
        LinkKind::Rdma => has_rdma,
        LinkKind::Dpdk => has_dpdk,
        LinkKind::Udp | LinkKind::Tcp => true,
    };
    if !links.iter().any(has) {
        let names: Vec<&str> = links.iter().map(|link| link.name()).collect();
        report.unmet.push(format!(
            "link = {names:?}: none of them is available on this machine or in this build (see the missing items above); add \
             \"tcp\" at the end to fall back to it"
        ));
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn own_name_on_loopback_fails_only_beside_another_machine() {
        let mut config = Config::example(1, 3);
        config.members[0].peer = "localhost:7100".parse().unwrap();
        assert_eq!(find_own_loopback(&config), None);
        config.members[2].peer = "192.0.2.3:7100".parse().unwrap();
        assert!(find_own_loopback(&config).unwrap().contains("node 3 on 192.0.2.3"));
    }
}
