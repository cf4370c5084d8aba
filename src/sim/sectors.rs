//! Loses, misplaces and refuses sectors on the disks of all nodes, and checks that every log ends whole.
//!
//! Damage may hit anything before the last proof, whether the node runs or not. After a clean stop it may also take
//! the end of the log. A committed entry keeps one whole copy, and so does the base of a shard. A batch has one damaged
//! range at a time.

use std::collections::BTreeMap;
use std::ops::Range;

use super::disk::{DiskState, PlacedBytes};
use super::environment::{Environment, SimEvent};
use super::rot::WrittenBatch;
use super::simulator::Simulator;
use super::trace::TraceEvent;
use crate::io::unreadable::{self, SECTOR_BYTES};
use crate::limits::BLOCK_BYTES_MAX;
use crate::log::ShardDamage;
use crate::log::record::{self, RecordKind};
use crate::types::{EntryId, ShardId, Term};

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
    /// The offsets of each base's batch, by the base's segment and offset. A start takes entries out of a damaged
    /// batch, but no base.
    base_batches: BTreeMap<(u64, usize), Range<usize>>,
    /// Sectors as they were before their last write, unless they were zero.
    earlier: BTreeMap<(u64, usize), Vec<u8>>,
    /// The segment and the offset of each shard's first vote in each term.
    votes: BTreeMap<(ShardId, Term), (u64, usize)>,
    losses: Vec<LostRange>,
    /// The place and the bytes of each batch that was in flight at the last crash, without its padding.
    interrupted: Vec<(DiskRange, Vec<u8>)>,
}

/// The part of a log that an aimed fault destroys, from the batch with its aim on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LostPart {
    /// Some proven batches.
    Batches,
    /// All batches, as if the node had stopped cleanly right after them.
    End,
}

struct LostRange {
    place: DiskRange,
    original: Vec<u8>,
    /// The records that it overlaps.
    items: Vec<StoredItem>,
}

impl SectorState {
    /// Notes a batch that is about to replace `held`, which begins at its place.
    pub(super) fn note_write(&mut self, write: PlacedBytes<'_>, held: &[u8]) {
        let PlacedBytes { sequence, segment, offset, bytes: batch } = write;
        let sectors =
            held.as_chunks::<SECTOR_BYTES>().0.iter().take(batch.len().min(4 * BLOCK_BYTES_MAX) / SECTOR_BYTES);
        self.earlier.extend(sectors.enumerate().map(|(at, old)| ((segment, offset + at * SECTOR_BYTES), old.to_vec())));
        self.forget(&(segment, offset..offset + batch.len()));
        // Only the damage of a log's end lies at the place of a new batch, or after it. Its first block stays a hole.
        let ends = self.losses.extract_if(.., |loss| (loss.place.0, loss.place.1.end) > (segment, offset));
        for end in Vec::from_iter(ends) {
            self.forget(&end.place);
        }
        let mut at = size_of::<record::RecordHeader>();
        while let Ok((header, span_bytes)) = record::decode_header(&batch[at..]) {
            if header.kind() == Some(RecordKind::Vote) {
                self.votes.entry((ShardId(header.shard), Term(header.term))).or_insert((segment, offset + at));
            } else {
                let item = (ShardId(header.shard), header.is_entry().then(|| header.id()));
                self.records.insert((segment, offset + at), (item, offset + at + span_bytes));
                let copies = self.copies.entry(item).or_default();
                copies.push((sequence, (segment, offset + at..offset + at + span_bytes)));
                copies.sort_by_key(|(sequence, _)| *sequence);
            }
            at += span_bytes;
        }
        let written = self.records.range((segment, offset)..(segment, offset + at));
        let bases = written.filter(|(_, ((_, id), _))| id.is_none());
        self.base_batches.extend(bases.map(|(place, _)| (*place, offset..offset + at)));
    }

    /// Notes a batch that a crash may tear.
    pub(super) fn note_interrupted(&mut self, PlacedBytes { segment, offset, bytes, .. }: PlacedBytes<'_>) {
        let len_bytes = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        self.interrupted.push(((segment, offset..offset + len_bytes), bytes[..len_bytes].to_vec()));
    }

