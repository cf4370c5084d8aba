//! The survey of a node that has started with a hole. This file mirrors `lane/peers/shard_survey.rs`: it builds the
//! sketches, and carries out the decisions of the production code.

use std::hash::{Hash, Hasher};
use std::rc::Rc;

use super::entries::{EntryList, ModelEntry};
use super::node::{ModelDisk, ModelRole, RecoveringNode};
use super::setting::{ModelSetting, NODES_MAX, RecoveryRule};
use crate::log::{ChainMeans, ChainSearch, DoubtfulStarts, LogSketch, NamedMembers, SurveyAnswers, Surveyor};
use crate::types::{EntryId, Index, NodeId, NodeSet, Term};

/// The facts from which a node builds its sketch.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct SketchSource {
    disk: ModelDisk,
    is_linked: bool,
    is_leader: bool,
    is_in_doubt: bool,
    /// The count of a node that is suspended and in doubt, and has no journal.
    starts: Option<DoubtfulStarts>,
}

#[derive(Clone, Default)]
pub(super) struct ModelSurvey {
    answers: SurveyAnswers,
    /// The source of each sketch in the answers.
    sources: [Option<SketchSource>; NODES_MAX],
}

impl Hash for ModelSurvey {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.sources.hash(hasher);
        for (peer, _) in self.answers.sketches() {
            self.answers.has_answered(peer).hash(hasher);
        }
    }
}

impl SketchSource {
    /// Mirrors `ShardLog::sketch` and `Shard::sketch`.
    fn sketch(&self, setting: &ModelSetting) -> LogSketch {
        let log = &self.disk.log;
        let mut sketch = LogSketch::default();
        sketch.term = Term(self.disk.term.into());
        sketch.last = log.last();
        sketch.is_linked = self.is_linked;
        sketch.is_leader = self.is_leader;
        sketch.is_in_doubt = self.is_in_doubt;
        let members = setting.members[log.members_position()];
        sketch.in_force = NamedMembers { index: log.members_index().into(), members };
        if self.is_linked {
            self.add_linked(&mut sketch);
        } else {
            self.add_fragments(&mut sketch);
        }
        if let Some(starts) = self.starts {
            let is_stored = setting.has(RecoveryRule::CountedStarts);
            sketch.suspend(if is_stored { starts } else { DoubtfulStarts::default().next(sketch.term) });
        }
        sketch
    }

    fn add_linked(&self, sketch: &mut LogSketch) {
        let ModelDisk { log, commit, .. } = &self.disk;
        for index in log.indexes() {
            sketch.add_entry(log.id_at(index), Index((*commit).into()), index > 1);
        }
    }

    fn add_fragments(&self, sketch: &mut LogSketch) {
        let ModelDisk { log, commit, .. } = &self.disk;
        let is_readable = |index: &u8| log.get(*index).is_some_and(ModelEntry::is_readable);
        for index in log.indexes().skip_while(is_readable).filter(is_readable) {
            let entry = log.at(index);
            if !is_readable(&(index - 1)) || entry.previous_term != entry.term {
                let previous = EntryId { term: Term(entry.previous_term.into()), index: Index((index - 1).into()) };
                sketch.add_predecessor(previous, log.id_at(index));
            }
        }
        for index in log.indexes().filter(is_readable) {
            sketch.add_entry(log.id_at(index), Index((*commit).into()), is_readable(&(index - 1)));
        }
    }
}

impl RecoveringNode {
    pub(super) fn sketch_source(&self, setting: &ModelSetting) -> SketchSource {
        SketchSource {
            disk: ModelDisk { candidate: 0, ..self.disk },
            is_linked: !self.is_unlinked,
            is_leader: matches!(self.role, ModelRole::Leader(_)),
            is_in_doubt: self.is_in_doubt,
            starts: (self.is_suspended && self.is_in_doubt && !self.has_journal(setting)).then_some(self.starts),
        }
    }

    /// Returns the highest term that the node states under all rules.
    pub(super) fn stated_term(&self, setting: &ModelSetting) -> Term {
        let mut sketch = LogSketch::default();
        sketch.term = Term(self.disk.term.into());
        if let Some(starts) = self.sketch_source(setting).starts {
            sketch.suspend(starts);
        }
        sketch.term_max()
    }

    /// Drops the answers, as the node does when a peer connects.
    pub(super) fn on_start_of_peer(&mut self, setting: &ModelSetting) {
        if self.survey.is_some() && setting.has(RecoveryRule::FreshAnswers) {
            self.survey = Some(Rc::default());
        }
    }

    /// Returns whether an answer of this peer would change the node's survey.
    pub(super) fn awaits_news(&self, peer: &RecoveringNode, setting: &ModelSetting) -> bool {
        let Some(survey) = &self.survey else { return false };
        let is_due = !peer.is_unlinked && !survey.answers.has_answered(peer.node_id());
        is_due || survey.sources[usize::from(peer.id) - 1] != Some(peer.sketch_source(setting))
    }

