//! Gives a group that has outlived a restore an offset in each of its partitions. It does no I/O.
//!
//! The restore may have undone all commits of a group in a partition. A consumer then follows its `auto.offset.reset`,
//! and with `latest` it would skip the records since the restore. No ordinary offset helps, because the gateway does
//! not know that setting: at the [floor](super::raise), a consumer with `earliest` would skip the backup's records.
//!
//! So the group gets the *reset offset*, which precedes the floor and belongs to no record. A fetch at that offset is
//! out of range, and the consumer follows its own setting. On that connection, the latest offset is the floor.

use std::collections::BTreeSet;

use super::catalog::{CatalogChange, CatalogKey, CatalogValue, CommittedOffset};
use super::catalog_state::CatalogState;
use crate::kafka::groups::all_subscribed_topics;

/// The time in which each joining group may be older than a restore. It begins with the first join, because any time
/// may pass before the restored cluster runs and its clients find it.
const RETURN_MS: u64 = 60 * 60 * 1000;

impl CatalogState {
    /// Returns the lowest offset for a new record, if the cluster was restored.
    pub(in crate::kafka) fn offset_floor(&self) -> Option<i64> {
        Some(self.raised.floor).filter(|floor| *floor > 0)
    }

    /// Returns whether consumers may still be returning from the outage of a restore.
    pub(in crate::kafka) fn awaits_groups(&self, now_ms: u64) -> bool {
        now_ms < self.raised.groups_return_until_ms
    }

    /// Notes that a member joins a group. Returns whether it is the first since a restore.
    pub(super) fn note_join(&mut self, now_ms: u64) -> bool {
        let is_first = self.raised.groups_return_until_ms == u64::MAX;
        if is_first {
            self.raised.groups_return_until_ms = now_ms + RETURN_MS;
        }
        is_first
    }

    /// Returns the reset offset, if the cluster was restored.
    pub(in crate::kafka) fn reset_offset(&self) -> Option<i64> {
        self.offset_floor().map(|floor| floor - 1)
    }

    /// Returns the changes that give a group the reset offset in each partition of these topics that has no offset.
    pub(in crate::kafka) fn reset_offsets(
        &self,
        group: &str,
        topics: BTreeSet<&str>,
        updated_ms: u64,
    ) -> Vec<CatalogChange> {
        let Some(offset) = self.reset_offset() else { return Vec::new() };
        let value = CatalogValue::Offset(CommittedOffset { offset, metadata: String::new(), updated_ms });
        let mut changes = Vec::new();
        for topic in topics {
            for partition in 0..self.topic(topic).map_or(0, |topic| topic.shards.len() as i32) {
                let key = CatalogKey::Offset(group.to_owned(), topic.to_owned(), partition);
                if !self.entries.contains_key(&key) {
                    changes.push((key, Some(value.clone())));
                }
            }
        }
        changes
    }

    /// Returns the reset offsets for all groups of a backup. A group's topics are the topics of its subscriptions and
    /// of its offsets, because its members may have joined after the backup.
    pub(super) fn reset_offsets_of_backup(&self) -> Vec<CatalogChange> {
        let mut changes = Vec::new();
        for entry in &self.entries {
            let (CatalogKey::Group(name), CatalogValue::Group(group)) = entry else { continue };
            let subscribed = group.members.iter().flat_map(|it| all_subscribed_topics(it, &group.protocol_type));
            let mut topics = BTreeSet::from_iter(subscribed);
            for (key, _) in self.entries.range(CatalogKey::Offset(name.clone(), String::new(), 0)..) {
                match key {
                    CatalogKey::Offset(owner, topic, _) if owner == name => topics.insert(topic),
                    _ => break,
                };
            }
            changes.extend(self.reset_offsets(name, topics, group.updated_ms));
        }
        changes
    }
}
