//! Brings back a shard of which a start does not know everything, because the log has a hole or is a copy.
//! `src/log/recovery.md` has the rules.
//!
//! - An *unlinked* shard lacks the terms of some entries, and takes no message of the protocol. One peer that has these
//!   entries is usually enough.
//! - A shard *in doubt* may have lost its last entries. It follows with a floor (`raft/recovery.rs`), which the answer
//!   of a leader or of all other nodes lowers. The doubt ends when the log has reached the floor.
//! - A shard without a journal may also have lost its vote, so it follows only after all answers. It stays
//!   unlinked while no peer has its lost entries.
//! - If a majority of the voters is in doubt, committed entries may be lost. The shard then keeps its floor until an
//!   operator has accepted that loss.
//!
//! A shard also asks while it has lost entries that no peer sends. If a peer has dropped them, the shard's log begins
//! with that peer's base. If every node lacks the last record, the shard's writer goes on without that record.
//!
//! [`SurveyAnswers`] decides when the answers suffice. This file carries out the decisions.

use alloc::format;
use alloc::vec::Vec;

use crate::lane::context::Context;
use crate::lane::context::streams::LaneStreams;
use crate::lane::shard::Shard;
use crate::lane::{Observer, Platform};
use crate::log::{
    DoubtfulStarts, LogSketch, OVERDUE_TICKS, RecoveredShard, RepairNote, RoundEnd, SurveyAnswers, Surveyor,
};
use crate::raft::{InitialState, Input, Role};
use crate::types::{EntryId, Index, NodeSet, ShardId};
use crate::wire::client::LossReport;

/// Ticks after which a shard accepts the base of a peer, although other peers may still have the entries.
const BASE_TICKS: u32 = 2;

/// Ticks after which the operator learns whose answers are missing.
pub(super) const WARNING_TICKS: u32 = 10;

/// Ticks without a copy after which a sketch names an entry as lost.
const HOPELESS_TICKS: u32 = 2 * OVERDUE_TICKS;

/// A rare course of a survey. The simulator checks that its runs take each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SurveyBranch {
    /// An unlinked shard begins with the base of a peer.
    LinkedWithBase,
    /// A shard waits only for nodes without a vote.
    NonVoterAwaited,
    /// A suspended shard has all answers, and still cannot go on.
    AnswersInsufficient,
    /// A round gives a shard in doubt a floor above its log.
    BelowFloor,
    /// A shard in doubt takes its floor from a leader.
    FloorFromLeader,
    /// A shard drops its answers, because a peer has connected.
    BegunAgain,
    /// A shard resumes with the answer of another node in doubt, and so skips terms.
    TermsSkipped,
    /// A running shard begins with the base of a peer, which has dropped a lost entry.
    SkippedToBase,
    /// A writer goes on without its last record.
    LastRecordGivenUp,
    /// A shard in doubt follows with the vote in its journal.
    VoteFromJournal,
    /// An unlinked shard takes the terms of entries that no node has from its journal.
    TermsFromJournal,
    /// A shard goes on after a possible loss, with an operator's consent.
    LossAccepted,
}

#[cfg(any(feature = "sim", all(test, feature = "node")))]
impl SurveyBranch {
    pub(crate) const ALL: [SurveyBranch; 12] = [
        SurveyBranch::LinkedWithBase,
        SurveyBranch::NonVoterAwaited,
        SurveyBranch::AnswersInsufficient,
        SurveyBranch::BelowFloor,
        SurveyBranch::FloorFromLeader,
        SurveyBranch::BegunAgain,
        SurveyBranch::TermsSkipped,
        SurveyBranch::SkippedToBase,
        SurveyBranch::LastRecordGivenUp,
        SurveyBranch::VoteFromJournal,
        SurveyBranch::TermsFromJournal,
        SurveyBranch::LossAccepted,
    ];
}

/// The result of a round that needs an operator's consent.
#[derive(Clone, Copy)]
struct PendingLoss {
    /// The number of the round after the first round with this result.
    name: u64,
    end: RoundEnd,
    is_accepted: bool,
}

impl PendingLoss {
    /// Describes the loss. A floor with a real index is the last entry of a log that has answered earlier.
    fn report(&self, floor: EntryId, Index(saved): Index, Index(read): Index) -> LossReport {
        let RoundEnd { last, doubtful, .. } = self.end;
        let was_seen = floor > last && (last.index.next().0..u64::MAX).contains(&floor.index.0);
        let reached = if was_seen { floor.index.0 } else { 0 };
        LossReport { name: self.name, last_term: last.term.0, last_index: last.index.0, reached, doubtful, saved, read }
    }
}

