//! The protocol with a log of terms and members only, which is cheap to clone for the explorer and the fuzzer.

use core::fmt;
use core::time::Duration;
use std::collections::VecDeque;

use crate::limits::RECORD_HEADER_BYTES;
use crate::log::{MembersHistory, NamedMembers};
use crate::raft::effects::{Entries, Span};
use crate::raft::{COMMIT_NOTICE, Effects, InitialState, Input, Message, Raft, RaftOptions};
use crate::types::{Durable, EntryId, FlushProof, Index, Members, NodeId, NodeSet, Term, Time, Vote, WriteSequence};

pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_millis(300);

/// The term of each entry, and the members that some of them name.
#[derive(Clone, Default)]
struct ModelLog {
    /// The last dropped entry. The terms before it mean nothing.
    before: EntryId,
    terms: Vec<Term>,
    members: MembersHistory,
}

/// Leaves out the members: only one leader names some in each term, so that the terms identify them.
impl fmt::Debug for ModelLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (self.before, &self.terms, self.members.last().map(|named| named.index)).fmt(f)
    }
}

impl ModelLog {
    fn holds(&self, entry: EntryId) -> bool {
        entry.index < self.before.index || self.terms.get(entry.index.0 as usize - 1) == Some(&entry.term)
    }
}

/// A write in flight, and the promises that it makes durable.
#[derive(Clone, Debug)]
struct ModelWrite {
    vote: Option<Vote>,
    /// The whole log at the time of this write.
    log: ModelLog,
    /// The last entry that the write confirms, unless it was truncated since.
    last: Option<EntryId>,
}

#[derive(Clone, Debug)]
pub(super) struct ModelNode {
    pub(super) raft: Raft,
    id: usize,
    /// The members while the log names none.
    first_members: Members,
    pub(super) now: Time,
    log: ModelLog,
    writes: VecDeque<ModelWrite>,
    disk: (Vote, ModelLog),
}

fn last_entry(log: &[Term]) -> EntryId {
    log.last().map_or(EntryId::default(), |&term| EntryId { term, index: Index(log.len() as u64) })
}

struct TermLog<'a>(&'a [Term]);

impl Entries for TermLog<'_> {
    fn span(&mut self, from: Index, bytes_max: usize) -> Span {
        let rest = &self.0[from.0 as usize - 1..];
        let room = bytes_max / RECORD_HEADER_BYTES;
        let count = rest.iter().take_while(|&&term| term == rest[0]).take(room).count();
        Span::Ready { count: count as u32, bytes: count * RECORD_HEADER_BYTES }
    }
}

impl ModelNode {
    /// Creates a node of a cluster whose first nodes are voters. The others have yet to join.
    pub(super) fn new(id: usize, voters: usize) -> ModelNode {
        let all = Members::of_voters((1..=voters as u32).map(NodeId));
        let first_members = if id < voters { all } else { Members::default() };
        let disk = (Vote::default(), ModelLog::default());
        let raft = start(id, first_members, &disk, Time(0));
        ModelNode { raft, id, first_members, now: Time(0), log: disk.1.clone(), writes: VecDeque::new(), disk }
    }

    /// Passes an input to the protocol and applies its effects. Returns the messages to send. `members` are those that
    /// the entries of an append name.
    pub(super) fn step(&mut self, input: Input, members: &[NamedMembers]) -> Vec<(NodeId, Message)> {
        let mut effects = Effects::default();
        self.raft.step(self.now, input, &mut effects);
        let entries_term = match input {
            Input::Peer { message: Message::Append { entries_term, .. }, .. } => entries_term,
            _ => Term(0),
        };
        self.apply_effects(&mut effects, entries_term, members);
        self.replicate(effects)
    }

    fn replicate(&mut self, mut effects: Effects) -> Vec<(NodeId, Message)> {
        self.raft.replicate(self.now, &mut TermLog(&self.log.terms), &mut effects);
        effects.messages
    }

