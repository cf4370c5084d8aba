//! The tables with which an engine starts, and with which it stops.

use plimsoll::{Bookmark, CheckpointStore, Node, TakeoverErrorKind};

use super::fixture::{Member, Observed, assert_equal_tables, commit};
use super::{LONG_BYTES, small};
use crate::support::{wait_for, wait_for_some};
use crate::*;

const FOREIGN_LABEL: &str = include_str!("../../formats/founding-1");

also_with_bundles!(
    engine_loads_the_newest_checkpoint_that_it_accepts_or_reads_the_whole_log,
    stop_ends_a_batch_and_stores_its_bookmark,
);

#[test]
fn engine_loads_the_newest_checkpoint_that_it_accepts_or_reads_the_whole_log() {
    let cluster = with_streams("takeover-formats", small(1, 2));
    let node = cluster.embed(NODE).unwrap();
    let start = |format| [Member::with_tables(node.takeover_options(), Observed { format, ..Observed::default() })];
    let mut client = Client::connect(cluster.client_options()).unwrap();
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    let mut records = 0;
    for loads in [0, 1] {
        let upgraded = start(1);
        records += commit(&upgraded, 1, 5, 10).len() as u64;
        client.save_checkpoint(NODE, PATIENCE).unwrap();
        let digest = upgraded[0].digest();
        drop(upgraded);

        let former = start(0);
        assert_equal_tables(&former, records);
        assert_eq!(former[0].digest(), digest);
        assert_eq!(former[0].observed().loads, loads);
        assert_eq!(former[0].observed().trial_saves, 1 - loads, "only empty tables are saved for a trial");
        wait_for("a checkpoint in the former format", || {
            !store.newest().unwrap().unwrap().path().join("format").exists()
        });
    }

    // The log wraps around.
    commit(&start(1), 1, 150, LONG_BYTES);
    let [former] = start(0);
    let failure = wait_for_some("the failure", || former.takeover.failure());
    assert!(failure.to_string().contains("unknown format; the log reaches no earlier checkpoint"), "{failure}");
    assert_eq!(failure.kind(), TakeoverErrorKind::Engine);
}

#[test]
fn stop_ends_a_batch_and_stores_its_bookmark() {
    const RECORDS: usize = 600;
    let cluster = with_streams("takeover-cut-off", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let start = |tables| [Member::with_tables(node.takeover_options(), tables)];
    let first = start(Observed::default());
    let stamps = commit(&first, 0, RECORDS, 10);
    let digest = first[0].digest();
    drop(first);

    let apply_time = Duration::from_millis(100);
    let [slow] = start(Observed { bookmark: Some(Bookmark::default()), apply_time, ..Observed::default() });
    wait_for("the first records", || slow.digest().records >= 3);
    let stopped = slow.takeover.stop(Duration::from_millis(200));
    assert_eq!(stopped.unwrap_err().kind(), TakeoverErrorKind::Unfinished);
    let Observed { digest: partial, bookmark, .. } = *slow.observed();
    assert!(partial.records < RECORDS as u64 / 2, "{partial:?}");
    assert_eq!(bookmark.unwrap().stamp, stamps[partial.records as usize - 1]);

    let next = start(Observed { digest: partial, bookmark, ..Observed::default() });
    assert_equal_tables(&next, RECORDS as u64);
    assert_eq!(next[0].digest(), digest);
}

/// Runs a node and an engine until `is_done` holds after a checkpoint.
fn save_and_stop(cluster: &Cluster, is_done: impl Fn() -> bool) {
    let members = [Member::start(cluster, 1, |_| {})];
    let mut client = Client::connect(cluster.client_options()).unwrap();
    wait_for("a checkpoint", || {
        commit(&members, 0, 1, 10);
        client.save_checkpoint(NODE, PATIENCE).is_ok() && is_done()
    });
}

#[test]
fn checkpoint_of_a_cluster_with_another_name_is_not_loaded() {
    let mut cluster = with_streams("takeover-foreign", small(1, 1));
    save_and_stop(&cluster, || true);
    let foreign = CheckpointStore::new(cluster.config(NODE).checkpoints()).newest().unwrap().unwrap().path().to_owned();
    let other = |config: &mut Config| {
        config.cluster = "other".to_owned();
        config.data_dir.set_extension("other");
    };
    cluster.reconfigure(NODE, other).unwrap();
    Node::create_empty(cluster.config(NODE), false).unwrap();
    commit(&[Member::start(&cluster, 1, |_| {})], 0, 20, 10);
    std::fs::rename(foreign, cluster.config(NODE).checkpoints().join("0000000009")).unwrap();

    let member = Member::start(&cluster, 1, |_| {});
    wait_for("the start", || member.takeover.has_ended() || member.observed().loads > 0);
    assert!(member.takeover.failure().unwrap().to_string().contains("belongs to another cluster"));
    drop(member);

    let node = cluster.embed(NODE).unwrap();
    let ring = Attachment::embedded(&node.attach_point(), options(&cluster, 8)).unwrap();
    let refusal = plimsoll::Replica::new([ring], 1 << 20).resume().unwrap_err();
    assert!(refusal.to_string().contains("belongs to another cluster"), "{refusal}");
    let refusal = crate::checkpoints::back_up(cluster.config(NODE), &cluster.directory().join("backup")).unwrap_err();
    assert!(refusal.contains("belongs to another cluster"), "{refusal}");
}

#[test]
fn node_refuses_the_checkpoints_of_an_earlier_cluster_with_its_name() {
    let cluster = with_streams("takeover-namesake", small(1, 1));
    let config = cluster.config(NODE);
    let has_label = || config.checkpoints().join("founding").exists();
    save_and_stop(&cluster, has_label);
    let volume = cluster.directory().join("volume");
    std::fs::rename(config.checkpoints(), &volume).unwrap();
    std::fs::remove_dir_all(&config.data_dir).unwrap();
    Node::create_empty(config, false).unwrap();
    save_and_stop(&cluster, has_label);
    drop(Node::start(config.clone()).unwrap());

    std::fs::remove_dir_all(config.checkpoints()).unwrap();
    std::os::unix::fs::symlink(&volume, config.checkpoints()).unwrap();
    assert!(Node::start(config.clone()).unwrap_err().to_string().contains("checkpoints of another cluster"));
    let backup = cluster.directory().join("backup");
    let from_disk = ["backup", backup.to_str().unwrap(), "--from", config.data_dir.to_str().unwrap()];
    for arguments in [&["doctor"][..], &from_disk] {
        let mut command = std::process::Command::new(cluster.program());
        let output = command.args(arguments).arg("--config").arg(cluster.config_path(NODE)).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(!output.status.success() && text.contains("checkpoints of another cluster"), "{text}");
    }
    for checkpoint in volume.read_dir().unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()) {
        std::fs::remove_dir_all(checkpoint).unwrap();
    }
    save_and_stop(&cluster, has_label);
    drop(Node::start(config.clone()).expect("the emptied volume has become its own"));

    std::fs::remove_file(config.data_dir.join("history.toml")).unwrap();
    let _node = Node::start(config.clone()).unwrap();
    assert!(CheckpointStore::new(volume).newest().unwrap().is_some(), "a lost history.toml hides no checkpoint");
}

