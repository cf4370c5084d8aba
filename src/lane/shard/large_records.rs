//! Records that are longer than an entry. Their parts are collected first. Then they are appended one entry after
//! another, with no other entry of the shard between them. [`crate::lane::context::assembly`] decides their turns.

use super::members::has_open_change;
use super::{Shard, entry_of, position_of};
use crate::io::ClientTransport as _;
use crate::lane::Platform;
use crate::lane::context::assembly::{LargeRecord, LogTurn, RecordParts};
use crate::lane::context::clients::ClientRef;
use crate::lane::context::{Admission, Context};
use crate::limits::{BATCH_BYTES_MAX, PART_TIMEOUT};
use crate::log::record::FLAG_MORE;
use crate::log::{NoRoom, RecordClass};
use crate::types::NodeId;
use crate::wire::client::{BusyReason, Outcome, SubmitRequest};

/// The memory for incomplete records is used up.
const NO_MEMORY: Outcome = Outcome::Busy(BusyReason::LargeRecords);

/// Processes a submit that is part of a large record, or that follows an unfinished one.
pub(crate) fn submit_part<P: Platform>(
    shards: &mut [Shard],
    at: usize,
    cx: &mut Context<P>,
    client: ClientRef,
    submit: &SubmitRequest<'_>,
) -> Admission {
    if cx.clients.large_request(client).take() != Some(submit.request) {
        // A submit with another request number ends the unfinished record.
        reject_incomplete(shards, cx, client, Outcome::Invalid);
        if submit.more_bytes == 0 {
            return shards[at].submit(cx, client, submit, cx.class_of(submit));
        }
        cx.large_records.receiving.push_back(RecordParts::new(client, submit, entry_of(submit), cx.now));
    }
    let admission = add_part(shards, at, cx, client, submit).unwrap_or_else(|outcome| {
        reject_incomplete(shards, cx, client, outcome);
        Admission::Done
    });
    let goes_on = submit.more_bytes > 0 || admission == Admission::Deferred;
    *cx.clients.large_request(client) = goes_on.then_some(submit.request);
    admission
}

/// Adds a part to the client's record, or skips it if that record was rejected. An error rejects the record.
fn add_part<P: Platform>(
    shards: &mut [Shard],
    at: usize,
    cx: &mut Context<P>,
    client: ClientRef,
    submit: &SubmitRequest<'_>,
) -> Result<Admission, Outcome> {
    let Some(place) = cx.large_records.place_of(client) else { return Ok(Admission::Done) };
    cx.large_records.receiving[place].offered_at = cx.now;
    if !cx.large_records.receiving[place].is_next_part(submit) {
        return Err(Outcome::Invalid);
    }
    if let Some(rejection) = shards[at].submit_rejection(cx, client, submit.term) {
        return Err(rejection);
    }
    let has_memory = cx.large_records.has_memory(place, cx.now);
    cx.large_records.receiving[place].is_waiting = !has_memory;
    if !has_memory {
        // Records that could free memory must not wait for this record's place in the log.
        cx.large_records.end_wait(client);
        let Some(yielding) = cx.large_records.find_yielding(cx.now) else { return await_memory(cx, client, place) };
        reject_incomplete(shards, cx, yielding, NO_MEMORY);
        return Ok(Admission::Deferred);
    }
    let is_last = submit.more_bytes == 0;
    if is_last && !cx.large_records.is_turn_of(client, cx.now) {
        return Ok(cx.large_records.defer(client, cx.now));
    }
    if !cx.large_records.receiving[place].add(submit) {
        return Err(Outcome::Invalid);
    }
    if is_last && let Some(parts) = cx.large_records.receiving.remove(place) {
        shards[at].begin_large_record(cx, parts);
    }
    Ok(Admission::Done)
}

/// Defers a part for which the lane has no memory, unless the wait would do more harm than a rejection.
fn await_memory<P: Platform>(cx: &mut Context<P>, client: ClientRef, place: usize) -> Result<Admission, Outcome> {
    // The client of a ring would end its attachment.
    let is_late = cx.clients.deferred_at(client).is_some_and(|since| cx.now.since(since) >= PART_TIMEOUT / 2);
    let is_remote = cx.clients.id(client).is_some_and(P::ClientTransport::is_remote);
    let is_crowded = cx.large_records.waiting_before(place, cx.now) >= cx.large_records.waiting_max;
    if is_crowded || is_late && !is_remote { Err(NO_MEMORY) } else { Ok(Admission::Deferred) }
}

/// Rejects the client's incomplete record, if it has one.
fn reject_incomplete<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, client: ClientRef, outcome: Outcome) {
    let place = cx.large_records.place_of(client);
    let Some(parts) = place.and_then(|place| cx.large_records.receiving.remove(place)) else { return };
    let at = position_of(shards, parts.entry.shard).expect("a record begins only in a shard of the lane");
    shards[at].stream.note_rejected(cx.streams.as_deref(), parts.stamp(), &outcome);
    cx.clients.reject_submit(client, parts.entry.shard, parts.request, outcome);
}

