//! The life of a topic: creation, more partitions, other settings, and deletion.

use std::net::Shutdown;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use crate::harness::*;

const PLAIN: (&str, &str) = ("cleanup.policy", "delete");

/// A data directory whose catalog and partition have version 2. `write_fixture_of_version_2` has made it.
const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/kafka/journal-version-2.tar.gz");

/// Length of the value that makes a batch as long as Kafka allows.
const LONGEST_VALUE: usize = 1_048_516;

fn grow(client: &mut Connection, topic: &str, count: i32) -> Result<(), ResponseError> {
    let topic = create_partitions_request::CreatePartitionsTopic::default().with_name(name(topic)).with_count(count);
    check(client.call(3, &CreatePartitionsRequest::default().with_topics(vec![topic])).results[0].error_code)
}

/// Deletes the topic `a`, which has records, a producer, offsets and a setting. Creates it again, with one batch.
fn reuse_shards(cluster: &Cluster) {
    retry(cluster, |it| it.create_topic("a", 3, ("max.message.bytes", "9000"))).unwrap();
    retry(cluster, |it| it.produce("a", batch(0..50, 8))).unwrap();
    retry(cluster, |it| it.commit_in("a", "audit", ("", -1), 17, "")).unwrap();
    let before = leader(cluster, "a").metadata("a").topics[0].topic_id;
    assert_eq!(retry(cluster, |it| it.create_topic("b", 1, PLAIN)), Err(ResponseError::InvalidPartitions));
    delete_topic(cluster, "a");
    retry(cluster, |it| it.create_topic("a", 3, ("segment.ms", "5"))).unwrap();
    assert_eq!(retry(cluster, |it| it.offset("a", LATEST)), Ok(0));
    assert_ne!(leader(cluster, "a").metadata("a").topics[0].topic_id, before);
    assert_eq!(retry(cluster, |it| it.produce("a", batch(0..1, LONGEST_VALUE))), Ok(0));
}

fn assert_only_the_new_topic_shows(cluster: &Cluster) {
    assert!(retry(cluster, |it| it.fetch("a", 0)) == Ok(batch(0..1, LONGEST_VALUE)));
    assert_eq!(retry(cluster, |it| it.fetch("a", 20)), Err(ResponseError::OffsetOutOfRange));
    for (query, offset) in [(EARLIEST, 0), (LATEST, 1), (0, 0), (200, -1)] {
        assert_eq!(retry(cluster, |it| it.offset("a", query)), Ok(offset), "{query}");
    }
    assert_eq!(retry(cluster, |it| it.produce("a", batch(0..1, LONGEST_VALUE))), Ok(0), "a duplicate");
    assert_eq!(retry(cluster, |it| it.committed("audit")), Ok(None));
    assert_eq!(retry(cluster, |it| setting(it, "a", "segment.ms")).unwrap(), "5");
}

#[test]
fn new_topic_shows_nothing_of_a_deleted_one() {
    let mut cluster = start(&ClusterOptions { lanes: 2, ..shape(3) });
    reuse_shards(&cluster);
    assert_only_the_new_topic_shows(&cluster);
    cluster.kill(leader(&cluster, "a").node).unwrap();
    assert_only_the_new_topic_shows(&cluster);
    // More batches than fit between two snapshots.
    for sequence in 1..300 {
        retry(&cluster, |it| it.produce("a", batch(sequence..sequence + 1, 4))).unwrap();
    }
    restart(&mut cluster);
    assert_eq!(retry(&cluster, |it| it.offset("a", 200)), Ok(20));
    assert!(retry(&cluster, |it| it.fetch("a", 20)).unwrap().starts_with(&batch(20..21, 4)));
}

#[test]
fn producer_goes_on_in_a_recreated_topic_on_an_unused_shard() {
    let cluster = start(&shape(1));
    create_topic(&cluster, "a", 1);
    assert_eq!(retry(&cluster, |it| it.produce("a", batch(0..5, 8))), Ok(0));
    delete_topic(&cluster, "a");
    create_topic(&cluster, "b", 1);
    create_topic(&cluster, "a", 1);
    assert_eq!(retry(&cluster, |it| it.produce("a", batch(5..6, 8))), Ok(0));
}

/// Regression: the deletion hit a topic that the client had created again through another node.
#[test]
fn frozen_node_drops_a_deletion_whose_client_has_gone() {
    let mut cluster = start(&shape(1));
    create_topic(&cluster, "a", 1);
    let mut client = leader(&cluster, "a");
    cluster.signal(NodeId(1), Signal::STOP).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    client.send(5, &DeleteTopicsRequest::default().with_topic_names(vec![name("a")]));
    client.socket.shutdown(Shutdown::Write).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    cluster.signal(NodeId(1), Signal::CONT).unwrap();
    assert_eq!(client.socket.peek(&mut [0]).unwrap(), 0, "no response comes");
    assert_eq!(retry(&cluster, |it| it.produce("a", batch(0..1, 8))), Ok(0));
}