#[derive(Default)]
pub(super) struct ShardSurvey {
    /// The number of the round. It begins at random, so that no answer to an earlier process counts.
    pub(super) round: u64,
    pub(super) answers: SurveyAnswers,
    /// The first entry that no peer has sent in time.
    pub(super) overdue: Option<Index>,
    /// The write of a peer's base with which the log now begins. The shard must not claim that base before.
    base_write: Option<u64>,
    loss: Option<PendingLoss>,
    /// The last entry that was left when the operator last learnt of a loss.
    announced: Option<EntryId>,
    /// One bit for each [`SurveyBranch`] that the shard has taken.
    pub(super) branches: u32,
}

impl ShardSurvey {
    pub(super) fn new(round: u64) -> ShardSurvey {
        ShardSurvey { round, ..ShardSurvey::default() }
    }

    /// Drops all answers, also the answers that are still on their way. Consent to their loss no longer counts, because
    /// the peer that has connected may have lost more.
    pub(super) fn begin_again(&mut self) {
        self.loss = None;
        let dropped = core::mem::take(&mut self.answers);
        self.note(SurveyBranch::BegunAgain, dropped.sketches().next().is_some());
        self.round += 1;
    }

    /// Notes an operator's consent. Returns false unless the shard waits for consent to the loss with this name.
    pub(super) fn accept_loss(&mut self, name: u64) -> bool {
        let Some(loss) = self.loss.as_mut().filter(|loss| loss.name == name) else { return false };
        loss.is_accepted = true;
        true
    }

    /// Returns whether the shard is linked and has no doubt.
    pub(super) fn is_sure<P: Platform>(&self, shard: &Shard, cx: &Context<P>) -> bool {
        !cx.is_unsure(shard.id) && self.base_write.is_none()
    }

    /// Returns whether the shard has no further question.
    pub(super) fn is_done<P: Platform>(&self, shard: &Shard, cx: &Context<P>) -> bool {
        self.is_sure(shard, cx) && self.overdue.is_none()
    }

