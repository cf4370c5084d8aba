//! Messages from the peers.

use alloc::vec::Vec;

use super::streams::LaneStreams;
use super::{Shard, catch_up, engines, founding, heartbeats, position_of, repair};
use crate::io::{PeerEvent, PeerTransport};
use crate::lane::context::Context;
use crate::lane::{Observer, Platform};
use crate::log::record;
use crate::raft::{AppendPlan, Input, Message};
use crate::types::{Index, NodeId, ShardId};
use crate::wire;
use crate::wire::engine::EngineMessage;
use crate::wire::founding::FoundingNote;
use crate::wire::repair::RepairMessage;

#[derive(Default)]
pub(crate) struct Peers {
    /// Rejected appends of this turn. Only after its poll can the link tell whether their entries are still in transit.
    rejections: Vec<(NodeId, ShardId, Message)>,
}

impl Peers {
    pub(crate) fn on_event<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>, event: PeerEvent<'_>) {
        match event {
            PeerEvent::Up(peer) => {
                cx.connected_peers.has_new_peers = true;
                cx.space.on_connected();
                cx.connected_peers.insert(peer, cx.observer.store_tag(peer));
                heartbeats::on_connected(shards, cx, peer);
                catch_up::on_contact(cx, peer, true);
                engines::on_link(cx, peer, true);
            }
            PeerEvent::Down { peer, by_peer } => {
                cx.connected_peers.remove(peer);
                engines::on_link(cx, peer, false);
                for shard in shards.iter_mut().filter(|_| by_peer) {
                    shard.on_link_closed(cx, peer);
                    shard.balance_after_restart(cx, peer);
                }
            }
            PeerEvent::Frame { from, bytes } if wire::heartbeat::is_heartbeat(bytes) => {
                catch_up::on_contact(cx, from, false);
                heartbeats::on_frame(shards, cx, from, bytes);
            }
            PeerEvent::Frame { from, bytes } => match wire::peer::decode(bytes) {
                Ok(messages) => {
                    catch_up::on_contact(cx, from, false);
                    for (shard, message, records) in messages {
                        self.on_message(shards, cx, (from, shard, message), records);
                    }
                }
                Err(malformed) => on_other_frame(shards, cx, from, bytes, &malformed),
            },
        }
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
        if shards[at].is_suspended {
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
            let sent_at = shards[at].raft.oldest_sent_at(from);
            let is_reordered = sent_at.is_some_and(|sent_at| link.is_carrying(from, sent_at));
            let input =
                if is_reordered { Input::ReorderedReject { from, message } } else { Input::Peer { from, message } };
            shards[at].step(cx, input, &[]);
        }
    }

    /// Pins the connected peers after a commit or a granted vote, because they may have contributed to it.
    pub(crate) fn pin<P: Platform>(shards: &[Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) {
        if cx.connected_peers.has_new_peers && cx.connected_peers.have_peers_promised {
            link.pin_peers();
            founding::advance(shards, cx, link);
            cx.connected_peers.has_new_peers = false;
        }
        cx.connected_peers.have_peers_promised = false;
    }
}

/// Handles a frame without messages of the protocol. `malformed` says why it has none.
fn on_other_frame<P: Platform>(
    shards: &mut [Shard],
    cx: &mut Context<P>,
    from: NodeId,
    bytes: &[u8],
    malformed: &wire::DecodeError,
) {
    if let Ok(message) = EngineMessage::decode(bytes) {
        engines::on_message(shards, cx, from, message);
    } else if let Ok(raised) = wire::incarnation::decode(bytes) {
        cx.observer.incarnation_raised(from, raised);
    } else if let Ok(note) = FoundingNote::decode(bytes) {
        founding::on_note(cx, from, note);
    } else if let Ok(message) = RepairMessage::decode(bytes) {
        repair::on_message(shards, cx, from, message);
    } else if let Ok(message) = wire::relay::decode(bytes) {
        crate::lane::relay::on_message(cx, from, message);
    } else {
        cx.observer.malformed_frame(from, malformed);
    }
}

impl Shard {
    /// Checks the records of an append, and that the log has room for them. Returns the message to process. An append
    /// without room counts as lost: the leader repeats it.
    fn check_append<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        from: NodeId,
        message: Message,
        records: &[u8],
    ) -> Option<Message> {
        let Message::Append { term, previous, is_beginning, entries_term, count, commit, round, released } = message
        else {
            return Some(message);
        };
        if count == 0 {
            // An engine's entries are dropped only once a checkpoint covers them.
            if released > Index::ZERO && !cx.is_stream(self.id) {
                cx.log.set_released(self.id, released.min(self.applied));
            }
            return if is_beginning { self.check_beginning(cx, from, message, records) } else { Some(message) };
        }
        match record::check_append(records, self.id, previous.index.next()) {
            Ok(found) if found.count == count && found.term == entries_term => {}
            Ok(_) => {
                cx.observer.malformed_frame(from, &"the records of an append are not those that it announces");
                return None;
            }
            Err(malformed) => {
                cx.observer.malformed_frame(from, &malformed);
                return None;
            }
        }
        // A new term is appended before the records and takes room itself.
        if term > self.raft.term() {
            let empty =
                Message::Append { term, previous, is_beginning, entries_term: term, count: 0, commit, round, released };
            self.step(cx, Input::Peer { from, message: empty }, &[]);
        }
        if cx.log.room_for_replicated(records).is_ok() {
            return Some(message);
        }
        if let Some(last) = self.raft.drop_conflicting(from, &message) {
            self.append_replicated(cx, &AppendPlan { truncate_after: Some(last), skip: 0, append: 0 }, &[]);
        }
        None
    }

    /// Checks the base after which the leader's log begins. If this node's disk lacks a checkpoint of the entries up to
    /// there, the message becomes a heartbeat, which the protocol rejects. The leader repeats it.
    fn check_beginning<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        from: NodeId,
        message: Message,
        base: &[u8],
    ) -> Option<Message> {
        let Message::Append { term, previous, entries_term, count, commit, round, released, .. } = message else {
            return None;
        };
        let state = match cx.log.check_base(base, self.id, previous) {
            Ok(content) => content.state,
            Err(malformed) => {
                cx.observer.malformed_frame(from, &malformed);
                return None;
            }
        };
        if let Some(streams) = &cx.streams {
            let Some(needed) = LaneStreams::check_base(self.id, previous.index, state) else {
                cx.observer.malformed_frame(from, &"the state of a stream is malformed");
                return None;
            };
            if previous.index > self.applied && !streams.covers(&cx.log, self.id, needed) {
                let is_beginning = false;
                return Some(Message::Append {
                    term,
                    previous,
                    is_beginning,
                    entries_term,
                    count,
                    commit,
                    round,
                    released,
                });
            }
        }
        cx.log.room_for_base(state.len()).is_ok().then_some(message)
    }
}
