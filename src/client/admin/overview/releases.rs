//! The release of each node, the earliest release to which the cluster can return, and the nodes' pages.

use core::fmt;
use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::Overview;
use crate::address::Address;
use crate::limits::LOG_FORMAT_VERSION;
use crate::types::{NodeId, NodeSet};
use crate::wire::client::{HealthReport, NodeFacts, Symptom, release_of_format};

/// The earliest release that still opens the data of all nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WayBack {
    /// The name of that release. `None` if no earlier release than the present one does.
    pub release: Option<&'static str>,
    /// The release for which all upgraded nodes hold new formats back, by `plimsoll way-back` or `compatible_with`.
    pub held_for: Option<&'static str>,
    /// The upgraded nodes that hold no format back, although another node does.
    pub without_hold: NodeSet,
    /// The nodes that have not answered. Their data may need a later release.
    pub unknown: NodeSet,
}

impl Overview {
    /// Returns the name of a node's release, if the node answers.
    pub fn release_of(&self, node: NodeId) -> Option<String> {
        if let Some(facts) = self.facts_of(node) {
            return Some(facts.release());
        }
        Some(release_of_format(self.formats.get(&node).copied()?).to_owned())
    }

    /// Returns whether a node reports that the cluster has `engine.bundles`.
    pub fn has_bundles(&self) -> bool {
        self.reports.values().any(|report| report.has(Symptom::HasBundles))
    }

    /// Returns the earliest release to which all nodes can return.
    pub fn way_back(&self) -> WayBack {
        let mut needed = 0;
        let mut held = 0;
        let mut has_hold = false;
        let mut without_hold = NodeSet::default();
        let mut unknown = NodeSet::default();
        for node in self.nodes.iter().map(|answers| answers.node) {
            if let Some(facts) = self.facts_of(node) {
                held = held.max(facts.format_max);
                has_hold |= !facts.allows_format(self.formats[&node]);
                if facts.allows_format(LOG_FORMAT_VERSION) {
                    without_hold.insert(node);
                }
                needed = self.reports_of(node).map(|report| report.needed_format).fold(needed, u64::max);
            } else if let Some(format) = self.formats.get(&node) {
                // A node of an earlier release needs no way back, but may use all formats of its release.
                needed = needed.max(u64::from(*format));
            } else {
                unknown.insert(node);
            }
        }
        let name =
            |format: u64| (1..LOG_FORMAT_VERSION.into()).contains(&format).then(|| release_of_format(format as u8));
        let held_for = name(held.max(needed)).filter(|_| has_hold);
        let without_hold = if has_hold { without_hold } else { NodeSet::default() };
        WayBack { release: name(needed), held_for, without_hold, unknown }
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
        let report = self.reports_of(node).next().filter(|_| self.formats.contains_key(&node))?;
        (report.node.format_max != 0).then_some(report.node)
    }

    fn reports_of(&self, node: NodeId) -> impl Iterator<Item = &HealthReport> {
        let of_node = self.reports.range((node, Default::default())..).take_while(move |((from, _), _)| *from == node);
        of_node.map(|(_, report)| report)
    }
}

/// One line, as in "open to release 0.1.1; a hold keeps it open to 0.1.2".
impl fmt::Display for WayBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Some(release) = self.release else { return write!(f, "closed") };
        write!(f, "open to release {release}")?;
        if !self.unknown.is_empty() {
            write!(f, " on the nodes that answer")?;
        }
        match self.held_for {
            Some(held) => write!(f, "; a hold keeps it open to {held}"),
            None if self.without_hold.len() == 1 => write!(f, " for now; node {} has no hold", self.without_hold),
            None if !self.without_hold.is_empty() => write!(f, " for now; nodes {} have no hold", self.without_hold),
            None => write!(f, " for now; `way-back hold` would keep it open"),
        }
    }
}
