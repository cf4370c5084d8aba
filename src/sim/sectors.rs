//! Loses, misplaces and refuses sectors on the disks of all nodes, and checks that every log ends whole.
//!
//! Damage may hit anything before the last proof, whether the node runs or not. After a clean stop it may also take
//! the end of the log. A committed entry keeps one whole copy, and so does the base of a shard. A batch has one damaged
//! range at a time.

use std::collections::BTreeMap;
use std::ops::Range;

use super::disk::{DiskState, SimDisk};
use super::environment::Environment;
use super::oracle::EntryContent;
use super::proofs::POOL;
use super::rot::WrittenBatch;
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::io::DiskWrite;
use crate::io::unreadable::{self, SECTOR_BYTES};
use crate::limits::BLOCK_BYTES_MAX;
use crate::log::record::{self, RecordKind};
use crate::log::salvage::{SalvagedEntry, SalvagedLog};
use crate::types::{EntryId, Index, ShardId};

/// Maximum length of the lost end of a log. A log does not open if the disk refuses its last 1 MiB.
const LOST_END_BYTES_MAX: usize = 512 << 10;

/// An entry, or the base of a shard if it has no id.
pub(super) type StoredItem = (ShardId, Option<EntryId>);

/// A segment, and offsets in it.
type DiskRange = (u64, Range<usize>);

/// The records on a disk, and its damaged sectors.
#[derive(Default)]
pub(super) struct SectorState {
    /// The item of each record and its end, by segment and offset.
    records: BTreeMap<(u64, usize), (StoredItem, usize)>,
    /// The sequence and the place of each item's records, oldest first.
    copies: BTreeMap<StoredItem, Vec<(u64, DiskRange)>>,
    /// Sectors as they were before their last write, unless they were zero.
    earlier: BTreeMap<(u64, usize), Vec<u8>>,
    losses: Vec<LostRange>,
}

struct LostRange {
    place: DiskRange,
    original: Vec<u8>,
    /// The records that it overlaps.
    items: Vec<StoredItem>,
}

impl SectorState {
    /// Notes a batch that is about to replace `held`, which begins at its place.
    pub(super) fn note_write(&mut self, write: &DiskWrite, held: &[u8]) {
        let (segment, offset, batch) = (write.segment.0, write.offset as usize, &write.bytes[..]);
        let sectors = held.chunks_exact(SECTOR_BYTES).take(batch.len().min(4 * BLOCK_BYTES_MAX) / SECTOR_BYTES);
        self.earlier.extend(sectors.enumerate().map(|(at, old)| ((segment, offset + at * SECTOR_BYTES), old.to_vec())));
        self.forget(&(segment, offset..offset + batch.len()));
        // Only the damage of a log's end lies at the place of a new batch, or after it.
        self.losses.retain(|loss| (loss.place.0, loss.place.1.end) <= (segment, offset));
        let mut at = size_of::<record::RecordHeader>();
        while let Ok((header, span_bytes)) = record::decode_header(&batch[at..]) {
            if header.kind() != Some(RecordKind::Vote) {
                let item = (ShardId(header.shard), header.is_entry().then(|| header.id()));
                self.records.insert((segment, offset + at), (item, offset + at + span_bytes));
                let copies = self.copies.entry(item).or_default();
                copies.push((write.sequence.0, (segment, offset + at..offset + at + span_bytes)));
                copies.sort_by_key(|(sequence, _)| *sequence);
            }
            at += span_bytes;
        }
    }

    /// Forgets the records that begin in this range.
    pub(super) fn forget(&mut self, (segment, offsets): &DiskRange) {
        let gone = self.records.extract_if((*segment, offsets.start)..(*segment, offsets.end), |_, _| true);
        for ((_, offset), (item, _)) in gone {
            self.copies
                .entry(item)
                .or_default()
                .retain(|(_, (other, offsets))| (other, offsets.start) != (segment, offset));
        }
    }

    /// Forgets the batches after this sequence, which a start has cut off.
    pub(super) fn cut_off(&mut self, last: u64) {
        for copies in self.copies.values_mut() {
            while let Some((_, (segment, offsets))) = copies.pop_if(|(sequence, _)| *sequence > last) {
                self.records.remove(&(segment, offsets.start));
            }
        }
    }

