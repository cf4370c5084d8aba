//! Invariants that are checked after every turn of every node, against records that no node can see.
//!
//! The first node that reports an entry as committed defines it. Every other node must agree. The first violation ends
//! the run.

use std::collections::BTreeMap;

use super::committed::{CommittedLog, EntryContent};
use super::counts::RunCounts;
use super::disk::SimDisk;
use super::plan::Plan;
use crate::io::ClientId;
use crate::log::Log;
use crate::log::Reclaim;
use crate::log::record::{FLAG_BUNDLE, FLAG_MORE, RecordKind, STATE_SESSION};
use crate::raft::{Message, Role};
use crate::types::{EntryId, Index, ShardId, Stamp, Term};
use crate::wire;
use crate::wire::client::ShardStatus;
use crate::wire::founding::FoundingNote;

/// A committed entry. Its content can become known later than its commit.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommittedEntry {
    pub(super) term: Term,
    /// The term of the node that first reported the commit.
    in_term: Term,
    /// The largest watermark that any node had reported before.
    pub(super) watermark_before: Stamp,
    pub(super) content: Option<EntryContent>,
    /// Whether a node dropped the entry without a release, before its content was known. It must hold no record.
    dropped_unseen: bool,
}

/// The outcome of a submit as reported to its client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReportedOutcome {
    Committed(EntryId),
    /// Accepted with less than a quorum, as requested.
    AcceptedWeakly(EntryId),
    Rejected,
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct SubmitRecord {
    pub(super) shard: ShardId,
    pub(super) key: u64,
    pub(super) last_crc: u32,
    pub(super) call_ns: u64,
    pub(super) return_ns: Option<u64>,
    pub(super) reported: Option<ReportedOutcome>,
    pub(super) committed: Option<Index>,
}

/// The last observed state of a node in one shard.
#[derive(Clone, Copy, Debug, Default)]
struct ObservedShard {
    role: Role,
    term: Term,
    commit: Index,
    durable: EntryId,
    /// The index before the first one in the log.
    before_first: Index,
    /// The last entry with members that was committed and durable on this node.
    members: Index,
    /// The highest term that the node has sent, over all restarts. Requests for votes do not count.
    announced_term: Term,
    /// The last term in which the node has requested votes, as far as it still has that term.
    requested_term: Term,
    /// Whether the node has started, and the shard takes no part yet.
    is_suspended: bool,
}

/// A linearizable read that returned everything up to `index`.
#[derive(Clone, Copy, Debug)]
pub(super) struct IndexRead {
    pub(super) client: usize,
    pub(super) shard: ShardId,
    pub(super) key: u64,
    pub(super) call_ns: u64,
    pub(super) return_ns: u64,
    pub(super) index: Index,
}

/// The observed state of the whole cluster.
pub(super) struct Oracle {
    pub(super) shards: Vec<CommittedLog>,
    /// The number of shards whose records are in `submits`.
    pub(super) plain_shards: u32,
    leaders: BTreeMap<(ShardId, Term), usize>,
    votes: BTreeMap<(ShardId, Term, usize), usize>,
    observed: Vec<Vec<ObservedShard>>,
    pub(super) submits: Vec<Vec<SubmitRecord>>,
    pub(super) index_reads: Vec<IndexRead>,
    /// Per connection and shard: the last acknowledged request and its index.
    last_in_order: BTreeMap<(ClientId, ShardId), (u64, Index)>,
    /// The last index of each shard that a client has released.
    pub(super) released: Vec<Index>,
    /// The last index of each shard that the checkpoint on a node's disk covers.
    pub(super) checkpoints: Vec<Vec<Index>>,
    /// The largest watermark that any node has reported.
    pub(super) max_watermark: Stamp,
    pub(super) counts: RunCounts,
    /// One bit for each branch of recovery that a node has taken.
    pub(super) branches: u32,
    pub(super) violation: Option<String>,
    promises_progress: bool,
}

