//! A follower's checks of an append, before the protocol sees it.

use super::Shard;
use crate::lane::context::Context;
use crate::lane::context::streams::LaneStreams;
use crate::lane::{Observer, Platform};
use crate::log::record;
use crate::raft::{AppendPlan, Input, Message};
use crate::types::{Index, NodeId};

impl Shard {
    /// Checks the records of an append, and that the log has room for them. Returns the message to process. An append
    /// without room counts as lost: the leader repeats it.
    pub(crate) fn check_append<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        from: NodeId,
        message: Message,
        records: &[u8],
    ) -> Option<Message> {
        let Message::Append { term, previous, is_beginning, entries_term, count, commit, round, released } = message
        else {
            return Some(message);
        };
        if count == 0 {
            if released > Index::ZERO {
                self.note_released(cx, released);
            }
            return if is_beginning { self.check_beginning(cx, from, message, records) } else { Some(message) };
        }
        match record::check_append(records, self.id, previous.index.next()) {
            Ok(found) if found.count == count && found.term == entries_term => {}
            Ok(_) => {
                cx.observer.malformed_frame(from, &"the records of an append are not those that it announces");
                return None;
            }
            Err(malformed) => {
                cx.observer.malformed_frame(from, &malformed);
                return None;
            }
        }
        // A new term is appended before the records and takes room itself.
        if term > self.raft.term() {
            let empty =
                Message::Append { term, previous, is_beginning, entries_term: term, count: 0, commit, round, released };
            self.step(cx, Input::Peer { from, message: empty }, &[]);
        }
        if cx.log.space().room_for_replicated(records).is_ok() {
            return Some(message);
        }
        if let Some(last) = self.raft.drop_conflicting(from, &message) {
            self.append_replicated(cx, &AppendPlan { truncate_after: Some(last), skip: 0, append: 0 }, &[]);
        }
        None
    }

    /// Checks the base after which the leader's log begins. If this node's disk lacks a checkpoint of the entries up to
    /// there, the message becomes a heartbeat, which the protocol rejects. The leader repeats it.
    fn check_beginning<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        from: NodeId,
        message: Message,
        base: &[u8],
    ) -> Option<Message> {
        let Message::Append { term, previous, entries_term, count, commit, round, released, .. } = message else {
            return None;
        };
        let state = match cx.log.writer().check_base(base, self.id, previous) {
            Ok(content) => content.state,
            Err(malformed) => {
                cx.observer.malformed_frame(from, &malformed);
                return None;
            }
        };
        if let Some(streams) = &cx.streams {
            let Some(needed) = LaneStreams::check_base(self.id, previous.index, state) else {
                cx.observer.malformed_frame(from, &"the state of a stream is malformed");
                return None;
            };
            if previous.index > self.pending.applied() && !streams.covers(&cx.log, self.id, needed) {
                let is_beginning = false;
                return Some(Message::Append {
                    term,
                    previous,
                    is_beginning,
                    entries_term,
                    count,
                    commit,
                    round,
                    released,
                });
            }
        }
        cx.log.writer().room_for_base(state.len()).is_ok().then_some(message)
    }
}
