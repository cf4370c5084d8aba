//! Positions of streams, registrations and epochs, computed from committed control records.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

use super::encoding::{Decoder, put_u32};
use super::{ControlRecord, EPOCHS_KEPT, REGISTRY_SHARD};
use crate::limits::EPOCH_MAX;
use crate::types::{Epoch, ShardId, Stamp, Timestamp};

/// The position of one stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamPosition {
    pub(super) last: Stamp,
    pub(super) open: bool,
    pub(super) ended: bool,
    pub(super) ended_through: Option<Epoch>,
    /// Positions at the ends of epochs that may still be open. A replica can read this stream far into later epochs
    /// before it reads that the earlier ones have closed. The open epoch counts the position at its own end.
    pub(super) epoch_ends: VecDeque<EpochEnd>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EpochEnd {
    pub(super) epoch: Epoch,
    pub(super) stamp: Stamp,
}

impl StreamPosition {
    /// Applies the stream's next committed control record. Returns whether the record counts. It does not count after
    /// the end of its epoch, or if its stamp is not beyond the last one. No replica replays such a record.
    pub fn apply(&mut self, control: &ControlRecord) -> bool {
        match *control {
            ControlRecord::Data(stamp) | ControlRecord::Advance(stamp) => return self.advance_to(stamp),
            ControlRecord::Open { floor } => {
                self.open = true;
                self.last = self.last.max(floor);
                // The stream has no records of earlier epochs. They count as ended. Otherwise a node that has not seen
                // the floor's epoch yet could report the stream as open in an older one.
                self.ended_through = self.ended_through.max(floor.epoch.previous());
            }
            ControlRecord::EndOfStream => self.ended = true,
            ControlRecord::EndOfEpoch { epoch, complete } => self.end_epoch(epoch, complete),
            ControlRecord::Register { .. } | ControlRecord::EpochClosed { .. } => {}
        }
        true
    }

    fn advance_to(&mut self, stamp: Stamp) -> bool {
        let counts = !self.has_ended_epoch(stamp.epoch) && stamp > self.last;
        if counts {
            self.last = stamp;
        }
        counts
    }

    /// Only the first end of an epoch counts, and none after the end of the stream: others have already acted on it.
    fn end_epoch(&mut self, epoch: Epoch, complete: bool) {
        if self.ended_through().is_none_or(|closed| closed < epoch) {
            let stamp = if complete { Stamp::epoch_end(epoch) } else { self.last.max(Stamp::epoch_start(epoch)) };
            self.epoch_ends.push_back(EpochEnd { epoch, stamp });
            self.ended_through = Some(epoch);
        }
    }

    /// Drops the positions at the ends of all epochs before `open`. The registry shard has closed those epochs.
    pub fn discard_ends_before(&mut self, open: Epoch) {
        while self.epoch_ends.front().is_some_and(|end| end.epoch < open) {
            self.epoch_ends.pop_front();
        }
    }

    /// The last stamp of the stream.
    pub fn last(&self) -> Stamp {
        self.last
    }

    /// Whether the stream accepts records: it has opened and not ended.
    pub fn is_open(&self) -> bool {
        self.open && !self.ended
    }

    /// Whether the stream has ended for good.
    pub fn has_ended(&self) -> bool {
        self.ended
    }

    /// Whether the stream has ended this epoch.
    pub fn has_ended_epoch(&self, epoch: Epoch) -> bool {
        self.ended_through().is_some_and(|closed| closed >= epoch)
    }

    /// The last epoch that the stream has ended, if any. [`EPOCH_MAX`] after the end of the stream.
    pub fn ended_through(&self) -> Option<Epoch> {
        if self.ended { Some(Epoch(EPOCH_MAX)) } else { self.ended_through }
    }

    /// The last epoch whose end is in the stream's log, also after the end of the stream.
    #[cfg(feature = "client")]
    pub(crate) fn last_ended_epoch(&self) -> Option<Epoch> {
        self.ended_through
    }

    /// The stream's position while `open` is the open epoch. Nothing at or before this stamp will follow.
    pub fn stamp_in(&self, open: Epoch) -> Stamp {
        match self.epoch_ends.iter().find(|end| end.epoch >= open) {
            Some(end) => end.stamp,
            None if self.ended => Stamp::MAX,
            None => self.last,
        }
    }
}

/// Registrations and closed epochs, as the registry shard's log defines them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Registry {
    pub(super) open_epoch: Epoch,
    pub(super) floors: BTreeMap<ShardId, Stamp>,
    /// The last live timestamps of closed epochs, without those that were forgotten.
    pub(super) last_live: BTreeMap<Epoch, Timestamp>,
    /// The number of streams that the log has declared for its bundles. 0 without a declaration.
    pub(super) bundled_streams: u32,
}

