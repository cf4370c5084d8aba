//! Stored data of every release opens whole. `tests/releases/run` checks the programs and nodes of the releases.

#![allow(clippy::unwrap_used)]

mod fixture;
#[allow(dead_code, unused_imports, reason = "the tests of the gateway use the rest")]
#[path = "../kafka/harness.rs"]
mod kafka;
#[path = "../loop_device/mod.rs"]
mod loop_device;
#[path = "../support/mod.rs"]
mod support;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use plimsoll::client::Reader;
use plimsoll::client::ring::{AttachOptions, Attachment, Replica};
use plimsoll::config::DevicePaths;
use plimsoll::local::Cluster;
use plimsoll::node::Node;
use plimsoll::types::{Index, NodeId, ShardId};

use crate::fixture::{DEVICE_MIB, GROUP_OFFSET, Kind, TRANSACTIONS, VALUES, command, output_of, record_line};
use crate::kafka::{CROWDED_PATIENCE, PROGRAM, ResponseError, retry};
use crate::loop_device::LoopDevice;

const NODE: NodeId = NodeId(1);

/// Returns the archives of all releases. `since` names those that must have one.
fn archives(kind: Kind, since: &[&str]) -> Vec<PathBuf> {
    for release in since {
        assert!(kind.archive(release).exists(), "{} is missing", kind.archive(release).display());
    }
    let releases = fs::read_dir(fixture::fixtures()).unwrap().map(|entry| entry.unwrap().file_name());
    releases.map(|release| kind.archive(release.to_str().unwrap())).filter(|archive| archive.exists()).collect()
}

/// Returns a cluster of today's nodes with the files of an archive. Starts no node.
fn unpack(kind: Kind, archive: &Path, name: &str) -> Cluster {
    println!("{} as cluster {name}", archive.display());
    let cluster = kind.cluster(Path::new(PROGRAM), name);
    output_of(Command::new("tar").arg("-xzmof").arg(archive).current_dir(cluster.directory()));
    cluster
}

/// Runs a check on the data directories of each archive, and on those that are restored from its backup.
fn check_each(kind: Kind, since: &[&str], check: fn(&mut Cluster)) {
    for archive in archives(kind, since) {
        let mut stored = unpack(kind, &archive, "fixture");
        check(&mut stored);
        if !stored.directory().join("backup").exists() {
            continue;
        }
        let mut restored = unpack(kind, &archive, "restored");
        for id in restored.ids() {
            fs::remove_dir_all(&restored.config(id).data_dir).unwrap();
            let mut restore = Command::new(PROGRAM);
            restore.args(["restore", "backup", "--config"]).arg(restored.config_path(id));
            output_of(restore.current_dir(restored.directory()));
        }
        check(&mut restored);
    }
}

fn start(cluster: &mut Cluster) {
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
}

/// Checks that every node has every record that the release had.
fn assert_records(cluster: &Cluster) {
    for shard in 0..cluster.config(NODE).shards {
        let expected = fs::read_to_string(cluster.directory().join(format!("records-{shard}"))).unwrap();
        let first = expected.split(' ').next().unwrap().parse().expect("the fixture has records");
        for node in cluster.ids() {
            let mut reader = Reader::open(cluster.client_options(), node, ShardId(shard), Index(first)).unwrap();
            for line in expected.lines() {
                let record = reader.next_record(CROWDED_PATIENCE).unwrap();
                let record = record.unwrap_or_else(|| panic!("node {node} lacks a record of shard {shard}: {line}"));
                let head = format!("{} {} {} {}", record.id.index, record.id.term, record.timestamp, record.epoch);
                assert_eq!(record_line(&head, record.payload), line, "node {node}, shard {shard}");
            }
        }
    }
}

/// Checks that the nodes keep their records and accept another one.
fn continues(cluster: &mut Cluster) {
    start(cluster);
    assert_records(cluster);
    fs::write(cluster.directory().join("input"), "one more\n").unwrap();
    output_of(&mut command(cluster, "append --input input --timeout 60"));
}

