//! The engine's streams in this lane: their positions, control records (`leader`) and subscribers.
//!
//! The lane scans the committed headers of its streams and publishes their positions in the node's [`WatermarkTable`].
//! Other lanes and programs on this host read them there. All decisions depend only on committed entries, in log order:
//! see [`crate::watermark`]. A lane without a table has no streams.
//!
//! A commit wakes no other lane. A blocked lane therefore polls the table every [`TABLE_POLL_PERIOD`] for
//! registrations, ends of epochs and watermarks of other lanes. The lane's own commits never wait for that poll.

mod leader;
mod subscribers;

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::time::Duration;

use self::leader::StreamLeader;
use self::subscribers::Subscriber;
use super::Shard;
use crate::io::Disk;
use crate::lane::Platform;
use crate::lane::context::{Context, ShardSet};
use crate::limits::{APPEND_BYTES_MAX, CHECKPOINT_FROM_PERMILLE, CHECKPOINT_OVERDUE_PERMILLE};
use crate::log::record::{RecordHeader, RecordKind};
use crate::log::{Log, Reclaim};
use crate::raft::{Role, Span};
use crate::types::{Epoch, Index, ShardId, Stamp, Time};
use crate::watermark::epochs::Registry;
use crate::watermark::table::{StreamsSummary, WatermarkTable};
use crate::watermark::tracker::WatermarkTracker;
use crate::watermark::{ControlRecord, REGISTRY_SHARD, StreamBase, StreamPosition, encoding};

/// Headers of one stream that are scanned in one turn.
const HEADERS_PER_TURN: u64 = 4096;

const TABLE_POLL_PERIOD: Duration = Duration::from_millis(5);

/// The time between two reports of progress to quiet subscribers.
const PROGRESS_PERIOD: Duration = Duration::from_millis(20);

pub(crate) struct LaneStreams {
    pub(crate) table: Arc<WatermarkTable>,
    tracker: WatermarkTracker,
    /// The table's version when it was last read.
    table_version: u64,
    /// Registrations and closed epochs. Maintained by the lane of the registry shard.
    registry: Registry,
    /// The number of registered streams when the table was last read.
    registered: usize,
    /// The number of checkpoints whose entries this lane's log may drop.
    checkpoints: u64,
    /// The largest watermark reported to subscribers.
    watermark: Stamp,
    next_poll: Time,
    /// The open epoch in which positions were last published.
    published_epoch: Epoch,
    /// Whether a stream had ended the open epoch when the table was last read.
    closing: bool,
    /// Shards whose subscribers get the moves of the watermark.
    subscribed: ShardSet,
    /// Shards whose quiet subscribers lack progress, and the time from which they get it.
    unreported: ShardSet,
    next_progress: Time,
    /// Reused by every turn.
    visited: ShardSet,
}

#[derive(Default)]
pub(crate) struct ShardStream {
    position: StreamPosition,
    /// The last committed entry that was scanned. After a restart, the commit index may be behind it for a while.
    scanned: Index,
    /// The last scanned entry that is no no-op.
    last_used: Index,
    /// Committed and scanned entries that were reported to the log.
    reported: Index,
    /// The position lacks the ends of earlier epochs, so it is not published before this one has opened here.
    published_from: Epoch,
    idle: Option<IdleState>,
    leader: Option<StreamLeader>,
    subscribers: Vec<Subscriber>,
    /// This leader does not transfer the stream to the leader of shard 0 before this time.
    pub(super) follows_at: Time,
    /// The first and the last time at which this leader has found its log full, while it waited for a checkpoint.
    pub(super) full_during: Option<(Time, Time)>,
}

/// The state of a stream whose log may drop no-ops after the last used entry. Bases among these no-ops carry it. A
/// later state names a later used entry, so the base would require a checkpoint of the no-ops, which no node has.
struct IdleState {
    scanned: Index,
    last_used: Index,
    encoded: Vec<u8>,
}

impl LaneStreams {
    pub(crate) fn new(table: Arc<WatermarkTable>, shards: usize) -> LaneStreams {
        LaneStreams {
            tracker: WatermarkTracker::new(&table),
            table,
            table_version: 0,
            registry: Registry::default(),
            registered: 0,
            checkpoints: 0,
            watermark: Stamp::ZERO,
            next_poll: Time(0),
            published_epoch: Epoch(0),
            closing: false,
            subscribed: ShardSet::new(shards),
            unreported: ShardSet::new(shards),
            next_progress: Time(0),
            visited: ShardSet::new(shards),
        }
    }