impl Registry {
    /// Applies the registry shard's next committed control record. `position` is that of the registry stream before it.
    pub fn apply(&mut self, control: &ControlRecord, position: &StreamPosition) {
        match *control {
            ControlRecord::Register { stream } => {
                let floor = position.stamp_in(self.open_epoch).max(Stamp::epoch_start(self.open_epoch));
                self.floors.entry(stream).or_insert(floor);
            }
            ControlRecord::EpochClosed { epoch, last } if epoch == self.open_epoch => {
                self.last_live.insert(epoch, last);
                self.open_epoch = epoch.next();
            }
            // The epoch is closed already. Two leaders may have written the same record.
            _ => {}
        }
    }

    /// Notes a committed declaration of bundles with this number of streams.
    pub(crate) fn declare_bundles(&mut self, streams: u32) {
        self.bundled_streams = self.bundled_streams.max(streams);
    }

    /// The number of streams that the log has declared for its bundles. 0 without a declaration.
    pub(crate) fn bundled_streams(&self) -> u32 {
        self.bundled_streams
    }

    /// The epoch that accepts records.
    pub fn open_epoch(&self) -> Epoch {
        self.open_epoch
    }

    /// The stamp beyond which a stream may submit, or `None` if it is not registered.
    pub fn floor(&self, stream: ShardId) -> Option<Stamp> {
        self.floors.get(&stream).copied()
    }

    /// The registered streams, ascending.
    pub fn streams(&self) -> impl Iterator<Item = ShardId> + '_ {
        self.floors.keys().copied()
    }

    /// Forgets the last live timestamps of closed epochs before `needed`, except the last [`EPOCHS_KEPT`].
    pub fn forget_before(&mut self, needed: Epoch) {
        let kept = Epoch(self.open_epoch.0.saturating_sub(EPOCHS_KEPT)).min(needed);
        while self.last_live.first_key_value().is_some_and(|(&epoch, _)| epoch < kept) {
            self.last_live.pop_first();
        }
    }

    /// The closed epochs that are not forgotten, each with its last live timestamp, ascending.
    pub fn closed_epochs(&self) -> impl Iterator<Item = Stamp> + '_ {
        self.last_live.iter().map(|(&epoch, &last)| Stamp::new(epoch, last))
    }

    /// The last live timestamp of a closed epoch, or `None` if the epoch is not closed or was forgotten.
    pub fn last_live(&self, epoch: Epoch) -> Option<Timestamp> {
        self.last_live.get(&epoch).copied()
    }
}

/// The state of a registered stream in the open epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamProgress {
    /// The stream's position: nothing at or before this stamp will follow.
    pub stamp: Stamp,
    /// Whether the stream has ended the open epoch.
    pub epoch_ended: bool,
}

impl StreamProgress {
    /// Whether the stream has ended the open epoch explicitly, not only by ending for good.
    pub fn has_explicit_end(&self) -> bool {
        self.epoch_ended && self.stamp < Stamp::MAX
    }

    /// The progress of a stream with this floor, in the epoch `open`.
    pub fn new(position: &StreamPosition, floor: Stamp, open: Epoch) -> StreamProgress {
        StreamProgress {
            stamp: position.stamp_in(open).max(floor).max(Stamp::epoch_start(open)),
            epoch_ended: position.has_ended_epoch(open),
        }
    }
}

/// The lowest position of the registered streams, or [`Stamp::ZERO`] without any.
pub fn watermark(streams: impl Iterator<Item = StreamProgress>) -> Stamp {
    streams.map(|progress| progress.stamp).min().unwrap_or(Stamp::ZERO)
}

/// The stamp after which every entry of the open epoch is already dead, whatever follows. It is the lowest position of
/// the streams that have ended the epoch, or `None` if none has.
pub fn dead_after(streams: impl Iterator<Item = StreamProgress>) -> Option<Stamp> {
    streams.filter(|progress| progress.epoch_ended).map(|progress| progress.stamp).min()
}

/// The last live timestamp of the open epoch, or `None` until every registered stream has ended it. Also `None` if all
/// streams have ended for good, because no epoch ends then.
pub fn last_live(open: Epoch, streams: impl Iterator<Item = StreamProgress>) -> Option<Timestamp> {
    let (mut least, mut has_end) = (Stamp::MAX, false);
    for progress in streams {
        if !progress.epoch_ended {
            return None;
        }
        has_end |= progress.has_explicit_end();
        least = least.min(progress.stamp);
    }
    // If all positions are beyond the epoch, nothing of it is lost.
    has_end.then_some(if least.epoch == open { least.timestamp } else { Timestamp(u64::MAX) })
}

/// Whether a replica may replay an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Visibility {
    /// The entry may be replayed, and its transaction acknowledged.
    Live,
    /// No replica ever replays the entry.
    Dead,
    /// Not decided yet.
    Undecided,
}

