//! Finds the id of the cluster's founding: `identity/founding.rs` explains its use.
//!
//! A founder completes its id once all first members are connected. A node without an id asks its peers once per
//! heartbeat, and takes theirs. Until both ends of a connection have the same id, it carries only these notes.
//!
//! A cluster that was founded by its first election has two further sources:
//! 1. The first entry of shard 0 carries a random number of its leader. It is the id once it has committed. A
//!    restored cluster uses the first entry after the restored entries, and takes only half of its id from there.
//! 2. A cluster of an earlier release has no such number. The leader of shard 0 draws one after every other voter has
//!    stated, in the leader's term, that it has none. No earlier leader can draw another one afterwards. A leader
//!    that cannot tell whether its first entry has a number awaits every configured peer, because any may have a copy.
//!
//! None of this runs once the node has an id and entries, and all its peers have shown the same id.

use alloc::vec::Vec;

use crate::identity::{FoundingStage, RestoredStart};
use crate::io::PeerTransport;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{ClientRef, Clients};
use crate::lane::shard::Shard;
use crate::lane::shard::noop::draw;
use crate::limits::ENTRY_BYTES_MAX;
use crate::log::OVERDUE_TICKS;
use crate::raft::{Message, Raft, Role};
use crate::types::{FoundingId, Index, NodeId, NodeSet, ShardId, Term};
use crate::wire::client::encode_founding;
use crate::wire::founding::{FoundingNote, Origin};

/// A lane's part in finding the id.
#[derive(Default)]
pub(crate) struct FoundingSearch {
    known: Option<FoundingId>,
    is_done: bool,
    /// Peers that wait for the id.
    askers: NodeSet,
    /// Peers whose messages the lane drops, because one end of their connection may belong to another founding.
    unproven: NodeSet,
    /// The peers that have stated in this term that their logs name no founding.
    unnamed: (Term, NodeSet),
    /// The peers that have stated that in any term. A node that is no member does not follow the terms.
    ever_unnamed: NodeSet,
    /// Requests of clients that wait for the id, at most one per client.
    waiting: Vec<(ClientRef, u64)>,
}

impl FoundingSearch {
    pub(super) fn unproven(&self) -> NodeSet {
        self.unproven
    }

    /// Finds out anew whether the lane may process a peer's messages, and returns that.
    #[cold]
    pub(super) fn review<P: Platform>(&mut self, cx: &mut Context<P>, peer: NodeId) -> bool {
        let is_proven = cx.with_founding(|state| state.is_proven(peer));
        self.unproven = self.unproven.without(peer);
        if !is_proven {
            self.unproven.insert(peer);
        }
        is_proven
    }

    /// Looks for the id, and passes it to the peers and clients that wait for it. Called once per heartbeat, and after
    /// the first commit.
    #[cold]
    pub(crate) fn advance<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) {
        let unproven = self.unproven.intersection(cx.connected_peers.connected());
        if self.is_done && self.askers.union(unproven).is_empty() {
            return;
        }
        let first = shards.first().filter(|shard| shard.id == ShardId(0));
        let stage = cx.with_founding(|state| state.stage);
        if let Some(first) = first.filter(|_| stage == FoundingStage::Inviting) {
            complete_id(&first.raft, cx);
        }
        let searched = first.filter(|_| self.known.is_none() && stage != FoundingStage::Inviting);
        let entry = searched.map_or(FirstEntry::Pending, |it| first_entry(&it.raft, cx));
        let found = match entry {
            FirstEntry::Names(founding) => Some(founding),
            FirstEntry::Unknown if !cx.options.peers.iter().all(|peer| self.ever_unnamed.contains(*peer)) => None,
            FirstEntry::Unnamed | FirstEntry::Unknown => {
                first.and_then(|shard| draw_founding(&shard.raft, cx, self.unnamed))
            }
            FirstEntry::Pending => None,
        };
        let (origin, has_entries) = cx.with_founding(|state| {
            state.has_entries |= has_entries(shards);
            state.saved.exists |= shards.iter().any(|shard| shard.raft.commit() > Index::ZERO);
            if let Some(random) = found {
                state.adopt(state.saved.restored.map_or(random, |start| start.source.completed_by(random)));
            }
            (state.origin().settled(), state.has_entries)
        });
        let is_new = core::mem::replace(&mut self.known, origin.founding).is_none();
        let askers = core::mem::take(&mut self.askers);
        self.is_done = origin.founding.is_some() && has_entries;
        if let Some(first) = first {
            let is_unnamed = origin.founding.is_none() && matches!(entry, FirstEntry::Unnamed | FirstEntry::Unknown);
            // An empty directory follows no leader yet, so it answers in the term in which it was asked.
            let term = if stage == FoundingStage::Waiting { self.unnamed.0 } else { first.raft.term() };
            let frame = FoundingNote { origin, unnamed_in: is_unnamed.then_some(term) }.encode();
            for peer in if is_new { cx.connected_peers.met() } else { askers }.iter() {
                // A peer that lacks the id asks again.
                let _ = link.send(peer, &[&frame]);
            }
            let question = FoundingNote { origin: Origin { founding: None, ..origin }, unnamed_in: None }.encode();
            for peer in unproven.iter().filter(|_| !is_new) {
                let _ = link.send(peer, &[&question]);
            }
        }
        if let Some(founding) = origin.founding {
            for (client, request) in self.waiting.drain(..) {
                cx.clients.reply_with_body(client, request, &encode_founding(founding));
            }
        }
    }

    #[cold]
    pub(crate) fn on_note<P: Platform>(&mut self, cx: &mut Context<P>, from: NodeId, note: FoundingNote) {
        cx.with_founding(|state| state.on_note(from, note.origin));
        if note.origin.founding.is_none() {
            self.askers.insert(from);
        }
        if note.unnamed_in.is_some() {
            self.ever_unnamed.insert(from);
        }
        match note.unnamed_in {
            Some(term) if term > self.unnamed.0 => self.unnamed = (term, NodeSet::from_iter([from])),
            Some(term) if term == self.unnamed.0 => self.unnamed.1.insert(from),
            _ => {}
        }
    }

    /// Answers a client's request for the id, now or as soon as this node knows it.
    #[cold]
    pub(crate) fn on_request(&mut self, clients: &mut Clients, client: ClientRef, request: u64) {
        if let Some(founding) = self.known {
            return clients.reply_with_body(client, request, &encode_founding(founding));
        }
        self.waiting.retain(|(other, _)| *other != client && clients.id(*other).is_some());
        self.waiting.push((client, request));
    }
}

