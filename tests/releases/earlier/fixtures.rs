//! Writes the fixtures of the release with its own command and library: `tests/releases/run fixtures`.

use std::fs;
use std::process::Command;

use plimsoll::client::Client;
use plimsoll::config::DevicePaths;
use plimsoll::local::Cluster;
use plimsoll::types::{NodeId, ShardId};
use rustix::process::Signal;

use crate::bank::tables;
use crate::configuration::remove_later_keys;
use crate::engines::{ReleaseEngine, begin_bank, run_bank, save_checkpoints};
use crate::fixture::{
    COUNTED_TRANSACTIONS, DAMAGED_LINES, DEVICE_MIB, GROUP_OFFSET, Kind, LONG_VALUE_BYTES, TRANSACTIONS, VALUES,
    WRITER_RECORDS, command, first_segment, follow_into_series, output_of, record_line, transactions_of_series,
};
use crate::kafka::{self, retry};
use crate::loop_device::LoopDevice;
use crate::support::{PATIENCE, wait_for};
use crate::{OLDEST_RELEASE, earlier, release};

const NODE: NodeId = NodeId(1);

const KINDS: [Kind; 21] = [
    Kind::Records,
    Kind::Device,
    Kind::Wrapped,
    Kind::Engine,
    Kind::Machine,
    Kind::Kafka,
    Kind::Rewritten,
    Kind::Stored,
    Kind::Journal,
    Kind::Writers,
    Kind::Patched,
    Kind::Damaged,
    Kind::Bundles,
    Kind::Charters,
    Kind::Held,
    Kind::Restored,
    Kind::Imported,
    Kind::Diverged,
    Kind::Upgraded,
    Kind::Outdated,
    Kind::Refused,
];

/// With records of this length, the engine's first transactions are longer than its log.
const WRAPPING_BYTES: usize = 36_000;

#[test]
fn write() {
    for kind in KINDS {
        // Stored data of a release never changes.
        if !kind.archive(&release()).exists() {
            write_fixture(kind);
        }
    }
}

fn write_fixture(kind: Kind) {
    let device = (kind == Kind::Device).then(|| LoopDevice::attach(DEVICE_MIB, 512).expect("this needs root"));
    let mut cluster = match kind {
        Kind::Upgraded => kind.unpack(&earlier(), &Kind::Records.archive(OLDEST_RELEASE), "fixture"),
        Kind::Restored | Kind::Refused => kind.cluster(&earlier(), "source"),
        _ => kind.cluster(&earlier(), "fixture"),
    };
    let paths = DevicePaths(device.iter().map(|device| device.path().to_owned()).collect());
    cluster.reconfigure(NODE, |config| config.log.device = paths).unwrap();
    remove_later_keys(&cluster);
    fill(&mut cluster, kind);
    if !matches!(kind, Kind::Damaged | Kind::Imported) {
        if !matches!(kind, Kind::Device | Kind::Machine | Kind::Held | Kind::Diverged | Kind::Upgraded | Kind::Outdated)
        {
            output_of(&mut command(&cluster, "backup backup"));
        }
        list_records(&cluster);
    }
    if matches!(kind, Kind::Patched | Kind::Charters) {
        stop(&mut cluster);
    }
    kill(&mut cluster);
    if matches!(kind, Kind::Restored | Kind::Refused) {
        restore(&mut cluster, kind);
    }
    if let Some(device) = &device {
        fs::write(cluster.directory().join("device"), fs::read(device.path()).unwrap()).unwrap();
    }
    pack(&cluster, kind);
}

/// Starts the nodes, and gives them their content.
fn fill(cluster: &mut Cluster, kind: Kind) {
    if kind == Kind::Imported {
        return import(cluster);
    }
    restart(cluster);
    match kind {
        Kind::Records | Kind::Device => append_in_two_terms(cluster),
        Kind::Wrapped => append(cluster, 0, 44 << 20, 200_000),
        Kind::Engine => {
            begin_bank(cluster, 0);
            run_bank(cluster, TRANSACTIONS);
        }
        Kind::Machine => write_values(cluster),
        Kind::Kafka => use_gateway(cluster),
        Kind::Rewritten => write_quiet_shard(cluster),
        Kind::Stored => store_values(cluster),
        Kind::Journal => reuse_topic(cluster),
        Kind::Writers => use_writers(cluster),
        Kind::Patched => lose_sector(cluster),
        Kind::Damaged => lose_entry(cluster),
        Kind::Bundles => write_bundles(cluster),
        Kind::Charters | Kind::Restored => write_charters(cluster),
        Kind::Held => {
            output_of(&mut command(cluster, "way-back hold 0.1.2"));
            restart(cluster);
            append(cluster, 0, 1000, 37);
        }
        Kind::Diverged => diverge(cluster),
        Kind::Outdated => start_older_copy(cluster),
        Kind::Upgraded | Kind::Refused => append(cluster, 0, 1000, 37),
        Kind::Imported => unreachable!("an imported node does not start"),
    }
}

