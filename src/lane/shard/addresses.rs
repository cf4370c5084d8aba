//! Peers and addresses that a lane gains while it runs.

use alloc::string::String;

use super::Shard;
use super::reads::{LogRead, ReadContent};
use crate::lane::clients::ClientRef;
use crate::lane::context::Context;
use crate::lane::{Lane, Platform};
use crate::types::NodeId;
use crate::wire::client::UNMATCHED_REQUEST;

impl<P: Platform> Lane<P> {
    /// Adds a node that the transport reaches from now on, unless it is known.
    pub fn add_peer(&mut self, peer: NodeId) {
        let (cx, shards) = (&mut self.context, self.shards.len());
        if peer == cx.options.node || cx.options.peers.contains(&peer) {
            return;
        }
        cx.options.peers.push(peer);
        cx.outbox.add_peer(peer);
        cx.catch_ups.add_peer(peer, shards);
        cx.heartbeats.add_peer(peer, shards, cx.now);
        cx.latencies.add_peer(peer);
        cx.log.expect_peers();
    }

    /// Replaces [`crate::lane::LaneOptions::addresses`], and sends the list to the clients that follow it.
    pub fn set_addresses(&mut self, list: String) {
        let cx = &mut self.context;
        cx.options.addresses = list;
        let Some(shard) = self.shards.first_mut() else { return };
        for client in cx.clients.address_followers() {
            shard.report_addresses(cx, client, UNMATCHED_REQUEST);
        }
    }
}

impl Shard {
    /// Answers a request for the members' addresses. With [`UNMATCHED_REQUEST`], the client also gets later lists.
    pub(crate) fn report_addresses<P: Platform>(&mut self, cx: &mut Context<P>, client: ClientRef, request: u64) {
        if let Some(slot) = cx.clients.slot(client) {
            slot.follows_addresses |= request == UNMATCHED_REQUEST;
        }
        self.read(cx, LogRead::whole(client, request, ReadContent::Addresses));
    }
}
