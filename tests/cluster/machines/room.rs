//! Stores that could fill their log for good, or be lost.

use plimsoll::client::{Client, Submit, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::machine::{KeyValueStore, KeyWrite, MachineError, Replicated};
use plimsoll::types::{Index, ShardId};

use super::stored::{SHARD, commit_index, commit_part, open, put};
use super::{commit, options, restart, run, short_log, start, unmarked, wrap_around};

/// Regression: each copy wrote a state of its own, and their parts filled the log.
#[test]
fn copies_that_store_at_once_write_one_state_at_a_time() {
    let cluster = start("room-at-once", &short_log(1));
    let mut copies = [(); 8].map(|()| open(&cluster));
    for key in 0..7 {
        copies[0].execute(&put(&[key], &[7; 1_000_000])).unwrap();
    }
    for _ in 0..2 {
        std::thread::scope(|scope| {
            for copy in &mut copies {
                scope.spawn(|| copy.store().unwrap());
            }
        });
    }
    run(&cluster, 0, "kv put door open");
    assert_eq!(open(&cluster).read().unwrap().iter().count(), 8);
}

/// Regression: deletions were rejected like other writes.
#[test]
fn full_stores_accept_deletions_and_then_writes() {
    let cluster = start("room-delete", &short_log(1));
    let open = |shard| Replicated::open(options(&cluster), ShardId(shard), KeyValueStore::default(), None).unwrap();
    let mut stores = [open(0), open(1)];
    let mut keys = 0_u32;
    let error = loop {
        let store = &mut stores[keys as usize % 2];
        match store.execute(&put(&keys.to_le_bytes(), &[7; 100_000])) {
            Ok(_) => drop(store.store_if_due().unwrap()),
            Err(_) if store.store_if_due().unwrap() && store.execute(&put(b"fits", &[7; 100_000])).is_ok() => continue,
            Err(error) => break error,
        }
        keys += 1;
    };
    assert!(matches!(error, MachineError::Rejected(SubmitOutcome::LogFull)), "{error}");
    assert!(keys >= 60, "only {keys} keys fit");
    while stores[0].submit(&put(b"last", b"room")).is_ok() {}
    for key in 0..keys {
        let delete = KeyWrite { key: &key.to_le_bytes(), value: None, expected: None };
        assert!(stores[key as usize % 2].execute(&delete.encode()).unwrap().unwrap().before.is_some());
    }
    run(&cluster, 0, &format!("kv put door {}", "x".repeat(100_000)));
}

/// Copies the state `file` of a cluster to a later cluster, as if both had the same name.
fn copy_under_later_name(earlier: &Cluster, later: &Cluster) {
    let mut bytes = std::fs::read(earlier.directory().join("file")).unwrap();
    bytes[8..16].copy_from_slice(&options(later).cluster.0.to_le_bytes());
    write_state_file(later, bytes);
}

/// Writes the state `file`, with a new checksum.
fn write_state_file(cluster: &Cluster, mut bytes: Vec<u8>) {
    let crc = plimsoll::types::crc32c(&bytes[4..]);
    bytes[..4].copy_from_slice(&crc.to_le_bytes());
    std::fs::write(cluster.directory().join("file"), bytes).unwrap();
}

#[test]
fn file_that_the_log_cannot_confirm_needs_its_founding_or_an_import() {
    let [earlier, cluster] = ["room-founded", "room-refounded"].map(|name| {
        let cluster = start(name, &short_log(1));
        let mut store = open(&cluster);
        store.execute(&put(b"owner", name.as_bytes())).unwrap();
        store.save(&cluster.directory().join("file")).unwrap();
        store.release().unwrap();
        wrap_around(&cluster);
        assert_eq!(run(&cluster, 0, "kv get owner --state file").0.trim_end(), name);
        cluster
    });
    // Release 0.1.3 writes no row for the founding.
    let file = cluster.directory().join("file");
    let mut unnamed = std::fs::read(&file).unwrap();
    unnamed.drain(32..56);
    unnamed[28] -= 1;

    copy_under_later_name(&earlier, &cluster);
    assert!(run(&cluster, 2, "kv get owner --state file").1.contains("it names founding"));

    write_state_file(&cluster, unnamed);
    let mut store = Replicated::open(options(&cluster), SHARD, KeyValueStore::default(), Some(&file)).unwrap();
    assert!(store.read().is_err() && store.release().is_err());
    store.save(&file).unwrap();
    assert!(run(&cluster, 2, "kv get owner --state file").1.contains("plimsoll kv import"));
    run(&cluster, 0, "kv import --state file");
    assert_eq!(run(&cluster, 0, "kv get owner --state file").0, "room-refounded\n");
}

#[test]
fn restored_cluster_takes_a_state_file_only_by_an_import() {
    let lost = start("room-lost", &short_log(1));
    let file = lost.directory().join("file");
    let mut store = open(&lost);
    store.execute(&put(b"door", b"open")).unwrap();
    store.save(&file).unwrap();
    store.release().unwrap();
    wrap_around(&lost);
    run(&lost, 0, "backup backup");
    let mut restored = crate::cluster("room-restored", &short_log(1));
    run(&restored, 0, &format!("restore {}/backup", lost.directory().display()));
    restored.start_all().unwrap();
    let state = format!("--state {}", file.display());
    assert!(run(&restored, 2, &format!("kv get door {state}")).1.contains("plimsoll kv import"));
    run(&restored, 0, &format!("kv import {state}"));
    assert_eq!(run(&restored, 0, &format!("kv get door {state}")).0, "open\n");
}

/// Regression: a file of an earlier cluster with the same name replaced the store for everybody.
#[test]
fn file_of_another_history_is_refused() {
    let earlier = start("room-earlier", &short_log(1));
    let cluster = start("room-later", &short_log(1));
    run(&earlier, 0, "kv put old stale --state file");
    copy_under_later_name(&earlier, &cluster);
    for round in 0..3 {
        run(&cluster, 0, &format!("kv put new{round} kept"));
        for arguments in ["kv put big value --state file", "kv store --state file", "kv import --state file"] {
            let (_, error) = run(&cluster, 2, arguments);
            assert!(error.contains("from an earlier cluster of this name"), "{error}");
        }
        run(&cluster, 0, "kv store");
        wrap_around(&cluster);
    }
    assert_eq!(run(&cluster, 0, "kv list").0, "new0 kept\nnew1 kept\nnew2 kept\n");
}

/// Regression: a read stored a state, and `release` took the no-ops of elections for the shard's content.
#[test]
fn store_without_a_state_is_unchanged_by_reads_and_kept_by_a_release() {
    let mut cluster = start("room-stateless", &short_log(1));
    restart(&mut cluster);
    open(&cluster).execute(&put(b"door", b"open")).unwrap();
    let through = commit_index(&cluster);
    run(&cluster, 0, "kv get door");
    run(&cluster, 0, "kv list");
    assert_eq!(commit_index(&cluster), through);
    run(&cluster, 0, &format!("release --shard 0 --through {through}"));
    wrap_around(&cluster);
    assert_eq!(run(&cluster, 0, "kv get door").0, "open\n");
}

/// Regression: `release` replaced the first state of another machine by an empty store.
#[test]
fn release_refuses_for_the_first_state_of_another_machine() {
    let cluster = start("room-other", &ClusterOptions { shards: 1, ..short_log(1) });
    let client = &mut unmarked(&cluster);
    commit(client, Submit::new(SHARD, b"add 1"));
    let marker = [&1_u32.to_le_bytes()[..], &[9; 4], &[0; 24]].concat();
    let through = commit(client, Submit { session: u64::from_le_bytes(*b"\0PLSTATE"), ..Submit::new(SHARD, &marker) });
    let (_, error) = run(&cluster, 2, &format!("release --shard 0 --through {through}"));
    assert!(error.contains("another kind of state machine"), "{error}");
    assert_eq!(commit_index(&cluster), through);
}

#[test]
fn abandoned_state_is_finished_by_the_next_copy() {
    let cluster = start("room-abandoned", &short_log(1));
    let client = &mut unmarked(&cluster);
    commit(client, Submit { session: 5, serial: 1, ..Submit::new(SHARD, &put(b"a", b"1")) });
    let marker = commit_part(client, Index::ZERO, &[], 0..0);
    let file = cluster.directory().join("file");
    let mut dead = open(&cluster);
    dead.read().unwrap();
    dead.save(&file).unwrap();
    let mut state = std::fs::read(file).unwrap();
    // A stored state names neither its cluster, nor its founding in a first row.
    state[8..16].fill(0);
    state[28] -= 1;
    state.drain(32..56);
    let crc = plimsoll::types::crc32c(&state[4..]);
    state[..4].copy_from_slice(&crc.to_le_bytes());
    commit_part(client, marker, &state, 0..40);
    let last = commit(client, Submit::new(SHARD, &put(b"b", b"2")));
    let mut next = open(&cluster);
    next.read().unwrap();
    assert!(next.store_if_due().unwrap());
    assert_eq!(commit_index(&cluster), last.next().next(), "the rest of the state, and the release");
    wrap_around(&cluster);
    assert_eq!(run(&cluster, 0, "kv list").0, "a 1\nb 2\n");
}

/// Regression: the log dropped the stray record, and no copy knew that it had been no command.
#[test]
fn release_of_a_record_before_the_first_command_keeps_the_store() {
    let cluster = start("room-stray", &short_log(1));
    let client = &mut unmarked(&cluster);
    let stray = commit(client, Submit::new(SHARD, b"stray"));
    commit(client, Submit::new(SHARD, &put(b"door", b"open")));
    run(&cluster, 0, &format!("release --shard 0 --through {stray}"));
    wrap_around(&cluster);
    assert_eq!(run(&cluster, 0, "kv get door").0, "open\n");
}

/// Regression: only the file's last command was compared with the log.
#[test]
fn file_that_shares_only_its_last_command_is_refused() {
    let cluster = start("room-shared", &short_log(1));
    let client = &mut unmarked(&cluster);
    let mut write = |session| commit(client, Submit { session, serial: 1, ..Submit::new(SHARD, &put(b"a", b"1")) });
    write(5);
    write(6);
    let file = cluster.directory().join("file");
    run(&cluster, 0, "kv get a --state file");
    let (saved, later) = (std::fs::read(&file).unwrap(), write(7));
    // The last entry that the file covers, and its oldest session.
    for (at, value, evidence) in [(16, later.0, "it lacks the command"), (56, 4, "the shard has another command")] {
        let mut bytes = saved.clone();
        bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
        write_state_file(&cluster, bytes);
        let (_, error) = run(&cluster, 2, "kv get a --state file");
        assert!(error.contains(evidence), "{error}");
    }
}

/// Regression: the room for the next state of a store that had grown without states stopped all other shards.
#[test]
fn oversized_store_stops_only_its_own_writes() {
    let cluster = start("room-oversized", &ClusterOptions { capacity_mib: 64, ..short_log(1) });
    let mut store = open(&cluster);
    for key in 0..25 {
        store.execute(&put(&[key], &[7; 1_000_000])).unwrap();
    }
    store.store().unwrap();
    assert!(matches!(store.execute(&put(b"a", b"1")), Err(MachineError::Rejected(SubmitOutcome::LogFull))));
    commit(&mut Client::connect(options(&cluster)).unwrap(), Submit::new(ShardId(1), b"a record"));
}

/// Regression: the head never left its first segment, so no rewrite freed the garbage there.
#[test]
fn store_in_a_log_of_two_segments_keeps_taking_writes() {
    let cluster = start("room-two", &ClusterOptions { capacity_mib: 16, ..short_log(1) });
    let mut store = open(&cluster);
    for round in 0..100 {
        store.execute(&put(&[round % 19], &[round; 130_000])).unwrap();
        store.store_if_due().unwrap();
    }
}
