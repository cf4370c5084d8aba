//! The engines beside the nodes: which engine is alive, and which node is to lead.
//!
//! An engine's takeover holds a *lease* at the lane of shard 0, and states in each renewal how far it is. The lease
//! ends with one of its connections, or after a timeout. The lane sends that *note* to its peers, so every node knows
//! every engine. `moves` brings the leaderships to an engine that can lead. `confirm` serves the engine's reads.
//!
//! A lease decides only when an epoch ends and where a leadership goes. No promise depends on it, or on a clock.
//! Nothing here runs in a cluster whose engines have never held a lease.

use core::sync::atomic::Ordering;

use super::{confirm, moves};
use crate::lane::context::Context;
use crate::lane::context::clients::ClientRef;
use crate::lane::context::engines::{HeldLease, PeerNote};
use crate::lane::context::resync::answer_resync;
use crate::lane::events::EngineEvent;
use crate::lane::shard::{Shard, position_of};
use crate::lane::{Observer, Platform};
use crate::types::{Access, ClusterLevel, NodeId, SharedBytes, Time};
use crate::watermark::REGISTRY_SHARD;
use crate::watermark::hints::PublishedHints;
use crate::wire::client::{
    LeaseAnswer, LeaseReport, LeaseRequest, Outcome, ResyncProblem, ResyncStep, SaveAnswer, SaveProblem,
};
use crate::wire::engine::{EngineMessage, EngineState, ProofStage, padded};

/// Election timeouts after which a peer's note no longer counts. Peers repeat it twice in each election timeout.
const NOTE_TIMEOUTS: u32 = 4;

/// The most lifelines of a lease.
const LIFELINES_MAX: usize = 4;

impl<P: Platform> Context<P> {
    /// Begins to watch the engines, and lets the node remember that across restarts.
    fn note_takeover(&mut self) {
        if !core::mem::replace(&mut self.engines.has_takeover, true) {
            self.with_founding(|state| state.saved.has_takeover = true);
            if let Some(streams) = &self.streams {
                streams.table.has_takeover.store(true, Ordering::Relaxed);
            }
            self.engines.wake();
        }
    }

    /// Returns whether the cluster's level allows an engine's library. Otherwise the engine may only read from now on,
    /// so it neither leads nor confirms reads. `None` is a library before the last release.
    fn admit_library(&mut self, client: ClientRef, library: Option<ClusterLevel>) -> bool {
        // Most renewals change nothing, and need no lock.
        let known = self.engines.lease.and_then(|lease| self.engines.report.library(&lease.terms));
        let is_known = [library, known] == [Some(ClusterLevel::Own); 2];
        if is_known || library.is_some_and(|it| self.with_founding(|state| state.saved.level.admit_engine(it))) {
            return true;
        }
        if self.engines.lease.is_some_and(|lease| lease.client == client) {
            end_lease(self, EngineEvent::Ended);
        }
        if let Some(id) = self.clients.id(client) {
            self.clients.restrict(id, Access::Read);
        }
        self.engines.refused = Some(client);
        self.observer.engine_event(EngineEvent::Refused);
        false
    }
}

/// Continues to watch the engines after a restart.
pub(crate) fn restore<P: Platform>(shards: &[Shard], cx: &mut Context<P>) {
    let has_registry = shards.first().is_some_and(|shard| shard.id == REGISTRY_SHARD);
    if has_registry && cx.with_founding(|state| state.saved.has_takeover) {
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
    if is_up {
        watch.sent = None;
    }
    watch.wake();
}

/// Ends the lease if it depends on a client that has disconnected.
pub(crate) fn on_client_closed<P: Platform>(cx: &mut Context<P>, client: ClientRef) {
    let watch = &mut cx.engines;
    watch.refused.take_if(|refused| *refused == client);
    watch.save_requests.remove_client(client);
    if let Some(streams) = &cx.streams {
        watch.resync.cancel(&mut cx.clients, &streams.table.hints, client);
    }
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
    watch.report = LeaseReport::default();
    if let Some(streams) = &cx.streams {
        watch.resync.end(&mut cx.clients, &streams.table.hints, Err(ResyncProblem::NoEngine));
    }
    watch.save_requests.answer(&mut cx.clients, u32::MAX, SaveAnswer::NoEngine);
    watch.owes_cut = watch.has_takeover;
    watch.moves.forget_attempts();
    watch.wake();
    if watch.has_takeover {
        cx.observer.engine_event(why);
    }
}

/// Handles a peer's message. `shards` are the shards of this lane.
pub(crate) fn on_message<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, from: NodeId, message: EngineMessage) {
    let shard = match message {
        EngineMessage::Note { .. } => REGISTRY_SHARD,
        EngineMessage::Ask { shard, .. } => shard,
        EngineMessage::Answer { token, index } => return confirm::on_answer(cx, token, index),
    };
    let (Some(at), Some(streams)) = (position_of(shards, shard), &cx.streams) else {
        return cx.observer.malformed_frame(from, &"it concerns an engine, but this lane lacks its stream");
    };
    match message {
        EngineMessage::Note { note, checkpoint, progress, card } => {
            let watch = &mut cx.engines;
            watch.unfinished.on_progress(progress.stamp());
            let known = watch.notes.iter().position(|it| it.peer == from).map(|at| watch.notes.swap_remove(at));
            watch.notes.push(PeerNote { peer: from, note, checkpoint, progress, card, heard_at: cx.now });
            if known.is_none_or(|known| known.checkpoint != checkpoint) {
                streams.table.hints.report_peer_checkpoint();
                // The node's own copy may be from the engine that has diverged.
                if watch.published.wants_copy && watch.notes.iter().any(|it| it.note.has_diverged) {
                    streams.table.report_log_filling();
                }
            }
            if known.is_none_or(|known| known.note != note) {
                watch.wake();
            }
            cx.note_takeover();
        }
        EngineMessage::Ask { token, term, .. } => shards[at].confirm_for_peer(cx, from, token, term),
        EngineMessage::Answer { .. } => {}
    }
}

