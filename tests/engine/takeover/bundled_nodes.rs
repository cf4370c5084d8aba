//! The logs of engines with bundles: wrapped, repaired, backed up, restored, and begun from another cluster.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use plimsoll::CheckpointStore;
use plimsoll::backup::Backup;
use plimsoll::engine::SubmitFate;
use plimsoll::node::restore::RestorePlan;

use super::LONG_BYTES;
use super::fixture::{Digest, Member, assert_equal_tables, commit, leader};
use crate::bundles::{assert_printed, run, with_choice};
use crate::support::wait_for;
use crate::*;

/// A backup with a checkpoint of 3 transactions, and 2 later transactions.
const BACKUP_WITH_BUNDLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/formats/backup-4");

/// A stream that is no shard of the cluster.
const LABEL: u32 = 99;

/// Starts a node with its engine in this process.
fn member(cluster: &Cluster, id: u32) -> Member {
    let has_bundles = cluster.config(NodeId(id)).engine.bundles;
    Member::start(cluster, id, |options| options.streams = if has_bundles { LABEL + 1 } else { 2 })
}

fn members(cluster: &Cluster) -> Vec<Member> {
    cluster.ids().into_iter().map(|id| member(cluster, id.0)).collect()
}

fn first_segment(cluster: &Cluster, id: u32) -> PathBuf {
    cluster.lane_directories(NodeId(id))[0].join("segment-00000000.log")
}

/// Returns the highest version of the batches in a segment. `None` if the segment has no batch.
fn highest_version(segment: &[u8]) -> Option<u8> {
    segment.as_chunks::<512>().0.iter().filter(|block| block[4..8] == *b"PLMB").map(|header| header[8]).max()
}

/// Checks that a stopped node's data is sound, and that only the log of shard 0 has version 5.
#[track_caller]
fn assert_sound_with_version_5(cluster: &Cluster, id: u32) {
    let data_dir = &cluster.config(NodeId(id)).data_dir;
    let verified = std::process::Command::new(cluster.program()).args(["log", "verify"]).arg(data_dir).output();
    assert_printed(&verified.unwrap(), 0, &[]);
    let versions = cluster.lane_directories(NodeId(id)).into_iter().map(|lane| {
        let segments = fs::read_dir(lane).unwrap().map(|segment| fs::read(segment.unwrap().path()).unwrap());
        segments.filter_map(|segment| highest_version(&segment)).max().expect("the lane has written a batch")
    });
    assert_eq!(versions.map(|version| version == 5).collect::<Vec<_>>(), [true, false]);
}

/// Asks the engine of node 1 for a checkpoint, and waits until that node has it.
fn save(cluster: &Cluster, member: &Member) {
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    let newest = || store.newest().unwrap().map(|checkpoint| checkpoint.path().to_owned());
    let before = newest();
    member.takeover.request_checkpoint();
    wait_for("a checkpoint", || newest() != before);
}

/// Restores a backup of a cluster with bundles. Returns the tables with which the new cluster's engine begins to lead.
fn restored_tables(backup: &Path, has_loss: bool) -> Digest {
    assert_eq!(Backup::load(backup).unwrap().format, 4);
    let plain = with_choice("bundles-plain", 1, false);
    let refused = run(&plain, NODE, &["restore", backup.to_str().unwrap()]);
    assert_printed(&refused, 2, &["the backup belongs to a cluster with engine.bundles = true", "`plimsoll import`"]);
    let cluster = with_choice("bundles-restored", 1, true);
    let mut plan = RestorePlan::new(backup, None, cluster.config(NODE)).unwrap();
    assert_eq!(plan.image.losses.is_empty(), !has_loss, "{:?}", plan.image.losses);
    plan.accept_loss();
    plan.write(false).unwrap();
    assert_sound_with_version_5(&cluster, 1);
    let members = members(&cluster);
    leader(&members);
    let tables = members[0].digest();
    commit(&members, LABEL, 1, 10);
    assert_equal_tables(&members, tables.records + 1);
    tables
}

