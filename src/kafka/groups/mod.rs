//! The coordinator of all consumer groups. It runs on the node that leads the catalog's shard.
//!
//! Each generation is committed to the catalog before a member gets its assignment. The next coordinator continues
//! with it, so members keep their partitions over a failover.

mod group;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use tokio::task::spawn_local;
use tokio::time::sleep;

use self::group::{ConsumerGroup, JoinedGeneration, NAME_BYTES_MAX, member_bytes};
pub(super) use self::group::{JoinAnswer, JoinTerms, MemberClaim, all_subscribed_topics, subscription};
use super::store::catalog::{CATALOG_FULL, CatalogKey, CatalogValue, CatalogWriter, StoredGroup, StoredMember};
use super::{KafkaResult, wall_clock_ms};

/// Memory of the members of all groups.
const MEMBERS_BYTES_MAX: usize = 16 << 20;

/// Precision of session and rebalance timeouts.
const TICK: Duration = Duration::from_millis(250);

/// Time for which a group without members and commits keeps its offsets: Kafka's `offsets.retention.minutes`.
const OFFSETS_RETENTION_MS: u64 = 7 * 86_400_000;

const EXPIRY_PERIOD: Duration = Duration::from_secs(600);

pub(super) struct Coordinator {
    pub(super) writer: Rc<CatalogWriter>,
    /// The groups that have members, expect one, or had one a moment ago.
    groups: RefCell<BTreeMap<String, ConsumerGroup>>,
}

impl Coordinator {
    pub(super) fn new(writer: Rc<CatalogWriter>) -> Coordinator {
        let restore = |entry: (&CatalogKey, &CatalogValue)| match entry {
            (CatalogKey::Group(name), CatalogValue::Group(stored)) if !stored.members.is_empty() => {
                Some((name.clone(), ConsumerGroup::restore(stored.clone(), Instant::now())))
            }
            _ => None,
        };
        let groups = writer.catalog.entries().iter().filter_map(restore).collect();
        Coordinator { writer, groups: RefCell::new(groups) }
    }

    /// Answers all waiting members with `NotCoordinator`.
    pub(super) fn resign(&self) {
        self.groups.take();
    }

    /// Expires members and offsets.
    pub(super) async fn run_timers(&self) -> Infallible {
        let mut next_expiry = Instant::now() + EXPIRY_PERIOD;
        loop {
            sleep(TICK).await;
            let names = Vec::from_iter(self.groups.borrow().keys().cloned());
            for name in names {
                let _ = self.with_group(&name, |group, now| {
                    group.expire_members(now);
                    Ok(())
                });
            }
            if Instant::now() >= next_expiry {
                next_expiry = Instant::now() + EXPIRY_PERIOD;
                let expired_ms = self.writer.catalog.agreed_time_ms.get().saturating_sub(OFFSETS_RETENTION_MS);
                let is_expired = |name: &&String| self.updated_ms(name) < expired_ms;
                for name in self.names().iter().filter(is_expired) {
                    let _ = self.delete(name).await;
                }
            }
        }
    }

