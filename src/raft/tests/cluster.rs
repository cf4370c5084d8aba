//! A cluster in memory: nodes, their disks and their messages. An oracle checks every step.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::time::Duration;

use super::super::*;
use crate::limits::APPEND_BYTES_MAX;
use crate::types::NodeSet;

pub(super) const ELECTION_TIMEOUT: Duration = Duration::from_millis(150);
pub(super) const HEARTBEAT: Duration = Duration::from_millis(50);

/// A log entry; `value` is unique.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Item {
    pub(super) term: u64,
    value: u64,
    bytes: usize,
    /// The members that the entry names.
    members: Option<Members>,
}

/// A write in flight to a disk.
#[derive(Debug)]
enum Write {
    Vote(Vote),
    Entries {
        first: u64,
        items: Vec<Item>,
        /// The last index that its completion may report: a later truncation removed all entries beyond.
        report_max: u64,
    },
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) raft: Option<Raft>,
    pub(super) log: Vec<Item>,
    pub(super) disk_log: Vec<Item>,
    pub(super) disk_vote: Vote,
    writes: VecDeque<Write>,
    /// The last committed index of this node that the oracle has checked.
    committed: u64,
    starts: u64,
}

#[derive(Clone, Debug)]
pub(super) struct Envelope {
    pub(super) from: u32,
    pub(super) to: u32,
    pub(super) message: Message,
    items: Vec<Item>,
}

#[derive(Debug)]
pub(super) struct Cluster {
    pub(super) nodes: BTreeMap<u32, Node>,
    pub(super) network: VecDeque<Envelope>,
    pub(super) cut: BTreeSet<(u32, u32)>,
    pub(super) now: Time,
    pub(super) trace: Option<Vec<String>>,
    pub(super) committed: Vec<Item>,
    /// For each committed entry, the lowest term in which a node reported it committed.
    committed_terms: Vec<Term>,
    pub(super) reads_done: u64,
    pub(super) reads_rejected: u64,
    pub(super) leaders: BTreeMap<u64, u32>,
    /// Followers that lacked entries they had acknowledged.
    pub(super) lost_entries: Vec<LostEntries>,
    /// Whether the test has restored an older disk.
    pub(super) is_rolled_back: bool,
    reads: BTreeMap<u64, u64>,
    values: u64,
    seed: u64,
}

struct LogView<'a>(&'a [Item]);

impl Entries for LogView<'_> {
    fn span(&mut self, from: Index, bytes_max: usize) -> Span {
        assert!(bytes_max >= crate::limits::ENTRY_BYTES_MAX && bytes_max <= APPEND_BYTES_MAX);
        let rest = &self.0[from.0 as usize - 1..];
        let (mut count, mut bytes) = (0, 0);
        for item in rest.iter().take_while(|item| item.term == rest[0].term) {
            if bytes + item.bytes > bytes_max {
                break;
            }
            count += 1;
            bytes += item.bytes;
        }
        Span::Ready { count, bytes }
    }
}

impl Cluster {
    pub(super) fn new(voters: u32, seed: u64) -> Cluster {
        let mut cluster = Cluster {
            nodes: BTreeMap::new(),
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            now: Time(0),
            trace: None,
            committed: Vec::new(),
            committed_terms: Vec::new(),
            reads_done: 0,
            reads_rejected: 0,
            leaders: BTreeMap::new(),
            lost_entries: Vec::new(),
            is_rolled_back: false,
            reads: BTreeMap::new(),
            values: 0,
            seed,
        };
        for id in 1..=voters {
            let node = Node {
                raft: None,
                log: Vec::new(),
                disk_log: Vec::new(),
                disk_vote: Vote::default(),
                writes: VecDeque::new(),
                committed: 0,
                starts: 0,
            };
            cluster.nodes.insert(id, node);
        }
        for id in 1..=voters {
            cluster.start(id);
        }
        cluster
    }

    /// Ends the process. Writes that the disk has not confirmed are lost.
    pub(super) fn crash(&mut self, id: u32) {
        let node = self.nodes.get_mut(&id).unwrap();
        node.raft = None;
        node.writes.clear();
        node.log = node.disk_log.clone();
        node.committed = 0;
        // Messages in transit stay: those from this node may still arrive, those to it reach its next process.
    }

