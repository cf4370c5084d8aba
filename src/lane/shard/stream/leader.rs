//! The leader's side of a stream: appends control records and decides which stamps may be appended.

use alloc::collections::BTreeSet;

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::clients::{AcceptedSubmit, ClientRef};
use crate::lane::context::streams::LaneStreams;
use crate::lane::shard::Shard;
use crate::limits::{CLAIM_TIMESTAMP, SUBMITS_PENDING_MAX};
use crate::log::record::RecordKind;
use crate::log::{NewEntry, record};
use crate::types::{Acks, EntryId, Epoch, Index, ShardId, Stamp, Time, Timestamp};
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, REGISTRY_SHARD};
use crate::wire::client::{BusyReason, Outcome, StreamRequest};

/// The stream must first complete something earlier.
const NOT_YET: Outcome = Outcome::Busy(BusyReason::Earlier);

/// The state of a stream's leader, dropped when it loses leadership.
pub(super) struct StreamLeader {
    /// The leader's first entry. Once it has committed, all entries of earlier leaders are known.
    first_index: Index,
    /// The last appended stamp. `None` until all entries of earlier leaders are known.
    last_appended: Option<Stamp>,
    /// Whether the open epoch must be cut, because an earlier leader may have lost entries of it. True if that leader
    /// had opened the stream. `None` until all entries of earlier leaders are known.
    cut_due: Option<bool>,
    has_opened: bool,
    has_ended: bool,
    /// Registry shard: the registration of its own stream is in the log.
    has_registered: bool,
    /// The last epoch that this leader has ended in the stream.
    ended_epoch: Option<Epoch>,
    /// When this leader found that another stream has ended the open epoch.
    closing_since: Option<Time>,
    /// Registry shard: the last epoch that this leader has closed.
    closed_epoch: Option<Epoch>,
    /// Stamps of rejected records that the engine has not resubmitted. No later stamp is accepted: its transaction may
    /// have read from a rejected one, and the watermark would pass both.
    rejected: BTreeSet<Stamp>,
}

impl StreamLeader {
    /// State of a newly elected leader whose first entry is `first_index`.
    pub(super) fn new(first_index: Index) -> StreamLeader {
        StreamLeader {
            first_index,
            last_appended: None,
            cut_due: None,
            has_opened: false,
            has_ended: false,
            has_registered: false,
            ended_epoch: None,
            closing_since: None,
            closed_epoch: None,
            rejected: BTreeSet::new(),
        }
    }
}

impl Shard {
    /// Appends the control record that the leader owes the stream, at most one per turn.
    pub(crate) fn append_due_controls<P: Platform>(&mut self, cx: &mut Context<P>, streams: &LaneStreams) {
        let (table, open, closing) = (&streams.table, streams.published_epoch, streams.closing);
        let ends_here = has_ended_epoch(self, open);
        let Some(leader) = &mut self.stream.leader else { return };
        if self.stream.scanned < leader.first_index {
            return;
        }
        let position = &self.stream.position;
        let cut_due = *leader.cut_due.get_or_insert(position.is_open());
        let has_ended = leader.has_ended || position.has_ended();
        // A machine may have taken the shard while another leader registered it.
        let is_taken = self.keeper.is_for_machine();
        let Some(floor) = table.floor(self.id).filter(|_| !has_ended && !is_taken) else {
            // Not registered, or ended for good. The registry shard must still close epochs.
            if self.id == REGISTRY_SHARD {
                self.close_epoch(cx, streams);
            }
            return;
        };
        leader.last_appended.get_or_insert(position.last().max(floor));
        if cut_due {
            if !ends_here {
                self.append_control(cx, ControlRecord::EndOfEpoch { epoch: open, complete: false });
            }
            // If the epoch had ended before this leader, the next one may have begun unseen. It is cut instead.
        } else if closing && !ends_here {
            let since = *leader.closing_since.get_or_insert(cx.now);
            // A stream that is about to open is reported as open before the end of its epoch is known. The engine may
            // then begin transactions, so such an epoch is not complete.
            let complete = !position.is_open() && !leader.has_opened;
            if complete || table.hints.is_absent() || cx.now.since(since) >= cx.options.epoch_grace {
                self.append_control(cx, ControlRecord::EndOfEpoch { epoch: open, complete });
            }
        } else if !closing {
            leader.closing_since = None;
            if !position.is_open() && !leader.has_opened {
                self.append_control(cx, ControlRecord::Open { floor });
            }
        }
        if self.id == REGISTRY_SHARD && ends_here {
            self.close_epoch(cx, streams);
        }
    }