#[test]
fn wrapped_log_restarts_takes_a_new_member_and_is_backed_up() {
    let cluster = with_choice("bundles-wrapped", 3, true);
    let mut running = members(&cluster);
    let mut records = 0;
    while (1..=3).any(|id| first_segment(&cluster, id).exists()) {
        records += commit(&running, LABEL, 20, LONG_BYTES).len() + commit(&running, 1, 500, 64).len();
        records += commit(&running, 7, 1, 3 << 20).len();
    }
    assert_equal_tables(&running, records as u64);
    let tables = running[0].digest();
    running.clear();

    // The declaration is in no log now, but only in their bases.
    fs::remove_dir_all(&cluster.config(NodeId(3)).data_dir).unwrap();
    running = members(&cluster);
    leader(&running);
    assert_printed(&run(&cluster, NODE, &["members", "replace", "3"]), 0, &[]);
    assert_equal_tables(&running, tables.records);
    assert_eq!((running[2].digest(), running[2].observed().loads > 0), (tables, true));
    commit(&running, LABEL, 10, 64);
    assert_equal_tables(&running, tables.records + 10);
    let tables = running[0].digest();

    let [of_running, of_stopped] = ["running", "stopped"].map(|name| cluster.directory().join(name));
    assert_printed(&run(&cluster, NodeId(3), &["backup", of_running.to_str().unwrap()]), 0, &["with bundles"]);
    running.clear();
    let data_dir = cluster.config(NODE).data_dir.to_str().unwrap();
    assert_printed(&run(&cluster, NODE, &["backup", of_stopped.to_str().unwrap(), "--from", data_dir]), 0, &[]);
    for id in 1..=3 {
        assert_sound_with_version_5(&cluster, id);
    }
    for backup in [of_running, of_stopped] {
        assert!(Backup::load(&backup).unwrap().shard[0].first > 1);
        assert_eq!(restored_tables(&backup, false), tables);
    }
}

#[test]
fn damaged_bundles_are_repaired_from_peers() {
    const NEEDLE: &[u8] = b"a transaction that loses its bytes";
    let cluster = with_choice("bundles-repair", 3, true);
    let mut running = members(&cluster);
    wait_for("a safe transaction", || {
        let (at, epoch) = leader(&running);
        let stamp = running[at].takeover.submit(ShardId(LABEL), epoch, NEEDLE);
        stamp.is_ok_and(|stamp| running[at].takeover.wait(stamp, PATIENCE) == SubmitFate::Safe)
    });
    commit(&running, 0, 20, 5000);
    assert_equal_tables(&running, 21);
    let tables = running[0].digest();
    running.clear();

    for id in [1, 2] {
        let path = first_segment(&cluster, id);
        let at = fs::read(&path).unwrap().windows(NEEDLE.len()).rposition(|found| found == NEEDLE).unwrap() as u64;
        let file = fs::File::options().write(true).open(path).unwrap();
        // Node 1 loses bytes of the payload. Node 2 loses a sector with the headers, which leaves a hole.
        let (offset, zeros) = if id == 1 { (at, &[0; 8][..]) } else { (at / 512 * 512, &[0; 512][..]) };
        file.write_all_at(zeros, offset).unwrap();
    }
    // A survivor's stream ends before its lost bundle.
    let backup = cluster.directory().join("survivor");
    let from_disk = ["backup", backup.to_str().unwrap(), "--from", cluster.config(NODE).data_dir.to_str().unwrap()];
    assert_printed(&run(&cluster, NODE, &from_disk), 1, &["of shard 0 are lost"]);
    assert_eq!(restored_tables(&backup, true), Digest::default());

    running = members(&cluster);
    assert_equal_tables(&running, 21);
    assert_eq!(running[0].digest(), tables);
    for id in [1, 2] {
        let has_needle = || fs::read(first_segment(&cluster, id)).unwrap().windows(NEEDLE.len()).any(|it| it == NEEDLE);
        wait_for("the bundle on the disk", has_needle);
    }
    commit(&running, LABEL, 1, 10);
    assert_equal_tables(&running, 22);
    // The engines do not wait for the first election of the shard in lane 1.
    let other_log = cluster.lane_directories(NODE)[1].join("segment-00000000.log");
    wait_for("a batch in lane 1", || fs::read(&other_log).is_ok_and(|segment| highest_version(&segment).is_some()));
    running.clear();
    assert_sound_with_version_5(&cluster, 1);
}

/// Writes the fixture if `PLIMSOLL_REWRITE_FORMATS` is set. A changed format needs a new version.
#[test]
fn backup_of_format_4_is_restored() {
    let cluster = with_choice("bundles-fixture", 1, true);
    let running = members(&cluster);
    commit(&running, LABEL, 3, 20);
    save(&cluster, &running[0]);
    commit(&running, 0, 2, 33);
    assert_equal_tables(&running, 5);
    if std::env::var_os("PLIMSOLL_REWRITE_FORMATS").is_some() {
        assert_printed(&run(&cluster, NODE, &["backup", BACKUP_WITH_BUNDLES]), 0, &[]);
    }
    assert_eq!(restored_tables(Path::new(BACKUP_WITH_BUNDLES), false), running[0].digest());
}

