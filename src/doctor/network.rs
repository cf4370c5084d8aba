//! Checks that one of the configured links is available.

use super::Report;
use super::machine::Machine;
use crate::config::{Config, LinkKind};

pub(super) fn examine(machine: &Machine, config: Option<&Config>, report: &mut Report) {
    let is_used = |link| config.is_none_or(|config| config.links.contains(&link));
    let has_rdma = is_used(LinkKind::Rdma) && super::rdma::examine(machine, config, report);
    let has_dpdk = is_used(LinkKind::Dpdk) && super::dpdk::examine(machine, config.map(|it| &it.dpdk), report);
    if let Some(config) = config {
        check_links(&config.links, has_rdma, has_dpdk, report);
    }
}

pub(super) const fn built_with(link: LinkKind) -> bool {
    match link {
        LinkKind::Rdma => cfg!(feature = "rdma"),
        LinkKind::Dpdk => cfg!(feature = "dpdk"),
        LinkKind::Udp | LinkKind::Tcp => true,
    }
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
