//! Brings back the shards of which a start does not know everything, because the log has a hole.
//!
//! Such a shard takes no message of the protocol. The lane asks its peers for sketches of their logs:
//! 1. An *unlinked* shard lacks the terms of some entries. One peer that has these entries is usually enough.
//! 2. A shard *in doubt* may have lost its last entries or its last vote. It needs the answer of every other voter,
//!    because any of them may still count on that vote or acknowledgement. It then follows again, with the highest
//!    last entry as its floor (`raft/recovery.rs`).
//! 3. The doubt ends when the log has reached the floor.
//!
//! A shard also asks while it has lost entries that no peer sends. If a peer has dropped them, the shard's log begins
//! with that peer's base. If every voter lacks the last record, the shard's writer goes on without that record.
//!
//! A floor comes from two rounds of answers in a row. A leader can commit an entry and lose it in a crash between the
//! answer of another voter and its own; the second round then finds the entry at that voter.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;

use crate::io::PeerTransport;
use crate::lane::context::Context;
use crate::lane::context::streams::LaneStreams;
use crate::lane::shard::{Shard, position_of};
use crate::lane::{Observer, Platform};
use crate::log::{ChainMeans, LogSketch, OVERDUE_TICKS, RecoveredShard, RepairNote, ShardDamage};
use crate::raft::{InitialState, Input, Role};
use crate::types::random::mix;
use crate::types::{EntryId, Index, Members, NodeId, NodeSet, ShardId, Term};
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
    /// Questions of peers: the peer, the shard, the round, and the first entry of interest.
    questions: VecDeque<(NodeId, ShardId, u64, Index)>,
}

