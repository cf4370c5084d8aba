//! Writers on real nodes: restarts, replacements, wrapped logs and backups.

use std::fs;
use std::path::Path;
use std::time::Duration;

use plimsoll::client::{AsyncClient, Client, ClientOptions, Reader, Submit, SubmitOutcome, Writer, WriterError};
use plimsoll::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_HEADER_BYTES};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{Index, NodeId, ShardId};
use plimsoll::wire::client::ShardStatus;

use crate::survivors::{printed, restored_from, run, started, stop_cleanly};
use crate::{PATIENCE, assert_done, small, stable, wait_for};

const SHARD: ShardId = ShardId(0);
const ONE: NodeId = NodeId(1);

/// A backup with the records 1 and 2 of a first writer, and record 3 of a second writer.
const BACKUP_WITH_A_WRITER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/backup-3");

fn options(cluster: &Cluster) -> ClientOptions {
    ClientOptions { deadline: PATIENCE, ..cluster.client_options() }
}

fn open(cluster: &Cluster) -> Writer {
    Writer::open(options(cluster), SHARD).unwrap()
}

/// Every hundredth record has two parts.
fn record(number: u64) -> Vec<u8> {
    let mut record = number.to_string().into_bytes();
    record.resize(if number.is_multiple_of(100) { ENTRY_PAYLOAD_BYTES_MAX + 9 } else { 20 }, b'.');
    record
}

/// Returns the numbers of the records that the shard still has, and checks their bytes.
fn numbers(cluster: &Cluster) -> Vec<u64> {
    let mut reader = Reader::open_any(options(cluster), SHARD, Index(1)).unwrap();
    reader.seek_oldest();
    reader.confirm(PATIENCE).unwrap();
    let mut numbers = Vec::new();
    while let Some(found) = reader.next_record(Duration::ZERO).unwrap() {
        numbers.push(found.number().unwrap());
        assert!(found.payload == record(found.timestamp.0), "record {}", found.timestamp);
    }
    numbers
}

fn submit_plain(client: &mut Client, shard: ShardId, payload: &[u8]) -> SubmitOutcome {
    client.submit(Submit::new(shard, payload)).unwrap();
    let mut completions = Vec::new();
    while completions.is_empty() {
        client.poll(PATIENCE, &mut completions);
    }
    completions[0].outcome
}

#[test]
fn records_are_in_the_log_once_while_writers_and_leaders_are_replaced() {
    let mut cluster = started("writers", &stable());
    let mut earlier: Option<Writer> = None;
    for round in 1..=4 {
        let mut writer = open(&cluster);
        assert_eq!(u64::from(writer.generation()), round);
        if let Some(mut earlier) = earlier.take() {
            let late = earlier.append(earlier.next_number(), b"too late");
            assert!(matches!(late, Err(WriterError::Replaced { .. })), "{late:?}");
        }
        // The successor repeats all records, because it does not know which of them are in doubt.
        let present = writer.committed();
        for number in 1..=round * 150 {
            assert_eq!(writer.submit(number, &record(number)), Ok(number > present));
        }
        let leader = cluster.await_leaders().unwrap()[0];
        writer.poll(Duration::ZERO).unwrap();
        cluster.kill(leader).unwrap();
        if round % 2 == 0 {
            assert_eq!(writer.flush(), Ok(round * 150));
        }
        cluster.start(leader).unwrap();
        earlier = Some(writer);
    }
    assert_eq!(numbers(&cluster), Vec::from_iter(1..=600));
    assert_eq!(open(&cluster).submit(602, b"x"), Err(WriterError::Gap { number: 602, next: 601 }));
}

