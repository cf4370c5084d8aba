//! The engines beside the nodes: which engine is alive, and which node is to lead.
//!
//! An engine's takeover holds a *lease* at the lane of shard 0, and states in each renewal how far it is. The lease
//! ends with one of its connections, or after a timeout. The lane sends that *note* to its peers, so every node knows
//! every engine. `moves` brings the leaderships to an engine that can lead. `confirm` serves the engine's reads.
//!
//! A lease decides only when an epoch ends and where a leadership goes. No promise depends on it, or on a clock.
//! Nothing here runs in a cluster whose engines have never held a lease.

pub(crate) mod confirm;
mod moves;

use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::fmt;
use core::time::Duration;

use self::confirm::ForwardedRead;
use self::moves::LeadMoves;
use super::Shard;
use crate::io::PeerTransport;
use crate::lane::clients::ClientRef;
use crate::lane::context::Context;
use crate::lane::{Observer, Platform};
use crate::raft::Role;
use crate::types::{NodeId, NodeSet, Time};
use crate::watermark::REGISTRY_SHARD;
use crate::watermark::hints::PublishedHints;
use crate::wire::client::{LeaseRequest, Outcome};
use crate::wire::engine::{EngineMessage, EngineNote, EngineState, EngineSurvey};

/// Election timeouts after which a peer's note no longer counts. Peers repeat it twice in each election timeout.
const NOTE_TIMEOUTS: u32 = 4;

/// The most lifelines of a lease.
const LIFELINES_MAX: usize = 4;

/// An event about engines, for the node's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum EngineEvent {
    /// The engine beside this node has begun a lease.
    Attached,
    /// The engine beside this node has disconnected.
    Ended,
    /// The engine beside this node has not renewed its lease for this time.
    Silent(Duration),
    /// This node passes shard 0 to the node, while its own engine is in the state.
    LeadPassed(NodeId, EngineState),
}

/// A lane's knowledge of the engines.
pub(crate) struct EngineWatch {
    /// Whether this is the lane of shard 0, and an engine of the cluster has held a lease.
    has_takeover: bool,
    lease: Option<HeldLease>,
    lifelines: Vec<ClientRef>,
    /// The client of the last lease that has ended with a lifeline. Its last renewals may still arrive.
    ended: Option<ClientRef>,
    /// Whether a lease has ended, so that its epoch must end.
    owes_cut: bool,
    notes: Vec<PeerNote>,
    /// Connected peers that read notes, and connected peers that do not.
    readers: NodeSet,
    unknown: NodeSet,
    /// The last note that was sent, and the time to repeat it.
    sent: Option<(EngineMessage, Time)>,
    published: PublishedHints,
    moves: LeadMoves,
    forwarded: VecDeque<ForwardedRead>,
    outgoing: Vec<(NodeId, EngineMessage)>,
    /// The node that is to lead this lane's streams, as of the last run.
    home: Option<NodeId>,
    next_at: Time,
}

#[derive(Clone, Copy, Debug)]
struct HeldLease {
    client: ClientRef,
    terms: LeaseRequest,
    /// `None` for an engine of an earlier release, which renews nothing. It counts as leading after its claim.
    renewed_at: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct PeerNote {
    peer: NodeId,
    note: EngineNote,
    checkpoint: u64,
    heard_at: Time,
}

impl Default for EngineWatch {
    fn default() -> EngineWatch {
        EngineWatch {
            has_takeover: false,
            lease: None,
            lifelines: Vec::new(),
            ended: None,
            owes_cut: false,
            notes: Vec::new(),
            readers: NodeSet::default(),
            unknown: NodeSet::default(),
            sent: None,
            published: PublishedHints::default(),
            moves: LeadMoves::default(),
            forwarded: VecDeque::new(),
            outgoing: Vec::new(),
            home: None,
            next_at: Time::NEVER,
        }
    }
}

impl EngineWatch {
    pub(crate) fn has_takeover(&self) -> bool {
        self.has_takeover
    }

