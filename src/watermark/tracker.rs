//! Follows the watermark of a [`WatermarkTable`] without reading the streams that are far ahead.

use alloc::vec::Vec;

use super::table::{StreamsSummary, WatermarkTable};
use crate::types::{ShardId, Stamp, Timestamp};

/// Up to this number of streams, reading all is cheaper.
const FEW_STREAMS: usize = 2;

/// A stream is far ahead if it is this many timestamps after the watermark.
const FAR: u64 = 1024;

/// One reader's view of a table. Positions do not go back within an epoch, so a stream that was after `bound` stays so.
#[derive(Debug)]
pub(crate) struct WatermarkTracker {
    /// The last summary of all streams, and the table's shape before it.
    known: Option<(StreamsSummary, u64)>,
    bound: Stamp,
    /// The streams that were not after `bound`, and the registry stream. Ascending.
    near: Vec<ShardId>,
}

impl WatermarkTracker {
    pub(crate) fn new(table: &WatermarkTable) -> WatermarkTracker {
        WatermarkTracker { known: None, bound: Stamp::ZERO, near: Vec::with_capacity(table.shards() as usize) }
    }

    /// Returns [`WatermarkTable::summary`]. Allocates nothing.
    pub(crate) fn summary(&mut self, table: &WatermarkTable) -> StreamsSummary {
        if let Some((known, shape)) = self.known {
            // The registry stream is read first and the shape last, so no registration before its position is missed.
            let lowest = self.near.iter().map(|stream| table.position_in(*stream, known.epoch)).min();
            let is_same = table.shape() == shape && table.open_epoch() == known.epoch;
            if let Some(watermark) = lowest.filter(|lowest| is_same && *lowest <= self.bound) {
                return StreamsSummary { watermark, ..known };
            }
        }
        let shape = table.shape();
        let summary = table.summary();
        self.known = (summary.registered > FEW_STREAMS).then_some((summary, shape));
        if self.known.is_some() {
            let Stamp { epoch, timestamp } = summary.watermark;
            self.bound = Stamp::new(epoch, Timestamp(timestamp.0.saturating_add(FAR)));
            let is_near = |stream: &ShardId| stream.0 == 0 || table.position_in(*stream, summary.epoch) <= self.bound;
            let registered = (0..table.shards()).map(ShardId).filter(|stream| table.floor(*stream).is_some());
            self.near.clear();
            self.near.extend(registered.filter(is_near));
        }
        summary
    }
}
