//! Leads a consumer that has outlived a restore to its next record. `store/resume.rs` explains the *reset offset*.

use std::cell::RefCell;
use std::collections::BTreeMap;

use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;

use super::fetch_session::FetchPosition;
use crate::kafka::broker::Broker;
use crate::kafka::groups::{Coordinator, all_subscribed_topics};
use crate::kafka::store::PartitionReader;
use crate::kafka::store::catalog::{CATALOG_FULL, StoredMember};
use crate::kafka::{KafkaResult, wall_clock_ms};

/// Commits the missing offsets of a group whose member joins soon after a restore. The backup may lack that group, and
/// librdkafka forgets its member id in a long outage, so a new group looks the same.
pub(super) async fn commit_missing_offsets(
    coordinator: &Coordinator,
    group: &str,
    protocol_type: &str,
    member: &StoredMember,
) -> KafkaResult<()> {
    let now_ms = wall_clock_ms();
    if !coordinator.writer.catalog.state().awaits_groups(now_ms) {
        return Ok(());
    }
    // The catalog takes no offsets under an invalid name.
    coordinator.with_group(group, |_, _| Ok(()))?;
    coordinator.writer.note_join(now_ms);
    let topics = all_subscribed_topics(member, protocol_type);
    let changes = coordinator.writer.catalog.state().reset_offsets(group, topics, now_ms);
    if changes.is_empty() {
        return Ok(());
    }
    let written = coordinator.writer.write(changes).await;
    written.map_err(|error| if error == CATALOG_FULL { ResponseError::GroupMaxSizeReached } else { error })
}

/// The partitions whose last fetch on a connection was at the reset offset.
#[derive(Default)]
pub(super) struct OffsetResets(RefCell<BTreeMap<(StrBytes, i32), ResetStep>>);

#[derive(Clone, Copy, PartialEq, Eq)]
enum ResetStep {
    /// The gateway has answered that the offset is out of range.
    Refused,
    /// The client has looked up an offset since the refusal.
    LookedUp,
}

impl OffsetResets {
    /// Refuses a fetch at the reset offset. A client that keeps that offset after a lookup gets the new records,
    /// because it would otherwise repeat its fetch for ever.
    pub(super) async fn check_fetch(
        &self,
        broker: &Broker,
        reader: &PartitionReader,
        position: &FetchPosition,
    ) -> KafkaResult<()> {
        let key = (position.topic.clone(), position.partition);
        if broker.catalog.state().reset_offset() != Some(position.offset) {
            self.0.borrow_mut().remove(&key);
            return Ok(());
        }
        if *self.0.borrow_mut().entry(key).or_insert(ResetStep::Refused) == ResetStep::LookedUp {
            return Ok(());
        }
        // Only the leader may refuse, because the client sends its lookup there.
        reader.fetch(position.offset, 0).await?;
        Err(ResponseError::OffsetOutOfRange)
    }

    /// Notes a successful lookup. Returns the highest offset that may count as the latest, if the client resets.
    pub(super) fn note_lookup(&self, broker: &Broker, topic: &StrBytes, partition: i32) -> Option<i64> {
        *self.0.borrow_mut().get_mut(&(topic.clone(), partition))? = ResetStep::LookedUp;
        broker.catalog.state().offset_floor()
    }
}