#[test]
fn new_controller_gives_out_the_shards_of_earlier_deletions() {
    let mut cluster = start(&shape(3));
    leader(&cluster, "quiet");
    create_topic(&cluster, "a", 3);
    delete_topic(&cluster, "a");
    create_topic(&cluster, "b", 1);
    retry(&cluster, |it| it.produce("b", batch(0..1, 8))).unwrap();
    restart(&mut cluster);
    create_topic(&cluster, "a", 2);
    assert_eq!(retry(&cluster, |it| it.produce("a", batch(0..1, 8))), Ok(0));
}

fn fixture_cluster() -> Cluster {
    let mut cluster = create(&shape(1));
    cluster.reconfigure(NodeId(1), |config| config.cluster = "fixture".to_owned()).unwrap();
    cluster
}

fn tar(cluster: &Cluster, flags: &str) {
    let status = Command::new("tar").args([flags, FIXTURE, "node-1"]).current_dir(cluster.directory()).status();
    assert!(status.unwrap().success());
}

#[test]
fn journals_of_version_2_open() {
    let mut cluster = fixture_cluster();
    tar(&cluster, "-xzmof");
    restart(&mut cluster);
    assert_only_the_new_topic_shows(&cluster);
}

#[test]
#[ignore = "later builds must open the file that is committed"]
fn write_fixture_of_version_2() {
    assert!(!Path::new(FIXTURE).exists());
    let mut cluster = fixture_cluster();
    restart(&mut cluster);
    leader(&cluster, "quiet");
    reuse_shards(&cluster);
    cluster.kill(NodeId(1)).unwrap();
    tar(&cluster, "-czSf");
}

#[test]
fn every_node_changes_topics_and_shows_the_change() {
    let cluster = start(&shape(3));
    leader(&cluster, "quiet");
    for node in cluster.ids() {
        let mut client = Connection::open(&cluster, node);
        assert_eq!(client.create_topic("a", 1, PLAIN), Ok(()));
        assert_eq!(setting(&mut client, "a", "retention.ms").unwrap(), "604800000");
        assert_eq!(client.alter("a", "retention.ms", Some("-1")), Ok(()));
        assert_eq!(setting(&mut client, "a", "retention.ms").unwrap(), "-1");
        assert_eq!(client.alter("a", "retention.ms", Some("5000")), Ok(()));
        assert_eq!(grow(&mut client, "a", 3), Ok(()));
        for other in cluster.ids() {
            let mut other = Connection::open(&cluster, other);
            assert_eq!(setting(&mut other, "a", "retention.ms").unwrap(), "5000");
            assert_eq!(other.metadata("a").topics[0].partitions.len(), 3);
        }
        assert_eq!([3, 4].map(|count| grow(&mut client, "a", count)), [Err(ResponseError::InvalidPartitions); 2]);
        assert_eq!(client.delete_topic("a"), Ok(()));
        assert_eq!(client.delete_topic("a"), Err(ResponseError::UnknownTopicOrPartition));
    }
}

#[test]
fn settings_take_effect_or_are_refused() {
    let mut cluster = start(&shape(1));
    let mut client = leader(&cluster, "quiet");
    assert_eq!(client.alter("orders", "cleanup.policy", Some("compact")), Err(ResponseError::InvalidConfig));
    assert_eq!(client.alter("orders", "max.message.bytes", Some("1000")), Ok(()));
    assert_eq!(client.produce("orders", batch(0..1, 1000)), Err(ResponseError::MessageTooLarge));
    assert_eq!(client.alter("orders", "max.message.bytes", None), Ok(()));
    assert_eq!(client.produce("orders", batch(0..1, 1000)), Ok(0));
    assert_eq!(client.delete_topic("orders"), Err(ResponseError::PolicyViolation), "the topic is declared");

    let twice = create_topics_request::CreatableTopic::default().with_name(name("a")).with_num_partitions(1);
    let created =
        client.call(7, &CreateTopicsRequest::default().with_topics(vec![twice.with_replication_factor(1); 2]));
    assert_eq!(
        Vec::from_iter(created.topics.iter().map(|it| check(it.error_code))),
        [Err(ResponseError::InvalidRequest)]
    );

    // The later of a client's and the configuration's retention counts.
    assert_eq!(client.alter("orders", "retention.ms", Some("5000")), Ok(()));
    for (declared_ms, expected) in [(0, "5000"), (7000, "7000")] {
        let declare = |config: &mut Config| config.kafka.topics.get_mut("orders").unwrap().retention_ms = declared_ms;
        cluster.reconfigure(NodeId(1), declare).unwrap();
        restart(&mut cluster);
        assert_eq!(retry(&cluster, |it| setting(it, "orders", "retention.ms")).unwrap(), expected);
    }
}

