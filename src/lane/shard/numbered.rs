//! Carries out the decisions of a shard's [writer](super::writer): its opening, and its refusals.

use super::Shard;
use super::writer::WriterObstacle;
use crate::lane::Platform;
use crate::lane::context::clients::{AcceptedSubmit, ClientRef};
use crate::lane::context::{Admission, Context};
use crate::limits::EPOCH_MAX;
use crate::log::{NoRoom, RecordClass};
use crate::types::{Acks, Epoch, Stamp, Term};
use crate::wire::client::Outcome;

impl Shard {
    /// Begins the writer of this generation, if that is the next generation.
    pub(crate) fn open_writer<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        generation: Epoch,
    ) -> Admission {
        // The bases of a cluster with an engine cannot hold a writer's state.
        let is_unsuitable = cx.streams.is_some() || generation.0 > EPOCH_MAX;
        if let Some(outcome) = self.submit_rejection(cx, client, Term(0)).or(is_unsuitable.then_some(Outcome::Invalid))
        {
            cx.clients.reject_submit(client, self.id, request, outcome);
            return Admission::Done;
        }
        let (entry, last) = match self.writer.opening(&mut cx.log, &self.raft, generation) {
            Ok(opening) => opening,
            Err(obstacle) => return self.on_obstacle(cx, client, request, Stamp::ZERO, obstacle),
        };
        // A log that is full for records still lets a writer start, because that writer may have to release them.
        let appended = match cx.log.room_for_class(Some(self.id), RecordClass::Opening, 0) {
            Ok(()) => self.append(cx, entry, [][..].into()),
            Err(NoRoom::Full | NoRoom::AwaitsCommit) => Err(self.reject_log_full(cx, 0)),
            Err(NoRoom::Busy) => return Admission::Deferred,
        };
        match appended {
            Ok(id) => {
                cx.log.draw_allowance(self.id, 0);
                self.pending.await_acks(
                    &mut cx.clients,
                    Acks::Quorum,
                    AcceptedSubmit { id, client, request, timestamp: last.timestamp },
                );
            }
            Err(outcome) => cx.clients.reject_submit(client, self.id, request, outcome),
        }
        Admission::Done
    }

    /// Answers a request that has met an obstacle, or defers it.
    #[cold]
    pub(super) fn on_obstacle<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        stamp: Stamp,
        obstacle: WriterObstacle,
    ) -> Admission {
        match obstacle {
            WriterObstacle::Searching => return Admission::Deferred,
            WriterObstacle::Rejected(outcome) => {
                self.stream.note_rejected(cx.streams.as_deref(), stamp, &outcome);
                cx.clients.reject_submit(client, self.id, request, outcome);
            }
            WriterObstacle::Mismatch(last)
                if self.pending.applied() == self.raft.last().index || cx.streams.is_some() =>
            {
                cx.clients.answer(client, request, Outcome::Behind { last });
            }
            WriterObstacle::Mismatch(last) => {
                let submit = AcceptedSubmit { id: self.raft.last(), client, request, timestamp: last.timestamp };
                self.writer.hold_refusal(submit, last);
                if let Some(client) = cx.clients.slot(client) {
                    client.pending_submits += 1;
                }
            }
        }
        Admission::Done
    }
}