    pub(super) fn start(&mut self, id: u32) {
        let members = Members::of_voters(self.nodes.keys().map(|voter| NodeId(*voter)));
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        node.starts += 1;
        let mut terms: Vec<EntryId> = Vec::new();
        for (at, item) in node.disk_log.iter().enumerate() {
            if terms.last().is_none_or(|run| run.term != Term(item.term)) {
                terms.push(EntryId { term: Term(item.term), index: Index(at as u64 + 1) });
            }
        }
        let options = RaftOptions {
            id: NodeId(id),
            members,
            store_tag: 0,
            election_timeout: ELECTION_TIMEOUT,
            heartbeat: HEARTBEAT,
            commit_notice: COMMIT_NOTICE,
            seed: self.seed.wrapping_mul(31).wrapping_add(u64::from(id) * 1000 + node.starts),
        };
        let last = entry_id(&node.disk_log, node.disk_log.len() as u64);
        let recovered = InitialState {
            vote: Durable::pretend(node.disk_vote),
            before: EntryId::default(),
            committed: Index::ZERO,
            last: Durable::pretend(last),
            terms,
        };
        node.raft = Some(Raft::new(options, recovered, now));
        self.update_members(id);
    }

    /// Restarts a node with a log of these terms and with a vote in `vote_term`.
    pub(super) fn boot(&mut self, id: u32, terms: &[u64], vote_term: u64) {
        let node = self.nodes.get_mut(&id).unwrap();
        // Entries of equal index and term must be equal.
        let items = terms.iter().enumerate();
        let node_log = items.map(|(at, term)| Item {
            term: *term,
            value: 1_000_000 * term + at as u64,
            bytes: 100,
            members: None,
        });
        node.disk_log = node_log.collect();
        node.disk_vote = Vote { term: Term(vote_term), candidate: None };
        self.crash(id);
        self.start(id);
    }

    pub(super) fn raft(&self, id: u32) -> Option<&Raft> {
        self.nodes[&id].raft.as_ref()
    }

    pub(super) fn step(&mut self, id: u32, input: Input) {
        self.step_with(id, input, &[]);
    }

