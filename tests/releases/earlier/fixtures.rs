//! Writes the fixtures of a release with its own command and library: `tests/releases/run fixtures`.

use std::fs;
use std::process::{Command, Stdio};

use plimsoll::client::Client;
use plimsoll::config::DevicePaths;
use plimsoll::local::Cluster;
use plimsoll::types::{NodeId, ShardId};
use rustix::process::Signal;

use crate::configuration::remove_later_keys;
use crate::engines::{FIRST_TRANSACTIONS, PADDED_BYTES, await_checkpoint, release_engine};
use crate::fixture::{
    DAMAGED_LINES, DEVICE_MIB, GROUP_OFFSET, Kind, LONG_VALUE_BYTES, TRANSACTIONS, VALUES, WRITER_RECORDS, command,
    first_segment, output_of, record_line,
};
use crate::kafka::{self, retry};
use crate::loop_device::LoopDevice;
use crate::support::{KillOnDrop, PATIENCE, wait_for};
use crate::{earlier, release, release_directory, release_has};

const NODE: NodeId = NodeId(1);

/// Each kind of fixture, with the subcommand that a release needs for it.
const KINDS: [(Kind, &str); 12] = [
    (Kind::Records, "append"),
    (Kind::Device, "append"),
    (Kind::Wrapped, "release"),
    (Kind::Engine, "backup"),
    (Kind::Machine, "kv"),
    (Kind::Kafka, "backup"),
    (Kind::Rewritten, "kv store"),
    (Kind::Stored, "kv store"),
    (Kind::Journal, "kv store"),
    (Kind::Writers, "append --resume"),
    (Kind::Patched, "append --resume"),
    (Kind::Damaged, "append --resume"),
];

#[test]
fn write() {
    for (kind, _) in KINDS.into_iter().filter(|(_, subcommand)| release_has(subcommand)) {
        // Stored data of a release never changes.
        if !kind.archive(&release()).exists() {
            write_fixture(kind);
        }
    }
}

fn write_fixture(kind: Kind) {
    let device = (kind == Kind::Device).then(|| LoopDevice::attach(DEVICE_MIB, 512).expect("this needs root"));
    let mut cluster = kind.cluster(&earlier(), "fixture");
    let paths = DevicePaths(device.iter().map(|device| device.path().to_owned()).collect());
    cluster.reconfigure(NODE, |config| config.log.device = paths).unwrap();
    remove_later_keys(&cluster);
    if kind == Kind::Engine {
        run_engine(&cluster);
        // Without its engine, the cluster is not well.
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap();
    } else {
        restart(&mut cluster);
    }
    match kind {
        Kind::Records | Kind::Device => append_in_two_terms(&mut cluster),
        Kind::Wrapped => append(&cluster, 0, 44 << 20, 200_000),
        Kind::Engine => {}
        Kind::Machine => write_values(&cluster),
        Kind::Kafka => use_gateway(&mut cluster),
        Kind::Rewritten => write_quiet_shard(&mut cluster),
        Kind::Stored => store_values(&cluster),
        Kind::Journal => reuse_topic(&mut cluster),
        Kind::Writers => use_writers(&cluster),
        Kind::Patched => lose_sector(&mut cluster),
        Kind::Damaged => {
            lose_entry(&mut cluster);
            return pack(&cluster, kind);
        }
    }
    if release_has("backup") && !matches!(kind, Kind::Device | Kind::Machine) {
        output_of(&mut command(&cluster, "backup backup"));
    }
    list_records(&cluster);
    if kind == Kind::Patched {
        stop(&mut cluster);
    }
    kill(&mut cluster);
    if let Some(device) = &device {
        fs::write(cluster.directory().join("device"), fs::read(device.path()).unwrap()).unwrap();
    }
    pack(&cluster, kind);
}

/// Runs the release's C++ example on the release's library.
fn run_engine(cluster: &Cluster) {
    let mut engine = release_engine();
    engine.arg(cluster.config_path(NODE)).arg(TRANSACTIONS.to_string());
    if release_directory().join("source/include/plimsoll/takeover.hpp").exists() {
        engine.arg(PADDED_BYTES);
        let mut first = release_engine();
        first.arg(cluster.config_path(NODE)).args([&FIRST_TRANSACTIONS.to_string(), PADDED_BYTES]);
        let mut first = KillOnDrop(first.stdin(Stdio::piped()).spawn().unwrap());
        await_checkpoint(cluster);
        // The wait closes the engine's input.
        assert!(first.wait().unwrap().success());
    }
    output_of(&mut engine);
}