#[test]
fn data_directories_open() {
    check_each(Kind::Records, &["55a4f9f", "6ba5879"], continues);
}

#[test]
fn logs_that_have_wrapped_around_open() {
    check_each(Kind::Wrapped, &["6ba5879"], continues);
}

#[test]
fn devices_open() {
    for archive in archives(Kind::Device, &["55a4f9f", "6ba5879"]) {
        let Some(device) = LoopDevice::attach(DEVICE_MIB, 512) else { return };
        let mut cluster = unpack(Kind::Device, &archive, "fixture");
        fs::write(device.path(), fs::read(cluster.directory().join("device")).unwrap()).unwrap();
        fs::File::open(device.path()).unwrap().sync_all().unwrap();
        cluster.reconfigure(NODE, |config| config.log.device = DevicePaths(vec![device.path().to_owned()])).unwrap();
        continues(&mut cluster);
    }
}

#[test]
fn engines_resume_from_their_checkpoints() {
    check_each(Kind::Engine, &["6ba5879"], |cluster| {
        let node = Node::start(cluster.config(NODE).clone()).unwrap();
        let options = AttachOptions::new(cluster.config(NODE).cluster_id(), ShardId(0), 9);
        let mut replica = Replica::new([Attachment::embedded(&node.attach_point(), options).unwrap()], 1 << 20);
        let checkpoint = replica.resume().unwrap().expect("the node has a checkpoint");
        checkpoint.verify().unwrap();
        let tables = fs::read_to_string(checkpoint.path().join("tables")).unwrap();
        let mut applied: u64 = tables.lines().next().unwrap().parse().unwrap();
        assert!((1..TRANSACTIONS).contains(&applied), "the checkpoint has {applied} transactions");
        let until = Instant::now() + CROWDED_PATIENCE;
        while applied < TRANSACTIONS {
            assert!(Instant::now() < until, "the replay ends after transaction {applied}");
            replica.wait(Duration::from_millis(100));
            let replayed = replica.poll(|_, _, effect| {
                applied += 1;
                assert_eq!(effect, applied.to_string().as_bytes());
            });
            replayed.unwrap();
        }
        assert_records(cluster);
    });
}

#[test]
fn state_machines_continue_from_their_saved_states() {
    for archive in archives(Kind::Machine, &["6ba5879"]) {
        let mut cluster = unpack(Kind::Machine, &archive, "fixture");
        start(&mut cluster);
        // Without the file, the store applies the stored commands.
        for get in ["kv get --timeout 60 --state state", "kv get --timeout 60"] {
            for (key, value) in VALUES {
                assert_eq!(output_of(command(&cluster, get).arg(key)).trim_end(), value);
            }
            assert_eq!(command(&cluster, get).arg("deleted").output().unwrap().status.code(), Some(1));
        }
    }
}

#[test]
fn kafka_topics_producers_and_groups_continue() {
    check_each(Kind::Kafka, &["6ba5879"], |cluster| {
        start(cluster);
        assert_records(cluster);
        let batches = retry(cluster, |it| it.fetch("orders", 0)).unwrap();
        let values: Vec<_> = kafka::decode(batches).into_iter().map(|record| record.value.unwrap()).collect();
        assert_eq!(values, Vec::from_iter((0..20).map(|sequence| kafka::value(sequence, 100))));
        let repeated = retry(cluster, |it| it.produce("orders", kafka::batch(10..20, 100)));
        assert_eq!(repeated, Ok(10), "the gateway remembers the producer");
        assert_eq!(retry(cluster, |it| it.produce("orders", kafka::batch(20..21, 100))), Ok(20));

        assert_eq!(retry(cluster, |it| it.committed("audit")), Ok(Some(GROUP_OFFSET)));
        let stranger = retry(cluster, |it| it.commit("audit", ("", -1), 9, ""));
        assert_eq!(stranger, Err(ResponseError::UnknownMemberId), "the group keeps its member");
    });
}