    /// Forgets the records that begin in this range.
    pub(super) fn forget(&mut self, (segment, offsets): &DiskRange) {
        let gone = self.records.extract_if((*segment, offsets.start)..(*segment, offsets.end), |_, _| true);
        for ((_, offset), (item, _)) in gone {
            self.base_batches.remove(&(*segment, offset));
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
                self.base_batches.remove(&(segment, offsets.start));
            }
        }
    }

    pub(super) fn forget_segment(&mut self, segment: u64) {
        self.forget(&(segment, 0..usize::MAX));
        self.earlier.retain(|(other, _), _| *other != segment);
        self.losses.retain(|loss| loss.place.0 != segment);
        self.interrupted.retain(|(place, _)| place.0 != segment);
    }

    /// Returns the segment and the offset of a shard's first vote in a term.
    pub(super) fn first_vote(&self, shard: ShardId, term: Term) -> Option<(u64, usize)> {
        self.votes.get(&(shard, term)).copied()
    }

    /// Returns the segment and the offset of an item's newest record.
    pub(super) fn place_of(&self, item: StoredItem) -> Option<(u64, usize)> {
        self.copies.get(&item)?.last().map(|(_, (segment, offsets))| (*segment, offsets.start))
    }

    pub(super) fn has_loss_in(&self, place: &DiskRange) -> bool {
        self.losses.iter().any(|loss| overlap(&loss.place, place))
    }

    /// Returns the items that damage in this range destroys. A base may be named twice.
    fn items_in(&self, place @ (segment, offsets): &DiskRange) -> Vec<StoredItem> {
        let earlier = self.records.range((*segment, 0)..(*segment, offsets.end)).rev();
        let hit = earlier.take_while(|(_, (_, end))| *end > offsets.start).map(|(_, (item, _))| *item);
        let bases = self.base_batches.iter().filter(|(at, batch)| overlap(&(at.0, Range::clone(batch)), place));
        hit.chain(bases.map(|(at, _)| self.records[at].0)).collect()
    }

    /// Returns the range that must be undamaged for the record at this place to survive a start.
    fn needed_by(&self, (segment, offsets): &DiskRange) -> DiskRange {
        (*segment, self.base_batches.get(&(*segment, offsets.start)).unwrap_or(offsets).clone())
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

    /// Returns the items that lost sectors have ever hit, and the items of batches with a flipped bit. Such a batch
    /// becomes a part of a hole beside it.
    fn hit_items(&self) -> impl Iterator<Item = StoredItem> {
        let flipped = self.rot.flipped().flat_map(|it| self.sectors.items_in(&(it.segment, it.offset..it.end)));
        self.sectors.losses.iter().flat_map(|loss| loss.items.iter().copied()).chain(flipped)
    }

    fn read(&self, (segment, offsets): &DiskRange) -> Vec<u8> {
        let mut bytes = vec![0; offsets.len()];
        self.read_into(*segment, offsets.start as u64, &mut bytes);
        bytes
    }

    /// Forgets the batches that the last crash has torn. A start may continue behind such a batch, as behind a hole.
    pub(super) fn forget_torn(&mut self) {
        for (place, bytes) in core::mem::take(&mut self.sectors.interrupted) {
            if self.read(&place) != bytes {
                self.sectors.forget(&place);
            }
        }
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
        let needed = self.sectors.needed_by(newest);
        let mut hits = self.sectors.losses.iter().filter(|loss| overlap(&loss.place, &needed));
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
        self.is_undamaged_near(node, &place).then_some(place)
    }

    /// Returns whether these sectors are some, and the proven batches in them have no other damage.
    fn is_undamaged_near(&self, node: usize, place: &DiskRange) -> bool {
        let disk = &self.nodes[node].disk;
        let span = |batch: &WrittenBatch| (batch.segment, batch.offset..batch.offset + batch.len_bytes);
        let hit: Vec<DiskRange> =
            disk.rot.proven().iter().map(span).filter(|span| overlap(span, place)).chain([place.clone()]).collect();
        // A power loss can undo a repair that a crash has interrupted, so a node that is down counts all its damage.
        let counts = |loss: &&LostRange| !self.nodes[node].up || disk.read(&loss.place) != loss.original;
        let near = disk.sectors.losses.iter().filter(|loss| hit.iter().any(|span| overlap(span, &loss.place)));
        near.filter(counts).count() == 0 && !place.1.is_empty() && !self.has_flip_in(node, place.0, &place.1)
    }

    /// Returns the last `count` batches of a log, if their loss would leave the other damage a proof.
    fn end_of_log(&self, node: usize, count: usize) -> Option<DiskRange> {
        let disk = &self.nodes[node].disk;
        let batches = disk.rot.newest();
        let &[first, .., last] = batches.get(batches.len().saturating_sub(count + 1)..)? else { return None };
        let place = (last.segment, first.end..last.end);
        // Earlier damage may need one of these batches as its proof.
        let proven = disk.rot.proven_through(first.sequence).into_iter().filter(|batch| batch.segment == last.segment);
        let unproven = proven.map(|batch| batch.end).max().unwrap_or(0)..usize::MAX;
        let is_sound =
            !self.has_flip_in(node, last.segment, &unproven) && !disk.sectors.has_loss_in(&(last.segment, unproven));
        (is_sound && !disk.rot.proven().is_empty() && place.1.len() <= LOST_END_BYTES_MAX).then_some(place)
    }

    /// Returns the sectors of a part of a log that begins with the batch at this place.
    fn draw_part(&mut self, node: usize, (segment, offset): (u64, usize), part: LostPart) -> Option<DiskRange> {
        let rot = &self.nodes[node].disk.rot;
        let batches = if part == LostPart::End { rot.newest() } else { rot.proven() };
        let mut lost: Vec<_> =
            batches.into_iter().filter(|batch| batch.segment == segment && batch.end > offset).collect();
        if part == LostPart::End {
            return self.end_of_log(node, lost.len());
        }
        lost.sort_by_key(|batch| batch.sequence);
        lost.truncate(self.random.skewed(1, 32) as usize);
        let place = (segment, lost.first()?.offset..lost.last()?.end);
        self.is_undamaged_near(node, &place).then_some(place)
    }

    fn destroy(&mut self, node: usize, place: DiskRange) {
        let (with, bytes) = self.draw_content(node, &place);
        let disk = &mut self.nodes[node].disk;
        let items = disk.sectors.items_in(&place);
        let original = disk.read(&place);
        disk.write_at(place.0, place.1.start, &bytes);
        let event = TraceEvent::SectorsLost { segment: place.0, offset: place.1.start, len_bytes: bytes.len(), with };
        disk.sectors.losses.push(LostRange { place, original, items });
        self.oracle.counts.lost_ranges += 1;
        self.record_event(node, event);
    }

    fn destroy_end(&mut self, node: usize, place: DiskRange) {
        let disk = &self.nodes[node].disk;
        let kept = disk.rot.newest().into_iter().rfind(|batch| batch.end <= place.1.start);
        // A log does not open if its first sector is refused, and these batches were its only proofs.
        let kept = kept.filter(|batch| Some(batch.segment) == disk.first_segment());
        self.destroy(node, place);
        let disk = &mut self.nodes[node].disk;
        if let Some(batch) = kept.filter(|_| disk.has_losses()) {
            disk.rot.cut_off(batch.sequence);
        }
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
        if let Some(place) =
            env.draw_sectors(node).filter(|place| self.may_lose_range(env, node, place, LostPart::Batches))
        {
            env.destroy(node, place);
        }
    }

    /// Damages the last batches of a node that has stopped cleanly, together with their proof.
    pub(super) fn lose_end(&self, env: &mut Environment, node: usize) {
        // One of a segment's first batches lets the oldest segment go.
        let count = if env.random.chance(500_000) { usize::MAX - 1 } else { env.random.between(1, 6) as usize };
        if let Some(place) =
            env.end_of_log(node, count).filter(|place| self.may_lose_range(env, node, place, LostPart::End))
        {
            env.destroy_end(node, place);
        }
    }

    /// Restarts a node whose writes are durable, without a part of its log. Does nothing if that part has the last copy
    /// of something. Returns whether it did.
    pub(super) fn restart_without(&mut self, node: usize, first: (u64, usize), part: LostPart) -> bool {
        let shared = self.env.clone();
        let mut env = shared.borrow_mut();
        let is_quiet = !env.nodes[node].disk.is_busy() && !env.nodes[node].disk.corrupted;
        let Some(lane) = self.lanes[node].as_ref().filter(|lane| is_quiet && lane.log().is_flushed()) else {
            return false;
        };
        // A mark leaves out the last batch, which is the proof of a clean stop.
        let mark = crate::log::ClosingMark { sequence: lane.durable_write(), ..lane.closing_mark() };
        let place = env.draw_part(node, first, part).filter(|place| self.may_lose_range(&env, node, place, part));
        let Some(place) = place else { return false };
        drop(env);
        self.kill_without_restart(node);
        let env = &mut *shared.borrow_mut();
        if part == LostPart::End {
            env.nodes[node].disk.closed = mark;
            env.destroy_end(node, place);
        } else {
            env.destroy(node, place);
        }
        let at_ns = env.now_ns + env.random.skewed(1, self.plan.election_ns);
        env.schedule(at_ns, SimEvent::Start { node });
        true
    }

    /// Returns whether a node without a journal has lost an entry that no node has, and so stays unlinked.
    pub(super) fn has_unknown_loss(&self, env: &Environment) -> bool {
        let mut lanes = self.lanes.iter().zip(&env.nodes).filter_map(|(lane, node)| Some((lane.as_ref()?, node)));
        lanes.any(|(lane, node)| {
            let is_stuck = |shard: ShardId| lane.log().shard(shard).is_unlinked() && !lane.log().is_journaled(shard);
            let has_copy = |item: StoredItem| (0..self.plan.nodes).any(|other| self.has_whole(env, other, item));
            node.disk.hit_items().any(|item @ (shard, id)| id.is_some() && is_stuck(shard) && !has_copy(item))
        })
    }

    /// Returns whether the floor of a node lies after an entry without a copy. No node can tell whether that entry was
    /// committed, so their shard may get no leader that commits.
    pub(super) fn is_floor_beyond_last_copy(&self, env: &Environment) -> bool {
        self.lanes.iter().flatten().any(|lane| {
            lane.log().entries().shard_damage().any(|ShardDamage { shard, first: index, .. }| {
                let Some(id) = lane.term_at(shard, index).map(|term| EntryId { term, index }) else { return false };
                let mut rafts = self.lanes.iter().flatten().filter_map(|lane| lane.raft(shard));
                let is_after = |floor: EntryId| floor >= id && floor.term != Term(u64::MAX);
                rafts.any(|raft| raft.is_below_floor() && is_after(raft.floor()))
                    && !env.oracle.shards[shard.0 as usize].contains(id)
                    && !(0..self.plan.nodes).any(|node| self.has_whole(env, node, (shard, Some(id))))
            })
        })
    }

    pub(super) fn may_lose_range(&self, env: &Environment, node: usize, place: &DiskRange, part: LostPart) -> bool {
        let disk = &env.nodes[node].disk;
        // A hole with the only copy of an entry soon stops a cluster with many holes.
        let may_be_last = part == LostPart::End || !self.plan.aims_at_damage() || self.plan.seed.is_multiple_of(4);
        let may_lose = |item: &StoredItem| self.may_lose(env, node, *item, may_be_last);
        !disk.corrupted && disk.sectors.items_in(place).iter().all(may_lose)
    }

    /// Returns whether every committed entry keeps a whole copy, or a base, if this node's disk is lost.
    pub(super) fn may_lose_disk(&self, env: &Environment, node: usize) -> bool {
        let mut shards = (0..).map(ShardId).zip(&env.oracle.shards);
        !self.plan.rots
            || shards.all(|(shard, log)| log.iter().all(|(id, _)| self.is_kept_elsewhere(env, node, (shard, id))))
    }

    fn is_kept_elsewhere(&self, env: &Environment, node: usize, (shard, id): (ShardId, EntryId)) -> bool {
        let mut others = (0..self.plan.nodes).filter(|other| *other != node);
        others.any(|other| self.has_base_for(env, other, (shard, id)) || self.has_whole(env, other, (shard, Some(id))))
    }

    /// Returns whether an item is dropped, or keeps a whole copy without this node's. With `may_be_last`, one node
    /// of three or more may lose the only copies of uncommitted entries: the others elect a leader without them.
    fn may_lose(&self, env: &Environment, node: usize, item: StoredItem, may_be_last: bool) -> bool {
        let (shard, id) = item;
        let mut others = (0..self.plan.nodes).filter(|other| *other != node);
        let is_uncommitted = |id: EntryId| !env.oracle.shards[shard.0 as usize].contains(id);
        if id.is_none() && self.is_last_base(env, node, shard) {
            return false;
        }
        if id.is_some_and(|id| self.has_base_for(env, node, (shard, id)))
            || others.clone().any(|other| self.has_whole(env, other, item))
        {
            return true;
        }
        let has_lost_uncommitted = |other: usize| {
            env.nodes[other].disk.hit_items().any(|(of, id)| of == shard && id.is_some_and(is_uncommitted))
        };
        may_be_last && id.is_some_and(is_uncommitted) && self.plan.nodes >= 3 && !others.any(has_lost_uncommitted)
    }

    /// Returns whether a node has dropped an entry, and the base that says so is whole.
    fn has_base_for(&self, env: &Environment, node: usize, (shard, id): (ShardId, EntryId)) -> bool {
        self.has_dropped(node, (shard, id)) && self.has_whole(env, node, (shard, None))
    }

    /// Returns whether a node's base may be all that is left of a committed entry.
    fn is_last_base(&self, env: &Environment, node: usize, shard: ShardId) -> bool {
        let first = env.plan.age.is_old().then_some(env.plan.age.last);
        let mut ids = env.oracle.shards[shard.0 as usize].iter().map(|(id, _)| id).chain(first);
        ids.any(|id| {
            !self.is_kept_elsewhere(env, node, (shard, id))
                && env.nodes[node].disk.is_whole((shard, Some(id)), u64::MAX) != Some(true)
        })
    }

    pub(super) fn has_whole(&self, env: &Environment, node: usize, (shard, id): StoredItem) -> bool {
        let disk = &env.nodes[node].disk;
        let lane = self.lanes[node].as_ref().filter(|lane| !lane.is_suspended(shard) && !disk.corrupted);
        let Some(lane) = lane else { return false };
        // A batch with a flipped bit becomes a part of a hole beside it.
        let is_flipped = |(segment, at)| env.has_flip_in(node, segment, &(at..at + 1));
        if disk.sectors.place_of((shard, id)).is_some_and(is_flipped) {
            return false;
        }
        let is_whole = disk.is_whole((shard, id), lane.durable_write());
        match id {
            Some(id) => {
                let has_record = is_whole == Some(true) || !self.plan.loses_sectors;
                has_record && self.holds(node, (shard, id)) && !env.is_damaged(node, (shard, id))
            }
            None => is_whole != Some(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Index;

    #[test]
    fn record_in_a_lost_end_stays_lost_when_the_log_goes_on_behind_it() {
        let id = EntryId { term: Term(1), index: Index(1) };
        let item = (ShardId(0), Some(id));
        let mut batch = [0; SECTOR_BYTES];
        record::encode(record::RecordHeader::stand_in(item.0, id, id.index), &[], &mut batch[64..128]);
        let mut sectors = SectorState::default();
        sectors.note_write(PlacedBytes { sequence: 1, segment: 0, offset: 0, bytes: &batch }, &[]);
        assert_eq!(sectors.place_of(item), Some((0, 64)));

        sectors.losses.push(LostRange { place: (0, 0..1024), original: Vec::new(), items: vec![item] });
        sectors.note_write(PlacedBytes { sequence: 2, segment: 0, offset: 512, bytes: &[0; SECTOR_BYTES] }, &[]);
        assert_eq!(sectors.place_of(item), None);
    }
}
