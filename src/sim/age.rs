//! Clusters that are old when a run begins. Each counter has the value of ten years at a rack's rate, or is about to
//! exceed 31, 32 or 40 bits. `src/node/README.md` lists the counters.

use std::collections::BTreeMap;

use super::plan::{Plan, SECOND};
use super::simulator::Simulator;
use crate::log::restore::ShardCopy;
use crate::types::random::Random;
use crate::types::{EntryId, Epoch, FoundingId, Index, ShardId, Term, Timestamp};
use crate::watermark::encoding::Decoder;
use crate::watermark::epochs::Registry;
use crate::watermark::replay::ReplayQueue;
use crate::watermark::{REGISTRY_SHARD, StreamBase};

/// The share of the runs with an old cluster, in parts per million.
const RUNS_PPM: u32 = 300_000;

const TEN_YEARS_S: u64 = 3650 * 24 * 3600;

/// The counters at the beginning of a run. They are all 0 in a new cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ClusterAge {
    /// The last entry of each shard.
    pub(super) last: EntryId,
    pub(super) epoch: Epoch,
    pub(super) timestamp: Timestamp,
    /// The number of each data directory.
    pub(super) incarnation: u32,
    pub(super) clock_ns: u64,
    /// The first segment and the first write of each log.
    pub(super) segment: u32,
    pub(super) sequence: u64,
}

impl ClusterAge {
    pub(super) fn draw(seed: u64) -> ClusterAge {
        let random = &mut Random::new(seed ^ 0x0061_6765);
        if !random.chance(RUNS_PPM) {
            return ClusterAge::default();
        }
        let incarnation = TEN_YEARS_S / 60 * 64;
        // Stored logs may have the third term, to which release 0.1.2 has skipped after a hole.
        let term = *random.pick(&[TEN_YEARS_S, (1 << 32) - 3, incarnation << 16]);
        let index = *random.pick(&[2_000_000 * TEN_YEARS_S, (1 << 32) - 40, (1 << 40) - 40]);
        ClusterAge {
            last: EntryId { term: Term(term), index: Index(index) },
            epoch: Epoch(*random.pick(&[TEN_YEARS_S as u32, (1 << 31) - 2])),
            timestamp: Timestamp(*random.pick(&[10_000_000 * TEN_YEARS_S, (1 << 32) - 200])),
            incarnation: *random.pick(&[incarnation as u32, (1 << 31) - 3]),
            clock_ns: TEN_YEARS_S * SECOND,
            segment: *random.pick(&[(1 << 31) - 2, 4_000_000_000]),
            sequence: *random.pick(&[200_000 * TEN_YEARS_S, (1 << 32) - 100]),
        }
    }

    pub(super) fn is_old(&self) -> bool {
        *self != ClusterAge::default()
    }

    /// Returns the encoded registry of an engine without streams, whose open epoch is the first of the run.
    fn registry(&self) -> Vec<u8> {
        bytemuck::cast_slice(&[self.epoch.0, 0, 0]).to_vec()
    }

    /// Returns the state of a replica that has read all entries before the run.
    pub(super) fn replica(&self, bytes_max: usize) -> ReplayQueue {
        ReplayQueue::decode(&[self.registry(), vec![0; 4]].concat(), bytes_max).expect("a registry, and no position")
    }

    fn base_state(&self, plan: &Plan, shard: ShardId) -> Vec<u8> {
        let mut state = Vec::new();
        if plan.engine {
            let registry = Registry::decode(&mut Decoder(&self.registry())).filter(|_| shard == REGISTRY_SHARD);
            StreamBase { scanned: self.last.index, open_epoch: self.epoch, registry, ..StreamBase::default() }
                .encode(&mut state);
        } else if plan.stores.is_some() {
            // A store needs its first command, so none of the dropped entries may have been a record.
            state.extend(bytemuck::bytes_of(&[1, self.last.index.0]));
        }
        state
    }
}

impl Plan {
    /// Returns the shards with which the run begins.
    pub(super) fn first_shards(&self) -> BTreeMap<ShardId, ShardCopy<Vec<Vec<u8>>>> {
        let copy =
            |shard| ShardCopy { before: self.age.last, state: self.age.base_state(self, shard), pieces: Vec::new() };
        (0..self.shards).map(ShardId).map(|shard| (shard, copy(shard))).collect()
    }
}

impl Simulator {
    /// Gives each node of an old cluster a log that has dropped all its entries. A founder passes that log on instead.
    pub(super) fn age_disks(&mut self) {
        let plan = self.plan.clone();
        for node in (0..plan.nodes).filter(|_| plan.age.is_old() && plan.founder().is_none()) {
            self.restore(node, &plan.first_shards(), false).expect("an empty log has room for the bases");
            let state = &mut self.env.borrow_mut().nodes[node];
            state.disk.move_log(plan.age.segment, plan.age.sequence);
            state.founding.borrow_mut().adopt(FoundingId::new(plan.seed | 1).expect("it is odd"));
        }
    }
}