    pub(super) fn propose(&mut self) -> Vec<(NodeId, Message)> {
        let Ok(id) = self.raft.propose() else { return Vec::new() };
        self.append(id, None);
        self.replicate(Effects::default())
    }

    /// As leader, takes the next step of a change to these voters.
    pub(super) fn change_voters(&mut self, voters: NodeSet) -> Vec<(NodeId, Message)> {
        let next = match self.raft.begin_change(voters, NodeSet::default(), |_| None) {
            Ok(None) => self.raft.next_members(self.now, |_| None),
            first => first.ok().flatten(),
        };
        if let Some(members) = next {
            let Ok(id) = self.raft.propose() else { return Vec::new() };
            self.append(id, Some(members));
            self.update_members();
            self.replicate(Effects::default())
        } else if let Some(to) = self.raft.successor_of_leaving(self.now) {
            self.step(Input::Transfer { to }, &[])
        } else {
            Vec::new()
        }
    }

    /// Drops the committed entries, if no write is in flight.
    pub(super) fn drop_committed(&mut self) -> Vec<(NodeId, Message)> {
        if self.can_drop() {
            self.log.before = last_entry(&self.log.terms[..self.raft.commit().0 as usize]);
            self.raft.drop_through(self.log.before);
            self.writes.push_back(ModelWrite { vote: None, log: self.log.clone(), last: None });
        }
        self.replicate(Effects::default())
    }

    pub(super) fn can_drop(&self) -> bool {
        self.raft.commit() > self.log.before.index && !self.has_writes()
    }

    /// Returns the members that the entries of an append name.
    pub(super) fn members_in(&self, message: &Message) -> Vec<NamedMembers> {
        let &Message::Append { previous, count, .. } = message else { return Vec::new() };
        let last = Index(previous.index.0 + u64::from(count));
        self.log.members.between(previous.index.next(), last).to_vec()
    }