#[test]
fn topics_are_created_on_first_use_while_shards_are_free() {
    let tune = |config: &mut Config| {
        declare_topics(config);
        (config.kafka.auto_create_topics, config.kafka.shards, config.kafka.default_partitions) = (true, 9, Some(2));
    };
    let cluster = start(&ClusterOptions { tune, shards: 9, ..shape(3) });
    leader(&cluster, "quiet");
    let first_use = |node, topic: &str| {
        wait_for(&cluster, "the node answers", || {
            let request = metadata_request(topic).with_allow_auto_topic_creation(true);
            let found = Connection::open(&cluster, node).call(12, &request).topics.remove(0);
            let result = check(found.error_code).map(|()| found.partitions.len());
            Some(result).filter(|result| *result != Err(ResponseError::LeaderNotAvailable))
        })
    };
    assert_ne!(leader(&cluster, "quiet").metadata("unwanted").topics[0].error_code, 0);
    for node in cluster.ids() {
        assert_eq!(first_use(node, &format!("of-{node}")), Ok(2));
    }
    assert_eq!(first_use(NodeId(1), "one-more"), Err(ResponseError::UnknownTopicOrPartition));
}

/// A retention whose bytes occur nowhere else in the catalog.
const MARKED_MS: u64 = 0x0123_4567_89ab;

/// Declares a topic's retention in the files of all nodes.
fn declare_retention(cluster: &mut Cluster, topic: &str, retention_ms: u64) {
    for node in cluster.ids() {
        cluster.reconfigure(node, |it| it.kafka.topics.get_mut(topic).unwrap().retention_ms = retention_ms).unwrap();
    }
}

/// Waits until the catalog has committed the retention [`MARKED_MS`].
fn await_marked_retention(cluster: &Cluster) {
    await_in_catalog(cluster, &MARKED_MS.to_be_bytes());
}

fn await_in_catalog(cluster: &Cluster, wanted: &[u8]) {
    let catalog = ShardId(cluster.config(NodeId(1)).shards - 1);
    let mut reader = wait_for(cluster, "a node answers", || {
        plimsoll::Reader::open_any(cluster.client_options(), catalog, plimsoll::Index(1)).ok()
    });
    wait_for(cluster, "the catalog has the retention", || {
        let record = reader.next_record(Duration::from_secs(1)).ok()??;
        record.payload.windows(wanted.len()).any(|bytes| bytes == wanted).then_some(())
    });
}

fn retention_of_orders(cluster: &Cluster) -> u64 {
    retry(cluster, |it| setting(it, "orders", "retention.ms")).unwrap().parse().unwrap()
}

#[test]
fn mended_file_of_the_controller_ends_no_retention_of_a_client() {
    fn fixed_leaders(config: &mut Config) {
        declare_topics(config);
        config.raft.balance_leaders = false;
    }
    let mut cluster = start(&ClusterOptions { tune: fixed_leaders, ..shape(3) });
    leader(&cluster, "quiet");
    let stray = NodeId(3);
    declare_retention(&mut cluster, "quiet", MARKED_MS + (1 << 56));
    cluster.reconfigure(stray, |it| it.kafka.topics.get_mut("orders").unwrap().retention_ms = 7000).unwrap();
    restart(&mut cluster);
    let mut client = plimsoll::client::Client::connect(cluster.client_options()).unwrap();
    let catalog = ShardId(cluster.config(stray).shards - 1);
    wait_for(&cluster, "the transfer", || client.transfer(catalog, stray, CROWDED_PATIENCE).ok());
    wait_for(&cluster, "the stray value", || (retention_of_orders(&cluster) == 7000).then_some(()));
    retry(&cluster, |it| it.alter("orders", "retention.ms", Some("9000"))).unwrap();

    declare_retention(&mut cluster, "orders", 0);
    declare_retention(&mut cluster, "quiet", MARKED_MS);
    restart(&mut cluster);
    // Only equal files shorten the retention of `quiet`, so the controller has then adopted them for `orders`.
    await_marked_retention(&cluster);
    assert_eq!(retention_of_orders(&cluster), 9000);
    declare_retention(&mut cluster, "orders", 8000);
    restart(&mut cluster);
    wait_for(&cluster, "the files' new value", || (retention_of_orders(&cluster) == 8000).then_some(()));
}

