//! Appends the control records that a shard's [stream](super::stream) owes, or that its engine requests.

use super::Shard;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{AcceptedSubmit, ClientRef};
use crate::lane::context::streams::LaneStreams;
use crate::limits::CLAIM_TIMESTAMP;
use crate::log::record::RecordKind;
use crate::log::{NewEntry, record};
use crate::types::{Acks, EntryId, Stamp, Timestamp};
use crate::watermark::{ControlRecord, REGISTRY_SHARD};
use crate::wire::client::{BusyReason, Outcome, StreamRequest};

/// The answer to a request whose record has no room in this turn.
const NO_ROOM: Outcome = Outcome::Busy(BusyReason::Earlier);

/// A claim that has reached a new leader before its first commit. It waits, and then shares a batch with the end and
/// the close of the former epoch.
#[derive(Clone, Copy)]
pub(super) struct EarlyClaim {
    client: ClientRef,
    request: u64,
    command: StreamRequest,
}

impl Shard {
    /// Appends the control records that the leader owes the stream in this turn.
    pub(crate) fn append_due_controls<P: Platform>(&mut self, cx: &mut Context<P>, streams: &LaneStreams) {
        let is_taken = self.keeper.is_taken();
        let [own, mut close] = self.stream.due_controls(streams, is_taken, cx.now, cx.options.epoch_grace);
        if let Some(control) = own
            && self.append_control(cx, control, None).is_some_and(|id| id.index == self.stream.scanned().next())
        {
            close = close.or_else(|| self.stream.close_after(control, streams));
        }
        if let Some(control) = close {
            self.append_control(cx, control, None);
        }
    }

    /// Appends a control record. With a number of `streams`, the record is the declaration of bundles. Returns
    /// `None` if there is no room in this turn.
    fn append_control<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        control: ControlRecord,
        streams: Option<u32>,
    ) -> Option<EntryId> {
        cx.active.insert(self.position);
        // The next turn tries again, or appends what else is due.
        cx.due_streams.insert(self.position);
        // Only a control record may let the watermark, the checkpoints and a full log go on. So the room that leaders
        // leave to followers counts, too.
        if cx.log.writer().room_for_release().is_err() || self.large_record.is_some() {
            return None;
        }
        let id = self.raft.propose().ok()?;
        let (stamp, session, serial) = control.encode();
        cx.log.append(
            NewEntry {
                shard: self.id,
                id,
                kind: RecordKind::Control,
                flags: streams.map_or(0, |_| record::FLAG_BUNDLE),
                timestamp: stamp.timestamp,
                epoch: stamp.epoch,
                session,
                serial: streams.map_or(serial, u64::from),
                payload_crc: record::payload_crc(&[]),
            },
            &[],
        );
        self.stream.note_control(control);
        Some(id)
    }

    /// Appends the control record that an engine requests for its stream.
    pub(crate) fn on_stream_request<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        command: StreamRequest,
    ) {
        if matches!(command, StreamRequest::Advance(_)) && cx.has_bundles() && self.stream.awaits_first_commit() {
            if let Some(earlier) = self.early_claim.replace(EarlyClaim { client, request, command }) {
                cx.clients.answer(earlier.client, earlier.request, NO_ROOM);
            }
            return;
        }
        let control = match self.control_for(cx, command) {
            Ok(control) => control,
            Err(outcome) => return cx.clients.answer(client, request, outcome),
        };
        match self.append_control(cx, control, None) {
            Some(id) => {
                let timestamp = control.encode().0.timestamp;
                let is_claim = matches!(control, ControlRecord::Advance(_)) && timestamp.0 == CLAIM_TIMESTAMP;
                if is_claim && self.id == REGISTRY_SHARD {
                    // The engine may have waited long for its streams, and says only after the commit that it leads.
                    cx.engines.moves.restart_patience(cx.now);
                }
                self.pending.await_acks(
                    &mut cx.clients,
                    Acks::Quorum,
                    AcceptedSubmit { id, client, request, timestamp },
                );
            }
            None => cx.clients.answer(client, request, NO_ROOM),
        }
    }

    /// Appends or rejects the early claim, once the leader has made its first commit or has lost its role.
    #[inline]
    pub(crate) fn serve_early_claim<P: Platform>(&mut self, cx: &mut Context<P>) {
        if let Some(claim) = self.early_claim.take_if(|_| !self.stream.awaits_first_commit()) {
            self.on_stream_request(cx, claim.client, claim.request, claim.command);
        }
    }

    /// Appends the declaration of bundles with this number of streams.
    pub(crate) fn on_declare<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        streams: u32,
    ) {
        let control = self.control_for(cx, StreamRequest::Register(REGISTRY_SHARD));
        match control.and_then(|control| self.append_control(cx, control, Some(streams)).ok_or(NO_ROOM)) {
            Ok(id) => self.pending.await_acks(
                &mut cx.clients,
                Acks::Quorum,
                AcceptedSubmit { id, client, request, timestamp: Timestamp(0) },
            ),
            Err(outcome) => cx.clients.answer(client, request, outcome),
        }
    }

    /// Advances the stream, unless a rejected record must be resubmitted first.
    pub(crate) fn on_idle<P: Platform>(&mut self, cx: &mut Context<P>, client: ClientRef, request: u64, stamp: Stamp) {
        match self.stream.check_stamp(&self.raft, cx.streams.as_deref(), stamp) {
            Ok(()) => self.on_stream_request(cx, client, request, StreamRequest::Advance(stamp)),
            Err(outcome) => cx.clients.answer(client, request, outcome),
        }
    }

    fn control_for<P: Platform>(&self, cx: &Context<P>, command: StreamRequest) -> Result<ControlRecord, Outcome> {
        let Some(streams) = &cx.streams else { return Err(Outcome::Invalid) };
        self.append_rejection(cx).map_or_else(|| self.stream.control_for(&self.raft, &streams.table, command), Err)
    }

    /// Sends the client every change of the stream from now on. A new subscription replaces the client's last one.
    /// Without an engine, only changes of leadership are sent.
    pub(crate) fn subscribe<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        is_quiet: bool,
    ) {
        if cx.is_stream(self.id)
            && let Some(streams) = &mut cx.streams
        {
            streams.subscribed.insert(self.position);
            cx.due_streams.insert(self.position);
        }
        self.subscribers.add(&mut cx.clients, client, request, is_quiet);
        self.subscribers.report_leadership(cx, self.id, &self.raft);
    }
}
