//! The leader's side of a stream: decides which control records are due, and which stamps may be appended.

use core::time::Duration;

use super::ShardStream;
use super::term::StreamLeader;
use crate::lane::context::streams::LaneStreams;
use crate::limits::{CLAIM_TIMESTAMP, SUBMITS_PENDING_MAX};
use crate::raft::Raft;
use crate::types::{Epoch, ShardId, Stamp, Time, Timestamp};
use crate::watermark::epochs::{StreamProgress, last_live};
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, REGISTRY_SHARD};
use crate::wire::client::{BusyReason, Outcome, StreamRequest, StreamStatus};

/// The stream must first complete something earlier.
const NOT_YET: Outcome = Outcome::Busy(BusyReason::Earlier);

impl ShardStream {
    /// Returns the control records that the leader owes now: one for its own stream, and the close of an epoch.
    /// `is_taken` says that another program has taken the shard, while another leader registered it.
    #[inline]
    pub(crate) fn due_controls(
        &mut self,
        streams: &LaneStreams,
        is_taken: bool,
        now: Time,
        grace: Duration,
    ) -> [Option<ControlRecord>; 2] {
        let open = streams.published_epoch;
        let ends_here = self.has_ended_epoch(open);
        let Some(leader) = self.leader.as_mut().filter(|leader| self.scanned >= leader.first_index) else {
            return [None; 2];
        };
        let position = &self.position;
        let cut_due = *leader.cut_due.get_or_insert(position.is_open());
        let has_ended = leader.has_ended || position.has_ended();
        let Some(floor) = streams.table.floor(self.shard).filter(|_| !has_ended && !is_taken) else {
            // Not registered, or ended for good. The registry shard must still close epochs.
            return [None, leader.due_close(self.shard, &streams.table)];
        };
        leader.last_appended.get_or_insert(position.last().max(floor));
        // A stream that is about to open is reported as open before the end of its epoch is known. The engine may
        // then begin transactions, so such an epoch is not complete.
        let is_unopened = !position.is_open() && !leader.has_opened;
        let own = if cut_due {
            // If the epoch had ended before this leader, the next one may have begun unseen. It is cut instead.
            (!ends_here).then_some(ControlRecord::EndOfEpoch { epoch: open, complete: false })
        } else if !streams.closing {
            leader.closing_since = None;
            is_unopened.then_some(ControlRecord::Open { floor })
        } else if !ends_here {
            let since = *leader.closing_since.get_or_insert(now);
            let is_due = is_unopened || streams.table.hints.is_absent() || now.since(since) >= grace;
            is_due.then_some(ControlRecord::EndOfEpoch { epoch: open, complete: is_unopened })
        } else {
            None
        };
        [own, if ends_here { leader.due_close(self.shard, &streams.table) } else { None }]
    }

    /// With bundles, returns the record that closes the epoch of `end`, which directly follows the scanned entries. The
    /// only stream decides alone where the epoch ends, so the close need not wait for the commit of `end`.
    #[cold]
    pub(crate) fn close_after(&self, end: ControlRecord, streams: &LaneStreams) -> Option<ControlRecord> {
        let is_alone = streams.table.has_bundles() && streams.registered == 1 && self.shard == REGISTRY_SHARD;
        let floor = streams.table.floor(self.shard).filter(|_| is_alone)?;
        let epoch = streams.published_epoch;
        let mut position = self.position.clone();
        position.apply(&end);
        let last = last_live(epoch, core::iter::once(StreamProgress::new(&position, floor, epoch)))?;
        Some(ControlRecord::EpochClosed { epoch, last })
    }

    /// Whether this node leads, and does not know all entries of earlier leaders yet.
    pub(crate) fn awaits_first_commit(&self) -> bool {
        self.leader.as_ref().is_some_and(|leader| leader.cut_due.is_none())
    }

    /// Whether the stamp is the first claim of the epoch that this leader's close will open.
    fn is_claim_after_close(&self, table: &WatermarkTable, stamp: Stamp) -> bool {
        let open = table.open_epoch();
        let Some(leader) = self.leader.as_ref().filter(|leader| leader.closed_epoch == Some(open)) else {
            return false;
        };
        let is_first = leader.cut_due == Some(false) && leader.last_appended.is_some_and(|last| last < stamp);
        table.has_bundles() && is_first && stamp == Stamp::new(open.next(), Timestamp(CLAIM_TIMESTAMP))
    }

    /// As leader, plans to cut the open epoch if it has entries in this stream, because their engine has ended. Returns
    /// whether it did.
    pub(crate) fn cut_claimed_epoch(&mut self, open: Epoch) -> bool {
        let is_claimed = self.last_appended() > Some(Stamp::epoch_start(open)) && !self.has_ended_epoch(open);
        if let Some(leader) = self.leader.as_mut().filter(|_| is_claimed) {
            leader.cut_due = Some(true);
        }
        is_claimed
    }

