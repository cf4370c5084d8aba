//! Reports how much of the log is used, and reviews the charters in turn.

use core::time::Duration;

use super::stretch::LogStretch;
use crate::lane::context::Context;
use crate::lane::shard::Shard;
use crate::lane::{Observer, Platform};
use crate::types::Time;

/// Unchanged charters that one review visits.
const CHARTERS_PER_REVIEW: usize = 8;

#[derive(Default)]
pub(crate) struct SpaceWatch {
    /// The time after which the log knows which of its recovered entries are needed.
    recovered_at: Option<Time>,
    /// Whether a review has followed. The log counts its needed entries in the next turn.
    has_reviewed: bool,
    /// The position of the shard whose charter was reviewed last.
    reviewed: usize,
    stretch: LogStretch,
}

impl SpaceWatch {
    /// Reviews the next charters, and stores the new versions that no batch has waited for. Called once per heartbeat.
    pub(crate) fn review_charters<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>) {
        let mut unchanged = 0;
        for _ in 0..shards.len() {
            self.reviewed = (self.reviewed + 1) % shards.len();
            unchanged += usize::from(!shards[self.reviewed].review_charter(cx));
            if unchanged == CHARTERS_PER_REVIEW {
                break;
            }
        }
        cx.log.write_journal();
    }

    /// Reviews the log's space. Called once per heartbeat.
    pub(crate) fn review<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>) {
        cx.active.take_members(&mut cx.searching);
        let is_missed =
            |shard: &Shard| shard.keeper.is_for_machine() && shard.commit_samples.may_lack_commits(&shard.raft);
        cx.admission.misses_machine =
            cx.log.space().has_several_machines() && cx.timers.awake.iter().any(|at| is_missed(&shards[at]));
        self.stretch.review(shards, cx);
        if !self.has_recovered(cx) {
            return;
        }
        let is_first = !core::mem::replace(&mut self.has_reviewed, true);
        cx.log.review_space();
        if !is_first && cx.log.space().is_usage_known() {
            cx.observer.log_usage(cx.log.space().usage(), cx.clients.rejected_submits.log_full);
            if let Some(streams) = &cx.streams {
                streams.report_log_usage(&cx.log);
            }
        }
    }

    /// Whether the log has learned which of its recovered entries are needed. A wrapped log looks full until the first
    /// turn has applied the commits. With an engine, the streams must be scanned and the checkpoint found, too.
    fn has_recovered<P: Platform>(&mut self, cx: &mut Context<P>) -> bool {
        if self.recovered_at.is_none() && cx.due_streams.is_empty() {
            let wait = if cx.streams.is_some() { cx.options.election_timeout } else { Duration::ZERO };
            self.recovered_at = Some(cx.now.plus(wait));
        }
        self.recovered_at.is_some_and(|at| cx.now >= at)
    }
}

/// Reports to the gateway which shards need a release. Writes of other shards change that.
pub(crate) fn report_due_releases<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    let first = shards.partition_point(|shard| !cx.is_reserved(shard.id));
    shards[first..].iter_mut().for_each(|shard| shard.subscribers.report_leadership(cx, shard.id, &shard.raft));
}
