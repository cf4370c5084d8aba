//! Sequence numbers of idempotent producers, as in KIP-98: a partition accepts each batch once, and in order.

use std::collections::{BTreeMap, VecDeque};

use kafka_protocol::ResponseError;
use serde::{Deserialize, Serialize};

use super::forgotten::ForgottenProducers;
use super::journal::{BatchPart, JournalHeader, JournalRecord, JournalState, encode, encode_extension};
use crate::kafka::KafkaResult;
use crate::kafka::codec::batch::{ProducerSequence, RecordBatch};
use crate::types::Index;

/// Producers that a partition remembers. Another one replaces the producer that was silent for longest.
const PRODUCERS_MAX: usize = 1024;

/// Batches of a producer whose repetition is recognised. Kafka allows that many requests in flight.
const BATCHES_KEPT: usize = 5;

/// The error for a batch that may fit after a retry. After `OutOfOrderSequenceNumber`, librdkafka would give new
/// sequence numbers to the unanswered batches of all partitions, and those that were stored would be there twice.
const RETRY_IN_ORDER: ResponseError = ResponseError::NotLeaderOrFollower;

/// The error for a batch that may be stored already, although the partition no longer knows its producer.
pub(in crate::kafka) const FORGOTTEN_PRODUCER: ResponseError = ResponseError::UnknownProducerId;

/// The extension of a snapshot: the forgotten producers, and the highest timestamp of each known producer.
type ProducerBounds = (ForgottenProducers, Vec<i64>);

/// The state that a partition computes from its journal, besides its offsets.
#[derive(Debug, Default)]
pub(super) struct PartitionState {
    /// The number of deleted topics that had the shard.
    pub(super) generation: u64,
    /// The snapshot with which this generation began, or 0.
    pub(super) start: Index,
    /// Whether the cluster has deleted a topic. A new topic of its name may be on any shard. It is not in the journal.
    pub(super) follows_deletion: bool,
    producers: BTreeMap<i64, ProducerState>,
    forgotten: ForgottenProducers,
    /// The first sequence number of unknown producers that must retry. It is not in the journal.
    doubted: BTreeMap<i64, i32>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ProducerState {
    epoch: i16,
    /// The first and last sequence number and the base offset of the last batches, oldest first.
    batches: VecDeque<(i32, i32, i64)>,
    /// The highest [`ProducerSequence::timestamp`] of all its batches, or more.
    #[serde(skip)]
    timestamp_max: i64,
}

/// Producers with batches that are not in the log yet.
#[derive(Default)]
pub(super) struct StagedProducers(BTreeMap<i64, ProducerState>);

impl ProducerState {
    fn push(&mut self, batch: ProducerSequence, offset: i64) {
        if self.epoch != batch.epoch {
            self.epoch = batch.epoch;
            self.batches.clear();
        } else if self.batches.len() == BATCHES_KEPT {
            self.batches.pop_front();
        }
        self.batches.push_back((batch.first, batch.last, offset));
        self.timestamp_max = self.timestamp_max.max(batch.timestamp);
    }
}

impl PartitionState {
    /// Returns the state of a generation that has no snapshot yet.
    pub(super) fn of_generation(generation: u64) -> PartitionState {
        PartitionState { generation, ..PartitionState::default() }
    }

    pub(super) fn snapshot(&self, has_version_2: bool) -> Vec<u8> {
        if has_version_2 { encode(&(self.generation, self.start.0, &self.producers)) } else { encode(&self.producers) }
    }

    /// Returns a snapshot with the extension that bounds the batches of forgotten producers.
    pub(super) fn extended_snapshot(&self, has_version_2: bool) -> Vec<u8> {
        let bounds: ProducerBounds = (self.forgotten, self.producers.values().map(|it| it.timestamp_max).collect());
        [self.snapshot(has_version_2), encode_extension(&bounds)].concat()
    }

