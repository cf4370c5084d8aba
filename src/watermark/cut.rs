//! Ends the copies of all streams at one moment, from which a restored cluster can go on.
//!
//! A backup has each stream as of another time. Within an epoch that does no harm: the restored cluster ends the epoch
//! at the lowest position, as after any change of leaders. So a *cut* ends a stream only before these entries:
//! - Entries after the first epoch that some copy has not ended. They may depend on all records of that epoch.
//! - Entries of a stream whose registration the copy of shard 0 lacks.
//! - A lost entry that the checkpoint does not cover.
//! - With a stamp, the first entry beyond it. A promise up to the stamp takes its place, or a shorter bundle.
//!
//! A base has its stream's state at the time of a drop, which may lie after the cut. The state in the checkpoint then
//! replaces it.
//!
//! A cluster ends an epoch as complete in a stream that has never opened. But a copy may merely lack the opening, and
//! the records after it. So the cut adds that opening, and the epoch ends before those records.

use alloc::vec::Vec;
use core::ops::RangeInclusive;

use super::epochs::{Registry, StreamPosition};
use super::replay::ReplayQueue;
use super::{ControlRecord, REGISTRY_SHARD, StreamBase};
use crate::log::bundle::{Bundle, BundleHead, BundleShape, packed_bytes};
use crate::log::record::{self, RecordHeader, RecordKind, RecordRef};
use crate::types::{EntryId, Epoch, Index, ShardId, Stamp, Term};

/// The beginning of a shard's copy.
#[derive(Clone, Debug)]
pub(crate) struct CopiedBase {
    pub(crate) before: EntryId,
    /// The default for a whole log.
    pub(crate) state: StreamBase,
    /// Whether an engine reads the shard even if it is no stream.
    pub(crate) is_read: bool,
}

/// The place at which the restored engines begin: a checkpoint, or empty tables.
#[derive(Debug)]
pub(crate) struct CutOrigin {
    pub(crate) covered: Vec<Index>,
    /// `None` if the checkpoint has no state of the streams.
    pub(crate) replica: Option<ReplayQueue>,
}

/// The changes to a shard's copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardCut {
    /// The state that replaces the state in the base.
    pub(crate) state: Option<Vec<u8>>,
    /// The last entry that stays. `None` keeps all entries.
    pub(crate) last: Option<Index>,
    /// An encoded entry that follows `last`, or nothing.
    pub(crate) added: Vec<u8>,
}

/// A stream would have to end before the earliest state that the backup has of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("shard {0} is from a later moment than the other shards, and no checkpoint has an earlier state of it")]
pub(crate) struct UnfitStream(pub(crate) ShardId);

/// Follows the entries of all shards, in any order of the shards.
#[derive(Debug, Default)]
pub(crate) struct StreamCut {
    through: Option<Stamp>,
    /// The first stamp at which the streams can end. `None` if the copies do not continue the origin.
    first: Option<Stamp>,
    registry: Registry,
    streams: Vec<FollowedStream>,
}

#[derive(Debug)]
struct FollowedStream {
    base: CopiedBase,
    /// The earliest known state, and the last entry that must stay.
    start: StreamBase,
    kept: Index,
    position: StreamPosition,
    /// The entry of shard 0 with the registration, and the stream's own first control record.
    registered_at: Option<Index>,
    begins_at: Option<Index>,
    /// Epochs that had opened when the stream got an entry, each with the first such entry. Ascending.
    openings: Vec<(Epoch, Index)>,
    /// The first entry beyond the stamp, and the entry that takes its place.
    beyond: Option<(Index, Vec<u8>)>,
    /// The first stamp of a record beyond the stamp, in each epoch.
    records_beyond: Vec<Stamp>,
    lost_at: Option<Index>,
    /// The last entry before any loss.
    last: EntryId,
}

/// Returns the stamp up to which a stream has all its records.
fn reached(position: &StreamPosition) -> Stamp {
    position.last.max(position.ended_through().map_or(Stamp::ZERO, Stamp::epoch_end))
}

fn entered_epoch(state: &StreamBase) -> Epoch {
    state.open_epoch.max(state.position.last.epoch).max(state.position.ended_through.unwrap_or_default())
}

impl CutOrigin {
    pub(crate) fn empty() -> CutOrigin {
        CutOrigin { covered: Vec::new(), replica: Some(ReplayQueue::new(usize::MAX)) }
    }

    pub(crate) fn covered(&self, shard: ShardId) -> Index {
        self.covered.get(shard.0 as usize).copied().unwrap_or_default()
    }

