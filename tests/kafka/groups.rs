//! Consumer groups and their offsets.

use plimsoll::client::Client;

use crate::harness::*;

/// Forms a group of one member. Returns its id and generation.
fn join(client: &mut Connection) -> Result<(String, i32), ResponseError> {
    let protocol = join_group_request::JoinGroupRequestProtocol::default().with_name(name("range"));
    let request = JoinGroupRequest::default().with_group_id(name("audit")).with_protocol_type(name("consumer"));
    let joined = client.call(7, &request.with_session_timeout_ms(600_000).with_protocols(vec![protocol]));
    check(joined.error_code)?;
    let request = SyncGroupRequest::default().with_group_id(name("audit")).with_member_id(joined.member_id.clone());
    check(client.call(4, &request.with_generation_id(joined.generation_id)).error_code)?;
    Ok((joined.member_id.to_string(), joined.generation_id))
}

fn delete(client: &mut Connection, group: &str) -> Result<(), ResponseError> {
    check(client.call(2, &DeleteGroupsRequest::default().with_groups_names(vec![name(group)])).results[0].error_code)
}

#[test]
fn members_and_offsets_survive_the_coordinator() {
    let mut cluster = start(&shape(3));
    let (member, generation) = retry(&cluster, join).unwrap();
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
    assert!(join(&mut client).is_ok(), "groups still rebalance");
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
        operator.status(NodeId(1), ShardId(7), PATIENCE).unwrap().last.index
    });
    assert!(ends[0] == ends[1] && ends[1] < ends[2], "{ends:?}");
}
