//! Sequence numbers of idempotent producers, as in KIP-98: a partition accepts each batch once, and in order.

use std::collections::{BTreeMap, VecDeque};

use kafka_protocol::ResponseError;
use serde::{Deserialize, Serialize};

use super::journal::{JournalRecord, JournalState};
use crate::kafka::KafkaResult;
use crate::kafka::codec::batch::{ProducerSequence, RecordBatch};

/// Producers that a partition remembers. Another one replaces the producer that was silent for longest.
const PRODUCERS_MAX: usize = 1024;

/// Batches of a producer whose repetition is recognised. Kafka allows that many requests in flight.
const BATCHES_KEPT: usize = 5;

/// The producers of one partition, by id.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct ProducerTable(BTreeMap<i64, ProducerState>);

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct ProducerState {
    epoch: i16,
    /// The first and last sequence number and the base offset of the last batches, oldest first.
    batches: VecDeque<(i32, i32, i64)>,
}

/// Producers with batches that are not in the log yet.
#[derive(Default)]
pub(super) struct StagedProducers(BTreeMap<i64, ProducerState>);

impl ProducerState {
    fn push(&mut self, batch: ProducerSequence, offset: i64) {
        if self.epoch != batch.epoch {
            *self = ProducerState { epoch: batch.epoch, batches: VecDeque::new() };
        } else if self.batches.len() == BATCHES_KEPT {
            self.batches.pop_front();
        }
        self.batches.push_back((batch.first, batch.last, offset));
    }
}

impl ProducerTable {
    /// Checks a batch that would get `offset`, and stages it. Returns its earlier offset if it is a duplicate.
    pub(super) fn stage(
        &self,
        staged: &mut StagedProducers,
        batch: ProducerSequence,
        offset: i64,
    ) -> KafkaResult<Option<i64>> {
        let known = staged.0.get(&batch.producer).or_else(|| self.0.get(&batch.producer));
        let expected = match known {
            // The producer may have been forgotten. It then begins again, with another epoch.
            None if batch.first != 0 && self.0.len() == PRODUCERS_MAX => return Err(ResponseError::UnknownProducerId),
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
            return Err(ResponseError::OutOfOrderSequenceNumber);
        }
        let mut state = known.cloned().unwrap_or_default();
        state.push(batch, offset);
        staged.0.insert(batch.producer, state);
        Ok(None)
    }

    /// Adds the staged batches, which are in the log now.
    pub(super) fn extend(&mut self, staged: StagedProducers) {
        self.0.extend(staged.0);
        self.forget_oldest();
    }

    fn forget_oldest(&mut self) {
        if self.0.len() > PRODUCERS_MAX {
            let last_offset = |state: &ProducerState| state.batches.back().map(|&(.., offset)| offset);
            let mut offsets: Vec<_> = self.0.values().map(last_offset).collect();
            let (_, &mut oldest_kept, _) = offsets.select_nth_unstable(self.0.len() - PRODUCERS_MAX);
            self.0.retain(|_, state| last_offset(state) >= oldest_kept);
        }
    }
}

impl JournalState for ProducerTable {
    fn apply(&mut self, record: &JournalRecord) -> Option<()> {
        if record.is_snapshot {
            *self = record.decode()?;
            return Some(());
        }
        for batch in RecordBatch::all_in(&record.body) {
            if let Some(sequence) = batch.sequence() {
                self.0.entry(sequence.producer).or_default().push(sequence, batch.base_offset());
            }
        }
        self.forget_oldest();
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append(table: &mut ProducerTable, batch: ProducerSequence, offset: i64) -> KafkaResult<Option<i64>> {
        let mut staged = StagedProducers::default();
        table.stage(&mut staged, batch, offset).inspect(|_| table.extend(staged))
    }

    fn batch(producer: i64, epoch: i16, first: i32, last: i32) -> ProducerSequence {
        ProducerSequence { producer, epoch, first, last }
    }

    #[test]
    fn batches_are_accepted_once_and_in_order() {
        let (mut table, out_of_order) = (ProducerTable::default(), Err(ResponseError::OutOfOrderSequenceNumber));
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
    fn longest_silent_producer_is_forgotten() {
        let mut table = ProducerTable::default();
        for offset in 0..=PRODUCERS_MAX as i64 {
            assert_eq!(append(&mut table, batch(5000 - offset, 0, 0, 0), offset), Ok(None));
        }
        assert_eq!(append(&mut table, batch(5000, 0, 1, 1), 2000), Err(ResponseError::UnknownProducerId));
        assert_eq!(append(&mut table, batch(4999, 0, 1, 1), 2000), Ok(None));
    }
}