    /// Returns a stream's state after its last covered entry.
    pub(crate) fn state(&self, shard: ShardId) -> Option<StreamBase> {
        let epochs = self.replica.as_ref()?.epochs();
        let open_epoch = epochs.registry().open_epoch();
        let mut position = epochs.position(shard).clone();
        position.discard_ends_before(open_epoch);
        let mut registry = (shard == REGISTRY_SHARD).then(|| epochs.registry().clone());
        registry.iter_mut().for_each(|registry| registry.forget_before(open_epoch));
        let scanned = self.covered(shard);
        Some(StreamBase { scanned, last_used: scanned, open_epoch, position, registry })
    }

    /// Returns the state at which a copy continues the origin, unless it has dropped a record that the origin lacks.
    fn start_of(&self, shard: ShardId, base: &CopiedBase) -> Option<StreamBase> {
        let state = self.state(shard)?;
        if state.scanned >= base.state.last_used.min(base.before.index) {
            return Some(StreamBase { scanned: state.scanned.max(base.before.index), ..state });
        }
        (shard != REGISTRY_SHARD && base.state.position == StreamPosition::default()).then(|| base.state.clone())
    }
}

impl StreamCut {
    /// Begins with the base of each shard, from shard 0 on. Without a stamp, the cut is as late as possible.
    pub(crate) fn new(bases: &[CopiedBase], origin: &CutOrigin, through: Option<Stamp>) -> StreamCut {
        let shards = (0..).map(ShardId).zip(bases);
        let starts: Option<Vec<_>> = shards.clone().map(|(shard, base)| origin.start_of(shard, base)).collect();
        let replica = origin.replica.as_ref().filter(|_| starts.is_some());
        let starts = starts.unwrap_or_else(|| bases.iter().map(|base| base.state.clone()).collect());
        let registry = starts.first().and_then(|start| start.registry.clone()).unwrap_or_default();
        let streams = shards.zip(starts).map(|((shard, base), start)| {
            let begins_at = (start.position != StreamPosition::default()).then_some(start.scanned);
            FollowedStream {
                base: base.clone(),
                kept: start.scanned.max(origin.covered(shard)),
                position: start.position.clone(),
                registered_at: registry.floor(shard).map(|_| Index::ZERO),
                begins_at,
                openings: Vec::from_iter(begins_at.map(|index| (entered_epoch(&start), index))),
                beyond: None,
                records_beyond: Vec::new(),
                lost_at: None,
                last: base.before,
                start,
            }
        });
        let mut cut = StreamCut { through, first: None, streams: streams.collect(), registry };
        cut.first = replica.map(|replica| cut.first_stamp(replica));
        cut
    }

    /// Returns the first stamp after all that a replica has applied, deferred, or read of a later epoch.
    fn first_stamp(&self, replica: &ReplayQueue) -> Stamp {
        let begun = self.streams.iter().filter(|stream| stream.begins_at.is_some());
        let entered = begun.map(|stream| match stream.registered_at {
            Some(_) => Stamp::epoch_start(entered_epoch(&stream.start)),
            None => reached(&stream.position),
        });
        let applied = replica.epochs().replayable_watermark().min(self.highest());
        entered.fold(applied.max(replica.last_deferred()), Stamp::max)
    }

    fn highest(&self) -> Stamp {
        self.streams.iter().map(|stream| stream.position.last).max().unwrap_or_default()
    }

    /// Returns whether an entry can change a cut without a stamp. `previous` is the shard's last such entry.
    #[cfg(feature = "node")]
    pub(crate) fn is_landmark(header: &RecordHeader, previous: Option<&RecordHeader>) -> bool {
        match ControlRecord::decode(header) {
            Ok(Some(ControlRecord::Data(_) | ControlRecord::Advance(_))) => {
                previous.is_none_or(|previous| previous.epoch != header.epoch)
            }
            control => control.is_ok_and(|control| control.is_some()),
        }
    }

    /// Applies the next entry of a shard.
    pub(crate) fn apply(&mut self, entry: &RecordRef<'_>) {
        let header = &entry.header;
        let index = Index(header.index);
        let Some(stream) = self.streams.get_mut(header.shard as usize) else { return };
        if header.lost_through().is_some() && index > stream.kept {
            stream.lost_at.get_or_insert(index);
        }
        if stream.lost_at.is_none() {
            stream.last = header.id();
        }
        let Ok(Some(control)) = ControlRecord::decode(header) else { return };
        if index <= stream.start.scanned || stream.lost_at.is_some() {
            return;
        }
        stream.note(entry, control, self.through, self.registry.bundled_streams() > 0);
        let is_registry = ShardId(header.shard) == REGISTRY_SHARD;
        if is_registry {
            self.registry.declare_bundles(header.declared_streams().unwrap_or(0));
            self.registry.apply(&control, &stream.position);
        }
        stream.position.apply(&control);
        if let ControlRecord::Register { stream } = control
            && let Some(registered) = self.streams.get_mut(stream.0 as usize).filter(|_| is_registry)
        {
            registered.registered_at.get_or_insert(index);
        }
    }

