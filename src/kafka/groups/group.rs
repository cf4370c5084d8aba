//! The members of one consumer group, by Kafka's classic rebalance protocol. It does no I/O and reads no clock.
//!
//! ```text
//! Stable ── a member joins, leaves or expires ──▶ Joining ── all have joined, or the time has passed ──▶ Syncing
//!    ▲                                                                                                     │
//!    └────────── the generation is committed ─────────── Storing ◀── the leader sends the assignments ─────┘
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use kafka_protocol::ResponseError;
use tokio::sync::oneshot;

use crate::kafka::store::catalog::{StoredGroup, StoredMember};
use crate::kafka::{KafkaResult, random_id};

const SESSION_TIMEOUTS_MS: RangeInclusive<u32> = 1_000..=1_800_000;

/// Assignment protocols that a member may offer.
const PROTOCOLS_MAX: usize = 16;

/// Longest name of a group, and of its type of protocol.
pub(super) const NAME_BYTES_MAX: usize = 255;

/// Time for which a group without members stays in memory. The catalog has its last generation by then.
const EMPTY_KEPT: Duration = Duration::from_secs(10);

/// Memory of an id that a new member has yet to return with.
const PENDING_ID_BYTES: usize = 512;

/// A member's id, and the generation that it has joined.
pub(super) type JoinedGeneration = (String, Rc<StoredGroup>);

/// The terms on which a member joins.
#[derive(Clone, Copy)]
pub(in crate::kafka) struct JoinTerms<'a> {
    pub(in crate::kafka) protocol_type: &'a str,
    /// Whether a new member first gets its id, and joins with a second request (KIP-394).
    pub(in crate::kafka) requires_id: bool,
    /// Time for which a group that was empty waits for a further member.
    pub(in crate::kafka) initial_delay: Duration,
}

/// The answer to a member that joins. `T` is or yields the [`JoinedGeneration`].
pub(in crate::kafka) enum JoinAnswer<T> {
    /// The member must join again, with this id.
    IdRequired(String),
    Joined(T),
    /// A static member takes its predecessor's assignment. The generation must be stored with the new id first.
    Replaced(JoinedGeneration),
}

type Awaited<T> = oneshot::Receiver<KafkaResult<T>>;

/// The member from which a request claims to be.
#[derive(Clone, Copy)]
pub(in crate::kafka) struct MemberClaim<'a> {
    pub(in crate::kafka) id: &'a str,
    /// The name of a static member (KIP-345).
    pub(in crate::kafka) instance: Option<&'a str>,
}

#[derive(Default)]
pub(in crate::kafka) struct ConsumerGroup {
    generation: i32,
    protocol_type: String,
    protocol: String,
    /// The first member leads the group.
    members: Vec<GroupMember>,
    phase: RebalancePhase,
    /// Ids that new members have received, and the times at which they expire.
    pending_ids: BTreeMap<String, Instant>,
    /// The time at which the last member was removed.
    emptied_at: Option<Instant>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum RebalancePhase {
    #[default]
    Stable,
    Joining {
        deadline: Instant,
        /// The time until which a group that was empty waits for further members.
        gathers_until: Option<Instant>,
    },
    Syncing {
        deadline: Instant,
    },
    Storing,
}

struct GroupMember {
    stored: StoredMember,
    heard_at: Instant,
    /// Whether the member has been in no generation yet.
    is_new: bool,
    /// Whether only the catalog names the member. An earlier coordinator may have given its successor another id.
    is_unheard: bool,
    join: Option<oneshot::Sender<KafkaResult<JoinedGeneration>>>,
    sync: Option<oneshot::Sender<KafkaResult<Bytes>>>,
}

/// Returns a member's subscription in this assignment protocol, if it offers that one.
pub(in crate::kafka) fn subscription<'a>(member: &'a StoredMember, protocol: &str) -> Option<&'a Bytes> {
    member.protocols.iter().find(|(name, _)| name == protocol).map(|(_, subscription)| subscription)
}

/// Returns the topics that a member has subscribed to, if its subscription has the format of Kafka's consumers.
fn subscribed_topics<'a>(member: &'a StoredMember, protocol: &str) -> Option<BTreeSet<&'a [u8]>> {
    // The topics follow the version, in every version.
    next_topics(&mut subscription(member, protocol)?.get(2..)?)
}

