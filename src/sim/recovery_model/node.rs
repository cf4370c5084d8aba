//! One node: its disk, its starts, and its decisions in elections. A production [`Raft`] takes each decision.

use std::rc::Rc;
use std::time::Duration;

use super::entries::EntryList;
use super::setting::{ModelSetting, NODES_MAX, RecoveryRule};
use super::survey::ModelSurvey;
use crate::log::DoubtfulStarts;
use crate::raft::quorum::{VoteResult, Votes, reached_by_quorum};
use crate::raft::{Effects, InitialState, Input, Message, Raft, RaftOptions, Role};
use crate::types::{Durable, EntryId, FlushProof, Index, Members, NodeId, NodeSet, Term, Time, Vote, WriteSequence};

/// A time at which every election timeout has passed.
const MUCH_LATER: Time = Time(1 << 40);

/// The floor of a suspended node.
const UNKNOWN_FLOOR: EntryId = EntryId { term: Term(u64::MAX), index: Index(u64::MAX) };

/// The content of a node's log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ModelDisk {
    pub(super) term: u32,
    /// The candidate that has the node's vote in that term, or 0.
    pub(super) candidate: u8,
    pub(super) commit: u8,
    pub(super) log: EntryList,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum ModelRole {
    #[default]
    Follower,
    /// Whether each node has granted its vote.
    Candidate([bool; NODES_MAX]),
    /// The last index that each node has acknowledged.
    Leader([u8; NODES_MAX]),
}

#[derive(Clone, Default, Hash)]
pub(super) struct RecoveringNode {
    pub(super) id: u8,
    pub(super) disk: ModelDisk,
    /// The disk before the writes that a loss takes.
    pub(super) mark: Option<ModelDisk>,
    pub(super) role: ModelRole,
    /// The number of a leader's last entries whose write has not ended.
    pub(super) unflushed: u8,
    /// The term and the vote before a candidate's own vote, while the write of that vote has not ended.
    pub(super) durable_vote: Option<(u32, u8)>,
    /// The term and the vote in a journal that lacks the log's vote.
    pub(super) journal_vote: Option<(u32, u8)>,
    pub(super) starts: DoubtfulStarts,
    pub(super) is_in_doubt: bool,
    pub(super) is_unlinked: bool,
    pub(super) is_suspended: bool,
    /// Whether the node has needed consent in the present step. The operator gives it at once.
    pub(super) has_consent: bool,
    pub(super) floor: EntryId,
    pub(super) survey: Option<Rc<ModelSurvey>>,
}

impl RecoveringNode {
    pub(super) fn node_id(&self) -> NodeId {
        NodeId(self.id.into())
    }