    pub(crate) fn next_wake(&self) -> Time {
        self.next_at
    }

    /// Lets [`run`] look at the engines in this turn, if there are any.
    pub(crate) fn wake(&mut self) {
        if self.has_takeover || self.home.is_some() {
            self.next_at = Time(0);
        }
    }

    /// Extends all deadlines by a time during which this lane did not run.
    pub(crate) fn extend_deadlines(&mut self, by: Duration) {
        let renewal = self.lease.as_mut().and_then(|lease| lease.renewed_at.as_mut());
        for time in self.notes.iter_mut().map(|note| &mut note.heard_at).chain(renewal) {
            *time = time.plus(by);
        }
    }

    /// Sends the messages of this turn. A lost note is repeated, and a lost read expires.
    #[inline]
    pub(crate) fn send(&mut self, link: &mut impl PeerTransport) {
        if !self.outgoing.is_empty() {
            for (peer, message) in self.outgoing.drain(..) {
                let _ = link.send(peer, &[&message.encode()]);
            }
        }
    }

    fn note_of(&self, peer: NodeId) -> EngineNote {
        self.notes.iter().find(|it| it.peer == peer).map(|it| it.note).unwrap_or_default()
    }
}

impl<P: Platform> Context<P> {
    /// Whether [`run`] has work.
    #[inline]
    pub(crate) fn are_engines_due(&self) -> bool {
        let Some(streams) = &self.streams else { return false };
        self.now >= self.engines.next_at || streams.table.hints.home() != self.engines.home
    }

    /// Returns the note of the engine beside this node.
    fn own_note(&self) -> EngineNote {
        let note = self.engines.lease.map(|lease| lease.terms.note).unwrap_or_default();
        let can_serve = self.streams.as_ref().is_some_and(|streams| !streams.table.has_stuck_scan());
        EngineNote { may_lead: note.may_lead && can_serve && !self.drain.is_requested(), ..note }
    }

    /// Begins to watch the engines, and lets the node remember that across restarts.
    fn note_takeover(&mut self) {
        if !core::mem::replace(&mut self.engines.has_takeover, true) {
            self.observer.with_founding(|state| state.saved.has_takeover = true);
            self.engines.wake();
        }
    }
}

/// Continues to watch the engines after a restart.
pub(crate) fn restore<P: Platform>(shards: &[Shard], cx: &mut Context<P>) {
    let has_registry = shards.first().is_some_and(|shard| shard.id == REGISTRY_SHARD);
    if has_registry && cx.observer.with_founding(|state| state.saved.has_takeover) == Some(true) {
        cx.note_takeover();
    }
}

/// Handles a connection with a peer that has begun or ended.
pub(crate) fn on_link<P: Platform>(cx: &mut Context<P>, peer: NodeId, is_up: bool) {
    if cx.streams.is_none() {
        return;
    }
    let watch = &mut cx.engines;
    watch.notes.retain(|note| note.peer != peer);
    watch.readers = watch.readers.without(peer);
    watch.unknown = watch.unknown.without(peer);
    if is_up {
        let set = if cx.observer.reads_engine_notes(peer) { &mut watch.readers } else { &mut watch.unknown };
        set.insert(peer);
        watch.sent = None;
    }
    watch.wake();
}

/// Ends the lease if it depends on a client that has disconnected.
pub(crate) fn on_client_closed<P: Platform>(cx: &mut Context<P>, client: ClientRef) {
    let watch = &mut cx.engines;
    if !watch.lifelines.contains(&client) && watch.lease.is_none_or(|lease| lease.client != client) {
        return;
    }
    watch.lifelines.clear();
    if let Some(lease) = watch.lease {
        watch.ended = Some(lease.client);
        end_lease(cx, EngineEvent::Ended);
    }
}

fn end_lease<P: Platform>(cx: &mut Context<P>, why: EngineEvent) {
    let watch = &mut cx.engines;
    watch.lease = None;
    watch.owes_cut = watch.has_takeover;
    watch.moves.forget_attempts();
    watch.wake();
    if watch.has_takeover {
        cx.observer.engine_event(why);
    }
}

/// Handles a peer's message. `shards` are the shards of this lane.
pub(crate) fn on_message<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, from: NodeId, message: EngineMessage) {
    let (Some(first), Some(streams)) = (shards.first_mut().filter(|shard| shard.id == REGISTRY_SHARD), &cx.streams)
    else {
        return cx.observer.malformed_frame(from, &"it concerns an engine, but this lane has no stream 0");
    };
    match message {
        EngineMessage::Note { note, checkpoint } => {
            let watch = &mut cx.engines;
            let known = watch.notes.iter().position(|it| it.peer == from).map(|at| watch.notes.swap_remove(at));
            watch.notes.push(PeerNote { peer: from, note, checkpoint, heard_at: cx.now });
            if known.is_none_or(|known| known.checkpoint != checkpoint) {
                streams.table.hints.report_peer_checkpoint();
            }
            if known.is_none_or(|known| known.note != note) {
                watch.wake();
            }
            cx.note_takeover();
        }
        EngineMessage::Ask { token, term } => first.confirm_for_peer(cx, from, token, term),
        EngineMessage::Answer { token, index } => confirm::on_answer(cx, token, index),
    }
}

