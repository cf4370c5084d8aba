//! Passes the facts about each shard to [`crate::log::space`], and counts the bytes that the shards need.

use crate::io::Disk;
use crate::log::Log;
use crate::log::format::record::{RecordHeader, RecordKind};
use crate::log::shards::ShardLog;
use crate::log::space::retention::RetentionEvent;
use crate::log::space::room::is_oversized;
use crate::types::{Index, KeepRule, Purpose, ShardId};

/// The bytes that one shard needs.
#[derive(Debug, Default)]
pub(in crate::log) struct ShardNeed {
    /// Length of the entries after `after`. Appends add to it.
    pub(in crate::log) bytes: u64,
    after: Option<Index>,
    /// Length of the entries with which this leader has drawn on a full log's reserve since the shard's last release.
    pub(in crate::log) drawn_bytes: u64,
    /// Whether the log's number of machines includes the shard.
    pub(in crate::log) is_counted: bool,
    /// Room that the log keeps for the next state of the shard's machine.
    pub(in crate::log) state_room_bytes: u64,
    /// That room if the machine is oversized, or else 0.
    pub(in crate::log) oversized_bytes: u64,
}

impl ShardNeed {
    /// Notes that the shard's extents have changed.
    pub(in crate::log) fn invalidate(&mut self) {
        self.after = None;
    }
}

impl ShardLog {
    /// Returns the length of the entries that may not be dropped. Visits their extents only if they have changed.
    fn count_needed(&mut self) -> u64 {
        let after = self.retention.droppable();
        if self.need.after != Some(after) {
            let in_memory = self.memory_extents.iter().rev().take_while(|extent| extent.end() > after.next().0);
            let on_disk = self.disk_extents.iter().rev().take_while(|extent| extent.last().index > after);
            let lengths = on_disk.map(|extent| extent.starting_at(after.next().0).entry_bytes);
            let bytes = lengths.chain(in_memory.map(|extent| extent.len_bytes)).map(u64::from).sum();
            self.need.bytes = bytes;
            self.need.after = Some(after);
        }
        self.need.bytes
    }
}

impl<D: Disk> Log<D> {
    /// Reports that the shard's entries up to `commit` are committed. Those that [`Log::reclaim`] allows may then be
    /// dropped. They can be read until their segment is overwritten.
    pub fn set_committed(&mut self, shard: ShardId, commit: Index) {
        let position = self.shards.position_of(shard);
        let log = &mut self.shards.logs[position];
        assert!(commit <= log.last.index, "shard {shard}: commit {commit} is after the last entry {}", log.last);
        log.committed = log.committed.max(commit);
        self.update_retention(position, RetentionEvent::Applied(commit));
    }

    /// Reports that the cluster has released the shard's entries up to `through`, which must be committed.
    pub fn set_released(&mut self, shard: ShardId, through: Index) {
        let position = self.shards.position_of(shard);
        let log = &self.shards.logs[position];
        assert!(through <= log.last.index, "shard {shard}: releasing {through} after the last entry {}", log.last);
        if through > log.retention.droppable() {
            self.needed.count_soon();
        }
        // Every heartbeat repeats the released index.
        if through > log.retention.droppable().min(log.retention.released) {
            self.update_retention(position, RetentionEvent::Released(through));
            self.shards.logs[position].need.drawn_bytes = 0;
        }
    }

    /// Reports that a checkpoint on this node's disk covers the shard's entries up to `through`, which must be
    /// committed. If that is less than before, because a checkpoint was deleted, the log keeps what it still holds.
    pub fn set_saved(&mut self, shard: ShardId, through: Index) {
        self.update_retention(self.shards.position_of(shard), RetentionEvent::Saved(through));
    }

    /// Reports that the shard's entry at `index` is a record, although the log may not have it yet. No-ops before it
    /// then stay as long as that record would.
    pub(crate) fn expect_record(&mut self, shard: ShardId, index: Index) {
        let position = self.shards.position_of(shard);
        let retention = &mut self.shards.logs[position].retention;
        retention.expected_data = retention.expected_data.max(index);
    }

