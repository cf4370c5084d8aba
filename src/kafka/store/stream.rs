//! An engine's stream as a read-only partition. It shows only live records that the watermark covers.
//!
//! A record's offset is the index of its first entry, unless a restore has [raised](super::raise) it. Dead records and
//! control records leave gaps, as compaction does in Kafka. Every node computes the same from its own log, so the
//! partition needs no state of its own.
//!
//! The partition ends at its first undecided entry. Only the leader that has appended that entry may name it as the
//! end, because a later leader's watermark can lag behind the watermark that clients have seen. A new leader cuts the
//! epoch, which soon decides all earlier entries.

use kafka_protocol::ResponseError;

use super::raise::StreamOffsets;
use super::ring::{LogEntry, ShardClient};
use super::{FetchedBatches, FoundOffset, OffsetQuery};
use crate::kafka::KafkaResult;
use crate::kafka::codec::batch::BatchBuilder;
use crate::limits::{INDEX_MAX, RECORD_HEADER_BYTES};
use crate::log::assemble::{AssembledRecord, Assembler};
use crate::log::record::{RecordKind, RecordRef};
use crate::raft::Role;
use crate::types::{Epoch, Index, Stamp, Timestamp};
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, Visibility};

/// A stream, with the watermark and the closed epochs of one moment.
pub(in crate::kafka) struct StreamPartition {
    shard: ShardClient,
    offsets: StreamOffsets,
    watermark: Stamp,
    open: Epoch,
    /// The last live stamps of the closed epochs that the node remembers.
    epoch_ends: Vec<Stamp>,
}

/// Returns the stamp of an entry that moves its stream, or is a part of such a record.
fn stamp_of(entry: &LogEntry) -> Option<Stamp> {
    let header = &entry.header;
    let is_advance = matches!(ControlRecord::decode(header), Ok(Some(ControlRecord::Advance(_))));
    let stamp = Stamp::new(Epoch(header.epoch), Timestamp(header.timestamp));
    (stamp.is_submittable() && (is_advance || header.kind() == Some(RecordKind::Data))).then_some(stamp)
}

fn timestamp_of(stamp: Stamp) -> i64 {
    i64::try_from(stamp.timestamp.0).unwrap_or(i64::MAX)
}

impl StreamPartition {
    pub(in crate::kafka) fn new(shard: ShardClient, table: &WatermarkTable, offsets: StreamOffsets) -> StreamPartition {
        // The watermark comes first. One of a later epoch would cover the dead records of `open`.
        let (watermark, open) = (table.watermark(), table.open_epoch());
        StreamPartition { shard, offsets, watermark, open, epoch_ends: table.epoch_ends(Epoch(0), open).collect() }
    }

    /// Returns `None` for an epoch whose end the node has forgotten.
    fn visibility(&self, stamp: Stamp) -> Option<Visibility> {
        if stamp.epoch < self.open {
            let last = self.epoch_ends.iter().find(|last| last.epoch == stamp.epoch)?;
            return Some(if stamp <= *last { Visibility::Live } else { Visibility::Dead });
        }
        let is_covered = stamp.epoch == self.open && stamp <= self.watermark;
        Some(if is_covered { Visibility::Live } else { Visibility::Undecided })
    }

    pub(super) async fn fetch(&self, offset: i64, bytes_max: usize) -> KafkaResult<FetchedBatches> {
        let from = self.offsets.index_of(offset).max(Index(1));
        if offset < 0 || from.0 > INDEX_MAX {
            return Err(ResponseError::OffsetOutOfRange);
        }
        let start_offset = self.offsets.offset_of(self.shard.first_index().await?);
        Ok(FetchedBatches { start_offset, ..self.read(from, bytes_max).await? })
    }

