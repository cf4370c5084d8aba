//! Flips bits on the disks of all nodes, and checks that every copy ends whole.
//!
//! A flip may hit any durable batch that a later batch proves, and any index, whether the node runs or not. A committed
//! entry keeps one whole copy. Each record and each header of a batch has one flipped bit at most.

use std::ops::Range;

use super::disk::{PlacedBytes, SimDisk};
use super::environment::{Environment, SimEvent};
use super::proofs::POOL;
use super::sectors::LostPart;
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::io::DiskWrite;
use crate::log::decay::scrub;
use crate::log::record::{self, RecordHeader};
use crate::log::verify::{LogEnd, verify};
use crate::types::{EntryId, Index, ShardId};

/// Length of the header of a batch, and of a record.
const HEADER_BYTES: usize = 64;

/// Election timeouts within which a scrubbed log must be whole.
const REPAIR_TIMEOUTS: u64 = 200;

/// The writes of a disk that a flip may hit, and the flips so far.
#[derive(Default)]
pub(super) struct RotState {
    batches: Vec<WrittenBatch>,
    /// Segment and offset of each index.
    indexes: Vec<(u64, usize)>,
    flips: Vec<BitFlip>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct WrittenBatch {
    pub(super) sequence: u64,
    /// The last batch that this batch proves.
    durable: u64,
    pub(super) segment: u64,
    pub(super) offset: usize,
    /// Length of the header and the records.
    pub(super) len_bytes: usize,
    /// Offset after the batch's padding.
    pub(super) end: usize,
}

#[derive(Clone, Debug)]
struct BitFlip {
    batch: WrittenBatch,
    /// The header or the record with the flip, in the batch.
    part: Range<usize>,
    at: usize,
    original: u8,
    /// The entry, if the flip is in its payload.
    entry: Option<(ShardId, EntryId)>,
}

impl RotState {
    /// Forgets the batches that a crash has orphaned, because a write with their sequence starts.
    pub(super) fn start_write(&mut self, write: &DiskWrite) {
        self.cut_off(write.sequence.0 - 1);
    }

    /// Forgets the batches after this sequence.
    pub(super) fn cut_off(&mut self, last: u64) {
        self.batches.retain(|batch| batch.sequence <= last);
    }

    pub(super) fn finish_write(&mut self, write: PlacedBytes<'_>) {
        let PlacedBytes { sequence, segment, offset, .. } = write;
        if sequence == u64::MAX {
            self.indexes.push((segment, offset));
        } else if sequence < u64::MAX - 1 {
            let durable = bytemuck::pod_read_unaligned(&write.bytes[32..40]);
            let len_bytes = HEADER_BYTES + bytemuck::pod_read_unaligned::<u32>(&write.bytes[48..52]) as usize;
            let end = offset + write.bytes.len();
            self.batches.push(WrittenBatch { sequence, durable, segment, offset, len_bytes, end });
        }
    }

    pub(super) fn forget_segment(&mut self, segment: u64) {
        self.batches.retain(|batch| batch.segment != segment);
        self.indexes.retain(|index| index.0 != segment);
        self.flips.retain(|flip| flip.batch.segment != segment);
    }

    /// Returns the batches that have ever had a flipped bit.
    pub(super) fn flipped(&self) -> impl Iterator<Item = WrittenBatch> {
        self.flips.iter().map(|flip| flip.batch)
    }

    /// Returns the batches in the newest segment, in their order.
    pub(super) fn newest(&self) -> Vec<WrittenBatch> {
        let segment = self.batches.iter().map(|batch| batch.segment).max();
        let mut batches: Vec<_> = self.batches.iter().copied().filter(|batch| Some(batch.segment) == segment).collect();
        batches.sort_by_key(|batch| batch.sequence);
        batches
    }

    /// Returns the batches with a proof that no crash can take.
    pub(super) fn proven(&self) -> Vec<WrittenBatch> {
        self.proven_through(u64::MAX)
    }

