//! The rules of a consumer group, step by step.

#![allow(clippy::unwrap_used)]

use super::*;

fn member(id: &str) -> StoredMember {
    let (id, protocols) = (id.to_owned(), vec![("range".to_owned(), Bytes::new())]);
    StoredMember { id, protocols, session_timeout_ms: 10_000, rebalance_timeout_ms: 60_000, ..Default::default() }
}

const TERMS: JoinTerms<'_> = JoinTerms { protocol_type: "consumer", requires_id: false, initial_delay: Duration::ZERO };

fn join_on(
    terms: JoinTerms<'_>,
    group: &mut ConsumerGroup,
    member: StoredMember,
    now: Instant,
) -> Awaited<JoinedGeneration> {
    let Ok(JoinAnswer::Joined(joined)) = group.join(terms, member, now) else { panic!("the member has not joined") };
    joined
}

fn join(group: &mut ConsumerGroup, member: StoredMember, now: Instant) -> Awaited<JoinedGeneration> {
    join_on(TERMS, group, member, now)
}

/// Returns the static member `cache`. Its subscription has a topic of one letter, and a byte for what it owns.
fn named(id: &str, topic: u8, owned: u8) -> StoredMember {
    let protocols = vec![("range".to_owned(), vec![0, 1, 0, 0, 0, 1, 0, 1, topic, owned].into())];
    StoredMember { instance: Some("cache".to_owned()), protocols, ..member(id) }
}

fn claim(id: &str) -> MemberClaim<'_> {
    MemberClaim { id, instance: None }
}

/// Returns a group in generation 1, and the time.
fn stable(members: Vec<StoredMember>) -> (ConsumerGroup, Instant) {
    let (protocol_type, protocol) = ("consumer".to_owned(), "range".to_owned());
    let stored = StoredGroup { generation: 1, protocol_type, protocol, members, ..Default::default() };
    let now = Instant::now();
    (ConsumerGroup::restore(stored, now), now)
}

#[test]
fn members_get_assignments_only_after_their_generation_is_stored() {
    let (mut group, now) = stable(vec![member("a")]);
    let mut joined = join(&mut group, member(""), now);
    assert_eq!(group.heartbeat(claim("a"), 1, now), Err(ResponseError::RebalanceInProgress));
    assert_eq!(group.check_commit(claim("a"), 1, now), Ok(()));
    assert!(joined.try_recv().is_err());
    let _leader = join(&mut group, member("a"), now);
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
    drop(join(&mut group, member(""), start));
    let mut joined = join(&mut group, member("good"), start);
    for (seconds, count) in [(1, 3), (10, 2), (59, 2), (60, 1)] {
        let now = start + Duration::from_secs(seconds);
        assert_eq!(group.heartbeat(claim("late"), 1, now), Err(ResponseError::RebalanceInProgress));
        group.expire_members(now);
        assert_eq!(group.members.len(), count, "after {seconds} s");
    }
    assert_eq!(joined.try_recv().unwrap().unwrap().1.members[0].id, "good");
}

#[test]
fn restarted_static_member_fences_its_predecessor_without_a_rebalance() {
    let (mut group, now) = stable(vec![member("a"), StoredMember { assignment: "1".into(), ..named("old", b't', 1) }]);
    let Ok(JoinAnswer::Replaced((id, stored))) = group.join(TERMS, named("", b't', 0), now) else {
        panic!("a rebalance")
    };
    assert_eq!((stored.generation, &stored.members[1].id), (1, &id));
    assert_eq!(group.heartbeat(claim("a"), 1, now), Ok(()));
    let (mut assigned, _) = group.sync(claim(&id), 1, &BTreeMap::new(), now).unwrap();
    assert_eq!(assigned.try_recv().unwrap().unwrap(), "1");
    let old = MemberClaim { id: "old", instance: Some("cache") };
    assert_eq!(group.check_commit(old, 1, now), Err(ResponseError::FencedInstanceId));

    let _other_topic = join(&mut group, named("", b'u', 0), now);
    assert_eq!(group.heartbeat(claim("a"), 1, now), Err(ResponseError::RebalanceInProgress));
}