/// Continues the record that has its turn, by at most one batch. Returns the amount of work.
#[inline]
pub(crate) fn continue_append<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) -> usize {
    match cx.large_records.turn {
        LogTurn::Free => 0,
        LogTurn::Ended => {
            cx.large_records.turn = LogTurn::Free;
            0
        }
        LogTurn::Taken { position, .. } => {
            let shard = &mut shards[position];
            let appended = shard.append_parts(cx);
            if shard.large_record.is_some() {
                return appended;
            }
            if has_open_change(&shard.raft, cx) {
                shard.append_next_members(cx);
            }
            appended + 1
        }
    }
}

impl Shard {
    fn begin_large_record<P: Platform>(&mut self, cx: &mut Context<P>, parts: RecordParts) {
        if let Some(client) = cx.clients.slot(parts.client) {
            client.pending_submits += 1;
        }
        cx.large_records.turn = LogTurn::Taken { position: self.position, len_bytes: parts.bytes.len() };
        self.large_record = Some(LargeRecord::new(parts));
        self.append_parts(cx);
    }

    /// Appends the next parts of the shard's large record. Returns how many.
    fn append_parts<P: Platform>(&mut self, cx: &mut Context<P>) -> usize {
        let mut record = self.large_record.take().expect("the shard that has the turn has a large record");
        let before = record.appended_parts();
        let result = self.append_batch(cx, &mut record);
        let appended = record.appended_parts() - before;
        match result {
            Ok(Admission::Deferred) => self.large_record = Some(record),
            Ok(Admission::Done) => end_turn(cx, &record),
            Err(outcome) => self.reject_large_record(cx, &record, outcome),
        }
        appended
    }

    /// Appends parts up to the length of a batch. An error rejects the record.
    fn append_batch<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        record: &mut LargeRecord,
    ) -> Result<Admission, Outcome> {
        let RecordParts { client, request, acks, entry: shared, .. } = *record.parts();
        let stamp = record.parts().stamp();
        let len_bytes = record.parts().bytes.len();
        if record.appended_parts() == 0
            && self.raft.can_propose().is_ok()
            && let Err(obstacle) = self.writer.check(&mut cx.log, &self.raft, shared.session, stamp)
        {
            return Ok(self.on_obstacle(cx, client, request, stamp, obstacle));
        }
        let mut batch_bytes = 0;
        while let Some((entry, payload)) = record.next_part() {
            // The parts of an unfinished record would keep the log full, or would overwrite each other.
            let needs_all = record.appended_parts() == 0;
            let room = if needs_all { cx.log.make_room_for_all(self.id, len_bytes) } else { Ok(()) };
            // A shard that outgrows its share with this record still gets all of it.
            let is_begun_beside_engine = !needs_all && cx.streams.is_some() && self.keeper.is_taken();
            let is_exempt = self.keeper.is_for_machine() || is_begun_beside_engine;
            let shard = (!is_exempt).then_some(self.id);
            match room.and_then(|()| cx.log.room_for_class(shard, RecordClass::Record, payload.len())) {
                Ok(()) if batch_bytes < BATCH_BYTES_MAX => {}
                Err(NoRoom::AwaitsCommit) if self.commit_wait.has_expired(&self.raft, cx) => {
                    return Err(Outcome::Busy(BusyReason::Room));
                }
                Ok(()) | Err(NoRoom::Busy | NoRoom::AwaitsCommit) => return Ok(Admission::Deferred),
                Err(NoRoom::Full) => {
                    let max_bytes = cx.log.space().record_bytes_max(self.id);
                    if len_bytes > max_bytes as usize && !cx.log.space().is_filled() {
                        return Err(Outcome::TooLong { max_bytes });
                    }
                    cx.note_starved(stamp);
                    return Err(self.reject_log_full(cx, len_bytes));
                }
            }
            let id = self.append(cx, entry, payload.into())?;
            batch_bytes += payload.len();
            record.advance();
            if entry.flags & FLAG_MORE == 0 {
                self.pending.await_acks(&mut cx.clients, acks, record.accepted(id));
            }
        }
        Ok(Admission::Done)
    }

    /// Rejects an unfinished record after a change of leader. Its last part is in no log, so it stays incomplete.
    pub(crate) fn abandon_large_record<P: Platform>(&mut self, cx: &mut Context<P>, leader: Option<NodeId>) {
        if let Some(record) = self.large_record.take() {
            self.reject_large_record(cx, &record, Outcome::NotLeader { leader });
        }
    }

    fn reject_large_record<P: Platform>(&mut self, cx: &mut Context<P>, record: &LargeRecord, outcome: Outcome) {
        let stamp = record.parts().stamp();
        if record.appended_parts() > 0 {
            self.stream.note_gap(cx.streams.as_deref(), stamp, &outcome);
        } else {
            self.stream.note_rejected(cx.streams.as_deref(), stamp, &outcome);
        }
        end_turn(cx, record);
        cx.clients.reject_submit(record.parts().client, self.id, record.parts().request, outcome);
    }
}

/// Frees the turn and the client's place of a record that is completely appended or rejected.
fn end_turn<P: Platform>(cx: &mut Context<P>, record: &LargeRecord) {
    cx.large_records.turn = LogTurn::Ended;
    if let Some(client) = cx.clients.slot(record.parts().client) {
        client.pending_submits -= 1;
    }
}
