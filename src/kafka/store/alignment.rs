//! Makes the catalog of a backup fit its partitions.
//!
//! A backup has each shard as of another moment, and so has the last disk of a cluster. Further snapshots
//! settle the differences:
//! - A group's offset after its partition's end moves to that end. The group would otherwise skip new records.
//! - A group loses its members. A consumer that still runs must join again, and so returns to the group's offsets.
//! - A topic is deleted if one of its journals has carried out the deletion, or a later topic has its shard.
//! - Records whose topic the catalog lacks get the topic `recovered-SHARD`. A new topic would otherwise inherit them.
//! - A partition that has lost the snapshot with its generation gets the catalog's. Its leader would drop its records.
//!
//! A restore then adds one more snapshot of the catalog, which [raises](super::raise) the offsets of new records.
//! That snapshot also has the [missing offsets](super::resume) of the groups.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::catalog::{
    CatalogChange, CatalogKey, CatalogValue, CommittedOffset, OFFSETS_BYTES_MAX, StoredGroup, StoredMember, Topic,
};
use super::catalog_state::CatalogState;
use super::deletions::deletion;
use super::journal::{BODY_BYTES_MAX, JournalHeader, JournalRecord, JournalState as _};
use super::producers::PartitionState;
use super::ring::{LogEntry, SESSION};
use crate::kafka::wall_clock_ms;
use crate::log::record::{self, RecordHeader, RecordKind};
use crate::logging::{Level, log, log_info};
use crate::types::{EntryId, Index, ShardId};
use crate::wire::client::SNAPSHOT_SERIAL;

/// Follows the entries of the reserved shards.
#[derive(Default)]
pub(crate) struct CatalogAlignment {
    shards: Range<u32>,
    catalog: CatalogState,
    /// Whether `catalog` differs from the state that its entries give.
    is_changed: bool,
    catalog_end: JournalEnd,
    partitions: BTreeMap<u32, PartitionEnd>,
    /// The last entry that stays in each shard, from shard 0 on. Only a restore knows where the streams end.
    last_kept: Vec<Index>,
    /// Whether the last record in the catalog's shard is from another client.
    is_foreign: bool,
}

/// The catalog of a backup, after all entries that its alignment has added.
#[derive(Debug)]
pub(crate) struct AlignedCatalog {
    shard: u32,
    state: CatalogState,
    end: JournalEnd,
    /// The last entry that stays in each stream with a topic.
    streams: BTreeMap<u32, Index>,
}

/// An encoded entry, with its shard and index.
type AddedEntry = (ShardId, Index, Vec<u8>);

#[derive(Clone, Copy, Debug, Default)]
struct JournalEnd {
    last: EntryId,
    /// The header for a record after the last one.
    next_header: JournalHeader,
}

#[derive(Clone, Copy, Default)]
struct PartitionEnd {
    journal: JournalEnd,
    generation: u64,
    offset: i64,
    has_snapshot: bool,
    /// The entry from which on the records may have a later generation, because a snapshot is missing.
    unsure_from: Option<Index>,
}

impl JournalEnd {
    fn snapshot_entry(&self, shard: u32, body: &[u8], has_version_2: bool) -> Option<AddedEntry> {
        if self.last == EntryId::default() || body.len() > BODY_BYTES_MAX {
            return None;
        }
        let header = self.next_header.of_term(self.last.term);
        let header = if has_version_2 { header.in_version_2() } else { header };
        let payload = [bytemuck::bytes_of(&header), body].concat();
        let header = RecordHeader {
            shard,
            term: self.last.term.0,
            index: self.last.index.next().0,
            session: SESSION,
            serial: SNAPSHOT_SERIAL,
            kind: RecordKind::Data as u8,
            len_bytes: payload.len() as u32,
            payload_crc: record::payload_crc(&payload),
            ..RecordHeader::default()
        };
        let mut bytes = vec![0; record::span_bytes(payload.len())];
        record::encode(header, &payload, &mut bytes);
        Some((ShardId(shard), Index(header.index), bytes))
    }
}