    /// Like [`RotState::proven`], if the log loses its batches after the sequence `last`.
    pub(super) fn proven_through(&self, last: u64) -> Vec<WrittenBatch> {
        let through = |last: u64| self.batches.iter().filter(move |batch| batch.sequence <= last);
        let durable = through(last).map(|batch| batch.durable).max().unwrap_or(0);
        let proven = through(durable).map(|batch| batch.durable).max().unwrap_or(0);
        through(proven).copied().collect()
    }
}

impl Environment {
    /// Returns the flips that are still on a node's disk.
    fn flips(&self, node: usize) -> impl Iterator<Item = &BitFlip> {
        let disk = &self.nodes[node].disk;
        let is_there = |flip: &&BitFlip| disk.bytes(flip.batch.segment)[flip.batch.offset + flip.at] != flip.original;
        disk.rot.flips.iter().filter(is_there)
    }

    /// Returns whether the scrubber has anything to find on a node's disk.
    fn has_damage(&self, node: usize) -> bool {
        let disk = &self.nodes[node].disk;
        self.flips(node).next().is_some() || disk.has_losses() || disk.has_refused_end()
    }

    /// Returns whether a batch at these offsets of a segment has ever had a flipped bit.
    pub(super) fn has_flip_in(&self, node: usize, segment: u64, offsets: &Range<usize>) -> bool {
        let mut batches = self.nodes[node].disk.rot.flipped();
        batches.any(|batch| batch.segment == segment && batch.offset < offsets.end && offsets.start < batch.end)
    }

    pub(super) fn is_damaged(&self, node: usize, entry: (ShardId, EntryId)) -> bool {
        self.flips(node).any(|flip| flip.entry == Some(entry))
    }

    /// Draws a bit of a proven batch. Every second time the batch is among the newest.
    fn draw_flip(&mut self, node: usize) -> Option<BitFlip> {
        let disk = &self.nodes[node].disk;
        let proven = disk.rot.proven();
        let skipped = if self.random.chance(500_000) { proven.len().saturating_sub(4) } else { 0 };
        let batch = *self.random.pick(proven.get(skipped..).filter(|rest| !rest.is_empty())?);
        // A start may continue behind a batch that a crash has kept from the disk, as behind a hole.
        let mut bytes = disk.bytes(batch.segment).get(batch.offset..batch.offset + batch.len_bytes)?.to_vec();
        for flip in disk.rot.flips.iter().filter(|flip| flip.batch.sequence == batch.sequence) {
            bytes[flip.at] = flip.original;
        }
        let mut parts: Vec<(Range<usize>, Option<RecordHeader>)> = vec![(0..HEADER_BYTES, None)];
        let mut end = HEADER_BYTES;
        while let Ok((header, span_bytes)) = record::decode_header(&bytes[end..]) {
            parts.push((end..end + span_bytes, Some(header)));
            end += span_bytes;
        }
        let (part, header) = self.random.pick(&parts).clone();
        let len_bytes = if self.random.chance(200_000) { HEADER_BYTES } else { part.len() };
        let within = self.random.below(len_bytes as u64) as usize;
        let header = header.filter(|it| it.is_entry() && (0..it.len_bytes as usize).contains(&within.wrapping_sub(64)));
        let entry = header.map(|header| (ShardId(header.shard), header.id()));
        let at = part.start + within;
        Some(BitFlip { batch, part, at, original: bytes[at], entry })
    }
}

impl Simulator {
    /// Damages the disk of some node or scrubs its log, and schedules the next such event.
    pub(super) fn rot(&mut self) {
        let shared = self.env.clone();
        let mut env = shared.borrow_mut();
        if env.calm {
            return;
        }
        let at_ns = env.now_ns + env.random.skewed(self.plan.election_ns / 20, 3 * self.plan.election_ns);
        env.schedule(at_ns, SimEvent::Rot);
        let node = env.random.below(self.plan.nodes as u64) as usize;
        match env.random.below(10) {
            // The damage of such a disk is not tracked.
            _ if env.nodes[node].disk.corrupted => {}
            0 => flip_index(&mut env, node),
            1 => {
                if env.random.chance(300_000) {
                    // The node may crash during the repair.
                    let repair_ns = 3 * self.plan.disk.write_max_ns + 2 * self.plan.net.delay_max_ns;
                    let at_ns = env.now_ns + env.random.skewed(self.plan.disk.write_min_ns, repair_ns);
                    env.schedule(at_ns, SimEvent::AttackLeader { node });
                }
                drop(env);
                self.scrub(node);
            }
            2 if self.plan.loses_sectors && env.random.chance(200_000) && env.nodes[node].disk.has_losses() => {
                drop(env);
                self.check_salvage(node);
            }
            3..6 if self.plan.flips_bits => self.flip(&mut env, node),
            _ if self.plan.loses_sectors => self.lose_sectors(&mut env, node),
            _ => self.flip(&mut env, node),
        }
    }

