//! Brings back the shards of which a start does not know everything, because the log has a hole.
//!
//! Such a shard takes no message of the protocol. The lane asks its peers for sketches of their logs:
//! 1. An *unlinked* shard lacks the terms of some entries. One peer that has these entries is usually enough.
//! 2. A shard *in doubt* may have lost its last entries or its last vote. It needs two answers of every other node,
//!    because any of them may still count on that vote or acknowledgement. It then follows again, with the highest
//!    last entry as its floor (`raft/recovery.rs`).
//! 3. The doubt ends when the log has reached the floor.
//!
//! The log's journal has the shard's vote, and the terms that no peer has. Only a shard without a journal takes them
//! from the answers, and guesses.
//!
//! A shard also asks while it has lost entries that no peer sends. If a peer has dropped them, the shard's log begins
//! with that peer's base. If every node lacks the last record, the shard's writer goes on without that record.
//!
//! [`SurveyAnswers`] decides when the answers suffice. This file asks, answers, and carries out the decisions.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;

use crate::io::PeerTransport;
use crate::lane::context::Context;
use crate::lane::context::streams::LaneStreams;
use crate::lane::shard::{Shard, position_of};
use crate::lane::{Observer, Platform};
use crate::log::{
    ChainMeans, DoubtfulStarts, LogSketch, OVERDUE_TICKS, RecoveredShard, RepairNote, RoundEnd, ShardDamage,
    SurveyAnswers, Surveyor,
};
use crate::raft::{InitialState, Input, Role};
use crate::types::random::mix;
use crate::types::{EntryId, Index, NodeId, NodeSet, ShardId};
use crate::wire::features::Feature;
use crate::wire::repair::RepairMessage;

/// Maximum number of questions, and of answers, in one turn.
const FRAMES_PER_TURN: usize = 64;

/// Maximum number of questions of peers that wait for an answer. Peers repeat the others.
const QUESTIONS_MAX: usize = 4096;

/// Ticks after which a shard accepts the base of a peer, although other peers may still have the entries.
const BASE_TICKS: u32 = 2;

/// Ticks after which the operator learns whose answers are missing.
const WARNING_TICKS: u32 = 10;

/// Ticks between two such warnings.
const REMINDER_TICKS: u32 = 600;

/// Ticks after which peers answer again, because a change of members may have removed the voter that is missing.
const REFRESH_TICKS: u32 = 8;

/// Ticks without a copy after which a sketch names an uncommitted entry as lost.
const HOPELESS_TICKS: u32 = 2 * OVERDUE_TICKS;

/// A rare course of a survey. The simulator checks that its runs take each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SurveyBranch {
    /// An unlinked shard begins with the base of a peer.
    LinkedWithBase,
    /// An unlinked shard guesses entries that no node has.
    Guessed,
    /// A suspended shard waits only for nodes without a vote.
    NonVoterAwaited,
    /// A suspended shard has all answers, and still cannot go on.
    AnswersInsufficient,
    /// A shard in doubt resumes with a floor above its log.
    BelowFloor,
    /// A floor is cut before an entry without a copy.
    FloorLowered,
    /// A shard resumes with the answer of another node in doubt, and so skips terms.
    TermsSkipped,
    /// A running shard begins with the base of a peer, which has dropped a lost entry.
    SkippedToBase,
    /// A writer goes on without its last record.
    LastRecordGivenUp,
    /// A shard in doubt resumes with the vote in its journal.
    VoteFromJournal,
    /// An unlinked shard takes the terms of entries that no node has from its journal.
    TermsFromJournal,
}

#[cfg(any(feature = "sim", all(test, feature = "node")))]
impl SurveyBranch {
    pub(crate) const ALL: [SurveyBranch; 11] = [
        SurveyBranch::LinkedWithBase,
        SurveyBranch::Guessed,
        SurveyBranch::NonVoterAwaited,
        SurveyBranch::AnswersInsufficient,
        SurveyBranch::BelowFloor,
        SurveyBranch::FloorLowered,
        SurveyBranch::TermsSkipped,
        SurveyBranch::SkippedToBase,
        SurveyBranch::LastRecordGivenUp,
        SurveyBranch::VoteFromJournal,
        SurveyBranch::TermsFromJournal,
    ];
}

