//! States that are stored in their shard.

use std::time::Duration;

use plimsoll::client::{Client, ClientError, Reader, Submit, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::Reclaim;
use plimsoll::machine::{KeyValueStore, KeyWrite, MachineError, Replicated, StateMachine as _};
use plimsoll::node::Config;
use plimsoll::types::{Index, NodeId, ShardId, crc32c};

use super::counter::Counter;
use super::{commit, first_entry, options, restart, run, short_log, start, unmarked, wrap_around};
use crate::{PATIENCE, cluster};

pub(super) const SHARD: ShardId = ShardId(0);

pub(super) fn open(cluster: &Cluster) -> Replicated<KeyValueStore> {
    Replicated::open(options(cluster), SHARD, KeyValueStore::default(), None).unwrap()
}

pub(super) fn put(key: &[u8], value: &[u8]) -> Vec<u8> {
    KeyWrite { key, value: Some(value), expected: None }.encode()
}

pub(super) fn drop_oldest(config: &mut Config) {
    relax_timeouts(config);
    config.log.reclaim = Reclaim::Oldest;
}

pub(super) fn commit_index(cluster: &Cluster) -> Index {
    Client::connect(options(cluster)).unwrap().read_index(SHARD, PATIENCE).unwrap().1
}

#[test]
fn quiet_store_survives_reclaim_oldest_and_a_restore() {
    let shape = ClusterOptions { tune: drop_oldest, ..short_log(1) };
    let mut lost = start("stored-oldest", &shape);
    assert_eq!(run(&lost, 0, "kv put door open --state file").1, "");
    run(&lost, 0, "kv put window shut");
    restart(&mut lost);
    wrap_around(&lost);
    assert!(first_entry(&lost, NodeId(1)) > Index(2), "the log has dropped the first write");
    assert_eq!(run(&lost, 0, "kv list").0, "door open\nwindow shut\n");
    let directory = lost.directory().display().to_string();
    run(&lost, 0, "backup backup");

    let mut restored = cluster("stored-restored", &shape);
    run(&restored, 0, &format!("restore {directory}/backup"));
    restored.start_all().unwrap();
    restored.await_leaders().unwrap();
    wrap_around(&restored);
    assert_eq!(run(&restored, 0, "kv list").0, "door open\nwindow shut\n");
    let (_, error) = run(&restored, 2, &format!("kv get door --state {directory}/file"));
    assert!(error.contains("after a restore, begin without the file"), "{error}");
}

#[test]
fn no_release_drops_a_store() {
    let cluster = start("stored-release", &short_log(1));
    // An earlier release of `kv` has left a write, and no state.
    open(&cluster).execute(&put(b"door", b"open")).unwrap();
    for _ in 0..2 {
        let through = commit_index(&cluster);
        run(&cluster, 0, &format!("release --shard 0 --through {through}"));
        wrap_around(&cluster);
        assert_eq!(first_entry(&cluster, NodeId(1)), through.next());
    }
    assert_eq!(run(&cluster, 0, "kv get door").0, "open\n");

    run(&cluster, 0, &format!("release --shard 0 --force --through {}", commit_index(&cluster)));
    for mut client in [Client::connect(options(&cluster)).unwrap(), unmarked(&cluster)] {
        let error = client.release(SHARD, commit_index(&cluster), PATIENCE).unwrap_err();
        assert!(matches!(error, ClientError::Rejected { outcome: SubmitOutcome::Forbidden, .. }), "{error}");
    }
    wrap_around(&cluster);
    assert_eq!(run(&cluster, 0, "kv get door").0, "open\n");
}

#[test]
fn machine_releases_no_entry_of_another_program() {
    let cluster = start("stored-foreign", &short_log(1));
    let mut client = unmarked(&cluster);
    commit(&mut client, Submit::new(SHARD, &put(b"door", b"new")));
    let foreign = commit(&mut client, Submit::new(SHARD, b"of another program"));
    for arguments in ["kv put door open --state file", "kv put door shut --state file"] {
        let (_, warning) = run(&cluster, 0, arguments);
        assert!(warning.contains(&format!("would release entry {foreign}")), "{warning}");
        assert!(warning.contains("--shard") && !warning.contains("plimsoll release"), "{warning}");
    }
    run(&cluster, 2, "kv store");
    assert!(!client.releases_state(SHARD, Index(u64::MAX), PATIENCE).unwrap(), "no state is stored");
    run(&cluster, 0, &format!("release --shard 0 --through {foreign}"));
    assert_eq!(run(&cluster, 0, "kv put door open --state file").1, "");
    assert!(client.releases_state(SHARD, Index(u64::MAX), PATIENCE).unwrap());

    let open = || Replicated::open(options(&cluster), ShardId(1), Counter::default(), None).unwrap();
    let mut counter = open();
    counter.execute(&5_i64.to_le_bytes()).unwrap();
    counter.store().unwrap();
    let (_, error) = run(&cluster, 2, "kv put door open --shard 1");
    assert!(error.contains("belongs to another kind of state machine"), "{error}");
    let through = client.read_index(ShardId(1), PATIENCE).unwrap().1;
    let (_, error) = run(&cluster, 2, &format!("release --shard 1 --through {through}"));
    assert!(error.contains("--give-up"), "{error}");
    // A program that keeps a file releases everything that it has applied.
    counter.execute(&1_i64.to_le_bytes()).unwrap();
    counter.release().unwrap();
    assert!(client.releases_state(ShardId(1), Index(u64::MAX), PATIENCE).unwrap(), "a state follows the release");
    assert_eq!(open().read().unwrap().0, 6);
}

#[test]
fn exit_code_of_a_write_matches_its_effect() {
    let cluster = start("stored-codes", &short_log(1));
    run(&cluster, 2, "kv put lock mine --absent --state nowhere/file");
    run(&cluster, 1, "kv get lock");
    // The file can be read, but its replacement cannot be created.
    let long_name = "f".repeat(255);
    run(&cluster, 1, "kv get lock --state file");
    std::fs::rename(cluster.directory().join("file"), cluster.directory().join(&long_name)).unwrap();
    let (_, warning) = run(&cluster, 0, &format!("kv put lock mine --absent --state {long_name}"));
    assert!(warning.contains("warning: the file keeps an earlier state"), "{warning}");
    assert_eq!(run(&cluster, 0, "kv get lock").0, "mine\n");
}

/// Commits a part in the stored format of version 1.
pub(super) fn commit_part(client: &mut Client, marker: Index, state: &[u8], range: std::ops::Range<usize>) -> Index {
    let machine = crc32c(b"plimsoll::KeyValueStore");
    let numbers = [marker.0, range.start as u64, state.len() as u64].map(u64::to_le_bytes).concat();
    let part = [&1_u32.to_le_bytes()[..], &machine.to_le_bytes(), &numbers, &state[range]].concat();
    commit(client, Submit { session: u64::from_le_bytes(*b"\0PLSTATE"), ..Submit::new(SHARD, &part) })
}

/// Encodes a state of shard 0 without sessions, in the stored format of version 1.
fn encode_state(applied: Index, values: &[(&str, &str)]) -> Vec<u8> {
    let mut store = KeyValueStore::default();
    for (key, value) in values {
        store.apply(applied, &put(key.as_bytes(), value.as_bytes()));
    }
    let rest = [&b"PLMS"[..], &[0; 8], &applied.0.to_le_bytes(), &[0; 8], &store.save()].concat();
    [&crc32c(&rest).to_le_bytes()[..], &rest].concat()
}

/// Each state has a key that no command has written, which shows where a copy has begun.
#[test]
fn complete_state_is_found_among_commands_and_parts_of_a_dead_process() {
    let cluster = start("stored-parts", &short_log(1));
    let client = &mut unmarked(&cluster);
    commit(client, Submit::new(SHARD, &put(b"a", b"1")));
    let [alive, dead] = [(); 2].map(|()| commit_part(client, Index::ZERO, &[], 0..0));
    let of_alive = encode_state(dead, &[("a", "1"), ("from", "alive")]);
    let of_dead = encode_state(dead, &[("a", "1"), ("from", "dead")]);
    commit_part(client, dead, &of_dead, 0..40);
    commit_part(client, alive, &of_alive, 0..20);
    commit(client, Submit::new(SHARD, &put(b"b", b"2")));
    for range in [0..20, 20..45, 20..45, 45..of_alive.len()] {
        commit_part(client, alive, &of_alive, range);
    }
    client.release(SHARD, alive.previous(), PATIENCE).unwrap();
    commit(client, Submit::new(SHARD, &put(b"c", b"3")));
    let also_dead = commit_part(client, Index::ZERO, &[], 0..0);
    commit_part(client, also_dead, &of_dead, 0..40);
    assert_eq!(run(&cluster, 0, "kv list").0, "a 1\nb 2\nc 3\nfrom alive\n");

    // Earlier releases assemble records in the same way, so their machines apply no part.
    let mut reader = Reader::open_any(options(&cluster), SHARD, Index(1)).unwrap();
    let next = || reader.next_record(Duration::ZERO).unwrap().map(|record| record.payload.to_vec());
    assert_eq!(Vec::from_iter(std::iter::from_fn(next)), [put(b"a", b"1"), put(b"b", b"2"), put(b"c", b"3")]);

    // Another program releases the marker, so the next command stores the state again.
    client.release(SHARD, dead, PATIENCE).unwrap();
    run(&cluster, 0, "kv put d 4");
    wrap_around(&cluster);
    assert_eq!(run(&cluster, 0, "kv list").0, "a 1\nb 2\nc 3\nd 4\n");
}

/// The states have three parts, and fill the log several times.
#[test]
fn copies_store_at_once_while_others_open_and_the_leader_is_killed() {
    const ROUNDS: u8 = 12;
    let mut cluster = start("stored-many", &ClusterOptions { capacity_mib: 48, ..short_log(3) });
    let mut idle = open(&cluster);
    idle.execute(&put(b"ballast", &[7; 1_100_000])).unwrap();
    let (mut writers, options) = ([open(&cluster), open(&cluster)], options(&cluster));
    let leader = cluster.await_leaders().unwrap()[0];
    std::thread::scope(|scope| {
        let threads = writers.iter_mut().zip(0_u8..).map(|(store, key)| {
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    let (key, previous) = ([key], [round.wrapping_sub(1)]);
                    let expected = Some((round > 0).then_some(&previous[..]));
                    let write = KeyWrite { key: &key, value: Some(&[round]), expected }.encode();
                    assert!(store.execute(&write).unwrap().unwrap().is_written, "round {round}");
                    store.store().unwrap();
                    store.store().unwrap();
                }
            })
        });
        let threads: Vec<_> = threads.collect();
        let (mut seen, mut is_killed) = (None, false);
        while !threads.iter().all(|thread| thread.is_finished()) {
            let mut copy = Replicated::open(options.clone(), SHARD, KeyValueStore::default(), None).unwrap();
            let store = copy.read().unwrap();
            let round = store.get(&[0]).map(|value| value[0]);
            assert!(round >= seen && store.get(b"ballast").is_some(), "{round:?} after {seen:?}");
            seen = round;
            if round > Some(1) && !std::mem::replace(&mut is_killed, true) {
                cluster.kill(leader).unwrap();
                cluster.start(leader).unwrap();
            }
        }
    });
    let expected = writers[0].read().unwrap();
    assert!(expected.get(&[0]) == Some(&[ROUNDS - 1]) && expected.get(&[1]) == Some(&[ROUNDS - 1]));
    assert!(open(&cluster).read().unwrap() == expected, "a new copy differs");
    wrap_around(&cluster);
    let error = std::iter::repeat_with(|| idle.apply_next(PATIENCE)).find_map(Result::err).unwrap();
    assert!(matches!(error, MachineError::Missing { .. }), "a watcher learns that it misses commands: {error}");
    assert!(idle.read().unwrap() == expected, "the idle copy differs");
}