    /// Whether [`update`] has work although no shard is active.
    pub(crate) fn is_due<P: Platform>(&self, cx: &Context<P>) -> bool {
        let has_changed = self.table.version() != self.table_version;
        has_changed || self.closing || !cx.due_streams.is_empty() || cx.now >= self.next_poll
    }

    pub(crate) fn next_wake(&self) -> Time {
        self.next_poll
    }
}

impl ShardStream {
    /// Handles a change of leadership. `last` is a new leader's first entry.
    pub(crate) fn role_changed(&mut self, role: Role, last: Index) {
        self.leader = (role == Role::Leader).then(|| StreamLeader::new(last));
        self.follows_at = Time(0);
    }

    /// Returns for how many ticks of repair the next header to scan has been unreadable, if it is.
    pub(crate) fn unreadable_next<D: Disk>(&self, shard: ShardId, log: &Log<D>) -> Option<u32> {
        let next = self.scanned.next();
        if next < log.first(shard) || next > log.last(shard).index {
            return None;
        }
        log.unreadable_ticks(shard, next).filter(|_| log.unreadable_header(shard, next).is_none())
    }

    fn publish(&self, shard: ShardId, table: &WatermarkTable) {
        if table.open_epoch() >= self.published_from {
            table.publish(shard, &self.position);
        }
    }

    /// Scans committed entries as far as they are in memory. Returns whether it found a control record.
    fn scan<D: Disk>(
        &mut self,
        shard: ShardId,
        commit: Index,
        log: &mut Log<D>,
        mut take: impl FnMut(&mut StreamPosition, &ControlRecord),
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
                    take(&mut self.position, &control);
                    moved = true;
                }
            };
            let count = if let Span::Ready { count, .. } = log.span(shard, next, APPEND_BYTES_MAX) {
                let count = u64::from(count).min(until.0 - next.0 + 1);
                log.each_header(shard, next, count as u32, visit);
                count
            } else {
                // The scan needs no payload, so it does not wait for a repair.
                let Some(header) = log.unreadable_header(shard, next) else { break };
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
        let Some(base) = StreamBase::decode(cx.log.base_state(self.id)) else { return };
        // Without a checkpoint of the dropped entries, this node could not rebuild the engine's tables.
        streams.covers(&cx.log, self.id, last_dropped(&cx.log, self.id));
        let StreamBase { scanned, last_used, open_epoch, position, registry } = base;
        let is_idle = last_used < cx.log.first(self.id).previous();
        self.stream.idle =
            is_idle.then(|| IdleState { scanned, last_used, encoded: cx.log.base_state(self.id).to_vec() });
        cx.log.expect_record(self.id, last_used);
        if scanned < self.stream.scanned {
            // The leader has dropped its last segment earlier than this node has read on.
            return;
        }
        if let Some(registry) = registry {
            streams.table.restore(&registry);
            streams.registry = registry;
        }
        self.stream.position = position;
        (self.stream.scanned, self.stream.last_used, self.stream.published_from) = (scanned, last_used, open_epoch);
        self.stream.publish(self.id, &streams.table);
        cx.due_streams.insert(self.position);
    }
}

/// Returns the last entry that the shard's log has dropped, or an earlier one if only no-ops follow it.
pub(crate) fn last_dropped<D: Disk>(log: &Log<D>, shard: ShardId) -> Index {
    let before = log.first(shard).previous();
    StreamBase::decode(log.base_state(shard)).map_or(before, |base| base.last_used.min(before))
}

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
        let is_followed = !shard.stream.subscribers.is_empty() && !cx.is_reserved(shard.id);
        if is_followed && shard.notify_subscribers(cx, &streams, reports_progress) {
            streams.unreported.insert(at);
        }
        if !is_followed || (shard.id != REGISTRY_SHARD && !shard.stream.has_prompt_subscriber()) {
            streams.subscribed.remove(at);
        }
    }
    visited.clear();
    streams.visited = visited;
    cx.streams = Some(streams);
}

