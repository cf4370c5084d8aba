//! The work between all shards of the lane and its peers. This file passes each frame to its owner.

pub(super) mod catch_up;
mod early;
pub(super) mod flow;
pub(super) mod founding;
pub(super) mod heartbeats;
mod level;
mod lifelines;
mod relay;
mod repair;
pub(super) mod shard_survey;
mod survey;

use alloc::vec::Vec;

use self::early::EarlyAppends;
use self::founding::FoundingSearch;
use self::level::LevelExchange;
use self::lifelines::PeerLifelines;
use self::relay::GatewayRelay;
use self::repair::LaneRepairs;
use super::context::Context;
use super::shard::{Shard, position_of};
use super::streams::engines;
use super::{Observer, Platform};
use crate::io::{PeerEvent, PeerTransport};
use crate::raft::{Input, Message};
use crate::types::{NodeId, ShardId};
use crate::wire;
use crate::wire::engine::EngineMessage;
use crate::wire::founding::FoundingNote;
use crate::wire::level::LevelNote;
use crate::wire::repair::RepairMessage;

#[derive(Default)]
pub(crate) struct Peers {
    /// Rejected appends of this turn. Only after its poll can the link tell whether their entries are still in transit.
    rejections: Vec<(NodeId, ShardId, Message)>,
    early: EarlyAppends,
    pub(super) founding: FoundingSearch,
    pub(super) level: LevelExchange,
    pub(super) lifelines: PeerLifelines,
    pub(super) relay: GatewayRelay,
    pub(super) repairs: LaneRepairs,
}