    /// Notes a control record that this leader has appended.
    pub(crate) fn note_control(&mut self, control: ControlRecord) {
        let leader = self.leader.as_mut().expect("only a leader proposes");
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
    }

    /// Returns the reason to reject an engine's record with this stamp. A record without a stamp belongs to no engine.
    pub(crate) fn check_stamp(&self, raft: &Raft, streams: Option<&LaneStreams>, stamp: Stamp) -> Result<(), Outcome> {
        let Some(streams) = streams.filter(|_| stamp.timestamp.0 > 0) else { return Ok(()) };
        if !stamp.is_submittable() {
            return Err(Outcome::Invalid);
        }
        self.may_submit_next(raft, &streams.table, stamp)
    }

    /// The last stamp that this node has appended or found as the stream's leader.
    pub(crate) fn last_appended(&self) -> Option<Stamp> {
        self.leader.as_ref()?.last_appended
    }

    pub(crate) fn note_appended(&mut self, stamp: Stamp) {
        if let Some(leader) = &mut self.leader {
            leader.last_appended = leader.last_appended.max((stamp.timestamp.0 > 0).then_some(stamp));
            leader.rejected.remove(&stamp);
        }
    }

    /// Notes that a whole record was rejected. Later records are rejected too, until the engine resubmits it.
    pub(crate) fn note_rejected(&mut self, streams: Option<&LaneStreams>, stamp: Stamp, outcome: &Outcome) {
        // A stamp at or before the last stamp leaves no gap.
        if self.last_appended().is_some_and(|last| stamp > last) {
            self.note_gap(streams, stamp, outcome);
        }
    }

    /// Remembers a rejected stamp that leaves a gap in an open epoch. A large record does so even after its first
    /// parts, and with them its stamp, were appended.
    pub(crate) fn note_gap(&mut self, streams: Option<&LaneStreams>, stamp: Stamp, outcome: &Outcome) {
        let will_be_retried = matches!(
            outcome,
            Outcome::Busy(_)
                | Outcome::NotLeader { .. }
                | Outcome::LogFull
                | Outcome::TooLong { .. }
                | Outcome::Invalid
                | Outcome::Stopping
        );
        let Some(streams) = streams.filter(|_| will_be_retried && stamp.is_submittable()) else { return };
        let open = streams.table.open_epoch();
        let is_next = stamp.epoch == open.next() && self.has_ended_epoch(open);
        let is_epoch_open = (stamp.epoch == open || is_next) && !self.has_ended_epoch(stamp.epoch);
        let Some(leader) = &mut self.leader else { return };
        // Until the last stamp is known there is no gap: the stream is new, or will be cut anyway.
        if leader.last_appended.is_some() && is_epoch_open {
            leader.rejected.insert(stamp);
            if leader.rejected.len() > SUBMITS_PENDING_MAX {
                // Too many to remember. The epoch is cut, as if an earlier leader had lost them.
                leader.cut_due = Some(true);
            }
        }
    }

    /// Returns the control record that an engine requests, or the reason to reject the request.
    pub(crate) fn control_for(
        &self,
        raft: &Raft,
        table: &WatermarkTable,
        command: StreamRequest,
    ) -> Result<ControlRecord, Outcome> {
        match command {
            StreamRequest::Register(stream) if self.shard != REGISTRY_SHARD || stream.0 >= table.shards() => {
                Err(Outcome::Invalid)
            }
            StreamRequest::Register(stream) => {
                self.may_register(raft, table, stream).map(|()| ControlRecord::Register { stream })
            }
            StreamRequest::Advance(stamp) if !stamp.is_submittable() => Err(Outcome::Invalid),
            StreamRequest::Advance(stamp) if self.is_claim_after_close(table, stamp) => {
                Ok(ControlRecord::Advance(stamp))
            }
            StreamRequest::Advance(stamp) => {
                self.may_submit(raft, table, stamp).map(|()| ControlRecord::Advance(stamp))
            }
            StreamRequest::EndOfStream => self.may_end(raft, table).map(|()| ControlRecord::EndOfStream),
            StreamRequest::EndOfEpoch(epoch) => self
                .may_submit_next(raft, table, Stamp::epoch_end(epoch))
                .map(|()| ControlRecord::EndOfEpoch { epoch, complete: true }),
            StreamRequest::CutEpoch(epoch) => self
                .may_submit(raft, table, Stamp::epoch_end(epoch))
                .map(|()| ControlRecord::EndOfEpoch { epoch, complete: false }),
        }
    }

