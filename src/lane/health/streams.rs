//! Tells the lane of shard 0 whether this lane could serve an engine.

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::shard::Shard;
use crate::raft::Fitness;
use crate::types::Time;
use crate::watermark::REGISTRY_SHARD;

/// Election timeouts without a known leader after which a lane counts as cut off.
const CUT_OFF_TIMEOUTS: u32 = 8;

#[derive(Default)]
pub(super) struct StreamFitness {
    published: Fitness,
    leaderless_since: Option<Time>,
}

impl StreamFitness {
    /// Publishes the worst fitness of the lane's streams. Called once per heartbeat.
    pub(super) fn review<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>) {
        // An engine's streams are the first shards.
        let Some((first, hints)) = shards.first().and_then(|it| Some((it, cx.engine_hints(it.id)?))) else { return };
        // The notes on engines travel in the lane of shard 0, so its peers notice by themselves that it is cut off.
        let is_leaderless = first.id != REGISTRY_SHARD && first.raft.leader().is_none();
        self.leaderless_since = is_leaderless.then(|| self.leaderless_since.unwrap_or(cx.now));
        let patience = CUT_OFF_TIMEOUTS * cx.options.election_timeout;
        let is_cut_off = self.leaderless_since.is_some_and(|since| cx.now.since(since) >= patience);
        let of_lane = if is_cut_off { Fitness::Stalled } else { first.raft.fitness() };
        // A damaged shard does not rest.
        let awake = cx.timers.awake.iter().map(|at| &shards[at]);
        let worse = awake.filter(|shard| shard.raft.fitness() > of_lane && cx.engine_hints(shard.id).is_some());
        let fitness = worse.map(|shard| shard.raft.fitness()).max().unwrap_or(of_lane);
        let before = core::mem::replace(&mut self.published, fitness);
        if before != fitness {
            hints.impaired_lanes.update(before != Fitness::Fit, fitness != Fitness::Fit);
            hints.stalled_lanes.update(before == Fitness::Stalled, fitness == Fitness::Stalled);
            cx.engines.wake();
        }
    }
}
