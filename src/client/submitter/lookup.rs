//! One entry for each record, although answers get lost.
//!
//! Each submit names the term of the leader that it is for: the leader reports it first, with the end of its log. No
//! other leader accepts the submit, however late it arrives, and its record can only follow that end. If the connection
//! or the leadership is lost before the answer, all submits of the shard in flight are *in doubt*: their records may be
//! in the log or not. The client then reads the committed entries from that end on, and sends no later record of the
//! shard meanwhile. It finds its records by session and serial.
//!
//! A record was not and will not be committed if the search reaches one of these without finding it:
//! - A committed entry of a later term. Terms never decrease along a log.
//! - The end of the log that the leader of the submit's term reports after the loss. It has served the earlier
//!   requests by then, or has dropped them with the client's earlier connection.
//! - A later record of the client. A leader appends the submits of a connection in order.
//!
//! Such a record is submitted again, except in the last case, where that would change the order.
//!
//! The outcome is unknown if the deadline passes, or if the leader has dropped entries that may hold the record.

use super::{RequestSink, SubmitOutcome, SubmitStage, Submitter};
use crate::log::record::{self, FLAG_MORE, RecordHeader, RecordKind};
use crate::raft::Role;
use crate::types::{EntryId, Index, NodeId, ShardId, Term, Time, Timestamp};
use crate::wire::client::{Outcome, Reply, Request, ShardStatus};

/// Maximum length in bytes of the entries in one answer.
const READ_BYTES: u32 = 1 << 20;

/// Marks the request number of a question. The lower half of the number is the shard.
const QUESTION: u64 = 1 << 63;

/// A request for a member's status or entries, which precedes the shard's next submits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Question {
    request: u64,
    pub(super) asked_at: Time,
}

/// The search for a shard's records in doubt. It means nothing while there are none.
#[derive(Debug, Default)]
pub(super) struct LogSearch {
    /// The term of the submits in doubt.
    term: Term,
    /// The next entry to read.
    next: Index,
    /// No record in doubt is or will be committed behind this entry.
    end: Option<Index>,
    /// The last entry that the search had to skip, because the leader had dropped it.
    gone: Index,
    /// The member that has just reported `next` as committed.
    source: Option<usize>,
}

pub(in crate::client) fn is_question(request: u64) -> bool {
    request & QUESTION != 0
}

impl LogSearch {
    fn is_finished(&self) -> bool {
        self.end.is_some_and(|end| self.next > end)
    }

    fn end_at(&mut self, index: Index) {
        self.end = Some(self.end.map_or(index, |end| end.min(index)));
    }

    /// Takes the end of the search from a status, if that proves one. The end may lie before `next`, because a new
    /// leader's log can be shorter than that of the submits' leader.
    fn learn_end(&mut self, status: &ShardStatus) {
        let is_same_leader = status.role == Role::Leader && status.term == self.term;
        let has_later_commit = status.last.term > self.term && status.commit >= status.last.index;
        if is_same_leader || has_later_commit {
            self.end_at(status.last.index);
        }
    }
}

impl Submitter {
    /// Starts a new search for the shard's records in doubt. Nothing that an earlier search has learned holds for them.
    pub(super) fn start_search(&mut self, shard: ShardId) {
        let route = self.routes.get_mut(&shard).expect("a shard in doubt has a route");
        let first = &self.pending[&route.doubtful[0]];
        route.search = LogSearch { term: first.term, next: first.after.next(), ..LogSearch::default() };
    }

    /// Asks the shard's member for the next entries of the search if it has them, and else for its status.
    pub(super) fn ask(&mut self, shard: ShardId, slot: usize, sink: &mut impl RequestSink, now: Time) {
        self.next_question = self.next_question.wrapping_add(1);
        let request = QUESTION | u64::from(self.next_question) << 32 | u64::from(shard.0);
        let route = self.route(shard);
        route.question = Some(Question { request, asked_at: now });
        let question = if route.search.source.take() == Some(route.leader.member) && !route.doubtful.is_empty() {
            Request::Read { request, shard, from: route.search.next, bytes_max: READ_BYTES, wait: false }
        } else {
            Request::Status { request, shard }
        };
        sink.push(slot, &question, &[]);
    }

    /// Handles the answer to a question, unless the shard has given the question up.
    pub(super) fn on_answer(&mut self, request: u64, reply: &Reply<'_>, now: Time) {
        let shard = ShardId(request as u32);
        let Some(route) = self.routes.get_mut(&shard) else { return };
        if route.question.take_if(|question| question.request == request).is_none() {
            return;
        }
        let is_searching = !route.doubtful.is_empty();
        match *reply {
            Reply::Status { ref status, .. } if is_searching => self.on_search_status(shard, status, now),
            Reply::Status { status, .. } if status.role == Role::Leader => route.leads(&status, now),
            Reply::Status { status, .. } => self.leave_member(shard, status.leader, now),
            Reply::Records { next, records, .. } if is_searching => self.on_entries(shard, records, next, now),
            Reply::Outcome { outcome: Outcome::Compacted { first }, .. }
                if is_searching && route.leader_end.is_some() && first > route.search.next =>
            {
                route.search.gone = first.previous();
                route.search.next = first;
            }
            _ => self.on_refusal(shard, now),
        }
        if self.route(shard).search.is_finished() {
            self.finish_search(shard, now);
        }
    }

