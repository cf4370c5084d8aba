//! Messages between the gateways of the nodes. They use the lanes' links, so they need no further port or
//! certificate, and they arrive exactly while the nodes reach each other. A message may be lost.
//!
//! The gateway's reports on its health take the same request, and stay in the lane.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::clients::ClientRef;
use super::context::Context;
use super::shard::Shard;
use super::{Observer, Platform};
use crate::io::PeerTransport;
use crate::types::{NodeId, NodeSet, ShardId, SharedBytes};
use crate::wire;
use crate::wire::client::{GatewayReport, PeerSurvey, push_relayed};

/// Bytes of received messages from which further ones are dropped, until the gateway takes them.
const INBOX_BYTES_MAX: usize = 64 << 10;

#[derive(Default)]
pub(super) struct GatewayRelay {
    /// Frames to send in this turn, and their recipients.
    outgoing: Vec<(NodeSet, Vec<u8>)>,
    inbox: Vec<u8>,
    /// The gateway's request that waits for messages.
    waiting: Option<(ClientRef, u64)>,
    reports: BTreeMap<ShardId, GatewayReport>,
}

impl GatewayRelay {
    /// Returns the gateway's last report on a shard.
    pub(super) fn report(&self, shard: ShardId) -> GatewayReport {
        self.reports.get(&shard).copied().unwrap_or_default()
    }

    #[inline]
    pub(super) fn send(&mut self, link: &mut impl PeerTransport) {
        while !self.outgoing.is_empty() {
            let (peers, frame) = self.outgoing.remove(0);
            for peer in peers.iter() {
                // Gateways repeat their messages.
                let _ = link.send(peer, &[&frame]);
            }
        }
    }
}

/// Queues the gateway's message for all peers, unless it is empty. Returns what the lane knows of the peers.
/// A report is kept instead, and gets an empty survey.
#[cold]
pub(super) fn post<P: Platform>(
    shards: &[Shard],
    position: usize,
    cx: &mut Context<P>,
    message: SharedBytes<'_>,
) -> PeerSurvey {
    let message = message.to_vec();
    if let Some(report) = GatewayReport::from_message(&message) {
        cx.relay.reports.insert(shards[position].id, report);
        return PeerSurvey::default();
    }
    let report = shards[position].health_report(cx);
    let survey = PeerSurvey {
        voters: report.voters,
        members: report.members,
        connected: report.connected,
        relaying: cx.options.peers.iter().copied().filter(|peer| cx.observer.speaks_version_4(*peer)).collect(),
        behind: shards.iter().flat_map(Shard::followers_behind).collect(),
    };
    if !message.is_empty() {
        cx.relay.outgoing.push((survey.connected.intersection(survey.relaying), wire::relay::encode(&message)));
    }
    survey
}

/// Answers the gateway's request as soon as a message has arrived.
#[cold]
pub(super) fn await_messages<P: Platform>(cx: &mut Context<P>, client: ClientRef, request: u64) {
    cx.relay.waiting = Some((client, request));
    deliver(cx);
}

#[cold]
pub(super) fn on_message<P: Platform>(cx: &mut Context<P>, from: NodeId, message: &[u8]) {
    if cx.relay.inbox.len() < INBOX_BYTES_MAX {
        push_relayed(&mut cx.relay.inbox, from, message);
    }
    deliver(cx);
}

fn deliver<P: Platform>(cx: &mut Context<P>) {
    let GatewayRelay { inbox, waiting, .. } = &mut cx.relay;
    if let Some((client, request)) = waiting.take_if(|_| !inbox.is_empty()) {
        cx.clients.reply_with_body(client, request, inbox);
        inbox.clear();
    }
}