impl LaneStreams {
    fn scan<P: Platform>(&mut self, shard: &mut Shard, cx: &mut Context<P>) {
        let commit = shard.raft.commit();
        if shard.stream.reported >= commit {
            return;
        }
        if cx.log.last_droppable(shard.id) > shard.stream.last_used && !cx.log.needs_release(shard.id) {
            self.keep_idle_state(shard);
        }
        let LaneStreams { table, registry, .. } = self;
        let is_registry = shard.id == REGISTRY_SHARD;
        let has_moved = shard.stream.scan(shard.id, commit, &mut cx.log, |position, control| {
            if is_registry {
                apply_registration(registry, table, position, control);
            }
            position.apply(control);
        });
        if has_moved {
            shard.stream.publish(shard.id, table);
        }
        shard.stream.reported = shard.stream.scanned.min(commit);
        self.release(shard, &mut cx.log);
        if shard.stream.scanned < commit {
            // More entries are in memory, or being read from the disk.
            cx.due_streams.insert(shard.position);
        }
    }

    /// Keeps the present state for the log's next bases, before the scan passes another used entry.
    #[cold]
    fn keep_idle_state(&self, shard: &mut Shard) {
        let ShardStream { scanned, last_used, .. } = shard.stream;
        let mut encoded = Vec::new();
        self.encode_state(shard, &mut encoded);
        shard.stream.idle = Some(IdleState { scanned, last_used, encoded });
    }

    /// Lets the log drop the scanned entries that nobody needs.
    fn release<D: Disk>(&self, shard: &mut Shard, log: &mut Log<D>) {
        let reported = shard.stream.reported;
        log.set_saved(shard.id, self.table.saved(shard.id).min(reported));
        log.set_committed(shard.id, reported);
        shard.stream.idle.take_if(|idle| idle.scanned < log.last_droppable(shard.id));
    }

    /// Appends the state of a shard's stream, for the base of its log.
    pub(crate) fn encode_base(&self, shard: &Shard, into: &mut Vec<u8>) {
        match &shard.stream.idle {
            Some(idle) => into.extend_from_slice(&idle.encoded),
            None => self.encode_state(shard, into),
        }
    }

    fn encode_state(&self, shard: &Shard, into: &mut Vec<u8>) {
        let ShardStream { position, scanned, last_used, published_from, .. } = &shard.stream;
        let open_epoch = self.table.open_epoch().max(*published_from);
        let registry = (shard.id == REGISTRY_SHARD).then_some(&self.registry);
        encoding::encode_base([*scanned, *last_used], open_epoch, position, registry, into);
    }

    /// Checks the state of a stream whose log begins after `before`. Returns the last entry that a checkpoint must
    /// cover before this node's log can begin there, or `None` if the state is malformed.
    pub(crate) fn check_base(shard: ShardId, before: Index, state: &[u8]) -> Option<Index> {
        let base = StreamBase::decode(state)?;
        let is_valid = base.scanned >= before && base.registry.is_some() == (shard == REGISTRY_SHARD);
        is_valid.then_some(base.last_used.min(before))
    }

    /// Returns whether this node's disk needs no entry of the shard up to `through`, because a checkpoint covers them.
    /// If not, the node requests one.
    pub(crate) fn covers<D: Disk>(&self, log: &Log<D>, shard: ShardId, through: Index) -> bool {
        if log.reclaim() == Reclaim::Oldest || log.needs_release(shard) {
            return true;
        }
        self.table.require_checkpoint(shard, through);
        self.table.saved(shard) >= through
    }

    /// Notes that the log has dropped the shard's entries up to `before`.
    pub(crate) fn on_dropped<D: Disk>(&self, log: &Log<D>, shard: &Shard, before: Index) {
        let last_used = shard.stream.idle.as_ref().map_or(shard.stream.last_used, |idle| idle.last_used);
        self.covers(log, shard.id, last_used.min(before));
    }

    /// Requests a newer checkpoint if most of the log is filled with entries that none on this disk covers, or if the
    /// log is damaged. Requests it earlier if no engine saves checkpoints on this node.
    pub(crate) fn report_log_usage<D: Disk>(&self, log: &Log<D>) {
        let from = if self.table.hints.wants_copy() { CHECKPOINT_FROM_PERMILLE } else { CHECKPOINT_OVERDUE_PERMILLE };
        if log.age_permille(None) >= from || log.is_damaged() {
            self.table.report_log_filling();
        }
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
            for shard in &mut *shards {
                self.release(shard, log);
                // The newest checkpoint may have been deleted.
                self.covers(log, shard.id, last_dropped(log, shard.id));
            }
        }
        let open = self.table.open_epoch();
        if self.published_epoch != open {
            self.published_epoch = open;
            for shard in shards {
                shard.stream.position.discard_ends_before(open);
                shard.stream.publish(shard.id, &self.table);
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
