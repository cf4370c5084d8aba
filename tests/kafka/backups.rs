//! Backups whose catalog does not fit their partitions, or has lost a snapshot.

use std::fs;
use std::process::Command;

use crate::engine::Engine;
use crate::harness::*;

const NODE: NodeId = NodeId(1);

/// Backs up the only node. Returns a running cluster from that backup.
fn restored_from(source: &Cluster) -> Cluster {
    restore_into(create(&shape(1)), source, &[])
}

/// Like [`restored_from`], for a stopped node that has lost entries.
pub(crate) fn restored_with_loss(source: &Cluster) -> Cluster {
    let backup = source.directory().join("backup");
    run_on("backup", &backup, source, &["--from", source.config(NODE).data_dir.to_str().unwrap()], 1);
    let mut restored = create(&shape(1));
    run_on("restore", &backup, &restored, &["--accept-loss"], 0);
    restart(&mut restored);
    restored
}

fn run_on(command: &str, backup: &std::path::Path, cluster: &Cluster, flags: &[&str], code: i32) {
    let config = cluster.config_path(NODE);
    let output =
        Command::new(PROGRAM).arg(command).arg(backup).args(flags).arg("--config").arg(config).output().unwrap();
    assert_eq!(output.status.code(), Some(code), "{output:?}");
}

fn restore_into(mut restored: Cluster, source: &Cluster, flags: &[&str]) -> Cluster {
    let backup = source.directory().join("backup");
    run_on("backup", &backup, source, &[], 0);
    run_on("restore", &backup, &restored, flags, 0);
    restart(&mut restored);
    restored
}

fn offsets_of(text: &str, segment: &[u8]) -> Vec<usize> {
    segment.windows(text.len()).enumerate().filter(|(_, bytes)| *bytes == text.as_bytes()).map(|(at, _)| at).collect()
}

#[test]
fn backup_of_a_running_node_keeps_offsets_within_the_partition() {
    let source = start(&shape(1));
    retry(&source, |it| it.produce("orders", batch(0..3, 8))).unwrap();
    retry(&source, |it| it.commit("audit", ("", -1), 17, "")).unwrap();
    assert_eq!(retry(&restored_from(&source), |it| it.committed("audit")), Ok(Some(3)));
}

#[test]
fn catalog_that_has_lost_its_snapshot_is_rebuilt_from_the_earlier_records() {
    const METADATA: &str = "in a record and in the later snapshots";
    let mut source = start(&shape(1));
    retry(&source, |it| it.produce("orders", batch(0..3, 8))).unwrap();
    retry(&source, |it| it.commit("audit", ("", -1), 2, METADATA)).unwrap();
    // A new leader writes a snapshot after its first record.
    restart(&mut source);
    for offset in 0..3 {
        retry(&source, |it| it.commit("other", ("", -1), offset, "")).unwrap();
    }
    source.kill(NODE).unwrap();

    let path = source.lane_directories(NODE)[0].join("segment-00000000.log");
    let mut segment = fs::read(&path).unwrap();
    let [_, .., in_last_snapshot] = offsets_of(METADATA, &segment)[..] else { panic!("no snapshot has the offset") };
    segment[in_last_snapshot..][..METADATA.len()].fill(0);
    fs::write(path, segment).unwrap();
    assert_eq!(retry(&restored_with_loss(&source), |it| it.committed("audit")), Ok(Some(2)));
}

#[test]
fn consumer_passes_a_long_batch_that_has_lost_its_tail() {
    let mut source = start(&shape(1));
    for (sequences, len_bytes) in [(0..1, 8), (1..2, 1_048_516), (2..3, 8)] {
        retry(&source, |it| it.produce("orders", batch(sequences.clone(), len_bytes))).unwrap();
    }
    source.kill(NODE).unwrap();

    let path = source.lane_directories(NODE)[0].join("segment-00000000.log");
    let mut segment = fs::read(&path).unwrap();
    // The tail precedes the head in the log.
    let in_tail = segment.windows(32).position(|bytes| bytes == value(1, 32)).unwrap();
    segment[in_tail..][..32].fill(0xff);
    fs::write(path, segment).unwrap();
    let fetched = retry(&restored_with_loss(&source), |it| it.fetch("orders", 1)).unwrap();
    assert_eq!(decode(fetched).iter().map(|record| record.offset).collect::<Vec<_>>(), [2]);
}