    /// As leader, cuts the open epoch if it has entries in this stream, because their engine has ended.
    pub(in crate::lane) fn cut_claimed_epoch<P: Platform>(&mut self, cx: &mut Context<P>) {
        let Some(open) = cx.streams.as_ref().map(|streams| streams.table.open_epoch()) else { return };
        let has_ended = has_ended_epoch(self, open);
        if let Some(leader) = &mut self.stream.leader
            && leader.last_appended.is_some_and(|last| last > Stamp::epoch_start(open))
            && !has_ended
        {
            leader.cut_due = Some(true);
            cx.due_streams.insert(self.position);
        }
    }

    /// Registry shard: closes the open epoch once every stream has ended it.
    fn close_epoch<P: Platform>(&mut self, cx: &mut Context<P>, streams: &LaneStreams) {
        let Some((epoch, last)) = streams.table.epoch_to_close() else { return };
        let leader = self.stream.leader.as_ref();
        if leader.is_some_and(|leader| leader.closed_epoch != Some(epoch)) {
            self.append_control(cx, ControlRecord::EpochClosed { epoch, last });
        }
    }

    /// Appends a control record. Returns `None` if there is no room in this turn.
    fn append_control<P: Platform>(&mut self, cx: &mut Context<P>, control: ControlRecord) -> Option<EntryId> {
        self.append_declaring(cx, control, None)
    }

    /// Appends a control record. With a number of `streams`, the record is the declaration of bundles.
    fn append_declaring<P: Platform>(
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
        let leader = self.stream.leader.as_mut().expect("only a leader proposes");
        match control {
            ControlRecord::Open { .. } => leader.has_opened = true,
            ControlRecord::Advance(stamp) => {
                leader.last_appended = Some(stamp);
                leader.rejected.retain(|rejected| *rejected > stamp);
            }
            ControlRecord::EndOfStream => leader.has_ended = true,
            ControlRecord::EndOfEpoch { epoch, .. } => {
                leader.ended_epoch = Some(epoch);
                leader.closing_since = None;
                leader.cut_due = Some(false);
                leader.rejected.clear();
            }
            ControlRecord::EpochClosed { epoch, .. } => leader.closed_epoch = Some(epoch),
            ControlRecord::Register { stream } => leader.has_registered |= stream == REGISTRY_SHARD,
            ControlRecord::Data(_) => {}
        }
        Some(id)
    }

    /// Returns the reason to reject an engine's record with this stamp. A record without a stamp belongs to no engine.
    pub(in crate::lane) fn check_stamp<P: Platform>(&self, cx: &Context<P>, stamp: Stamp) -> Result<(), Outcome> {
        let Some(streams) = cx.streams.as_ref().filter(|_| stamp.timestamp.0 > 0) else { return Ok(()) };
        if !stamp.is_submittable() {
            return Err(Outcome::Invalid);
        }
        may_submit_next(self, &streams.table, stamp)
    }

    /// Rejects the records of a stream that has passed a large record which waits for room. They cannot become safe
    /// before it, so no checkpoint would free the room that they take.
    #[inline]
    pub(in crate::lane) fn yield_room<P: Platform>(&self, cx: &mut Context<P>, stamp: Stamp) -> Result<(), Outcome> {
        let Some(starved) = cx.starved() else { return Ok(()) };
        cx.admission.starved.take_if(|_| stamp == starved);
        let has_passed = stamp.epoch == starved.epoch && stamp > starved && self.last_appended() > Some(starved);
        if has_passed { Err(Outcome::Busy(BusyReason::Room)) } else { Ok(()) }
    }

    /// The last stamp that this node has appended or found as the stream's leader.
    pub(super) fn last_appended(&self) -> Option<Stamp> {
        self.stream.leader.as_ref()?.last_appended
    }

    pub(in crate::lane) fn note_appended(&mut self, stamp: Stamp) {
        if let Some(leader) = &mut self.stream.leader {
            leader.last_appended = leader.last_appended.max(Some(stamp).filter(|_| stamp.timestamp.0 > 0));
            leader.rejected.remove(&stamp);
        }
    }

    /// Notes that a whole record was rejected. Later ones are rejected too until the engine resubmits it.
    pub(in crate::lane) fn note_rejected<P: Platform>(&mut self, cx: &Context<P>, stamp: Stamp, outcome: &Outcome) {
        // A stamp at or before the last one leaves no gap.
        self.note_gap(cx, stamp, outcome, |last| stamp > last);
    }

    /// Notes that a large record was rejected after its first parts, and with them its stamp, were appended.
    pub(in crate::lane) fn note_partly_appended<P: Platform>(
        &mut self,
        cx: &Context<P>,
        stamp: Stamp,
        outcome: &Outcome,
    ) {
        self.note_gap(cx, stamp, outcome, |_| true);
    }