static UNREAD_STREAM: StreamPosition =
    StreamPosition { last: Stamp::ZERO, open: false, ended: false, ended_through: None, epoch_ends: VecDeque::new() };

/// The state of all streams, computed by a replica from their committed logs.
#[derive(Clone, Debug, Default)]
pub struct EpochState {
    registry: Registry,
    positions: BTreeMap<ShardId, StreamPosition>,
    watermark: Stamp,
    dead_after: Option<Stamp>,
    /// The registered streams, ordered by their positions in the open epoch.
    order: BTreeSet<(Stamp, ShardId)>,
    /// The number of streams that have ended for good.
    ended_streams: usize,
}

impl EpochState {
    /// Appends the encoded state: the registry, then the number of streams, and each with its shard and position.
    pub(super) fn encode(&self, into: &mut Vec<u8>) {
        self.registry.encode(into);
        put_u32(self.positions.len() as u32, into);
        for (stream, position) in &self.positions {
            put_u32(stream.0, into);
            position.encode(into);
        }
    }

    /// Decodes a state, or returns `None` if the bytes hold none.
    pub(super) fn decode(from: &mut Decoder<'_>) -> Option<EpochState> {
        let mut state = EpochState { registry: Registry::decode(from)?, ..EpochState::default() };
        for _ in 0..from.u32()? {
            state.positions.insert(ShardId(from.u32()?), StreamPosition::decode(from)?);
        }
        state.recompute();
        Some(state)
    }

    /// Applies the next committed control record of a stream. Returns whether it counts, as [`StreamPosition::apply`]
    /// does.
    ///
    /// # Panics
    /// If the watermark would go back, which no correct log causes.
    pub fn apply(&mut self, stream: ShardId, control: &ControlRecord) -> bool {
        if let ControlRecord::Data(stamp) | ControlRecord::Advance(stamp) = *control
            && self.advance_in_order(stream, stamp)
        {
            return true;
        }
        let moved = if let ControlRecord::Register { stream: registered } = *control { registered } else { stream };
        let (before, watermark_before) = (self.progress_of(moved), self.watermark);
        let position = self.positions.entry(stream).or_default();
        if stream == REGISTRY_SHARD {
            self.registry.apply(control, position);
        }
        let counts = position.apply(control);
        if matches!(control, ControlRecord::EpochClosed { .. }) {
            let open = self.registry.open_epoch();
            self.positions.values_mut().for_each(|position| position.discard_ends_before(open));
        }
        let after = self.progress_of(moved);
        let has_end_moved = before != after && before.is_some_and(|progress| progress.epoch_ended);
        if has_end_moved || matches!(control, ControlRecord::EpochClosed { .. } | ControlRecord::EndOfStream) {
            self.recompute();
        } else if let Some(after) = after.filter(|_| after != before) {
            if let Some(before) = before {
                self.order.remove(&(before.stamp, moved));
            }
            self.order.insert((after.stamp, moved));
            self.watermark = self.order.first().map_or(Stamp::ZERO, |(stamp, _)| *stamp);
            if after.epoch_ended {
                self.dead_after = Some(self.dead_after.map_or(after.stamp, |known| known.min(after.stamp)));
            }
        }
        let watermark = self.watermark;
        assert!(
            watermark >= watermark_before,
            "the watermark would go back from {watermark_before} to {watermark}: {control:?} in stream {stream}"
        );
        counts
    }

    /// Moves a stream whose position is its last stamp, as it is for most records. Returns false for any other stream,
    /// and changes nothing then.
    fn advance_in_order(&mut self, stream: ShardId, stamp: Stamp) -> bool {
        let open = self.registry.open_epoch;
        let Some(position) = self.positions.get_mut(&stream) else { return false };
        let is_plain = stamp > position.last && !position.has_ended_epoch(open);
        if !is_plain || !self.order.remove(&(position.last, stream)) {
            return false;
        }
        position.last = stamp;
        self.order.insert((stamp, stream));
        self.watermark = self.order.first().map_or(stamp, |(lowest, _)| *lowest);
        true
    }

    /// Notes a committed declaration of bundles with this number of streams.
    pub(super) fn declare_bundles(&mut self, streams: u32) {
        self.registry.declare_bundles(streams);
    }

    /// The progress of a stream, or `None` if it is not registered.
    fn progress_of(&self, stream: ShardId) -> Option<StreamProgress> {
        Some(StreamProgress::new(self.position(stream), self.registry.floor(stream)?, self.registry.open_epoch()))
    }