/// Ends a silent lease, tells the peers about the own engine, and moves the leaderships.
#[cold]
pub(crate) fn run<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    if cx.engines.has_takeover {
        let first = &mut shards[0];
        expire(cx);
        confirm::expire(first, cx);
        first.pass_lead_if_better(cx);
        if core::mem::take(&mut cx.engines.owes_cut) && first.raft.transfer_target().is_none() {
            first.cut_claimed_epoch(cx);
        }
        announce(first, cx);
    }
    cx.engines.home = cx.streams.as_ref().and_then(|streams| streams.table.hints.home());
    if let Some(home) = cx.engines.home {
        for shard in shards.iter_mut().filter(|shard| shard.id != REGISTRY_SHARD) {
            shard.follow_home(cx, home);
        }
    }
    // A stream may be registered later, and a transfer may fail.
    let has_work = cx.engines.has_takeover || cx.engines.home.is_some();
    cx.engines.next_at = if has_work { cx.now.plus(cx.options.heartbeat) } else { Time::NEVER };
}

fn expire<P: Platform>(cx: &mut Context<P>) {
    let (now, lifetime) = (cx.now, NOTE_TIMEOUTS * cx.options.election_timeout);
    cx.engines.notes.retain(|note| now.since(note.heard_at) < lifetime);
    if let Some(HeldLease { renewed_at: Some(renewed_at), terms, .. }) = cx.engines.lease
        && now.since(renewed_at) >= terms.timeout
    {
        end_lease(cx, EngineEvent::Silent(terms.timeout));
    }
}

/// Sends the own engine's note to the peers, and publishes the hints for the other lanes.
fn announce<P: Platform>(first: &Shard, cx: &mut Context<P>) {
    let (note, eligible) = (cx.own_note(), first.survey_engines(cx).eligible);
    let (Some(streams), watch) = (&cx.streams, &mut cx.engines) else { return };
    let message = EngineMessage::Note { note, checkpoint: streams.table.saved(REGISTRY_SHARD).0 };
    if watch.sent.is_none_or(|(sent, repeat_at)| sent != message || cx.now >= repeat_at) {
        watch.sent = Some((message, cx.now.plus(cx.options.election_timeout / 2)));
        watch.outgoing.extend(watch.readers.iter().map(|peer| (peer, message)));
    }
    let leader = first.raft.transfer_target().or(first.raft.leader());
    // The streams that a leading engine has left get its last records first.
    let home =
        leader.filter(|it| *it != cx.options.node && eligible.contains(*it) && note.state != EngineState::Leading);
    let is_absent = note.state == EngineState::Absent;
    let hints = PublishedHints { home, eligible, is_absent, wants_copy: is_absent || note.wants_copy };
    if core::mem::replace(&mut watch.published, hints) != hints {
        streams.table.hints.publish(hints);
    }
}