    /// Checks a batch that would follow the staged batches. Returns its earlier offset if it is a duplicate.
    /// `is_behind`: an earlier batch of the producer was rejected on the same connection, or may still be.
    pub(super) fn check(
        &mut self,
        staged: &StagedProducers,
        batch: ProducerSequence,
        is_behind: bool,
        now_ms: u64,
    ) -> KafkaResult<Option<i64>> {
        let expected = match self.find(staged, batch.producer) {
            None if self.forgotten.may_include(batch, now_ms) => return Err(FORGOTTEN_PRODUCER),
            None if batch.first != 0 && !is_behind => self.first_sequence_of_stranger(batch)?,
            Some(state) if batch.epoch < state.epoch => return Err(ResponseError::InvalidProducerEpoch),
            Some(state) if batch.epoch == state.epoch => {
                if let Some(&(.., earlier)) = state.batches.iter().find(|it| (it.0, it.1) == (batch.first, batch.last))
                {
                    return Ok(Some(earlier));
                }
                state.batches.back().map_or(0, |&(_, last, _)| last.checked_add(1).unwrap_or(0))
            }
            _ => 0,
        };
        if batch.first != expected {
            return Err(if is_behind { RETRY_IN_ORDER } else { ResponseError::OutOfOrderSequenceNumber });
        }
        Ok(None)
    }

    /// Stages a checked batch that gets `offset`.
    pub(super) fn stage(&self, staged: &mut StagedProducers, batch: ProducerSequence, offset: i64) {
        let mut state = self.find(staged, batch.producer).cloned().unwrap_or_default();
        state.push(batch, offset);
        staged.0.insert(batch.producer, state);
    }

    fn find<'a>(&'a self, staged: &'a StagedProducers, producer: i64) -> Option<&'a ProducerState> {
        staged.0.get(&producer).or_else(|| self.producers.get(&producer))
    }

    /// Returns the sequence number with which an unknown producer may begin.
    fn first_sequence_of_stranger(&mut self, batch: ProducerSequence) -> KafkaResult<i32> {
        if !self.follows_deletion && self.producers.len() < PRODUCERS_MAX {
            return Ok(0);
        }
        // The producer may be forgotten, or have written a deleted topic of the same name. Or its first batch is still
        // on its way. A retry tells these apart, because it begins with the oldest batch that has no answer.
        if self.doubted.len() == PRODUCERS_MAX {
            self.doubted.pop_first();
        }
        let is_retry = self.doubted.insert(batch.producer, batch.first) == Some(batch.first);
        if is_retry { Ok(batch.first) } else { Err(RETRY_IN_ORDER) }
    }

    /// Adds the staged batches, which are in the log now.
    pub(super) fn extend(&mut self, staged: StagedProducers, appended_ms: u64) {
        self.producers.extend(staged.0);
        self.forget_oldest(appended_ms);
    }

    fn add(&mut self, batch: RecordBatch<'_>) {
        if let Some(sequence) = batch.sequence() {
            self.producers.entry(sequence.producer).or_default().push(sequence, batch.base_offset());
        }
    }

    fn forget_oldest(&mut self, now_ms: u64) {
        if self.producers.len() > PRODUCERS_MAX {
            let last_offset = |state: &ProducerState| state.batches.back().map(|&(.., offset)| offset);
            let mut offsets: Vec<_> = self.producers.values().map(last_offset).collect();
            let (_, &mut oldest_kept, _) = offsets.select_nth_unstable(self.producers.len() - PRODUCERS_MAX);
            for (id, state) in self.producers.extract_if(.., |_, state| last_offset(state) < oldest_kept) {
                self.forgotten.add(id, state.timestamp_max, now_ms);
            }
        }
    }