    fn step_with(&mut self, id: u32, input: Input, carried: &[Item]) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(raft) = &mut node.raft else { return };
        let mut effects = Effects::default();
        raft.step(now, input, &mut effects);
        self.apply_effects(id, effects, carried);
    }

    /// Ends a turn.
    pub(super) fn replicate(&mut self, id: u32) {
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(raft) = &mut node.raft else { return };
        let mut effects = Effects::default();
        raft.replicate(now, &mut LogView(&node.log), &mut effects);
        self.apply_effects(id, effects, &[]);
    }

    pub(super) fn propose(&mut self, id: u32, bytes: usize) -> Result<EntryId, ProposeError> {
        self.values += 1;
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(raft) = &mut node.raft else { return Err(ProposeError::NotLeader { leader: None }) };
        let entry = raft.propose()?;
        let item = Item { term: entry.term.0, value: self.values, bytes, members: None };
        node.append(None, &[item]);
        assert_eq!(node.log.len() as u64, entry.index.0);
        Ok(entry)
    }

    /// Starts to change the voters, or without any takes the next step of a change. Returns whether there was one.
    pub(super) fn change_members(&mut self, id: u32, voters: Option<NodeSet>) -> bool {
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        let Some(raft) = &mut node.raft else { return false };
        let members = match voters {
            Some(voters) => raft.begin_change(voters, NodeSet::default(), |_| Some(0)).ok().flatten(),
            None => raft.next_members(now, |_| Some(0)),
        };
        let Some(members) = members else { return false };
        let entry = self.propose(id, 64).unwrap();
        let node = self.nodes.get_mut(&id).unwrap();
        node.log.last_mut().unwrap().members = Some(members);
        if let Some(Write::Entries { items, .. }) = node.writes.back_mut() {
            items[0].members = Some(members);
        }
        let Members { voters, outgoing, target, .. } = members;
        let previous = if outgoing.is_empty() { String::new() } else { format!(", with the former voters {outgoing}") };
        let next = if voters == target { String::new() } else { format!(", later {target}") };
        self.trace_line(format!("{id} appends {entry}: the voters are {voters}{previous}{next}"));
        self.update_members(id);
        true
    }

    /// Puts the members in force that the node's log names last.
    fn update_members(&mut self, id: u32) {
        let first = Members::of_voters(self.nodes.keys().map(|voter| NodeId(*voter)));
        let now = self.now;
        let node = self.nodes.get_mut(&id).unwrap();
        let named =
            node.log.iter().enumerate().rev().find_map(|(at, item)| Some((Index(at as u64 + 1), item.members?)));
        let (index, members) = named.unwrap_or((Index::ZERO, first));
        let Some(raft) = &mut node.raft else { return };
        if (index, &members) != (raft.members_index(), raft.members()) {
            raft.set_members(now, index, members);
        }
    }

    /// Requests a read. It must see every entry that any node had reported committed by now.
    pub(super) fn read(&mut self, id: u32, read: u64) {
        self.reads.insert(read, self.committed.len() as u64);
        self.step(id, Input::ReadIndex(ReadId(read)));
    }

    /// Lets the disk finish its oldest write. Returns whether there was one.
    pub(super) fn flush_one(&mut self, id: u32) -> bool {
        let node = self.nodes.get_mut(&id).unwrap();
        match node.writes.pop_front() {
            None => return false,
            Some(Write::Vote(vote)) => {
                node.disk_vote = vote;
                self.trace_line(format!("{id} has on disk {}", describe_vote(vote)));
                self.step(id, Input::DurableVote(Durable::pretend(vote)));
            }
            Some(Write::Entries { first, items, report_max }) => {
                node.disk_log.truncate(first as usize - 1);
                node.disk_log.extend(&items);
                let reported = report_max.min(node.disk_log.len() as u64);
                if reported >= first {
                    let entry = entry_id(&node.disk_log, reported);
                    self.trace_line(format!("{id} has on disk {entry}"));
                    self.step(id, Input::DurableLog(Durable::pretend(entry)));
                }
            }
        }
        true
    }

    /// Delivers one message, even if its link has been cut since.
    pub(super) fn deliver(&mut self, envelope: Envelope) {
        let Envelope { from, to, message, items } = envelope;
        if self.raft(to).is_none() {
            return;
        }
        self.trace_line(format!("{from}->{to} arrives: {}", describe(&message)));
        self.step_with(to, Input::Peer { from: NodeId(from), message }, &items);
    }

    fn apply_effects(&mut self, id: u32, effects: Effects, carried: &[Item]) {
        let Effects {
            vote,
            append_plan,
            restart_after,
            noop,
            messages,
            reads_ready,
            reads_rejected,
            change,
            lost_entries,
            contradicting: _,
            lost_commit: _,
        } = effects;
        assert_eq!(restart_after, None, "these logs drop nothing");
        self.lost_entries.extend(lost_entries);
        if let Some(RoleChange { role, term, leader }) = change {
            let leader = leader.map_or_else(|| "nobody".into(), |leader| format!("{leader}"));
            self.trace_line(format!("{id} is {role:?} in term {term}, leader {leader}"));
        }
        if let Some(vote) = vote {
            self.trace_line(format!("{id} appends {}", describe_vote(vote)));
            self.nodes.get_mut(&id).unwrap().writes.push_back(Write::Vote(vote));
        }
        if let Some(AppendPlan { truncate_after, skip, append }) = append_plan {
            let cut = truncate_after.map_or_else(String::new, |index| format!("drops all after {index}, "));
            self.trace_line(format!("{id} {cut}skips {skip}, appends {append}"));
            let items = &carried[skip as usize..(skip + append) as usize];
            self.nodes.get_mut(&id).unwrap().append(truncate_after, items);
            self.update_members(id);
        }
        if let Some(entry) = noop {
            self.trace_line(format!("{id} appends no-op {entry}"));
            self.values += 1;
            let item = Item { term: entry.term.0, value: self.values, bytes: 64, members: None };
            let node = self.nodes.get_mut(&id).unwrap();
            node.append(None, &[item]);
            assert_eq!(node.log.len() as u64, entry.index.0);
        }
        for (to, message) in messages {
            self.send(id, to.0, message);
        }
        for (ReadId(read), index) in reads_ready {
            self.trace_line(format!("{id} may answer read {read} at {index}"));
            self.reads_done += 1;
            let known = self.reads.remove(&read).expect("a read is answered once");
            assert!(index.0 >= known, "read {read} at {index} misses {known}, committed before the request");
        }
        for ReadId(read) in reads_rejected {
            self.trace_line(format!("{id} rejects read {read}"));
            self.reads_rejected += 1;
            self.reads.remove(&read).expect("a read is answered once");
        }
        self.check_invariants(id);
    }

    fn send(&mut self, from: u32, to: u32, message: Message) {
        let node = &self.nodes[&from];
        let items = match message {
            Message::Append { previous, count, entries_term, .. } => {
                let start = previous.index.0 as usize;
                assert_eq!(entry_id(&node.log, previous.index.0), previous);
                let items = node.log[start..start + count as usize].to_vec();
                assert!(items.iter().all(|item| item.term == entries_term.0), "entries of one term");
                items
            }
            _ => Vec::new(),
        };
        // Every promise must already be on disk.
        assert!(message.is_valid(), "{from} sends {message:?}");
        match message {
            Message::AppendAccepted(ack) => {
                let matched = ack.matched().0 as usize;
                assert!(node.disk_log.len() >= matched, "{from} acknowledged {matched} before the flush");
                assert_eq!(node.disk_log[..matched], node.log[..matched], "{from} acknowledged entries it lacks");
            }
            Message::VoteGranted(grant) => {
                let vote = Vote { term: grant.term(), candidate: Some(NodeId(to)) };
                assert_eq!(node.disk_vote, vote, "{from} reported a vote before the flush");
            }
            Message::RequestVote { .. } => {
                assert!(node.disk_log.starts_with(&node.log), "{from} requests votes before its entries are flushed");
            }
            Message::Append { term, .. } => {
                let vote = Vote { term, candidate: Some(NodeId(from)) };
                assert_eq!(node.disk_vote, vote, "{from} leads before its own vote is flushed");
            }
            _ => {}
        }
        let proposes = matches!(
            message,
            Message::PreVote { .. } | Message::PreVoteReply { granted: true, .. } | Message::RequestVote { .. }
        );
        // A proposed term promises nothing.
        assert!(
            proposes || message.term() <= node.disk_vote.term,
            "{from} sends {message:?}, on disk {:?}",
            node.disk_vote
        );
        self.trace_line(format!("  {from}->{to} {}", describe(&message)));
        if self.cut.contains(&(from, to)) {
            self.trace_line("    (cut)".into());
            return;
        }
        self.network.push_back(Envelope { from, to, message, items });
    }

    /// Checks the invariants of every run. Called after every step.
    fn check_invariants(&mut self, id: u32) {
        let node = &self.nodes[&id];
        let raft = node.raft.as_ref().unwrap();
        assert_eq!(raft.last(), entry_id(&node.log, node.log.len() as u64));
        assert!(self.is_rolled_back || raft.contradictions() == 0, "no node contradicts another");
        assert!(self.is_rolled_back || self.lost_entries.is_empty(), "lost: {:?}", self.lost_entries);
        if raft.role() == Role::Leader {
            let leader = *self.leaders.entry(raft.term().0).or_insert(id);
            assert_eq!(leader, id, "two leaders in term {}", raft.term());
            if raft.last().term == raft.term() {
                // A later leader may have committed entries that this one never had and has not heard of.
                let mut committed = self.committed.iter().zip(&self.committed_terms).enumerate();
                assert!(
                    committed.all(|(at, (item, term))| *term > raft.term() || node.log.get(at) == Some(item)),
                    "leader {id} lacks committed entries"
                );
            }
        }
        let (before, commit) = (node.committed, raft.commit().0);
        assert!(commit >= before, "commit of {id} went back from {before} to {commit}");
        for at in before..commit {
            let item = node.log[at as usize];
            if let Some(known) = self.committed.get(at as usize) {
                assert_eq!(*known, item, "{id} commits another entry at {}", at + 1);
                let first = &mut self.committed_terms[at as usize];
                *first = raft.term().min(*first);
                continue;
            }
            let holders = self.nodes.iter().filter(|(_, node)| node.disk_log.get(at as usize) == Some(&item));
            let holders: NodeSet = holders.map(|(id, _)| NodeId(*id)).collect();
            let Members { voters, outgoing, .. } = *raft.members();
            let has_majority = |voters: NodeSet| 2 * voters.intersection(holders).len() > voters.len();
            let is_safe = has_majority(voters) && (outgoing.is_empty() || has_majority(outgoing));
            assert!(is_safe, "committed {} is on the disks of {holders}", at + 1);
            self.committed.push(item);
            self.committed_terms.push(raft.term());
        }
        self.nodes.get_mut(&id).unwrap().committed = commit;
        if commit > before {
            self.trace_line(format!("{id} commits {commit}"));
        }
    }

    /// Checks that two logs with an entry of the same index and term are equal up to it.
    pub(super) fn check_log_matching(&self) {
        let logs: Vec<&Vec<Item>> = self.nodes.values().map(|node| &node.log).collect();
        for (at, one) in logs.iter().enumerate() {
            for other in &logs[..at] {
                let both = one.iter().zip(other.iter());
                let same = both.clone().filter(|(a, b)| a.term == b.term).count();
                let agreed = both.take_while(|(a, b)| a == b).count();
                assert_eq!(same, agreed, "log matching");
            }
        }
    }

    /// Delivers and flushes until nothing changes. Time stands still.
    pub(super) fn stabilize(&mut self) {
        let ids: Vec<u32> = self.nodes.keys().copied().collect();
        for _ in 0..10_000 {
            let mut moved = false;
            for id in &ids {
                while self.flush_one(*id) {
                    moved = true;
                }
                self.replicate(*id);
            }
            while let Some(envelope) = self.network.pop_front() {
                moved = true;
                let to = envelope.to;
                self.deliver(envelope);
                self.replicate(to);
            }
            if !moved {
                return;
            }
        }
        panic!("the cluster does not settle");
    }

    /// Advances time from tick to tick, and delivers everything at once.
    pub(super) fn run_for(&mut self, duration: Duration) {
        let end = self.now.plus(duration);
        loop {
            self.stabilize();
            let due = self.nodes.values().filter_map(|node| node.raft.as_ref()).map(Raft::next_wake).min();
            match due.filter(|due| *due <= end) {
                Some(due) => self.now = self.now.max(due),
                None => break,
            }
            self.tick_due();
        }
        self.now = end;
    }

    pub(super) fn tick_due(&mut self) {
        let ids: Vec<u32> = self.nodes.keys().copied().collect();
        for id in ids {
            if self.raft(id).is_some_and(|raft| raft.next_wake() <= self.now) {
                self.trace_line(format!("{id} ticks"));
                self.step(id, Input::Tick);
                let wake = self.raft(id).unwrap().next_wake();
                assert!(wake > self.now || self.nodes.len() == 1, "a due tick is still due after it ran");
            }
        }
    }

    pub(super) fn trace_line(&mut self, line: String) {
        if let Some(trace) = &mut self.trace {
            trace.push(line);
        }
    }
}