impl Shard {
    /// Whether the takeover's requests go to this shard.
    fn serves_takeover<P: Platform>(&self, cx: &Context<P>) -> bool {
        self.id == REGISTRY_SHARD && cx.is_stream(self.id)
    }

    /// Begins or renews the lease, and answers with the states of all engines.
    #[cold]
    pub(in crate::lane) fn lease<P: Platform>(
        &self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        terms: LeaseRequest,
    ) {
        if !self.serves_takeover(cx) {
            return cx.clients.answer(client, request, Outcome::Invalid);
        }
        cx.note_takeover();
        let watch = &mut cx.engines;
        if terms.is_lifeline {
            watch.lifelines.retain(|known| *known != client);
            watch.lifelines.insert(0, client);
            watch.lifelines.truncate(LIFELINES_MAX);
        } else if watch.ended != Some(client) {
            let before = watch.lease.replace(HeldLease { client, terms, renewed_at: Some(cx.now) });
            if before.is_none_or(|before| before.terms != terms) {
                watch.wake();
            }
            if before.is_none() {
                cx.observer.engine_event(EngineEvent::Attached);
            }
        }
        let survey = self.survey_engines(cx);
        cx.clients.reply_with_body(client, request, bytemuck::bytes_of(&survey));
    }

    /// Notes that a client has claimed an epoch. Without a lease it is an engine of an earlier release.
    #[cold]
    pub(super) fn note_claim<P: Platform>(&self, cx: &mut Context<P>, client: ClientRef) {
        if self.id == REGISTRY_SHARD {
            // The engine may have waited long for its streams, and says only after the commit that it leads.
            cx.engines.moves.restart_patience(cx.now);
        }
        if self.id == REGISTRY_SHARD && cx.engines.lease.is_none() && cx.engines.ended != Some(client) {
            let note = EngineNote { state: EngineState::Leading, may_lead: true, ..EngineNote::default() };
            let terms = LeaseRequest { note, ..LeaseRequest::default() };
            cx.engines.lease = Some(HeldLease { client, terms, renewed_at: None });
            cx.engines.wake();
        }
    }

    /// Handles a change of this shard's leader.
    pub(super) fn review_engines<P: Platform>(&self, cx: &mut Context<P>) {
        if self.id == REGISTRY_SHARD {
            cx.engines.lease.take_if(|lease| lease.renewed_at.is_none());
            if self.raft.role() == Role::Leader {
                cx.engines.moves.restart_patience(cx.now);
            }
        }
        cx.engines.wake();
    }

    /// Returns the states of all engines. This is shard 0.
    pub(crate) fn survey_engines<P: Platform>(&self, cx: &Context<P>) -> EngineSurvey {
        let members = self.raft.members();
        let mut survey = EngineSurvey { unknown: cx.engines.unknown, ..EngineSurvey::default() };
        let peers = cx.engines.notes.iter().filter(|it| members.all().contains(it.peer)).map(|it| (it.peer, it.note));
        for (node, note) in peers.chain([(cx.options.node, cx.own_note())]) {
            survey.add(node, &note, members.voters.contains(node));
        }
        survey
    }
}

impl fmt::Display for EngineEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EngineEvent::Attached => f.write_str("the engine beside this node has attached"),
            EngineEvent::Ended => f.write_str("the engine beside this node has stopped or was killed"),
            EngineEvent::Silent(timeout) => write!(
                f,
                "the engine beside this node has been silent for {timeout:?}, and counts as absent; check its process"
            ),
            EngineEvent::LeadPassed(to, own) => {
                write!(f, "passes the lead to the engine of node {to}; the engine beside this node is {}", own.name())
            }
        }
    }
}