/// Returns the topics in all subscriptions of a member, if the member is a consumer.
pub(in crate::kafka) fn all_subscribed_topics<'a>(member: &'a StoredMember, protocol_type: &str) -> BTreeSet<&'a str> {
    let subscriptions = member.protocols.iter().filter(|_| protocol_type == "consumer");
    let topics = subscriptions.filter_map(|(_, subscription)| next_topics(&mut subscription.get(2..)?));
    topics.flatten().filter_map(|topic| str::from_utf8(topic).ok()).collect()
}

/// Returns the partitions that a consumer still owned when it joined. Subscriptions of version 0 name none.
fn owned_partitions<'a>(member: &'a StoredMember, protocol: &str) -> Option<BTreeSet<(&'a [u8], i32)>> {
    let mut bytes = subscription(member, protocol)?.get(2..)?;
    next_topics(&mut bytes)?;
    let user_data_bytes = bytes.try_get_i32().ok()?.max(0) as usize;
    partitions_in(bytes.get(user_data_bytes..)?)
}

fn next_topic<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len_bytes = bytes.try_get_u16().ok()?;
    bytes.split_off(..len_bytes.into())
}

fn next_topics<'a>(bytes: &mut &'a [u8]) -> Option<BTreeSet<&'a [u8]>> {
    (0..bytes.try_get_u32().ok()?).map(|_| next_topic(bytes)).collect()
}

/// Reads a list of topics, each with the numbers of its partitions.
fn partitions_in(mut bytes: &[u8]) -> Option<BTreeSet<(&[u8], i32)>> {
    let mut partitions = BTreeSet::new();
    for _ in 0..bytes.try_get_u32().ok()? {
        let topic = next_topic(&mut bytes).filter(|topic| topic.len() <= NAME_BYTES_MAX)?;
        for _ in 0..bytes.try_get_u32().ok()? {
            partitions.insert((topic, bytes.try_get_i32().ok()?));
        }
    }
    Some(partitions)
}

/// Estimates a member's memory. The catalog bounds its assignment.
pub(super) fn member_bytes(member: &StoredMember) -> usize {
    let protocols: usize = member.protocols.iter().map(|(name, subscription)| name.len() + subscription.len()).sum();
    2048 + member.instance.as_ref().map_or(0, String::len) + protocols
}

impl GroupMember {
    fn new(stored: StoredMember, now: Instant) -> GroupMember {
        GroupMember { stored, heard_at: now, is_new: false, is_unheard: false, join: None, sync: None }
    }

    /// Whether the member waits for a response, and is still connected. It sends no heartbeats meanwhile.
    fn is_waiting(&self) -> bool {
        self.join.as_ref().is_some_and(|it| !it.is_closed()) || self.sync.as_ref().is_some_and(|it| !it.is_closed())
    }

    fn reject(&mut self, error: ResponseError) {
        let _ = self.join.take().map(|reply| reply.send(Err(error)));
        let _ = self.sync.take().map(|reply| reply.send(Err(error)));
    }
}

impl ConsumerGroup {
    pub(super) fn restore(stored: StoredGroup, now: Instant) -> ConsumerGroup {
        let StoredGroup { generation, protocol_type, protocol, members, .. } = stored;
        let members = members
            .into_iter()
            .map(|member| GroupMember { is_unheard: true, ..GroupMember::new(member, now) })
            .collect();
        ConsumerGroup { generation, protocol_type, protocol, members, ..ConsumerGroup::default() }
    }

