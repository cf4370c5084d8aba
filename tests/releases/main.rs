//! Stored data of every release opens whole. `tests/releases/run` checks the programs and nodes of the releases.

#![allow(clippy::unwrap_used)]

mod bank;
mod engines;
mod files;
mod fixture;
#[allow(dead_code, unused_imports, reason = "the tests of the gateway use the rest")]
#[path = "../kafka/harness.rs"]
mod kafka;
#[path = "../loop_device/mod.rs"]
mod loop_device;
#[path = "../support/mod.rs"]
mod support;
mod teller;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use plimsoll::client::Writer;
use plimsoll::client::ring::{AttachOptions, Attachment, Replica};
use plimsoll::config::DevicePaths;
use plimsoll::local::Cluster;
use plimsoll::log::verify::LogEnd;
use plimsoll::node::verify::verify_directory;
use plimsoll::types::{NodeId, ShardId};
use toml::{Table, Value};

use crate::bank::continue_bank;
use crate::fixture::{
    DAMAGED_LINES, DEVICE_MIB, GROUP_OFFSET, Kind, LONG_VALUE_BYTES, TRANSACTIONS, VALUES, WRITER_RECORDS,
    assert_records, assert_records_of, command, first_segment, output_of,
};
use crate::kafka::{CROWDED_PATIENCE, PROGRAM, ResponseError, retry};
use crate::loop_device::LoopDevice;
use crate::support::{wait_for, wait_for_some};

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
    kind.unpack(Path::new(PROGRAM), archive, name)
}

/// Runs a check on the data directories of each archive, and on those that are restored from its backup.
fn check_each(kind: Kind, since: &[&str], check: fn(&mut Cluster)) {
    for archive in archives(kind, since) {
        let mut stored = unpack(kind, &archive, "fixture");
        check(&mut stored);
        if stored.directory().join("backup").exists() {
            check(&mut restore(kind, &archive));
        }
    }
}

/// Returns a cluster of today's nodes that is restored from the backup in an archive. Starts no node.
fn restore(kind: Kind, archive: &Path) -> Cluster {
    restore_with(kind, archive, &["backup"])
}

/// Like [`restore`], with these arguments for `plimsoll restore`.
fn restore_with(kind: Kind, archive: &Path, arguments: &[&str]) -> Cluster {
    let restored = unpack(kind, archive, "restored");
    for id in restored.ids() {
        fs::remove_dir_all(&restored.config(id).data_dir).unwrap();
    }
    let mut restore = Command::new(PROGRAM);
    restore.arg("restore").args(arguments).arg("--config").arg(restored.config_path(NODE));
    output_of(restore.current_dir(restored.directory()));
    restored
}

fn backup_format(cluster: &Cluster) -> Option<i64> {
    let manifest = fs::read_to_string(cluster.directory().join("backup/manifest.toml")).unwrap();
    manifest.parse::<Table>().unwrap()["format"].as_integer()
}

fn start(cluster: &mut Cluster) {
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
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
    check_each(Kind::Records, &["55a4f9f", "6ba5879", "89933f13", "ac8ca3c9", "a50add3c"], continues);
}

#[test]
fn logs_that_have_wrapped_around_open() {
    check_each(Kind::Wrapped, &["6ba5879", "89933f13", "ac8ca3c9", "a50add3c"], continues);
}

/// Whether a segment of the first node's first lane contains these bytes.
fn log_contains(cluster: &Cluster, bytes: &[u8]) -> bool {
    let mut files = fs::read_dir(&cluster.lane_directories(NODE)[0]).unwrap();
    files.any(|file| fs::read(file.unwrap().path()).unwrap().windows(bytes.len()).any(|window| window == bytes))
}

#[test]
fn logs_with_rewritten_entries_open() {
    for archive in archives(Kind::Rewritten, &["89933f13", "ac8ca3c9", "a50add3c"]) {
        let cluster = unpack(Kind::Rewritten, &archive, "fixture");
        assert!(log_contains(&cluster, b"PLMB\x03"), "a batch has format 3");
        assert!(!first_segment(&cluster).exists());
        // 29 records were in that segment, and 10 followed their rewrite.
        assert_eq!(fs::read_to_string(cluster.directory().join("records-1")).unwrap().lines().count(), 39);
    }
    check_each(Kind::Rewritten, &["89933f13", "ac8ca3c9", "a50add3c"], continues);
}

#[test]
fn writers_continue_from_their_entries_and_bases() {
    for archive in archives(Kind::Writers, &["ac8ca3c9", "a50add3c"]) {
        let cluster = unpack(Kind::Writers, &archive, "fixture");
        assert!(log_contains(&cluster, b"PLMB\x04"), "a batch has format 4");
        assert_eq!(backup_format(&cluster), Some(3));
        assert_eq!(fs::read_to_string(cluster.directory().join("records-2")).unwrap(), "", "only a base is left");
    }
    check_each(Kind::Writers, &["ac8ca3c9", "a50add3c"], |cluster| {
        start(cluster);
        assert_records_of(cluster, 0..2);
        for shard in [1, 2] {
            let writer = Writer::open(cluster.client_options(), ShardId(shard)).unwrap();
            assert_eq!((writer.generation(), writer.committed()), (2, WRITER_RECORDS), "shard {shard}");
        }
    });
}

