//! Producing and fetching, also while nodes fail.

use plimsoll::client::{Client, Submit, SubmitOutcome};
use rustix::process::Signal;

use crate::harness::*;

#[test]
fn offsets_and_producers_survive_the_leader_and_a_restart() {
    let mut cluster = start(&ClusterOptions { lanes: 2, ..shape(3) });
    // More batches than fit between two snapshots.
    let batches: Vec<_> = (0..300).map(|number| batch(3 * number..3 * number + 3, 8)).collect();
    for (offset, batch) in (0..).step_by(3).zip(&batches) {
        assert_eq!(retry(&cluster, |it| it.produce("orders", batch.clone())), Ok(offset));
    }
    let killed = leader(&cluster, "orders").node;
    cluster.kill(killed).unwrap();
    for _ in 0..2 {
        assert_eq!(retry(&cluster, |it| it.produce("orders", batches[296].clone())), Ok(888), "a duplicate");
        let gap = retry(&cluster, |it| it.produce("orders", batch(901..902, 8)));
        assert_eq!(gap, Err(ResponseError::OutOfOrderSequenceNumber));
        for offset in [0, 1, 451, 899] {
            let fetched = retry(&cluster, |it| it.fetch("orders", offset)).unwrap();
            assert!(fetched == batches[offset as usize / 3..].concat(), "the same bytes from {offset} on");
        }
        for (query, offset) in [(EARLIEST, 0), (LATEST, 900), (0, 0), (4505, 451), (8990, 899), (8991, -1)] {
            assert_eq!(retry(&cluster, |it| it.offset("orders", query)), Ok(offset), "{query}");
        }
        assert_eq!(retry(&cluster, |it| it.fetch("orders", 901)), Err(ResponseError::OffsetOutOfRange));
        restart(&mut cluster);
    }
}

#[test]
fn batch_of_a_forgotten_producer_is_refused_and_a_new_producer_is_not() {
    let mut cluster = start(&shape(1));
    let mut client = leader(&cluster, "orders");
    let request = InitProducerIdRequest::default().with_transactional_id(None);
    let ids = Vec::from_iter((0..1400).map(|_| client.call(4, &request).producer_id.0));
    // All batches have the same timestamp. A snapshot follows the batch that displaces the first producer.
    for id in &ids {
        client.produce("orders", batch_of(*id, 0..1, 8)).unwrap();
    }
    for _ in 0..2 {
        let repeated = retry(&cluster, |it| it.produce("orders", batch_of(ids[0], 0..1, 8)));
        assert_eq!(repeated, Err(ResponseError::PolicyViolation));
        assert_eq!(retry(&cluster, |it| it.offset("orders", LATEST)), Ok(1400));
        restart(&mut cluster);
    }
    let new = leader(&cluster, "orders").call(4, &request).producer_id.0;
    assert_eq!(retry(&cluster, |it| it.produce("orders", batch_of(new, 0..1, 8))), Ok(1400));
}

#[test]
fn only_acks_1_is_answered_without_a_quorum() {
    // The leader must outlast the pause of its followers.
    let tune = |config: &mut Config| {
        declare_topics(config);
        config.raft.election_timeout_ms = 5000;
    };
    let mut cluster = start(&ClusterOptions { tune, ..shape(3) });
    let mut client = leader(&cluster, "orders");
    let followers: Vec<_> = cluster.ids().into_iter().filter(|node| *node != client.node).collect();
    for &follower in &followers {
        let mut other = Connection::open(&cluster, follower);
        assert_eq!(other.produce("orders", batch(0..1, 8)), Err(ResponseError::NotLeaderOrFollower));
        assert_eq!(other.fetch("orders", 0), Err(ResponseError::NotLeaderOrFollower));
    }
    followers.iter().for_each(|node| cluster.signal(*node, Signal::STOP).unwrap());
    client.send(9, &produce_request("orders", batch(0..1, 8), 0));
    client.send(9, &produce_request("orders", batch(1..2, 8), 1));
    assert_eq!(client.produced(), Ok(1), "acks=0 has no response");
    client.send(9, &produce_request("orders", batch(1..2, 8), -1).with_timeout_ms(100));
    assert_eq!(client.produced(), Err(ResponseError::RequestTimedOut), "even a duplicate waits for the commit");
    assert_eq!(client.fetch("orders", 0).unwrap().len(), 0);
    let mut behind = Connection::open(&cluster, client.node);
    behind.send(9, &produce_request("orders", batch(2..3, 8), 1).with_timeout_ms(100));
    assert_eq!(behind.produced(), Err(ResponseError::RequestTimedOut), "the time bounds acks=1, too");
    client.send(12, &fetch_request("orders", 0).with_min_bytes(1).with_max_wait_ms(i32::MAX));
    followers.iter().for_each(|node| cluster.signal(*node, Signal::CONT).unwrap());
    assert!(client.fetched().unwrap().starts_with(&batch(0..1, 8)));
}