    pub(super) fn forget_segment(&mut self, segment: u64) {
        self.forget(&(segment, 0..usize::MAX));
        self.earlier.retain(|(other, _), _| *other != segment);
        self.losses.retain(|loss| loss.place.0 != segment);
    }

    fn items_in(&self, (segment, offsets): &DiskRange) -> Vec<StoredItem> {
        let earlier = self.records.range((*segment, 0)..(*segment, offsets.end)).rev();
        earlier.take_while(|(_, (_, end))| *end > offsets.start).map(|(_, (item, _))| *item).collect()
    }
}

fn overlap(one: &DiskRange, other: &DiskRange) -> bool {
    one.0 == other.0 && one.1.start < other.1.end && other.1.start < one.1.end
}

impl DiskState {
    /// Returns the damage that no repair has overwritten.
    fn losses(&self) -> impl Iterator<Item = &LostRange> {
        self.sectors.losses.iter().filter(|loss| self.read(&loss.place) != loss.original)
    }

    fn read(&self, (segment, offsets): &DiskRange) -> Vec<u8> {
        let mut bytes = vec![0; offsets.len()];
        self.read_into(*segment, offsets.start as u64, &mut bytes);
        bytes
    }

    pub(super) fn has_losses(&self) -> bool {
        self.losses().next().is_some()
    }

    /// Returns whether the disk refuses a sector at which the next batch may begin.
    pub(super) fn has_refused_end(&self) -> bool {
        let Some(last) = self.rot.newest().pop() else { return false };
        let places = [(last.segment, last.end..last.end + SECTOR_BYTES), (last.segment + 1, 0..SECTOR_BYTES)];
        places.iter().any(|place| unreadable::is_unreadable(&self.read(place)))
    }

    /// Returns whether the newest record of this item up to the batch `durable` is whole, if there is one.
    pub(super) fn is_whole(&self, item: StoredItem, durable: u64) -> Option<bool> {
        let (_, newest) = self.sectors.copies.get(&item)?.iter().rfind(|(sequence, _)| *sequence <= durable)?;
        let mut hits = self.sectors.losses.iter().filter(|loss| overlap(&loss.place, newest));
        Some(hits.all(|loss| self.read(&loss.place) == loss.original))
    }
}

impl Environment {
    /// Draws whole sectors before the last proof. Every second time they are among the newest.
    fn draw_sectors(&mut self, node: usize) -> Option<DiskRange> {
        let disk = &self.nodes[node].disk;
        let proven = disk.rot.proven();
        let skipped = if self.random.chance(500_000) { proven.len().saturating_sub(8) } else { 0 };
        let batch = *self.random.pick(proven.get(skipped..).filter(|rest| !rest.is_empty())?);
        let unit = *self.random.pick(&[SECTOR_BYTES, BLOCK_BYTES_MAX]);
        let within = if self.random.chance(500_000) { 0 } else { self.random.below(batch.len_bytes as u64) as usize };
        let begin = (batch.offset + within) / unit * unit;
        let count = if self.random.chance(800_000) { 1 } else { self.random.skewed(2, 64) as usize };
        let last = proven.iter().max_by_key(|batch| batch.sequence)?;
        let proven_end = (last.offset + last.len_bytes).next_multiple_of(SECTOR_BYTES);
        let limit = if last.segment == batch.segment { proven_end } else { self.plan.disk.segment_bytes as usize };
        let place = (batch.segment, begin..limit.min(begin + count * unit));
        let span = |batch: &WrittenBatch| (batch.segment, batch.offset..batch.offset + batch.len_bytes);
        let hit: Vec<DiskRange> =
            proven.iter().map(span).filter(|span| overlap(span, &place)).chain([place.clone()]).collect();
        // A power loss can undo a repair that a crash has interrupted, so a node that is down counts all its damage.
        let counts = |loss: &&LostRange| !self.nodes[node].up || disk.read(&loss.place) != loss.original;
        let near = disk.sectors.losses.iter().filter(|loss| hit.iter().any(|span| overlap(span, &loss.place)));
        (near.filter(counts).count() == 0 && !place.1.is_empty()).then_some(place)
    }