fn log_end(cluster: &Cluster) -> LogEnd {
    verify_directory(&cluster.config(NODE).data_dir).unwrap().remove(0).1.end
}

/// Returns the offsets of the blocks of 4 KiB that hold only zeros.
fn empty_blocks(segment: &[u8]) -> impl Iterator<Item = usize> {
    (0..segment.len()).step_by(4096).filter(|at| segment[*at..][..4096] == [0; 4096])
}

/// A log with a hole is clean only if patches have the lost entries, and a vote with a tail follows the hole.
#[test]
fn logs_with_patches_and_tails_are_whole_without_their_peers() {
    for archive in archives(Kind::Patched, &["ac8ca3c9", "a50add3c"]) {
        let cluster = unpack(Kind::Patched, &archive, "fixture");
        let segment = fs::read(first_segment(&cluster)).unwrap();
        let patch = segment.windows(5).position(|window| window == b"PLMB\x03").expect("a batch has format 3");
        assert!(empty_blocks(&segment).next().unwrap() < patch, "the log has a hole");
        assert_eq!(log_end(&cluster), LogEnd::Clean);
    }
    check_each(Kind::Patched, &["ac8ca3c9", "a50add3c"], continues);
}

#[test]
fn closing_files_reveal_the_lost_end_of_a_log() {
    for archive in archives(Kind::Patched, &["ac8ca3c9", "a50add3c"]) {
        let cluster = unpack(Kind::Patched, &archive, "fixture");
        let mut segment = fs::read(first_segment(&cluster)).unwrap();
        let hole = empty_blocks(&segment).next().unwrap();
        segment[hole..].fill(0);
        fs::write(first_segment(&cluster), segment).unwrap();
        let end = log_end(&cluster);
        assert!(matches!(&end, LogEnd::Corrupt { what } if what.contains("was longer")), "{end:?}");
    }
}

#[test]
fn backups_with_stand_ins_are_restored_and_name_their_loss() {
    for archive in archives(Kind::Damaged, &["ac8ca3c9", "a50add3c"]) {
        let mut restored = restore_with(Kind::Damaged, &archive, &["backup", "--accept-loss"]);
        let refusal = plimsoll::backup::verify(&restored.directory().join("backup")).unwrap_err();
        assert!(refusal.contains("entries 3 to 3 of shard 0 are lost"), "{refusal}");
        assert_eq!(backup_format(&restored), Some(2));
        start(&mut restored);
        let read = command(&restored, "read --timeout 60").output().unwrap();
        assert_eq!(read.stdout, DAMAGED_LINES[0].as_bytes());
        let error = String::from_utf8(read.stderr).unwrap();
        assert!(error.ends_with("Continue with --from 4\n"), "{error}");
        assert_eq!(output_of(&mut command(&restored, "read --from 4 --timeout 60")), DAMAGED_LINES[2]);
    }
}

fn history(cluster: &Cluster) -> Table {
    fs::read_to_string(cluster.config(NODE).data_dir.join("history.toml")).unwrap().parse().unwrap()
}

/// Returns the newest run of a peer that a `history.toml` has.
fn run_of(history: &Table, peer: i64) -> &Value {
    history["run"].as_array().unwrap().iter().find(|run| run["node"].as_integer() == Some(peer)).unwrap()
}

/// Node 3 stays down, so only the release's file tells node 1 about it.
#[test]
fn nodes_keep_the_history_of_their_peers() {
    let mut cluster = unpack(Kind::Records, &Kind::Records.archive("89933f13"), "fixture");
    let before = history(&cluster);
    assert_eq!(before["rewrite_readers"], Value::from(vec![2, 3]));
    assert_ne!(u64::from_str_radix(before["founding"].as_str().unwrap(), 16), Ok(0));
    cluster.start(NODE).unwrap();
    cluster.start(NodeId(2)).unwrap();
    let now = wait_for_some("node 1 saves the new run of node 2", || {
        Some(history(&cluster)).filter(|now| run_of(now, 2) != run_of(&before, 2))
    });
    assert_eq!(run_of(&now, 2)["store"], run_of(&before, 2)["store"]);
    assert_eq!(run_of(&now, 3), run_of(&before, 3));
    for key in ["founding", "cluster_exists"] {
        assert_eq!(now[key], before[key], "{key}");
    }
}

#[test]
fn devices_open() {
    for archive in archives(Kind::Device, &["55a4f9f", "6ba5879", "89933f13", "ac8ca3c9", "a50add3c"]) {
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
    check_each(Kind::Engine, &["6ba5879", "89933f13", "ac8ca3c9", "a50add3c"], |cluster| {
        let node = cluster.embed(NODE).unwrap();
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
                assert_eq!(effect.trim_ascii_end(), applied.to_string().as_bytes());
            });
            replayed.unwrap();
        }
        assert_records(cluster);
    });
}

