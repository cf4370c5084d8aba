//! Copied data directories and an operator's consent, in every run. Outside [`super::losses`], a committed entry always
//! keeps a copy, so consent excuses no loss there.

use super::environment::Environment;
use super::simulator::Simulator;
use crate::types::random::{Random, mix};

/// The share of starts at which a directory has just been moved, in runs that lose sectors, in parts per million.
const MOVES_PPM: u32 = 60_000;

/// The share of turns before which the operator accepts a possible loss while faults go on, in parts per million.
const CONSENT_PPM: u32 = 100_000;

/// A node's knowledge that its directory is a copy. It mirrors `node/store/original.rs`.
#[derive(Clone, Copy, Default)]
pub(super) struct CopyState {
    pub(super) is_copy: bool,
    /// The write of the running process after which the copy becomes the original.
    pub(super) doubts_write: u64,
}

impl Environment {
    /// Replaces the directory of a node that starts by an exact copy, now and then.
    pub(super) fn move_directory(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        let random = &mut Random::new(mix(self.plan.seed ^ (node as u64) << 56) ^ u64::from(state.generation));
        if self.plan.loses_sectors && !self.calm && state.generation > 1 && random.chance(MOVES_PPM) {
            state.disk.copy_state.is_copy = true;
            self.oracle.counts.copies += 1;
        }
    }
}

impl Simulator {
    /// Does the work of a node and of its operator between two turns.
    pub(super) fn attend_to_doubts(&mut self, node: usize) {
        let Some(lane) = &mut self.lanes[node] else { return };
        let mut env = self.env.borrow_mut();
        let copy_state = &mut env.nodes[node].disk.copy_state;
        copy_state.is_copy &= lane.durable_write() < copy_state.doubts_write;
        let losses = self.plan.lane_shards().filter_map(|shard| Some((shard, lane.loss(shard)?.name)));
        let losses = Vec::from_iter(losses.filter(|_| !self.plan.is_loss_run));
        if losses.is_empty() || !env.calm && !env.random.chance(CONSENT_PPM) {
            return;
        }
        drop(env);
        for (shard, name) in losses {
            let is_accepted = lane.accept_loss(shard, name);
            self.env.borrow_mut().oracle.counts.consents += u64::from(is_accepted);
        }
    }
}