    /// Draws the content that replaces these sectors, and its name.
    fn draw_content(&mut self, node: usize, place: &DiskRange) -> (&'static str, Vec<u8>) {
        let disk = &self.nodes[node].disk;
        let mut bytes = vec![0; place.1.len()];
        let name = match self.random.below(5) {
            0 => "zeros",
            1 => {
                bytes.fill_with(|| self.random.draw() as u8);
                "noise"
            }
            2 => {
                let other = *self.random.pick(&disk.rot.proven());
                let offset =
                    other.offset + self.random.below(other.len_bytes as u64) as usize / SECTOR_BYTES * SECTOR_BYTES;
                disk.read_into(other.segment, offset as u64, &mut bytes);
                "another block"
            }
            3 => {
                for (sector, offset) in bytes.chunks_mut(SECTOR_BYTES).zip(place.1.clone().step_by(SECTOR_BYTES)) {
                    if let Some(earlier) = disk.sectors.earlier.get(&(place.0, offset)) {
                        sector.copy_from_slice(earlier);
                    }
                }
                "an earlier version"
            }
            _ => {
                unreadable::fill(&mut bytes);
                "read errors"
            }
        };
        (name, bytes)
    }
}

impl Simulator {
    /// Damages some sectors of a node's disk, unless they have the last copy of something.
    pub(super) fn lose_sectors(&self, env: &mut Environment, node: usize) {
        if let Some(place) = env.draw_sectors(node) {
            self.lose_range(env, node, place);
        }
    }

    /// Damages the last batches of a node that has stopped cleanly, together with their proof.
    pub(super) fn lose_end(&self, env: &mut Environment, node: usize) {
        let disk = &env.nodes[node].disk;
        let batches = disk.rot.newest();
        // One of a segment's first batches lets the oldest segment go.
        let count = if env.random.chance(500_000) { batches.len() } else { env.random.between(1, 6) as usize };
        let Some(&[first, .., last]) = batches.get(batches.len().saturating_sub(count + 1)..) else { return };
        let place = (last.segment, first.end..last.end);
        // Earlier damage in the segment may need one of these batches as its proof.
        let is_sound = disk.sectors.losses.iter().all(|loss| loss.place.0 != last.segment);
        if is_sound && !disk.rot.proven().is_empty() && place.1.len() <= LOST_END_BYTES_MAX {
            self.lose_range(env, node, place);
            let disk = &mut env.nodes[node].disk;
            // A log does not open if its first sector is refused, and these batches were its only proofs.
            if last.segment == 0 && disk.has_losses() {
                disk.rot.cut_off(first.sequence);
            }
        }
    }

    fn lose_range(&self, env: &mut Environment, node: usize, place: DiskRange) {
        let items = env.nodes[node].disk.sectors.items_in(&place);
        if !items.iter().all(|item| self.may_lose(env, node, *item)) {
            return;
        }
        let (with, bytes) = env.draw_content(node, &place);
        let disk = &mut env.nodes[node].disk;
        let original = disk.read(&place);
        disk.write_at(place.0, place.1.start, &bytes);
        let event = TraceEvent::SectorsLost { segment: place.0, offset: place.1.start, len_bytes: bytes.len(), with };
        disk.sectors.losses.push(LostRange { place, original, items });
        env.oracle.counts.lost_ranges += 1;
        env.record_event(node, event);
    }

    /// Returns whether an item is dropped, or keeps a whole copy without this node's. One node of three or more may
    /// lose the only copies of uncommitted entries: the others then elect a leader without them.
    fn may_lose(&self, env: &Environment, node: usize, item: StoredItem) -> bool {
        let (shard, id) = item;
        let mut others = (0..self.plan.nodes).filter(|other| *other != node);
        let is_uncommitted = |id: EntryId| {
            env.oracle.shards[shard.0 as usize].get(id.index.0 as usize - 1).is_none_or(|entry| entry.term != id.term)
        };
        if id.is_none() && self.is_last_base(env, node, shard) {
            return false;
        }
        if id.is_some_and(|id| self.has_base_for(env, node, (shard, id)))
            || others.clone().any(|other| self.has_whole(env, other, item))
        {
            return true;
        }
        let has_lost_uncommitted = |other: usize| {
            let mut items = env.nodes[other].disk.sectors.losses.iter().flat_map(|loss| &loss.items);
            items.any(|(of, id)| *of == shard && id.is_some_and(is_uncommitted))
        };
        id.is_some_and(is_uncommitted) && self.plan.nodes >= 3 && !others.any(has_lost_uncommitted)
    }

