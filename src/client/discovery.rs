//! Connecting with a cluster's name and an address: the node at that address names itself and the other members.

use std::time::Instant;

use super::options::RETRY_PAUSE;
use super::{Client, ClientError, ClientOptions};
use crate::address::Address;
use crate::client::after;
use crate::types::{ClusterId, NodeId};

/// The id of a member of which only the address is known.
pub(super) const UNKNOWN_NODE: NodeId = NodeId(0);

impl ClientOptions {
    /// Creates default options for the cluster with this name. Each member is `HOST:PORT`, the `client` address of a
    /// node, or `ID=HOST:PORT`. One member is enough as long as it runs.
    ///
    /// # Errors
    /// If a member has another form. The text names the member.
    pub fn for_cluster(name: &str, members: &[impl AsRef<str>]) -> Result<ClientOptions, String> {
        let members = members.iter().map(|member| parse_member(member.as_ref().trim())).collect::<Result<_, _>>()?;
        Ok(ClientOptions::new(ClusterId::from_name(name), members))
    }

    /// Asks a node for the ids and addresses of all members, if some id is not known. [`Client::connect`] does this by
    /// itself.
    ///
    /// # Errors
    /// If no member answers within [`ClientOptions::deadline`].
    pub fn discover(self) -> Result<ClientOptions, ClientError> {
        if self.members.iter().all(|(node, _)| *node != UNKNOWN_NODE) {
            return Ok(self);
        }
        self.with_reported_members()
    }

    /// Adds the members that a node reports, such as those that have joined since these options were written.
    ///
    /// # Errors
    /// If no member answers within [`ClientOptions::deadline`].
    pub fn with_reported_members(self) -> Result<ClientOptions, ClientError> {
        let until = after(self.deadline);
        let mut client = Client::join(super::SharedView::new(self.clone())?, None)?;
        client.await_addresses(until);
        // The caller's addresses come first, because they may lead through a proxy.
        let answered = client.slots.iter().filter_map(|slot| Some((slot.node?, slot.address.clone())));
        let mut members: Vec<(NodeId, Address)> = answered.chain(client.options.members.iter().cloned()).collect();
        members.retain(|(node, _)| *node != UNKNOWN_NODE);
        members.sort_by_key(|(node, _)| *node);
        members.dedup_by_key(|(node, _)| *node);
        Ok(ClientOptions { members, ..self })
    }
}

impl Client {
    /// Waits until a node has reported the members.
    pub(super) fn await_addresses(&mut self, until: Instant) {
        while !self.has_learnt_addresses && Instant::now() < until {
            self.write_all(Instant::now());
            self.poll_io(until.min(Instant::now() + RETRY_PAUSE));
        }
    }
}

fn parse_member(text: &str) -> Result<(NodeId, Address), String> {
    let wrong = || format!("{text:?} is no member; give each as HOST:PORT or ID=HOST:PORT, as in 1=127.0.0.1:7200");
    let (node, address) = match text.split_once('=') {
        Some((id, address)) => (id.trim().parse().ok().filter(|id| *id > 0).map(NodeId).ok_or_else(wrong)?, address),
        None => (UNKNOWN_NODE, text),
    };
    Ok((node, address.trim().parse().map_err(|_| wrong())?))
}