    /// Takes the steps that the answers allow. `ticks` is the time for which the lane has had surveys.
    pub(super) fn advance<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, ticks: u32) {
        self.answers.forget_deleted(&shard.surveyor(cx));
        self.base_write.take_if(|sequence| cx.log.writer().is_written(*sequence));
        if cx.log.shard(shard.id).is_unlinked() {
            self.link(shard, cx, ticks);
        } else if let Some(lost) = self.overdue {
            self.skip_dropped(shard, cx, lost);
            self.give_up_last_record(shard, cx);
        }
        if !cx.log.shard(shard.id).is_unlinked() && self.base_write.is_none() {
            self.advance_linked(shard, cx);
        }
        let awaited = self.awaited(shard, cx);
        shard.recovery.await_nodes(awaited);
        let saved = cx.streams.as_ref().map_or(Index::ZERO, |streams| streams.table.saved(shard.id));
        let report = self.loss.map(|loss| loss.report(shard.raft.floor(), saved, shard.reads.furthest_reader()));
        shard.recovery.await_consent(report.unwrap_or_default());
        if shard.recovery.is_recovering() && self.loss.is_none() && ticks > WARNING_TICKS {
            let has_no_voter = awaited.intersection(shard.raft.members().electors()).is_empty();
            self.note(SurveyBranch::NonVoterAwaited, has_no_voter && !awaited.is_empty());
            self.note(SurveyBranch::AnswersInsufficient, awaited.is_empty());
        }
    }

    fn note(&mut self, branch: SurveyBranch, is_taken: bool) {
        self.branches |= u32::from(is_taken) << branch as u8;
    }

    /// Returns the nodes without whose answer the shard cannot go on.
    fn awaited<P: Platform>(&self, shard: &Shard, cx: &Context<P>) -> NodeSet {
        let has_leader = self.answers.sketches().any(|(node, _)| Some(node) == shard.raft.leader());
        if !shard.recovery.is_suspended() && (has_leader || !shard.raft.is_below_floor()) {
            return NodeSet::default();
        }
        let surveyor = shard.surveyor(cx);
        let unheard = self.answers.missing(&surveyor, |peer, _| cx.connected_peers.store_tag(peer).is_some());
        // A peer that is unlinked itself waits for the same nodes.
        if cx.log.shard(shard.id).is_unlinked() || !unheard.is_empty() {
            return unheard;
        }
        self.answers.missing(&surveyor, |_, sketch| sketch.is_linked)
    }

    /// Builds the log of an unlinked shard, if the answers suffice.
    fn link<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, ticks: u32) {
        let means = self.answers.means(&shard.surveyor(cx), ticks > BASE_TICKS);
        let peers: Vec<&LogSketch> = self.answers.sketches().map(|(_, sketch)| sketch).collect();
        let Some(chain) = cx.log.find_chain(shard.id, &peers, means) else { return };
        let base = chain.base_of.and_then(|number| peers.get(number));
        let lacks_room = chain.last().term > shard.raft.term() && cx.log.writer().room_for_vote().is_err();
        if lacks_room || base.is_some_and(|peer| !cx.may_begin(shard.id, chain.before, peer)) {
            return;
        }
        let RecoveredShard { vote, before, committed, last, terms, .. } = cx.log.link(shard.id, &chain, &peers);
        self.base_write = base.map(|_| cx.log.writer().newest_write());
        shard.pending.resume(before.index, last.get().index);
        shard.raft.resume_with(InitialState { vote, before, committed, last, terms }, &mut cx.effects);
        self.note(SurveyBranch::TermsFromJournal, chain.needs_journal);
        self.note(SurveyBranch::LinkedWithBase, chain.base_of.is_some());
        shard.update_members(cx);
        shard.stream.restore(cx, shard.position);
        shard.step(cx, Input::Tick, &[]);
    }

    /// Lets the log begin with the earliest base of a peer that has dropped the lost entry, if it has that base's
    /// entry.
    fn skip_dropped<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, lost: Index) {
        let bases = self.answers.sketches().filter_map(|(node, peer)| Some((peer.before()?, node, peer)));
        let later = bases.filter(|(before, ..)| before.index >= lost);
        let Some((before, node, peer)) = later.min_by_key(|(before, ..)| *before) else { return };
        let is_held = shard.raft.term_at(before.index) == Some(before.term) && lost >= cx.log.first(shard.id);
        if !is_held
            || before.index > shard.pending.applied().min(shard.pending.durable())
            || !cx.may_begin(shard.id, before, peer)
        {
            return;
        }
        cx.log.adopt_base(shard.id, before, &peer.base);
        shard.raft.drop_through(before);
        shard.stream.restore(cx, shard.position);
        self.overdue = None;
        self.note(SurveyBranch::SkippedToBase, true);
        let what = format!("shard {}: it now begins after entry {}, as on node {node}", shard.id, before.index);
        cx.observer.log_repair(&RepairNote::Repaired(what));
    }

    /// Lets the search for the shard's writer pass over an entry that every node lacks. The log could otherwise drop
    /// nothing of the shard, and no leader would accept a record.
    fn give_up_last_record<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        let Some(lost) = shard.writer.missing_entry(&cx.log) else { return };
        let lacks = |_, sketch: &LogSketch| sketch.lacks_record(lost);
        if self.answers.missing(&shard.surveyor(cx), lacks).is_empty() {
            shard.writer.give_up(lost);
            self.note(SurveyBranch::LastRecordGivenUp, true);
            cx.observer.log_repair(&RepairNote::Failed(format!(
                "no node has entry {lost}, the last record of shard {}. If the shard has a writer, its numbers go on \
                 after the record before",
                shard.id
            )));
        }
    }

    /// Lowers the floor of a linked shard as far as the answers allow, and ends its doubt at that floor.
    fn advance_linked<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        let is_in_doubt = cx.log.shard(shard.id).is_in_doubt();
        if (!is_in_doubt || cx.log.is_journaled(shard.id)) && shard.recovery.resume() {
            shard.raft.lower_floor_to_term();
        }
        if is_in_doubt && cx.log.writer().room_for_vote().is_ok() {
            self.use_answers(shard, cx);
        }
        if is_in_doubt && !shard.raft.is_below_floor() && cx.log.writer().room_for_vote().is_ok() {
            cx.log.end_doubt(shard.id);
        }
        if !cx.log.shard(shard.id).is_in_doubt() {
            shard.raft.lower_floor(EntryId::default());
            self.loss = None;
        }
    }

    /// Uses the answer of a leader, and the answers of a whole round. The next round then begins.
    fn use_answers<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        let surveyor = shard.surveyor(cx);
        self.note(SurveyBranch::VoteFromJournal, surveyor.has_journal);
        if let Some(floor) = self.answers.end_of_leader(&surveyor) {
            shard.raft.lower_floor(floor);
            self.note(SurveyBranch::FloorFromLeader, true);
            self.loss = None;
        }
        if let Some(PendingLoss { end, .. }) = self.loss.take_if(|loss| loss.is_accepted) {
            self.note(SurveyBranch::LossAccepted, true);
            self.announced = None;
            let what =
                format_args!("goes on after entry {}, because an operator has accepted the loss", end.last.index);
            cx.observer.loss_accepted(shard.id, &what);
            return self.use_round(shard, cx, end);
        }
        let Some(end) = self.answers.finish_round(&surveyor) else { return };
        self.round += 1;
        if end.needs_consent {
            self.await_consent(shard, cx, end);
        } else {
            self.loss = None;
            self.use_round(shard, cx, end);
        }
    }

    /// Lowers the floor to the result of a round, and lets a suspended shard follow.
    fn use_round<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, end: RoundEnd) {
        shard.raft.lower_floor(end.floor);
        self.note(SurveyBranch::BelowFloor, shard.raft.is_below_floor());
        if shard.recovery.resume() {
            let is_shared = self.answers.sketches().any(|(_, sketch)| sketch.is_suspended);
            self.note(SurveyBranch::TermsSkipped, is_shared);
            shard.raft.forgo_term(end.term, &mut cx.effects);
            shard.step(cx, Input::Tick, &[]);
        }
    }

    /// Keeps the result of a round for an operator's consent. The loss keeps its name while the same entry is left.
    fn await_consent<P: Platform>(&mut self, shard: &Shard, cx: &mut Context<P>, end: RoundEnd) {
        let name = self.loss.filter(|loss| loss.end.last == end.last).map_or(self.round, |loss| loss.name);
        self.loss = Some(PendingLoss { name, end, is_accepted: false });
        if self.announced.replace(end.last) != Some(end.last) {
            let what = format!(
                "a majority of the voters (node {}) has started with a hole in the log, or from a copy of the data \
                 directory, and no node has an entry after {}. Any later entries are lost. The shard stops until \
                 `plimsoll accept-loss` accepts that",
                end.doubtful, end.last.index
            );
            cx.observer.possible_loss(shard.id, &what);
        }
    }
}