    /// Continues a search with the status of a later term's leader, which holds whenever it was taken.
    pub(super) fn search_at_new_leader(&mut self, status: &ShardStatus, now: Time) {
        let route = self.route(status.shard);
        if route.doubtful.is_empty() || status.term <= route.search.term {
            return;
        }
        self.on_search_status(status.shard, status, now);
        if self.route(status.shard).search.is_finished() {
            self.finish_search(status.shard, now);
        }
    }

    fn on_search_status(&mut self, shard: ShardId, status: &ShardStatus, now: Time) {
        let route = self.route(shard);
        // A deposed leader may not know it yet. Its log says nothing about the submits of a later term.
        let leads = status.role == Role::Leader && status.term >= route.search.term;
        route.leader_end = None;
        if leads {
            route.leads(status, now);
        }
        route.search.learn_end(status);
        if route.search.is_finished() {
            return;
        }
        if status.commit >= route.search.next {
            route.search.source = Some(route.leader.member);
        } else if !leads {
            self.leave_member(shard, status.leader, now);
        } else {
            self.pause_questions(shard, now);
        }
    }

    /// Switches to the leader that the shard's member has named, or else to the next member.
    fn leave_member(&mut self, shard: ShardId, leader: Option<NodeId>, now: Time) {
        let mut search = core::mem::take(&mut self.route(shard).leader);
        self.continue_leader_search(&mut search, shard, leader, now);
        let route = self.route(shard);
        route.leader = search;
        route.forget_member();
    }

    /// Handles an answer of no use, for example from a member that is busy or has a damaged entry. Another member may
    /// have the entries.
    fn on_refusal(&mut self, shard: ShardId, now: Time) {
        self.leave_member(shard, None, now);
        self.pause_questions(shard, now);
    }

    /// Delays the shard's next question, for example until more entries are committed.
    fn pause_questions(&mut self, shard: ShardId, now: Time) {
        let end = now.plus(self.options.retry_pause / 5);
        let route = self.route(shard);
        route.leader.not_before = route.leader.not_before.max(end);
    }

    /// Looks for the records in doubt among committed entries. Without entries, the node's log continues at `next`, and
    /// only empty entries of leaders came before.
    fn on_entries(&mut self, shard: ShardId, entries: &[u8], next: Index, now: Time) {
        let from = self.route(shard).search.next;
        if entries.is_empty() && next > from {
            self.route(shard).search.next = next;
            return;
        }
        // A damaged entry ends the answer. The client reads it again.
        for entry in record::records(entries).flatten() {
            let header = &entry.header;
            let search = &mut self.route(shard).search;
            if (header.shard, header.index) != (shard.0, search.next.0) {
                break;
            }
            search.next = search.next.next();
            if header.term > search.term.0 {
                return search.end_at(Index(header.index));
            }
            self.on_entry(shard, header, now);
        }
        if self.route(shard).search.next == from {
            self.on_refusal(shard, now);
        }
    }

    /// Ends the submit in doubt whose record ends with this entry, and those that it has overtaken.
    fn on_entry(&mut self, shard: ShardId, header: &RecordHeader, now: Time) {
        if header.kind() != Some(RecordKind::Data) || header.flags & FLAG_MORE != 0 {
            return;
        }
        let entry = EntryId { term: Term(header.term), index: Index(header.index) };
        let doubtful = &self.routes[&shard].doubtful;
        let found = doubtful.iter().position(|id| {
            let pending = &self.pending[id];
            (pending.session, pending.serial, pending.term) == (header.session, header.serial, entry.term)
                && pending.after < entry.index
        });
        let Some(found) = found else { return };
        let id = doubtful[found];
        for overtaken in doubtful.range(..found).copied().collect::<Vec<u64>>() {
            let is_gone = self.may_be_gone(overtaken);
            let outcome = if is_gone { SubmitOutcome::Unknown } else { SubmitOutcome::NotLeader { leader: None } };
            self.resolve(overtaken, outcome, now);
        }
        // The remaining records follow this one, so no skipped entry holds them.
        self.route(shard).search.gone = Index::ZERO;
        self.resolve(id, SubmitOutcome::Committed { id: entry, timestamp: Timestamp(header.timestamp) }, now);
    }

    /// Handles the records that the search has not found.
    fn finish_search(&mut self, shard: ShardId, now: Time) {
        for id in self.route(shard).doubtful.clone() {
            if self.may_be_gone(id) {
                self.resolve(id, SubmitOutcome::Unknown, now);
            } else if self.route(shard).is_aborted {
                self.resolve(id, self.pending[&id].rejection, now);
            }
        }
        for id in self.route(shard).requeue_doubtful() {
            self.pending.get_mut(&id).expect("a submit in doubt is pending").stage = SubmitStage::Waiting;
        }
    }

    /// Whether the search has skipped entries that may hold this record.
    fn may_be_gone(&self, id: u64) -> bool {
        let pending = &self.pending[&id];
        pending.after < self.routes[&pending.shard].search.gone
    }

    /// Ends a submit in doubt, and the rejected ones that it has overtaken.
    pub(super) fn resolve(&mut self, id: u64, outcome: SubmitOutcome, now: Time) {
        let shard = self.pending[&id].shard;
        self.route(shard).resolved(id);
        self.complete_sent(id, shard, outcome, now);
    }
}