#[test]
fn restore_keeps_offsets_within_a_stream() {
    let mut engine = Engine::start();
    let [kept, undone, last] = [10, 20, 30].map(|timestamp| engine.submit(0, timestamp, b"transaction"));
    engine.advance(1, 0, 40);
    for (group, offset) in [("slow", kept), ("fast", last + 1)] {
        retry(&engine.cluster, |it| it.commit_in("ledger", group, ("", -1), offset, "")).unwrap();
    }
    let restored = restore_into(create(&Engine::shape(1)), &engine.cluster, &["--through", "0/15"]);
    assert_eq!(retry(&restored, |it| it.committed("slow")), Ok(Some(kept)));
    assert_eq!(retry(&restored, |it| it.committed("fast")), Ok(Some(undone)));
}

#[test]
fn consumer_that_keeps_its_offset_gets_every_record_after_a_restore() {
    let source = start(&shape(1));
    retry(&source, |it| it.produce("orders", batch(0..10, 8))).unwrap();
    let backup = source.directory().join("backup");
    run_on("backup", &backup, &source, &[], 0);
    // The consumer has read 20 records that the backup lacks.
    let mut position = 30;
    for _ in 0..2 {
        let mut restored = create(&shape(1));
        run_on("restore", &backup, &restored, &[], 0);
        restart(&mut restored);
        assert_eq!(retry(&restored, |it| it.fetch("orders", position)).map(decode), Ok(Vec::new()));
        let first = retry(&restored, |it| it.produce("orders", batch(10..40, 8))).unwrap();
        restart(&mut restored);
        let records = decode(retry(&restored, |it| it.fetch("orders", position)).unwrap());
        assert_eq!(Vec::from_iter(records.iter().map(|it| it.offset)), Vec::from_iter(first..first + 30));
        assert!(first > position);
        assert!(retry(&restored, |it| it.fetch("orders", 0)).unwrap().starts_with(&batch(0..10, 8)));
        position = first + 20;
    }
}

#[test]
fn consumer_of_a_stream_gets_every_transaction_after_a_restore() {
    let mut engine = Engine::start();
    let kept = engine.submit(0, 10, b"kept");
    let undone = [20, 21, 22, 23, 24, 25, 26, 27, 28].map(|timestamp| engine.submit(0, timestamp, b"undone"));
    engine.advance(1, 0, 40);
    let backup = engine.cluster.directory().join("backup");
    run_on("backup", &backup, &engine.cluster, &[], 0);
    let restored = create(&Engine::shape(1));
    run_on("restore", &backup, &restored, &["--through", "0/15"], 0);

    let mut engine = Engine::start_in(restored);
    for timestamp in 50..70 {
        engine.submit(1, timestamp, b"new");
    }
    engine.advance(1, 1, 99);
    let fetch = |offset| decode(retry(&engine.cluster, |it| it.fetch("ledger", offset)).unwrap());
    let records = wait_for(&engine.cluster, "the watermark", || {
        Some(fetch(undone[8] + 1)).filter(|records| records.last().is_some_and(|last| last.timestamp == 69))
    });
    assert_eq!(Vec::from_iter(records.iter().map(|it| it.timestamp)), Vec::from_iter(50..70));
    assert_eq!(fetch(records[5].offset)[0].timestamp, 55);
    assert_eq!(fetch(0)[0].offset, kept);
}

#[test]
fn member_of_the_old_cluster_must_join_again() {
    let source = start(&shape(1));
    retry(&source, |it| it.produce("orders", batch(0..3, 8))).unwrap();
    let (id, generation) = retry(&source, |it| it.join(None)).unwrap();
    retry(&source, |it| it.commit("audit", (&id, generation), 2, "")).unwrap();
    let restored = restored_from(&source);
    assert_eq!(
        retry(&restored, |it| it.commit("audit", (&id, generation), 9, "")),
        Err(ResponseError::UnknownMemberId)
    );
    assert!(retry(&restored, |it| it.join(None)).unwrap().1 > generation);
    assert_eq!(retry(&restored, |it| it.committed("audit")), Ok(Some(2)));
}

