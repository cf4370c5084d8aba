//! A shard as an engine's stream: the position that its committed entries give it.

mod bundles;
mod leader;
mod term;

use alloc::vec::Vec;

use self::term::StreamLeader;
use crate::io::Disk;
use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::context::streams::{LaneStreams, last_dropped};
use crate::limits::APPEND_BYTES_MAX;
use crate::log::Log;
use crate::log::record::{RecordHeader, RecordKind};
use crate::raft::{Role, Span};
use crate::types::{Epoch, Index, ShardId, Stamp};
use crate::watermark::encoding::{self, RecordBound};
use crate::watermark::epochs::Registry;
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, REGISTRY_SHARD, StreamBase, StreamPosition};

/// Headers of one stream that are scanned in one turn.
const HEADERS_PER_TURN: u64 = 4096;

#[derive(Default)]
pub(crate) struct ShardStream {
    shard: ShardId,
    position: StreamPosition,
    /// The last committed entry that was scanned. After a restart, the commit index may be behind it for a while.
    scanned: Index,
    /// The last scanned entry that is no no-op.
    last_used: Index,
    /// A scanned stand-in for a lost entry, until the node has requested a checkpoint that covers it.
    stand_in: Option<Index>,
    /// No scanned record has a later stamp.
    last_record: Stamp,
    /// The bound on the records at the last drop. A transaction reader needs it to pass over a dropped promise.
    dropped: RecordBound,
    /// Committed and scanned entries that were reported to the log.
    reported: Index,
    /// The position lacks the ends of earlier epochs, so it is not published before this one has opened here.
    published_from: Epoch,
    idle: Option<IdleState>,
    leader: Option<StreamLeader>,
}

/// The state of a stream whose log may drop no-ops after the last used entry. Bases among these no-ops carry it. A
/// later state names a later used entry, so the base would require a checkpoint of the no-ops, which no node has.
struct IdleState {
    scanned: Index,
    last_used: Index,
    encoded: Vec<u8>,
}

impl ShardStream {
    pub(super) fn new(shard: ShardId) -> ShardStream {
        ShardStream { shard, ..ShardStream::default() }
    }

    pub(super) fn is_open(&self) -> bool {
        self.position.is_open()
    }

    pub(super) fn scanned(&self) -> Index {
        self.scanned
    }

    /// Returns the last entry that is committed and scanned.
    pub(crate) fn reported(&self) -> Index {
        self.reported
    }

    pub(crate) fn dropped(&self) -> &RecordBound {
        &self.dropped
    }

    /// Continues with the state in the base of the shard's log, if the log has one. `at` is the shard's position.
    pub(crate) fn restore<P: Platform>(&mut self, cx: &mut Context<P>, at: usize) {
        let Some(streams) = &mut cx.streams else { return };
        let Some(base) = StreamBase::decode(cx.log.shard(self.shard).base_state()) else { return };
        // Without a checkpoint of the dropped entries, this node could not rebuild the engine's tables.
        let dropped = last_dropped(&cx.log, self.shard);
        if !streams.covers(&cx.log, self.shard, dropped) {
            streams.table.note_once_saved(self.shard, dropped);
        }
        let StreamBase { scanned, last_used, open_epoch, position, registry } = base;
        let is_idle = last_used < cx.log.first(self.shard).previous();
        self.idle =
            is_idle.then(|| IdleState { scanned, last_used, encoded: cx.log.shard(self.shard).base_state().to_vec() });
        cx.log.expect_record(self.shard, last_used);
        if scanned < self.scanned {
            // The leader has dropped its last segment earlier than this node has read on.
            return;
        }
        if let Some(registry) = registry {
            streams.table.restore(&registry);
            streams.registry = registry;
        }
        self.last_record = position.last();
        self.position = position;
        self.scanned = scanned;
        self.last_used = last_used;
        self.published_from = open_epoch;
        self.publish(&streams.table);
        cx.due_streams.insert(at);
    }

    /// Handles a change of leadership. `last` is a new leader's first entry.
    pub(crate) fn role_changed(&mut self, role: Role, last: Index) {
        self.leader = (role == Role::Leader).then(|| StreamLeader { first_index: last, ..StreamLeader::default() });
    }

