//! Problems of the gateway in the cluster's health, and their remedies.

use plimsoll::client::Client;
use plimsoll::client::overview::Overview;

use crate::harness::*;

/// Waits until the cluster has exactly these problems of Kafka, each with its nodes. Returns the lines for people.
#[track_caller]
pub(crate) fn await_problems(cluster: &Cluster, expected: &[(&str, &[u32])]) -> String {
    let expected = Vec::from_iter(expected.iter().map(|(name, nodes)| (*name, nodes.to_vec())));
    wait_for(cluster, &format!("the problems are {expected:?}"), || {
        let mut client = Client::connect(cluster.client_options()).ok()?;
        let overview = Overview::collect(&mut client, 0..shape(1).shards, CROWDED_PATIENCE);
        let found = overview.findings().into_iter().filter(|problem| problem.name.starts_with("kafka_"));
        let found = Vec::from_iter(found.map(|it| (it.name, Vec::from_iter(it.nodes.iter().map(|node| node.0)))));
        (found == expected && overview.nodes.iter().all(|node| node.answers())).then(|| overview.problems().join("\n"))
    })
}

#[test]
fn catalog_is_reported_before_it_is_full_and_recovers_without_its_groups() {
    let cluster = start(&shape(1));
    leader(&cluster, "orders");
    let note = "x".repeat(4000);
    let commit = |group: u32| retry(&cluster, |it| it.commit(&group.to_string(), ("", -1), 0, &note));
    assert_eq!((0..160).try_for_each(commit), Ok(()));
    await_problems(&cluster, &[("kafka_catalog_filling", &[])]);
    assert_eq!((160..300).try_for_each(commit), Err(ResponseError::InvalidCommitOffsetSize));
    await_problems(&cluster, &[("kafka_catalog_full", &[])]);

    let groups = (0..100).map(|group| name(&group.to_string())).collect();
    let deleted = leader(&cluster, "orders").call(2, &DeleteGroupsRequest::default().with_groups_names(groups));
    assert_eq!(deleted.results.iter().try_for_each(|result| check(result.error_code)), Ok(()));
    await_problems(&cluster, &[]);
    assert_eq!(commit(300), Ok(()));
}

#[test]
fn node_with_other_settings_is_named() {
    let mut cluster = start(&shape(3));
    let mut change = |tune: fn(&mut Config), expected: &[(&str, &[u32])]| {
        cluster.kill(NodeId(3)).unwrap();
        cluster.reconfigure(NodeId(3), tune).unwrap();
        cluster.start(NodeId(3)).unwrap();
        await_problems(&cluster, expected);
    };
    change(|config| config.kafka.shards += 1, &[("kafka_shards_differ", &[3])]);
    change(
        |config| (config.kafka.shards, config.kafka.auto_create_topics) = (shape(3).kafka_shards, true),
        &[("kafka_settings_differ", &[3])],
    );
    change(|config| config.kafka.auto_create_topics = false, &[]);
}

#[test]
fn retention_that_fills_the_log_is_reported_with_its_topic() {
    let cluster = start(&ClusterOptions { capacity_mib: 32, ..shape(1) });
    fill_log(&cluster, "week");
    let advice = await_problems(&cluster, &[("kafka_retention", &[])]) + &cluster.log(NodeId(1));
    assert!(
        advice.contains("--topic week --add-config retention.ms") && !advice.contains("plimsoll release"),
        "{advice}"
    );
    assert_eq!(retry(&cluster, |it| it.alter("week", "retention.ms", Some("1"))), Ok(()));
    await_problems(&cluster, &[]);
    assert_eq!(retry(&cluster, |it| it.produce("orders", batch(0..1, 500_000))), Ok(0));
}

/// Regression: the node with the lower value dropped the records of such a topic.
#[test]
fn topic_gets_no_shard_that_a_member_does_not_reserve() {
    let mut cluster = create(&shape(3));
    cluster.reconfigure(NodeId(3), |config| config.kafka.shards -= 1).unwrap();
    restart(&mut cluster);
    await_problems(&cluster, &[("kafka_shards_differ", &[3])]);
    for node in cluster.ids() {
        let created = Connection::open(&cluster, node).create_topic("wide", 3, ("retention.ms", "-1"));
        assert!(created.is_err(), "{node}");
    }
    create_topic(&cluster, "narrow", 2);
}