fn kill(cluster: &mut Cluster) {
    for id in cluster.ids() {
        if cluster.pid(id).is_some() {
            cluster.kill(id).unwrap();
        }
    }
}

fn stop(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.signal(id, Signal::TERM).unwrap();
        cluster.wait(id).unwrap();
        assert!(cluster.log(id).contains("stopped cleanly"), "{}", cluster.log_tail(id));
    }
}

fn restart(cluster: &mut Cluster) {
    kill(cluster);
    cluster.start_all().unwrap();
    wait_for("all is well", || command(cluster, "status").output().unwrap().status.success());
}

/// Appends records that differ from each other and compress well.
fn append(cluster: &Cluster, shard: u32, bytes: usize, record_bytes: usize) {
    let input: Vec<u8> = (0..bytes).map(|at| (at / record_bytes + shard as usize) as u8).collect();
    fs::write(cluster.directory().join("input"), input).unwrap();
    let arguments = format!("append --input input --timeout 60 --shard {shard} --record-bytes {record_bytes}");
    output_of(&mut command(cluster, &arguments));
}

/// Appends short records, and after an election one record of several entries.
fn append_in_two_terms(cluster: &mut Cluster) {
    for shard in 0..cluster.config(NODE).shards {
        append(cluster, shard, 1000, 37);
    }
    restart(cluster);
    if cluster.ids().len() == 3 && release_has("members") {
        output_of(&mut command(cluster, "members set 1 2"));
        output_of(&mut command(cluster, "members set 1 2 3"));
    }
    append(cluster, 1, 1_100_000, 1_100_000);
}

/// The saved state lacks the last value.
fn write_values(cluster: &Cluster) {
    let [saved, later] = VALUES.map(|(key, value)| [key, value]);
    output_of(&mut command(cluster, "kv put deleted soon --state state"));
    output_of(command(cluster, "kv put --absent --state state").args(saved));
    output_of(&mut command(cluster, "kv delete deleted --expect soon --state state"));
    output_of(command(cluster, "kv put").args(later));
}

/// Appends and releases records of a shard until the log has overwritten its first segment.
fn wrap_around(cluster: &Cluster, shard: u32) {
    let first_segment = first_segment(cluster);
    assert!(first_segment.exists());
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for("the first segment is overwritten", || {
        append(cluster, shard, 4 << 20, 200_000);
        let commit = client.status(NODE, ShardId(shard), PATIENCE).unwrap().commit;
        output_of(&mut command(cluster, &format!("release --timeout 60 --shard {shard} --through {commit}")));
        !first_segment.exists()
    });
}

/// Shard 1 gets records of two terms in the first segment, and further records after their rewrite.
fn write_quiet_shard(cluster: &mut Cluster) {
    append_in_two_terms(cluster);
    wrap_around(cluster, 0);
    append(cluster, 1, 100, 10);
}

/// The stored state lacks the last value.
fn store_values(cluster: &Cluster) {
    let [stored, later] = VALUES.map(|(key, value)| [key, value]);
    output_of(&mut command(cluster, "kv put deleted soon"));
    output_of(command(cluster, "kv put").args(stored));
    output_of(&mut command(cluster, "kv delete deleted"));
    output_of(&mut command(cluster, "kv store"));
    wrap_around(cluster, 1);
    output_of(command(cluster, "kv put").args(later));
}

/// Deletes a topic with records and an offset, and creates it again. A restart puts version 2 into snapshots, too.
fn reuse_topic(cluster: &mut Cluster) {
    kafka::create_topic(cluster, "orders", 1);
    retry(cluster, |it| it.produce("orders", kafka::batch(0..50, 8))).unwrap();
    retry(cluster, |it| it.commit("audit", ("", -1), GROUP_OFFSET, "")).unwrap();
    kafka::delete_topic(cluster, "orders");
    retry(cluster, |it| it.create_topic("orders", 1, ("retention.ms", "86400000"))).unwrap();
    retry(cluster, |it| it.produce("orders", kafka::batch(0..1, LONG_VALUE_BYTES))).unwrap();
    restart(cluster);
    retry(cluster, |it| it.produce("orders", kafka::batch(1..2, 100))).unwrap();
    retry(cluster, |it| it.alter("orders", "max.message.bytes", Some("9000"))).unwrap();
}