/// The surveys of a lane, and the questions of its peers.
#[derive(Default)]
pub(crate) struct Surveys {
    /// By the position of the shard.
    open: BTreeMap<usize, ShardSurvey>,
    /// Questions to send: the position of the shard, and the peer.
    due: VecDeque<(usize, NodeId)>,
    /// Whether a link has refused the last frame. Room arrives with an event, so no turn is due for it.
    is_blocked: bool,
    ticks: u32,
    /// Number of shards that are unlinked or in doubt.
    unsure: usize,
    /// One bit for each [`SurveyBranch`] that a shard has taken.
    pub(in crate::lane) branches: u32,
    /// Questions of peers: the peer, the shard, the round, and the first entry of interest.
    questions: VecDeque<(NodeId, ShardId, u64, Index)>,
}

#[derive(Default)]
struct ShardSurvey {
    /// The number of the round. It begins at random, so that no answer to an earlier process counts.
    round: u64,
    answers: SurveyAnswers,
    /// The first entry that no peer has sent in time.
    overdue: Option<Index>,
    /// The write of a peer's base with which the log now begins. The shard must not claim that base before.
    base_write: Option<u64>,
    /// Whether a guessed entry may name the members in force.
    has_guess: bool,
    /// One bit for each [`SurveyBranch`] that the shard has taken.
    branches: u32,
}

impl Surveys {
    pub(crate) fn is_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns for how many ticks the suspended shards have waited. Only a start suspends shards.
    pub(crate) fn ticks(&self) -> u32 {
        self.ticks
    }

    /// Describes the survey of a shard, if it has one.
    #[cfg(any(feature = "sim", all(test, feature = "node")))]
    pub(crate) fn describe(
        &self,
        shard: &Shard,
        log: &crate::log::Log<impl crate::io::Disk>,
    ) -> Option<alloc::string::String> {
        let answers = &self.open.get(&shard.position)?.answers;
        let ends: Vec<_> =
            answers.sketches().map(|(node, it)| format!("{node}: {}, linked {}", it.last, it.is_linked)).collect();
        Some(format!(
            "shard {}: suspended {}, unlinked {}, in doubt {}; lacks entries {}, awaits {}; {ends:?}",
            shard.id,
            shard.is_suspended,
            log.is_unlinked(shard.id),
            log.is_in_doubt(shard.id),
            shard.raft.lacks_entries(),
            shard.awaited,
        ))
    }

