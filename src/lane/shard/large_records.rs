//! Records that are longer than an entry. Their parts are collected first. Then they are appended one entry after
//! another, with no other entry of the shard between them.

use alloc::boxed::Box;
use alloc::vec::Vec;

use super::writer::WriterObstacle;
use super::{Shard, entry_of, position_of};
use crate::lane::Platform;
use crate::lane::context::assembly::{RecordAssembly, RecordParts};
use crate::lane::context::clients::{AcceptedSubmit, ClientRef};
use crate::lane::context::{Admission, Context};
use crate::limits::{ASSEMBLY_BYTES_MAX, BATCH_BYTES_MAX, RECORD_BYTES_MAX, RECORD_PARTS_MAX};
use crate::log::record::{FLAG_BUNDLE, FLAG_CONTINUES, FLAG_MORE};
use crate::log::{NewEntry, NoRoom, record};
use crate::types::{EntryId, NodeId, Stamp};
use crate::wire::client::{BusyReason, Outcome, SubmitRequest};

/// The memory for incomplete records is used up.
const NO_MEMORY: Outcome = Outcome::Busy(BusyReason::LargeRecords);

/// A complete record whose parts are being appended.
pub(crate) struct LargeRecord {
    pub(crate) client: ClientRef,
    parts: Box<RecordParts>,
    appended_parts: usize,
    appended_bytes: usize,
}

/// Processes a submit that is part of a large record, or that follows an unfinished one.
pub(crate) fn submit_part<P: Platform>(
    shards: &mut [Shard],
    at: usize,
    cx: &mut Context<P>,
    client: ClientRef,
    submit: &SubmitRequest<'_>,
) -> Admission {
    if let Some(admission) = continue_assembly(shards, at, cx, client, submit) {
        return admission;
    }
    if submit.more_bytes == 0 {
        return shards[at].submit(cx, client, submit, cx.class_of(submit));
    }
    start_assembly(shards, at, cx, client, submit);
    Admission::Done
}

/// Adds the next part to the client's unfinished record, or skips it if that record was rejected. A submit with another
/// request number ends the unfinished record. It is then processed by itself: `None`.
fn continue_assembly<P: Platform>(
    shards: &mut [Shard],
    at: usize,
    cx: &mut Context<P>,
    client: ClientRef,
    submit: &SubmitRequest<'_>,
) -> Option<Admission> {
    let is_stopping = cx.drain.has_started();
    let slot = cx.clients.assembly(client)?;
    let mut parts = match slot.take()? {
        RecordAssembly::Rejected { request } => {
            return (request == submit.request).then(|| skip_part(cx, client, submit));
        }
        RecordAssembly::Receiving(parts) => parts,
    };
    let late = shards[at].term_rejection(submit.term);
    let is_accepted = parts.is_next_part(submit) && !is_stopping && late.is_none();
    let mut outcome = if is_stopping { Outcome::Stopping } else { late.unwrap_or(Outcome::Invalid) };
    if is_accepted {
        if submit.more_bytes == 0 && shards[at].large_record.is_some() {
            *slot = Some(RecordAssembly::Receiving(parts));
            return Some(Admission::Deferred);
        }
        if !make_room(shards, cx, parts.len_bytes(), submit.payload.len()) {
            outcome = NO_MEMORY;
        } else if parts.add(submit) {
            cx.admission.assembling_bytes += submit.payload.len();
            if submit.more_bytes > 0 {
                if let Some(slot) = cx.clients.assembly(client) {
                    *slot = Some(RecordAssembly::Receiving(parts));
                }
            } else {
                if let Some(client) = cx.clients.slot(client) {
                    client.pending_submits += 1;
                }
                let record = LargeRecord { client, parts, appended_parts: 0, appended_bytes: 0 };
                shards[at].large_record = Some(record);
                cx.large_records.insert(at);
                append_all(shards, cx);
            }
            return Some(Admission::Done);
        }
    }
    cx.admission.assembling_bytes -= parts.len_bytes();
    // The submit that ends the record may be for another shard.
    if let Some(at) = position_of(shards, parts.entry.shard) {
        shards[at].note_rejected(cx, parts.stamp(), &outcome);
    }
    cx.clients.reject_submit(client, parts.request, outcome);
    (parts.request == submit.request).then(|| skip_part(cx, client, submit))
}