impl Oracle {
    pub(super) fn new(plan: &Plan) -> Oracle {
        let shards = plan.shards as usize;
        let before = plan.age.last.index;
        let mut released = vec![if plan.disk.reclaim == Reclaim::Oldest { Index(u64::MAX) } else { before }; shards];
        if let Some(reserved) = plan.reserved_shard() {
            released[reserved.0 as usize] = before;
        }
        Oracle {
            plain_shards: plan.plain_shards(),
            shards: vec![CommittedLog::new(before); shards],
            leaders: BTreeMap::new(),
            votes: BTreeMap::new(),
            observed: vec![vec![ObservedShard::default(); shards]; plan.nodes],
            submits: Vec::new(),
            index_reads: Vec::new(),
            last_in_order: BTreeMap::new(),
            released,
            checkpoints: vec![vec![before; shards]; plan.nodes],
            max_watermark: Stamp::ZERO,
            counts: RunCounts::default(),
            branches: 0,
            violation: None,
            promises_progress: plan.reason_to_stall().is_none(),
        }
    }

    /// Records a violation, unless there was one before.
    pub(super) fn fail(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Records that the cluster has not done something in time. That is a violation if the run promises progress.
    pub(super) fn stall(&mut self, what: String) {
        if self.promises_progress {
            self.fail(what);
        } else {
            self.counts.stalls = 1;
        }
    }

    /// Notes that the cluster has reached a stated limit of repair, at which it stops.
    pub(super) fn excuse_stalls(&mut self) {
        self.promises_progress = false;
    }

    /// Returns whether the run has had neither a violation nor a stall.
    pub(super) fn is_on_course(&self) -> bool {
        self.violation.is_none() && self.counts.stalls == 0
    }

    /// Checks the messages of a frame as it is sent, and passes each to `trace`.
    pub(super) fn on_frame(&mut self, from: usize, to: usize, frame: &[u8], mut trace: impl FnMut(ShardId, Message)) {
        let messages = match wire::peer::decode(frame) {
            Ok(messages) => messages,
            Err(_) if wire::incarnation::decode(frame).is_ok() || FoundingNote::decode(frame).is_ok() => return,
            Err(_) if wire::level::LevelNote::decode(frame).is_ok() => return,
            Err(_) if wire::repair::RepairMessage::decode(frame).is_ok() => return,
            Err(_) if wire::engine::EngineMessage::decode(frame).is_ok() => return,
            Err(malformed) => {
                return self.fail(format!("node {} sends a malformed frame: {malformed}", from + 1));
            }
        };
        for (shard, message, _) in messages {
            trace(shard, message);
            let term = message.term();
            match message {
                Message::PreVote { .. } | Message::PreVoteReply { .. } => continue,
                Message::RequestVote { .. } => {
                    self.observed[from][shard.0 as usize].requested_term = term;
                    continue;
                }
                Message::Append { .. } => self.record_leader(shard, term, from),
                Message::VoteGranted(_) => {
                    let vote = *self.votes.entry((shard, term, from)).or_insert(to);
                    if vote != to {
                        self.fail(format!(
                            "shard {shard}: node {} votes in term {term} for both {} and {}",
                            from + 1,
                            vote + 1,
                            to + 1
                        ));
                    }
                }
                _ => {}
            }
            let sent_term = &mut self.observed[from][shard.0 as usize].announced_term;
            *sent_term = (*sent_term).max(term);
        }
    }

    fn record_leader(&mut self, shard: ShardId, term: Term, node: usize) {
        let counts = &mut self.counts;
        let leader = *self.leaders.entry((shard, term)).or_insert_with(|| {
            counts.elections += 1;
            node
        });
        if leader != node {
            self.fail(format!("shard {shard}: nodes {} and {} lead in term {term}", leader + 1, node + 1));
        }
    }

    /// Forgets a node whose memory and disk were replaced by older ones. Earlier promises no longer bind it.
    pub(super) fn reset_node(&mut self, node: usize) {
        self.observed[node].fill(ObservedShard::default());
        self.votes.retain(|(_, _, voter), _| *voter != node);
        self.checkpoints[node].fill(self.shards[0].before);
    }

    /// Notes that a shard of a node that has started takes no part yet. In doubt, it may lack its last entries, and
    /// without a journal also a term that no peer has heard of.
    pub(super) fn on_suspended(
        &mut self,
        node: usize,
        shard: ShardId,
        log: &Log<SimDisk>,
        is_lost: impl Fn(EntryId) -> bool,
    ) {
        let seen = &mut self.observed[node][shard.0 as usize];
        (seen.is_suspended, seen.commit) = (true, Index::ZERO);
        seen.requested_term = seen.requested_term.min(log.shard(shard).vote().term);
        if log.shard(shard).is_in_doubt() {
            seen.durable = EntryId::default();
            seen.members = Index::ZERO;
            if !log.is_journaled(shard) {
                seen.announced_term = Term(0);
            }
        }
        // The term of an uncommitted entry may be lost with its only copy.
        if !self.shards[shard.0 as usize].contains(seen.durable) && is_lost(seen.durable) {
            seen.durable = EntryId::default();
        }
        self.counts.surveys += 1;
    }

    pub(super) fn announced_term(&self, node: usize, shard: ShardId) -> Term {
        self.observed[node][shard.0 as usize].announced_term
    }

    pub(super) fn is_suspended(&self, node: usize, shard: ShardId) -> bool {
        self.observed[node][shard.0 as usize].is_suspended
    }

    /// Checks the state of a node that has started from its disk.
    pub(super) fn on_started(
        &mut self,
        node: usize,
        status: &ShardStatus,
        (before, members): (Index, Index),
        term_at: impl Fn(Index) -> Option<Term>,
    ) {
        let shard = status.shard;
        self.check_votes_are_kept(node, status);
        let seen = &mut self.observed[node][shard.0 as usize];
        seen.requested_term = seen.requested_term.min(status.term);
        let (durable, sent_term, known_members) = (seen.durable, seen.announced_term, seen.members);
        // A suspended shard may have taken the base of a peer, which supersedes all entries of earlier terms. In the
        // turn in which it resumes, a later leader may also replace an entry that no node has committed.
        let is_replaced = status.last.term > durable.term && !self.shards[shard.0 as usize].contains(durable);
        let is_superseded =
            seen.is_suspended && (is_replaced || term_at(before).is_some_and(|term| term > durable.term));
        (seen.commit, seen.before_first, seen.is_suspended) = (before, before, false);
        (seen.role, seen.term) = (status.role, status.term);
        if durable.index > before && !is_superseded && term_at(durable.index) != Some(durable.term) {
            let last = status.last;
            self.fail(format!("shard {shard}: node {} had {durable} durable, and restarted with {last}", node + 1));
        } else if status.term < sent_term {
            let term = status.term;
            self.fail(format!("shard {shard}: node {} had sent term {sent_term}, and restarted in {term}", node + 1));
        } else if members < known_members {
            self.fail(format!("shard {shard}: node {} has lost the members of entry {known_members}", node + 1));
        }
    }

    /// Checks that a node does not start below a term in which a candidate still counts on its vote.
    fn check_votes_are_kept(&mut self, node: usize, status: &ShardStatus) {
        let shard = status.shard;
        let mut later = self.votes.range((shard, Term(status.term.0 + 1), 0)..(shard, Term(u64::MAX), 0));
        let seen = self.observed.iter().map(|shards| &shards[shard.0 as usize]);
        let terms: Vec<Term> = seen.map(|seen| seen.announced_term.max(seen.requested_term)).collect();
        if let Some(((_, term, _), to)) = later.find(|((_, term, voter), to)| *voter == node && terms[**to] == *term) {
            let now = status.term;
            self.fail(format!(
                "shard {shard}: node {} voted for {} in term {term}, and starts in {now}",
                node + 1,
                to + 1
            ));
        }
        // A vote counts for nobody once both the voter and the candidate have lost its term.
        self.votes.retain(|&(of, term, voter), to| (of, voter) != (shard, node) || term <= status.term.max(terms[*to]));
    }

    /// Checks the state of a node after a turn. Returns the range of entries that it newly reports as committed.
    pub(super) fn on_turn(
        &mut self,
        node: usize,
        status: &ShardStatus,
        (before_first, members): (Index, Index),
        term_at: impl Fn(Index) -> Option<Term>,
    ) -> (Index, Index) {
        let shard = status.shard;
        let seen = &mut self.observed[node][shard.0 as usize];
        let before = *seen;
        // The new beginning of a log is not durable yet, and its old content is certain only up to the old commit
        // index.
        let durable = if status.durable < before_first { Index::ZERO } else { status.durable };
        let durable_term = term_at(durable).unwrap_or_default();
        (seen.role, seen.term, seen.commit) = (status.role, status.term, status.commit);
        if before_first > seen.before_first {
            seen.before_first = before_first;
            let released = self.released[shard.0 as usize].max(self.checkpoints[node][shard.0 as usize]);
            let committed = &mut self.shards[shard.0 as usize];
            let mut has_records = before_first > committed.last_index();
            // Entries without records need no release.
            for index in released.min(before_first).next().0..=before_first.min(committed.last_index()).0 {
                let Some(entry) = committed.get_mut(Index(index)) else { continue };
                has_records |= entry.content.is_some_and(|content| content.kind == RecordKind::Data as u8);
                entry.dropped_unseen |= entry.content.is_none();
            }
            if has_records {
                self.violation.get_or_insert(format!(
                    "shard {shard}: node {} drops entries up to {before_first}, released are those up to {released}",
                    node + 1
                ));
            }
            self.counts.drops += 1;
            self.counts.restarts += u64::from(before_first > before.commit);
        }
        seen.durable = EntryId { term: durable_term, index: durable };
        if members <= status.commit.min(durable) {
            seen.members = members;
        }
        let name = node + 1;
        if status.term < before.term {
            self.fail(format!("shard {shard}: node {name} falls from term {} to {}", before.term, status.term));
        }
        if status.commit < before.commit {
            self.fail(format!("shard {shard}: node {name}'s commit falls from {} to {}", before.commit, status.commit));
        }
        if status.durable < before.durable.index.min(before.commit) {
            let (from, to) = (before.durable, status.durable);
            self.fail(format!("shard {shard}: node {name}'s durable watermark falls from {from} to {to}"));
        }
        if (durable, durable_term) != (before.durable.index, before.durable.term) {
            self.check_kept(node, shard, &before, &term_at);
        }
        if members < before.members {
            self.fail(format!("shard {shard}: node {name} forgets the members of entry {}", before.members));
        }
        if status.last.index < before_first {
            let last = status.last;
            self.fail(format!("shard {shard}: node {name}'s log begins after {before_first} and ends with {last}"));
        }
        if status.commit > status.last.index {
            self.fail(format!("shard {shard}: node {name} has a commit index beyond its log"));
        }
        if status.role == Role::Leader && (before.role != Role::Leader || before.term != status.term) {
            self.record_leader(shard, status.term, node);
            self.check_leader_completeness(node, (shard, status.term), before_first, &term_at);
        }
        (before.commit, status.commit)
    }

    /// Checks that a node still has its last durable entry, if that is committed, whether the node knows it or not.
    /// Only a leader of a term before the commit may replace it.
    fn check_kept(
        &mut self,
        node: usize,
        shard: ShardId,
        before: &ObservedShard,
        term_at: &impl Fn(Index) -> Option<Term>,
    ) {
        let id = before.durable;
        if id.index <= self.observed[node][shard.0 as usize].before_first {
            return;
        }
        let committed = self.shards[shard.0 as usize].get(id.index);
        if committed.is_some_and(|entry| entry.term == id.term && entry.in_term <= before.term)
            && term_at(id.index) != Some(id.term)
        {
            self.fail(format!("shard {shard}: node {} loses the committed entry {id}", node + 1));
        }
    }

    /// Checks leader completeness: a new leader has all entries that were committed in earlier terms. A leader that
    /// wins late may lack entries of a later term.
    fn check_leader_completeness(
        &mut self,
        node: usize,
        (shard, term): (ShardId, Term),
        before_first: Index,
        term_at: &impl Fn(Index) -> Option<Term>,
    ) {
        let committed = &self.shards[shard.0 as usize];
        let is_lacking =
            |(id, entry): &(EntryId, &CommittedEntry)| entry.in_term < term && term_at(id.index) != Some(id.term);
        let lacking = committed.between(before_first, committed.last_index()).rfind(is_lacking).map(|(id, _)| id);
        if let Some(id) = lacking {
            self.fail(format!("shard {shard}: node {} leads without the committed entry {id}", node + 1));
        }
    }

    /// Checks an entry that a node reports as committed.
    pub(super) fn on_committed(&mut self, node: usize, shard: ShardId, id: EntryId, content: Option<EntryContent>) {
        let book = &mut self.shards[shard.0 as usize];
        if id.index <= book.before || id.index > book.last_index().next() {
            return self.fail(format!("shard {shard}: node {} commits {id} before earlier entries", node + 1));
        }
        if id.index > book.last_index() {
            let in_term = self.observed[node][shard.0 as usize].term;
            let watermark_before = self.max_watermark;
            book.push(CommittedEntry {
                term: id.term,
                in_term,
                watermark_before,
                content: None,
                dropped_unseen: false,
            });
            self.counts.commits += 1;
        }
        let entry = book.get_mut(id.index).expect("the entry has committed");
        if entry.term != id.term {
            let committed = EntryId { term: entry.term, ..id };
            return self
                .fail(format!("shard {shard}: node {} commits {id}, but {committed} was committed there", node + 1));
        }
        match (entry.content, content) {
            (Some(known), Some(new)) if known != new => {
                self.fail(format!("shard {shard}: node {} has {new:?} as {id}, other nodes have {known:?}", node + 1));
            }
            (None, Some(new)) => {
                entry.content = Some(new);
                if entry.dropped_unseen && new.kind == RecordKind::Data as u8 {
                    return self.fail(format!("shard {shard}: a node has dropped the record {id} without a release"));
                }
                self.on_content(shard, id, &new);
            }
            _ => {}
        }
    }

    /// Checks the content of a committed entry when it becomes known.
    fn on_content(&mut self, shard: ShardId, id: EntryId, content: &EntryContent) {
        self.counts.changes += u64::from(content.kind == RecordKind::Members as u8);
        let is_release = content.kind == RecordKind::Release as u8;
        if is_release && self.shards[shard.0 as usize].cuts(Index(content.serial), self.released[shard.0 as usize]) {
            return self.fail(format!("shard {shard}: the release {id} cuts a record after entry {}", content.serial));
        }
        if content.kind != RecordKind::Data as u8 || content.flags & FLAG_MORE != 0 || shard.0 >= self.plain_shards {
            return;
        }
        // The takeover's checker knows the transactions of a bundle.
        if content.flags & FLAG_BUNDLE != 0 {
            return;
        }
        let name = format_args!("shard {shard}: entry {id}, submit {} of client {}", content.serial, content.session);
        let submits = self.submits.get_mut(content.session as usize - 1);
        let Some(submit) = submits.and_then(|submits| submits.get_mut(content.serial as usize)) else {
            return self.fail(format!("{name}: was never submitted"));
        };
        if let Some(before) = submit.committed {
            return self.fail(format!("{name}: is already committed as {before}"));
        }
        submit.committed = Some(id.index);
        if submit.shard != shard || submit.last_crc != content.payload_crc {
            return self.fail(format!("{name}: differs from the submitted record"));
        }
        let reported = submit.reported;
        match reported {
            Some(ReportedOutcome::Rejected) => self.fail(format!("{name}: was reported as rejected")),
            Some(ReportedOutcome::Committed(at)) if at != id => self.fail(format!("{name}: was reported as {at}")),
            _ => {}
        }
    }

    /// Checks that a reader misses no record if it continues at `next` instead of `from`.
    pub(super) fn check_skipped(&mut self, node: usize, shard: ShardId, from: Index, next: Index) {
        let [after, last] = [from, next].map(|index| Index(index.0.saturating_sub(1)));
        let is_record =
            |content: EntryContent| content.kind == RecordKind::Data as u8 && content.session != STATE_SESSION;
        if self.shards[shard.0 as usize].between(after, last).any(|(_, entry)| entry.content.is_some_and(is_record)) {
            self.fail(format!("shard {shard}: node {} lets a reader skip records from {from} to {next}", node + 1));
        }
    }

    pub(super) fn on_release(&mut self, shard: ShardId, through: Index) {
        let released = &mut self.released[shard.0 as usize];
        *released = through.max(*released);
    }

    /// Checks the outcome of a submit as its client receives it.
    pub(super) fn on_submit_outcome(&mut self, now_ns: u64, client: usize, serial: u64, reported: ReportedOutcome) {
        let submit = &mut self.submits[client][serial as usize];
        let (shard, number) = (submit.shard, client + 1);
        let name = format_args!("shard {shard}: submit {serial} of client {number}");
        if let Some(before) = submit.reported.replace(reported) {
            return self.fail(format!("{name}: is reported as {reported:?} after {before:?}"));
        }
        submit.return_ns = Some(now_ns);
        let committed = submit.committed;
        match reported {
            ReportedOutcome::Committed(id) => {
                self.counts.acknowledged += 1;
                let entry = self.shards[shard.0 as usize].get(id.index);
                let Some(entry) = entry.copied() else {
                    return self.fail(format!("{name}: is acknowledged as {id}, which no node has committed"));
                };
                let is_it = entry
                    .content
                    .is_none_or(|content| (content.session, content.serial) == (client as u64 + 1, serial));
                if entry.term != id.term || !is_it {
                    self.fail(format!("{name}: is acknowledged as {id}, but the entry there is {entry:?}"));
                }
            }
            ReportedOutcome::Rejected if committed.is_some() => {
                self.fail(format!("{name}: is both rejected and committed"));
            }
            _ => {}
        }
    }

    /// Checks that requests of one connection to one shard are accepted in order.
    pub(super) fn check_request_order(&mut self, connection: ClientId, shard: ShardId, request: u64, index: Index) {
        let last = self.last_in_order.entry((connection, shard)).or_insert((request, index));
        if (request > last.0 && index < last.1) || (request < last.0 && index > last.1) {
            let (before, at) = *last;
            return self.fail(format!(
                "shard {shard}: requests {before} and {request} of one connection have indexes {at} and {index}"
            ));
        }
        *last = (request.max(last.0), index.max(last.1));
    }

    pub(super) fn leader(&self, shard: ShardId) -> Option<usize> {
        self.leaders.range((shard, Term(0))..=(shard, Term(u64::MAX))).next_back().map(|(_, &node)| node)
    }

    pub(super) fn commit_of(&self, node: usize, shard: ShardId) -> Index {
        self.observed[node][shard.0 as usize].commit
    }

    pub(super) fn committed_index(&self, shard: ShardId) -> Index {
        self.shards[shard.0 as usize].last_index()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::Bounds;

    #[test]
    fn resuming_shard_may_lack_a_durable_entry_only_if_that_entry_has_not_committed() {
        for (term, is_violation) in [(Term(1), true), (Term(2), false)] {
            let mut oracle = Oracle::new(&Plan::draw(0, &Bounds::default()));
            let index = oracle.shards[0].last_index().next();
            let watermark_before = oracle.max_watermark;
            oracle.shards[0].push(CommittedEntry {
                term,
                in_term: term,
                watermark_before,
                content: None,
                dropped_unseen: false,
            });
            oracle.observed[0][0].durable = EntryId { term: Term(1), index };
            oracle.observed[0][0].is_suspended = true;
            let status = ShardStatus {
                shard: ShardId(0),
                role: Role::Follower,
                term: Term(2),
                leader: None,
                last: EntryId { term: Term(2), index },
                commit: Index::ZERO,
                durable: Index::ZERO,
                elections: 0,
                log_used_permille: 0,
            };
            oracle.on_started(0, &status, (Index::ZERO, Index::ZERO), |at| (at == index).then_some(Term(2)));
            assert_eq!(oracle.violation.is_some(), is_violation, "{:?}", oracle.violation);
        }
    }
}
