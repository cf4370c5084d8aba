//! Logs that are overwritten many times, and logs that are full.

use std::ops::Range;
use std::process::Command;

use plimsoll::log::Reclaim;

use crate::harness::*;

pub(crate) const LONG: usize = 256 << 10;

/// Records of `LONG` that fill a log once.
pub(crate) const LAP: i32 = 192;

pub(crate) fn produce(cluster: &Cluster, topic: &str, sequences: Range<i32>) {
    for sequence in sequences {
        let batch = batch(sequence..sequence + 1, LONG);
        assert_eq!(retry(cluster, |it| it.produce(topic, batch.clone())), Ok(sequence.into()));
    }
}

/// Writes to `quiet` and the catalog once, then overwrites the log twice.
fn overwrite(cluster: &Cluster) {
    produce(cluster, "quiet", 0..3);
    retry(cluster, |it| it.commit("audit", ("", -1), 17, "")).unwrap();
    produce(cluster, "orders", 0..2 * LAP);
}

/// Returns the offset of a new record in `quiet`.
fn assert_state_is_kept(cluster: &Cluster) -> i64 {
    assert_eq!(retry(cluster, |it| it.committed("audit")), Ok(Some(17)));
    assert_eq!(retry(cluster, |it| it.offset("quiet", EARLIEST)), Ok(3));
    assert_eq!(retry(cluster, |it| it.fetch("quiet", 2)), Err(ResponseError::OffsetOutOfRange));
    // This is a duplicate.
    produce(cluster, "quiet", 2..3);
    assert_eq!(retry(cluster, |it| it.fetch("orders", 0)), Err(ResponseError::OffsetOutOfRange));
    for offset in 2 * LAP - LAP / 2..2 * LAP {
        let fetched = retry(cluster, |it| it.fetch("orders", offset.into())).unwrap();
        assert!(fetched.starts_with(&batch(offset..offset + 1, LONG)), "{offset}");
    }
    retry(cluster, |it| it.produce("quiet", batch(3..4, LONG))).unwrap()
}

#[test]
fn node_that_missed_two_laps_completes_the_quorum() {
    let beside_engine = |config: &mut Config| {
        declare_topics(config);
        config.engine.streams = true;
    };
    let dropping_oldest = |config: &mut Config| {
        declare_topics(config);
        config.log.reclaim = Reclaim::Oldest;
    };
    for tune in [beside_engine, dropping_oldest] {
        let mut cluster = start(&ClusterOptions { tune, ..shape(3) });
        cluster.kill(NodeId(3)).unwrap();
        overwrite(&cluster);
        cluster.kill(NodeId(1)).unwrap();
        cluster.start(NodeId(3)).unwrap();
        assert_eq!(assert_state_is_kept(&cluster), 3);
        produce(&cluster, "orders", 2 * LAP..3 * LAP);
    }
}