    /// Returns the status for the stream's subscribers.
    #[inline]
    pub(crate) fn status(&self, raft: &Raft, streams: &LaneStreams, is_stopping: bool) -> StreamStatus {
        let open = streams.published_epoch;
        let stands_at = self.position.stamp_in(open).clamp(Stamp::epoch_start(open), Stamp::epoch_end(open));
        let is_free =
            !is_stopping && raft.transfer_target().is_none() && !streams.closing && !raft.members().is_founding();
        StreamStatus {
            shard: self.shard,
            role: raft.role(),
            term: raft.term(),
            leader: raft.leader(),
            epoch: open,
            open: self.position.is_open() && !self.position.has_ended_epoch(open),
            takes_records: is_free && self.may_append_in(raft, &streams.table, open).is_ok(),
            closing: streams.closing,
            release_due: false,
            watermark: streams.watermark,
            stands_at: stands_at.timestamp,
        }
    }

    /// Returns the reason why the registry shard's leader may not register this stream.
    ///
    /// The registry stream must be registered first, because an earlier stream would decide the watermark alone. No
    /// stream is registered after the registry stream has ended, because the floor would leave the new stream no stamp.
    /// No stream is registered between the registry stream's end of an epoch and the next epoch. Each stream therefore
    /// counts, and ends, in the epoch of its floor and in every later epoch.
    fn may_register(&self, raft: &Raft, table: &WatermarkTable, stream: ShardId) -> Result<(), Outcome> {
        let Some(leader) = &self.leader else {
            return Err(Outcome::NotLeader { leader: raft.leader() });
        };
        if leader.has_ended || self.position.has_ended() {
            Err(Outcome::Unregistered)
        } else if stream == REGISTRY_SHARD {
            Ok(())
        } else if self.scanned.next() < leader.first_index {
            // Not all registrations of earlier leaders are known yet, nor whether they ended this stream.
            Err(NOT_YET)
        } else if self.has_ended_epoch(table.open_epoch()) {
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

    /// Returns the reason to reject a stamp that must follow all transactions begun before it. Rejected records come
    /// first.
    fn may_submit_next(&self, raft: &Raft, table: &WatermarkTable, stamp: Stamp) -> Result<(), Outcome> {
        self.may_submit(raft, table, stamp)?;
        let leader = self.leader.as_ref();
        let is_behind_rejected =
            leader.is_some_and(|leader| leader.rejected.range(Stamp::epoch_start(stamp.epoch)..stamp).next().is_some());
        if is_behind_rejected { Err(NOT_YET) } else { Ok(()) }
    }

    fn may_submit(&self, raft: &Raft, table: &WatermarkTable, stamp: Stamp) -> Result<(), Outcome> {
        let (leader, last) = self.may_append_in(raft, table, stamp.epoch)?;
        // A large record can be rejected after its first parts were appended. It is resubmitted with the same stamp.
        if stamp <= last && !leader.rejected.contains(&stamp) {
            return Err(Outcome::Behind { last });
        }
        Ok(())
    }

    /// Returns the leader's state and its last stamp, or the reason why nothing may be appended in this epoch.
    fn may_append_in(
        &self,
        raft: &Raft,
        table: &WatermarkTable,
        epoch: Epoch,
    ) -> Result<(&StreamLeader, Stamp), Outcome> {
        let (leader, last) = self.may_append(raft, table)?;
        let open = table.open_epoch();
        let has_ended = self.has_ended_epoch(open);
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
    fn has_ended_epoch(&self, epoch: Epoch) -> bool {
        self.position.has_ended_epoch(epoch)
            || self.leader.as_ref().is_some_and(|leader| leader.ended_epoch == Some(epoch))
    }

    /// Returns the reason why the stream may not end for good. It may end in an epoch that has already ended here: that
    /// epoch counts the position at its end. A due cut comes first, or the stream would count beyond entries that an
    /// earlier leader has lost.
    fn may_end(&self, raft: &Raft, table: &WatermarkTable) -> Result<(), Outcome> {
        let (leader, _) = self.may_append(raft, table)?;
        if leader.cut_due == Some(true) || !leader.rejected.is_empty() { Err(NOT_YET) } else { Ok(()) }
    }

    /// Returns the leader's state and its last stamp, or the reason why the engine may append nothing.
    fn may_append(&self, raft: &Raft, table: &WatermarkTable) -> Result<(&StreamLeader, Stamp), Outcome> {
        let Some(leader) = &self.leader else {
            return Err(Outcome::NotLeader { leader: raft.leader() });
        };
        let position = &self.position;
        if table.floor(self.shard).is_none() || leader.has_ended || position.has_ended() {
            return Err(Outcome::Unregistered);
        }
        let Some(last) = leader.last_appended.filter(|_| position.is_open()) else {
            // Entries of earlier leaders, or the opening of the stream, have yet to commit.
            return Err(NOT_YET);
        };
        Ok((leader, last))
    }
}