/// The founding that the log of shard 0 names on this node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstEntry {
    /// The entry is not committed yet, or is being read.
    Pending,
    Names(FoundingId),
    Unnamed,
    /// The entry may name the founding, but this node has dropped it, or cannot read or trust it.
    Unknown,
}

/// Returns whether this message would help to found a second cluster: it concerns the election of a node with an empty
/// log, and this node has no entries although the cluster exists.
#[cold]
pub(crate) fn is_barred<P: Platform>(shards: &[Shard], cx: &mut Context<P>, message: &Message) -> bool {
    let is_for_empty_log = match message {
        Message::PreVote { last, .. } | Message::RequestVote { last, .. } => last.index == Index::ZERO,
        _ => true,
    };
    is_for_empty_log && !has_entries(shards) && !cx.host_mut().allows_founding()
}

/// Keeps the only voter of an empty shard from founding a second cluster beside its learners. Its election needs no
/// message, so [`is_barred`] would never stop it.
#[cold]
pub(crate) fn hold_back_only_voter<P: Platform>(shards: &mut [Shard], at: usize, cx: &mut Context<P>) {
    let is_alone = shards[at].raft.members().is_only_elector(cx.options.node) && !cx.options.peers.is_empty();
    if is_alone && !has_entries(shards) && !cx.host_mut().allows_founding() {
        shards[at].raft.abstain_until(cx.now.plus(cx.options.heartbeat));
    }
}

/// As founder, draws the lower half of the id once all first members are connected.
fn complete_id<P: Platform>(raft: &Raft, cx: &mut Context<P>) {
    let others = raft.members().all().without(cx.options.node);
    let absent = others.difference(cx.connected_peers.connected());
    if let Some(random) = FoundingId::new(draw(cx.options.seed, raft.term())).filter(|_| absent.is_empty()) {
        cx.with_founding(|state| state.complete(others, random));
    }
}

fn has_entries(shards: &[Shard]) -> bool {
    shards.iter().any(|shard| shard.raft.last().index > Index::ZERO)
}

/// Reads the first entry of shard 0.
fn first_entry<P: Platform>(raft: &Raft, cx: &mut Context<P>) -> FirstEntry {
    let index = match cx.with_founding(|state| state.saved.restored) {
        Some(RestoredStart { entry, .. }) => entry,
        // A node that joins cannot know whether the entry is from a backup, and so from another founding.
        None if cx.options.store_tag != 0 => return FirstEntry::Unknown,
        None => Index(1),
    };
    if raft.before().index >= index {
        return FirstEntry::Unknown;
    }
    if raft.commit() < index {
        return FirstEntry::Pending;
    }
    if let Some(header) = cx.log.entries().peek(ShardId(0), index) {
        return FoundingId::new(header.session).map_or(FirstEntry::Unnamed, FirstEntry::Names);
    }
    if cx.log.entries().unreadable_ticks(ShardId(0), index).is_some_and(|ticks| ticks >= OVERDUE_TICKS) {
        return FirstEntry::Unknown;
    }
    cx.log.span(ShardId(0), index, ENTRY_BYTES_MAX);
    FirstEntry::Pending
}

/// As leader of shard 0, draws an id if no voter has one.
fn draw_founding<P: Platform>(raft: &Raft, cx: &Context<P>, (term, unnamed): (Term, NodeSet)) -> Option<FoundingId> {
    let others = raft.members().voters.without(cx.options.node);
    let is_unanimous = others.is_empty() || term == raft.term() && others.difference(unnamed).is_empty();
    let may_draw = raft.role() == Role::Leader && raft.are_members_settled() && is_unanimous;
    FoundingId::new(draw(cx.options.seed, raft.term())).filter(|_| may_draw)
}
