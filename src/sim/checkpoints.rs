//! Checkpoints of the simulated engine. On most nodes the engine saves one from time to time. A node fetches one from a
//! peer if its log fills up, or begins, or is to begin, behind its own checkpoint. It merges a peer's with its own if
//! none covers enough. Checkpoints are only indexes here: `engine/checker.rs` checks the content of merged replicas.

use std::sync::atomic::Ordering;

use super::environment::SimEvent;
use super::net::node_index;
use super::simulator::Simulator;
use crate::lane::{Impairment, Lane};
use crate::types::random::Random;
use crate::types::{Index, ShardId};
use crate::watermark::hints::{ASKS_FOR_SAVE, EngineHints, OrderedFetch};
use crate::watermark::need::{CheckpointNeed, CheckpointOffer};
use crate::wire::client::{ResyncProblem, ResyncReceipt};

/// The share of nodes whose engine saves no checkpoints while there are faults, in parts per million.
const SAVES_NONE_PPM: u32 = 300_000;

/// The longest pause between two checkpoints of a node, in election timeouts.
const PAUSE_TIMEOUTS_MAX: u64 = 20;

/// The most segments by which a log may exceed its capacity.
pub(super) const STRETCH_SEGMENTS_MAX: u64 = 4;

impl Simulator {
    /// Ends the long pauses of engines and of checkpoints that began during the faults. A full log serves only after a
    /// checkpoint.
    pub(super) fn resume_checkpoints(&mut self) {
        if self.plan.needs_checkpoints() {
            self.takeovers.end_mishaps();
            (0..self.plan.nodes).for_each(|node| self.checkpoint(node));
        }
    }

    /// Returns the time until the next checkpoint of a takeover, if a full log waits for it. The first checkpoint after
    /// a start may cover little, because the node has not learnt yet what is committed.
    pub(super) fn checkpoint_wait_ns(&self) -> Option<u64> {
        let mut impairments = self.lanes.iter().flatten().map(Lane::impairment);
        let is_full = impairments.any(|impairment| impairment == Some(Impairment::LogFull));
        (is_full && self.plan.has_takeover()).then(|| self.takeovers.checkpoint_pause().as_nanos() as u64)
    }

    /// Saves or fetches a checkpoint on a node that runs, and schedules the next one.
    pub(super) fn checkpoint(&mut self, node: usize) {
        let env = &mut *self.env.borrow_mut();
        let election_ns = self.plan.election_ns;
        let pause_ns = if env.calm { election_ns / 4 } else { env.random.skewed(1, PAUSE_TIMEOUTS_MAX * election_ns) };
        env.schedule(env.now_ns + pause_ns, SimEvent::Checkpoint { node });
        let (Some(table), Some(_)) = (&self.watermark_tables[node], &self.lanes[node]) else { return };
        let own = env.oracle.checkpoints[node].clone();
        let shards = || (0..self.plan.shards).map(ShardId);
        // After a start, nothing tells the node of the checkpoint on its disk but its files.
        table.set_saved(shards().zip(own.iter().copied()));
        for (peer, table) in self.watermark_tables.iter().enumerate() {
            if let Some(table) = table {
                table.hints.set_mark(self.takeovers.mark_of(peer));
            }
        }
        let all = &self.takeovers.served(env);
        let has_mark = all[node] != own;
        table.hints.counts_mark.store(has_mark, Ordering::Relaxed);
        let has_room = self.takeovers.has_room_for_checkpoints(node);
        let need = CheckpointNeed::take(table, self.plan.shards, false);
        if has_room || need.is_some() {
            table.fetch_lacks_space.store(!has_room, Ordering::Relaxed);
        }
        let need = need.filter(|_| has_room).map(|need| if has_mark { need.beyond_mark(&own, true) } else { need });
        // The free space comes and goes, and a node goes on catching up after its transfer.
        let random = &mut Random::new(self.plan.seed ^ env.now_ns);
        table.hints.set_spare_bytes(random.below(STRETCH_SEGMENTS_MAX + 1) * self.plan.disk.segment_bytes);
        table.hints.fetched_bytes.store(random.below(2) * self.plan.disk.segment_bytes, Ordering::Relaxed);
        // In the end all do, because the majority that must serve may have no other node that does.
        let saves = env.calm || !Random::new(self.plan.seed ^ (node as u64) << 32).chance(SAVES_NONE_PPM);
        // A takeover decides itself when it saves.
        let saves = saves && !self.plan.has_takeover();
        let checkpoint: Vec<Index> = if saves && !need.as_ref().is_some_and(|need| need.is_missing) {
            // The engine has read its log up to some committed entry.
            let upto = |shard: ShardId| {
                let (saved, commit) = (own[shard.0 as usize].0, env.oracle.commit_of(node, shard).0);
                let is_current = env.calm || env.random.chance(500_000);
                Index(if is_current { commit.max(saved) } else { env.random.between(saved, commit.max(saved)) })
            };
            shards().map(upto).collect()
        } else {
            let first = env.random.below(self.plan.nodes as u64) as usize;
            let peers = (first..self.plan.nodes).chain(0..first);
            let sharing = peers
                .filter(|peer| self.watermark_tables[*peer].as_ref().is_none_or(|it| it.hints.shares_checkpoints()));
            let source = need.as_ref().and_then(|need| choose_source(need, all, sharing, has_mark));
            if source.is_none() && need.is_some_and(|need| need.asks_for_save(table)) {
                table.hints.fetched_bytes.store(ASKS_FOR_SAVE, Ordering::Relaxed);
            }
            let Some(source) = source.or_else(|| ordered_source(&table.hints, &own, all)) else { return };
            let fetched: Vec<Index> = own.iter().zip(&all[source]).map(|(own, other)| *own.max(other)).collect();
            env.oracle.counts.fetched += 1;
            self.takeovers.on_fetched(env, node, source, &fetched);
            fetched
        };
        env.oracle.counts.checkpoints += 1;
        table.set_saved(shards().zip(checkpoint.iter().copied()));
        env.oracle.checkpoints[node] = checkpoint;
    }
}

/// Returns the first of these peers whose checkpoint helps most.
fn choose_source(
    need: &CheckpointNeed,
    checkpoints: &[Vec<Index>],
    peers: impl Iterator<Item = usize> + Clone,
    has_mark: bool,
) -> Option<usize> {
    let find = |wanted: CheckpointOffer| peers.clone().find(|peer| need.judge(&checkpoints[*peer]) == wanted);
    find(CheckpointOffer::Whole).or_else(|| find(CheckpointOffer::Partial).filter(|_| !has_mark))
}

/// Answers an operator's order to fetch. Returns its source, if that peer's checkpoint is new enough.
fn ordered_source(hints: &EngineHints, own: &[Index], checkpoints: &[Vec<Index>]) -> Option<usize> {
    let last: ResyncReceipt = bytemuck::cast(hints.fetch_receipt());
    let OrderedFetch { number, source } =
        hints.ordered_fetch().filter(|order| last.result_of(order.number).is_none())?;
    let source = node_index(source?);
    let is_whole = CheckpointNeed::replacing(own.to_vec()).judge(&checkpoints[source]) == CheckpointOffer::Whole;
    hints.report_fetch(bytemuck::cast(ResyncReceipt::new(number, is_whole.then_some(()).ok_or(ResyncProblem::TooOld))));
    is_whole.then_some(source)
}