    /// Returns whether a shard has begun as a stream, although the entries of shard 0 have not registered it yet.
    #[cfg(feature = "node")]
    pub(crate) fn awaits_registration(&self, shard: ShardId) -> bool {
        self.streams.get(shard.0 as usize).is_some_and(|it| it.begins_at.is_some() && it.registered_at.is_none())
    }

    /// Returns the position and the floor of each registered stream.
    fn registered(&self) -> impl Iterator<Item = (&StreamPosition, Stamp)> {
        let floors = self.registry.floors.iter();
        floors.filter_map(|(shard, floor)| Some((&self.streams.get(shard.0 as usize)?.position, *floor)))
    }

    /// Returns the stamps at which the entries so far can end. `None` if no engine can begin with these copies.
    pub(crate) fn stamps(&self) -> Option<RangeInclusive<Stamp>> {
        let last = self.registered().map(|(position, floor)| reached(position).max(floor)).min().unwrap_or_default();
        Some(self.first?..=last.min(self.highest()).min(Stamp::epoch_end(self.registry.open_epoch())))
    }

    /// Returns whether the entries so far have a safe transaction after the stamp.
    pub(crate) fn has_next_transaction(&self) -> bool {
        let reached = self.registered().map(|(position, floor)| position.last.max(floor)).min().unwrap_or_default();
        let is_safe = |stamp: &Stamp| match self.registry.last_live(stamp.epoch) {
            Some(last) => stamp.timestamp <= last,
            None => stamp.epoch == self.registry.open_epoch() && *stamp <= reached,
        };
        self.streams.iter().flat_map(|stream| &stream.records_beyond).any(is_safe)
    }

    /// Returns whether shard 0 has registered a shard as a stream.
    #[cfg(feature = "node")]
    pub(crate) fn is_stream(&self, shard: ShardId) -> bool {
        self.registry.floor(shard).is_some()
    }

    /// Returns the epoch that is open in the restored cluster.
    fn last_epoch(&self) -> Epoch {
        let unended = self
            .registered()
            .map(|(position, floor)| position.ended_through().map_or(Epoch(0), Epoch::next).max(floor.epoch));
        unended.chain(self.through.map(|stamp| stamp.epoch)).fold(self.registry.open_epoch(), Epoch::min)
    }

    /// Returns the first entry that each shard must leave out, from shard 0 on.
    pub(crate) fn first_omitted(&self) -> impl Iterator<Item = Option<Index>> {
        let epoch = self.last_epoch();
        let of_registry = self.streams.first().and_then(|stream| stream.first_omitted(epoch, true));
        self.streams.iter().enumerate().map(move |(at, stream)| {
            let is_registered = stream.registered_at.is_some_and(|index| of_registry.is_none_or(|end| index < end));
            stream.first_omitted(epoch, is_registered || at == 0)
        })
    }

    /// Returns the changes to each shard, from shard 0 on. A stamp must be among [`StreamCut::stamps`].
    pub(crate) fn finish(&self) -> Result<Vec<ShardCut>, UnfitStream> {
        let epoch = self.last_epoch();
        let streams = (0..).map(ShardId).zip(&self.streams).zip(self.first_omitted());
        let mut cuts: Vec<ShardCut> = Vec::new();
        for ((shard, stream), omitted) in streams {
            let mut cut = stream.cut(epoch, omitted).ok_or(UnfitStream(shard))?;
            let is_registered =
                cuts.first().and_then(|it| it.last).is_none_or(|last| stream.registered_at <= Some(last));
            let may_open = is_registered && !stream.position.open && !stream.position.has_ended_epoch(epoch);
            // A stamp ends the other streams early enough.
            if let Some(floor) = self.registry.floor(shard).filter(|_| may_open && self.through.is_none())
                && omitted == stream.lost_at
                && self.highest() > floor
            {
                cut.added = opening(shard, stream.last, floor);
            }
            cuts.push(cut);
        }
        Ok(cuts)
    }

    /// Returns a shard's first lost entry that the origin does not cover.
    #[cfg(feature = "node")]
    pub(crate) fn first_lost(&self, shard: ShardId) -> Option<Index> {
        self.streams.get(shard.0 as usize)?.lost_at
    }

    /// Returns whether the copies end at one moment as they are.
    #[cfg(feature = "node")]
    pub(crate) fn is_needless(&self) -> bool {
        self.finish().is_ok_and(|cuts| cuts.iter().all(|cut| *cut == ShardCut::default()))
    }
}

