//! Encoding of streams' states, for the bases of logs and for checkpoints. Numbers are little-endian and not aligned.
//!
//! ```text
//! stamp      timestamp u64, epoch u32
//! position   last stamp, flags u32 (bit 0: open; 1: ended; 2: the next field is set), last ended epoch u32,
//!            count u32, then an epoch u32 and a stamp for each end of an epoch that may be open
//! registry   open epoch u32, count u32, then a stamp for each shard from 0 on: its floor, or epoch u32::MAX
//!            if bit 31 of that count is set: the number of streams in bundles, u32
//!            count u32, then an epoch u32 and its last live timestamp u64 for each known closed epoch
//! base       last scanned index u64, index of the last entry up to there that is no no-op u64, open epoch u32,
//!            position; then a registry, only in the registry shard
//! bound      index u64, stamp, 4 zeros
//! ```

use alloc::vec::Vec;

use super::epochs::{EpochEnd, Registry, StreamPosition};
use crate::limits::SHARDS_MAX;
use crate::types::{Epoch, Index, ShardId, Stamp, Timestamp};

const IS_OPEN: u32 = 1;
const HAS_ENDED: u32 = 2;
const HAS_ENDED_EPOCH: u32 = 4;

/// Set in a registry's number of shards if the log has declared bundles. Releases without bundles refuse that number.
const HAS_BUNDLES: u32 = 1 << 31;

/// Floor of a shard that is not registered.
const UNREGISTERED: Stamp = Stamp { epoch: Epoch(u32::MAX), timestamp: Timestamp(0) };

/// Length of a stamp.
const STAMP_BYTES: usize = 12;

/// Reads numbers from the front of encoded bytes. Returns `None` at their end.
#[derive(Clone, Copy, Debug)]
pub struct Decoder<'a>(pub &'a [u8]);

impl<'a> Decoder<'a> {
    /// Returns the next `len_bytes` bytes.
    pub fn bytes(&mut self, len_bytes: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(len_bytes)?;
        self.0 = rest;
        Some(taken)
    }

    /// Returns the next number of 32 bits.
    pub fn u32(&mut self) -> Option<u32> {
        self.bytes(4).map(|bytes| u32::from_le_bytes(*bytes.first_chunk().expect("4 bytes")))
    }

    /// Returns the next number of 64 bits.
    pub fn u64(&mut self) -> Option<u64> {
        self.bytes(8).map(|bytes| u64::from_le_bytes(*bytes.first_chunk().expect("8 bytes")))
    }

    /// Returns the next stamp.
    pub fn stamp(&mut self) -> Option<Stamp> {
        let timestamp = Timestamp(self.u64()?);
        Some(Stamp { timestamp, epoch: Epoch(self.u32()?) })
    }
}

pub(super) fn put_stamp(stamp: Stamp, into: &mut Vec<u8>) {
    into.extend_from_slice(&stamp.timestamp.0.to_le_bytes());
    into.extend_from_slice(&stamp.epoch.0.to_le_bytes());
}

pub(super) fn put_u32(number: u32, into: &mut Vec<u8>) {
    into.extend_from_slice(&number.to_le_bytes());
}

impl StreamPosition {
    /// Appends the encoded position.
    pub fn encode(&self, into: &mut Vec<u8>) {
        put_stamp(self.last, into);
        let flag = |is_set: bool, flag| if is_set { flag } else { 0 };
        let has_ended_epoch = flag(self.ended_through.is_some(), HAS_ENDED_EPOCH);
        put_u32(flag(self.open, IS_OPEN) | flag(self.ended, HAS_ENDED) | has_ended_epoch, into);
        put_u32(self.ended_through.unwrap_or_default().0, into);
        put_u32(self.epoch_ends.len() as u32, into);
        for end in &self.epoch_ends {
            put_u32(end.epoch.0, into);
            put_stamp(end.stamp, into);
        }
    }

    /// Decodes a position, or returns `None` if the bytes hold none.
    pub fn decode(from: &mut Decoder<'_>) -> Option<StreamPosition> {
        let (last, flags, ended_through) = (from.stamp()?, from.u32()?, Epoch(from.u32()?));
        let mut position = StreamPosition {
            last,
            open: flags & IS_OPEN != 0,
            ended: flags & HAS_ENDED != 0,
            ended_through: (flags & HAS_ENDED_EPOCH != 0).then_some(ended_through),
            ..StreamPosition::default()
        };
        for _ in 0..from.u32()? {
            position.epoch_ends.push_back(EpochEnd { epoch: Epoch(from.u32()?), stamp: from.stamp()? });
        }
        Some(position)
    }
}