/// Writes before and after a restart, so that the journals hold snapshots and changes.
fn use_gateway(cluster: &mut Cluster) {
    retry(cluster, |it| it.create_topic("orders", 1, ("retention.ms", "86400000"))).unwrap();
    retry(cluster, |it| it.produce("orders", kafka::batch(0..10, 100))).unwrap();
    let (member, generation) = retry(cluster, |it| it.join(None)).unwrap();
    retry(cluster, |it| it.commit("audit", (&member, generation), 1, "")).unwrap();
    restart(cluster);
    retry(cluster, |it| it.produce("orders", kafka::batch(10..20, 100))).unwrap();
    retry(cluster, |it| it.commit("audit", (&member, generation), GROUP_OFFSET, "a note")).unwrap();
}

/// Shards 1 and 2 get a writer each. The log then drops the entries of shard 2, and rewrites the entries of shard 1.
fn use_writers(cluster: &Cluster) {
    let lines: String = (1..=WRITER_RECORDS).map(|number| format!("{number}\n")).collect();
    fs::write(cluster.directory().join("input"), lines).unwrap();
    for shard in [1, 2] {
        output_of(&mut command(cluster, &format!("append --resume --input input --timeout 60 --shard {shard}")));
    }
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let commit = client.status(NODE, ShardId(2), PATIENCE).unwrap().commit;
    output_of(&mut command(cluster, &format!("release --timeout 60 --shard 2 --through {commit}")));
    wrap_around(cluster, 0);
}

/// Overwrites the unit of `unit_bytes` in the first segment in which `payload` begins with zeros.
fn erase(cluster: &Cluster, payload: &[u8], unit_bytes: usize) {
    let mut bytes = fs::read(first_segment(cluster)).unwrap();
    let at = bytes.windows(payload.len()).position(|window| window == payload).unwrap();
    bytes[at - at % unit_bytes..][..unit_bytes].fill(0);
    fs::write(first_segment(cluster), bytes).unwrap();
}

/// Node 1 starts with a hole, and gets the entries from its peers.
fn lose_sector(cluster: &mut Cluster) {
    append(cluster, 0, 20_000, 100);
    let has_all = || output_of(&mut command(cluster, "read --stale --node 1 --output hex")).lines().count() == 200;
    wait_for("node 1 has all records", has_all);
    stop(cluster);
    erase(cluster, &[100; 100], 4096);
    restart(cluster);
    wait_for("node 1 repairs its log", || cluster.log(NODE).contains("repaired entr"));
    append(cluster, 0, 100, 10);
}

/// The only node loses a byte of a record, and the release saves the rest.
fn lose_entry(cluster: &mut Cluster) {
    for line in DAMAGED_LINES {
        fs::write(cluster.directory().join("input"), line).unwrap();
        output_of(&mut command(cluster, "append --input input --timeout 60"));
    }
    stop(cluster);
    erase(cluster, DAMAGED_LINES[1].trim_end().as_bytes(), 1);
    assert_eq!(command(cluster, "backup backup").output().unwrap().status.code(), Some(1));
}

fn list_records(cluster: &Cluster) {
    for shard in 0..cluster.config(NODE).shards {
        let mut lines = String::new();
        for line in output_of(&mut command(cluster, &format!("read --output hex --timeout 60 --shard {shard}"))).lines()
        {
            let (head, hex) = line.rsplit_once(' ').unwrap();
            let payload = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
            lines += &record_line(head, &Vec::from_iter(payload));
            lines.push('\n');
        }
        fs::write(cluster.directory().join(format!("records-{shard}")), lines).unwrap();
    }
}

fn pack(cluster: &Cluster, kind: Kind) {
    let archive = kind.archive(&release());
    fs::create_dir_all(archive.parent().unwrap()).unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--create", "--sparse", "--hole-detection=raw", "--use-compress-program=gzip -9n", "--sort=name"]);
    tar.args(["--owner=0", "--group=0", "--numeric-owner", "--mtime=@0"]);
    tar.args(["--exclude=./node-?.toml", "--exclude=./node-?.log", "--exclude=./input"]);
    output_of(tar.arg("--file").arg(archive).arg(".").current_dir(cluster.directory()));
}