    /// Returns whether [`Surveys::send_due`] has work.
    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty() || !self.questions.is_empty()
    }

    /// Returns whether the next turn should follow at once.
    pub(crate) fn can_send(&self) -> bool {
        self.has_due() && !self.is_blocked
    }

    /// Suspends the shards that the start has left unlinked or in doubt.
    pub(crate) fn begin<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>) {
        for shard in shards {
            if !is_unsure(cx, shard) {
                continue;
            }
            shard.is_suspended = true;
            shard.raft.suspend();
            self.open(cx, shard.position);
            self.unsure += 1;
        }
        if let Some(what) = cx.log.describe_hole() {
            cx.observer.log_repair(&RepairNote::Found(what));
        }
    }

    fn open<P: Platform>(&mut self, cx: &Context<P>, position: usize) -> &mut ShardSurvey {
        let round = mix(cx.options.seed ^ cx.now.0) >> 1;
        self.open.entry(position).or_insert_with(|| ShardSurvey { round, ..ShardSurvey::default() })
    }

    pub(crate) fn on_question(&mut self, question: (NodeId, ShardId, u64, Index)) {
        let questions = &mut self.questions;
        if questions.len() < QUESTIONS_MAX {
            questions.push_back(question);
        }
    }

    pub(crate) fn on_answer<P: Platform>(
        &mut self,
        shards: &mut [Shard],
        cx: &mut Context<P>,
        (from, shard, round): (NodeId, ShardId, u64),
        body: &[u8],
    ) {
        let Some(sketch) = LogSketch::decode(body) else {
            return cx.observer.malformed_frame(from, &"the sketch of a log is malformed");
        };
        let Some(position) = position_of(shards, shard) else { return };
        let Some(survey) = self.open.get_mut(&position).filter(|survey| survey.round == round) else {
            return;
        };
        if shards[position].raft.is_absurd_term(sketch.term) {
            return cx.observer.malformed_frame(from, &format_args!("a sketch states the term {}", sketch.term));
        }
        survey.answers.add(from, cx.connected_peers.last_tag(from), sketch);
        self.advance(&mut shards[position], cx);
    }

    /// Sends some of the questions and answers that are due.
    #[cold]
    pub(crate) fn send_due<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) {
        let is_answer_refused = (0..FRAMES_PER_TURN).any(|_| !self.send_answer(shards, cx, link));
        let is_question_refused = (0..FRAMES_PER_TURN).any(|_| !self.send_question(shards, cx, link));
        self.is_blocked = is_answer_refused || is_question_refused;
    }

    /// Answers the next question of a peer. Returns false if the link refuses the frame.
    fn send_answer<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>, link: &mut P::PeerTransport) -> bool {
        let Some(question @ (peer, shard, round, from)) = self.questions.pop_front() else { return true };
        let Some(position) = position_of(shards, shard) else { return true };
        let mut sketch = shards[position].sketch(cx);
        sketch.keep_from(from);
        let is_sent = send(link, peer, RepairMessage::Sketch { shard, round, body: &sketch.encode() });
        self.questions.extend((!is_sent).then_some(question));
        is_sent
    }

    /// Sends the next question, unless the peer has answered. Returns false if the link refuses the frame.
    fn send_question<P: Platform>(
        &mut self,
        shards: &[Shard],
        cx: &mut Context<P>,
        link: &mut P::PeerTransport,
    ) -> bool {
        let Some((position, peer)) = self.due.pop_front() else { return true };
        let Some(survey) = self.open.get(&position) else { return true };
        let (shard, round) = (shards[position].id, survey.round);
        let lost = survey.answers.sketches().filter_map(|(_, sketch)| sketch.first_lost()).chain(survey.overdue).min();
        // These sketches must be recent: a peer may have got further entries, or dropped some.
        let from = cx.log.unlinked_from(shard).or(lost);
        let is_recent = from.is_none() && !self.ticks.is_multiple_of(REFRESH_TICKS);
        if is_recent && survey.answers.has_answered(peer) || !cx.peers_with(Feature::Surveys).contains(peer) {
            return true;
        }
        let is_sent = send(link, peer, RepairMessage::Survey { shard, round, from: from.unwrap_or(Index(u64::MAX)) });
        self.due.extend((!is_sent).then_some((position, peer)));
        is_sent
    }

    fn ask_all<P: Platform>(&mut self, cx: &Context<P>, position: usize) {
        self.due.extend(cx.options.peers.iter().map(|peer| (position, *peer)));
    }

    /// Lets each shard ask again, and take the steps that have waited for time or room.
    #[cold]
    pub(crate) fn tick<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>, overdue: &[ShardDamage]) {
        for survey in self.open.values_mut() {
            survey.overdue = None;
        }
        for damage in overdue {
            let survey = self.open(cx, position_of(shards, damage.shard).expect("a log reports its own shards"));
            survey.overdue = Some(survey.overdue.map_or(damage.first, |first| first.min(damage.first)));
        }
        self.ticks = self.ticks.wrapping_add(1);
        let positions: Vec<usize> = self.open.keys().copied().collect();
        self.due.clear();
        for position in positions {
            self.ask_all(cx, position);
            self.advance(&mut shards[position], cx);
        }
        if self.ticks % REMINDER_TICKS == WARNING_TICKS {
            Surveys::warn_of_waiting(shards, cx);
        }
    }

    fn warn_of_waiting<P: Platform>(shards: &[Shard], cx: &mut Context<P>) {
        let waiting = shards.iter().filter(|shard| shard.is_suspended);
        let count = waiting.clone().count();
        let silent: NodeSet = waiting.flat_map(|shard| shard.awaited.iter()).collect();
        if !silent.is_empty() {
            cx.observer.log_repair(&RepairNote::Waiting(format!(
                "the log may have lost entries or votes of {count} shards. They stay out of their groups until node \
                 {silent} has answered, with release 0.1.2 or a later one. If that node is gone for good, remove it from \
                 the members, delete its [[member]] table here, and run `plimsoll reload`"
            )));
        } else if count > 0 {
            cx.observer.log_repair(&RepairNote::Waiting(format!(
            "{count} shards stay out of their groups: the answers of the other nodes do not tell which entries the log \
             has lost, or the log is full. If this lasts, back up this node. Replace it if the shards have leaders, and \
             otherwise restore the best disk"
        )));
        }
    }

    /// Takes the steps of a shard's survey that its answers allow.
    fn advance<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        let Some(mut survey) = self.open.remove(&shard.position) else { return };
        let was_unsure = is_unsure(cx, shard) || survey.base_write.is_some();
        survey.answers.forget_deleted(&shard.surveyor(cx));
        survey.base_write.take_if(|sequence| cx.log.is_written(*sequence));
        if cx.log.is_unlinked(shard.id) {
            survey.link(shard, cx, self.ticks);
        } else if let Some(lost) = survey.overdue {
            survey.skip_dropped(shard, cx, lost);
            survey.give_up_last_record(shard, cx);
        }
        if survey.has_guess {
            let last = cx.log.review_guesses(shard.id);
            shard.raft.set_last_guess(last);
            survey.has_guess = last > Index::ZERO;
            survey.note(SurveyBranch::Guessed, survey.has_guess);
        }
        let is_linked = !cx.log.is_unlinked(shard.id) && survey.base_write.is_none();
        if is_linked && cx.log.is_in_doubt(shard.id) && cx.log.room_for_vote().is_ok() {
            survey.finish_round(shard, cx, self);
            if !shard.raft.is_below_floor() && cx.log.room_for_vote().is_ok() {
                cx.log.end_doubt(shard.id);
            }
        }
        let is_sure = is_linked && !is_unsure(cx, shard);
        shard.awaited = if shard.is_suspended && !is_sure { survey.silent(shard, cx) } else { NodeSet::default() };
        if shard.is_suspended && self.ticks > WARNING_TICKS {
            let has_no_voter = shard.awaited.intersection(shard.raft.members().electors()).is_empty();
            survey.note(SurveyBranch::NonVoterAwaited, has_no_voter && !shard.awaited.is_empty());
            survey.note(SurveyBranch::AnswersInsufficient, shard.awaited.is_empty());
        }
        self.branches |= survey.branches;
        if !is_sure || survey.has_guess || survey.overdue.is_some() {
            self.open.insert(shard.position, survey);
        }
        if was_unsure && is_sure {
            shard.is_suspended = false;
            shard.raft.set_floor(EntryId::default());
            self.unsure -= 1;
            if self.unsure == 0 {
                let what = "the terms and votes of all shards, from the other nodes";
                cx.observer.log_repair(&RepairNote::Repaired(what.into()));
            }
        }
    }
}

