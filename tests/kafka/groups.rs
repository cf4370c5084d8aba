//! Consumer groups and their offsets.

use plimsoll::client::Client;

use crate::harness::*;

fn delete(client: &mut Connection, group: &str) -> Result<(), ResponseError> {
    check(client.call(2, &DeleteGroupsRequest::default().with_groups_names(vec![name(group)])).results[0].error_code)
}

#[test]
fn members_and_offsets_survive_the_coordinator() {
    let mut cluster = start(&shape(3));
    let (member, generation) = retry(&cluster, |it| it.join(None)).unwrap();
    for offset in 0..3 {
        let coordinator = retry(&cluster, |it| it.commit("audit", (&member, generation), offset, "").map(|()| it.node));
        cluster.kill(coordinator.unwrap()).unwrap();
        assert_eq!(retry(&cluster, |it| it.committed("audit")), Ok(Some(offset)));
        let stale = retry(&cluster, |it| it.commit("audit", (&member, generation - 1), 9, ""));
        assert_eq!(stale, Err(ResponseError::IllegalGeneration));
        assert_eq!(retry(&cluster, |it| it.commit("audit", ("", -1), 9, "")), Err(ResponseError::UnknownMemberId));
        cluster.start_all().unwrap();
    }
    assert_eq!(retry(&cluster, |it| delete(it, "audit")), Err(ResponseError::NonEmptyGroup));
}

#[test]
fn full_catalog_rejects_only_growth() {
    let mut cluster = start(&shape(1));
    let (mut client, metadata) = (leader(&cluster, "quiet"), "x".repeat(4000));
    let rejection = |group: i32| Some((group, client.commit(&group.to_string(), ("", -1), 1, &metadata).err()?));
    let (groups, error) = (0..1000).find_map(rejection).unwrap();
    assert!(groups > 190 && error == ResponseError::InvalidCommitOffsetSize, "{groups}: {error}");
    // Short entries fill the rest.
    assert!((0..1000).any(|group| client.commit(&format!("s{group}"), ("", -1), 1, "").is_err()));
    for offset in 0..300 {
        assert_eq!(client.commit(&(offset % 125).to_string(), ("", -1), i64::MAX - offset, &metadata), Ok(()));
    }
    assert!(client.join(None).is_ok(), "groups still rebalance");
    restart(&mut cluster);
    assert_eq!(retry(&cluster, |it| it.committed("49")), Ok(Some(i64::MAX - 299)));
    for group in ["48", "49"] {
        assert_eq!(retry(&cluster, |it| delete(it, group)), Ok(()));
    }
    assert_eq!(retry(&cluster, |it| it.committed("49")), Ok(None));
    assert_eq!(retry(&cluster, |it| it.commit("a", ("", -1), 1, &metadata)), Ok(()));
}

#[test]
fn idle_consumer_does_not_write_the_log() {
    let cluster = start(&shape(1));
    let (mut client, mut operator) = (leader(&cluster, "quiet"), Client::connect(cluster.client_options()).unwrap());
    let ends = [5, 5, 6].map(|offset| {
        assert_eq!(client.commit("audit", ("", -1), offset, ""), Ok(()));
        operator.status(NodeId(1), ShardId(7), CROWDED_PATIENCE).unwrap().last.index
    });
    assert!(ends[0] == ends[1] && ends[1] < ends[2], "{ends:?}");
}

#[test]
fn static_member_keeps_its_generation_with_the_next_coordinator() {
    let mut cluster = start(&shape(1));
    let (first, generation) = retry(&cluster, |it| it.join(Some("cache"))).unwrap();
    let (second, same) = retry(&cluster, |it| it.join(Some("cache"))).unwrap();
    assert!(first != second && generation == same, "{second} in generation {same}");
    restart(&mut cluster);
    assert_eq!(retry(&cluster, |it| it.commit("audit", (&second, generation), 1, "")), Ok(()));
}