#[derive(Default)]
struct ShardSurvey {
    /// The number of the round. It begins at random, so that no answer to an earlier process counts.
    round: u64,
    /// The newest answer of each peer.
    answers: BTreeMap<NodeId, LogSketch>,
    /// The peers that have answered in this round with a linked log.
    answered: NodeSet,
    /// The highest last entry of the previous round.
    previous: Option<EntryId>,
    /// The first entry that no peer has sent in time.
    overdue: Option<Index>,
    /// The write of a peer's base with which the log now begins. The shard must not claim that base before.
    base_write: Option<u64>,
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
        let ShardSurvey { answers, answered, previous, .. } = self.open.get(&shard.position)?;
        let ends: Vec<_> =
            answers.iter().map(|(node, it)| format!("{node}: {}, linked {}", it.last, it.is_linked)).collect();
        Some(format!(
            "shard {}: suspended {}, unlinked {}, in doubt {}; {answered} answered, floor {previous:?}, {ends:?}",
            shard.id,
            shard.is_suspended,
            log.is_unlinked(shard.id),
            log.is_in_doubt(shard.id)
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
        if sketch.is_linked {
            survey.answered.insert(from);
        } else {
            survey.answered = survey.answered.without(from);
        }
        survey.answers.insert(from, sketch);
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
        let lost = survey.answers.values().filter_map(LogSketch::first_lost).chain(survey.overdue).min();
        // These sketches must be recent: a peer may have got further entries, or dropped some.
        let from = cx.log.unlinked_from(shard).or(lost);
        let is_recent = from.is_none() && !self.ticks.is_multiple_of(REFRESH_TICKS);
        if is_recent && survey.answered.contains(peer) || !cx.peers_with(Feature::Surveys).contains(peer) {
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
        self.ticks += 1;
        let positions: Vec<usize> = self.open.keys().copied().collect();
        self.due.clear();
        for position in positions {
            self.ask_all(cx, position);
            self.advance(&mut shards[position], cx);
        }
        if self.ticks % REMINDER_TICKS == WARNING_TICKS {
            self.warn_of_waiting(shards, cx);
        }
    }

    fn warn_of_waiting<P: Platform>(&self, shards: &[Shard], cx: &mut Context<P>) {
        let waiting = self.open.iter().filter(|(position, _)| shards[**position].is_suspended);
        let silent =
            waiting.map(|(position, survey)| survey.voters(&shards[*position], cx).difference(survey.answered));
        let (count, silent) = silent.fold((0, NodeSet::default()), |(count, all), nodes| (count + 1, all.union(nodes)));
        if !silent.is_empty() {
            let nodes: Vec<_> = silent.iter().map(|node| format!("{node}")).collect();
            cx.observer.log_repair(&RepairNote::Waiting(format!(
                "the log may have lost entries or votes of {count} shards. They stay out of their groups until node {} \
             has answered, with this release or a later one",
                nodes.join(", ")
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
        survey.base_write.take_if(|sequence| cx.log.is_written(*sequence));
        if cx.log.is_unlinked(shard.id) {
            survey.link(shard, cx, self.ticks);
        } else if let Some(lost) = survey.overdue {
            survey.skip_dropped(shard, cx, lost);
            survey.give_up_last_record(shard, cx);
        }
        let is_linked = !cx.log.is_unlinked(shard.id) && survey.base_write.is_none();
        if is_linked && cx.log.is_in_doubt(shard.id) && cx.log.room_for_vote().is_ok() {
            survey.finish_round(shard, cx, self);
            if !shard.raft.is_below_floor() && cx.log.room_for_vote().is_ok() {
                cx.log.end_doubt(shard.id);
            }
        }
        let is_sure = is_linked && !is_unsure(cx, shard);
        if !is_sure || survey.overdue.is_some() {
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
    /// Returns the members that the newest known log names. `None` if this node joins, and knows no members yet.
    fn members<P: Platform>(&self, shard: &Shard, cx: &Context<P>) -> Option<Members> {
        let own = shard.sketch(cx);
        let sketches = self.answers.values().chain([&own]).filter(|sketch| !sketch.in_force.members.all().is_empty());
        sketches.max_by_key(|sketch| sketch.last).map(|newest| newest.in_force.members)
    }

    /// Returns whether no peer votes. No answer can then tell what the log has lost: commits await no learner.
    fn is_alone<P: Platform>(&self, shard: &Shard, cx: &Context<P>) -> bool {
        let has_no_other = |members: Members| members.electors().without(cx.options.node).is_empty();
        !cx.options.peers.is_empty() && self.members(shard, cx).is_some_and(has_no_other)
    }

    /// Returns the other nodes that must answer: the voters. A node that seems to be the only voter asks all its peers,
    /// because its hole may have held the change that added the others.
    fn voters<P: Platform>(&self, shard: &Shard, cx: &Context<P>) -> NodeSet {
        let peers = cx.options.peers.iter().copied().collect();
        let Some(members) = self.members(shard, cx) else { return peers };
        let voters = members.electors().without(cx.options.node);
        let learners = members.all().without(cx.options.node);
        match voters.is_empty() {
            true if is_unsure(cx, shard) => learners.union(peers),
            true => learners,
            false => voters,
        }
    }

    /// Returns whether these peers include every voter, on the data directory that the members name.
    fn has_all<P: Platform>(&self, peers: NodeSet, shard: &Shard, cx: &Context<P>) -> bool {
        let members = self.members(shard, cx);
        let is_stranger = |node| members.is_some_and(|members| !members.all().contains(node));
        let stores = |node| self.answers.values().map(move |sketch| sketch.in_force.members.stores.of(node));
        let is_member = |node| stores(node).any(|tag| tag == cx.connected_peers.last_tag(node));
        self.voters(shard, cx).iter().all(|node| peers.contains(node) && (is_member(node) || is_stranger(node)))
    }

    /// Builds the log of an unlinked shard, if the answers suffice.
    fn link<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, ticks: u32) {
        let means = match self.has_all(self.answers.keys().copied().collect(), shard, cx) {
            true => ChainMeans::All,
            false if ticks > BASE_TICKS => ChainMeans::Bases,
            false => ChainMeans::Entries,
        };
        let peers: Vec<&LogSketch> = self.answers.values().collect();
        let Some(chain) = cx.log.find_chain(shard.id, &peers, means) else { return };
        let base = chain.base_of.and_then(|number| peers.get(number));
        let lacks_room = chain.last().term > shard.raft.term() && cx.log.room_for_vote().is_err();
        if lacks_room || base.is_some_and(|peer| !shard.may_begin(cx, chain.before, peer)) {
            return;
        }
        let RecoveredShard { vote, before, committed, last, terms, .. } = cx.log.link(shard.id, &chain, &peers);
        self.base_write = base.map(|_| cx.log.newest_write());
        (shard.durable, shard.applied) = (last.get().index, before.index);
        shard.raft.resume_with(InitialState { vote, before, committed, last, terms }, &mut cx.effects);
        shard.update_members(cx);
        shard.restore_stream(cx);
        shard.step(cx, Input::Tick, &[]);
    }

    /// Lets the log begin with the earliest base of a peer that has dropped the lost entry, if it has that base's
    /// entry.
    fn skip_dropped<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, lost: Index) {
        let bases = self.answers.iter().filter_map(|(node, peer)| Some((peer.before()?, *node)));
        let Some((before, node)) = bases.filter(|(before, _)| before.index >= lost).min() else { return };
        let peer = &self.answers[&node];
        let is_held = shard.raft.term_at(before.index) == Some(before.term) && lost >= cx.log.first(shard.id);
        if !is_held || before.index > shard.applied.min(shard.durable) || !shard.may_begin(cx, before, peer) {
            return;
        }
        cx.log.adopt_base(shard.id, before, &peer.base);
        shard.raft.drop_through(before);
        shard.restore_stream(cx);
        self.overdue = None;
        let what = format!("shard {}: it now begins after entry {}, as on node {node}", shard.id, before.index);
        cx.observer.log_repair(&RepairNote::Repaired(what));
    }

    /// Lets the search for the shard's writer pass over an entry that every voter lacks. The log could otherwise drop
    /// nothing of the shard, and no leader would accept a record.
    fn give_up_last_record<P: Platform>(&self, shard: &mut Shard, cx: &mut Context<P>) {
        let Some(lost) = shard.writer.missing_entry(&cx.log, shard.id) else { return };
        let lacks = |sketch: &LogSketch| sketch.lacks_last_record || sketch.lacks_index(lost);
        let lacking = self.answers.iter().filter(|(_, sketch)| lacks(sketch)).map(|(node, _)| *node).collect();
        if self.has_all(lacking, shard, cx) {
            shard.writer.give_up(lost);
            cx.observer.log_repair(&RepairNote::Failed(format!(
                "no node has entry {lost}, the last record of shard {}. If the shard has a writer, its numbers go on \
                 after the record before",
                shard.id
            )));
        }
    }

    /// Sets the floor of a shard in doubt and begins the next round, if every voter has answered in this one.
    fn finish_round<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, surveys: &mut Surveys) {
        if !self.has_all(self.answered, shard, cx) || shard.is_suspended && self.is_alone(shard, cx) {
            return;
        }
        let own = shard.sketch(cx);
        let all: Vec<&LogSketch> = self.answers.values().chain([&own]).collect();
        let highest = self.answers.values().map(|sketch| sketch.last_reachable(&all)).max().unwrap_or_default();
        (self.round, self.answered) = (self.round + 1, NodeSet::default());
        let Some(previous) = self.previous.replace(highest) else {
            return surveys.ask_all(cx, shard.position);
        };
        shard.raft.set_floor(previous.max(highest));
        if shard.is_suspended {
            let term = self.term_max(shard, cx);
            shard.is_suspended = false;
            shard.raft.forgo_term(term, &mut cx.effects);
            shard.step(cx, Input::Tick, &[]);
        }
    }

    /// Returns the highest term in which a suspended shard may have voted. Another suspended node may have taken its
    /// lost term from this node's sketch, so that sketch then counts, too.
    fn term_max<P: Platform>(&self, shard: &Shard, cx: &Context<P>) -> Term {
        let own = self.answers.values().any(|sketch| sketch.is_suspended).then(|| shard.sketch(cx));
        self.answers.values().chain(&own).map(LogSketch::term_max).max().unwrap_or_default()
    }
}

impl Shard {
    fn sketch<P: Platform>(&self, cx: &Context<P>) -> LogSketch {
        let mut sketch = cx.log.sketch(self.id, HOPELESS_TICKS);
        sketch.is_leader = self.raft.role() == Role::Leader;
        sketch.lacks_last_record = self.writer.lacks_entry(&cx.log, self.id);
        if self.is_suspended && cx.log.is_in_doubt(self.id) {
            sketch.suspend(cx.host().own_incarnation());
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