    /// Computes the fields that follow from the registry and the positions.
    fn recompute(&mut self) {
        self.order = self.progress().map(|progress| progress.stamp).zip(self.registry.streams()).collect();
        self.watermark = watermark(self.progress());
        self.dead_after = dead_after(self.progress());
        self.ended_streams = self.positions.values().filter(|position| position.has_ended()).count();
    }

    /// Returns the number of registered streams if they are the first shards, and no stream has ended for good.
    #[cfg(any(feature = "client", feature = "sim"))]
    pub(crate) fn count_plain_streams(&self) -> Option<u32> {
        let floors = &self.registry.floors;
        let end = floors.last_key_value().map_or(0, |(stream, _)| stream.0 + 1);
        (end as usize == floors.len() && self.ended_streams == 0).then_some(end)
    }

    /// Returns the first stream that has neither passed `stamp`, nor ended its epoch. No later record can be safe
    /// before that stream gets another entry.
    #[cfg(any(feature = "client", feature = "sim"))]
    pub(crate) fn stream_at(&self, stamp: Stamp) -> Option<ShardId> {
        let &(reached, stream) = self.order.first()?;
        (reached <= stamp && !self.position(stream).has_ended_epoch(stamp.epoch)).then_some(stream)
    }

    /// Adopts another replica's state of the streams that it has read further.
    pub(super) fn merge(&mut self, other: EpochState, is_ahead: impl Fn(ShardId) -> bool) {
        let EpochState { mut registry, positions, .. } = other;
        self.positions.extend(positions.into_iter().filter(|(stream, _)| is_ahead(*stream)));
        if is_ahead(REGISTRY_SHARD) {
            core::mem::swap(&mut self.registry, &mut registry);
        }
        self.registry.last_live.append(&mut registry.last_live);
        self.recompute();
    }

    /// The stamp up to which entries may be replayed: all live ones up to it were read, in every stream. It is the
    /// watermark, unless a stream was not read to the end of a closed epoch. Never goes back.
    pub fn replay_limit(&self) -> Stamp {
        if self.watermark > Stamp::epoch_start(self.registry.open_epoch()) {
            return self.watermark;
        }
        let read = self.registry.floors.iter().map(|(&stream, &floor)| {
            let position = self.position(stream);
            position.ended_through().map_or(Stamp::ZERO, Stamp::epoch_end).max(position.last).max(floor)
        });
        read.fold(self.watermark, Stamp::min)
    }

    /// The watermark as far as it can be replayed. It enters an epoch only when every stream was read to the end of all
    /// earlier ones. It covers no dead entry of its own epoch, and never goes back.
    pub fn replayable_watermark(&self) -> Stamp {
        let limit = self.replay_limit();
        if limit == self.watermark {
            limit
        } else if limit == Stamp::epoch_end(limit.epoch) {
            Stamp::epoch_start(limit.epoch.next())
        } else {
            limit.min(Stamp::new(limit.epoch, self.registry.last_live(limit.epoch).unwrap_or_default()))
        }
    }

    /// Forgets closed epochs that all registered streams have ended. The caller holds no entries of those epochs.
    pub(super) fn forget_closed(&mut self) {
        if self.registry.last_live.len() <= 2 * EPOCHS_KEPT as usize {
            return;
        }
        let ended = self.registry.floors.keys().map(|&stream| self.position(stream).ended_through());
        let unread = ended.map(|epoch| epoch.map_or(Epoch(0), Epoch::next)).min();
        self.registry.forget_before(unread.unwrap_or_default());
    }

    /// The progress of every registered stream, ascending by shard.
    pub fn progress(&self) -> impl Iterator<Item = StreamProgress> + '_ {
        let open = self.registry.open_epoch();
        self.registry.floors.iter().map(move |(stream, &floor)| {
            let position = self.positions.get(stream).unwrap_or(&UNREAD_STREAM);
            StreamProgress::new(position, floor, open)
        })
    }

    /// The stamp up to which every registered stream is committed. Never goes back.
    pub fn watermark(&self) -> Stamp {
        self.watermark
    }

    /// The registrations and closed epochs.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// The position of one stream.
    pub fn position(&self, stream: ShardId) -> &StreamPosition {
        self.positions.get(&stream).unwrap_or(&UNREAD_STREAM)
    }

    /// Whether an entry that counts may be replayed.
    pub fn visibility(&self, stamp: Stamp) -> Visibility {
        let open = self.registry.open_epoch();
        if stamp.epoch < open {
            let last = self.registry.last_live(stamp.epoch);
            return if last.is_some_and(|last| stamp.timestamp <= last) { Visibility::Live } else { Visibility::Dead };
        }
        if stamp <= self.watermark {
            Visibility::Live
        } else if stamp.epoch == open && self.dead_after.is_some_and(|dead_after| stamp > dead_after) {
            Visibility::Dead
        } else {
            Visibility::Undecided
        }
    }
}