    /// Returns for how many ticks of repair the next header to scan has been unreadable, if it is.
    pub(crate) fn unreadable_next<D: Disk>(&self, log: &Log<D>) -> Option<u32> {
        let shard = self.shard;
        let next = self.scanned.next();
        if next < log.first(shard) || next > log.last(shard).index {
            return None;
        }
        log.entries().unreadable_ticks(shard, next).filter(|_| log.entries().unreadable_header(shard, next).is_none())
    }

    /// Notes that the log has dropped its entries up to `before`, all of which are scanned. Returns the last entry that
    /// a checkpoint must cover now.
    pub(crate) fn note_drop(&mut self, before: Index) -> Index {
        self.dropped = RecordBound { through: self.scanned, stamp: self.last_record };
        self.idle.as_ref().map_or(self.last_used, |idle| idle.last_used).min(before)
    }

    /// Publishes the position in an epoch that has just opened.
    pub(crate) fn begin_epoch(&mut self, open: Epoch, table: &WatermarkTable) {
        self.position.discard_ends_before(open);
        self.publish(table);
    }

    fn publish(&self, table: &WatermarkTable) {
        if table.open_epoch() >= self.published_from {
            table.publish(self.shard, &self.position);
        }
    }

    /// Appends the stream's state, for a base of its log after any entry up to `through`.
    pub(crate) fn encode_base(&mut self, streams: &LaneStreams, through: Index, into: &mut Vec<u8>) {
        self.idle.take_if(|idle| idle.scanned < through);
        match &self.idle {
            Some(idle) => into.extend_from_slice(&idle.encoded),
            None => self.encode_state(streams, into),
        }
    }

    fn encode_state(&self, streams: &LaneStreams, into: &mut Vec<u8>) {
        let open_epoch = streams.table.open_epoch().max(self.published_from);
        let registry = (self.shard == REGISTRY_SHARD).then_some(&streams.registry);
        encoding::encode_base([self.scanned, self.last_used], open_epoch, &self.position, registry, into);
    }

    /// Keeps the present state for the log's next bases, before the scan passes another used entry.
    #[cold]
    fn keep_idle_state(&mut self, streams: &LaneStreams) {
        let mut encoded = Vec::new();
        self.encode_state(streams, &mut encoded);
        self.idle = Some(IdleState { scanned: self.scanned, last_used: self.last_used, encoded });
    }

    /// Follows the commit index, and publishes the position. Returns whether it has reached that index.
    #[inline]
    pub(crate) fn advance<D: Disk>(&mut self, commit: Index, log: &mut Log<D>, streams: &mut LaneStreams) -> bool {
        debug_assert!(self.reported <= self.scanned, "shard {}: the log may drop only scanned entries", self.shard);
        if log.shard(self.shard).last_droppable() > self.last_used && !log.shard(self.shard).needs_release() {
            self.keep_idle_state(streams);
        }
        let LaneStreams { table, registry, .. } = streams;
        let is_registry = self.shard == REGISTRY_SHARD;
        let has_moved = self.scan(commit, log, |position, control, header| {
            if is_registry {
                registry.declare_bundles(header.declared_streams().unwrap_or(0));
                apply_registration(registry, table, position, control);
            }
            position.apply(control);
        });
        if has_moved {
            self.publish(table);
        }
        if let Some(lost) = self.stand_in.take() {
            // No engine can read past it, and only the restored node has a checkpoint from the start.
            streams.covers(log, self.shard, lost);
        }
        self.reported = self.scanned.min(commit);
        self.scanned >= commit
    }

    /// Scans committed entries as far as they are in memory. Returns whether it found a control record.
    fn scan<D: Disk>(
        &mut self,
        commit: Index,
        log: &mut Log<D>,
        mut take: impl FnMut(&mut StreamPosition, &ControlRecord, &RecordHeader),
    ) -> bool {
        let shard = self.shard;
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
                } else if header.lost_through().is_some() {
                    self.stand_in = Some(Index(header.index));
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

/// Applies a control record of the registry shard, and publishes its effect before the registry stream's own position.
fn apply_registration(
    registry: &mut Registry,
    table: &WatermarkTable,
    registry_position: &StreamPosition,
    control: &ControlRecord,
) {
    registry.apply(control, registry_position);
    match *control {
        ControlRecord::Register { stream } if stream.0 < table.shards() => {
            table.register(stream, registry.floor(stream).expect("the registry has just applied the registration"));
        }
        ControlRecord::EpochClosed { epoch, last } => {
            table.close_epoch(Stamp::new(epoch, last));
            registry.forget_before(epoch);
        }
        _ => {}
    }
}