#[test]
fn numbers_go_on_after_all_records_are_dropped_and_after_a_restore() {
    let shape = ClusterOptions { shards: 2, segment_mib: 8, capacity_mib: 48, ..stable() };
    let mut cluster = started("writer-laps", &shape);
    let absent = NodeId(3);
    let mut writer = open(&cluster);
    cluster.kill(absent).unwrap();
    for number in 1..=5 {
        writer.append(number, &record(number)).unwrap();
    }
    writer.release(writer.last_entry().1).unwrap();
    let mut client = Client::connect(options(&cluster)).unwrap();
    wait_for("both nodes drop the records", || {
        if let SubmitOutcome::Committed { id, .. } = submit_plain(&mut client, ShardId(1), &[7; 1 << 19]) {
            client.release(ShardId(1), id.index, PATIENCE).unwrap();
        }
        [1, 2].map(NodeId).iter().all(|node| client.base(*node, SHARD).unwrap().next > writer.last_entry().1)
    });

    // This node has only a base, which it has read from its disk.
    cluster.start(absent).unwrap();
    wait_for("the node has a base", || client.base(absent, SHARD).is_ok_and(|base| base.next > Index(1)));
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    cluster.start_all().unwrap();
    wait_for("the node leads", || {
        let _ = client.transfer(SHARD, absent, PATIENCE);
        cluster.await_leaders().unwrap()[0] == absent
    });
    assert_eq!(submit_plain(&mut client, SHARD, b"plain"), SubmitOutcome::Forbidden);

    let backup = cluster.directory().join("backup");
    assert_done(&run(&cluster, ONE, &["backup", backup.to_str().unwrap()], ""));
    assert!(fs::read_to_string(backup.join("manifest.toml")).unwrap().contains("format = 3"));
    let mut restored = crate::cluster("writer-restored", &ClusterOptions { nodes: 1, ..shape });
    assert_done(&run(&restored, ONE, &["restore", backup.to_str().unwrap()], ""));
    restored.start_all().unwrap();
    for cluster in [&cluster, &restored] {
        let mut successor = open(cluster);
        assert_eq!((successor.generation(), successor.committed()), (2, 5));
        assert_eq!(successor.append(6, &record(6)), Ok(true));
        assert_eq!(numbers(cluster), [6]);
    }
    assert_eq!(writer.append(6, b"too late"), Err(WriterError::Replaced { shard: SHARD, committed: 5 }));
}

#[test]
fn record_that_finds_no_room_leaves_no_parts() {
    let cluster = started("writer-full", &ClusterOptions { nodes: 1, segment_mib: 8, capacity_mib: 32, ..stable() });
    let mut writer = open(&cluster);
    let error = writer.append(1, &vec![1; 40 << 20]).unwrap_err();
    assert!(matches!(error, WriterError::Stalled { number: 1, outcome: SubmitOutcome::TooLong { .. }, .. }), "{error}");
    let status = Client::connect(options(&cluster)).unwrap().status(ONE, SHARD, PATIENCE).unwrap();
    assert_eq!(status.last.index, writer.last_entry().1);
}

#[test]
fn loss_of_every_copy_of_the_last_record_is_reported_and_stops_nothing() {
    let mut cluster = started("writer-loss", &ClusterOptions { segment_mib: 8, capacity_mib: 32, ..small() });
    let mut writer = open(&cluster);
    for number in 1..=2 {
        writer.append(number, &record(number)).unwrap();
    }
    writer.release(writer.last_entry().1).unwrap();
    let mut client = Client::connect(options(&cluster)).unwrap();
    for id in cluster.ids() {
        let has_release = |status: ShardStatus| status.commit > writer.last_entry().1;
        wait_for("the node has the release", || client.status(id, SHARD, PATIENCE).is_ok_and(has_release));
    }
    for id in cluster.ids() {
        stop_cleanly(&mut cluster, id);
        let path = cluster.lane_directories(id)[0].join("segment-00000000.log");
        let mut bytes = fs::read(&path).unwrap();
        let at = bytes.windows(20).position(|bytes| bytes == record(2)).unwrap();
        bytes[at - RECORD_HEADER_BYTES..at + 20].fill(0);
        fs::write(path, bytes).unwrap();
    }
    let backup = cluster.directory().join("backup");
    let said = printed(&crate::survivors::back_up_disk(&cluster, &backup, &[]), 1);
    assert!(said.contains("may be the last record of a writer in shard 0"), "{said}");

    cluster.start_all().unwrap();
    assert_eq!(open(&cluster).committed(), 1);
    assert!(cluster.ids().iter().any(|id| cluster.log(*id).contains("the last record of shard 0")));
}

#[test]
fn backup_of_format_3_is_restored() {
    let restored = restored_from(Path::new(BACKUP_WITH_A_WRITER), "from-format-3");
    let writer = open(&restored);
    assert_eq!((writer.generation(), writer.committed(), numbers(&restored)), (3, 3, vec![1, 2, 3]));
}

#[tokio::test]
async fn async_writer_continues_after_its_predecessor() {
    let cluster = started("async-writer", &stable());
    let client = AsyncClient::connect(ClientOptions { outstanding_max: 8, ..options(&cluster) }).await.unwrap();
    let mut first = client.writer(SHARD).await.unwrap();
    for number in 1..=120 {
        assert_eq!(first.submit(number, &record(number)).await, Ok(true));
    }
    assert_eq!(first.flush().await, Ok(120));
    let mut second = client.writer(SHARD).await.unwrap();
    assert_eq!(second.append(120, &record(120)).await, Ok(false));
    assert_eq!(second.append(121, &record(121)).await, Ok(true));
    assert_eq!(first.append(121, b"late").await, Err(WriterError::Replaced { shard: SHARD, committed: 120 }));
    client.release(SHARD, first.last_entry().1).await.unwrap();
    let mut records = client.follow_oldest(SHARD).await.unwrap();
    assert_eq!(records.next().await.unwrap().unwrap().number, Some(1));
}