#[test]
fn joining_node_uses_a_kept_volume_only_if_it_is_from_its_cluster() {
    for is_own in [true, false] {
        let mut cluster = with_streams("takeover-kept-volume", small(3, 1));
        super::fixture::start_with_sockets(&mut cluster);
        cluster.await_leaders().unwrap();
        let config = cluster.config(NODE).clone();
        let store = CheckpointStore::new(config.checkpoints());
        let label = store.directory().join("founding");
        let save = || drop(store.begin(config.cluster_id(), vec![plimsoll::types::Index(1)]).unwrap().save().unwrap());
        wait_for("the node's start", || store.directory().exists());
        save();
        wait_for("the label", || label.exists());
        cluster.kill(NODE).unwrap();
        let own_label = std::fs::read(&label).unwrap();
        if !is_own {
            std::fs::write(&label, FOREIGN_LABEL).unwrap();
        }
        let volume = cluster.directory().join("volume");
        std::fs::rename(store.directory(), &volume).unwrap();
        std::fs::remove_dir_all(&config.data_dir).unwrap();
        std::fs::create_dir(&config.data_dir).unwrap();
        std::os::unix::fs::symlink(&volume, store.directory()).unwrap();
        let _node = cluster.embed(NODE).unwrap();
        if !is_own {
            assert!(store.newest().unwrap().is_none());
            save();
        }
        let mut replace = std::process::Command::new(cluster.program());
        replace.args(["members", "replace", "1", "--config"]).arg(cluster.config_path(NodeId(2)));
        wait_for("the replacement", || replace.output().unwrap().status.success());
        wait_for("the cluster's label", || std::fs::read(&label).is_ok_and(|found| found == own_label));
        assert!(store.newest().unwrap().is_some());
        assert_eq!(volume.join("0000000001.of-1234567800000007").exists(), !is_own);
    }
}

#[test]
fn backup_of_a_running_node_refuses_checkpoints_of_another_founding() {
    let cluster = with_streams("takeover-backup-label", small(1, 1));
    let config = cluster.config(NODE);
    save_and_stop(&cluster, || config.checkpoints().join("founding").exists());
    // The node would set foreign checkpoints in its own directory aside.
    let mut elsewhere = config.clone();
    elsewhere.data_dir.set_extension("elsewhere");
    std::fs::create_dir(&elsewhere.data_dir).unwrap();
    std::fs::rename(config.checkpoints(), elsewhere.checkpoints()).unwrap();
    std::fs::write(elsewhere.checkpoints().join("founding"), FOREIGN_LABEL).unwrap();
    let _node = Node::start(config.clone()).unwrap();
    let refusal = crate::checkpoints::back_up(&elsewhere, &cluster.directory().join("backup")).unwrap_err();
    assert!(refusal.contains("checkpoints of another cluster"), "{refusal}");
}

#[test]
fn running_node_sets_foreign_checkpoints_aside() {
    let cluster = with_streams("takeover-late-volume", small(1, 1));
    let store = CheckpointStore::new(cluster.config(NODE).checkpoints());
    let label = store.directory().join("founding");
    save_and_stop(&cluster, || label.exists());
    let _node = cluster.embed(NODE).unwrap();
    let aside = store.newest().unwrap().unwrap().path().with_extension("of-1234567800000007");
    std::fs::write(label.with_extension("foreign"), FOREIGN_LABEL).unwrap();
    std::fs::rename(label.with_extension("foreign"), &label).unwrap();
    wait_for("the new name", || aside.exists());
}
