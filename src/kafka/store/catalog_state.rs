//! The content of the catalog, as its records produce it. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::catalog::{CatalogChange, CatalogKey, CatalogValue, CommittedOffset, Topic};
use super::journal::{JournalRecord, JournalState, encode, encode_extension};
use super::raise::RaisedOffsets;

/// Time after which an unchanged offset is written again, so that it does not expire.
const OFFSET_REFRESH_MS: u64 = 3_600_000;

#[derive(Clone, Debug, Default)]
pub(in crate::kafka) struct CatalogState {
    pub(super) entries: BTreeMap<CatalogKey, CatalogValue>,
    /// The encoded size of the entries and of the raised offsets.
    pub(super) bytes: usize,
    pub(super) has_version_2: bool,
    /// `None` without records, and 0 if a cluster of an earlier release has written the first record.
    pub(in crate::kafka) cluster_id: Option<u64>,
    /// The extension of the snapshots of a restored cluster.
    pub(in crate::kafka) raised: RaisedOffsets,
    /// Each shard that a topic has, with the topic's name.
    owners: BTreeSet<(u32, String)>,
    /// Shards whose topic, settings or generation have changed since the catalog took this set last.
    pub(super) changed_shards: BTreeSet<u32>,
}

/// Returns whether a change needs version 2 of the journal.
pub(in crate::kafka) fn needs_version_2(change: &CatalogChange) -> bool {
    matches!(change, (CatalogKey::Topic(_), None) | (CatalogKey::Shard(_) | CatalogKey::Settings(_), _))
}

pub(super) fn concerns_topic((key, _): &CatalogChange) -> bool {
    !matches!(key, CatalogKey::Group(_) | CatalogKey::Offset(..))
}

fn entry_bytes(key: &CatalogKey, value: Option<&CatalogValue>) -> usize {
    match value {
        None => 0,
        // An offset counts with its longest encoding, so that it can still rise in a full catalog.
        Some(CatalogValue::Offset(it)) => {
            encode(&(key, CatalogValue::Offset(CommittedOffset { offset: i64::MAX, ..it.clone() }))).len()
        }
        Some(value) => encode(&(key, value)).len(),
    }
}

fn shards_in(value: Option<&CatalogValue>) -> &[u32] {
    match value {
        Some(CatalogValue::Topic(topic)) => &topic.shards,
        _ => &[],
    }
}

impl CatalogState {
    /// Applies a change. A topic's settings and offsets end with it.
    pub(super) fn change(&mut self, change: CatalogChange) {
        if self.is_orphan(&change) {
            return;
        }
        self.has_version_2 |= needs_version_2(&change);
        if let (CatalogKey::Topic(name), None) = &change {
            let dependents = self.entries.keys().filter(|key| key.owning_topic() == Some(name));
            for key in Vec::from_iter(dependents.cloned()) {
                self.set(key, None);
            }
        }
        self.set(change.0, change.1);
    }

    /// Returns whether a change belongs to a topic that does not exist. The topic was deleted while the change waited.
    fn is_orphan(&self, (key, _): &CatalogChange) -> bool {
        key.owning_topic().is_some_and(|topic| !self.entries.contains_key(&CatalogKey::Topic(topic.clone())))
    }

    fn set(&mut self, key: CatalogKey, value: Option<CatalogValue>) {
        let before = self.entries.remove(&key);
        self.bytes -= entry_bytes(&key, before.as_ref());
        self.bytes += entry_bytes(&key, value.as_ref());
        match &key {
            CatalogKey::Topic(name) => {
                for &shard in shards_in(before.as_ref()) {
                    self.owners.remove(&(shard, name.clone()));
                    self.changed_shards.insert(shard);
                }
                for &shard in shards_in(value.as_ref()) {
                    self.owners.insert((shard, name.clone()));
                    self.changed_shards.insert(shard);
                }
            }
            CatalogKey::Settings(name) => {
                self.changed_shards.extend(shards_in(self.entries.get(&CatalogKey::Topic(name.clone()))));
            }
            CatalogKey::Shard(shard) => self.changed_shards.extend([shard]),
            CatalogKey::Group(_) | CatalogKey::Offset(..) => {}
        }
        self.entries.extend(value.map(|value| (key, value)));
    }