/// Skips this part and all later parts of a rejected record.
fn skip_part<P: Platform>(cx: &mut Context<P>, client: ClientRef, submit: &SubmitRequest<'_>) -> Admission {
    if let Some(slot) = cx.clients.assembly(client) {
        *slot = (submit.more_bytes > 0).then_some(RecordAssembly::Rejected { request: submit.request });
    }
    Admission::Done
}

fn start_assembly<P: Platform>(
    shards: &mut [Shard],
    at: usize,
    cx: &mut Context<P>,
    client: ClientRef,
    submit: &SubmitRequest<'_>,
) {
    let total_bytes = submit.payload.len() + submit.more_bytes as usize;
    let started = if total_bytes > RECORD_BYTES_MAX {
        Err(Outcome::Invalid)
    } else if let Some(rejection) = shards[at].submit_rejection(cx, client, submit.term) {
        Err(rejection)
    } else if !make_room(shards, cx, 0, submit.payload.len()) {
        Err(NO_MEMORY)
    } else {
        RecordParts::new(submit, total_bytes).ok_or(Outcome::Invalid)
    };
    match started {
        Err(outcome) => {
            shards[at].note_rejected(cx, Stamp::new(submit.epoch, submit.timestamp), &outcome);
            cx.clients.reject_submit(client, submit.request, outcome);
            skip_part(cx, client, submit);
        }
        Ok(parts) => {
            if let Some(slot) = cx.clients.assembly(client) {
                cx.admission.assembling_bytes += parts.len_bytes();
                *slot = Some(RecordAssembly::Receiving(Box::new(parts)));
            }
        }
    }
}

/// Makes room for the next part of a record of which `len_bytes` have arrived. Memory is reserved for received bytes,
/// not for announced ones. If all memory is used, a long record is rejected in favour of a shorter one.
fn make_room<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>, len_bytes: usize, part_bytes: usize) -> bool {
    while cx.admission.assembling_bytes + part_bytes > ASSEMBLY_BYTES_MAX {
        let Some((client, parts)) = cx.clients.reject_long(len_bytes + part_bytes) else {
            return false;
        };
        cx.admission.assembling_bytes -= parts.len_bytes();
        if let Some(at) = position_of(shards, parts.entry.shard) {
            shards[at].note_rejected(cx, parts.stamp(), &NO_MEMORY);
        }
        cx.clients.reject_submit(client, parts.request, NO_MEMORY);
    }
    true
}

/// Appends the next parts of all complete records, at most one batch per shard. Returns how many parts.
pub(crate) fn append_all<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) -> usize {
    let (mut appended, mut from) = (0, 0);
    while let Some(at) = cx.large_records.next(from) {
        let is_begun = |at: usize| shards[at].large_record.as_ref().is_some_and(|record| record.appended_parts > 0);
        // Records that begin together could fill the log with their first parts.
        if is_begun(at) || !cx.large_records.iter().any(is_begun) {
            appended += shards[at].append_parts(cx);
        }
        from = at + 1;
    }
    appended
}

impl Shard {
    fn append_parts<P: Platform>(&mut self, cx: &mut Context<P>) -> usize {
        cx.large_records.remove(self.position);
        let Some(mut record) = self.large_record.take() else { return 0 };
        if record.appended_parts == 0
            && self.raft.can_propose().is_ok()
            && let Err(obstacle) = self.check_writer(cx, record.parts.entry.session, record.parts.stamp())
        {
            self.on_obstacle_of_large_record(cx, record, obstacle);
            return 0;
        }
        let (mut appended, mut appended_bytes) = (0, 0);
        while let Some((entry, payload)) = record.next_part() {
            // The parts of an unfinished record would keep the log full, or would overwrite each other.
            let needs_all = record.appended_parts == 0;
            let room = if needs_all { cx.log.make_room_for_all(record.parts.len_bytes()) } else { Ok(()) };
            match room.and_then(|()| cx.log.room_for(payload.len())) {
                Ok(()) if appended_bytes < BATCH_BYTES_MAX => {}
                Ok(()) | Err(NoRoom::Busy) => {
                    self.large_record = Some(record);
                    cx.large_records.insert(self.position);
                    return appended;
                }
                Err(NoRoom::Full) => {
                    cx.note_starved(record.parts.stamp());
                    let outcome = self.reject_log_full(cx, record.parts.len_bytes());
                    self.reject_large_record(cx, &record, outcome);
                    return appended;
                }
            }
            let (is_last, len_bytes) = (entry.flags & FLAG_MORE == 0, payload.len());
            match self.append(cx, entry, payload.into()) {
                Ok(id) => {
                    (appended, appended_bytes) = (appended + 1, appended_bytes + len_bytes);
                    record.appended_parts += 1;
                    record.appended_bytes += len_bytes;
                    if is_last {
                        self.await_acks(cx, record.parts.acks, record.accepted(id));
                    }
                }
                Err(outcome) => {
                    self.reject_large_record(cx, &record, outcome);
                    return appended;
                }
            }
        }
        release(cx, &record);
        appended
    }