    pub(super) fn on_answer(&mut self, peer: u8, mut source: SketchSource, setting: &ModelSetting) {
        let survey = Rc::make_mut(self.survey.as_mut().expect("the node has asked"));
        survey.sources[usize::from(peer) - 1] = Some(source);
        source.starts.take_if(|_| !setting.has(RecoveryRule::SkippedTerms));
        survey.answers.add(NodeId(peer.into()), 0, source.sketch(setting));
        self.advance(setting);
    }

    /// Takes the steps of the survey that its answers allow. The doubt ends as early as the product can end it.
    pub(super) fn advance(&mut self, setting: &ModelSetting) {
        let Some(mut survey) = self.survey.take() else { return };
        if self.is_unlinked {
            self.link(&survey, setting);
        }
        if !self.is_unlinked {
            self.advance_linked(&mut Rc::make_mut(&mut survey).answers, setting);
        }
        self.survey = (self.is_unlinked || self.is_in_doubt).then_some(survey);
    }

    fn advance_linked(&mut self, answers: &mut SurveyAnswers, setting: &ModelSetting) {
        if self.is_suspended && (!self.is_in_doubt || self.has_journal(setting)) {
            self.is_suspended = false;
            self.floor = self.floor_from_term(setting);
        }
        if self.is_in_doubt {
            self.use_leader(answers, setting);
            self.finish_round(answers, setting);
        }
        self.is_in_doubt &= self.is_suspended || self.disk.log.last() < self.floor;
        if !self.is_in_doubt {
            self.floor = EntryId::default();
        }
    }

    /// Returns the node as it asks its peers. Without `peers-before-floor`, it knows no peers but the learners.
    fn surveyor(&self, setting: &ModelSetting) -> Surveyor {
        let known = if setting.has(RecoveryRule::PeersBeforeFloor) { setting.nodes } else { setting.learners };
        let ignored = if setting.has(RecoveryRule::Learners) { NodeSet::default() } else { setting.learners };
        let peers = known.difference(ignored).without(self.node_id());
        let own = self.sketch_source(setting).sketch(setting);
        Surveyor { node: self.node_id(), peers, own, has_journal: self.has_journal(setting), floor: self.floor }
    }

    /// Builds the log of an unlinked node, if the answers suffice.
    fn link(&mut self, survey: &ModelSurvey, setting: &ModelSetting) {
        let surveyor = self.surveyor(setting);
        let means = survey.answers.means(&surveyor, true);
        let peers = survey.answers.sketches().map(|(_, sketch)| sketch);
        let sketches: Vec<&LogSketch> = peers.chain([&surveyor.own]).collect();
        let committed = Index(self.disk.commit.into());
        let search = ChainSearch { sketches: &sketches, before: EntryId::default(), committed, lost_max: 100, means };
        let Some(chain) = search.ending_with(self.disk.log.last()) else {
            if means == ChainMeans::Loose && self.has_journal(setting) {
                self.link_by_journal();
            }
            return;
        };
        let mut log = EntryList::default();
        for index in self.disk.log.indexes() {
            let id = chain.id_at(Index(index.into())).expect("the chain begins at index 1");
            let term = id.term.0 as u32;
            log.push(if self.disk.log.has_copy(index, term) {
                *self.disk.log.at(index)
            } else {
                let logs = survey.sources.iter().flatten().map(|source| &source.disk.log);
                let members = logs.filter(|log| log.term_at(index) == term).map(|log| log.at(index).members).max();
                let journaled = self.has_journal(setting).then_some(self.disk.log.at(index).journaled_members);
                let members = members.max(journaled).unwrap_or(0);
                ModelEntry { term, previous_term: 0, members, journaled_members: members, is_lost: true }
            });
        }
        self.disk.log = log;
        self.is_unlinked = false;
    }

    /// Builds the log of an unlinked node from its journal, which has the true term and members of each entry.
    fn link_by_journal(&mut self) {
        for index in self.disk.log.indexes() {
            let entry = self.disk.log.at_mut(index);
            entry.members = entry.journaled_members;
        }
        self.is_unlinked = false;
    }

    /// Lowers the floor to the last entry of a leader that has answered.
    fn use_leader(&mut self, answers: &SurveyAnswers, setting: &ModelSetting) {
        let mut surveyor = self.surveyor(setting);
        if !setting.has(RecoveryRule::CurrentLeader) {
            surveyor.own.term = Term(0);
        }
        self.floor = answers.end_of_leader(&surveyor).map_or(self.floor, |floor| floor.min(self.floor));
    }

    /// Lowers the floor and begins the next round, if every awaited node has answered in this round.
    fn finish_round(&mut self, answers: &mut SurveyAnswers, setting: &ModelSetting) {
        let mut surveyor = self.surveyor(setting);
        if !setting.has(RecoveryRule::SkippedTerms) {
            surveyor.own = SketchSource { starts: None, ..self.sketch_source(setting) }.sketch(setting);
        }
        if !setting.has(RecoveryRule::OwnTerm) {
            surveyor.own.term = Term(0);
        }
        let Some(end) = answers.finish_round(&surveyor) else { return };
        self.has_consent = end.needs_consent && setting.has(RecoveryRule::Consent);
        self.floor = self.floor.min(end.floor);
        if std::mem::take(&mut self.is_suspended) {
            self.forgo_term(end.term, setting);
        }
    }
}