    pub(super) fn to_stored(&self) -> StoredGroup {
        StoredGroup {
            generation: self.generation,
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
            members: self.members.iter().map(|member| member.stored.clone()).collect(),
            updated_ms: 0,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns whether the group holds nothing that the catalog lacks.
    pub(super) fn is_vacant(&self, now: Instant) -> bool {
        self.is_empty() && self.pending_ids.is_empty() && self.emptied_at.is_none_or(|at| now >= at + EMPTY_KEPT)
    }

    /// Fails unless the group can do without its offsets in this topic.
    pub(super) fn check_unsubscribed(&self, topic: &str) -> KafkaResult<()> {
        for member in &self.members {
            for (protocol, _) in &member.stored.protocols {
                if subscribed_topics(&member.stored, protocol).is_none_or(|topics| topics.contains(topic.as_bytes())) {
                    return Err(ResponseError::GroupSubscribedToTopic);
                }
            }
        }
        Ok(())
    }

    /// Returns the memory of all members but this one.
    pub(super) fn bytes_without(&self, id: &str) -> usize {
        let others = self.members.iter().filter(|it| it.stored.id != id);
        others.map(|it| member_bytes(&it.stored)).sum::<usize>() + self.pending_ids.len() * PENDING_ID_BYTES
    }

    pub(super) fn state(&self) -> &'static str {
        match self.phase {
            RebalancePhase::Stable => "Stable",
            RebalancePhase::Joining { .. } => "PreparingRebalance",
            RebalancePhase::Syncing { .. } | RebalancePhase::Storing => "CompletingRebalance",
        }
    }

    /// Returns a member's position. A static member without an id stands for its predecessor.
    fn find(&self, claim: MemberClaim<'_>) -> KafkaResult<usize> {
        let is_claimed = |member: &GroupMember| match claim.instance {
            Some(_) => member.stored.instance.as_deref() == claim.instance,
            None => member.stored.id == claim.id,
        };
        let at = self.members.iter().position(is_claimed).ok_or(ResponseError::UnknownMemberId)?;
        let is_replaced = !claim.id.is_empty() && self.members[at].stored.id != claim.id;
        if is_replaced && self.members[at].is_unheard {
            return Err(ResponseError::UnknownMemberId);
        }
        if is_replaced { Err(ResponseError::FencedInstanceId) } else { Ok(at) }
    }

    /// Checks a request from a member of the current generation, and renews its session.
    fn hear(&mut self, claim: MemberClaim<'_>, generation: i32, now: Instant) -> KafkaResult<usize> {
        let at = self.find(claim)?;
        if generation != self.generation {
            return Err(ResponseError::IllegalGeneration);
        }
        self.members[at].heard_at = now;
        self.members[at].is_unheard = false;
        Ok(at)
    }

    pub(super) fn join(
        &mut self,
        terms: JoinTerms<'_>,
        mut stored: StoredMember,
        now: Instant,
    ) -> KafkaResult<JoinAnswer<Awaited<JoinedGeneration>>> {
        let known = self.check_join(terms.protocol_type, &stored)?;
        let has_id = !stored.id.is_empty();
        if !has_id {
            // Assignors sort members by id, so a static member keeps its place.
            stored.id = format!("{:.128}-{:016x}", stored.instance.as_ref().unwrap_or(&stored.client), random_id());
            if terms.requires_id && stored.instance.is_none() {
                let expires_at = now + Duration::from_millis(stored.session_timeout_ms.into());
                self.pending_ids.insert(stored.id.clone(), expires_at);
                return Ok(JoinAnswer::IdRequired(stored.id));
            }
        }
        self.pending_ids.remove(&stored.id);
        let (reply, joined) = oneshot::channel();
        match known {
            Some(at) if has_id && self.is_repeated_join(at, &stored) => {
                self.members[at].heard_at = now;
                let _ = reply.send(Ok((stored.id, Rc::new(self.to_stored()))));
            }
            Some(at) if !has_id && self.can_replace(at, terms.protocol_type, &stored) => {
                stored.assignment = self.members[at].stored.assignment.clone();
                self.members[at] = GroupMember::new(stored, now);
                return Ok(JoinAnswer::Replaced((self.members[at].stored.id.clone(), Rc::new(self.to_stored()))));
            }
            _ => {
                let at = self.admit(known, terms, stored, now);
                self.members[at].join = Some(reply);
                self.complete_join(now);
            }
        }
        Ok(JoinAnswer::Joined(joined))
    }

    /// Checks a member that joins, in Kafka's order. Returns its position, or its predecessor's position.
    fn check_join(&self, protocol_type: &str, stored: &StoredMember) -> KafkaResult<Option<usize>> {
        if !SESSION_TIMEOUTS_MS.contains(&stored.session_timeout_ms) {
            return Err(ResponseError::InvalidSessionTimeout);
        }
        let is_new = stored.id.is_empty() || stored.instance.is_none() && self.pending_ids.contains_key(&stored.id);
        let found = self.find(MemberClaim { id: &stored.id, instance: stored.instance.as_deref() });
        let known = if is_new { found.ok() } else { Some(found?) };
        let is_common = |(name, _): &(String, Bytes)| {
            let mut others = self.members.iter().enumerate().filter(|(at, _)| Some(*at) != known);
            others.all(|(_, other)| self.protocol_type == protocol_type && subscription(&other.stored, name).is_some())
        };
        let is_consistent = (1..=NAME_BYTES_MAX).contains(&protocol_type.len())
            && stored.protocols.len() <= PROTOCOLS_MAX
            && stored.protocols.iter().any(is_common);
        if is_consistent { Ok(known) } else { Err(ResponseError::InconsistentGroupProtocol) }
    }

    /// Returns whether a member only repeats its request. The leader of a stable group joins to get a rebalance.
    fn is_repeated_join(&self, at: usize, stored: &StoredMember) -> bool {
        let wants_rebalance = at == 0 && self.phase == RebalancePhase::Stable;
        !self.is_joining() && !wants_rebalance && self.members[at].stored.protocols == stored.protocols
    }

    /// Returns whether the assignment of a static member suits its successor.
    fn can_replace(&self, at: usize, protocol_type: &str, successor: &StoredMember) -> bool {
        let predecessor = &self.members[at].stored;
        let has_same_names =
            predecessor.protocols.iter().map(|it| &it.0).eq(successor.protocols.iter().map(|it| &it.0));
        // A consumer's subscription also names the partitions that it owns, and a successor owns none.
        let topics = subscribed_topics(successor, &self.protocol).filter(|_| protocol_type == "consumer");
        let has_same_topics = topics.is_some() && topics == subscribed_topics(predecessor, &self.protocol);
        self.phase == RebalancePhase::Stable
            && self.protocol_type == protocol_type
            && (predecessor.protocols == successor.protocols || has_same_names && has_same_topics)
            && !self.owes_rebalance(predecessor)
    }

    /// Returns whether a member has to give up a partition and then join again (KIP-429). No member is assigned that
    /// partition until then.
    fn owes_rebalance(&self, member: &StoredMember) -> bool {
        let assignments = self.members.iter().filter_map(|it| partitions_in(it.stored.assignment.get(2..)?));
        self.protocol_type == "consumer"
            && owned_partitions(member, &self.protocol)
                .is_some_and(|owned| !owned.is_subset(&assignments.flatten().collect()))
    }

    /// Adds a member, or replaces the one at `known`, and starts a rebalance. Returns the member's position.
    fn admit(&mut self, known: Option<usize>, terms: JoinTerms<'_>, stored: StoredMember, now: Instant) -> usize {
        terms.protocol_type.clone_into(&mut self.protocol_type);
        let was_empty = self.is_empty();
        let is_new = known.is_none_or(|at| self.members[at].stored.id != stored.id);
        let member = GroupMember { is_new, ..GroupMember::new(stored, now) };
        let error = if is_new { ResponseError::FencedInstanceId } else { ResponseError::RebalanceInProgress };
        match known {
            Some(at) => std::mem::replace(&mut self.members[at], member).reject(error),
            None => self.members.push(member),
        }
        self.start_rebalance(now);
        if let RebalancePhase::Joining { deadline, gathers_until } = &mut self.phase
            && (was_empty || is_new && gathers_until.is_some())
        {
            *gathers_until = Some((now + terms.initial_delay).min(*deadline));
        }
        known.unwrap_or(self.members.len() - 1)
    }

    fn rebalance_deadline(&self, now: Instant) -> Instant {
        let longest_ms = self.members.iter().map(|member| member.stored.rebalance_timeout_ms).max();
        now + Duration::from_millis(longest_ms.unwrap_or(0).into())
    }

    fn is_joining(&self) -> bool {
        matches!(self.phase, RebalancePhase::Joining { .. })
    }

    fn start_rebalance(&mut self, now: Instant) {
        if !self.is_joining() {
            self.members.iter_mut().for_each(|member| member.reject(ResponseError::RebalanceInProgress));
            self.phase = RebalancePhase::Joining { deadline: self.rebalance_deadline(now), gathers_until: None };
        }
    }

    /// Begins the next generation if all members have joined.
    fn complete_join(&mut self, now: Instant) {
        let RebalancePhase::Joining { gathers_until, .. } = self.phase else { return };
        if gathers_until.is_some_and(|until| now < until) {
            return;
        }
        let Some(leader) = self.members.first().filter(|_| self.members.iter().all(GroupMember::is_waiting)) else {
            return;
        };
        let is_common = |name: &&String| self.members.iter().all(|it| subscription(&it.stored, name).is_some());
        let protocol = leader.stored.protocols.iter().map(|(name, _)| name).find(is_common);
        self.protocol = protocol.expect("a member joins only with a protocol that all others offer").clone();
        self.generation = self.generation.checked_add(1).unwrap_or(1);
        self.phase = RebalancePhase::Syncing { deadline: self.rebalance_deadline(now) };
        let generation = Rc::new(self.to_stored());
        for member in &mut self.members {
            (member.heard_at, member.is_new) = (now, false);
            let _ = member.join.take().map(|reply| reply.send(Ok((member.stored.id.clone(), Rc::clone(&generation)))));
        }
    }

    /// Requests a member's assignment. For the leader's request, also returns the generation with these assignments.
    /// The caller must store it and call [`ConsumerGroup::complete_sync`].
    pub(super) fn sync(
        &mut self,
        claim: MemberClaim<'_>,
        generation: i32,
        assignments: &BTreeMap<&str, &[u8]>,
        now: Instant,
    ) -> KafkaResult<(Awaited<Bytes>, Option<StoredGroup>)> {
        let (at, (reply, assignment)) = (self.hear(claim, generation, now)?, oneshot::channel());
        match self.phase {
            RebalancePhase::Joining { .. } => return Err(ResponseError::RebalanceInProgress),
            RebalancePhase::Stable => drop(reply.send(Ok(self.members[at].stored.assignment.clone()))),
            RebalancePhase::Syncing { .. } | RebalancePhase::Storing => self.members[at].sync = Some(reply),
        }
        if at > 0 || !matches!(self.phase, RebalancePhase::Syncing { .. }) {
            return Ok((assignment, None));
        }
        self.phase = RebalancePhase::Storing;
        let mut proposed = self.to_stored();
        for member in &mut proposed.members {
            member.assignment = Bytes::copy_from_slice(assignments.get(&*member.id).copied().unwrap_or_default());
        }
        Ok((assignment, Some(proposed)))
    }

    /// Hands out the assignments of a generation if it was stored, and is still the current one.
    pub(super) fn complete_sync(&mut self, proposed: StoredGroup, result: KafkaResult<()>, now: Instant) {
        // A group that was deleted meanwhile counts its generations anew, with other members.
        let has_same_members = self.members.iter().map(|it| &it.stored.id).eq(proposed.members.iter().map(|it| &it.id));
        if self.phase != RebalancePhase::Storing || self.generation != proposed.generation || !has_same_members {
            return;
        }
        if let Err(error) = result {
            self.members.iter_mut().for_each(|member| member.reject(error));
            return self.start_rebalance(now);
        }
        self.phase = RebalancePhase::Stable;
        for (member, stored) in self.members.iter_mut().zip(proposed.members) {
            let _ = member.sync.take().map(|reply| reply.send(Ok(stored.assignment.clone())));
            member.stored = stored;
        }
    }

    pub(in crate::kafka) fn heartbeat(
        &mut self,
        claim: MemberClaim<'_>,
        generation: i32,
        now: Instant,
    ) -> KafkaResult<()> {
        self.hear(claim, generation, now)?;
        if self.is_joining() { Err(ResponseError::RebalanceInProgress) } else { Ok(()) }
    }

    /// Checks that a client may commit offsets. Clients outside the group may while it has no members.
    pub(in crate::kafka) fn check_commit(
        &mut self,
        claim: MemberClaim<'_>,
        generation: i32,
        now: Instant,
    ) -> KafkaResult<()> {
        if generation < 0 && self.is_empty() {
            return Ok(());
        }
        self.hear(claim, generation, now)?;
        // Members commit before they join again.
        let has_assignment = self.phase == RebalancePhase::Stable || self.is_joining();
        if has_assignment { Ok(()) } else { Err(ResponseError::RebalanceInProgress) }
    }

    pub(in crate::kafka) fn leave(&mut self, claim: MemberClaim<'_>, now: Instant) -> KafkaResult<()> {
        if self.pending_ids.remove(claim.id).is_none() {
            self.members.remove(self.find(claim)?).reject(ResponseError::UnknownMemberId);
            self.rebalance_the_rest(now);
        }
        Ok(())
    }

    fn rebalance_the_rest(&mut self, now: Instant) {
        if self.is_empty() {
            (self.phase, self.emptied_at) = (RebalancePhase::Stable, Some(now));
        } else {
            self.start_rebalance(now);
            self.complete_join(now);
        }
    }

    /// Removes the members that are silent, or too late for a rebalance.
    pub(super) fn expire_members(&mut self, now: Instant) {
        use RebalancePhase::{Joining, Syncing};
        let is_late = matches!(self.phase, Joining { deadline, .. } | Syncing { deadline } if now >= deadline);
        let count = self.members.len();
        self.pending_ids.retain(|_, expires_at| now < *expires_at);
        self.members.retain_mut(|member| {
            if member.is_waiting() {
                member.heard_at = now;
                return true;
            }
            // A new member that has disconnected returns as another one.
            let session = Duration::from_millis(member.stored.session_timeout_ms.into());
            !is_late && !member.is_new && now < member.heard_at + session
        });
        if self.members.len() < count {
            self.rebalance_the_rest(now);
        } else {
            self.complete_join(now);
        }
    }
}

#[cfg(test)]
#[path = "group_tests.rs"]
mod tests;