    fn on_obstacle_of_large_record<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        record: LargeRecord,
        obstacle: WriterObstacle,
    ) {
        if self.on_obstacle(cx, record.client, record.parts.request, obstacle) == Admission::Done {
            return release(cx, &record);
        }
        self.large_record = Some(record);
        cx.large_records.insert(self.position);
    }

    /// Rejects an unfinished record after a change of leader. Its last part is in no log, so it stays incomplete.
    pub(crate) fn abandon_large_record<P: Platform>(&mut self, cx: &mut Context<P>, leader: Option<NodeId>) {
        if let Some(record) = self.large_record.take() {
            cx.large_records.remove(self.position);
            self.reject_large_record(cx, &record, Outcome::NotLeader { leader });
        }
    }

    fn reject_large_record<P: Platform>(&mut self, cx: &mut Context<P>, record: &LargeRecord, outcome: Outcome) {
        let stamp = record.parts.stamp();
        if record.appended_parts > 0 {
            self.note_partly_appended(cx, stamp, &outcome);
        } else {
            self.note_rejected(cx, stamp, &outcome);
        }
        release(cx, record);
        cx.clients.reject_submit(record.client, record.parts.request, outcome);
    }
}

/// Releases the memory and the client's place of a record that is completely appended or rejected.
fn release<P: Platform>(cx: &mut Context<P>, record: &LargeRecord) {
    cx.admission.assembling_bytes -= record.parts.len_bytes();
    if let Some(client) = cx.clients.slot(record.client) {
        client.pending_submits -= 1;
    }
}

impl RecordParts {
    /// Returns `None` if the checksum of the first part is wrong.
    fn new(submit: &SubmitRequest<'_>, total_bytes: usize) -> Option<RecordParts> {
        let mut parts = RecordParts {
            request: submit.request,
            acks: submit.acks,
            entry: entry_of(submit),
            layout: Vec::new(),
            bytes: Vec::new(),
            remaining_bytes: total_bytes,
        };
        parts.add(submit).then_some(parts)
    }

    /// Whether the submit is the next part. Does not check its checksum.
    fn is_next_part(&self, submit: &SubmitRequest<'_>) -> bool {
        submit.request == self.request
            && submit.shard == self.entry.shard
            && submit.payload.len() + submit.more_bytes as usize == self.remaining_bytes
            && self.layout.len() < RECORD_PARTS_MAX
    }

    fn stamp(&self) -> Stamp {
        Stamp::new(self.entry.epoch, self.entry.timestamp)
    }

    /// Copies the next part. Returns false if the copied bytes do not have the announced checksum.
    fn add(&mut self, submit: &SubmitRequest<'_>) -> bool {
        let begin = self.bytes.len();
        submit.payload.append_to(&mut self.bytes);
        if record::payload_crc(&self.bytes[begin..]) != submit.payload_crc {
            self.bytes.truncate(begin);
            return false;
        }
        self.layout.push((submit.payload.len(), submit.payload_crc));
        self.remaining_bytes -= submit.payload.len();
        true
    }
}

impl LargeRecord {
    fn next_part(&self) -> Option<(NewEntry, &[u8])> {
        let &(len_bytes, payload_crc) = self.parts.layout.get(self.appended_parts)?;
        let has_more = self.appended_parts + 1 < self.parts.layout.len();
        let flags = if has_more { FLAG_MORE } else { 0 } | if self.appended_parts > 0 { FLAG_CONTINUES } else { 0 };
        let payload = &self.parts.bytes[self.appended_bytes..self.appended_bytes + len_bytes];
        let flags = flags | self.parts.entry.flags & FLAG_BUNDLE;
        Some((NewEntry { flags, payload_crc, ..self.parts.entry }, payload))
    }

    fn accepted(&self, id: EntryId) -> AcceptedSubmit {
        let RecordParts { request, entry, .. } = &*self.parts;
        AcceptedSubmit { id, client: self.client, request: *request, timestamp: entry.timestamp }
    }
}