    /// Sets the rule by which the log drops the shard's entries. Returns whether that is another rule.
    pub(crate) fn set_rule(&mut self, shard: ShardId, rule: KeepRule) -> bool {
        let is_other = self.shard(shard).rule() != rule;
        if is_other {
            self.update_retention(self.shards.position_of(shard), RetentionEvent::Rule(rule));
            self.needed.count_soon();
        }
        is_other
    }

    #[inline]
    pub(in crate::log) fn update_retention(&mut self, position: usize, event: RetentionEvent) {
        let log = &mut self.shards.logs[position];
        let droppable = log.retention.droppable();
        log.retention.update(event, log.before.index);
        if log.retention.droppable() < droppable {
            self.writer.keep_from(self.writer.head().first as u32);
            self.reclaim.search_again();
        }
        self.needed.is_stale = true;
        self.update_state_room(position);
    }

    /// Notes an appended entry. A release counts at once, because its leader has checked that its entries are
    /// committed.
    #[inline]
    pub(in crate::log) fn note_appended(&mut self, position: usize, header: &RecordHeader) {
        self.shards.logs[position].note_entry(header);
        self.update_state_room(position);
        if header.kind() == Some(RecordKind::Release) {
            let retention = &mut self.shards.logs[position].retention;
            retention.released = retention.released.max(Index(header.serial));
        }
    }

    /// Computes the room for the next state of the shard's machine again, if the shard has a state or had one.
    #[inline(always)]
    pub(in crate::log) fn update_state_room(&mut self, position: usize) {
        let log = &self.shards.logs[position];
        if log.need.is_counted || log.holds_state() || log.retention.charter.purpose == Purpose::Machine {
            self.count_state_room(position);
        }
    }

    #[inline(never)]
    fn count_state_room(&mut self, position: usize) {
        let log = &mut self.shards.logs[position];
        let holds_state = log.holds_state();
        let is_machine = holds_state || log.retention.charter.purpose == Purpose::Machine;
        self.needed.machines = self.needed.machines - usize::from(log.need.is_counted) + usize::from(is_machine);
        log.need.is_counted = is_machine;
        let counted_bytes = log.count_needed();
        let needed_bytes = if holds_state { counted_bytes } else { 0 };
        let room_bytes = log.retention.state_room_bytes(needed_bytes, self.writer.head().total_bytes());
        self.needed.states_bytes = self.needed.states_bytes - log.need.state_room_bytes + room_bytes;
        log.need.state_room_bytes = room_bytes;
        let oversized_bytes =
            if is_oversized(needed_bytes, room_bytes, self.writer.head().limit_bytes()) { room_bytes } else { 0 };
        self.needed.oversized_bytes = self.needed.oversized_bytes - log.need.oversized_bytes + oversized_bytes;
        log.need.oversized_bytes = oversized_bytes;
    }

    /// Returns whether the shard needs an entry after which about a quarter of the log was written.
    pub fn pins_old_segment(&self, shard: ShardId) -> bool {
        let log = &self.shards.logs[self.shards.position_of(shard)];
        let old = self.writer.head().next.segment.checked_sub(self.writer.head().segments_allowed().div_ceil(4) as u32);
        old.and_then(|old| log.last_through_segment(old)).is_some_and(|last| log.retention.droppable() < last.index)
    }

    /// Counts the needed bytes. Visits every shard.
    pub(super) fn count_needed(&mut self) {
        let mut bytes = 0;
        let mut most_bytes = 0;
        for position in 0..self.shards.logs.len() {
            self.update_state_room(position);
            let log = &mut self.shards.logs[position];
            let shard_bytes = log.count_needed();
            bytes += shard_bytes;
            if shard_bytes + log.need.state_room_bytes > most_bytes {
                most_bytes = shard_bytes + log.need.state_room_bytes;
                self.needed.blamed = position;
            }
        }
        // A machine needs its old entries, so only its length counts against it.
        if let Some(oldest) = self.pinned_by().map(|shard| self.shards.position_of(shard))
            && self.shards.logs[oldest].need.bytes > bytes / 8
            && !self.shards.logs[oldest].holds_state()
        {
            self.needed.blamed = oldest;
        }
        let open_bytes = self.writer.open_batch().map_or(0, |(_, len_bytes)| len_bytes as u64);
        self.needed.set_count(bytes, open_bytes, &self.writer.head().lengths());
    }
}
