//! A shard as an engine's stream: the position that its committed entries give it.

mod bundles;
mod engines;
mod leader;
mod subscribers;

use alloc::vec::Vec;

use self::leader::StreamLeader;
use self::subscribers::Subscriber;
use super::Shard;
use crate::io::Disk;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::streams::last_dropped;
use crate::limits::APPEND_BYTES_MAX;
use crate::log::Log;
use crate::log::record::{RecordHeader, RecordKind};
use crate::raft::{Role, Span};
use crate::types::{Epoch, Index, ShardId, Stamp, Time};
use crate::watermark::encoding::RecordBound;
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, StreamBase, StreamPosition};

/// Headers of one stream that are scanned in one turn.
const HEADERS_PER_TURN: u64 = 4096;

#[derive(Default)]
pub(crate) struct ShardStream {
    pub(crate) position: StreamPosition,
    /// The last committed entry that was scanned. After a restart, the commit index may be behind it for a while.
    pub(crate) scanned: Index,
    /// The last scanned entry that is no no-op.
    pub(crate) last_used: Index,
    /// No scanned record has a later stamp.
    last_record: Stamp,
    /// The bound on the records at the last drop. A transaction reader needs it to pass over a dropped promise.
    pub(crate) dropped: RecordBound,
    /// Committed and scanned entries that were reported to the log.
    pub(crate) reported: Index,
    /// The position lacks the ends of earlier epochs, so it is not published before this one has opened here.
    pub(crate) published_from: Epoch,
    pub(crate) idle: Option<IdleState>,
    leader: Option<StreamLeader>,
    pub(crate) subscribers: Vec<Subscriber>,
    /// This leader does not transfer the stream to the leader of shard 0 before this time.
    pub(crate) follows_at: Time,
    /// That time for a stream that has come back. Two nodes may each take the other for the leader of shard 0.
    pub(crate) follows_again_at: Time,
    /// The first and the last time at which this leader has found its log full, while it waited for a checkpoint.
    pub(crate) full_during: Option<(Time, Time)>,
}

/// The state of a stream whose log may drop no-ops after the last used entry. Bases among these no-ops carry it. A
/// later state names a later used entry, so the base would require a checkpoint of the no-ops, which no node has.
pub(crate) struct IdleState {
    pub(crate) scanned: Index,
    pub(crate) last_used: Index,
    pub(crate) encoded: Vec<u8>,
}

impl ShardStream {
    /// Handles a change of leadership. `last` is a new leader's first entry.
    pub(crate) fn role_changed(&mut self, role: Role, last: Index) {
        self.leader = (role == Role::Leader).then(|| StreamLeader::new(last));
        self.follows_at = self.follows_again_at;
    }

    /// Returns for how many ticks of repair the next header to scan has been unreadable, if it is.
    pub(crate) fn unreadable_next<D: Disk>(&self, shard: ShardId, log: &Log<D>) -> Option<u32> {
        let next = self.scanned.next();
        if next < log.first(shard) || next > log.last(shard).index {
            return None;
        }
        log.entries().unreadable_ticks(shard, next).filter(|_| log.entries().unreadable_header(shard, next).is_none())
    }

    /// Notes that the log has dropped entries, all of which are scanned.
    pub(crate) fn note_drop(&mut self) {
        self.dropped = RecordBound { through: self.scanned, stamp: self.last_record };
    }

    pub(crate) fn publish(&self, shard: ShardId, table: &WatermarkTable) {
        if table.open_epoch() >= self.published_from {
            table.publish(shard, &self.position);
        }
    }

    /// Scans committed entries as far as they are in memory. Returns whether it found a control record.
    pub(crate) fn scan<D: Disk>(
        &mut self,
        shard: ShardId,
        commit: Index,
        log: &mut Log<D>,
        mut take: impl FnMut(&mut StreamPosition, &ControlRecord, &RecordHeader),
    ) -> bool {
        let until = Index(commit.0.min(self.scanned.0 + HEADERS_PER_TURN));
        let mut moved = false;
        while self.scanned < until {
            let next = self.scanned.next();
            let mut visit = |header: &RecordHeader| {
                if matches!(header.kind(), Some(RecordKind::Data | RecordKind::Control)) {
                    self.last_used = Index(header.index);
                }
                // Every node ignores an invalid control record alike.
                if let Ok(Some(control)) = ControlRecord::decode(header) {
                    if let ControlRecord::Data(stamp) = control {
                        self.last_record = self.last_record.max(stamp);
                    }
                    take(&mut self.position, &control, header);
                    moved = true;
                }
            };
            let count = if let Span::Ready { count, .. } = log.span(shard, next, APPEND_BYTES_MAX) {
                let count = u64::from(count).min(until.0 - next.0 + 1);
                log.entries().each_header(shard, next, count as u32, visit);
                count
            } else {
                // The scan needs no payload, so it does not wait for a repair.
                let Some(header) = log.entries().unreadable_header(shard, next) else { break };
                visit(&header);
                1
            };
            self.scanned.0 += count;
        }
        moved
    }
}

impl Shard {
    /// Continues with the state in the base of the shard's log, if the log has one.
    pub(crate) fn restore_stream<P: Platform>(&mut self, cx: &mut Context<P>) {
        let Some(streams) = &mut cx.streams else { return };
        let Some(base) = StreamBase::decode(cx.log.shard(self.id).base_state()) else { return };
        // Without a checkpoint of the dropped entries, this node could not rebuild the engine's tables.
        let dropped = last_dropped(&cx.log, self.id);
        if !streams.covers(&cx.log, self.id, dropped) {
            streams.table.note_once_saved(self.id, dropped);
        }
        let StreamBase { scanned, last_used, open_epoch, position, registry } = base;
        let is_idle = last_used < cx.log.first(self.id).previous();
        self.stream.idle =
            is_idle.then(|| IdleState { scanned, last_used, encoded: cx.log.shard(self.id).base_state().to_vec() });
        cx.log.expect_record(self.id, last_used);
        if scanned < self.stream.scanned {
            // The leader has dropped its last segment earlier than this node has read on.
            return;
        }
        if let Some(registry) = registry {
            streams.table.restore(&registry);
            streams.registry = registry;
        }
        self.stream.last_record = position.last();
        self.stream.position = position;
        (self.stream.scanned, self.stream.last_used, self.stream.published_from) = (scanned, last_used, open_epoch);
        self.stream.publish(self.id, &streams.table);
        cx.due_streams.insert(self.position);
    }
}