#[test]
fn pipelined_batches_stay_in_order_while_leadership_moves() {
    let cluster = start(&shape(3));
    let (mut operator, mut next) = (Client::connect(cluster.client_options()).unwrap(), 0);
    // A transfer is refused while its target is slow to answer, so the number of rounds is not fixed.
    wait_for(&cluster, "twenty leaders have followed each other", || {
        let (mut client, first) = (leader(&cluster, "orders"), next);
        for sequence in first..first + 5 {
            client.send(9, &produce_request("orders", batch(sequence..sequence + 1, 8), -1));
            if sequence == first + 2 {
                let _ = operator.transfer(ShardId(6), NodeId(client.node.0 % 3 + 1), CROWDED_PATIENCE);
            }
        }
        for offset in (0..5).map_while(|_| client.produced().ok()) {
            assert_eq!(offset, i64::from(next));
            next += 1;
        }
        let elections = operator.status(NodeId(1), ShardId(6), CROWDED_PATIENCE).unwrap().elections;
        (elections >= 20 && next >= 10).then_some(())
    });
    let records = decode(retry(&cluster, |it| it.fetch("orders", 0)).unwrap());
    assert!(records.len() >= next as usize, "{next} of {}", records.len());
    assert!((0..).zip(records).all(|(at, it)| it.offset == i64::from(at) && it.value == Some(value(at, 8))));
}

#[test]
fn batch_behind_a_rejected_one_is_retried_in_order() {
    let cluster = start(&shape(3));
    assert_eq!(retry(&cluster, |it| it.produce("orders", batch(0..1, 8))), Ok(0));
    let mut next = Connection::open(&cluster, NodeId(leader(&cluster, "orders").node.0 % 3 + 1));
    assert_eq!(next.produce("orders", batch(1..2, 8)), Err(ResponseError::NotLeaderOrFollower));
    let mut operator = Client::connect(cluster.client_options()).unwrap();
    wait_for(&cluster, "the leader changes", || {
        let _ = operator.transfer(ShardId(6), next.node, CROWDED_PATIENCE);
        next.offset("orders", LATEST).ok()
    });
    assert_eq!(next.produce("orders", batch(2..3, 8)), Err(ResponseError::NotLeaderOrFollower));
    let repeated = next.produce("orders", batch(2..3, 8));
    assert_eq!(repeated, Err(ResponseError::OutOfOrderSequenceNumber), "the producer has given batch 1 up");
    assert_eq!([1, 2].map(|at| next.produce("orders", batch(at..at + 1, 8))), [Ok(1), Ok(2)]);
}

#[test]
fn session_reports_only_partitions_that_changed() {
    let cluster = start(&shape(1));
    let (mut producer, mut consumer) = (leader(&cluster, "orders"), leader(&cluster, "quiet"));
    let mut both = fetch_request("orders", 0).with_session_epoch(0);
    both.topics.extend(fetch_request("quiet", 0).topics);
    let full = consumer.call(12, &both);
    assert!(full.session_id != 0 && full.responses.len() == 2);
    let next = |epoch| FetchRequest::default().with_session_id(full.session_id).with_session_epoch(epoch);
    assert_eq!(consumer.call(12, &next(1)).responses, []);
    consumer.send(12, &next(2).with_min_bytes(1).with_max_wait_ms(i32::MAX));
    producer.send(9, &produce_request("quiet", batch(0..1, 8), 0));
    assert_eq!(consumer.fetched(), Ok(batch(0..1, 8)));
    assert_eq!(check(producer.call(12, &next(3)).error_code), Err(ResponseError::FetchSessionIdNotFound));
    assert_eq!(check(consumer.call(12, &next(9)).error_code), Err(ResponseError::InvalidFetchSessionEpoch));
}