#[test]
fn empty_group_deletes_offsets_and_continues_its_generations() {
    let mut cluster = start(&shape(1));
    let partitions = vec![offset_delete_request::OffsetDeleteRequestPartition::default()];
    let topic = offset_delete_request::OffsetDeleteRequestTopic::default().with_name(name("orders"));
    let delete = OffsetDeleteRequest::default().with_group_id(name("audit"));
    let delete = delete.with_topics(vec![topic.with_partitions(partitions)]);
    assert_eq!(check(leader(&cluster, "quiet").call(0, &delete).error_code), Err(ResponseError::GroupIdNotFound));
    for expected in 1..=3 {
        let (member, generation) = retry(&cluster, |it| it.join(None)).unwrap();
        assert_eq!(generation, expected);
        let mut client = leader(&cluster, "quiet");
        assert_eq!(client.commit("audit", (&member, generation), 5, ""), Ok(()));
        let refused = check(client.call(0, &delete).topics[0].partitions[0].error_code);
        assert_eq!(refused, Err(ResponseError::GroupSubscribedToTopic));
        client.call(2, &LeaveGroupRequest::default().with_group_id(name("audit")).with_member_id(name(&member)));
        assert_eq!(check(client.call(0, &delete).topics[0].partitions[0].error_code), Ok(()));
        assert_eq!(client.committed("audit"), Ok(None));
        if expected == 2 {
            restart(&mut cluster);
        }
    }
}

#[test]
fn commit_counts_although_the_client_closes_at_once() {
    let cluster = start(&shape(1));
    let mut observer = leader(&cluster, "quiet");
    for offset in 0..20 {
        let mut client = leader(&cluster, "orders");
        client.send(3, &ApiVersionsRequest::default());
        client.send(12, &fetch_request("orders", 0).with_min_bytes(1).with_max_wait_ms(i32::MAX));
        client.send(8, &commit_request("orders", "audit", offset, ""));
        drop(client);
        wait_for(&cluster, "the commit counts", || observer.committed("audit").unwrap().filter(|it| *it == offset));
    }
}

#[test]
fn new_group_protocol_is_refused() {
    let cluster = start(&shape(1));
    let response = leader(&cluster, "quiet").call(1, &ConsumerGroupHeartbeatRequest::default());
    assert_eq!(check(response.error_code), Err(ResponseError::UnsupportedVersion));
}

#[test]
fn successor_of_a_static_member_that_was_giving_up_a_partition_rebalances() {
    /// Starts the member, which owns one partition of `t` and is assigned partition 0. Returns its generation.
    fn start_member(client: &mut Connection, owned: u8) -> Result<i32, ResponseError> {
        const TOPICS: &[u8] = &[0, 0, 0, 1, 0, 1, b't'];
        let subscription = [&[0, 1], TOPICS, &[0xff; 4], TOPICS, &[0, 0, 0, 1, 0, 0, 0, owned]].concat();
        let protocol = join_group_request::JoinGroupRequestProtocol::default().with_name(name("cooperative-sticky"));
        let request = JoinGroupRequest::default()
            .with_group_id(name("audit"))
            .with_group_instance_id(Some(name("cache")))
            .with_session_timeout_ms(600_000)
            .with_rebalance_timeout_ms(600_000)
            .with_protocol_type(name("consumer"));
        let joined = client.call(9, &request.with_protocols(vec![protocol.with_metadata(subscription.into())]));
        check(joined.error_code)?;
        let assignment = sync_group_request::SyncGroupRequestAssignment::default()
            .with_member_id(joined.member_id.clone())
            .with_assignment([&[0, 1], TOPICS, &[0, 0, 0, 1, 0, 0, 0, 0]].concat().into());
        let request = SyncGroupRequest::default().with_group_id(name("audit")).with_member_id(joined.member_id);
        let request = request.with_generation_id(joined.generation_id).with_assignments(vec![assignment]);
        check(client.call(4, &request).error_code).map(|()| joined.generation_id)
    }
    let cluster = start(&shape(1));
    assert_eq!([1, 0, 0].map(|owned| retry(&cluster, |it| start_member(it, owned)).unwrap()), [1, 2, 2]);
}