    /// Remembers a rejected stamp if it leaves a gap in an open epoch. `is_missing` gets the last appended stamp.
    fn note_gap<P: Platform>(
        &mut self,
        cx: &Context<P>,
        stamp: Stamp,
        outcome: &Outcome,
        is_missing: impl FnOnce(Stamp) -> bool,
    ) {
        let will_be_retried = matches!(
            outcome,
            Outcome::Busy(_) | Outcome::NotLeader { .. } | Outcome::LogFull | Outcome::Invalid | Outcome::Stopping
        );
        let Some(streams) = cx.streams.as_ref().filter(|_| will_be_retried && stamp.is_submittable()) else {
            return;
        };
        let open = streams.table.open_epoch();
        let is_next = stamp.epoch == open.next() && has_ended_epoch(self, open);
        let is_epoch_open = (stamp.epoch == open || is_next) && !has_ended_epoch(self, stamp.epoch);
        let Some(leader) = &mut self.stream.leader else { return };
        // Until the last stamp is known there is no gap: the stream is new, or will be cut anyway.
        let is_missing = leader.last_appended.is_some_and(is_missing);
        if is_missing && is_epoch_open {
            leader.rejected.insert(stamp);
            if leader.rejected.len() > SUBMITS_PENDING_MAX {
                // Too many to remember. The epoch is cut, as if an earlier leader had lost them.
                leader.cut_due = Some(true);
            }
        }
    }

    /// Appends the control record that an engine requests for its stream.
    pub(in crate::lane) fn on_stream_request<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        command: StreamRequest,
    ) {
        let control = match self.control_for(cx, command) {
            Ok(control) => control,
            Err(outcome) => return cx.clients.answer(client, request, outcome),
        };
        match self.append_control(cx, control) {
            Some(id) => {
                let timestamp = control.encode().0.timestamp;
                if matches!(control, ControlRecord::Advance(_)) && timestamp.0 == CLAIM_TIMESTAMP {
                    self.note_claim(cx);
                }
                self.pending.await_acks(
                    &mut cx.clients,
                    Acks::Quorum,
                    AcceptedSubmit { id, client, request, timestamp },
                );
            }
            None => cx.clients.answer(client, request, NOT_YET),
        }
    }

    /// Appends the declaration of bundles with this number of streams.
    pub(in crate::lane) fn on_declare<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        streams: u32,
    ) {
        let control = self.control_for(cx, StreamRequest::Register(REGISTRY_SHARD));
        match control.and_then(|control| self.append_declaring(cx, control, Some(streams)).ok_or(NOT_YET)) {
            Ok(id) => self.pending.await_acks(
                &mut cx.clients,
                Acks::Quorum,
                AcceptedSubmit { id, client, request, timestamp: Timestamp(0) },
            ),
            Err(outcome) => cx.clients.answer(client, request, outcome),
        }
    }

    /// Advances the stream, unless a rejected record must be resubmitted first.
    pub(in crate::lane) fn on_idle<P: Platform>(
        &mut self,
        cx: &mut Context<P>,
        client: ClientRef,
        request: u64,
        stamp: Stamp,
    ) {
        match self.check_stamp(cx, stamp) {
            Ok(()) => self.on_stream_request(cx, client, request, StreamRequest::Advance(stamp)),
            Err(outcome) => cx.clients.answer(client, request, outcome),
        }
    }

    fn control_for<P: Platform>(&self, cx: &Context<P>, command: StreamRequest) -> Result<ControlRecord, Outcome> {
        let Some(streams) = &cx.streams else { return Err(Outcome::Invalid) };
        if let Some(rejection) = self.append_rejection(cx) {
            return Err(rejection);
        }
        let (shard, table) = (self, &streams.table);
        match command {
            StreamRequest::Register(stream) if shard.id != REGISTRY_SHARD || stream.0 >= table.shards() => {
                Err(Outcome::Invalid)
            }
            StreamRequest::Register(stream) => {
                may_register(shard, table, stream).map(|()| ControlRecord::Register { stream })
            }
            StreamRequest::Advance(stamp) if !stamp.is_submittable() => Err(Outcome::Invalid),
            StreamRequest::Advance(stamp) => may_submit(shard, table, stamp).map(|()| ControlRecord::Advance(stamp)),
            StreamRequest::EndOfStream => may_end(shard, table).map(|()| ControlRecord::EndOfStream),
            StreamRequest::EndOfEpoch(epoch) => may_submit_next(shard, table, Stamp::epoch_end(epoch))
                .map(|()| ControlRecord::EndOfEpoch { epoch, complete: true }),
            StreamRequest::CutEpoch(epoch) => may_submit(shard, table, Stamp::epoch_end(epoch))
                .map(|()| ControlRecord::EndOfEpoch { epoch, complete: false }),
        }
    }

    /// Computes [`StreamStatus::takes_records`](crate::wire::client::StreamStatus::takes_records).
    pub(super) fn accepts_records<P: Platform>(&self, cx: &Context<P>, streams: &LaneStreams) -> bool {
        !cx.drain.has_started()
            && self.raft.transfer_target().is_none()
            && !streams.closing
            && may_append_in(self, &streams.table, streams.published_epoch).is_ok()
    }
}

