//! The rule for keeping records, under unequal files, commands, restarts and restores.

use plimsoll::checkpoint::CheckpointStore;
use plimsoll::client::{Client, Submit, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::log::Reclaim;
use plimsoll::machine::{KeyWrite, MachineError, Replicated};
use plimsoll::types::{Index, NodeId, ShardId};

use super::counter::Counter;
use super::stored::{SHARD, commit_part, drop_oldest, open, put};
use super::{commit, first_entry, options, restart, run, short_log, start, unmarked, wrap_around};
use crate::health::await_findings;
use crate::{PATIENCE, cluster, wait_for};

const KEEPS: &str = "open, keeps records until they are released";
const DROPS: &str = "open, drops the oldest records";

fn append_record(cluster: &Cluster) -> Index {
    commit(&mut unmarked(cluster), Submit::new(SHARD, b"promised"))
}

fn restart_with(cluster: &mut Cluster, id: u32, reclaim: Reclaim) {
    cluster.kill(NodeId(id)).unwrap();
    cluster.reconfigure(NodeId(id), |config| config.log.reclaim = reclaim).unwrap();
    cluster.start(NodeId(id)).unwrap();
    cluster.await_leaders().unwrap();
}

#[track_caller]
fn await_charter(cluster: &Cluster, text: &str) {
    wait_for(text, || run(cluster, 0, "charter --shard 0").0 == format!("shard 0: {text}\n"));
}

#[test]
fn records_stay_until_all_files_say_oldest() {
    let mut cluster = start("charter-files", &short_log(3));
    let record = append_record(&cluster);
    run(&cluster, 0, "charter --shard 1 --reclaim saved");
    for id in [2, 3] {
        restart_with(&mut cluster, id, Reclaim::Oldest);
    }
    let (_, status) = await_findings(&cluster, &[("reclaim_differs", &[2, 3])]);
    assert!(status.to_string().contains(r#""keeps":"released""#), "{status}");
    cluster.kill(NodeId(1)).unwrap();
    wrap_around(&cluster);
    assert!([2, 3].iter().all(|id| first_entry(&cluster, NodeId(*id)) <= record));

    cluster.start(NodeId(1)).unwrap();
    restart_with(&mut cluster, 1, Reclaim::Oldest);
    await_charter(&cluster, DROPS);
    wrap_around(&cluster);
    wait_for("the record goes", || first_entry(&cluster, NodeId(2)) > record);
    assert_eq!(run(&cluster, 0, "charter --shard 1").0, "shard 1: plain, keeps records until they are released\n");
    restart_with(&mut cluster, 3, Reclaim::Saved);
    await_charter(&cluster, KEEPS);
}

#[test]
fn command_outlasts_a_restart_and_a_restore() {
    let shape = ClusterOptions { tune: drop_oldest, ..short_log(1) };
    let mut lost = start("charter-command", &shape);
    run(&lost, 0, "charter --shard 0 --reclaim saved");
    let record = append_record(&lost);
    restart(&mut lost);
    let expected = format!("shard 0: {KEEPS}\nshard 1: {DROPS}\n");
    assert_eq!(run(&lost, 0, "charter").0, expected);
    run(&lost, 0, "backup running");
    lost.kill(NodeId(1)).unwrap();
    run(&lost, 0, &format!("backup stopped --from {}", lost.config(NodeId(1)).data_dir.display()));

    for backup in ["running", "stopped"] {
        let mut restored = cluster("charter-restored", &shape);
        run(&restored, 0, &format!("restore {}/{backup}", lost.directory().display()));
        restored.start_all().unwrap();
        restored.await_leaders().unwrap();
        wrap_around(&restored);
        assert!(first_entry(&restored, NodeId(1)) <= record, "{backup}");
        assert!(run(&restored, 2, "charter --shard 0 --reclaim oldest").1.contains("add --force"));
        assert_eq!(run(&restored, 0, "charter").0, expected.replace("1: open", "1: plain"));
        run(&restored, 0, "charter --shard 0 --reclaim oldest --force");
        restart(&mut restored);
        await_charter(&restored, DROPS);
        // The backup's rules are outdated.
        lose_journals(&mut restored, &[1]);
        await_findings(&restored, &[("charter_lost", &[])]);
    }
}

/// Restarts all nodes, and these nodes without their journals.
fn lose_journals(cluster: &mut Cluster, ids: &[u32]) {
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
        for copy in ["a", "b"].into_iter().filter(|_| ids.contains(&id.0)) {
            std::fs::remove_file(cluster.config(id).data_dir.join(format!("journal-0000-{copy}"))).unwrap();
        }
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
}

#[test]
fn records_stay_without_journals_until_a_peer_or_a_command_states_the_rules() {
    let mut cluster = start("charter-lost", &ClusterOptions { tune: drop_oldest, ..short_log(3) });
    run(&cluster, 0, "charter --shard 0 --reclaim saved");
    let record = append_record(&cluster);
    let expected = format!("shard 0: {KEEPS}\nshard 1: {DROPS}\n");
    assert!(run(&cluster, 2, "charter --reclaim saved").1.contains("no shard has lost its rule"));
    lose_journals(&mut cluster, &[1]);
    await_findings(&cluster, &[]);
    assert_eq!(run(&cluster, 0, "charter").0, expected);

    lose_journals(&mut cluster, &[1, 2, 3]);
    restart(&mut cluster);
    let (_, status) = await_findings(&cluster, &[("charter_lost", &[])]);
    assert!(status.to_string().contains("`plimsoll charter --reclaim saved`"), "{status}");
    assert_eq!(run(&cluster, 0, "charter").0, format!("shards 0 to 1: {KEEPS}; its own rule is lost\n"));
    assert!(run(&cluster, 2, "charter --reclaim oldest").1.contains("add --force"));
    run(&cluster, 0, "charter --shard 0 --reclaim saved");
    assert_eq!(run(&cluster, 0, "charter --reclaim oldest --force").0, format!("shard 1: {DROPS}\n"));
    await_findings(&cluster, &[]);
    wrap_around(&cluster);
    assert!(cluster.ids().into_iter().all(|id| first_entry(&cluster, id) <= record));
    assert_eq!(run(&cluster, 0, "charter").0, expected.replace("1: open", "1: plain"));
}

#[test]
fn directory_of_a_release_without_journals_has_lost_no_rule() {
    let mut cluster = start("charter-earlier", &ClusterOptions { tune: drop_oldest, ..short_log(1) });
    append_record(&cluster);
    cluster.kill(NodeId(1)).unwrap();
    // Releases up to 0.1.2 write this number without a sign.
    let file = cluster.config(NodeId(1)).data_dir.join("incarnation");
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace('+', "")).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    await_charter(&cluster, DROPS);
}

#[test]
fn refusal_names_the_owner_and_the_way_to_a_free_shard() {
    let cluster = start("charter-owner", &short_log(1));
    std::fs::write(cluster.directory().join("lines"), "one\n").unwrap();
    run(&cluster, 0, "kv put door open");
    let (_, error) = run(&cluster, 2, "append --resume --input lines");
    assert!(error.contains("shard 0 is for a state machine") && error.contains("--give-up"), "{error}");
    run(&cluster, 2, "charter --shard 0 --give-up");
    assert_eq!(run(&cluster, 0, "kv get door").0, "open\n");
    run(&cluster, 0, "charter --shard 0 --give-up --force");
    wrap_around(&cluster);
    run(&cluster, 0, "append --resume --input lines");
    assert!(run(&cluster, 2, "kv put door shut").1.contains("shard 0 is for writers"));
}

#[test]
fn store_in_a_given_up_shard_begins_empty() {
    let cluster = start("charter-given-up", &short_log(1));
    for wraps in [false, true] {
        run(&cluster, 0, &format!("kv put old 1 --state {wraps}"));
        let mut former = open(&cluster);
        former.read().unwrap();
        run(&cluster, 0, "charter --shard 0 --give-up --force");
        if wraps {
            wrap_around(&cluster);
        }
        assert!(former.store().unwrap_err().to_string().contains("has given it up"));
        assert!(run(&cluster, 2, &format!("kv list --state {wraps}")).1.contains("has given it up"));
        assert_eq!(run(&cluster, 0, "kv put new 2").1, "");
        assert_eq!(run(&cluster, 0, "kv list").0, "new 2\n");
    }
}

#[test]
fn machine_that_outgrows_its_share_is_refused_alone() {
    let cluster = start("charter-alone", &ClusterOptions { tune: drop_oldest, shards: 3, ..short_log(3) });
    run(&cluster, 0, "kv put door open");
    let mut store = open(&cluster);
    let error = (0..1000_u32).find_map(|key| store.submit(&put(&key.to_le_bytes(), &[7; 100_000])).err());
    assert!(matches!(error, Some(MachineError::Rejected(SubmitOutcome::LogFull))), "{error:?}");
    let mut client = Client::connect(options(&cluster)).unwrap();
    let lines = format!("{}\n", "x".repeat(100_000)).repeat(800);
    std::fs::write(cluster.directory().join("lines"), lines).unwrap();
    let long_put = format!("kv put --shard 2 door {}", "x".repeat(100_000));
    for command in [&long_put, &long_put, "append --shard 1 --input lines", &long_put] {
        run(&cluster, 0, command);
    }
    store.execute(&KeyWrite { key: b"door", value: None, expected: None }.encode()).unwrap();
    assert!(client.releases_state(SHARD, Index(u64::MAX), PATIENCE).unwrap());
}

/// The manual of release 0.1.1 asks for a log of four times the states.
#[test]
fn store_beside_a_small_store_may_fill_a_quarter_of_the_log() {
    let cluster = start("charter-quarter", &ClusterOptions { capacity_mib: 64, ..short_log(1) });
    run(&cluster, 0, "kv put door open --shard 1");
    let mut store = open(&cluster);
    for write in 0..400_u32 {
        store.execute(&put(&[(write % 128) as u8], &[7; 128_000])).unwrap();
        store.store_if_due().unwrap();
    }
    run(&cluster, 0, "kv put door shut --shard 1");
}

#[test]
fn store_in_a_given_up_shard_begins_empty_although_its_node_fails() {
    let mut cluster = start("charter-node-fails", &short_log(3));
    run(&cluster, 0, "kv put old 1");
    run(&cluster, 0, "charter --shard 0 --give-up --force");
    // A store reads from the first node that answers.
    for id in [2, 3] {
        cluster.kill(NodeId(id)).unwrap();
    }
    let mut store = open(&cluster);
    for id in [2, 3] {
        cluster.start(NodeId(id)).unwrap();
    }
    cluster.await_leaders().unwrap();
    cluster.kill(NodeId(1)).unwrap();
    assert_eq!(store.read().unwrap().get(b"old"), None);
}

#[test]
fn given_up_state_that_is_stored_again_is_refused() {
    let cluster = start("charter-stored-again", &short_log(1));
    run(&cluster, 0, "kv put old 1 --state file");
    run(&cluster, 0, "charter --shard 0 --give-up --force");
    // A program of release 0.1.2 knows no charter, and stores the same keys and sessions.
    let client = &mut unmarked(&cluster);
    let marker = commit_part(client, Index::ZERO, &[], 0..0);
    let mut state = std::fs::read(cluster.directory().join("file")).unwrap();
    state[8..16].fill(0);
    state[16..24].copy_from_slice(&marker.0.to_le_bytes());
    let crc = plimsoll::types::crc32c(&state[4..]);
    state[..4].copy_from_slice(&crc.to_le_bytes());
    commit_part(client, marker, &state, 0..state.len());
    client.release(SHARD, marker.previous(), PATIENCE).unwrap();
    assert!(run(&cluster, 2, "kv list").1.contains("--give-up"));
    run(&cluster, 0, "charter --shard 0 --give-up --force");
    assert_eq!(run(&cluster, 0, "kv list").0, "");
}

#[test]
fn store_refuses_a_write_that_the_log_would_drop() {
    let cluster = start("charter-stray", &ClusterOptions { tune: drop_oldest, ..short_log(1) });
    commit(&mut unmarked(&cluster), Submit::new(SHARD, &put(b"window", b"open")));
    let stray = append_record(&cluster);
    assert!(run(&cluster, 2, "kv put door open").1.contains("no command is written"));
    run(&cluster, 0, "kv put window shut --state file");
    run(&cluster, 0, &format!("release --shard 0 --through {stray}"));
    run(&cluster, 0, "kv put gate shut");
    assert_eq!(run(&cluster, 0, "kv list").0, "gate shut\nwindow shut\n");
}

#[test]
fn submit_refuses_a_command_that_the_log_would_drop() {
    let cluster = start("charter-submit", &ClusterOptions { tune: drop_oldest, ..short_log(1) });
    let write = KeyWrite { key: b"door", value: Some(b"open"), expected: None }.encode();
    let first = open(&cluster).submit(&write).unwrap();
    let mut running = open(&cluster);
    running.submit(&write).unwrap();
    assert_eq!(running.apply_next(PATIENCE).unwrap().unwrap().0, first, "a submit applies nothing");

    let stray = append_record(&cluster);
    running.read().unwrap();
    let mut copies = [open(&cluster), running];
    for copy in &mut copies {
        assert!(copy.submit(&write).unwrap_err().to_string().contains("no command is written"));
    }
    run(&cluster, 0, &format!("release --shard 0 --through {stray}"));
    for copy in &mut copies {
        copy.submit(&write).unwrap();
    }
}

pub(super) fn awaiting_engine(name: &str, has_bundles: bool) -> Cluster {
    let mut cluster = cluster(name, &short_log(1));
    cluster.reconfigure(NodeId(1), |config| config.engine.streams = true).unwrap();
    cluster.reconfigure(NodeId(1), |config| config.engine.bundles = has_bundles).unwrap();
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster
}

#[test]
fn new_store_leaves_shard_0_to_the_first_engine() {
    for has_bundles in [false, true] {
        let mut cluster = awaiting_engine("charter-first", has_bundles);
        if !has_bundles {
            save_checkpoint(&mut cluster);
        }
        for command in ["kv put door open", "kv put door open --state file"] {
            assert!(run(&cluster, 2, command).1.contains("an engine needs shard 0"));
        }
        assert!(run(&cluster, 0, "charter --shard 0").0.starts_with("shard 0: open"));
        run(&cluster, 0, "kv put door open --shard 1");
    }
}

/// Saves a checkpoint as an engine with raw streams does, and restarts the node, which then knows it.
pub(super) fn save_checkpoint(cluster: &mut Cluster) {
    let config = cluster.config(NodeId(1));
    let store = CheckpointStore::new(config.data_dir.join("checkpoints"));
    store.begin(config.cluster_id(), vec![Index(1); config.shards as usize]).unwrap().save().unwrap();
    restart_with(cluster, 1, Reclaim::Saved);
}

#[test]
fn new_store_takes_shard_0_while_no_engine_is_known() {
    let cluster = awaiting_engine("charter-no-engine", false);
    run(&cluster, 0, "charter --shard 0 --reclaim oldest --force");
    assert!(run(&cluster, 2, "kv put door open").1.contains("--state FILE"));
    assert!(run(&cluster, 0, "charter --shard 0").0.starts_with("shard 0: open"));
    run(&cluster, 0, "charter --shard 0 --reclaim saved");
    run(&cluster, 0, "kv put door open");
    assert!(run(&cluster, 0, "charter --shard 0").0.contains("until they are released"));
}

#[test]
fn release_spares_a_machine_that_only_the_charter_knows() {
    let cluster = awaiting_engine("charter-claimed", false);
    let mut counter = Replicated::open(options(&cluster), ShardId(1), Counter::default(), None).unwrap();
    let last = counter.submit(&1_i64.to_le_bytes()).unwrap();
    assert!(run(&cluster, 2, &format!("release --shard 1 --through {last}")).1.contains("holds a state machine"));
}

#[test]
fn example_counter_releases_no_plain_record() {
    let cluster = start("charter-counter", &short_log(1));
    let mut counter = Replicated::open(options(&cluster), SHARD, Counter::default(), None).unwrap();
    counter.execute(&1_i64.to_le_bytes()).unwrap();
    commit(&mut unmarked(&cluster), Submit::new(SHARD, b"a first order"));
    counter.read().unwrap();
    assert!(counter.store_if_due().unwrap_err().to_string().contains("another program"));
}

#[test]
fn resume_skips_records_that_it_cannot_compare_only_with_consent() {
    let cluster = start("charter-resume", &ClusterOptions { tune: drop_oldest, ..short_log(1) });
    std::fs::write(cluster.directory().join("lines"), "one\ntwo\n").unwrap();
    for _ in 0..2 {
        assert_eq!(run(&cluster, 0, "append --resume --input lines").1, "");
    }
    wrap_around(&cluster);
    std::fs::write(cluster.directory().join("lines"), "one\ntwo\nthree\n").unwrap();
    // The log has no record at first, and then only the last one.
    for _ in 0..2 {
        let (_, error) = run(&cluster, 2, "append --resume --input lines");
        assert!(error.contains("records 1 to 2 of the input cannot be compared"), "{error}");
        let (printed, _) = run(&cluster, 0, "append --resume --input lines --skip-dropped");
        assert!(printed.starts_with("records in shard 0: 3,"), "{printed}");
    }
}