    /// Returns whether a node has dropped an entry, and the base that says so is whole.
    fn has_base_for(&self, env: &Environment, node: usize, (shard, id): (ShardId, EntryId)) -> bool {
        self.has_dropped(node, (shard, id)) && self.has_whole(env, node, (shard, None))
    }

    /// Returns whether a node's base may be all that is left of a committed entry.
    fn is_last_base(&self, env: &Environment, node: usize, shard: ShardId) -> bool {
        let entries = (1..).map(Index).zip(&env.oracle.shards[shard.0 as usize]);
        entries.map(|(index, entry)| EntryId { term: entry.term, index }).any(|id| {
            let item = (shard, Some(id));
            let mut others = (0..self.plan.nodes).filter(|other| *other != node);
            !others.any(|other| self.has_base_for(env, other, (shard, id)) || self.has_whole(env, other, item))
                && env.nodes[node].disk.is_whole(item, u64::MAX) != Some(true)
        })
    }

    fn has_whole(&self, env: &Environment, node: usize, (shard, id): StoredItem) -> bool {
        let Some(lane) = self.lanes[node].as_ref().filter(|lane| !lane.is_suspended(shard)) else { return false };
        let is_whole = env.nodes[node].disk.is_whole((shard, id), lane.durable_write());
        match id {
            Some(id) => is_whole == Some(true) && self.holds(node, (shard, id)),
            None => is_whole != Some(false),
        }
    }

    /// Salvages a node's disk alone. Checks that it gives back only committed entries as such, and all that are whole.
    pub(super) fn check_salvage(&mut self, node: usize) {
        let disk = SimDisk { env: self.env.clone(), node };
        let closed = self.env.borrow().nodes[node].disk.closed;
        let mut found = BTreeMap::new();
        let salvaged =
            POOL.with(|pool| SalvagedLog::read(disk, pool, &self.log_options(node), closed)).and_then(|mut log| {
                log.each_entry(|shard, entry| {
                    if let SalvagedEntry::Whole(header, _) = entry {
                        found.insert((shard, header.id().index), *header);
                    }
                    Ok(())
                })?;
                Ok(log.shards().collect::<Vec<_>>())
            });
        let env = &mut *self.env.borrow_mut();
        env.oracle.counts.salvages += 1;
        let shards = match salvaged {
            Ok(shards) => shards,
            Err(what) => return env.oracle.fail(format!("the disk of node {} cannot be salvaged: {what}", node + 1)),
        };
        for salvaged in shards {
            let shard = salvaged.shard;
            for (index, entry) in
                (1..).map(Index).zip(&env.oracle.shards[shard.0 as usize]).skip(salvaged.before.index.0 as usize)
            {
                let id = EntryId { term: entry.term, index };
                let is_equal = |header: &record::RecordHeader| {
                    header.id() == id && entry.content.is_none_or(|content| content == EntryContent::of(header))
                };
                let is_certain =
                    index <= salvaged.committed && salvaged.uncertain.iter().all(|it| !it.contains(&index.0));
                let what = match found.get(&(shard, index)) {
                    Some(header) if is_certain && !is_equal(header) => "changes",
                    // After a guess, the salvage may follow entries that a hole has replaced. It then names the others
                    // as lost.
                    None if salvaged.uncertain.is_empty() && self.has_whole(env, node, (shard, Some(id))) => "lacks",
                    _ => continue,
                };
                return env.oracle.fail(format!("shard {shard}: the salvage of node {} {what} entry {id}", node + 1));
            }
        }
    }
}