impl PartitionEnd {
    fn add(&mut self, record: &JournalRecord) {
        let mut state = PartitionState::default();
        if record.is_snapshot && state.apply(record).is_some() {
            *self = PartitionEnd { generation: state.generation, has_snapshot: true, unsure_from: None, ..*self };
        } else if record.header.snapshot != self.journal.next_header.snapshot && record.header.has_version_2() {
            let begins_anew = record.header.base_offset < self.offset.max(1);
            let unsure_from = self.unsure_from.or((!self.has_snapshot).then_some(Index(1)));
            self.unsure_from = if begins_anew { Some(record.index) } else { unsure_from };
        }
        self.offset = record.header.end_offset;
        self.journal.next_header = record.next_header();
    }

    /// Takes the catalog's generation if the own one is lost. Returns the snapshot that says so.
    fn restore_generation(&mut self, shard: u32, generation: u64) -> Option<AddedEntry> {
        let mut state = PartitionState::of_generation(generation);
        state.start = self.unsure_from.filter(|_| generation > self.generation)?;
        self.generation = generation;
        self.journal.snapshot_entry(shard, &state.snapshot(true), true)
    }
}

impl CatalogAlignment {
    /// `shards` are the reserved ones. The last one has the catalog.
    pub(crate) fn new(shards: Range<u32>) -> CatalogAlignment {
        CatalogAlignment { shards, ..CatalogAlignment::default() }
    }

    /// Limits the offsets in an engine's streams, too. Takes the last entry that stays in each shard, from shard 0 on.
    pub(crate) fn with_streams(self, last_kept: Vec<Index>) -> CatalogAlignment {
        CatalogAlignment { last_kept, ..self }
    }

    /// Notes the next entries of any shard.
    pub(crate) fn add(&mut self, shard: ShardId, entries: &[u8]) {
        if !self.shards.contains(&shard.0) {
            return;
        }
        for entry in record::records(entries).flatten() {
            let found =
                JournalRecord::of(&LogEntry { header: entry.header, payload: Bytes::copy_from_slice(entry.payload) });
            if shard.0 + 1 == self.shards.end {
                self.catalog_end.last = entry.header.id();
                if entry.header.kind() == Some(RecordKind::Data) && entry.header.lost_through().is_none() {
                    self.is_foreign = found.is_none() && entry.header.session != SESSION;
                }
                found.inspect(|record| self.add_to_catalog(record));
            } else {
                let end = self.partitions.entry(shard.0).or_default();
                end.journal.last = entry.header.id();
                found.inspect(|record| end.add(record));
            }
        }
    }

    fn add_to_catalog(&mut self, record: &JournalRecord) {
        let mut displaced = Vec::new();
        for change in record.decode::<Vec<CatalogChange>>().unwrap_or_default() {
            let (CatalogKey::Topic(name), Some(CatalogValue::Topic(topic))) = change else { continue };
            for &shard in topic.shards.iter().filter(|_| !topic.is_stream) {
                let owner = self.catalog.owner(shard).filter(|owner| *owner != name);
                displaced.extend(owner.map(|owner| (shard, owner.to_owned())));
            }
        }
        self.catalog.apply(record);
        self.catalog_end.next_header = record.next_header();
        for (shard, name) in displaced {
            // The record that has deleted this topic is lost.
            let topic = self.catalog.topic(&name).filter(|topic| !topic.is_stream && topic.shards.contains(&shard));
            self.change(topic.map(|topic| deletion(&self.catalog, &name, topic)).unwrap_or_default());
        }
    }

    fn change(&mut self, changes: Vec<CatalogChange>) {
        for change in changes {
            self.is_changed = true;
            match &change {
                (CatalogKey::Topic(name), None) => log_info(format_args!("topic {name:?} is left out: it was deleted")),
                (CatalogKey::Topic(name), _) => {
                    log_info(format_args!("records without a topic get the topic {name:?}"))
                }
                _ => {}
            }
            self.catalog.change(change);
        }
    }

