//! Makes the catalog of a backup fit its partitions. It does no I/O.
//!
//! A backup has each shard as of another moment, and so has the last disk of a cluster. One further record of the
//! catalog settles the differences:
//! - A group's offset after its partition's end moves to that end. The group would otherwise skip new records.
//! - A topic is deleted if one of its journals has carried out the deletion.
//! - Records whose topic the catalog lacks get the topic `recovered-SHARD`. A new topic would otherwise inherit them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;

use super::catalog::{CatalogChange, CatalogKey, CatalogValue, CommittedOffset, Topic};
use super::catalog_state::CatalogState;
use super::deletions::deletion;
use super::journal::{BODY_BYTES_MAX, JournalHeader, JournalRecord, JournalState as _, encode};
use super::producers::PartitionState;
use super::ring::{LogEntry, SESSION};
use crate::log::record::{self, RecordHeader, RecordKind};
use crate::types::{EntryId, Index, ShardId};

/// Follows the entries of the reserved shards.
#[derive(Default)]
pub(crate) struct CatalogAlignment {
    shards: Range<u32>,
    catalog: CatalogState,
    /// The header for a record after the catalog's last one.
    next_header: JournalHeader,
    /// The last entry of the catalog's shard.
    last: EntryId,
    partitions: BTreeMap<u32, PartitionEnd>,
}

#[derive(Clone, Copy, Default)]
struct PartitionEnd {
    generation: u64,
    offset: i64,
}

impl CatalogAlignment {
    /// `shards` are the reserved ones. The last one has the catalog.
    pub(crate) fn new(shards: Range<u32>) -> CatalogAlignment {
        CatalogAlignment { shards, ..CatalogAlignment::default() }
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
                self.last = entry.header.id();
                if let Some(record) = found {
                    self.catalog.apply(&record);
                    self.next_header = record.next_header();
                }
            } else if let Some(record) = found {
                let end = self.partitions.entry(shard.0).or_default();
                end.offset = record.header.end_offset;
                let mut state = PartitionState::default();
                if record.is_snapshot && state.apply(&record).is_some() {
                    end.generation = state.generation;
                }
            }
        }
    }

    /// Returns the entry that the catalog's shard still needs, with its index.
    pub(crate) fn finish(mut self) -> Option<(ShardId, Index, Vec<u8>)> {
        let changes = self.settle();
        let body = encode(&changes);
        if changes.is_empty() || self.last == EntryId::default() || body.len() > BODY_BYTES_MAX {
            return None;
        }
        let header = self.next_header.of_term(self.last.term);
        let header = if self.catalog.has_version_2 { header.in_version_2() } else { header };
        let payload = [bytemuck::bytes_of(&header), &body].concat();
        let header = RecordHeader {
            shard: self.shards.end - 1,
            term: self.last.term.0,
            index: self.last.index.next().0,
            session: SESSION,
            kind: RecordKind::Data as u8,
            len_bytes: payload.len() as u32,
            payload_crc: record::payload_crc(&payload),
            ..RecordHeader::default()
        };
        let mut bytes = vec![0; record::span_bytes(payload.len())];
        record::encode(header, &payload, &mut bytes);
        Some((ShardId(header.shard), Index(header.index), bytes))
    }

    /// Applies the necessary changes to the catalog, and returns them.
    fn settle(&mut self) -> Vec<CatalogChange> {
        let mut changes = Vec::new();
        for step in [delete_outdated, adopt_records] {
            for (&shard, &end) in &self.partitions {
                for change in step(&self.catalog, shard, end) {
                    self.catalog.change(change.clone());
                    changes.push(change);
                }
            }
        }
        changes.extend(self.catalog.entries.iter().filter_map(|(key, value)| self.limit_offset(key, value)));
        changes
    }

    fn limit_offset(&self, key: &CatalogKey, value: &CatalogValue) -> Option<CatalogChange> {
        let (CatalogKey::Offset(_, topic, partition), CatalogValue::Offset(committed)) = (key, value) else {
            return None;
        };
        let shards = &self.catalog.topic(topic).filter(|topic| !topic.is_stream)?.shards;
        let shard = *shards.get(usize::try_from(*partition).ok()?).filter(|shard| self.shards.contains(shard))?;
        let end = self.partitions.get(&shard).filter(|end| end.generation == self.catalog.generation(shard));
        let offset = end.map_or(0, |end| end.offset);
        let limited = || CatalogValue::Offset(CommittedOffset { offset, ..committed.clone() });
        (committed.offset > offset).then(|| (key.clone(), Some(limited())))
    }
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
    use crate::types::Term;

    /// Returns the catalog of a backup in which `orders` has shard 0, and a group has read it up to offset 9.
    fn restored(partitions: &[(u64, i64)]) -> Option<CatalogState> {
        let mut backup = CatalogAlignment::new(0..3);
        backup.last = EntryId { term: Term(2), index: Index(5) };
        let topic = Topic { shards: vec![0], is_stream: false, retention_ms: 0 };
        backup.catalog.change((CatalogKey::Topic("orders".to_owned()), Some(CatalogValue::Topic(topic))));
        let offset = CommittedOffset { offset: 9, metadata: String::new(), updated_ms: 0 };
        backup.catalog.change((offset_key(), Some(CatalogValue::Offset(offset))));
        let ends = partitions.iter().map(|&(generation, offset)| PartitionEnd { generation, offset });
        backup.partitions = (0..).zip(ends).collect();
        let mut reader = CatalogAlignment { catalog: backup.catalog.clone(), ..CatalogAlignment::new(0..3) };
        let (shard, _, entry) = backup.finish()?;
        reader.add(shard, &entry);
        Some(reader.catalog)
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
