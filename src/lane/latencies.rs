//! Latencies of the stages of a record's way.
//!
//! Each stage watches one entry at a time: the first one that is appended after it has finished with the last.
//! Measuring therefore costs a few instructions in each turn, however many records there are.
//!
//! Stages that end within a turn need another reading of the clock. They measure the entry whose commit is watched, so
//! turns without such an entry read the clock only once.

use alloc::vec::Vec;
use core::time::Duration;

use super::shard::Shard;
use crate::io::Clock;
use crate::raft::Role;
use crate::types::{EntryId, Histogram, Index, NodeId, Time};
use crate::wire::client::RecordStage;

#[derive(Default)]
pub(super) struct Latencies {
    /// How late the lane's turns began.
    turns: Histogram,
    queue: Stopwatch,
    append: Stopwatch,
    apply: Stopwatch,
    reply: Stopwatch,
    /// The stages that span turns. The disk comes first, then the commit.
    probes: Vec<Probe>,
    /// The number of probes that watch an entry.
    watching: usize,
}

/// Measures a stage that ends within a turn.
#[derive(Default)]
struct Stopwatch {
    started_at: Option<Time>,
    latencies: Histogram,
}

/// Measures a stage that a later turn finds complete.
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
    pub(super) fn new(peers: &[NodeId]) -> Latencies {
        let stages = [RecordStage::Disk, RecordStage::Commit]
            .into_iter()
            .chain(peers.iter().copied().map(RecordStage::Follower));
        let probes = stages.map(|stage| Probe { stage, watched: None, latencies: Histogram::default() }).collect();
        Latencies { probes, ..Latencies::default() }
    }

    pub(super) fn record_turn(&mut self, late: Duration) {
        self.turns.record(late);
    }

    /// Watches an entry that a follower has appended, unless its disk still works on another one.
    pub(super) fn watch_disk(&mut self, shard: usize, id: EntryId, now: Time) {
        self.watching += usize::from(self.probes[0].watch(shard, id, now));
    }

    /// Watches an entry that a leader has appended, in all stages that are free.
    pub(super) fn watch(&mut self, shard: usize, id: EntryId, now: Time) {
        if self.watching < self.probes.len() {
            if self.probes[1].watched.is_none() {
                self.queue.start(now);
            }
            let started = self.probes.iter_mut().map(|probe| usize::from(probe.watch(shard, id, now)));
            self.watching += started.sum::<usize>();
        }
    }

    /// Watches a submit that has waited for room in the log since an earlier turn.
    pub(super) fn watch_deferred(&mut self, since: Time) {
        self.queue.start(since);
    }

    /// Ends the stage [`RecordStage::Queue`]. Call it after the turn's requests.
    pub(super) fn end_queue(&mut self, clock: &impl Clock) {
        self.append.started_at = self.queue.stop(clock);
    }

    /// Ends the stage [`RecordStage::Append`]. Call it after the turn's write has started.
    pub(super) fn end_append(&mut self, clock: &impl Clock) {
        self.append.stop(clock);
    }

    /// Ends the stage [`RecordStage::Apply`], and those before it that the turn at `now` has found complete.
    pub(super) fn end_apply(&mut self, shards: &[Shard], now: Time, clock: &impl Clock) {
        if self.watching > 0 {
            self.check_probes(shards, now);
            self.reply.started_at = self.apply.stop(clock);
        }
    }

    /// Ends the stage [`RecordStage::Reply`]. Call it after the turn's replies were sent.
    pub(super) fn end_reply(&mut self, clock: &impl Clock) {
        self.reply.stop(clock);
    }

    fn check_probes(&mut self, shards: &[Shard], now: Time) {
        for probe in &mut self.probes {
            let Some(WatchedEntry { shard, id, appended_at }) = probe.watched else { continue };
            let shard = &shards[shard];
            let passed = match probe.stage {
                RecordStage::Disk => shard.durable,
                RecordStage::Follower(node) => {
                    shard.raft.progress().find(|(follower, _)| *follower == node).map_or(Index::ZERO, |it| it.1)
                }
                _ => shard.raft.commit(),
            };
            let has_passed = passed >= id.index;
            // Entries of a lost leadership may be replaced.
            if has_passed && shard.raft.term_at(id.index) == Some(id.term) {
                probe.latencies.record(now.since(appended_at));
                if probe.stage == RecordStage::Commit {
                    self.apply.start(now);
                }
            }
            let has_lost_leader = probe.stage != RecordStage::Disk && shard.raft.role() != Role::Leader;
            if has_passed || has_lost_leader || shard.raft.last().index < id.index {
                probe.watched = None;
                self.watching -= 1;
            }
        }
    }

    pub(super) fn stages(&self) -> impl Iterator<Item = (RecordStage, &Histogram)> {
        [
            (RecordStage::Turn, &self.turns),
            (RecordStage::Queue, &self.queue.latencies),
            (RecordStage::Append, &self.append.latencies),
            (RecordStage::Apply, &self.apply.latencies),
            (RecordStage::Reply, &self.reply.latencies),
        ]
        .into_iter()
        .chain(self.probes.iter().map(|probe| (probe.stage, &probe.latencies)))
    }
}

impl Stopwatch {
    /// Starts the stage. The earliest of several starts counts.
    fn start(&mut self, at: Time) {
        self.started_at = Some(self.started_at.map_or(at, |started_at| started_at.min(at)));
    }

    /// Records the latency if the stage was started, and then returns the time.
    fn stop(&mut self, clock: &impl Clock) -> Option<Time> {
        let (started_at, now) = (self.started_at.take()?, clock.now());
        self.latencies.record(now.since(started_at));
        Some(now)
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