    /// Returns the entries that the shards still need.
    pub(crate) fn finish(&mut self) -> Vec<AddedEntry> {
        let mut entries = Vec::new();
        for (&shard, end) in &mut self.partitions {
            entries.extend(end.restore_generation(shard, self.catalog.generation(shard)));
        }
        for step in [delete_outdated, adopt_records] {
            for (shard, end) in self.partitions.clone() {
                self.change(step(&self.catalog, shard, end));
            }
        }
        self.change(self.catalog.entries.iter().filter_map(|(key, value)| self.limit_offset(key, value)).collect());
        self.change(self.catalog.entries.iter().filter_map(|(key, value)| expire_members(key, value)).collect());
        if self.is_changed && !self.is_foreign {
            let CatalogAlignment { shards, catalog, catalog_end, .. } = self;
            entries.extend(catalog_end.snapshot_entry(shards.end - 1, &catalog.snapshot(), catalog.has_version_2));
        }
        for (shard, _, entry) in &entries {
            self.add(*shard, entry);
        }
        entries
    }

    /// Returns the catalog after [`CatalogAlignment::finish`], if the backup has one.
    pub(crate) fn into_catalog(self) -> Option<AlignedCatalog> {
        self.catalog.cluster_id.filter(|_| !self.is_foreign)?;
        let streams = self.catalog.entries.values().filter_map(|value| match value {
            CatalogValue::Topic(topic) if topic.is_stream => Some(&topic.shards),
            _ => None,
        });
        let streams =
            streams.flatten().filter_map(|shard| Some((*shard, *self.last_kept.get(*shard as usize)?))).collect();
        Some(AlignedCatalog { shard: self.shards.end - 1, state: self.catalog, end: self.catalog_end, streams })
    }

    fn limit_offset(&self, key: &CatalogKey, value: &CatalogValue) -> Option<CatalogChange> {
        let (CatalogKey::Offset(_, topic, partition), CatalogValue::Offset(committed)) = (key, value) else {
            return None;
        };
        let topic = self.catalog.topic(topic)?;
        let shard = *topic.shards.get(usize::try_from(*partition).ok()?)?;
        let offset = if topic.is_stream {
            self.catalog.raised.of_stream(shard).offset_of(*self.last_kept.get(shard as usize)?) + 1
        } else {
            let end = self.partitions.get(&shard).filter(|end| end.generation == self.catalog.generation(shard));
            self.shards.contains(&shard).then(|| end.map_or(0, |end| end.offset))?
        };
        let limited = || CatalogValue::Offset(CommittedOffset { offset, ..committed.clone() });
        (committed.offset > offset).then(|| (key.clone(), Some(limited())))
    }
}

impl AlignedCatalog {
    /// Returns the entry with which a restore at this moment ends the catalog's shard.
    pub(crate) fn raise_offsets(&self) -> Option<(ShardId, Vec<u8>)> {
        let mut state = self.state.clone();
        state.raised.raise(wall_clock_ms(), self.streams.clone().into_iter());
        for change in state.reset_offsets_of_backup() {
            if state.bytes + state.growth(&change) > OFFSETS_BYTES_MAX {
                let advice = "reset their offsets before producers start";
                log(Level::Warning, format_args!("Kafka's catalog is full, so groups may skip new records; {advice}"));
                break;
            }
            state.change(change);
        }
        let added = self.end.snapshot_entry(self.shard, &state.snapshot(), state.has_version_2);
        if added.is_none() {
            let advice = "stop all Kafka consumers, and move the offsets that they store back to the partitions' ends";
            log(Level::Warning, format_args!("Kafka's catalog is full, so new records get used offsets; {advice}"));
        }
        added.map(|(shard, _, entry)| (shard, entry))
    }
}

/// Replaces a group's members by one member whose session has expired. The coordinator then stores the empty group with
/// the present time, so that the offsets in an old backup do not expire at once. That member has all subscriptions.
fn expire_members(key: &CatalogKey, value: &CatalogValue) -> Option<CatalogChange> {
    let CatalogValue::Group(group) = value else { return None };
    group.members.iter().find(|member| member.session_timeout_ms > 0)?;
    let protocols = group.members.iter().flat_map(|member| member.protocols.clone()).collect();
    let members = vec![StoredMember { id: "restored".to_owned(), protocols, ..StoredMember::default() }];
    Some((key.clone(), Some(CatalogValue::Group(StoredGroup { members, ..group.clone() }))))
}

fn delete_outdated(catalog: &CatalogState, shard: u32, end: PartitionEnd) -> Vec<CatalogChange> {
    let owner = catalog.owner(shard).filter(|_| end.generation > catalog.generation(shard));
    owner.and_then(|name| Some(deletion(catalog, name, catalog.topic(name)?))).unwrap_or_default()
}