/// aiokafka commits its position without a generation when it learns that it is no member.
#[test]
fn member_of_the_old_cluster_cannot_commit_from_outside_its_group() {
    const UNKNOWN: Result<(), ResponseError> = Err(ResponseError::UnknownMemberId);
    let source = start(&shape(1));
    let (id, generation) = retry(&source, |it| it.join(None)).unwrap();
    let restored = restored_from(&source);
    let mut tool = leader(&restored, "orders");
    wait_for(&restored, "the empty group", || tool.commit("audit", ("", -1), 0, "").ok());

    let [mut beating, mut committing] = [NODE; 2].map(|node| Connection::open(&restored, node));
    let heartbeat = HeartbeatRequest::default().with_group_id(name("audit")).with_member_id(name(&id));
    assert_eq!(check(beating.call(1, &heartbeat.with_generation_id(generation)).error_code), UNKNOWN);
    assert_eq!(committing.commit("audit", (&id, generation), 9, ""), UNKNOWN);
    for member in [&mut beating, &mut committing] {
        assert_eq!(member.commit("audit", ("", -1), 9, ""), UNKNOWN);
        assert_eq!(member.commit("other", ("", -1), 9, ""), Ok(()));
    }
    assert_eq!(tool.committed("audit"), Ok(Some(0)));
    assert_eq!(tool.commit("audit", ("", -1), 1, ""), Ok(()));

    // A member that this cluster has removed keeps its progress.
    let (id, generation) = beating.join(None).unwrap();
    tool.call(1, &LeaveGroupRequest::default().with_group_id(name("audit")).with_member_id(name(&id)));
    assert_eq!(beating.commit("audit", (&id, generation), 2, ""), UNKNOWN);
    assert_eq!(beating.commit("audit", ("", -1), 2, ""), Ok(()));
}

/// Returns the offset of the first record that a member of `audit` gets from `orders`. `reset` is its
/// `auto.offset.reset`. The member uses another connection than the group's first member.
fn first_offset_of_group(cluster: &Cluster, reset: i64) -> Option<i64> {
    let committed = retry(cluster, |it| it.committed("audit")).unwrap();
    let mut member = leader(cluster, "orders");
    let batches = match committed.map(|offset| member.fetch("orders", offset)) {
        None | Some(Err(ResponseError::OffsetOutOfRange)) => {
            let offset = member.offset("orders", reset).unwrap();
            member.fetch("orders", offset)
        }
        Some(fetched) => fetched,
    };
    assert_eq!(member.offset("orders", LATEST), leader(cluster, "orders").offset("orders", LATEST));
    decode(batches.unwrap()).first().map(|record| record.offset)
}

#[test]
fn group_without_an_offset_skips_nothing_after_a_restore() {
    let source = start(&shape(1));
    retry(&source, |it| it.produce("orders", batch(0..3, 8))).unwrap();
    retry(&source, |it| it.subscribe("orders")).unwrap();
    let restored = restored_from(&source);
    let first = retry(&restored, |it| it.produce("orders", batch(3..6, 8))).unwrap();
    // After a long outage, librdkafka joins without its earlier id.
    retry(&restored, |it| it.subscribe("orders")).unwrap();
    assert_eq!([LATEST, EARLIEST].map(|reset| first_offset_of_group(&restored, reset)), [Some(first), Some(0)]);

    // A client that does not reset its offset gets the new records, too.
    let mut member = leader(&restored, "orders");
    let offset = member.committed("audit").unwrap().unwrap();
    assert_eq!(member.fetch("orders", offset), Err(ResponseError::OffsetOutOfRange));
    member.offset("orders", EARLIEST).unwrap();
    assert_eq!(decode(member.fetch("orders", offset).unwrap())[0].offset, first);
}

#[test]
fn group_that_the_backup_lacks_skips_nothing() {
    let source = start(&shape(1));
    retry(&source, |it| it.produce("orders", batch(0..3, 8))).unwrap();
    let mut restored = restored_from(&source);
    let first = retry(&restored, |it| it.produce("orders", batch(3..6, 8))).unwrap();
    retry(&restored, |it| it.subscribe("orders")).unwrap();
    restart(&mut restored);
    assert_eq!([LATEST, EARLIEST].map(|reset| first_offset_of_group(&restored, reset)), [Some(first), Some(0)]);
}
