//! Latencies of the stages of a record's way.
//!
//! Each stage watches one entry at a time: the first one that is appended after it has finished with the last.
//! Measuring therefore costs a few instructions in each turn, however many records there are.
//!
//! Stages that end within a turn need another reading of the clock, for which the record waits. They therefore measure
//! an entry whose commit is watched only once in [`DETAIL_PERIOD`]. A latency is recorded after the entry's frames or
//! replies have left.

use alloc::vec::Vec;
use core::time::Duration;

use crate::io::Clock;
use crate::raft::{Raft, Role};
use crate::types::pace::{BulkPace, CommitBudget};
use crate::types::{EntryId, Histogram, Index, NodeId, Time};
use crate::wire::client::RecordStage;

/// The shortest time between two entries whose stages within a turn are measured.
const DETAIL_PERIOD: Duration = Duration::from_micros(500);

#[derive(Default)]
pub(crate) struct Latencies {
    /// How late the lane's turns began.
    turns: Histogram,
    queue: Histogram,
    append: Histogram,
    apply: Histogram,
    reply: Histogram,
    /// Whether the stages within a turn measure the entry whose commit is watched.
    is_detailed: bool,
    next_detail: Time,
    /// The start of the stage [`RecordStage::Queue`], if it runs.
    queued_at: Option<Time>,
    /// The last end of the stage [`RecordStage::Queue`].
    accepted_at: Time,
    /// The last time at which outcomes were ready while a commit was watched.
    applied_at: Time,
    /// The last time at which replies had been sent while an entry was watched.
    replied_at: Time,
    /// The stages that span turns. The disk comes first, then the commit.
    probes: Vec<Probe>,
    /// The number of probes that watch an entry.
    watching: usize,
    pub(crate) catch_up: CatchUpPace,
}

/// The rate at which a lane sends old entries beyond its own load, and requests copies for repairs. It follows the
/// stage [`RecordStage::Commit`].
#[derive(Default)]
pub(crate) struct CatchUpPace {
    pub(crate) is_running: bool,
    pub(crate) pace: BulkPace,
    budget: CommitBudget,
    committed_at: Option<Time>,
}

impl CatchUpPace {
    fn on_commit(&mut self, now: Time, took: Duration) {
        self.committed_at = Some(now);
        if self.budget.record(now, took, self.is_running && !self.pace.is_slowest()) {
            // The rounds for the log's growth are not paced.
            self.pace.give_way(now, 0);
        }
    }

    /// Whether the lane has committed nothing for this long, so that a catch-up disturbs nobody.
    pub(crate) fn is_idle(&self, now: Time, period: Duration) -> bool {
        self.committed_at.is_none_or(|at| now.since(at) > period)
    }
}

/// Measures a stage that a later input of the lane completes.
struct Probe {
    stage: RecordStage,
    watched: Option<WatchedEntry>,
    latencies: Histogram,
}

struct WatchedEntry {
    /// Position of its shard.
    shard: usize,
    id: EntryId,
    appended_at: Time,
}

impl Latencies {
    pub(crate) fn new(peers: &[NodeId]) -> Latencies {
        let stages = [RecordStage::Disk, RecordStage::Commit]
            .into_iter()
            .chain(peers.iter().copied().map(RecordStage::Follower));
        let probes = stages.map(|stage| Probe { stage, watched: None, latencies: Histogram::default() }).collect();
        Latencies { probes, ..Latencies::default() }
    }

    pub(crate) fn add_peer(&mut self, id: NodeId) {
        self.probes.push(Probe { stage: RecordStage::Follower(id), watched: None, latencies: Histogram::default() });
    }

    pub(crate) fn record_turn(&mut self, late: Duration) {
        self.turns.record(late);
    }

    /// Watches an entry that a follower has appended, unless its disk still works on another one.
    pub(crate) fn watch_disk(&mut self, shard: usize, id: EntryId, now: Time) {
        self.watching += usize::from(self.probes[0].watch(shard, id, now));
    }

    /// Watches an entry that a leader has appended, in all stages that are free.
    pub(crate) fn watch(&mut self, shard: usize, id: EntryId, now: Time) {
        if self.watching < self.probes.len() {
            if self.probes[1].watched.is_none() {
                self.is_detailed = now >= self.next_detail;
                if self.is_detailed {
                    self.next_detail = now.plus(DETAIL_PERIOD);
                    self.start_queue(now);
                }
            }
            let started = self.probes.iter_mut().map(|probe| usize::from(probe.watch(shard, id, now)));
            self.watching += started.sum::<usize>();
        }
    }