fn is_unsure<P: Platform>(cx: &Context<P>, shard: &Shard) -> bool {
    cx.log.is_unlinked(shard.id) || cx.log.is_in_doubt(shard.id)
}

impl ShardSurvey {
    fn note(&mut self, branch: SurveyBranch, is_taken: bool) {
        self.branches |= u32::from(is_taken) << branch as u8;
    }

    /// Returns the nodes without whose answer a suspended shard cannot go on.
    fn silent<P: Platform>(&self, shard: &Shard, cx: &Context<P>) -> NodeSet {
        let is_unlinked = cx.log.is_unlinked(shard.id);
        // A peer that is unlinked itself has answered. It waits for the same nodes.
        let unheard = self.answers.missing(&shard.surveyor(cx), |_, _| true);
        if is_unlinked || !unheard.is_empty() { unheard } else { self.answers.silent(&shard.surveyor(cx)) }
    }

    /// Builds the log of an unlinked shard, if the answers suffice.
    fn link<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, ticks: u32) {
        let means = match self.answers.may_guess(&shard.surveyor(cx)) {
            true if cx.log.is_journaled(shard.id) => ChainMeans::Loose,
            true => ChainMeans::All,
            false if ticks > BASE_TICKS => ChainMeans::Bases,
            false => ChainMeans::Entries,
        };
        let peers: Vec<&LogSketch> = self.answers.sketches().map(|(_, sketch)| sketch).collect();
        let Some(chain) = cx.log.find_chain(shard.id, &peers, means) else { return };
        let base = chain.base_of.and_then(|number| peers.get(number));
        let lacks_room = chain.last().term > shard.raft.term() && cx.log.room_for_vote().is_err();
        if lacks_room || base.is_some_and(|peer| !shard.may_begin(cx, chain.before, peer)) {
            return;
        }
        let own = cx.log.sketch(shard.id, HOPELESS_TICKS);
        let has_copies = chain.guesses(&[peers.as_slice(), &[&own]].concat()).is_empty();
        let RecoveredShard { vote, before, committed, last, terms, .. } = cx.log.link(shard.id, &chain, &peers);
        self.base_write = base.map(|_| cx.log.newest_write());
        (shard.durable, shard.applied) = (last.get().index, before.index);
        shard.raft.resume_with(InitialState { vote, before, committed, last, terms }, &mut cx.effects);
        self.has_guess = true;
        self.note(SurveyBranch::TermsFromJournal, means == ChainMeans::Loose && !has_copies);
        self.note(SurveyBranch::LinkedWithBase, chain.base_of.is_some());
        shard.update_members(cx);
        shard.restore_stream(cx);
        shard.step(cx, Input::Tick, &[]);
    }

    /// Lets the log begin with the earliest base of a peer that has dropped the lost entry, if it has that base's
    /// entry.
    fn skip_dropped<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, lost: Index) {
        let bases = self.answers.sketches().filter_map(|(node, peer)| Some((peer.before()?, node, peer)));
        let later = bases.filter(|(before, ..)| before.index >= lost);
        let Some((before, node, peer)) = later.min_by_key(|(before, ..)| *before) else { return };
        let is_held = shard.raft.term_at(before.index) == Some(before.term) && lost >= cx.log.first(shard.id);
        if !is_held || before.index > shard.applied.min(shard.durable) || !shard.may_begin(cx, before, peer) {
            return;
        }
        cx.log.adopt_base(shard.id, before, &peer.base);
        shard.raft.drop_through(before);
        shard.restore_stream(cx);
        self.overdue = None;
        self.note(SurveyBranch::SkippedToBase, true);
        let what = format!("shard {}: it now begins after entry {}, as on node {node}", shard.id, before.index);
        cx.observer.log_repair(&RepairNote::Repaired(what));
    }

    /// Lets the search for the shard's writer pass over an entry that every node lacks. The log could otherwise drop
    /// nothing of the shard, and no leader would accept a record.
    fn give_up_last_record<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        let Some(lost) = shard.writer.missing_entry(&cx.log, shard.id) else { return };
        let lacks = |_, sketch: &LogSketch| sketch.lacks_last_record || sketch.lacks_index(lost);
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

    /// Sets the floor of a shard in doubt and begins the next round, if every node has answered in this one.
    fn finish_round<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, surveys: &mut Surveys) {
        let end = self.answers.finish_round(&shard.surveyor(cx));
        self.round += u64::from(end != RoundEnd::Pending);
        match end {
            RoundEnd::Pending => {}
            RoundEnd::First => surveys.ask_all(cx, shard.position),
            RoundEnd::Later { floor, term } => {
                shard.raft.set_floor(floor);
                self.note(SurveyBranch::BelowFloor, shard.raft.is_below_floor());
                let is_lowered = self.answers.sketches().any(|(_, sketch)| sketch.last > floor);
                self.note(SurveyBranch::FloorLowered, is_lowered);
                if core::mem::take(&mut shard.is_suspended) {
                    if cx.log.is_journaled(shard.id) {
                        self.note(SurveyBranch::VoteFromJournal, true);
                    } else {
                        let is_shared = self.answers.sketches().any(|(_, sketch)| sketch.is_suspended);
                        self.note(SurveyBranch::TermsSkipped, is_shared);
                        shard.raft.forgo_term(term, &mut cx.effects);
                    }
                    shard.step(cx, Input::Tick, &[]);
                }
            }
        }
    }
}

