//! Reports how much of the log is used, and decides whether the log may rewrite entries.
//!
//! The first rewrite gives a log format version 3, which earlier releases do not read. It waits until all members read
//! that version, so an upgrade can be taken back as long as it is incomplete. `compatible_with` holds it back, too.

use core::time::Duration;

use crate::lane::context::Context;
use crate::lane::shard::Shard;
use crate::lane::{Observer, Platform};
use crate::limits::REWRITTEN_LOG_VERSION;
use crate::types::{NodeSet, Purpose, Time};
use crate::wire::features::Feature;

/// Unchanged charters that one review visits.
const CHARTERS_PER_REVIEW: usize = 8;

#[derive(Default)]
pub(crate) struct SpaceWatch {
    /// The time after which the log knows which of its recovered entries are needed.
    recovered_at: Option<Time>,
    /// Whether a review has followed. The log counts its needed entries in the next turn.
    has_reviewed: bool,
    /// The format that the lane's data needed at the last review.
    needed_format: Option<u8>,
    /// The position of the shard whose charter was reviewed last.
    reviewed: usize,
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
        let is_missed = |shard: &Shard| shard.charter.in_force.purpose == Purpose::Machine && shard.may_lack_commits();
        cx.admission.misses_machine =
            cx.log.has_several_machines() && cx.timers.awake.iter().any(|at| is_missed(&shards[at]));
        let needed = shards.last().map_or(0, |shard| shard.needed_format(cx));
        // The start itself may have found a hole.
        let has_hole = cx.log.written_format() < cx.log.needed_format();
        if self.needed_format.replace(needed).map_or(has_hole, |before| before < needed) {
            cx.observer.way_back_ended(needed);
        }
        if !self.has_recovered(cx) {
            return;
        }
        let may_raise_version = all_members_read_rewrites(shards, cx) && cx.facts.allows_format(REWRITTEN_LOG_VERSION);
        let is_first = !core::mem::replace(&mut self.has_reviewed, true);
        cx.log.review_space(may_raise_version);
        if !is_first && cx.log.is_usage_known() {
            cx.observer.log_usage(cx.log.usage(), cx.clients.rejected_submits.log_full);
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

/// A log that this release has created has no earlier release to go back to. It waits for no member that is away,
/// because a new member may have to replace that one. Such members are saved as readers, for the time after a restart.
pub(crate) fn all_members_read_rewrites<P: Platform>(shards: &[Shard], cx: &mut Context<P>) -> bool {
    let features = cx.connected_peers.features;
    let readers = features.with(Feature::Rewrites);
    let known = readers.union(features.without(Feature::Rewrites));
    let unknown = NodeSet::from_iter(cx.options.peers.iter().copied()).difference(known);
    if cx.log.is_new() && !unknown.is_empty() && cx.with_founding(|state| state.trust_as_readers(unknown)).is_some() {
        cx.refresh_features();
    }
    let older = cx.connected_peers.features.without(Feature::Rewrites);
    let members = shards.first().map(|shard| shard.raft.members().all()).unwrap_or_default();
    let mut others = cx.options.peers.iter().copied().filter(|peer| members.is_empty() || members.contains(*peer));
    others.all(|peer| readers.contains(peer) || cx.log.is_new() && !older.contains(peer))
}

/// Reports to the gateway which shards need a release. Writes of other shards change that.
pub(crate) fn report_due_releases<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    let first = shards.partition_point(|shard| !cx.is_reserved(shard.id));
    shards[first..].iter_mut().for_each(|shard| shard.report_leadership(cx));
}