#[test]
fn takeovers_continue_from_the_checkpoints_and_logs_of_earlier_takeovers() {
    for release in ["89933f13", "ac8ca3c9", "a50add3c"] {
        let archive = Kind::Engine.archive(release);
        for cluster in [unpack(Kind::Engine, &archive, "fixture"), restore(Kind::Engine, &archive)] {
            let node = cluster.embed(NODE).unwrap();
            let loaded = continue_bank(node.takeover_options());
            assert!((1..TRANSACTIONS).contains(&loaded), "the checkpoint has {loaded} transactions");
        }
    }
}

/// Checks the content of the key-value store with the command `get`.
fn assert_values(cluster: &Cluster, get: &str) {
    for (key, value) in VALUES {
        assert_eq!(output_of(command(cluster, get).arg(key)).trim_end(), value);
    }
    assert_eq!(command(cluster, get).arg("deleted").output().unwrap().status.code(), Some(1));
}

#[test]
fn state_machines_continue_from_their_stored_states() {
    check_each(Kind::Stored, &["89933f13", "ac8ca3c9", "a50add3c"], |cluster| {
        let commands = fs::read_to_string(cluster.directory().join("records-0")).unwrap();
        assert_eq!(commands.lines().count(), 1, "only the state has the earlier commands");
        start(cluster);
        assert_records(cluster);
        assert_values(cluster, "kv get --timeout 60");
        output_of(&mut command(cluster, "kv store --timeout 60"));
        assert_values(cluster, "kv get --timeout 60");
    });
}

#[test]
fn state_machines_continue_from_their_saved_states() {
    for archive in archives(Kind::Machine, &["6ba5879", "89933f13", "ac8ca3c9", "a50add3c"]) {
        let mut cluster = unpack(Kind::Machine, &archive, "fixture");
        start(&mut cluster);
        // Without the file, the store applies the stored commands.
        for get in ["kv get --timeout 60 --state state", "kv get --timeout 60"] {
            assert_values(&cluster, get);
        }
    }
}

/// Checks the offset of the next record of `orders`. Only a restore leaves a gap.
fn assert_next_offset(cluster: &Cluster, sequence: i32) {
    let offset = retry(cluster, |it| it.produce("orders", kafka::batch(sequence..sequence + 1, 100))).unwrap();
    if cluster.config(NODE).cluster == "restored" {
        assert!(offset > kafka::RAISED, "{offset}");
    } else {
        assert_eq!(offset, i64::from(sequence));
    }
}

#[test]
fn kafka_topics_producers_and_groups_continue() {
    check_each(Kind::Kafka, &["6ba5879", "89933f13", "ac8ca3c9", "a50add3c"], |cluster| {
        start(cluster);
        assert_records(cluster);
        let batches = retry(cluster, |it| it.fetch("orders", 0)).unwrap();
        let values: Vec<_> = kafka::decode(batches).into_iter().map(|record| record.value.unwrap()).collect();
        assert_eq!(values, Vec::from_iter((0..20).map(|sequence| kafka::value(sequence, 100))));
        let repeated = retry(cluster, |it| it.produce("orders", kafka::batch(10..20, 100)));
        assert_eq!(repeated, Ok(10), "the gateway remembers the producer");
        assert_next_offset(cluster, 20);

        assert_eq!(retry(cluster, |it| it.committed("audit")), Ok(Some(GROUP_OFFSET)));
        let stranger = || retry(cluster, |it| it.commit("audit", ("", -1), 9, ""));
        if cluster.config(NODE).cluster == "restored" {
            wait_for("the restore has ended the member's session", || stranger().is_ok());
        } else {
            assert_eq!(stranger(), Err(ResponseError::UnknownMemberId), "the group keeps its member");
        }
    });
}

#[test]
fn kafka_journals_of_version_2_open() {
    for archive in archives(Kind::Journal, &["89933f13", "ac8ca3c9", "a50add3c"]) {
        assert!(log_contains(&unpack(Kind::Journal, &archive, "fixture"), b"kafka\0\0\x02"), "a record has version 2");
    }
    check_each(Kind::Journal, &["89933f13", "ac8ca3c9", "a50add3c"], |cluster| {
        start(cluster);
        assert_records(cluster);
        let batches = retry(cluster, |it| it.fetch("orders", 0)).unwrap();
        assert!(kafka::decode(batches)[0].value == Some(kafka::value(0, LONG_VALUE_BYTES)), "the long batch is whole");
        let batches = retry(cluster, |it| it.fetch("orders", 1)).unwrap();
        assert_eq!(kafka::decode(batches)[0].value, Some(kafka::value(1, 100)));
        assert_eq!(retry(cluster, |it| it.offset("orders", kafka::LATEST)), Ok(2), "the deleted records stay away");
        assert_eq!(retry(cluster, |it| it.committed("audit")), Ok(None), "the deleted offset stays away");

        let too_long = retry(cluster, |it| it.produce("orders", kafka::batch(2..3, 9000)));
        assert_eq!(too_long, Err(ResponseError::MessageTooLarge), "the topic keeps its setting");
        assert_next_offset(cluster, 2);
    });
}