impl Shard {
    fn surveyor<P: Platform>(&self, cx: &Context<P>) -> Surveyor {
        let peers = NodeSet::from_iter(cx.options.peers.iter().copied()).difference(cx.connected_peers.deleted);
        Surveyor { node: cx.options.node, peers, own: self.sketch(cx) }
    }

    fn sketch<P: Platform>(&self, cx: &Context<P>) -> LogSketch {
        let mut sketch = cx.log.sketch(self.id, HOPELESS_TICKS);
        sketch.is_leader = self.raft.role() == Role::Leader;
        sketch.lacks_last_record = self.writer.lacks_entry(&cx.log, self.id);
        if self.is_suspended && cx.log.is_in_doubt(self.id) {
            let starts = if cx.log.is_journaled(self.id) { 0 } else { cx.host().doubtful_starts() };
            sketch.suspend(DoubtfulStarts(starts));
        }
        if sketch.in_force.index == 0 {
            sketch.in_force.members = cx.options.members;
        }
        sketch
    }

    /// Returns whether the log may begin with a peer's base. That needs the same checks as the base of a leader.
    fn may_begin<P: Platform>(&self, cx: &Context<P>, before: EntryId, peer: &LogSketch) -> bool {
        let Ok(content) = cx.log.check_base(&peer.base, self.id, before) else { return false };
        let is_covered = cx.streams.as_ref().is_none_or(|streams| {
            let needed = LaneStreams::check_base(self.id, before.index, content.state);
            needed.is_some_and(|needed| streams.covers(&cx.log, self.id, needed))
        });
        is_covered && cx.log.room_for_base(content.state.len()).is_ok()
    }
}

/// Returns whether the link has taken the message.
pub(super) fn send(link: &mut impl PeerTransport, to: NodeId, message: RepairMessage<'_>) -> bool {
    let (mut head, body) = message.encode();
    let sent = if body.is_empty() { link.send(to, &[head.finish()]) } else { link.send(to, &[head.finish(), body]) };
    link.flush();
    sent.is_ok()
}