#[test]
fn only_the_leader_rebalances_with_an_unchanged_request() {
    let (mut group, now) = stable(vec![member("a"), member("b")]);
    assert_eq!(join(&mut group, member("b"), now).try_recv().unwrap().unwrap().1.generation, 1);
    assert_eq!(group.heartbeat(claim("a"), 1, now), Ok(()));
    let _leader = join(&mut group, member("a"), now);
    assert_eq!(group.heartbeat(claim("b"), 1, now), Err(ResponseError::RebalanceInProgress));
}

#[test]
fn new_member_disturbs_nobody_until_it_returns_with_its_id() {
    let (mut group, now) = stable(vec![member("a")]);
    let terms = JoinTerms { requires_id: true, ..TERMS };
    let [used, expired] = [(); 2].map(|()| match group.join(terms, member(""), now) {
        Ok(JoinAnswer::IdRequired(id)) => id,
        _ => panic!("the member has got no id"),
    });
    assert_eq!(group.heartbeat(claim("a"), 1, now), Ok(()));
    let _joined = join_on(terms, &mut group, member(&used), now);
    assert_eq!(group.heartbeat(claim("a"), 1, now), Err(ResponseError::RebalanceInProgress));
    group.expire_members(now + Duration::from_secs(10));
    assert_eq!(group.join(terms, member(&expired), now).err(), Some(ResponseError::UnknownMemberId));
}

#[test]
fn members_that_start_together_share_the_next_generation() {
    let (mut group, start) = stable(vec![member("a")]);
    group.leave(claim("a"), start).unwrap();
    assert!(!group.is_vacant(start) && group.is_vacant(start + EMPTY_KEPT));
    let terms = JoinTerms { initial_delay: Duration::from_secs(3), ..TERMS };
    let mut first = join_on(terms, &mut group, member(""), start);
    let _second = join_on(terms, &mut group, member(""), start + Duration::from_secs(2));
    group.expire_members(start + Duration::from_secs(4));
    assert!(first.try_recv().is_err());
    group.expire_members(start + Duration::from_secs(5));
    let (_, stored) = first.try_recv().unwrap().unwrap();
    assert_eq!((stored.generation, stored.members.len()), (2, 2));
}

#[test]
fn session_timeout_is_checked_before_the_protocol() {
    let (mut group, now) = stable(vec![member("a")]);
    let hasty = StoredMember { session_timeout_ms: 1, ..member("") };
    for protocol_type in ["", "connect"] {
        let terms = JoinTerms { protocol_type, ..TERMS };
        assert_eq!(group.join(terms, hasty.clone(), now).err(), Some(ResponseError::InvalidSessionTimeout));
        assert_eq!(group.join(terms, member(""), now).err(), Some(ResponseError::InconsistentGroupProtocol));
    }
}

#[test]
fn offsets_of_subscribed_topics_are_needed() {
    let (group, _) = stable(vec![named("a", b't', 0)]);
    assert_eq!(group.check_unsubscribed("t"), Err(ResponseError::GroupSubscribedToTopic));
    assert_eq!(group.check_unsubscribed("u"), Ok(()));
}

#[test]
fn new_coordinator_fences_a_static_member_only_for_a_rival_that_it_has_heard() {
    let (mut group, now) = stable(vec![named("old", b't', 1)]);
    let successor = MemberClaim { id: "new", instance: Some("cache") };
    assert_eq!(group.heartbeat(successor, 2, now), Err(ResponseError::UnknownMemberId));
    assert_eq!(group.heartbeat(claim("old"), 1, now), Ok(()));
    assert_eq!(group.heartbeat(successor, 2, now), Err(ResponseError::FencedInstanceId));
}
