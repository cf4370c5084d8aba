//! Messages between the gateways of the nodes. They use the lanes' links, so they need no further port or
//! certificate, and they arrive exactly while the nodes reach each other. A message may be lost.
//!
//! The gateway's reports on its health and its queries of the log take the same request, and stay in the lane.

use alloc::vec::Vec;

use crate::io::PeerTransport;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{ClientRef, Clients};
use crate::lane::shard::Shard;
use crate::types::{NodeId, NodeSet, SharedBytes};
use crate::wire;
use crate::wire::client::{GatewayReport, LogNeeds, PeerSurvey, push_relayed};

/// Bytes of received messages from which further ones are dropped, until the gateway takes them.
const INBOX_BYTES_MAX: usize = 64 << 10;

#[derive(Default)]
pub(crate) struct GatewayRelay {
    /// Frames to send in this turn, and their recipients.
    outgoing: Vec<(NodeSet, Vec<u8>)>,
    inbox: Vec<u8>,
    /// The gateway's request that waits for messages.
    waiting: Option<(ClientRef, u64)>,
}

impl GatewayRelay {
    #[inline]
    pub(crate) fn send(&mut self, link: &mut impl PeerTransport) {
        while !self.outgoing.is_empty() {
            let (peers, frame) = self.outgoing.remove(0);
            for peer in peers.iter() {
                // Gateways repeat their messages.
                let _ = link.send(peer, &[&frame]);
            }
        }
    }

    /// Queues the gateway's message for all peers, unless it is empty. Returns what the lane knows of the peers.
    /// A report is kept instead, and gets an empty survey. A query of the log gets its own answer.
    #[cold]
    pub(crate) fn post<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        position: usize,
        cx: &mut Context<P>,
        message: SharedBytes<'_>,
    ) -> Vec<u8> {
        let message = message.to_vec();
        if message == LogNeeds::QUERY {
            let reserved = shards.iter().map(|shard| shard.id).filter(|shard| cx.reserved.contains(&shard.0));
            let shards = reserved.map(|shard| (shard, cx.log.count_needed_bytes(shard))).collect();
            return LogNeeds { limit_bytes: cx.log.space().usage().limit_bytes, shards }.encode();
        }
        if let Some(report) = GatewayReport::from_message(&message) {
            shards[position].gateway_report = report;
            return bytemuck::bytes_of(&PeerSurvey::default()).to_vec();
        }
        let report = shards[position].health_report(cx);
        let survey = PeerSurvey {
            voters: report.voters,
            members: report.members,
            connected: report.connected,
            behind: shards.iter().flat_map(|shard| shard.commit_samples.followers_behind(&shard.raft)).collect(),
            level: report.level,
        };
        if !message.is_empty() {
            self.outgoing.push((survey.connected, wire::relay::encode(&message)));
        }
        bytemuck::bytes_of(&survey).to_vec()
    }

    /// Answers the gateway's request as soon as a message has arrived.
    #[cold]
    pub(crate) fn await_messages(&mut self, clients: &mut Clients, client: ClientRef, request: u64) {
        self.waiting = Some((client, request));
        self.deliver(clients);
    }

    #[cold]
    pub(crate) fn on_message(&mut self, clients: &mut Clients, from: NodeId, message: &[u8]) {
        if self.inbox.len() < INBOX_BYTES_MAX {
            push_relayed(&mut self.inbox, from, message);
        }
        self.deliver(clients);
    }

    fn deliver(&mut self, clients: &mut Clients) {
        let GatewayRelay { inbox, waiting, .. } = self;
        if let Some((client, request)) = waiting.take_if(|_| !inbox.is_empty()) {
            clients.reply_with_body(client, request, inbox);
            inbox.clear();
        }
    }
}
