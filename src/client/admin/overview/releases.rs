//! The release of each node, the level of the cluster, and the nodes' pages.

use core::fmt;
use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::Overview;
use crate::address::Address;
use crate::types::{ClusterLevel, NodeId, NodeSet};
use crate::wire::client::{HealthReport, NodeFacts, Symptom};

/// Whether the nodes can return to the last release, and what keeps that way open.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct WayBack {
    /// The highest level that a node reports.
    pub level: ClusterLevel,
    /// The name of the release to which all nodes can return. `None` once the level has risen.
    pub release: Option<&'static str>,
    /// That release, if a node has a hold.
    pub held_for: Option<&'static str>,
    /// The nodes with a hold.
    pub holding: NodeSet,
    /// The upgraded nodes without a hold, if another node has a hold.
    pub without_hold: NodeSet,
    /// The nodes that run the last release.
    pub earlier_nodes: NodeSet,
    /// The upgraded nodes whose last engine had the library of the last release.
    pub earlier_engines: NodeSet,
    /// The upgraded nodes to which a backup of the last release is connected, or may be about to connect.
    pub earlier_backups: NodeSet,
    /// The nodes that have not answered. They may have a higher level.
    pub unknown: NodeSet,
}

impl Overview {
    /// Returns the name of a node's release, if the node answers.
    pub fn release_of(&self, node: NodeId) -> Option<String> {
        self.facts_of(node).map(|facts| facts.release())
    }

    /// Returns whether a node reports that the cluster has `engine.bundles`.
    pub fn has_bundles(&self) -> bool {
        self.reports.values().any(|report| report.has(Symptom::HasBundles))
    }

    /// Returns whether the nodes can return to the last release.
    pub fn way_back(&self) -> WayBack {
        let mut way = WayBack::default();
        let mut upgraded = NodeSet::default();
        for node in self.nodes.iter().map(|answers| answers.node) {
            let Some(report) = self.first_report(node) else {
                way.unknown.insert(node);
                continue;
            };
            way.level = way.level.max(ClusterLevel::from_number(report.level));
            for (nodes, belongs) in [
                (&mut upgraded, report.level != 0),
                (&mut way.earlier_nodes, report.level == 0),
                (&mut way.holding, report.has(Symptom::HoldsWayBack)),
                (&mut way.earlier_engines, report.has(Symptom::HasEarlierEngine)),
                (&mut way.earlier_backups, report.has(Symptom::HasEarlierBackup)),
            ] {
                if belongs {
                    nodes.insert(node);
                }
            }
        }
        way.release = (way.level == ClusterLevel::Last).then_some(way.level.release());
        way.held_for = way.release.filter(|_| !way.holding.is_empty());
        if way.held_for.is_some() {
            way.without_hold = upgraded.difference(way.holding);
        }
        way
    }

    /// Returns the address of a node's page. `client` is the node's address for clients.
    pub(crate) fn page_of(&self, node: NodeId, client: &Address) -> Option<String> {
        let facts = self.facts_of(node).filter(|facts| facts.page_port != 0)?;
        let (ip, port) = (Ipv6Addr::from(facts.page_ip).to_canonical(), facts.page_port as u16);
        let is_own = ip.is_unspecified() || client.socket_addr().map(|it| it.ip()) == Some::<IpAddr>(ip);
        let address = if is_own { client.with_port(port) } else { SocketAddr::new(ip, port).into() };
        Some(format!("{}://{address}/", if facts.has_https != 0 { "https" } else { "http" }))
    }

    pub(super) fn facts_of(&self, node: NodeId) -> Option<NodeFacts> {
        self.first_report(node).map(|report| report.node)
    }

    /// Returns a node's report on its lowest shard, if the node answers.
    fn first_report(&self, node: NodeId) -> Option<&HealthReport> {
        let ((from, _), report) = self.reports.range((node, Default::default())..).next()?;
        (*from == node && self.formats.contains_key(&node)).then_some(report)
    }
}

/// One line with the reason that lasts longest, as in "open to release 0.1.3; node 1 holds it".
impl fmt::Display for WayBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(release) = self.release else { return write!(f, "closed") };
        write!(f, "open to release {release}")?;
        let reasons = [
            (self.holding, "; held by"),
            (self.earlier_nodes, " until the upgrade of"),
            (self.earlier_engines, " until a newer engine attaches to"),
            (self.earlier_backups, " until no backup of that release reads from"),
            (self.unknown, " as far as is known without"),
        ];
        match reasons.into_iter().find(|(nodes, _)| !nodes.is_empty()) {
            Some((nodes, reason)) if nodes.len() == 1 => write!(f, "{reason} node {nodes}"),
            Some((nodes, reason)) => write!(f, "{reason} nodes {nodes}"),
            None => write!(f, " until the leader has saved the new level"),
        }
    }
}