/// Passes the request for a checkpoint to the engine, with the next answer to its lease.
#[cold]
pub(crate) fn request_checkpoint<P: Platform>(cx: &mut Context<P>, client: ClientRef, request: u64) {
    let refusal = match (&cx.engines.lease, &cx.streams) {
        (Some(lease), Some(streams)) if lease.terms.saves.takes_requests => {
            return cx.engines.save_requests.add(&mut cx.clients, client, request, streams.table.watermark());
        }
        (Some(_), _) => SaveAnswer::Unsupported,
        (None, _) => SaveAnswer::NoEngine,
    };
    cx.clients.reply_with_body(client, request, &refusal.encode());
}

/// Begins a step in the replacement of the engine's tables.
#[cold]
pub(crate) fn request_resync<P: Platform>(cx: &mut Context<P>, client: ClientRef, request: u64, step: ResyncStep) {
    let problem = match (&cx.engines.lease, &cx.streams) {
        (lease, Some(streams))
            if step == ResyncStep::Cancel || lease.is_some_and(|it| it.terms.saves.takes_requests) =>
        {
            return cx.engines.resync.begin(&mut cx.clients, &streams.table.hints, client, request, step, cx.now);
        }
        (Some(_), _) => ResyncProblem::Unsupported,
        (None, _) => ResyncProblem::NoEngine,
    };
    answer_resync(&mut cx.clients, client, request, Err(problem));
}

#[cold]
pub(crate) fn report_figures<P: Platform>(cx: &mut Context<P>, client: ClientRef, request: u64) {
    let details = cx.engine_details();
    cx.clients.reply_with_body(client, request, bytemuck::bytes_of(&details));
}