    /// Calls `change` with a group, which may be empty, and the time.
    pub(super) fn with_group<T>(
        &self,
        name: &str,
        change: impl FnOnce(&mut ConsumerGroup, Instant) -> KafkaResult<T>,
    ) -> KafkaResult<T> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(ResponseError::InvalidGroupId);
        }
        let mut groups = self.groups.borrow_mut();
        let now = Instant::now();
        let group = groups.entry(name.to_owned()).or_insert_with(|| {
            // Generations go on, so that no member of an earlier one is taken for a current one.
            let generation = self.stored(name).map_or(0, |stored| stored.generation);
            ConsumerGroup::restore(StoredGroup { generation, ..StoredGroup::default() }, now)
        });
        let had_members = !group.is_empty();
        let result = change(group, now);
        if had_members && group.is_empty() {
            // If this write fails, the next coordinator lets the former members expire again.
            drop(self.store(name, group.to_stored()));
        }
        if group.is_vacant(now) {
            groups.remove(name);
        }
        result
    }

    /// Adds or updates a member, and waits for its generation.
    pub(super) async fn join(
        &self,
        name: &str,
        terms: JoinTerms<'_>,
        member: StoredMember,
    ) -> KafkaResult<JoinAnswer<JoinedGeneration>> {
        let others_bytes: usize = self.groups.borrow().values().map(|group| group.bytes_without(&member.id)).sum();
        if others_bytes + member_bytes(&member) > MEMBERS_BYTES_MAX {
            return Err(ResponseError::GroupMaxSizeReached);
        }
        match self.with_group(name, |group, now| group.join(terms, member, now))? {
            JoinAnswer::IdRequired(id) => Ok(JoinAnswer::IdRequired(id)),
            JoinAnswer::Joined(joined) => {
                joined.await.unwrap_or(Err(ResponseError::NotCoordinator)).map(JoinAnswer::Joined)
            }
            JoinAnswer::Replaced((id, group)) => {
                // The next coordinator would fence a member whose id it does not know.
                self.store(name, StoredGroup::clone(&group)).await?;
                Ok(JoinAnswer::Replaced((id, group)))
            }
        }
    }

    /// Waits for a member's assignment. The group's leader brings those of all members.
    pub(super) async fn sync(
        self: &Rc<Self>,
        name: &str,
        claim: MemberClaim<'_>,
        generation: i32,
        assignments: &BTreeMap<&str, &[u8]>,
    ) -> KafkaResult<Bytes> {
        let (assignment, proposed) =
            self.with_group(name, |group, now| group.sync(claim, generation, assignments, now))?;
        if let Some(proposed) = proposed {
            let (this, name, stored) = (Rc::clone(self), name.to_owned(), self.store(name, proposed.clone()));
            // The other members get their answers even if the leader disconnects.
            spawn_local(async move {
                let result = stored.await;
                this.with_group(&name, |group, now| {
                    group.complete_sync(proposed, result, now);
                    Ok(())
                })
            });
        }
        assignment.await.unwrap_or(Err(ResponseError::NotCoordinator))
    }

    fn store(&self, name: &str, group: StoredGroup) -> impl Future<Output = KafkaResult<()>> + use<> {
        let group = StoredGroup { updated_ms: wall_clock_ms(), ..group };
        let stored = self.writer.write(vec![(CatalogKey::Group(name.to_owned()), Some(CatalogValue::Group(group)))]);
        async { stored.await.map_err(|it| if it == CATALOG_FULL { ResponseError::GroupMaxSizeReached } else { it }) }
    }

    fn stored(&self, name: &str) -> Option<StoredGroup> {
        match self.writer.catalog.entries().get(&CatalogKey::Group(name.to_owned()))? {
            CatalogValue::Group(group) => Some(group.clone()),
            _ => None,
        }
    }

    fn updated_ms(&self, name: &str) -> u64 {
        let commits = self.writer.catalog.offsets(name).into_values().map(|offset| offset.updated_ms);
        commits.chain(self.stored(name).map(|group| group.updated_ms)).max().unwrap_or(0)
    }

    /// Returns the names of all groups with members or offsets.
    pub(super) fn names(&self) -> BTreeSet<String> {
        let (entries, groups) = (self.writer.catalog.entries(), self.groups.borrow());
        let stored = entries.keys().filter_map(|key| match key {
            CatalogKey::Group(name) | CatalogKey::Offset(name, ..) => Some(name),
            CatalogKey::Topic(_) | CatalogKey::Shard(_) | CatalogKey::Settings(_) => None,
        });
        stored.chain(groups.keys()).cloned().collect()
    }

    /// Returns Kafka's name for a group's state, and its members. `None` for an unknown group.
    pub(super) fn describe(&self, name: &str) -> Option<(&'static str, StoredGroup)> {
        if let Some(group) = self.groups.borrow().get(name).filter(|group| !group.is_empty()) {
            return Some((group.state(), group.to_stored()));
        }
        let protocol_type = self.stored(name).unwrap_or_default().protocol_type;
        let is_known = self.updated_ms(name) > 0 || self.groups.borrow().contains_key(name);
        is_known.then(|| ("Empty", StoredGroup { protocol_type, ..StoredGroup::default() }))
    }

    /// Deletes a group without members, and its offsets.
    pub(super) async fn delete(&self, name: &str) -> KafkaResult<()> {
        let (_, group) = self.describe(name).ok_or(ResponseError::GroupIdNotFound)?;
        if !group.members.is_empty() {
            return Err(ResponseError::NonEmptyGroup);
        }
        let offsets = self.writer.catalog.offsets(name).into_keys();
        let keys = offsets.map(|(topic, partition)| CatalogKey::Offset(name.to_owned(), topic, partition));
        self.groups.borrow_mut().remove(name);
        self.writer.write(keys.chain([CatalogKey::Group(name.to_owned())]).map(|key| (key, None)).collect()).await
    }

    /// Checks that a group exists, and that its members are consumers, whose subscriptions can be read.
    pub(super) fn check_consumers(&self, name: &str) -> KafkaResult<()> {
        let (_, group) = self.describe(name).ok_or(ResponseError::GroupIdNotFound)?;
        let has_others = !group.members.is_empty() && group.protocol_type != "consumer";
        if has_others { Err(ResponseError::NonEmptyGroup) } else { Ok(()) }
    }

    /// Fails unless a group can do without its offsets in this topic.
    pub(super) fn check_unsubscribed(&self, name: &str, topic: &str) -> KafkaResult<()> {
        self.groups.borrow().get(name).map_or(Ok(()), |group| group.check_unsubscribed(topic))
    }
}