#[test]
fn backup_restores_topics_offsets_and_groups() {
    let tune = |config: &mut Config| {
        declare_topics(config);
        config.engine.streams = true;
    };
    let lost = start(&ClusterOptions { tune, ..shape(1) });
    overwrite(&lost);
    let mut restored = create(&ClusterOptions { tune, capacity_mib: 96, ..shape(1) });
    for (command, cluster) in [("backup", &lost), ("restore", &restored)] {
        let (backup, config) = (lost.directory().join("backup"), cluster.config_path(NodeId(1)));
        let output = Command::new(PROGRAM).arg(command).arg(backup).arg("--config").arg(config).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
    restart(&mut restored);
    assert!(assert_state_is_kept(&restored) > RAISED);
}

#[test]
fn restored_survivor_serves_past_its_losses_and_keeps_offsets_within_the_partition() {
    let mut lost = start(&shape(1));
    produce(&lost, "orders", 0..3);
    for (offset, metadata) in [(1, "superseded"), (17, "")] {
        retry(&lost, |it| it.commit("audit", ("", -1), offset, metadata)).unwrap();
    }
    produce(&lost, "quiet", 0..3);
    lost.kill(NodeId(1)).unwrap();
    let segment = lost.lane_directories(NodeId(1))[0].join("segment-00000000.log");
    let mut bytes = std::fs::read(&segment).unwrap();
    for payload in [&value(1, 400)[..], b"superseded"] {
        let at = bytes.windows(payload.len()).position(|found| found == payload).unwrap();
        bytes[at + 5] ^= 1;
    }
    std::fs::write(segment, bytes).unwrap();
    let restored = crate::backups::restored_with_loss(&lost);
    assert_eq!(retry(&restored, |it| it.committed("audit")), Ok(Some(3)));
    assert!(retry(&restored, |it| it.fetch("orders", 1)).unwrap().starts_with(&batch(2..3, LONG)));
    assert!(retry(&restored, |it| it.produce("orders", batch(3..4, LONG))).unwrap() > RAISED);
}

#[test]
fn retention_fills_the_log_instead_of_losing_records() {
    let mut cluster = start(&shape(1));
    retry(&cluster, |it| it.create_topic("kept", 1, ("retention.ms", "3600000"))).unwrap();
    let mut client = leader(&cluster, "kept");
    let rejection = |at| Some((at, client.produce("kept", batch(at..at + 1, LONG)).err()?));
    let (rejected, error) = (0..LAP).find_map(rejection).unwrap();
    assert!(error == ResponseError::KafkaStorageError && error.is_retriable() && rejected > LAP / 2);
    restart(&mut cluster);
    assert!(retry(&cluster, |it| it.fetch("kept", 0)).unwrap().starts_with(&batch(0..1, LONG)));

    let shorter = TopicConfig { partitions: 1, retention_ms: 200, ..TopicConfig::default() };
    cluster.reconfigure(NodeId(1), |config| drop(config.kafka.topics.insert("kept".to_owned(), shorter))).unwrap();
    restart(&mut cluster);
    produce(&cluster, "orders", 0..1);
    produce(&cluster, "kept", rejected..2 * LAP);
}

#[test]
fn one_retained_record_does_not_fill_the_log() {
    let mut cluster = start(&shape(1));
    retry(&cluster, |it| it.create_topic("kept", 1, ("retention.ms", "3600000"))).unwrap();
    produce(&cluster, "kept", 0..1);
    produce(&cluster, "orders", 0..2 * LAP);
    restart(&mut cluster);
    assert!(retry(&cluster, |it| it.fetch("kept", 0)) == Ok(batch(0..1, LONG)));
}

#[test]
fn retention_for_ever_keeps_records_beside_a_busy_topic() {
    let mut cluster = start(&shape(1));
    retry(&cluster, |it| it.create_topic("created", 1, ("retention.ms", "-1"))).unwrap();
    leader(&cluster, "quiet").alter("quiet", "retention.ms", Some("-1")).unwrap();
    produce(&cluster, "created", 0..1);
    produce(&cluster, "quiet", 0..1);
    produce(&cluster, "orders", 0..LAP);
    let declared = TopicConfig { partitions: 1, ..TopicConfig::default() };
    cluster.reconfigure(NodeId(1), |config| drop(config.kafka.topics.insert("created".to_owned(), declared))).unwrap();
    restart(&mut cluster);
    produce(&cluster, "orders", LAP..2 * LAP);
    for topic in ["created", "quiet"] {
        assert!(retry(&cluster, |it| it.fetch(topic, 0)) == Ok(batch(0..1, LONG)), "{topic}");
    }
}

/// Regression: the follower got the retained record first. The old records behind it filled its log.
#[test]
fn retained_record_does_not_fill_a_follower_that_catches_up() {
    let mut cluster = start(&ClusterOptions { capacity_mib: 96, ..shape(3) });
    retry(&cluster, |it| it.create_topic("kept", 1, ("retention.ms", "3600000"))).unwrap();
    cluster.kill(NodeId(3)).unwrap();
    produce(&cluster, "orders", 0..2 * LAP);
    produce(&cluster, "kept", 0..1);
    cluster.kill(NodeId(1)).unwrap();
    cluster.start(NodeId(3)).unwrap();
    produce(&cluster, "orders", 2 * LAP..2 * LAP + 2 * LAP / 3);
    assert!(retry(&cluster, |it| it.fetch("kept", 0)) == Ok(batch(0..1, LONG)));
}

#[test]
fn responses_name_the_first_offset() {
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "orders");
    let mut fetched_start =
        |offset| client.call(12, &fetch_request("orders", offset)).responses[0].partitions[0].log_start_offset;
    assert_eq!(fetched_start(0), 0);
    produce(&cluster, "orders", 0..LAP + 8);
    let mut producer = leader(&cluster, "orders");
    let start = wait_for(&cluster, "the first offset rises", || Some(fetched_start(LAP.into())).filter(|it| *it > 0));
    assert!(start <= producer.offset("orders", EARLIEST).unwrap());
    let produced = producer.call(9, &produce_request("orders", batch(LAP + 8..LAP + 9, 8), -1));
    assert!(produced.responses[0].partition_responses[0].log_start_offset >= start);
}

#[test]
fn full_log_stops_only_producers_until_a_client_makes_room() {
    let cluster = start(&ClusterOptions { capacity_mib: 32, ..shape(3) });
    fill_log(&cluster, "shortened");
    let (member, generation) = retry(&cluster, |it| it.join(None)).unwrap();
    for offset in 0..100 {
        assert_eq!(retry(&cluster, |it| it.commit("audit", (&member, generation), offset, "")), Ok(()));
    }
    assert!(retry(&cluster, |it| it.fetch("shortened", 0)).unwrap().starts_with(&batch(0..1, 500_000)));
    assert_eq!(retry(&cluster, |it| it.alter("shortened", "retention.ms", Some("1"))), Ok(()));
    produce(&cluster, "orders", 0..16);

    fill_log(&cluster, "deleted");
    // Commits use up the room that the catalog has of its own.
    let note = "x".repeat(4000);
    let refused = |it: &mut Connection, offset| match it.commit("audit", (&member, generation), offset, &note) {
        Err(ResponseError::CoordinatorNotAvailable) => Ok(true),
        committed => committed.map(|()| false),
    };
    let _ = (0..2000).find(|offset| retry(&cluster, |it| refused(it, *offset)).unwrap());
    delete_topic(&cluster, "deleted");
    produce(&cluster, "orders", 16..LAP);
}

/// Logs of equal length differ in the same way if only the leader's log has found room for a rewrite.
#[test]
fn leader_with_room_leaves_full_followers_the_room_to_delete_a_topic() {
    let mut cluster = create(&ClusterOptions { capacity_mib: 32, ..shape(3) });
    cluster.reconfigure(NodeId(1), |config| config.log.capacity_mib = Some(96)).unwrap();
    restart(&mut cluster);
    let mut client = plimsoll::Client::connect(cluster.client_options()).unwrap();
    for shard in (2..8).map(ShardId) {
        wait_for(&cluster, "node 1 leads", || client.transfer(shard, NodeId(1), CROWDED_PATIENCE).ok());
    }
    fill_log(&cluster, "deleted");
    delete_topic(&cluster, "deleted");
    produce(&cluster, "orders", 0..LAP);
}