#[test]
fn topics_are_created_only_with_settings_that_hold() {
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "quiet");
    let plain = ("cleanup.policy", "delete");
    for (topic, partitions, setting, expected) in [
        ("a", 1, ("cleanup.policy", "compact"), Err(ResponseError::InvalidConfig)),
        ("a", 1, ("retention.ms", "-2"), Err(ResponseError::InvalidConfig)),
        ("a/b", 1, plain, Err(ResponseError::InvalidTopicException)),
        ("a", 2, plain, Ok(())),
        ("a", 1, plain, Err(ResponseError::TopicAlreadyExists)),
        ("b", 2, plain, Err(ResponseError::InvalidPartitions)),
    ] {
        assert_eq!(client.create_topic(topic, partitions, setting), expected, "{topic} {setting:?}");
    }
    assert_eq!(client.produce("b", batch(0..1, 8)), Err(ResponseError::UnknownTopicOrPartition));
}

/// Waits until `doctor` fails with this reason, or passes if there is no reason.
fn await_doctor(cluster: &Cluster, reason: Option<&str>) {
    wait_for(cluster, &format!("doctor reports {reason:?}"), || {
        let mut doctor = std::process::Command::new(PROGRAM);
        let output = doctor.args(["doctor", "--config"]).arg(cluster.config_path(NodeId(1))).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.success() == reason.is_none() && reason.is_none_or(|reason| text.contains(reason))).then_some(())
    });
}

#[test]
fn shard_of_a_writer_cannot_be_reserved() {
    let mut cluster = start(&shape(1));
    let options = plimsoll::ClientOptions { deadline: CROWDED_PATIENCE, ..cluster.client_options() };
    let mut writer = plimsoll::Writer::open(options, ShardId(1)).unwrap();
    writer.append(1, b"a record").unwrap();
    writer.release(writer.last_entry().1).unwrap();
    cluster.reconfigure(NodeId(1), |config| config.kafka.shards += 1).unwrap();
    let refusal = "reserves shard 1, which takes records only from writers";
    await_doctor(&cluster, Some(refusal));
    cluster.kill(NodeId(1)).unwrap();
    cluster.start(NodeId(1)).unwrap();
    crate::support::wait_for("the node refuses to start", || cluster.log(NodeId(1)).contains(refusal));
}

#[test]
fn gateway_and_other_clients_never_share_a_shard() {
    let mut cluster = start(&shape(1));
    let submit = |cluster: &Cluster, shard| {
        let mut client = Client::connect_as(cluster.client_options(), plimsoll::types::ClientKind::Unmarked).unwrap();
        let mut completions = Vec::new();
        client.submit(Submit::new(ShardId(shard), b"a record")).unwrap();
        client.poll(CROWDED_PATIENCE, &mut completions);
        completions[0].outcome
    };
    assert!(submit(&cluster, 1).is_committed());
    assert_eq!(submit(&cluster, 2), SubmitOutcome::Forbidden);
    cluster.reconfigure(NodeId(1), |config| config.kafka.shards += 1).unwrap();
    await_doctor(&cluster, Some("reserves shard 1, which holds records of other clients"));
    cluster.kill(NodeId(1)).unwrap();
    cluster.start(NodeId(1)).unwrap();
    assert!(!cluster.wait(NodeId(1)).unwrap().success());
    assert!(cluster.log(NodeId(1)).contains("reserves shard 1, which holds records of other clients"));

    // The error's advice works.
    cluster.reconfigure(NodeId(1), |config| config.kafka.shards -= 1).unwrap();
    restart(&mut cluster);
    let log = cluster.log(NodeId(1));
    let advice = log.split('`').find(|words| words.starts_with("plimsoll release")).unwrap();
    let mut release = std::process::Command::new(PROGRAM);
    release.args(advice.split(' ').skip(1)).args(["--timeout", "60", "--config"]).arg(cluster.config_path(NodeId(1)));
    assert!(release.output().unwrap().status.success());
    cluster.reconfigure(NodeId(1), |config| config.kafka.shards += 1).unwrap();
    await_doctor(&cluster, None);
    restart(&mut cluster);
    create_topic(&cluster, "others", 3);
    create_topic(&cluster, "last", 1);
    assert_eq!(retry(&cluster, |it| it.produce("last", batch(0..1, 8))), Ok(0));
}

#[test]
fn burst_of_producers_waits_and_gets_no_rejection() {
    let cluster = start(&shape(1));
    let request = produce_request("orders", batch(0..1, 1_000_000), -1);
    let connections: Vec<_> = (0..40).map(|_| leader(&cluster, "orders")).collect();
    std::thread::scope(|scope| {
        for mut connection in connections {
            let request = &request;
            scope.spawn(move || {
                for _ in 0..8 {
                    connection.send(9, request);
                }
                assert_eq!([(); 8].map(|()| connection.produced()), [Ok(0); 8]);
            });
        }
    });
}