/// Returns the reason why the registry shard's leader may not register this stream.
///
/// The registry stream must be registered first, because a stream before it would count alone. After its end no stream
/// is registered, because the floor would leave it no stamp. Nor is one between its end of an epoch and the next epoch.
/// Each stream thus counts, and ends, in every epoch from that of its floor on.
fn may_register(shard: &Shard, table: &WatermarkTable, stream: ShardId) -> Result<(), Outcome> {
    let Some(leader) = &shard.stream.leader else {
        return Err(Outcome::NotLeader { leader: shard.raft.leader() });
    };
    if leader.has_ended || shard.stream.position.has_ended() {
        Err(Outcome::Unregistered)
    } else if stream == REGISTRY_SHARD {
        Ok(())
    } else if shard.stream.scanned.next() < leader.first_index {
        // Not all registrations of earlier leaders are known yet, nor whether they ended this stream.
        Err(NOT_YET)
    } else if has_ended_epoch(shard, table.open_epoch()) {
        // The epoch may close without the new stream, whose floor would then be in a closed epoch.
        Err(NOT_YET)
    } else if leader.has_registered {
        Ok(())
    } else if table.floor(REGISTRY_SHARD).is_none() {
        Err(Outcome::Unregistered)
    } else {
        Ok(())
    }
}

/// Returns the reason to reject a stamp that must follow all transactions begun before it. Rejected records come first.
fn may_submit_next(shard: &Shard, table: &WatermarkTable, stamp: Stamp) -> Result<(), Outcome> {
    may_submit(shard, table, stamp)?;
    let leader = shard.stream.leader.as_ref();
    let is_behind_rejected =
        leader.is_some_and(|leader| leader.rejected.range(Stamp::epoch_start(stamp.epoch)..stamp).next().is_some());
    if is_behind_rejected { Err(NOT_YET) } else { Ok(()) }
}

fn may_submit(shard: &Shard, table: &WatermarkTable, stamp: Stamp) -> Result<(), Outcome> {
    let (leader, last) = may_append_in(shard, table, stamp.epoch)?;
    // A large record can be rejected after its first parts were appended. It is resubmitted with the same stamp.
    if stamp <= last && !leader.rejected.contains(&stamp) {
        return Err(Outcome::Behind { last });
    }
    Ok(())
}

/// Returns the leader's state and its last stamp, or the reason why nothing may be appended in this epoch.
fn may_append_in<'a>(
    shard: &'a Shard,
    table: &WatermarkTable,
    epoch: Epoch,
) -> Result<(&'a StreamLeader, Stamp), Outcome> {
    let (leader, last) = may_append(shard, table)?;
    let open = table.open_epoch();
    let has_ended = has_ended_epoch(shard, open);
    if has_ended && epoch == open.next() {
        // The next epoch may be open on other nodes already, and will soon be open here.
        return Err(NOT_YET);
    }
    if epoch != open || leader.cut_due == Some(true) || has_ended {
        return Err(Outcome::EpochClosed { open });
    }
    Ok((leader, last))
}

/// Whether this epoch has ended in the stream. The leader's own end counts before it has committed.
fn has_ended_epoch(shard: &Shard, epoch: Epoch) -> bool {
    shard.stream.position.has_ended_epoch(epoch)
        || shard.stream.leader.as_ref().is_some_and(|leader| leader.ended_epoch == Some(epoch))
}

/// Returns the reason why the stream may not end for good. It may end in an epoch that has already ended here: that
/// epoch counts the position at its end. A due cut comes first, or the stream would count beyond entries that an
/// earlier leader has lost.
fn may_end(shard: &Shard, table: &WatermarkTable) -> Result<(), Outcome> {
    let (leader, _) = may_append(shard, table)?;
    if leader.cut_due == Some(true) || !leader.rejected.is_empty() { Err(NOT_YET) } else { Ok(()) }
}

/// Returns the leader's state and its last stamp, or the reason why the engine may append nothing.
fn may_append<'a>(shard: &'a Shard, table: &WatermarkTable) -> Result<(&'a StreamLeader, Stamp), Outcome> {
    let Some(leader) = &shard.stream.leader else {
        return Err(Outcome::NotLeader { leader: shard.raft.leader() });
    };
    let position = &shard.stream.position;
    if table.floor(shard.id).is_none() || leader.has_ended || position.has_ended() {
        return Err(Outcome::Unregistered);
    }
    let Some(last) = leader.last_appended.filter(|_| position.is_open()) else {
        // Entries of earlier leaders, or the opening of the stream, have yet to commit.
        return Err(NOT_YET);
    };
    Ok((leader, last))
}