impl Peers {
    pub(crate) fn on_event<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>, event: PeerEvent<'_>) {
        match event {
            PeerEvent::Up(peer) => {
                self.founding.review(cx, peer);
                self.on_connected(shards, cx, peer);
            }
            PeerEvent::Frame { from, bytes } if self.founding.unproven().contains(from) => {
                if let Ok(note) = FoundingNote::decode(bytes) {
                    self.founding.on_note(cx, from, note);
                    self.admit(shards, cx, from);
                } else if self.admit(shards, cx, from) {
                    self.on_event(shards, cx, event);
                }
            }
            PeerEvent::Down { peer, by_peer } => {
                cx.connected_peers.remove(peer);
                engines::on_link(cx, peer, false);
                self.level.on_link(peer);
                for shard in shards.iter_mut().filter(|_| by_peer) {
                    if let Some(input) = self.lifelines.on_link_closed(peer, shard.raft.leader()) {
                        shard.step(cx, input, &[]);
                    }
                    shard.balance.on_peer_ended(&shard.raft, cx.now, peer);
                }
            }
            PeerEvent::Frame { from, bytes } if wire::heartbeat::is_heartbeat(bytes) => {
                catch_up::on_contact(cx, from, false);
                heartbeats::on_frame(shards, cx, from, bytes);
            }
            PeerEvent::Frame { from, bytes } => match wire::peer::decode(bytes) {
                Ok(messages) => {
                    catch_up::on_contact(cx, from, false);
                    for note in messages.notes() {
                        if let Some(at) = position_of(shards, note.shard) {
                            shards[at].on_charter_note(cx, from, note);
                        }
                    }
                    for (shard, message, records) in messages {
                        self.on_message(shards, cx, (from, shard, message), records);
                    }
                }
                Err(malformed) => self.on_other_frame(shards, cx, from, bytes, &malformed),
            },
        }
    }

    fn on_connected<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>, peer: NodeId) {
        cx.connected_peers.has_new_peers = true;
        if let Some(window) = cx.outbox.window(peer) {
            window.restart(cx.now);
        }
        cx.connected_peers.insert(peer, cx.host().tag_of(peer));
        for shard in &mut *shards {
            shard.keeper.forget(peer);
        }
        heartbeats::on_connected(shards, cx);
        catch_up::on_contact(cx, peer, true);
        engines::on_link(cx, peer, true);
        self.level.on_link(peer);
        self.repairs.surveys.on_connected(cx);
    }

    /// Begins to process a peer's messages if it has proved its founding. Returns whether it has. Frames were dropped
    /// until then, so the connection counts as new.
    #[cold]
    fn admit<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>, peer: NodeId) -> bool {
        let is_proven = self.founding.review(cx, peer);
        if is_proven {
            self.on_connected(shards, cx, peer);
        }
        is_proven
    }

    /// Advances the founding and the level. Called once per heartbeat.
    pub(crate) fn advance<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        link: &mut P::PeerTransport,
    ) {
        for peer in self.founding.unproven().intersection(cx.connected_peers.connected()).iter() {
            self.admit(shards, cx, peer);
        }
        self.founding.advance(shards, cx, link);
        self.level.advance(shards, cx, link);
    }

    fn on_message<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        (from, id, message): (NodeId, ShardId, Message),
        records: &[u8],
    ) {
        let Some(at) = position_of(shards, id) else {
            return cx.observer.malformed_frame(from, &format_args!("shard {id} does not live in this lane"));
        };
        if shards[at].recovery.is_suspended() {
            return;
        }
        // A node that has lost its log and joins with another directory keeps none of the promises of the former one.
        let members = shards[at].raft.members();
        let is_known = members.stores.of(from) == cx.connected_peers.last_tag(from);
        // A node that has left has no vote. It acknowledges the appends that it still gets.
        let is_ack = matches!(message, Message::AppendAccepted(_) | Message::AppendRejected { .. });
        if message.is_reply() && !(is_known && (is_ack || members.all().contains(from))) {
            return;
        }
        let Some(message) = shards[at].check_append(cx, from, message, records) else { return };
        match message {
            Message::AppendRejected { .. } => return self.rejections.push((from, id, message)),
            Message::PreVote { .. }
            | Message::PreVoteReply { .. }
            | Message::RequestVote { .. }
            | Message::VoteGranted(_)
                if founding::is_barred(shards, cx, &message) =>
            {
                return;
            }
            Message::VoteGranted(_) => cx.connected_peers.have_peers_promised = true,
            _ => {}
        }
        shards[at].step(cx, Input::Peer { from, message }, records);
        if !records.is_empty() {
            if !self.early.is_empty() {
                self.process_early_appends(&mut shards[at], cx);
            }
            self.early.note(cx.now, &shards[at], (from, message), records);
        }
    }

    /// Processes the early appends that now follow the shard's log.
    #[cold]
    fn process_early_appends<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        self.early.forget_older(cx.now, cx.options.election_timeout);
        while let Some((from, message, records)) = self.early.take_next(shard) {
            if let Some(message) = shard.check_append(cx, from, message, records) {
                shard.step(cx, Input::Peer { from, message }, records);
            }
        }
    }

    /// Processes the rejected appends of this turn. Over datagrams a short frame can overtake a long one, so the
    /// entries that a follower lacks may still be in transit.
    pub(crate) fn process_rejections<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        link: &P::PeerTransport,
    ) {
        if self.rejections.is_empty() {
            return;
        }
        for (from, id, message) in self.rejections.drain(..) {
            let at = position_of(shards, id).expect("looked up when the message arrived");
            let Message::AppendRejected { hint, .. } = message else { unreachable!("only rejections are queued") };
            let sent_at = shards[at].raft.next_sent_at(from, hint.index);
            let is_reordered = sent_at.is_some_and(|sent_at| link.is_carrying(from, sent_at));
            let input =
                if is_reordered { Input::ReorderedReject { from, message } } else { Input::Peer { from, message } };
            shards[at].step(cx, input, &[]);
        }
    }

    /// Pins the connected peers after a commit or a granted vote, because they may have contributed to it.
    pub(crate) fn pin<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) {
        if cx.connected_peers.has_new_peers && cx.connected_peers.have_peers_promised {
            link.pin_peers();
            self.founding.advance(shards, cx, link);
            cx.connected_peers.has_new_peers = false;
        }
        cx.connected_peers.have_peers_promised = false;
    }

    /// Handles a frame without messages of the protocol. `malformed` says why it has none.
    fn on_other_frame<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        from: NodeId,
        bytes: &[u8],
        malformed: &wire::DecodeError,
    ) {
        if let Ok(message) = EngineMessage::decode(bytes) {
            engines::on_message(shards, cx, from, message);
        } else if let Ok(raised) = wire::incarnation::decode(bytes) {
            if !cx.host_mut().raise_incarnation(from, raised) {
                cx.observer.malformed_frame(from, &"it raises the incarnation of a process that is not connected");
            }
        } else if let Ok(note) = FoundingNote::decode(bytes) {
            self.founding.on_note(cx, from, note);
        } else if let Ok(note) = LevelNote::decode(bytes) {
            self.level.on_note(cx, from, note);
        } else if let Ok(message) = RepairMessage::decode(bytes) {
            self.repairs.on_message(shards, cx, from, message);
        } else if let Ok(message) = wire::relay::decode(bytes) {
            self.relay.on_message(&mut cx.clients, from, message);
        } else {
            cx.observer.malformed_frame(from, malformed);
        }
    }
}