    /// Takes the extension of a snapshot. Without an extension, the header must bound all batches.
    fn set_bounds(&mut self, bounds: Option<ProducerBounds>, header: &JournalHeader) {
        let assumed = if self.producers.len() < PRODUCERS_MAX {
            ForgottenProducers::default()
        } else {
            ForgottenProducers::all_until(header.appended_ms, header.timestamp_max)
        };
        let (forgotten, timestamps) = bounds.unwrap_or((assumed, Vec::new()));
        self.forgotten = forgotten;
        for (at, state) in self.producers.values_mut().enumerate() {
            state.timestamp_max = timestamps.get(at).copied().unwrap_or(header.timestamp_max);
        }
    }
}

impl JournalState for PartitionState {
    fn apply(&mut self, record: &JournalRecord) -> Option<()> {
        if record.is_snapshot && record.header.has_version_2() {
            let ((generation, start, producers), bounds) = record.decode_extended()?;
            self.generation = generation;
            self.producers = producers;
            self.set_bounds(bounds, &record.header);
            self.start = if self.generation > 0 && start == 0 { record.index } else { Index(start) };
        } else if record.is_snapshot {
            let (producers, bounds) = record.decode_extended()?;
            self.producers = producers;
            self.set_bounds(bounds, &record.header);
        } else if record.header.holds(BatchPart::Head) {
            self.add(RecordBatch::beginning_of(&record.body)?);
        } else if record.header.holds(BatchPart::Whole) {
            for batch in RecordBatch::all_in(&record.body) {
                self.add(batch);
            }
        }
        self.forget_oldest(record.header.appended_ms);
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    fn append(table: &mut PartitionState, batch: ProducerSequence, offset: i64) -> KafkaResult<Option<i64>> {
        let mut staged = StagedProducers::default();
        let earlier = table.check(&staged, batch, false, NOW_MS)?;
        if earlier.is_none() {
            table.stage(&mut staged, batch, offset);
            table.extend(staged, NOW_MS);
        }
        Ok(earlier)
    }

    fn stage_behind(table: &mut PartitionState, batch: ProducerSequence) -> KafkaResult<Option<i64>> {
        table.check(&StagedProducers::default(), batch, true, NOW_MS)
    }

    fn batch(producer: i64, epoch: i16, first: i32, last: i32) -> ProducerSequence {
        ProducerSequence { producer, epoch, first, last, timestamp: first.into() }
    }

    /// Returns a table that has forgotten producer 7 with its batches 0 and 1.
    fn crowded() -> PartitionState {
        let mut table = PartitionState::default();
        let others = (0..PRODUCERS_MAX as i64).map(|other| batch(100 + other, 0, 0, 0));
        for (offset, batch) in (0..).zip([batch(7, 0, 0, 0), batch(7, 0, 1, 1)].into_iter().chain(others)) {
            assert_eq!(append(&mut table, batch, offset), Ok(None));
        }
        table
    }

    fn loaded(mut header: JournalHeader, snapshot: &[u8]) -> PartitionState {
        header.appended_ms = NOW_MS;
        header.timestamp_max = 50;
        let mut table = PartitionState::default();
        let record = JournalRecord { index: Index(9), header, is_snapshot: true, body: snapshot.to_vec().into() };
        assert_eq!(table.apply(&record), Some(()));
        table
    }

    #[test]
    fn batch_of_a_forgotten_producer_is_never_stored_again() {
        let header = JournalHeader::default();
        let snapshots = [
            (header, crowded().extended_snapshot(false)),
            (header.in_version_2(), crowded().extended_snapshot(true)),
            (header, crowded().snapshot(false)),
        ];
        for mut table in snapshots.map(|(header, snapshot)| loaded(header, &snapshot)).into_iter().chain([crowded()]) {
            for repeated in [batch(7, 0, 0, 0), batch(7, 0, 1, 1), batch(7, 0, 1, 1), batch(7, 1, 0, 0)] {
                assert_eq!(append(&mut table, repeated, 2000), Err(FORGOTTEN_PRODUCER));
            }
            let later = ProducerSequence { timestamp: 51, ..batch(7, 1, 0, 0) };
            assert_eq!(append(&mut table, later, 2000), Ok(None));
            assert_eq!(append(&mut table, batch(((NOW_MS + 2) << 21) as i64, 0, 0, 0), 2001), Ok(None));
        }
    }

    #[test]
    fn stored_extension_opens() {
        // Producer 9 has the timestamp 40. The forgotten producers have ids up to 7, and timestamps up to 30.
        let snapshot = b"\x81\x09\x92\x00\x91\x93\x00\x00\x05\x01\x92\x92\x07\x1e\x91\x28";
        let mut table = loaded(JournalHeader::default(), snapshot);
        assert_eq!(table.extended_snapshot(false), snapshot);
        assert_eq!(append(&mut table, batch(7, 0, 0, 0), 6), Err(FORGOTTEN_PRODUCER));
        assert_eq!(append(&mut table, batch(9, 0, 0, 0), 6), Ok(Some(5)));
    }

    #[test]
    fn batches_are_accepted_once_and_in_order() {
        let (mut table, out_of_order) = (PartitionState::default(), Err(ResponseError::OutOfOrderSequenceNumber));
        assert_eq!(append(&mut table, batch(7, 0, 1, 1), 0), out_of_order, "the first batch is missing");
        for number in 0..6 {
            assert_eq!(append(&mut table, batch(7, 0, number, number), number.into()), Ok(None));
        }
        assert_eq!(append(&mut table, batch(7, 0, 1, 1), 6), Ok(Some(1)));
        assert_eq!(append(&mut table, batch(7, 0, 0, 0), 6), out_of_order);
        assert_eq!(append(&mut table, batch(7, 0, 7, 7), 6), out_of_order);
        assert_eq!(append(&mut table, batch(7, 1, 6, 6), 6), out_of_order);
        assert_eq!(append(&mut table, batch(7, 1, 0, i32::MAX), 6), Ok(None));
        assert_eq!(append(&mut table, batch(7, 1, 0, 3), 7), Ok(None), "sequence numbers wrap");
        assert_eq!(append(&mut table, batch(7, 0, 6, 6), 8), Err(ResponseError::InvalidProducerEpoch));
    }

    #[test]
    fn longest_silent_producer_is_forgotten_and_goes_on() {
        let mut table = PartitionState::default();
        for offset in 0..=PRODUCERS_MAX as i64 {
            assert_eq!(append(&mut table, batch(5000 - offset, 0, 0, 0), offset), Ok(None));
        }
        assert_eq!(append(&mut table, batch(4999, 0, 7, 7), 2000), Err(ResponseError::OutOfOrderSequenceNumber));
        assert_eq!(stage_behind(&mut table, batch(5000, 0, 8, 8)), Err(RETRY_IN_ORDER), "batch 7 would be lost");
        assert_eq!(append(&mut table, batch(5000, 0, 7, 7), 2000), Err(RETRY_IN_ORDER), "batch 0 may be on its way");
        assert_eq!(append(&mut table, batch(5000, 0, 7, 7), 2000), Ok(None));
        assert_eq!(append(&mut table, batch(5000, 0, 7, 7), 2001), Ok(Some(2000)));
    }

    #[test]
    fn gap_behind_a_rejected_batch_is_retried() {
        let mut table = PartitionState::default();
        assert_eq!(append(&mut table, batch(7, 0, 0, 0), 0), Ok(None));
        assert_eq!(stage_behind(&mut table, batch(7, 0, 2, 2)), Err(RETRY_IN_ORDER));
        assert_eq!(stage_behind(&mut table, batch(7, 0, 1, 1)), Ok(None));
    }

    #[test]
    fn producer_of_a_deleted_topic_goes_on_with_its_oldest_batch() {
        let mut table = PartitionState { follows_deletion: true, ..PartitionState::default() };
        assert_eq!(append(&mut table, batch(7, 0, 6, 6), 0), Err(RETRY_IN_ORDER));
        assert_eq!(append(&mut table, batch(7, 0, 5, 5), 0), Err(RETRY_IN_ORDER));
        assert_eq!(append(&mut table, batch(7, 0, 5, 5), 0), Ok(None));
        assert_eq!(append(&mut table, batch(7, 0, 6, 6), 1), Ok(None));
    }
}