    /// Watches a submit that has waited for room in the log since an earlier turn.
    pub(crate) fn watch_deferred(&mut self, since: Time) {
        self.start_queue(since);
    }

    /// Starts the stage [`RecordStage::Queue`]. The earliest of several starts counts.
    fn start_queue(&mut self, at: Time) {
        self.queued_at = Some(self.queued_at.map_or(at, |queued_at| queued_at.min(at)));
    }

    /// Ends the stage [`RecordStage::Queue`]. Call it after the turn's requests.
    pub(crate) fn end_queue(&mut self, clock: &impl Clock) {
        if self.queued_at.is_some() {
            self.accepted_at = clock.now();
        }
    }

    /// Ends the stage [`RecordStage::Append`]. Call it after the frames and the write of these requests.
    pub(crate) fn end_append(&mut self, clock: &impl Clock) {
        if let Some(queued_at) = self.queued_at.take() {
            self.append.record(clock.now().since(self.accepted_at));
            self.queue.record(self.accepted_at.since(queued_at));
        }
    }

    /// Ends the stage [`RecordStage::Apply`]. Call it before the replies are sent.
    pub(crate) fn end_apply(&mut self, clock: &impl Clock) {
        if self.is_detailed && self.probes[1].watched.is_some() {
            self.applied_at = clock.now();
        }
    }

    /// Ends the stage [`RecordStage::Reply`], and the stages that the last input has completed. These end when the lane
    /// polled that input: at the start of the turn, or after it had delivered the results of the previous input.
    pub(crate) fn end_reply<'a>(
        &mut self,
        shard_at: impl Fn(usize) -> (&'a Raft, Index),
        turn_began_at: Time,
        clock: &impl Clock,
    ) {
        if self.watching > 0 {
            let polled_at = core::mem::replace(&mut self.replied_at, clock.now()).max(turn_began_at);
            self.check_probes(shard_at, polled_at);
        }
    }

    fn check_probes<'a>(&mut self, shard_at: impl Fn(usize) -> (&'a Raft, Index), now: Time) {
        for probe in &mut self.probes {
            let Some(WatchedEntry { shard, id, appended_at }) = probe.watched else { continue };
            let (raft, durable) = shard_at(shard);
            let passed = match probe.stage {
                RecordStage::Disk => durable,
                RecordStage::Follower(node) => {
                    raft.progress().find(|(follower, _)| *follower == node).map_or(Index::ZERO, |it| it.1)
                }
                _ => raft.commit(),
            };
            let has_passed = passed >= id.index;
            // Entries of a lost leadership may be replaced.
            if has_passed && raft.term_at(id.index) == Some(id.term) {
                probe.latencies.record(now.since(appended_at));
                if probe.stage == RecordStage::Commit && self.is_detailed {
                    self.apply.record(self.applied_at.since(now));
                    self.reply.record(self.replied_at.since(self.applied_at));
                }
                if probe.stage == RecordStage::Commit {
                    self.catch_up.on_commit(now, now.since(appended_at));
                }
            }
            let has_lost_leader = probe.stage != RecordStage::Disk && raft.role() != Role::Leader;
            if has_passed || has_lost_leader || raft.last().index < id.index {
                probe.watched = None;
                self.watching -= 1;
            }
        }
    }

    pub(crate) fn stages(&self) -> impl Iterator<Item = (RecordStage, &Histogram)> {
        [
            (RecordStage::Turn, &self.turns),
            (RecordStage::Queue, &self.queue),
            (RecordStage::Append, &self.append),
            (RecordStage::Apply, &self.apply),
            (RecordStage::Reply, &self.reply),
        ]
        .into_iter()
        .chain(self.probes.iter().map(|probe| (probe.stage, &probe.latencies)))
    }
}

impl Probe {
    fn watch(&mut self, shard: usize, id: EntryId, now: Time) -> bool {
        let is_free = self.watched.is_none();
        if is_free {
            self.watched = Some(WatchedEntry { shard, id, appended_at: now });
        }
        is_free
    }
}