#[test]
fn missing_retention_in_the_file_changes_no_retention() {
    let mut cluster = create(&shape(1));
    declare_retention(&mut cluster, "orders", 7000);
    declare_retention(&mut cluster, "quiet", MARKED_MS + (1 << 56));
    restart(&mut cluster);
    leader(&cluster, "quiet");
    for (topic, retention) in [("kept", "5000"), ("overwritten", "0")] {
        retry(&cluster, |it| it.create_topic(topic, 1, ("retention.ms", retention))).unwrap();
    }
    for topic in ["kept", "orders", "overwritten"] {
        let declared = TopicConfig { partitions: 1, ..TopicConfig::default() };
        cluster.reconfigure(NodeId(1), |it| drop(it.kafka.topics.insert(topic.to_owned(), declared))).unwrap();
    }
    declare_retention(&mut cluster, "quiet", MARKED_MS);
    restart(&mut cluster);
    // The gateway stores retentions in the order of the topics' names, so it has then passed the other topics.
    await_marked_retention(&cluster);
    for (topic, retention) in [("kept", "5000"), ("orders", "7000"), ("overwritten", "0")] {
        assert_eq!(retry(&cluster, |it| setting(it, topic, "retention.ms")).unwrap(), retention);
    }
    declare_retention(&mut cluster, "orders", 0);
    restart(&mut cluster);
    wait_for(&cluster, "a stated 0 counts", || (retention_of_orders(&cluster) == 0).then_some(()));
}

/// The catalog has such a topic in the same form as a client's topic of release 0.1.2.
#[test]
fn topic_that_returns_to_the_file_keeps_its_retention() {
    let mut cluster = create(&shape(1));
    declare_retention(&mut cluster, "orders", 7000);
    declare_retention(&mut cluster, "quiet", MARKED_MS + (1 << 56));
    restart(&mut cluster);
    leader(&cluster, "quiet");
    cluster.reconfigure(NodeId(1), |it| drop(it.kafka.topics.remove("orders"))).unwrap();
    restart(&mut cluster);
    await_in_catalog(&cluster, b"Settings");
    cluster.reconfigure(NodeId(1), declare_topics).unwrap();
    declare_retention(&mut cluster, "quiet", MARKED_MS);
    restart(&mut cluster);
    await_marked_retention(&cluster);
    assert_eq!(retention_of_orders(&cluster), 7000);
}

#[test]
fn topic_that_leaves_the_file_keeps_its_raised_retention() {
    let mut cluster = start(&shape(1));
    leader(&cluster, "quiet");
    declare_retention(&mut cluster, "orders", MARKED_MS);
    restart(&mut cluster);
    await_marked_retention(&cluster);
    cluster.reconfigure(NodeId(1), |config| drop(config.kafka.topics.remove("orders"))).unwrap();
    restart(&mut cluster);
    assert_eq!(retention_of_orders(&cluster), MARKED_MS);
}

#[test]
fn raised_retention_is_stored_without_an_absent_member_unless_a_client_has_set_the_retention() {
    let mut cluster = start(&shape(3));
    leader(&cluster, "quiet");
    retry(&cluster, |it| it.alter("orders", "retention.ms", Some("5000"))).unwrap();
    for node in cluster.ids() {
        cluster.kill(node).unwrap();
    }
    declare_retention(&mut cluster, "orders", 7000);
    declare_retention(&mut cluster, "quiet", MARKED_MS);
    for node in [NodeId(1), NodeId(2)] {
        cluster.start(node).unwrap();
    }
    // The gateway stores retentions in the order of the topics' names, so it has then passed `orders`.
    await_marked_retention(&cluster);
    declare_retention(&mut cluster, "orders", 0);
    restart(&mut cluster);
    assert_eq!(retention_of_orders(&cluster), 5000);
}

#[test]
fn retention_of_a_client_does_not_return_after_all_files_have_replaced_it() {
    let mut cluster = create(&shape(1));
    declare_retention(&mut cluster, "orders", 3 * MARKED_MS);
    restart(&mut cluster);
    leader(&cluster, "quiet");
    retry(&cluster, |it| it.alter("orders", "retention.ms", Some(&(2 * MARKED_MS).to_string()))).unwrap();
    declare_retention(&mut cluster, "orders", MARKED_MS);
    restart(&mut cluster);
    await_marked_retention(&cluster);
    declare_retention(&mut cluster, "orders", 3 * MARKED_MS);
    restart(&mut cluster);
    assert_eq!(retention_of_orders(&cluster), 3 * MARKED_MS);
}