    fn flip(&self, env: &mut Environment, node: usize) {
        let Some(flip) = env.draw_flip(node) else { return };
        let is_same_part = |other: &BitFlip| (other.batch.sequence, &other.part) == (flip.batch.sequence, &flip.part);
        // A power loss can undo a repair that a crash has interrupted, so a node that is down counts all its flips.
        let disk = &env.nodes[node].disk;
        let is_taken =
            env.flips(node).any(is_same_part) || !env.nodes[node].up && disk.rot.flips.iter().any(is_same_part);
        let batch = (flip.batch.segment, flip.batch.offset..flip.batch.end);
        let is_allowed = match self.plan.loses_sectors {
            true => !disk.sectors.has_loss_in(&batch) && self.may_lose_range(env, node, &batch, LostPart::Batches),
            false => flip.entry.is_none_or(|entry| self.may_damage(env, node, entry)),
        };
        if is_taken || !is_allowed {
            return;
        }
        let mask = 1 << env.random.below(8);
        let disk = &mut env.nodes[node].disk;
        disk.flip_bits((flip.batch.segment, (flip.batch.offset + flip.at) as u64), mask);
        let event = TraceEvent::Flipped { segment: flip.batch.segment, offset: flip.batch.offset + flip.at };
        disk.rot.flips.push(flip);
        env.oracle.counts.flips += 1;
        env.record_event(node, event);
    }

    /// Returns whether the entry keeps a whole copy without this node's, or is uncommitted and was never damaged.
    fn may_damage(&self, env: &Environment, node: usize, entry: (ShardId, EntryId)) -> bool {
        if entry.1.index <= env.oracle.committed_index(entry.0) {
            let mut others = (0..self.plan.nodes).filter(|other| *other != node);
            return others.any(|other| self.has_whole(env, other, (entry.0, Some(entry.1))));
        }
        env.nodes.iter().flat_map(|state| &state.disk.rot.flips).all(|flip| flip.entry != Some(entry))
    }

    /// Returns whether a node runs, and has the entry in the durable part of its log.
    pub(super) fn holds(&self, node: usize, (shard, id): (ShardId, EntryId)) -> bool {
        let Some(lane) = &self.lanes[node] else { return false };
        let first = lane.before(shard).map_or(Index::ZERO, |before| before.index.next());
        let durable = lane.status(shard).map_or(Index::ZERO, |status| status.durable);
        (first..=durable).contains(&id.index) && lane.term_at(shard, id.index) == Some(id.term)
    }

    /// Returns whether a node runs, and its log begins after the entry.
    pub(super) fn has_dropped(&self, node: usize, (shard, id): (ShardId, EntryId)) -> bool {
        self.lanes[node].as_ref().and_then(|lane| lane.before(shard)).is_some_and(|before| before.index >= id.index)
    }

    /// Lets the production scrubber read the log of a running node.
    fn scrub(&mut self, node: usize) {
        let options = self.log_options(node);
        let is_damaged = self.env.borrow().has_damage(node);
        let Some(lane) = self.lanes[node].as_mut().filter(|_| is_damaged) else { return };
        let mut disk = SimDisk { env: self.env.clone(), node };
        let durable = lane.durable_write();
        let mut report = |damage| lane.repair(damage);
        let found = POOL.with(|pool| scrub(&mut disk, pool, &options, durable, &mut |_| true, &mut report));
        let env = &mut *self.env.borrow_mut();
        if found.is_err() {
            env.oracle.fail(format!("node {} cannot scrub its log: {found:?}", node + 1));
        }
        env.wake(node, env.now_ns);
    }