/// Writes values of 200 kB to `keys` keys in turn, until the log is full.
fn fill(store: &mut Replicated<KeyValueStore>, keys: usize) {
    let mut outcomes = (0..keys).cycle().map(|key| store.submit(&put(key.to_string().as_bytes(), &[b'v'; 200_000])));
    let error = outcomes.find_map(Result::err).unwrap();
    assert!(matches!(error, MachineError::Rejected(SubmitOutcome::LogFull)), "{error}");
    while store.submit(&put(b"0", &[b'v'; 2000])).is_ok() {}
}

#[test]
fn store_whose_history_has_filled_the_log_makes_room() {
    let cluster = start("stored-full", &short_log(1));
    let mut store = open(&cluster);
    store.execute(&put(b"door", b"open")).unwrap();
    assert!(store.store_if_due().unwrap() && !store.store_if_due().unwrap());
    fill(&mut store, 4);
    let (advice, _) = run(&cluster, 1, "status");
    assert!(advice.contains("`plimsoll kv store --shard 0`") && !advice.contains("plimsoll release"), "{advice}");
    assert_eq!(run(&cluster, 0, &format!("kv put window {}", "x".repeat(20_000))).1, "");
    wrap_around(&cluster);
    assert_eq!(run(&cluster, 0, "kv get door").0, "open\n");
}

#[test]
fn state_that_does_not_fit_writes_no_part_and_releases_nothing() {
    let cluster = start("stored-large", &short_log(1));
    let mut store = open(&cluster);
    fill(&mut store, 1000);
    let before = commit_index(&cluster);
    let error = store.store().unwrap_err().to_string();
    assert!(error.contains("no room for a new one; raise log.capacity_mib"), "{error}");
    assert_eq!(commit_index(&cluster), before.next(), "only the marker is written");
    assert!(open(&cluster).read().unwrap() == store.machine());
}