    pub(super) fn topic(&self, name: &str) -> Option<&Topic> {
        match self.entries.get(&CatalogKey::Topic(name.to_owned()))? {
            CatalogValue::Topic(topic) => Some(topic),
            _ => None,
        }
    }

    /// Returns the name of the topic that has the shard.
    pub(super) fn owner(&self, shard: u32) -> Option<&str> {
        let (found, name) = self.owners.range((shard, String::new())..).next()?;
        (*found == shard).then_some(name)
    }

    /// Returns the lowest shard that a topic has, apart from the streams of an engine.
    pub(super) fn lowest_owned(&self) -> Option<u32> {
        self.owners
            .iter()
            .find(|(_, name)| self.topic(name).is_some_and(|topic| !topic.is_stream))
            .map(|(shard, _)| *shard)
    }

    /// Returns the shards in this range that no topic has, the highest first.
    pub(super) fn unowned(&self, shards: Range<u32>) -> impl Iterator<Item = u32> {
        let mut owned = self.owners.iter().rev().map(|(shard, _)| *shard).peekable();
        shards.rev().filter(move |shard| {
            while owned.next_if(|owned| owned > shard).is_some() {}
            owned.peek() != Some(shard)
        })
    }

    /// Returns the number of deleted topics that had the shard.
    pub(super) fn generation(&self, shard: u32) -> u64 {
        match self.entries.get(&CatalogKey::Shard(shard)) {
            Some(CatalogValue::Generation(generation)) => *generation,
            _ => 0,
        }
    }

    /// Returns each shard that a deleted topic had, with its generation.
    pub(super) fn generations(&self) -> impl Iterator<Item = (u32, u64)> {
        self.entries.range(CatalogKey::Shard(0)..).map_while(|entry| match entry {
            (CatalogKey::Shard(shard), CatalogValue::Generation(generation)) => Some((*shard, *generation)),
            _ => None,
        })
    }

    /// Returns whether a change repeats a recent offset. Idle consumers would otherwise overwrite the log with those.
    pub(super) fn is_repeated(&self, (key, value): &CatalogChange) -> bool {
        let (Some(CatalogValue::Offset(old)), Some(CatalogValue::Offset(new))) = (self.entries.get(key), value) else {
            return false;
        };
        old.offset == new.offset && old.metadata == new.metadata && new.updated_ms < old.updated_ms + OFFSET_REFRESH_MS
    }

    pub(super) fn snapshot(&self) -> Vec<u8> {
        [encode(&Vec::from_iter(&self.entries)), self.extension()].concat()
    }

    fn extension(&self) -> Vec<u8> {
        if self.raised == RaisedOffsets::default() { Vec::new() } else { encode_extension(&self.raised) }
    }

    /// Returns by how many bytes a change enlarges the catalog.
    pub(super) fn growth(&self, (key, value): &CatalogChange) -> usize {
        entry_bytes(key, value.as_ref()).saturating_sub(entry_bytes(key, self.entries.get(key)))
    }
}

impl JournalState for CatalogState {
    fn apply(&mut self, record: &JournalRecord) -> Option<()> {
        let (changes, raised): (Vec<CatalogChange>, _) = record.decode_extended()?;
        if record.is_snapshot {
            *self = CatalogState { raised: raised.unwrap_or_default(), ..CatalogState::default() };
            self.bytes = self.extension().len();
        }
        self.has_version_2 = record.header.has_version_2();
        self.cluster_id = Some(record.header.cluster_id());
        changes.into_iter().for_each(|change| self.change(change));
        Some(())
    }
}