/// The continuous backup begins with the checkpoint, and its steps have the later transactions.
fn write_bundles(cluster: &Cluster) {
    begin_bank(cluster, WRAPPING_BYTES);
    follow_into_series(cluster, || drop(run_bank(cluster, TRANSACTIONS)));
    fs::write(cluster.directory().join("transactions"), transactions_of_series(cluster)).unwrap();
}

fn write_charters(cluster: &Cluster) {
    output_of(&mut command(cluster, "charter --timeout 60 --shard 1 --reclaim oldest --force"));
    append(cluster, 1, 100, 10);
    write_lines(cluster, 2);
    append(cluster, 0, 20_000, 100);
    append(cluster, 0, 100, 10);
}

/// Replaces the node's directory by a restore of its backup, which may be refused.
fn restore(cluster: &mut Cluster, kind: Kind) {
    fs::remove_dir_all(&cluster.config(NODE).data_dir).unwrap();
    cluster.reconfigure(NODE, |config| "fixture".clone_into(&mut config.cluster)).unwrap();
    remove_later_keys(cluster);
    if kind == Kind::Refused {
        let refused = command(cluster, "restore backup --through 9/9").output().unwrap();
        return assert!(!refused.status.success());
    }
    output_of(&mut command(cluster, "restore backup"));
    fs::remove_dir_all(cluster.directory().join("backup")).unwrap();
}

/// Node 3 starts on a copy of its directory from before two restarts.
fn start_older_copy(cluster: &mut Cluster) {
    let node = NodeId(3);
    let directory = cluster.config(node).data_dir.clone();
    let copy = cluster.directory().join("copy");
    kill(cluster);
    output_of(Command::new("cp").arg("--archive").arg(&directory).arg(&copy));
    for _ in 0..2 {
        restart(cluster);
        append(cluster, 0, 1000, 37);
    }
    cluster.kill(node).unwrap();
    fs::remove_dir_all(&directory).unwrap();
    fs::rename(copy, &directory).unwrap();
    cluster.start(node).unwrap();
    wait_for("the mark", || directory.join("older-copy").exists());
}

fn import(cluster: &Cluster) {
    let database = cluster.directory().join("input");
    fs::create_dir(&database).unwrap();
    fs::write(database.join("tables"), tables(TRANSACTIONS)).unwrap();
    output_of(&mut command(cluster, "import input"));
}

/// Node 2 gets a resync. The engine of node 3 then returns with a wrong digest.
fn diverge(cluster: &Cluster) {
    let total = COUNTED_TRANSACTIONS.to_string();
    let mut tellers = [1, 2, 3].map(|node| ReleaseEngine::teller(cluster, NodeId(node), &[&total]));
    for teller in &mut tellers {
        wait_for("all transactions", || teller.lines("applied").len() as u64 == COUNTED_TRANSACTIONS);
    }
    save_checkpoints(cluster);
    wait_for("the resync", || command(cluster, "resync --node 2").output().unwrap().status.success());
    let [_first, _second, third] = tellers;
    third.stop();
    let _wrong = ReleaseEngine::teller(cluster, NodeId(3), &[&total, "wrong"]);
    wait_for("the mark", || cluster.config(NodeId(3)).checkpoints().join("diverged").exists());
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
    if cluster.ids().len() == 3 {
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

/// Appends [`WRITER_RECORDS`] lines as the shard's writer.
fn write_lines(cluster: &Cluster, shard: u32) {
    let lines: String = (1..=WRITER_RECORDS).map(|number| format!("{number}\n")).collect();
    fs::write(cluster.directory().join("input"), lines).unwrap();
    output_of(&mut command(cluster, &format!("append --resume --input input --timeout 60 --shard {shard}")));
}

/// Shards 1 and 2 get a writer each. The log then drops the entries of shard 2, and rewrites the entries of shard 1.
fn use_writers(cluster: &Cluster) {
    for shard in [1, 2] {
        write_lines(cluster, shard);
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
    let from_disk = format!("backup backup --from {}", cluster.config(NODE).data_dir.display());
    assert_eq!(command(cluster, &from_disk).output().unwrap().status.code(), Some(1));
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
    tar.args(["--exclude=./node-?.toml", "--exclude=./node-?.socket", "--exclude=./input"]);
    tar.args(["--no-wildcards-match-slash", "--exclude=./*.log"]);
    output_of(tar.arg("--file").arg(archive).arg(".").current_dir(cluster.directory()));
}