impl FollowedStream {
    /// Notes the places at which the stream may have to end, before `control` moves its position.
    fn note(&mut self, entry: &RecordRef<'_>, control: ControlRecord, through: Option<Stamp>, has_bundles: bool) {
        let index = Index(entry.header.index);
        self.begins_at.get_or_insert(index);
        let open = match control {
            ControlRecord::EpochClosed { epoch, .. } => epoch.next(),
            _ => Epoch(entry.header.epoch),
        };
        if self.openings.last().is_none_or(|(last, _)| *last < open) {
            self.openings.push((open, index));
        }
        if let ControlRecord::Data(stamp) = control
            && through.is_some_and(|through| stamp > through)
            && self.records_beyond.last().is_none_or(|last| last.epoch < stamp.epoch)
        {
            self.records_beyond.push(stamp);
        }
        if let ControlRecord::Data(stamp) | ControlRecord::Advance(stamp) = control
            && let Some(through) = through.filter(|through| stamp > *through && self.beyond.is_none())
        {
            let is_short = reached(&self.position) < through && through.is_submittable();
            let added = if has_bundles { shorten_bundle(entry, stamp, through) } else { Some(promise(entry, through)) };
            self.beyond = Some((index, added.filter(|_| is_short).unwrap_or_default()));
        }
    }

    fn first_omitted(&self, epoch: Epoch, is_registered: bool) -> Option<Index> {
        let too_late = self.openings.iter().find(|(open, _)| *open > epoch).map(|(_, index)| *index);
        let beyond = self.beyond.as_ref().map(|(index, _)| *index);
        let lost = self.lost_at.filter(|_| is_registered || self.base.is_read);
        [too_late, beyond, lost, self.begins_at.filter(|_| !is_registered)].into_iter().flatten().min()
    }

    fn cut(&self, epoch: Epoch, omitted: Option<Index>) -> Option<ShardCut> {
        let omits = |index: Index| omitted.is_some_and(|omitted| omitted <= index);
        if omits(self.kept) {
            return None;
        }
        let is_base_late = omits(self.base.state.scanned) || self.base.state.open_epoch > epoch;
        let state = is_base_late.then(|| {
            let mut state = Vec::new();
            StreamBase { open_epoch: self.start.open_epoch.min(epoch), ..self.start.clone() }.encode(&mut state);
            state
        });
        let added = self.beyond.clone().filter(|(index, _)| Some(*index) == omitted).unwrap_or_default().1;
        Some(ShardCut { state, last: omitted.map(Index::previous), added })
    }
}

/// Returns an entry after `last` that opens a stream.
fn opening(ShardId(shard): ShardId, last: EntryId, floor: Stamp) -> Vec<u8> {
    let (_, session, serial) = ControlRecord::Open { floor }.encode();
    let header = RecordHeader { shard, session, serial, kind: RecordKind::Control as u8, ..RecordHeader::default() };
    encode(RecordHeader { term: last.term.max(Term(1)).0, index: last.index.next().0, ..header }, floor, &[])
}

/// Returns an entry in the place of `entry` that moves its stream to a stamp.
fn promise(entry: &RecordRef<'_>, through: Stamp) -> Vec<u8> {
    let (_, session, serial) = ControlRecord::Advance(through).encode();
    encode(RecordHeader { session, serial, kind: RecordKind::Control as u8, flags: 0, ..entry.header }, through, &[])
}

/// Returns a bundle with the transactions of `entry` up to a stamp, if it has any.
fn shorten_bundle(entry: &RecordRef<'_>, last: Stamp, through: Stamp) -> Option<Vec<u8>> {
    let head = BundleHead::decode(last, entry.header.serial).ok().filter(|head| head.first() <= through)?;
    let transactions = Bundle::check(head, entry.payload, u32::MAX).ok()?.transactions();
    let kept = transactions.take_while(|transaction| transaction.stamp <= through);
    let serial = BundleHead { last: through, shape: BundleShape::Packed(kept.clone().count() as u32) }.serial();
    let len_bytes: usize = kept.map(|transaction| packed_bytes(transaction.bytes.len())).sum();
    Some(encode(RecordHeader { serial, ..entry.header }, through, &entry.payload[..len_bytes]))
}

fn encode(header: RecordHeader, stamp: Stamp, payload: &[u8]) -> Vec<u8> {
    let header = RecordHeader {
        epoch: stamp.epoch.0,
        timestamp: stamp.timestamp.0,
        len_bytes: payload.len() as u32,
        payload_crc: record::payload_crc(payload),
        ..header
    };
    let mut bytes = alloc::vec![0; record::span_bytes(payload.len())];
    record::encode(header, payload, &mut bytes);
    bytes
}