impl Node {
    pub(super) fn is_writing(&self) -> bool {
        !self.writes.is_empty()
    }

    fn append(&mut self, truncate_after: Option<Index>, items: &[Item]) {
        if let Some(index) = truncate_after {
            self.log.truncate(index.0 as usize);
            for write in &mut self.writes {
                if let Write::Entries { report_max, .. } = write {
                    *report_max = index.0.min(*report_max);
                }
            }
        }
        let first = self.log.len() as u64 + 1;
        self.log.extend(items);
        self.writes.push_back(Write::Entries { first, items: items.to_vec(), report_max: u64::MAX });
    }
}

fn entry_id(log: &[Item], index: u64) -> EntryId {
    if index == 0 {
        return EntryId::default();
    }
    EntryId { term: Term(log[index as usize - 1].term), index: Index(index) }
}

fn describe_vote(vote: Vote) -> String {
    match vote.candidate {
        Some(candidate) => format!("term {}, vote for {candidate}", vote.term),
        None => format!("term {}, no vote", vote.term),
    }
}

fn describe(message: &Message) -> String {
    match *message {
        Message::PreVote { term, last } => format!("PreVote term {term}, last {last}"),
        Message::PreVoteReply { term, granted } => {
            format!("PreVoteReply {} term {term}", if granted { "granted" } else { "rejected" })
        }
        Message::RequestVote { term, last, transfer } => {
            format!("RequestVote term {term}, last {last}{}", if transfer { ", transfer" } else { "" })
        }
        Message::VoteGranted(grant) => format!("VoteGranted term {}", grant.term()),
        Message::VoteRejected { term } => format!("VoteRejected term {term}"),
        Message::Append { term, previous, entries_term, count, commit, round, .. } => {
            let entries = if count == 0 { "empty".into() } else { format!("{count} of term {entries_term}") };
            format!("Append term {term}, after {previous}, {entries}, commit {commit}, round {round}")
        }
        Message::AppendAccepted(ack) => {
            format!("AppendAccepted term {}, matched {}, round {}", ack.term(), ack.matched(), ack.round())
        }
        Message::AppendRejected { term, rejected, hint, round } => {
            format!("AppendRejected term {term}, rejected {rejected}, hint {hint}, round {round}")
        }
        Message::TimeoutNow { term } => format!("TimeoutNow term {term}"),
    }
}