impl Shard {
    fn surveyor<P: Platform>(&self, cx: &Context<P>) -> Surveyor {
        let peers = NodeSet::from_iter(cx.options.peers.iter().copied()).difference(cx.connected_peers.deleted);
        let has_journal = cx.log.is_journaled(self.id);
        Surveyor { node: cx.options.node, peers, own: self.sketch(cx), has_journal, floor: self.raft.floor() }
    }

    pub(super) fn sketch<P: Platform>(&self, cx: &Context<P>) -> LogSketch {
        let mut sketch = cx.log.sketch(self.id, HOPELESS_TICKS);
        sketch.is_leader = self.raft.role() == Role::Leader;
        sketch.lacks_last_record = self.writer.lacks_entry(&cx.log);
        if self.recovery.is_suspended() && cx.log.shard(self.id).is_in_doubt() && !cx.log.is_journaled(self.id) {
            sketch.suspend(DoubtfulStarts(cx.host().doubtful_starts()));
        }
        if sketch.in_force.index == 0 {
            sketch.in_force.members = cx.options.members;
        }
        sketch
    }
}

impl<P: Platform> Context<P> {
    /// Returns whether a shard's log is unlinked or in doubt.
    pub(super) fn is_unsure(&self, shard: ShardId) -> bool {
        self.log.shard(shard).is_unlinked() || self.log.shard(shard).is_in_doubt()
    }

    /// Returns whether a shard's log may begin with a peer's base. That needs the same checks as the base of a leader.
    fn may_begin(&self, shard: ShardId, before: EntryId, peer: &LogSketch) -> bool {
        let Ok(content) = self.log.writer().check_base(&peer.base, shard, before) else { return false };
        let is_covered = self.streams.as_ref().is_none_or(|streams| {
            let needed = LaneStreams::check_base(shard, before.index, content.state);
            needed.is_some_and(|needed| streams.covers(&self.log, shard, needed))
        });
        is_covered && self.log.writer().room_for_base(content.state.len()).is_ok()
    }
}
