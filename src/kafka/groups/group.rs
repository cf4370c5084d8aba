//! The members of one consumer group, by Kafka's classic rebalance protocol. It does no I/O and reads no clock.
//!
//! ```text
//! Stable ── a member joins, leaves or expires ──▶ Joining ── all have joined, or the time has passed ──▶ Syncing
//!    ▲                                                                                                     │
//!    └────────── the generation is committed ─────────── Storing ◀── the leader sends the assignments ─────┘
//! ```

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kafka_protocol::ResponseError;
use tokio::sync::oneshot;

use crate::kafka::store::catalog::{StoredGroup, StoredMember};
use crate::kafka::{KafkaResult, random_id};

const SESSION_TIMEOUTS_MS: RangeInclusive<u32> = 1_000..=1_800_000;

/// Assignment protocols that a member may offer.
const PROTOCOLS_MAX: usize = 16;

/// A member's id, and the generation that it has joined.
pub(super) type JoinedGeneration = (String, Rc<StoredGroup>);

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
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum RebalancePhase {
    #[default]
    Stable,
    Joining {
        deadline: Instant,
    },
    Syncing {
        deadline: Instant,
    },
    Storing,
}

struct GroupMember {
    stored: StoredMember,
    heard_at: Instant,
    /// Whether the member has not received its id yet.
    is_new: bool,
    join: Option<oneshot::Sender<KafkaResult<JoinedGeneration>>>,
    sync: Option<oneshot::Sender<KafkaResult<Bytes>>>,
}

/// Returns a member's subscription in this assignment protocol, if it offers that one.
pub(in crate::kafka) fn subscription<'a>(member: &'a StoredMember, protocol: &str) -> Option<&'a Bytes> {
    member.protocols.iter().find(|(name, _)| name == protocol).map(|(_, subscription)| subscription)
}

/// Estimates a member's memory. The catalog bounds its assignment.
pub(super) fn member_bytes(member: &StoredMember) -> usize {
    let protocols: usize = member.protocols.iter().map(|(name, subscription)| name.len() + subscription.len()).sum();
    2048 + member.instance.as_ref().map_or(0, String::len) + protocols
}

impl GroupMember {
    fn new(stored: StoredMember, now: Instant) -> GroupMember {
        GroupMember { stored, heard_at: now, is_new: false, join: None, sync: None }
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
        let members = members.into_iter().map(|member| GroupMember::new(member, now)).collect();
        ConsumerGroup { generation, protocol_type, protocol, members, phase: RebalancePhase::Stable }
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

    /// Returns the memory of all members but this one.
    pub(super) fn bytes_without(&self, id: &str) -> usize {
        self.members.iter().filter(|it| it.stored.id != id).map(|it| member_bytes(&it.stored)).sum()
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
        if is_replaced { Err(ResponseError::FencedInstanceId) } else { Ok(at) }
    }

    /// Checks a request from a member of the current generation, and renews its session.
    fn hear(&mut self, claim: MemberClaim<'_>, generation: i32, now: Instant) -> KafkaResult<usize> {
        let at = self.find(claim)?;
        if generation != self.generation {
            return Err(ResponseError::IllegalGeneration);
        }
        self.members[at].heard_at = now;
        Ok(at)
    }

    pub(super) fn join(
        &mut self,
        protocol_type: &str,
        mut stored: StoredMember,
        now: Instant,
    ) -> KafkaResult<Awaited<JoinedGeneration>> {
        if !SESSION_TIMEOUTS_MS.contains(&stored.session_timeout_ms) {
            return Err(ResponseError::InvalidSessionTimeout);
        }
        let is_new = stored.id.is_empty();
        let found = self.find(MemberClaim { id: &stored.id, instance: stored.instance.as_deref() });
        let known = if is_new { found.ok() } else { Some(found?) };
        let is_common = |(name, _): &(String, Bytes)| {
            let mut others = self.members.iter().enumerate().filter(|(at, _)| Some(*at) != known);
            others.all(|(_, other)| self.protocol_type == protocol_type && subscription(&other.stored, name).is_some())
        };
        if stored.protocols.len() > PROTOCOLS_MAX || !stored.protocols.iter().any(is_common) {
            return Err(ResponseError::InconsistentGroupProtocol);
        }
        protocol_type.clone_into(&mut self.protocol_type);
        if is_new {
            // Assignors sort members by id, so a static member keeps its place.
            stored.id = format!("{:.128}-{:016x}", stored.instance.as_ref().unwrap_or(&stored.client), random_id());
        }
        let member = GroupMember { is_new, ..GroupMember::new(stored, now) };
        let at = known.unwrap_or(self.members.len());
        match self.members.get_mut(at).map(|known| (known, is_new)) {
            Some((known, true)) => std::mem::replace(known, member).reject(ResponseError::FencedInstanceId),
            Some((known, false)) => std::mem::replace(known, member).reject(ResponseError::RebalanceInProgress),
            None => self.members.push(member),
        }
        self.start_rebalance(now);
        let (reply, joined) = oneshot::channel();
        self.members[at].join = Some(reply);
        self.complete_join(now);
        Ok(joined)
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
            self.phase = RebalancePhase::Joining { deadline: self.rebalance_deadline(now) };
        }
    }