    pub(super) fn members<'a>(&self, setting: &'a ModelSetting) -> &'a Members {
        &setting.members[self.disk.log.members_position()]
    }

    pub(super) fn has_journal(&self, setting: &ModelSetting) -> bool {
        setting.journals.contains(self.node_id())
    }

    pub(super) fn durable(&self) -> u8 {
        self.disk.log.len() - self.unflushed
    }

    /// Returns a production follower with this node's vote, log and members.
    fn raft(&self, setting: &ModelSetting) -> Raft {
        let ModelDisk { term, candidate, commit, log } = &self.disk;
        let proof = FlushProof::by_disk(WriteSequence(1));
        let vote =
            Vote { term: Term((*term).into()), candidate: (*candidate > 0).then(|| NodeId((*candidate).into())) };
        let firsts = log.indexes().filter(|index| log.term_at(*index) != log.term_at(index - 1));
        let recovered = InitialState {
            vote: Durable::covered_by(&proof, vote),
            before: EntryId::default(),
            committed: Index((*commit).into()),
            last: Durable::covered_by(&proof, log.last()),
            terms: firsts.map(|index| log.id_at(index)).collect(),
        };
        let options = RaftOptions {
            id: self.node_id(),
            members: setting.members[0],
            store_tag: 0,
            election_timeout: Duration::from_millis(3),
            heartbeat: Duration::from_millis(1),
            commit_notice: Duration::ZERO,
            seed: 0,
        };
        let mut raft = Raft::new(options, recovered, Time(0));
        raft.set_members(Time(0), Index(log.members_index().into()), *self.members(setting));
        raft
    }

    /// Returns the floor with which a node in doubt follows if it has a journal.
    pub(super) fn floor_from_term(&self, setting: &ModelSetting) -> EntryId {
        let mut raft = self.raft(setting);
        raft.suspend();
        raft.lower_floor_to_term();
        let term = if setting.has(RecoveryRule::FloorFromTerm) { raft.floor().term } else { self.disk.log.last().term };
        EntryId { term, ..raft.floor() }
    }

    /// Returns whether the node begins an election at its timeout.
    pub(super) fn would_campaign(&self, setting: &ModelSetting) -> bool {
        let mut raft = self.raft(setting);
        if setting.has(RecoveryRule::FloorInCampaigns) {
            raft.suspend();
            raft.lower_floor(self.floor);
        }
        raft.step(MUCH_LATER, Input::Tick, &mut Effects::default());
        raft.role() != Role::Follower
    }

    /// Handles the request of a candidate whose term is not behind. Returns whether the node grants its vote.
    pub(super) fn vote_on(&mut self, candidate: &RecoveringNode, setting: &ModelSetting) -> bool {
        let mut raft = self.raft(setting);
        if setting.has(RecoveryRule::FloorInVoting) {
            raft.suspend();
            raft.lower_floor(self.floor);
        }
        let term = Term(candidate.disk.term.into());
        let message = Message::RequestVote { term, last: candidate.disk.log.last(), transfer: false };
        let mut effects = Effects::default();
        raft.step(Time(0), Input::Peer { from: candidate.node_id(), message }, &mut effects);
        self.write_vote(&effects);
        self.disk.candidate == candidate.id
    }

    /// Votes for itself in the next term.
    pub(super) fn campaign(&mut self, setting: &ModelSetting) {
        let is_early = setting.requests_early && self.unflushed == 0;
        let before = (self.disk.term, self.disk.candidate);
        self.follow(self.disk.term + 1);
        self.disk.candidate = self.id;
        self.durable_vote = is_early.then_some(before);
        self.role = ModelRole::Candidate(std::array::from_fn(|at| at + 1 == usize::from(self.id)));
    }

    /// Handles a candidate's request, and starts again before the journal has the vote.
    pub(super) fn tear_vote(&mut self, candidate: &RecoveringNode, setting: &ModelSetting) {
        let journaled = self.journal_vote.unwrap_or((self.disk.term, self.disk.candidate));
        self.vote_on(candidate, setting);
        self.journal_vote = (!setting.has(RecoveryRule::CompleteJournal)).then_some(journaled);
        self.restart(setting);
    }

    pub(super) fn is_writing(&self) -> bool {
        self.unflushed > 0 || self.durable_vote.is_some()
    }

    pub(super) fn flush(&mut self) {
        self.unflushed = 0;
        self.durable_vote = None;
    }

    /// Loses the writes that have not ended.
    fn crash(&mut self) {
        self.disk.log.truncate_after(self.durable());
        if let Some(vote) = self.durable_vote {
            (self.disk.term, self.disk.candidate) = vote;
        }
        self.flush();
    }

    /// Enters the highest term in which the node may have voted.
    pub(super) fn forgo_term(&mut self, term: Term, setting: &ModelSetting) {
        let mut effects = Effects::default();
        self.raft(setting).forgo_term(term, &mut effects);
        if let Some(vote) = effects.vote.as_mut().filter(|_| !setting.has(RecoveryRule::ForgoneVote)) {
            vote.candidate = None;
        }
        self.write_vote(&effects);
    }

    fn write_vote(&mut self, effects: &Effects) {
        let Some(vote) = effects.vote else { return };
        self.follow(u32::try_from(vote.term.0).expect("a course has few starts"));
        self.disk.candidate = vote.candidate.map_or(0, |candidate| candidate.0 as u8);
        self.journal_vote = None;
    }

    /// Becomes a follower, in this term unless it is behind.
    pub(super) fn follow(&mut self, term: u32) {
        if term > self.disk.term {
            self.disk.term = term;
            self.disk.candidate = 0;
            self.journal_vote = None;
        }
        self.role = ModelRole::Follower;
        self.flush();
    }

    pub(super) fn has_won(&self, setting: &ModelSetting) -> bool {
        let ModelRole::Candidate(granted) = self.role else { return false };
        let mut votes = Votes::default();
        for voter in setting.nodes.iter().filter(|voter| granted[voter.0 as usize - 1]) {
            votes.record(voter, true);
        }
        let may_count = self.durable_vote.is_none() || !setting.has(RecoveryRule::OwnVoteFirst);
        may_count && votes.result(self.members(setting)) == VoteResult::Won
    }

    /// As leader, returns the new commit index if the acknowledgements raise it.
    pub(super) fn next_commit(&self, setting: &ModelSetting) -> Option<u8> {
        let ModelRole::Leader(mut matched) = self.role else { return None };
        matched[usize::from(self.id) - 1] = self.durable();
        let reached = reached_by_quorum(self.members(setting), |node| matched[node.0 as usize - 1]);
        (reached > self.disk.commit && self.disk.log.term_at(reached) == self.disk.term).then_some(reached)
    }

    /// As leader, returns whether the next step of the plan is due.
    pub(super) fn may_change(&self, setting: &ModelSetting) -> bool {
        let ModelDisk { term, commit, log, .. } = &self.disk;
        let members = self.members(setting);
        let has_committed_step = *commit >= log.members_index() && log.term_at(*commit) == *term;
        let is_leaving = members.outgoing != NodeSet::default() && !members.voters.contains(self.node_id());
        has_committed_step && !is_leaving && log.members_position() + 1 < setting.members.len()
    }

    /// As leader, appends an entry.
    pub(super) fn append(&mut self, members: u8, setting: &ModelSetting) {
        self.disk.log.append(self.disk.term, members);
        self.unflushed += u8::from(setting.flushes_late);
    }

    /// Loses the votes since the mark unless a journal has them, and the entries unless `keeps_entries`.
    pub(super) fn lose(&mut self, keeps_entries: bool, setting: &ModelSetting) {
        let mut mark = self.mark.expect("a loss follows a mark");
        self.crash();
        if self.has_journal(setting) {
            (mark.term, mark.candidate) = self.journal_vote.take().unwrap_or((self.disk.term, self.disk.candidate));
        }
        self.disk = ModelDisk { log: if keeps_entries { self.disk.log } else { mark.log }, ..mark };
        // No vote names the last entry of a log in doubt.
        let log = &mut self.disk.log;
        log.truncate_after(log.indexes().rfind(|index| log.at(*index).is_readable()).unwrap_or(0));
        self.is_in_doubt = true;
        self.restart(setting);
    }

    /// Loses these entries. The next entry or a later vote tells that they are missing.
    pub(super) fn make_hole(&mut self, first: u8, last: u8, setting: &ModelSetting) {
        for index in first..=last {
            let term = self.disk.log.term_at(index);
            self.disk.log.destroy(index);
            if let Some(mark) = self.mark.as_mut().filter(|mark| mark.log.term_at(index) == term) {
                mark.log.destroy(index);
            }
        }
        self.restart(setting);
    }

    /// Ends the process, and starts another one on its disk.
    pub(super) fn restart(&mut self, setting: &ModelSetting) {
        self.crash();
        for index in self.disk.log.indexes() {
            if !self.disk.log.at(index).is_readable() {
                self.disk.log.destroy(index);
            }
        }
        self.follow(self.disk.log.term_at(self.disk.log.len()));
        self.disk.commit = if setting.shares_commits { self.disk.commit.min(self.disk.log.len()) } else { 0 };
        if self.is_in_doubt && !self.has_journal(setting) {
            self.starts = self.starts.next(Term(self.disk.term.into()));
        }
        self.is_unlinked = !self.disk.log.is_whole();
        self.is_suspended = self.is_unlinked || self.is_in_doubt;
        self.floor = if self.is_suspended { UNKNOWN_FLOOR } else { EntryId::default() };
        self.survey = self.is_suspended.then(Rc::default);
        self.advance(setting);
    }
}