impl Registry {
    /// Appends the encoded registry.
    pub fn encode(&self, into: &mut Vec<u8>) {
        put_u32(self.open_epoch.0, into);
        let shards = self.floors.last_key_value().map_or(0, |(stream, _)| stream.0 + 1);
        put_u32(shards | if self.bundled_streams > 0 { HAS_BUNDLES } else { 0 }, into);
        for stream in (0..shards).map(ShardId) {
            put_stamp(self.floor(stream).unwrap_or(UNREGISTERED), into);
        }
        if self.bundled_streams > 0 {
            put_u32(self.bundled_streams, into);
        }
        put_u32(self.last_live.len() as u32, into);
        for (epoch, last) in &self.last_live {
            put_u32(epoch.0, into);
            into.extend_from_slice(&last.0.to_le_bytes());
        }
    }

    /// Decodes a registry, or returns `None` if the bytes hold none.
    pub fn decode(from: &mut Decoder<'_>) -> Option<Registry> {
        let mut registry = Registry { open_epoch: Epoch(from.u32()?), ..Registry::default() };
        let count = from.u32()?;
        let shards = Some(count & !HAS_BUNDLES).filter(|&shards| shards <= SHARDS_MAX)?;
        for stream in (0..shards).map(ShardId) {
            let floor = from.stamp()?;
            if floor != UNREGISTERED {
                registry.floors.insert(stream, floor);
            }
        }
        if count & HAS_BUNDLES != 0 {
            registry.bundled_streams = from.u32().filter(|streams| (1..=SHARDS_MAX).contains(streams))?;
        }
        for _ in 0..from.u32()? {
            registry.last_live.insert(Epoch(from.u32()?), Timestamp(from.u64()?));
        }
        Some(registry)
    }
}

/// A stamp that no record of a stream exceeds, up to some entry. A base lacks this bound: its position may be a promise
/// far after the last record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecordBound {
    pub(crate) through: Index,
    pub(crate) stamp: Stamp,
}

impl RecordBound {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = self.through.0.to_le_bytes().to_vec();
        put_stamp(self.stamp, &mut bytes);
        put_u32(0, &mut bytes);
        bytes
    }

    #[cfg(feature = "client")]
    pub(crate) fn decode(from: &mut Decoder<'_>) -> Option<RecordBound> {
        Some(RecordBound { through: Index(from.u64()?), stamp: from.stamp()? })
    }
}

/// State of a stream at some entry of its log, from which a lane continues if the log has dropped earlier entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamBase {
    /// The last entry that the state covers.
    pub scanned: Index,
    /// The last entry up to there that is no no-op.
    pub last_used: Index,
    /// The open epoch when the state was saved. The position lacks the ends of earlier epochs.
    pub open_epoch: Epoch,
    /// The stream's position after that entry.
    pub position: StreamPosition,
    /// For the registry shard, the registrations and closed epochs after that entry.
    pub registry: Option<Registry>,
}

impl StreamBase {
    /// Returns the maximum length of an encoded base, if the stream has ended at most one epoch that is still open.
    /// `shards` is the number of the cluster's shards for the registry shard, and 0 for others.
    pub const fn bytes_max(shards: usize) -> usize {
        let registry_bytes = if shards > 0 { (shards + super::EPOCHS_KEPT as usize + 1) * STAMP_BYTES } else { 0 };
        64 + registry_bytes
    }

    /// Appends the encoded base.
    pub fn encode(&self, into: &mut Vec<u8>) {
        let StreamBase { scanned, last_used, open_epoch, position, registry } = self;
        encode_base([*scanned, *last_used], *open_epoch, position, registry.as_ref(), into);
    }

    /// Decodes a base, or returns `None` if the bytes hold anything else.
    pub fn decode(bytes: &[u8]) -> Option<StreamBase> {
        let mut from = Decoder(bytes);
        let mut base = StreamBase {
            scanned: Index(from.u64()?),
            last_used: Index(from.u64()?),
            open_epoch: Epoch(from.u32()?),
            position: StreamPosition::decode(&mut from)?,
            registry: None,
        };
        if !from.0.is_empty() {
            base.registry = Some(Registry::decode(&mut from)?);
        }
        from.0.is_empty().then_some(base)
    }
}

/// Appends an encoded [`StreamBase`] of these parts.
pub fn encode_base(
    scanned_and_last_used: [Index; 2],
    open_epoch: Epoch,
    position: &StreamPosition,
    registry: Option<&Registry>,
    into: &mut Vec<u8>,
) {
    scanned_and_last_used.iter().for_each(|index| into.extend_from_slice(&index.0.to_le_bytes()));
    put_u32(open_epoch.0, into);
    position.encode(into);
    if let Some(registry) = registry {
        registry.encode(into);
    }
}
