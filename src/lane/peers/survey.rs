//! Asks the peers for sketches of their logs, and answers their questions. [`super::shard_survey`] uses the answers.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::vec::Vec;

use super::shard_survey::{ShardSurvey, WARNING_TICKS};
use crate::io::PeerTransport;
use crate::lane::context::Context;
use crate::lane::shard::{Shard, position_of};
use crate::lane::{Observer, Platform};
use crate::log::{LogSketch, RepairNote, ShardDamage};
use crate::types::random::mix;
use crate::types::{Index, NodeId, NodeSet, ShardId};
use crate::wire::charter::CharterNote;
use crate::wire::frame::{FrameBuilder, FrameKind};
use crate::wire::repair::RepairMessage;

/// Maximum number of questions, and of answers, in one turn.
const FRAMES_PER_TURN: usize = 64;

/// Maximum number of questions of peers that wait for an answer. Peers repeat the others.
const QUESTIONS_MAX: usize = 4096;

/// Ticks between two warnings of missing answers.
const REMINDER_TICKS: u32 = 600;

/// Ticks after which peers answer again, because a change of members may have removed the voter that is missing.
const REFRESH_TICKS: u32 = 8;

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
            shard.recovery.is_suspended(),
            log.shard(shard.id).is_unlinked(),
            log.shard(shard.id).is_in_doubt(),
            shard.raft.is_below_floor(),
            shard.recovery.awaited(),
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

    /// Suspends the shards that the start has left unlinked or in doubt. The first turn resumes a linked shard with a
    /// journal.
    pub(crate) fn begin<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>) {
        for shard in shards {
            if !cx.is_unsure(shard.id) {
                continue;
            }
            shard.recovery.suspend(&mut shard.raft);
            self.open(cx, shard.position);
            self.unsure += 1;
        }
        if let Some(what) = cx.log.describe_hole() {
            cx.observer.log_repair(&RepairNote::Found(what));
        }
    }

    fn open<P: Platform>(&mut self, cx: &Context<P>, position: usize) -> &mut ShardSurvey {
        let round = mix(cx.options.seed ^ cx.now.0) >> 1;
        self.open.entry(position).or_insert_with(|| ShardSurvey::new(round))
    }

    /// Begins all surveys again, because a peer has connected. That peer may have passed an entry on to a node that has
    /// answered, and lost the entry at a start.
    pub(crate) fn on_connected<P: Platform>(&mut self, cx: &Context<P>) {
        for survey in self.open.values_mut() {
            survey.begin_again();
        }
        self.ask_all(cx);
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

    /// Lets a shard go on after the possible loss with this name. Returns false if the shard has no such loss.
    #[cold]
    pub(crate) fn accept_loss<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>, name: u64) -> bool {
        let is_accepted = self.open.get_mut(&shard.position).is_some_and(|survey| survey.accept_loss(name));
        if is_accepted {
            self.advance(shard, cx);
        }
        is_accepted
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
        // The note goes second, or its repeats could use up the room for which the sketch waits.
        if is_sent && sketch.before().is_some() {
            send_note(link, peer, shards[position].keeper.note(shard, [cx.options.node, peer]));
        }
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
        let shard = shards[position].id;
        let round = survey.round;
        // These sketches must be recent: a peer may have got further entries, or dropped some.
        let from = cx.log.shard(shard).unlinked_from().or(survey.overdue);
        let is_recent = from.is_none() && !self.ticks.is_multiple_of(REFRESH_TICKS);
        if is_recent && survey.answers.has_answered(peer) || !cx.connected_peers.met().contains(peer) {
            return true;
        }
        // A floor depends on the terms of the peer's later entries.
        let committed = cx.log.shard(shard).is_in_doubt().then(|| shards[position].raft.commit());
        let from = cx.log.shard(shard).unlinked_from().or(from.into_iter().chain(committed).min());
        let is_sent = send(link, peer, RepairMessage::Survey { shard, round, from: from.unwrap_or(Index(u64::MAX)) });
        self.due.extend((!is_sent).then_some((position, peer)));
        is_sent
    }

    fn ask_all<P: Platform>(&mut self, cx: &Context<P>) {
        self.due.clear();
        for position in self.open.keys() {
            self.due.extend(cx.options.peers.iter().map(|peer| (*position, *peer)));
        }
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
        self.ask_all(cx);
        for position in positions {
            self.advance(&mut shards[position], cx);
        }
        if self.ticks % REMINDER_TICKS == WARNING_TICKS {
            Surveys::warn_of_waiting(shards, cx);
        }
    }

    fn warn_of_waiting<P: Platform>(shards: &[Shard], cx: &mut Context<P>) {
        let is_stuck = |shard: &Shard| shard.raft.is_below_floor() && shard.raft.leader().is_none();
        let waiting = shards.iter().filter(|shard| shard.recovery.is_recovering() || is_stuck(shard));
        let stopped = waiting.clone().filter(|shard| shard.recovery.loss().exists()).count();
        let count = waiting.clone().count();
        let Some(first) = waiting.clone().next().map(|shard| shard.id) else { return };
        let silent: NodeSet = waiting.flat_map(|shard| shard.recovery.awaited().iter()).collect();
        if !silent.is_empty() {
            cx.observer.log_repair(&RepairNote::Waiting(format!(
                "the log may have lost entries or votes of {count} shards. They stay out of their groups until node \
                 {silent} has answered. If that node is gone for good, remove it from \
                 the members, delete its [[member]] table here, and run `plimsoll reload`"
            )));
        } else if stopped > 0 {
            cx.observer.log_repair(&RepairNote::Waiting(format!(
                "{stopped} shards may have lost their newest records, and stay out of their groups until `plimsoll \
                 accept-loss` accepts that"
            )));
        } else {
            cx.observer.log_repair(&RepairNote::Waiting(format!(
                "{count} shards, from shard {first} on, stay out of their groups: the answers of the other nodes do not \
                 tell which entries the log has lost, or the log is full. If this lasts, stop this node and save its \
                 records with `plimsoll backup --from`. If all shards have leaders, and `plimsoll status` calls no other \
                 node `recovering`, start this node with an empty data directory, and run \
                 `plimsoll members replace`. Otherwise back up each disk, and restore the newest backup"
            )));
        }
    }

    /// Takes the steps of a shard's survey that its answers allow, and closes a survey that has no further question.
    fn advance<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        let Some(survey) = self.open.get_mut(&shard.position) else { return };
        let was_sure = survey.is_sure(shard, cx);
        survey.advance(shard, cx, self.ticks);
        self.branches |= survey.branches;
        if !was_sure && survey.is_sure(shard, cx) {
            self.unsure -= 1;
            if self.unsure == 0 {
                let what = "the terms and votes of all shards, from the other nodes";
                cx.observer.log_repair(&RepairNote::Repaired(what.into()));
            }
        }
        if survey.is_done(shard, cx) {
            self.open.remove(&shard.position);
        }
    }
}

/// Sends a frame with only this note. If the link is full, the next answer repeats the note.
fn send_note(link: &mut impl PeerTransport, to: NodeId, note: CharterNote) {
    let mut head = FrameBuilder::new(FrameKind::Peer);
    head.push(&note.encode(), 0);
    let _ = link.send(to, &[head.finish()]);
    link.flush();
}

/// Returns whether the link has taken the message.
pub(super) fn send(link: &mut impl PeerTransport, to: NodeId, message: RepairMessage<'_>) -> bool {
    let (mut head, body) = message.encode();
    let sent = if body.is_empty() { link.send(to, &[head.finish()]) } else { link.send(to, &[head.finish(), body]) };
    link.flush();
    sent.is_ok()
}
