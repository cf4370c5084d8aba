//! The engine's streams in this lane: their positions, control records (`leader`) and subscribers.
//!
//! The lane scans the committed headers of its streams and publishes their positions in the node's [`WatermarkTable`].
//! Other lanes and programs on this host read them there. All decisions depend only on committed entries, in log order:
//! see [`crate::watermark`]. A lane without a table has no streams.
//!
//! A commit wakes no other lane. A blocked lane therefore polls the table every [`TABLE_POLL_PERIOD`] for
//! registrations, ends of epochs and watermarks of other lanes. The lane's own commits never wait for that poll.

mod confirm;
pub(super) mod engines;
mod moves;

use core::time::Duration;

use super::Platform;
use super::context::Context;
use super::context::shard_set::ShardSet;
use super::context::streams::{LaneStreams, last_dropped};
use super::shard::Shard;
use crate::io::Disk;
use crate::log::Log;
use crate::types::Stamp;
use crate::watermark::REGISTRY_SHARD;
use crate::watermark::table::StreamsSummary;

const TABLE_POLL_PERIOD: Duration = Duration::from_millis(5);

/// The time between two reports of progress to quiet subscribers.
const PROGRESS_PERIOD: Duration = Duration::from_millis(20);

/// Scans the committed entries of the streams, appends the control records that their leaders owe, and notifies the
/// subscribers. Visits only streams of active shards, and those that a change of the table concerns.
pub(crate) fn update<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    let Some(mut streams) = cx.streams.take() else { return };
    streams.next_poll = cx.now.plus(TABLE_POLL_PERIOD);
    let mut visited = core::mem::take(&mut streams.visited);
    core::mem::swap(&mut visited, &mut cx.due_streams);
    visited.insert_members(&cx.active);
    for at in visited.iter() {
        streams.scan(&mut shards[at], cx);
    }
    streams.read_table(shards, &mut cx.log, &mut visited);
    let reports_progress = cx.now >= streams.next_progress;
    if reports_progress {
        streams.next_progress = cx.now.plus(PROGRESS_PERIOD.min(cx.options.heartbeat));
        visited.take_members(&mut streams.unreported);
    }
    for at in visited.iter() {
        let shard = &mut shards[at];
        shard.append_due_controls(cx, &streams);
        let is_followed = !shard.subscribers.is_empty() && !cx.is_reserved(shard.id);
        if is_followed {
            let status = shard.stream.status(&shard.raft, &streams, cx.drain.has_started());
            if shard.subscribers.notify(&mut cx.clients, &streams.table, status, reports_progress) {
                streams.unreported.insert(at);
            }
        }
        if !is_followed || (shard.id != REGISTRY_SHARD && !shard.subscribers.has_prompt()) {
            streams.subscribed.remove(at);
        }
    }
    visited.clear();
    streams.visited = visited;
    cx.streams = Some(streams);
    if let Some(first) = shards.first_mut() {
        first.serve_early_claim(cx);
    }
}

/// Tells the log how far the last [`update`] has scanned. No reply waits for that.
pub(crate) fn release_scanned<P: Platform>(shards: &[Shard], cx: &mut Context<P>) {
    let Some(streams) = &mut cx.streams else { return };
    while let Some(at) = streams.unreleased.pop() {
        streams.release(&shards[at], &mut cx.log);
    }
}

impl LaneStreams {
    fn scan<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        let commit = shard.raft.commit();
        if shard.stream.reported() >= commit {
            return;
        }
        if !shard.stream.advance(commit, &mut cx.log, self) {
            // More entries are in memory, or being read from the disk.
            cx.due_streams.insert(shard.position);
        }
        self.unreleased.push(shard.position);
    }

    /// Lets the log drop the scanned entries that nobody needs.
    fn release<D: Disk>(&self, shard: &Shard, log: &mut Log<D>) {
        let reported = shard.stream.reported();
        log.set_saved(shard.id, self.table.saved(shard.id).min(reported));
        log.set_committed(shard.id, reported);
    }

    /// Reads the table if it has changed. Adds the streams to `visited` that the change concerns.
    fn read_table<D: Disk>(&mut self, shards: &mut [Shard], log: &mut Log<D>, visited: &mut ShardSet) {
        // Ending an epoch takes time, which changes no table.
        let was_closing = self.closing;
        if was_closing {
            visited.insert_all();
        }
        let version = self.table.version();
        if version == self.table_version {
            return;
        }
        self.table_version = version;
        let checkpoints = self.table.checkpoints();
        if self.checkpoints != checkpoints {
            self.checkpoints = checkpoints;
            for shard in &*shards {
                self.release(shard, log);
                // The newest checkpoint may have been deleted. Otherwise a leader's higher requirement must stay.
                let dropped = last_dropped(log, shard.id);
                if self.table.saved(shard.id) < dropped {
                    self.covers(log, shard.id, dropped);
                }
            }
        }
        let open = self.table.open_epoch();
        if self.published_epoch != open {
            self.published_epoch = open;
            for shard in shards {
                shard.stream.begin_epoch(open, &self.table);
            }
            visited.insert_all();
        }
        let StreamsSummary { epoch, registered, is_closing, watermark } = self.tracker.summary(&self.table);
        self.closing = is_closing && epoch == open;
        if self.closing != was_closing || self.registered != registered {
            self.registered = registered;
            visited.insert_all();
        }
        // Subscribers must know the end of an epoch before a watermark of the next one. `Stamp::MAX` has no epoch.
        if watermark > self.watermark && (watermark.epoch <= open || watermark == Stamp::MAX) {
            self.watermark = watermark;
            visited.insert_members(&self.subscribed);
        }
    }
}