    /// Moves the clock to the next timer.
    pub(super) fn time_out(&mut self) -> Vec<(NodeId, Message)> {
        self.now = self.now.max(self.raft.next_wake());
        self.step(Input::Tick, &[])
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    pub(super) fn complete_write(&mut self) -> Vec<(NodeId, Message)> {
        let Some(write) = self.writes.pop_front() else { return Vec::new() };
        let proof = FlushProof::by_disk(WriteSequence(1));
        let mut messages = Vec::new();
        self.disk.1.clone_from(&write.log);
        if let Some(vote) = write.vote {
            self.disk.0 = vote;
            messages.extend(self.step(Input::DurableVote(Durable::covered_by(&proof, vote)), &[]));
        }
        if let Some(last) = write.last {
            messages.extend(self.step(Input::DurableLog(Durable::covered_by(&proof, last)), &[]));
        }
        messages
    }

    /// Restarts the process from its disk, with `kept` of the writes in flight.
    pub(super) fn crash(&mut self, kept: usize) {
        for write in self.writes.drain(..).take(kept) {
            self.disk.0 = write.vote.unwrap_or(self.disk.0);
            self.disk.1 = write.log;
        }
        self.log.clone_from(&self.disk.1);
        self.raft = start(self.id, self.first_members, &self.disk, self.now);
        self.update_members();
    }

    /// The entries up to the commit index, from the last dropped entry on.
    pub(super) fn committed(&self) -> impl Iterator<Item = EntryId> {
        let indexes = self.log.before.index.0.max(1)..=self.raft.commit().0;
        indexes.map(|index| last_entry(&self.log.terms[..index as usize]))
    }

    /// The last entry.
    pub(super) fn last(&self) -> EntryId {
        last_entry(&self.log.terms)
    }

    /// Whether the log has this entry, or begins after it.
    pub(super) fn holds(&self, entry: EntryId) -> bool {
        self.log.holds(entry)
    }

    /// Whether the log on the disk has this entry, or begins after it.
    pub(super) fn holds_durably(&self, entry: EntryId) -> bool {
        self.disk.1.holds(entry)
    }

    /// The vote on the disk.
    pub(super) fn durable_vote(&self) -> Vote {
        self.disk.0
    }

    /// The members while the log names none.
    pub(super) fn first_members(&self) -> Members {
        self.first_members
    }

    fn apply_effects(&mut self, effects: &mut Effects, entries_term: Term, members: &[NamedMembers]) {
        if let Some(vote) = effects.vote.take() {
            let log = self.log.clone();
            self.writes.push_back(ModelWrite { vote: Some(vote), log, last: None });
        }
        if let Some(before) = effects.restart_after.take() {
            // The model's bases name no members.
            self.log = ModelLog { before, terms: vec![before.term; before.index.0 as usize], ..ModelLog::default() };
            self.writes.iter_mut().for_each(|write| write.last = None);
            self.write_log();
        }
        if let Some(accept) = effects.append_plan.take() {
            if let Some(last) = accept.truncate_after {
                self.truncate_after(last);
            }
            if accept.append > 0 {
                let last = Index(self.log.terms.len() as u64);
                self.log.terms.extend((0..accept.append).map(|_| entries_term));
                for named in members.iter().filter(|named| named.index > last.0) {
                    self.log.members.push(Index(named.index), bytemuck::bytes_of(&named.members));
                }
                self.write_log();
            }
            self.update_members();
        }
        if let Some(id) = effects.noop.take() {
            self.append(id, None);
        }
    }

    fn append(&mut self, id: EntryId, members: Option<Members>) {
        assert_eq!(id.index.0, self.log.terms.len() as u64 + 1, "an entry follows the last");
        self.log.terms.push(id.term);
        if let Some(members) = members {
            self.log.members.push(id.index, bytemuck::bytes_of(&members));
        }
        self.write_log();
    }

    /// Puts the members in force that the log names last.
    fn update_members(&mut self) {
        let unnamed = NamedMembers { index: 0, members: self.first_members };
        let NamedMembers { index, members } = self.log.members.last().unwrap_or(unnamed);
        if (Index(index), &members) != (self.raft.members_index(), self.raft.members()) {
            self.raft.set_members(self.now, Index(index), members);
        }
    }

    fn write_log(&mut self) {
        let log = self.log.clone();
        let last = Some(last_entry(&log.terms));
        self.writes.push_back(ModelWrite { vote: None, log, last });
    }

    /// Truncates the log. Writes in flight no longer confirm the truncated entries.
    fn truncate_after(&mut self, last: Index) {
        self.log.terms.truncate(last.0 as usize);
        self.log.members.truncate_after(last);
        let stands = last_entry(&self.log.terms);
        for write in &mut self.writes {
            if write.last.is_some_and(|id| id.index > last) {
                write.last = (stands.index > Index::ZERO).then_some(stands);
            }
        }
    }
}

fn start(id: usize, members: Members, disk: &(Vote, ModelLog), now: Time) -> Raft {
    let proof = FlushProof::by_disk(WriteSequence(1));
    let (vote, log) = disk;
    let mut terms: Vec<EntryId> = Vec::new();
    for (index, &term) in (1..).zip(&log.terms).skip(log.before.index.0 as usize) {
        if terms.last().is_none_or(|last| last.term != term) {
            terms.push(EntryId { term, index: Index(index) });
        }
    }
    let options = RaftOptions {
        id: NodeId(id as u32 + 1),
        members,
        store_tag: 0,
        election_timeout: ELECTION_TIMEOUT,
        heartbeat: ELECTION_TIMEOUT / 3,
        commit_notice: COMMIT_NOTICE,
        seed: id as u64,
    };
    let recovered = InitialState {
        vote: Durable::covered_by(&proof, *vote),
        before: log.before,
        committed: log.before.index,
        last: Durable::covered_by(&proof, last_entry(&log.terms)),
        terms,
    };
    Raft::new(options, recovered, now)
}
