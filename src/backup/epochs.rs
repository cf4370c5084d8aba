//! Ends the streams of a stopped node at one consistent moment.
//!
//! A node may be further behind in one stream than in another. Within an epoch that does no harm: the restored cluster
//! ends the epoch at the lowest position, as after any change of leaders. Records of a later epoch, however, may depend
//! on all live records of the earlier epochs. A backup therefore ends within the first epoch whose end a stream lacks.

use super::decode_base;
use crate::log::record::RecordHeader;
use crate::types::{Epoch, Index, ShardId};
use crate::watermark::epochs::{Registry, StreamPosition};
use crate::watermark::{ControlRecord, REGISTRY_SHARD, StreamBase};

/// Follows the entries of all streams, and finds where each must end.
#[derive(Default)]
pub(crate) struct EpochCut {
    registry: Registry,
    streams: Vec<FollowedStream>,
}

struct FollowedStream {
    position: StreamPosition,
    /// The last entry that the stream's base covers.
    scanned: Index,
    /// Epochs that had opened when the stream got an entry, each with the first such entry. Ascending.
    openings: Vec<(Epoch, Index)>,
}

impl EpochCut {
    /// Adds the next stream. `base` is empty if its log is whole.
    pub(crate) fn add_stream(&mut self, base: &[u8]) -> Result<(), String> {
        let (_, state) = decode_base(base, ShardId(self.streams.len() as u32))?;
        let StreamBase { scanned, open_epoch, position, registry, .. } = StreamBase::decode(state).unwrap_or_default();
        if let Some(registry) = registry {
            self.registry = registry;
        }
        self.streams.push(FollowedStream { position, scanned, openings: vec![(open_epoch, scanned)] });
        Ok(())
    }

    /// Applies the next entry of a shard. Ignores shards that are no streams.
    pub(crate) fn apply(&mut self, header: &RecordHeader) {
        let Some(stream) = self.streams.get_mut(header.shard as usize) else { return };
        let Ok(Some(control)) = ControlRecord::decode(header) else { return };
        let index = Index(header.index);
        if index <= stream.scanned {
            return;
        }
        if ShardId(header.shard) == REGISTRY_SHARD {
            self.registry.declare_bundles(header.declared_streams().unwrap_or(0));
            self.registry.apply(&control, &stream.position);
        }
        stream.position.apply(&control);
        let open = match control {
            ControlRecord::EpochClosed { epoch, .. } => epoch.next(),
            _ => Epoch(header.epoch),
        };
        if stream.openings.last().is_some_and(|(last, _)| *last < open) {
            stream.openings.push((open, index));
        }
    }

    /// Returns the last entry that each stream may keep, from shard 0 on. `None` keeps all entries.
    pub(crate) fn ends(&self) -> impl Iterator<Item = Option<Index>> {
        let unended = self.registry.streams().filter_map(|shard| self.first_unended(shard)).min();
        self.streams.iter().map(move |stream| {
            let too_late = stream.openings.iter().find(|(epoch, _)| unended.is_some_and(|unended| *epoch > unended));
            too_late.map(|(_, index)| Index(index.0.saturating_sub(1)))
        })
    }

    /// Returns the first epoch that a registered stream has not ended.
    fn first_unended(&self, shard: ShardId) -> Option<Epoch> {
        let ended = self.streams.get(shard.0 as usize)?.position.ended_through();
        Some(ended.map_or(Epoch(0), Epoch::next).max(self.registry.floor(shard)?.epoch))
    }
}