fn adopt_records(catalog: &CatalogState, shard: u32, end: PartitionEnd) -> Vec<CatalogChange> {
    let mut changes = Vec::new();
    if end.generation > catalog.generation(shard) {
        changes.push((CatalogKey::Shard(shard), Some(CatalogValue::Generation(end.generation))));
    }
    if end.offset > 0 && end.generation >= catalog.generation(shard) && catalog.owner(shard).is_none() {
        let mut name = format!("recovered-{shard}");
        while catalog.topic(&name).is_some() {
            name += "-again";
        }
        let topic = Topic { shards: vec![shard], is_stream: false, retention_ms: u64::MAX };
        changes.push((CatalogKey::Topic(name), Some(CatalogValue::Topic(topic))));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kafka::store::journal::encode;
    use crate::types::Term;

    /// Returns the catalog of a backup in which `orders` has shard 0, and a group has read it up to offset 9.
    fn restored(partitions: &[(u64, i64)]) -> Option<CatalogState> {
        let mut backup = CatalogAlignment::new(0..3);
        backup.catalog_end.last = EntryId { term: Term(2), index: Index(5) };
        let topic = Topic { shards: vec![0], is_stream: false, retention_ms: 0 };
        backup.catalog.change((CatalogKey::Topic("orders".to_owned()), Some(CatalogValue::Topic(topic))));
        let offset = CommittedOffset { offset: 9, metadata: String::new(), updated_ms: 0 };
        backup.catalog.change((offset_key(), Some(CatalogValue::Offset(offset))));
        let ends = partitions.iter().map(|&(generation, offset)| PartitionEnd {
            generation,
            offset,
            ..PartitionEnd::default()
        });
        backup.partitions = (0..).zip(ends).collect();
        let mut reader = CatalogAlignment::new(0..3);
        let (shard, _, entry) = backup.finish().pop()?;
        reader.add(shard, &entry);
        Some(reader.catalog)
    }

    #[test]
    fn later_topic_keeps_its_shard_although_the_deletion_and_its_first_snapshot_are_lost() {
        let mut backup = CatalogAlignment::new(1..3);
        let mut record =
            JournalRecord { index: Index(8), header: JournalHeader::default(), is_snapshot: false, body: Bytes::new() };
        for (name, shard) in [("stream", 0), ("scratch", 1), ("orders", 1)] {
            let topic = Topic { shards: vec![shard], is_stream: shard == 0, retention_ms: 0 };
            record.body = encode(&vec![(CatalogKey::Topic(name.to_owned()), Some(CatalogValue::Topic(topic)))]).into();
            backup.add_to_catalog(&record);
        }
        assert_eq!((backup.catalog.topic("scratch").is_some(), backup.catalog.lowest_owned()), (false, Some(1)));

        record.header = record.header.in_version_2();
        record.header.snapshot = 7;
        record.header.end_offset = 10;
        let partition = backup.partitions.entry(1).or_default();
        partition.journal.last = EntryId { term: Term(1), index: record.index };
        partition.add(&record);
        let mut reader = CatalogAlignment::new(1..3);
        backup.finish().iter().for_each(|(shard, _, entry)| reader.add(*shard, entry));
        assert_eq!((reader.partitions[&1].generation, reader.partitions[&1].offset), (1, 10));
    }

    fn offset_key() -> CatalogKey {
        CatalogKey::Offset("group".to_owned(), "orders".to_owned(), 0)
    }

    #[test]
    fn only_an_offset_after_the_end_moves() {
        assert!(restored(&[(0, 9)]).is_none());
        let catalog = restored(&[(0, 7)]).unwrap_or_default();
        assert!(matches!(&catalog.entries[&offset_key()], CatalogValue::Offset(it) if it.offset == 7));
        assert!(!catalog.has_version_2);
    }

    #[test]
    fn records_of_a_topic_that_the_catalog_lacks_get_a_topic_of_their_own() {
        let catalog = restored(&[(2, 1), (0, 4)]).unwrap_or_default();
        assert_eq!([catalog.owner(0), catalog.owner(1)], [Some("recovered-0"), Some("recovered-1")]);
        assert_eq!((catalog.generation(0), catalog.topic("orders").is_some()), (2, false));
    }
}
