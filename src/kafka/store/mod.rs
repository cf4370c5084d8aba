//! Partitions and the catalog, in the logs of shards.
//!
//! ```text
//! partition, producers   batches of producers: offsets and sequence numbers
//! forgotten              ids of producers, and the batches that a partition may have forgotten
//! share                  the part of a log for topics with the default retention
//! catalog, catalog_state topics, groups and committed offsets
//! deletions              when the name and the shards of a deleted topic return
//! alignment              the catalog of a backup
//! raise, resume          offsets after a restore, of records and of groups
//! stream                 an engine's stream as a read-only partition
//! journal                the format of partitions and the catalog: snapshots, recovery, releases
//! ring                   requests to a lane
//! ```

pub(super) mod alignment;
pub(super) mod catalog;
pub(super) mod catalog_state;
pub(super) mod deletions;
pub(super) mod forgotten;
pub(super) mod journal;
pub(super) mod partition;
pub(super) mod producers;
mod queue;
mod raise;
mod resume;
pub(super) mod ring;
pub(super) mod share;
pub(super) mod stream;

use std::rc::Rc;

use self::partition::PartitionLeader;
pub(super) use self::queue::QueueBudget;
use self::stream::StreamPartition;
use super::KafkaResult;

/// A partition that this node can read now.
pub(super) enum PartitionReader {
    Produced(Rc<PartitionLeader>),
    Stream(StreamPartition),
}

/// Record batches that were read from a partition.
#[derive(Debug, Default)]
pub(super) struct FetchedBatches {
    pub(super) bytes: Vec<u8>,
    /// The offset at which to read on, if the read has passed only offsets without records.
    pub(super) gap_end: Option<i64>,
    /// Whether the limit of bytes has ended the read.
    pub(super) has_more: bool,
    /// The offset after the last record that consumers may read.
    pub(super) high_watermark: i64,
    /// The first offset that the log held a moment ago.
    pub(super) start_offset: i64,
}

/// The offset that a client looks for.
#[derive(Clone, Copy, Debug)]
pub(super) enum OffsetQuery {
    Earliest,
    Latest,
    /// The first record with this timestamp or a later one.
    Timestamp(i64),
    /// The first record with the highest timestamp.
    HighestTimestamp,
}

/// The answer to an [`OffsetQuery`]. Kafka writes an absent value as -1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FoundOffset {
    pub(super) offset: i64,
    pub(super) timestamp: i64,
}

impl FoundOffset {
    pub(super) const NONE: FoundOffset = FoundOffset::at(-1);

    const fn at(offset: i64) -> FoundOffset {
        FoundOffset { offset, timestamp: -1 }
    }
}

impl PartitionReader {
    /// Reads batches from the one with `offset` on. Only the first may exceed `bytes_max`. Reads none if that is 0.
    pub(super) async fn fetch(&self, offset: i64, bytes_max: usize) -> KafkaResult<FetchedBatches> {
        match self {
            PartitionReader::Produced(partition) => partition.fetch(offset, bytes_max).await,
            PartitionReader::Stream(stream) => stream.fetch(offset, bytes_max).await,
        }
    }

    pub(super) async fn find_offset(&self, query: OffsetQuery) -> KafkaResult<FoundOffset> {
        match self {
            PartitionReader::Produced(partition) => partition.find_offset(query).await,
            PartitionReader::Stream(stream) => stream.find_offset(query).await,
        }
    }
}
