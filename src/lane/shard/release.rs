//! Releases: entries that let all nodes drop earlier entries.

use super::{Shard, empty_entry};
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{AcceptedSubmit, ClientRef};
use crate::log::NewEntry;
use crate::log::record::RecordKind;
use crate::raft::Role;
use crate::types::{Acks, Index, Timestamp};
use crate::wire::client::{BusyReason, Outcome};

impl Shard {
    /// Appends a release: no node needs the committed entries up to `through` any more. The streams of an
    /// engine accept none.
    pub(crate) fn release<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        through: Index,
    ) {
        let is_invalid = through > self.raft.last().index || cx.is_stream(self.id);
        if self.raft.role() == Role::Leader && !is_invalid {
            // A new leader does not know yet that all of it is committed. If logs are full, the release or what comes
            // before it finds room only after they have dropped the rest. Heartbeats tell the followers, which may know
            // of more commits than the leader.
            self.note_released(cx, through);
            self.requested_release = self.requested_release.max((self.raft.term(), through));
            self.keep_awake(cx);
        }
        let rejection = self.append_rejection(cx).or(is_invalid.then_some(Outcome::Invalid));
        // A full log must accept a release, so the room that leaders leave to followers counts, too.
        let has_room = self.large_record.is_none() && cx.log.room_for_release().is_ok();
        if rejection.is_none() && (through > self.applied || !has_room) {
            let reason = if has_room { BusyReason::Earlier } else { BusyReason::Room };
            return cx.clients.answer(client, request, Outcome::Busy(reason));
        }
        let id = match rejection {
            Some(outcome) => return cx.clients.answer(client, request, outcome),
            None if self.last_release >= (self.raft.term(), through) && self.applied == self.raft.last().index => {
                return cx.clients.answer(client, request, Outcome::Accepted);
            }
            None => self.raft.propose().expect("this node leads and transfers nothing"),
        };
        cx.log.append(NewEntry { serial: through.0, ..empty_entry(self.id, id, RecordKind::Release) }, &[]);
        self.last_release = self.last_release.max((id.term, through));
        cx.active.insert(self.position);
        self.await_acks(cx, Acks::Quorum, AcceptedSubmit { id, client, request, timestamp: Timestamp(0) });
    }

    /// Lets the log drop released entries, as far as this node has finished with them.
    pub(super) fn note_released<P: Platform>(&self, cx: &mut Context<P>, through: Index) {
        let finished = if cx.log.has_writers() { self.writer.covered() } else { self.applied };
        if through > finished {
            cx.log.expect_release(self.id, through);
        }
        cx.log.set_released(self.id, through.min(finished));
    }
}
