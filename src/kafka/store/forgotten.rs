//! The ids of idempotent producers, and what a partition knows of the producers that it has forgotten.
//!
//! A repeated batch has the id and the timestamp of its original. A batch with a higher id or a later timestamp than
//! all forgotten batches is therefore new. Ids ascend with the time, so a new producer passes by its id. A producer
//! that was only silent passes by its timestamp.

use std::cell::Cell;

use serde::{Deserialize, Serialize};

use crate::kafka::codec::batch::ProducerSequence;
use crate::types::NodeId;

/// An id has the milliseconds since 1970, then a serial number, and then its node.
const SERIAL_BITS: u32 = 15;
const NODE_BITS: u32 = 6;

/// Time by which the clock of another node may be ahead.
const CLOCK_LEAD_MS: u64 = 86_400_000;

/// The ids that one node gives out. The nodes need no agreement.
#[derive(Default)]
pub(in crate::kafka) struct ProducerIds {
    last: Cell<u64>,
}

impl ProducerIds {
    /// `random` keeps ids apart even if the node restarts with an earlier time.
    pub(in crate::kafka) fn next(&self, node: NodeId, now_ms: u64, random: u64) -> i64 {
        self.last.update(|last| (last + 1).max(now_ms << SERIAL_BITS | random >> (u64::BITS + 1 - SERIAL_BITS)));
        let node = u64::from(node.0) % (1 << NODE_BITS);
        ((self.last.get() << NODE_BITS) | node).cast_signed() & i64::MAX
    }
}

/// Returns a bound of the ids that the nodes have given out until this time.
fn id_at(time_ms: u64) -> i64 {
    i64::try_from(time_ms.saturating_add(1).saturating_mul(1 << (SERIAL_BITS + NODE_BITS))).unwrap_or(i64::MAX)
}

/// Returns whether no node can have given out this id yet. Release 0.1.3 has drawn such ids at random.
fn is_random(id: i64, now_ms: u64) -> bool {
    id > id_at(now_ms.saturating_add(CLOCK_LEAD_MS))
}

/// Bounds of all batches whose producers a partition has forgotten.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ForgottenProducers {
    /// The highest id, apart from the random ids. A single random id would cover all later producers.
    id_max: i64,
    timestamp_max: i64,
}

impl Default for ForgottenProducers {
    fn default() -> ForgottenProducers {
        ForgottenProducers { id_max: -1, timestamp_max: i64::MIN }
    }
}

impl ForgottenProducers {
    /// Returns the bounds for a partition that may have forgotten any batch up to this time and this timestamp.
    pub(super) fn all_until(time_ms: u64, timestamp_max: i64) -> ForgottenProducers {
        ForgottenProducers { id_max: id_at(time_ms), timestamp_max }
    }

    pub(super) fn add(&mut self, id: i64, timestamp_max: i64, now_ms: u64) {
        self.timestamp_max = self.timestamp_max.max(timestamp_max);
        if !is_random(id, now_ms) {
            self.id_max = self.id_max.max(id);
        }
    }

    /// Returns whether the batch of an unknown producer may be stored already.
    pub(super) fn may_include(&self, batch: ProducerSequence, now_ms: u64) -> bool {
        batch.timestamp <= self.timestamp_max && (batch.producer <= self.id_max || is_random(batch.producer, now_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn ids_ascend_and_differ_between_nodes() {
        let ids = ProducerIds::default();
        let times = [NOW_MS, NOW_MS, NOW_MS - 5000, NOW_MS + 1];
        let given = times.map(|now_ms| ids.next(NodeId(64), now_ms, u64::MAX));
        assert!(given.is_sorted_by(|earlier, later| earlier < later) && given[2] <= id_at(NOW_MS));
        assert_ne!(ProducerIds::default().next(NodeId(1), NOW_MS, u64::MAX), given[0]);
    }

    #[test]
    fn random_id_is_covered_without_covering_later_producers() {
        let batch = |producer| ProducerSequence { producer, epoch: 0, first: 0, last: 0, timestamp: 5 };
        let mut forgotten = ForgottenProducers::default();
        for random in [7, id_at(NOW_MS - 1000), i64::MAX - 7] {
            assert!(!ForgottenProducers::default().may_include(batch(random), NOW_MS));
            forgotten.add(random, 5, NOW_MS);
            assert!(forgotten.may_include(batch(random), NOW_MS));
        }
        assert!(!forgotten.may_include(batch(ProducerIds::default().next(NodeId(1), NOW_MS, 0)), NOW_MS));
    }
}