    /// Undoes flips in entries that all whole copies have dropped since. No repair can restore them.
    fn restore_last_copies(&mut self, node: usize) {
        let shared = self.env.clone();
        let env = &mut *shared.borrow_mut();
        let is_whole = |other: usize, entry| self.holds(other, entry) && !env.is_damaged(other, entry);
        let is_last = |entry| {
            let mut nodes = 0..self.plan.nodes;
            self.holds(node, entry)
                && nodes.clone().any(|other| self.has_dropped(other, entry))
                && !nodes.any(|other| is_whole(other, entry))
        };
        let last: Vec<BitFlip> = env.flips(node).filter(|flip| flip.entry.is_some_and(is_last)).cloned().collect();
        for BitFlip { batch, at, original, .. } in last {
            let disk = &mut env.nodes[node].disk;
            let mask = disk.bytes(batch.segment)[batch.offset + at] ^ original;
            disk.flip_bits((batch.segment, (batch.offset + at) as u64), mask);
            if let Some(lane) = &mut self.lanes[node] {
                lane.repair_batch(batch.segment as u32, batch.offset as u32..(batch.offset + batch.len_bytes) as u32);
            }
        }
    }

    /// Scrubs all logs. Checks that every flipped bit is then restored, and that no log lacks anything.
    pub(super) fn check_repairs(&mut self) {
        let sound = (0..self.plan.nodes).filter(|node| !self.env.borrow().nodes[*node].disk.corrupted);
        let nodes = Vec::from_iter(sound).into_iter();
        if !self.plan.rots || !self.env.borrow().oracle.is_on_course() {
            return;
        }
        nodes.clone().for_each(|node| self.scrub(node));
        for _ in 0..REPAIR_TIMEOUTS + self.plan.backlog_ns() / self.plan.election_ns {
            nodes.clone().for_each(|node| self.restore_last_copies(node));
            let until_ns = self.env.borrow().now_ns + self.plan.election_ns;
            self.run_until(until_ns, |_| false);
            if nodes.clone().all(|node| self.remaining_damage(node).is_none()) {
                // The base with which a log has dropped its lost entries may be in flight.
                let is_flushed =
                    |simulator: &mut Simulator| simulator.lanes.iter().flatten().all(|it| it.log().is_flushed());
                self.run_until(until_ns + self.plan.election_ns, is_flushed);
                break;
            }
        }
        for node in nodes {
            if self.plan.loses_sectors {
                self.scrub_refused_end(node);
                self.check_salvage(node);
            }
            let options = self.log_options(node);
            let report = POOL.with(|pool| verify(&mut SimDisk { env: self.env.clone(), node }, pool, &options));
            let end = report.map(|report| report.end);
            // A running node leaves a flipped bit within a hole to its next start.
            let has_flip = self.plan.loses_sectors && self.env.borrow().flips(node).next().is_some();
            let is_whole = has_flip || matches!(end, Ok(LogEnd::Clean | LogEnd::Torn { .. }));
            if let Some(what) = self.remaining_damage(node).or_else(|| (!is_whole).then(|| format!("{end:?}"))) {
                self.env.borrow_mut().oracle.stall(format!("the log of node {} does not end whole: {what}", node + 1));
            }
        }
    }

    /// Scrubs again if the repairs have moved the end of a log to sectors that an earlier lap has left unreadable.
    fn scrub_refused_end(&mut self, node: usize) {
        for _ in 0..REPAIR_TIMEOUTS {
            if self.env.borrow().nodes[node].disk.has_refused_end() {
                self.scrub(node);
            } else if self.remaining_damage(node).is_none() {
                return;
            }
            let until_ns = self.env.borrow().now_ns + self.plan.election_ns;
            self.run_until(until_ns, |_| false);
        }
    }

    fn remaining_damage(&self, node: usize) -> Option<String> {
        // A flipped bit stays if its batch has become a part of a hole.
        let flip =
            self.env.borrow().flips(node).next().filter(|_| !self.plan.loses_sectors).map(|it| format!("{it:?}"));
        let is_reported = self.lanes[node].as_ref().is_some_and(|lane| lane.log_metrics().is_damaged);
        flip.or_else(|| is_reported.then(|| "it reports damage".to_owned()))
    }
}

/// Flips a bit of an index. The next start must do without that index.
fn flip_index(env: &mut Environment, node: usize) {
    let disk = &mut env.nodes[node].disk;
    if !disk.rot.indexes.is_empty() {
        let (segment, offset) = *env.random.pick(&disk.rot.indexes);
        disk.flip_bits((segment, offset as u64 + env.random.below(200)), 1 << env.random.below(8));
    }
}