    /// Begins the next generation if all members have joined.
    fn complete_join(&mut self, now: Instant) {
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
        // A group that was empty meanwhile counts its generations anew, with other members.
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
        self.members.remove(self.find(claim)?).reject(ResponseError::UnknownMemberId);
        self.start_rebalance(now);
        self.complete_join(now);
        Ok(())
    }

    /// Removes the members that are silent, or too late for a rebalance.
    pub(super) fn expire_members(&mut self, now: Instant) {
        use RebalancePhase::{Joining, Syncing};
        let is_late = matches!(self.phase, Joining { deadline } | Syncing { deadline } if now >= deadline);
        let count = self.members.len();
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
            self.start_rebalance(now);
            self.complete_join(now);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn member(id: &str) -> StoredMember {
        let (id, protocols) = (id.to_owned(), vec![("range".to_owned(), Bytes::new())]);
        StoredMember { id, protocols, session_timeout_ms: 10_000, rebalance_timeout_ms: 60_000, ..Default::default() }
    }

    fn claim(id: &str) -> MemberClaim<'_> {
        MemberClaim { id, instance: None }
    }

    /// Returns a group in generation 1, and the time.
    fn stable(members: Vec<StoredMember>) -> (ConsumerGroup, Instant) {
        let stored = StoredGroup { generation: 1, protocol_type: "consumer".to_owned(), members, ..Default::default() };
        let now = Instant::now();
        (ConsumerGroup::restore(stored, now), now)
    }

    #[test]
    fn members_get_assignments_only_after_their_generation_is_stored() {
        let (mut group, now) = stable(vec![member("a")]);
        let mut joined = group.join("consumer", member(""), now).unwrap();
        assert_eq!(group.heartbeat(claim("a"), 1, now), Err(ResponseError::RebalanceInProgress));
        assert_eq!(group.check_commit(claim("a"), 1, now), Ok(()));
        assert!(joined.try_recv().is_err());
        let _leader = group.join("consumer", member("a"), now).unwrap();
        let (id, generation) = joined.try_recv().unwrap().unwrap();
        assert_eq!((generation.generation, generation.members.len()), (2, 2));
        assert_eq!(group.check_commit(claim("a"), 1, now), Err(ResponseError::IllegalGeneration));
        let (mut assigned, _) = group.sync(claim(&id), 2, &BTreeMap::new(), now).unwrap();
        let (_, proposed) = group.sync(claim("a"), 2, &[(&*id, &b"0"[..])].into(), now).unwrap();
        assert!(assigned.try_recv().is_err());
        group.complete_sync(proposed.unwrap(), Ok(()), now);
        assert_eq!(assigned.try_recv().unwrap().unwrap(), "0");
    }

    #[test]
    fn rebalance_ends_without_silent_late_and_disconnected_members() {
        let (mut group, start) = stable(vec![member("silent"), member("late"), member("good")]);
        drop(group.join("consumer", member(""), start));
        let mut joined = group.join("consumer", member("good"), start).unwrap();
        for (seconds, count) in [(1, 3), (10, 2), (59, 2), (60, 1)] {
            let now = start + Duration::from_secs(seconds);
            assert_eq!(group.heartbeat(claim("late"), 1, now), Err(ResponseError::RebalanceInProgress));
            group.expire_members(now);
            assert_eq!(group.members.len(), count, "after {seconds} s");
        }
        assert_eq!(joined.try_recv().unwrap().unwrap().1.members[0].id, "good");
    }

    #[test]
    fn restarted_static_member_fences_its_predecessor() {
        let named = |id| StoredMember { instance: Some("cache".to_owned()), ..member(id) };
        let (mut group, now) = stable(vec![named("old")]);
        assert!(group.join("consumer", named(""), now).unwrap().try_recv().unwrap().is_ok());
        let old = MemberClaim { id: "old", instance: Some("cache") };
        assert_eq!(group.check_commit(old, 1, now), Err(ResponseError::FencedInstanceId));
        assert_eq!(group.join("connect", member(""), now).err(), Some(ResponseError::InconsistentGroupProtocol));
    }
}