/// Ends a silent lease, tells the peers about the own engine, and moves the leaderships.
#[cold]
pub(crate) fn run<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    confirm::expire(shards, cx);
    if cx.engines.has_takeover {
        let first = &mut shards[0];
        expire(cx);
        first.pass_lead_if_better(cx);
        if core::mem::take(&mut cx.engines.owes_cut)
            && first.raft.transfer_target().is_none()
            && cx.streams.as_ref().is_some_and(|streams| first.stream.cut_claimed_epoch(streams.table.open_epoch()))
        {
            cx.due_streams.insert(first.position);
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
    let has_work = cx.engines.has_takeover || cx.engines.home.is_some() || !cx.engines.forwarded.is_empty();
    cx.engines.next_at = if has_work { cx.now.plus(cx.options.heartbeat) } else { Time::NEVER };
}

fn expire<P: Platform>(cx: &mut Context<P>) {
    let (now, lifetime) = (cx.now, NOTE_TIMEOUTS * cx.options.election_timeout);
    cx.engines.notes.retain(|note| now.since(note.heard_at) < lifetime);
    if let Some(HeldLease { renewed_at, terms, .. }) = cx.engines.lease
        && now.since(renewed_at) >= terms.timeout
    {
        end_lease(cx, EngineEvent::Silent(terms.timeout));
    }
}

/// Sends the own engine's note to the peers, and publishes the hints for the other lanes.
fn announce<P: Platform>(first: &Shard, cx: &mut Context<P>) {
    let (note, eligible) = (cx.own_note(), cx.survey_engines(&first.raft).eligible);
    let impaired = cx.engines_where(|note| note.has_impaired_lane);
    let diverged = cx.diverged_engines(&first.raft);
    cx.warn_backups(diverged);
    let diverged_peers = diverged.without(cx.options.node);
    let fetching_peers = cx.fetching_peers(first.raft.members().all());
    let card = cx.own_card();
    let guess = moves::guess_home(&first.raft, cx);
    let (Some(streams), watch) = (&cx.streams, &mut cx.engines) else { return };
    let checkpoint = streams.table.saved(REGISTRY_SHARD).0;
    let message = EngineMessage::Note { note, checkpoint, progress: watch.report.pace.progress, card };
    if watch.sent.is_none_or(|(sent, repeat_at)| sent != message || cx.now >= repeat_at) {
        watch.sent = Some((message, cx.now.plus(cx.options.election_timeout / 2)));
        watch.outgoing.extend(cx.connected_peers.connected().iter().map(|peer| (peer, message)));
    }
    let leader = first.raft.transfer_target().or(first.raft.leader());
    // The streams that a leading engine has left get its last records first.
    let home =
        leader.filter(|it| *it != cx.options.node && eligible.contains(*it) && note.state != EngineState::Leading);
    let counts_mark = streams.table.hints.counts_mark.load(Ordering::Relaxed);
    let is_absent = note.state == EngineState::Absent;
    let hints = PublishedHints {
        home: home.or(guess),
        eligible,
        impaired,
        is_absent,
        is_leading: note.state == EngineState::Leading,
        // A node with a mark waits for its engine's return, because a copy costs a peer a whole checkpoint.
        wants_copy: note.has_diverged || (is_absent || note.wants_copy) && !counts_mark,
        saves: note.saves,
        has_diverged: note.has_diverged,
        diverged_peers,
        fetching_peers,
        has_peer_laggard: watch.notes.iter().any(|it| it.card.has_laggard == 1),
    };
    if core::mem::replace(&mut watch.published, hints) != hints {
        streams.table.hints.publish(hints);
    }
}

impl Shard {
    /// Whether the takeover's requests go to this shard.
    pub(crate) fn serves_takeover<P: Platform>(&self, cx: &Context<P>) -> bool {
        self.id == REGISTRY_SHARD && cx.is_stream(self.id)
    }

    /// Begins or renews the lease, and answers with the states of all engines.
    #[cold]
    pub(in crate::lane) fn lease<P: Platform>(
        &self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        mut terms: LeaseRequest,
        report: SharedBytes<'_>,
    ) {
        terms.note.may_lead &= !cx.lacks_shard(&terms);
        if !self.serves_takeover(cx) {
            return cx.clients.answer(client, request, Outcome::Invalid);
        }
        cx.note_takeover();
        let report: LeaseReport = padded(report);
        if !terms.is_lifeline && !cx.admit_library(client, report.library(&terms)) {
            return cx.clients.answer(client, request, Outcome::Forbidden);
        }
        let watch = &mut cx.engines;
        if terms.is_lifeline {
            watch.lifelines.retain(|known| *known != client);
            watch.lifelines.insert(0, client);
            watch.lifelines.truncate(LIFELINES_MAX);
        } else if watch.ended != Some(client) {
            let before = watch.lease.replace(HeldLease { client, terms, renewed_at: cx.now });
            let card = core::mem::replace(&mut watch.report, report).card;
            watch.unfinished.on_progress(watch.report.pace.progress.stamp());
            if before.is_none_or(|before| before.terms.note != terms.note) || card != watch.report.card {
                watch.wake();
            }
            let answer = terms.saves.answer.map_or(SaveAnswer::Saved, SaveAnswer::Failed);
            watch.save_requests.answer(&mut cx.clients, terms.saves.answered, answer);
            if terms.note.has_diverged {
                watch.save_requests.answer(&mut cx.clients, u32::MAX, SaveAnswer::Diverged);
            }
            if ProofStage::from_number(watch.report.card.proof) == ProofStage::Failed {
                watch.save_requests.answer(&mut cx.clients, u32::MAX, SaveAnswer::Failed(SaveProblem::Engine));
            }
            if let Some(streams) = &cx.streams {
                watch.resync.review(&mut cx.clients, &streams.table.hints, watch.report.resync, cx.now);
            }
            if before.is_none() {
                cx.observer.engine_event(EngineEvent::Attached);
            }
        }
        let answer = self.answer_lease(cx);
        cx.clients.reply_with_body(client, request, bytemuck::bytes_of(&answer));
    }

    fn answer_lease<P: Platform>(&self, cx: &Context<P>) -> LeaseAnswer {
        let is_lost = cx.streams.as_ref().is_some_and(|streams| streams.table.has_lost_checkpoint());
        let members = self.raft.members();
        let awaits_first_save = self.keeper.awaits_first_save() && !cx.is_saved(self.id);
        let (serving, address) = cx.serving_engine(&self.raft).unzip();
        let keeps_records = !self.keeper.drops_oldest();
        let lacks_space = cx.streams.as_ref().is_some_and(|it| it.table.fetch_lacks_space.load(Ordering::Relaxed));
        let proofs = cx.survey_proofs(members.all(), keeps_records && !is_lost);
        LeaseAnswer {
            engines: cx.survey_engines(&self.raft),
            advice: cx.engines.save_requests.advice(is_lost).inviting(awaits_first_save).lacking_space(lacks_space),
            spares: cx.engines.spares(members.voters),
            resync: cx.engines.resync.order(),
            round: cx.engines.notes.iter().map(|it| it.card.round).max().unwrap_or_default(),
            digests: cx.tally_digests(members.voters, members.all()),
            diverged: cx.diverged_engines(&self.raft),
            serving: serving.into_iter().collect(),
            address: address.unwrap_or_default(),
            record_bytes_max: cx.log.space().record_bytes_max(self.id).into(),
            level: cx.level.cluster as u64,
            proofs,
            marks: cx.survey_marks(members.all(), keeps_records && !proofs.is_first() && members.voters.len() > 1),
        }
    }
}