/// Runs a command of the manual's steps for the move. `step` counts only the commands of Plimsoll.
fn run_step(step: usize, subcommand: &str, cluster: &Cluster, id: NodeId, backup: &Path) -> std::process::Output {
    let (_, section) = include_str!("../../../docs/backups.md").split_once("\n## Move to bundles\n").unwrap();
    let line = section.lines().filter_map(|line| line.trim().strip_prefix("plimsoll ")).nth(step).unwrap();
    assert_eq!(line, format!("{subcommand} /backup/move --config /etc/plimsoll/node.toml"));
    run(cluster, id, &[subcommand, backup.to_str().unwrap()])
}

/// Follows the steps of `docs/backups.md`, from a cluster without bundles and back.
#[test]
fn database_moves_to_a_cluster_with_bundles_and_back() {
    let mut cluster = with_choice("bundles-move", 3, false);
    let start = |cluster: &Cluster| -> Vec<Member> {
        (1..=3).map(|id| Member::start(cluster, id, |options| options.may_lead = id == 1)).collect()
    };
    let mut running = start(&cluster);
    let mut records = 0;
    for has_bundles in [true, false] {
        records += (commit(&running, 0, 50, 64).len() + commit(&running, 1, 50, 64).len()) as u64;
        assert_equal_tables(&running, records);
        let tables = running[0].digest();
        save(&cluster, &running[0]);
        let backup = cluster.directory().join(format!("move-{has_bundles}"));
        assert_printed(&run_step(0, "backup", &cluster, NODE, &backup), 0, &["and a checkpoint"]);
        running.clear();
        for id in cluster.ids() {
            let data_dir = &cluster.config(id).data_dir;
            fs::rename(data_dir, data_dir.with_extension(format!("old-{has_bundles}"))).unwrap();
            let choose = |config: &mut Config| {
                config.cluster += "-new";
                config.engine.bundles = has_bundles;
            };
            cluster.reconfigure(id, choose).unwrap();
        }
        assert_printed(&run_step(1, "import", &cluster, NODE, &backup), 0, &["(1 file, "]);
        if has_bundles {
            assert_sound_with_version_5(&cluster, 1);
        }
        running = start(&cluster);
        assert_equal_tables(&running, records);
        assert_eq!(running[0].digest(), tables);
    }
    commit(&running, 1, 1, 64);
    assert_equal_tables(&running, records + 1);
}

#[test]
fn import_refuses_a_backup_whose_checkpoint_lacks_transactions() {
    let old = with_choice("bundles-old", 1, false);
    let mut new = with_choice("bundles-new", 1, true);
    let running = members(&old);
    let back_up = |name: &str| {
        let backup = old.directory().join(name).to_str().unwrap().to_owned();
        assert_printed(&run(&old, NODE, &["backup", &backup]), 0, &[]);
        backup
    };
    commit(&running, 1, 3, 64);
    assert_printed(&run(&new, NODE, &["import", &back_up("unsaved")]), 2, &["has no checkpoint"]);
    save(&old, &running[0]);
    commit(&running, 1, 1, 64);
    let backup = back_up("late");
    assert_eq!(Backup::load(backup.as_ref()).unwrap().format, 1);
    assert_printed(&run(&new, NODE, &["import", &backup]), 2, &["has transactions after its checkpoint"]);

    let checkpoint = format!("{backup}/checkpoint");
    let tables = fs::read(format!("{checkpoint}/digest")).unwrap();
    fs::write(format!("{checkpoint}/digest"), "9 9").unwrap();
    assert_printed(&run(&new, NODE, &["import", &checkpoint]), 2, &["digest does not match its checksum"]);
    fs::write(format!("{checkpoint}/digest"), tables).unwrap();
    new.reconfigure(NODE, |config| config.cluster.clone_from(&old.config(NODE).cluster)).unwrap();
    assert_printed(&run(&new, NODE, &["import", &checkpoint]), 2, &["give the new cluster another name"]);
    assert!(!new.config(NODE).data_dir.exists());
    new.reconfigure(NODE, |config| config.cluster += "-new").unwrap();
    assert_printed(&run(&new, NODE, &["restore", &backup]), 2, &["engine.bundles = false", "`plimsoll import`"]);
    assert_printed(&run(&new, NODE, &["import", &checkpoint]), 0, &[]);
    assert_equal_tables(&members(&new), 3);
}
