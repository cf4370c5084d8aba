//! Decides when the name and the shards of a deleted topic return. It does no I/O.
//!
//! A deletion has two steps:
//! 1. The controller commits it to the catalog, and thereby raises the *generation* of each of the topic's shards.
//! 2. Each shard's leader sees that in its copy of the catalog, and commits the generation to the shard's journal.
//!
//! Between these steps the deletion is *pending*. A leader whose copy is outdated still accepts records under the
//! topic's name, and step 2 drops them. A new topic of that name would lose them, so the name and the shard stay taken.
//! After step 2 no leader commits such a record: it serves only while its journal and its copy agree.
//!
//! Only journals prove step 2, so a new controller needs nothing from the previous one. The catalog forgets the names
//! of deleted topics, however. A deletion that a controller finds pending therefore blocks all names.

#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;

use kafka_protocol::ResponseError;

use super::catalog::{CatalogChange, CatalogKey, CatalogValue, ExplainedError, Topic};
use super::catalog_state::CatalogState;

/// The error for a change that must wait for a deletion. Clients would take `TopicAlreadyExists` for a success.
pub(in crate::kafka) const DELETION_PENDING: ResponseError = ResponseError::LeaderNotAvailable;

/// The next step of a partition's leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaderDuty {
    Serve,
    /// The topic is deleted. The leader begins the catalog's generation in the journal.
    Restart,
    /// The leader's copy of the catalog is outdated.
    Wait,
}

impl LeaderDuty {
    /// Decides by the shard's generation in its journal, and in the leader's copy of the catalog.
    pub(super) fn of(journal: u64, catalog: u64) -> LeaderDuty {
        match journal.cmp(&catalog) {
            Ordering::Equal => LeaderDuty::Serve,
            Ordering::Less => LeaderDuty::Restart,
            Ordering::Greater => LeaderDuty::Wait,
        }
    }
}

/// Returns the changes of the catalog that delete a topic.
pub(in crate::kafka) fn deletion(catalog: &CatalogState, name: &str, topic: &Topic) -> Vec<CatalogChange> {
    let mut changes = vec![(CatalogKey::Topic(name.to_owned()), None)];
    for &shard in topic.shards.iter().filter(|_| !topic.is_stream) {
        changes.push((CatalogKey::Shard(shard), Some(CatalogValue::Generation(catalog.generation(shard) + 1))));
    }
    changes
}

struct PendingShard {
    /// The generation that the journal must reach.
    generation: u64,
    /// The deleted topic. `None`: an earlier controller has deleted it.
    topic: Option<String>,
}

/// The shards whose journals a controller has not seen in the catalog's generation. Valid for one term.
pub(in crate::kafka) struct PendingDeletions(BTreeMap<u32, PendingShard>);

impl PendingDeletions {
    /// Begins a term. Every deletion so far counts as pending.
    pub(in crate::kafka) fn recover(catalog: &CatalogState) -> PendingDeletions {
        let pending = |(shard, generation)| (shard, PendingShard { generation, topic: None });
        PendingDeletions(catalog.generations().map(pending).collect())
    }

    /// Notes a committed change of the topic `name`. Returns the shards that it makes pending.
    pub(in crate::kafka) fn note_change(&mut self, name: &str, changes: &[CatalogChange]) -> Vec<u32> {
        let mut shards = Vec::new();
        for change in changes {
            if let (CatalogKey::Shard(shard), Some(CatalogValue::Generation(generation))) = *change {
                // A deletion that is still pending in this shard may concern another topic.
                let topic = (!self.0.contains_key(&shard)).then(|| name.to_owned());
                self.0.insert(shard, PendingShard { generation, topic });
                shards.push(shard);
            }
        }
        shards
    }

    /// Notes a generation that is committed in a shard's journal.
    pub(in crate::kafka) fn note_journal(&mut self, shard: u32, generation: u64) {
        if self.0.get(&shard).is_some_and(|pending| generation >= pending.generation) {
            self.0.remove(&shard);
        }
    }

    pub(in crate::kafka) fn shards(&self) -> Vec<u32> {
        self.0.keys().copied().collect()
    }

    pub(in crate::kafka) fn contains(&self, shard: u32) -> bool {
        self.0.contains_key(&shard)
    }

    /// Fails while a leader may still accept records for a deleted topic of this name.
    pub(in crate::kafka) fn check_name(&self, name: &str) -> Result<(), ExplainedError> {
        let blocking = self.0.iter().find(|(_, pending)| pending.topic.as_ref().is_none_or(|topic| topic == name));
        blocking.map_or(Ok(()), |(shard, _)| Err(pending_error(*shard)))
    }

    /// Chooses shards for new partitions among `shards`.
    pub(in crate::kafka) fn free_shards(
        &self,
        catalog: &CatalogState,
        shards: Range<u32>,
        partitions: u32,
    ) -> Result<Vec<u32>, ExplainedError> {
        let (mut free, mut pending) = (Vec::new(), Vec::new());
        for shard in catalog.unowned(shards) {
            if free.len() == partitions as usize {
                break;
            }
            if self.contains(shard) { pending.push(shard) } else { free.push(shard) }
        }
        let unowned = free.len() + pending.len();
        if unowned < partitions as usize {
            let what = format!(
                "{partitions} new partitions need as many shards, and {unowned} are free; delete a topic, or raise \
                 kafka.shards"
            );
            return Err((ResponseError::InvalidPartitions, what));
        }
        if free.len() < partitions as usize { Err(pending_error(pending[0])) } else { Ok(free) }
    }
}

fn pending_error(shard: u32) -> ExplainedError {
    let what =
        format!("the leader of shard {shard} has not finished deleting a topic; retry, and see `plimsoll status`");
    (DELETION_PENDING, what)
}