    async fn read(&self, from: Index, bytes_max: usize) -> KafkaResult<FetchedBatches> {
        let status = self.shard.status().await?;
        if status.role != Role::Leader {
            return Err(ResponseError::NotLeaderOrFollower);
        }
        let mut page = self.shard.read(from, bytes_max).await?;
        if from > page.commit.next() {
            // The consumer may have read more from a node that is ahead. It would lose its position.
            self.shard.confirm_leadership().await?;
            if from > self.shard.status().await?.commit.next() {
                return Err(ResponseError::OffsetOutOfRange);
            }
        }
        let mut batch = BatchBuilder::new(self.offsets.offset_of(from));
        let (mut parts, mut scanned_bytes) = (Assembler::default(), 0);
        let next_history = self.offsets.next_history(from);
        loop {
            // A new leader's commit index can lag, too. A consumer would take too low an end for the end of its input.
            let is_current = page.entries.last().is_some_and(|entry| entry.header.term == status.term.0);
            let end = if is_current { page.commit } else { page.commit.max(status.last.index) };
            let end = self.offsets.offset_of(end.next());
            for entry in &page.entries {
                let index = Index(entry.header.index);
                // The offsets of two histories are too far apart for one batch.
                if Some(index) == next_history {
                    batch.cover(self.offsets.offset_of(index.previous()));
                    return Ok(fetched(batch, end, true));
                }
                // A record that is incomplete at the limit begins the next batch.
                scanned_bytes += RECORD_HEADER_BYTES + entry.payload.len();
                if bytes_max == 0 || scanned_bytes > bytes_max && batch.has_offsets() {
                    return Ok(fetched(batch, end, bytes_max > 0));
                }
                if !self.add(entry, &mut parts, &mut batch)? {
                    let end = if entry.header.term == status.term.0 { self.offsets.offset_of(index) } else { end };
                    return Ok(fetched(batch, end, false));
                }
            }
            if page.next > page.commit {
                return Ok(fetched(batch, end, false));
            }
            page = self.shard.read(page.next, bytes_max.saturating_sub(scanned_bytes)).await?;
        }
    }

    /// Adds the stream's next entry to a batch. Returns false if the watermark has not reached it.
    fn add(&self, entry: &LogEntry, parts: &mut Assembler, batch: &mut BatchBuilder) -> KafkaResult<bool> {
        let (index, stamp) = (Index(entry.header.index), stamp_of(entry));
        let live = match stamp.map_or(Some(Visibility::Dead), |stamp| self.visibility(stamp)) {
            None => return Err(ResponseError::OffsetOutOfRange),
            Some(Visibility::Undecided) => return Ok(false),
            Some(Visibility::Dead) => None,
            Some(Visibility::Live) => stamp,
        };
        let record = match parts.push(&RecordRef { header: entry.header, payload: &entry.payload }) {
            Ok(AssembledRecord::Nothing) => None,
            Ok(AssembledRecord::Entry) => Some((index, &entry.payload[..])),
            Ok(AssembledRecord::Parts { first }) => Some((first, parts.bytes())),
            Err(_) => return Err(ResponseError::CorruptMessage),
        };
        if let (Some(stamp), Some((first, value))) = (live, record) {
            batch.push(
                self.offsets.offset_of(first),
                timestamp_of(stamp),
                value,
                ("epoch", &stamp.epoch.0.to_string()),
            );
        }
        if !parts.is_incomplete() {
            batch.cover(self.offsets.offset_of(index));
        }
        Ok(true)
    }

    pub(super) async fn find_offset(&self, query: OffsetQuery) -> KafkaResult<FoundOffset> {
        if let OffsetQuery::HighestTimestamp = query {
            return Err(ResponseError::UnsupportedVersion);
        }
        self.shard.confirm_leadership().await?;
        let is_reached = |entry: &LogEntry| {
            let stamp = stamp_of(entry)?;
            match (self.visibility(stamp), query) {
                (None, _) => Some(false),
                (Some(Visibility::Undecided), _) | (_, OffsetQuery::Earliest) => Some(true),
                (_, OffsetQuery::Latest | OffsetQuery::HighestTimestamp) => Some(false),
                // The next epoch may use the timestamps of dead records again.
                (Some(Visibility::Dead), OffsetQuery::Timestamp(_)) => None,
                (Some(Visibility::Live), OffsetQuery::Timestamp(timestamp)) => Some(timestamp_of(stamp) >= timestamp),
            }
        };
        let (index, entry) = self.shard.search(is_reached).await?;
        let live = entry.as_ref().and_then(stamp_of).filter(|it| self.visibility(*it) == Some(Visibility::Live));
        if let Some(undecided) = entry.filter(|_| live.is_none() && !matches!(query, OffsetQuery::Earliest))
            && undecided.header.term != self.shard.status().await?.term.0
        {
            return Err(ResponseError::LeaderNotAvailable);
        }
        let offset = self.offsets.offset_of(index);
        Ok(match (query, live) {
            (OffsetQuery::Timestamp(_), None) => FoundOffset::NONE,
            (OffsetQuery::Timestamp(_), Some(stamp)) => FoundOffset { offset, timestamp: timestamp_of(stamp) },
            _ => FoundOffset::at(offset),
        })
    }
}

fn fetched(batch: BatchBuilder, high_watermark: i64, has_more: bool) -> FetchedBatches {
    FetchedBatches {
        gap_end: (batch.has_offsets() && !batch.has_records()).then(|| batch.end_offset()),
        bytes: if batch.has_records() { batch.finish() } else { Vec::new() },
        has_more,
        high_watermark,
        start_offset: 0,
    }
}
