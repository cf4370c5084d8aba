//! State machines and their readers, on nodes that are killed and logs that wrap around.

mod charters;
#[path = "../../examples/machines/counter.rs"]
mod counter;
mod owners;
mod readers;
mod room;
mod stored;

use std::path::Path;
use std::process::Command;

use plimsoll::client::{Client, ClientOptions, Submit, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::machine::{KeyValueStore, KeyWrite, MachineError, Replicated};
use plimsoll::types::{ClientKind, Index, NodeId, ShardId};

use self::counter::Counter;
use crate::{PATIENCE, binary, cluster, small, stable, wait_for};

/// Commands of each copy in a round.
const COMMANDS: i64 = 300;

/// Each command counts once, although some are submitted again when their leader is lost.
#[test]
fn commands_are_applied_once_while_nodes_are_killed() {
    let mut cluster = cluster("machines", &small());
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let options = cluster.client_options();
    let open = |file: Option<&Path>| Replicated::open(options.clone(), ShardId(0), Counter::default(), file);
    let (mut one, mut two) = (open(None).unwrap(), open(None).unwrap());
    let file = cluster.directory().join("counter");
    for round in 1..=8 {
        let leader = cluster.await_leaders().unwrap()[0];
        std::thread::scope(|scope| {
            for copy in [&mut one, &mut two] {
                scope.spawn(|| {
                    for _ in 0..COMMANDS {
                        copy.execute(&1_i64.to_le_bytes()).unwrap();
                    }
                });
            }
            cluster.kill(leader).unwrap();
            cluster.start(leader).unwrap();
        });
        for copy in [&mut one, &mut two] {
            assert_eq!(copy.read().unwrap().0, round * 2 * COMMANDS, "round {round}");
        }
        // A restarted process continues from its file.
        one.save(&file).unwrap();
        one = open(Some(&file)).unwrap();
    }
}

/// Writes four times the capacity of the log.
#[test]
fn saved_state_makes_room_and_starts_new_copies() {
    let mut cluster = cluster("saved", &ClusterOptions { segment_mib: 8, capacity_mib: 32, ..small() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let options = cluster.client_options();
    let open = |file: Option<&Path>| Replicated::open(options.clone(), ShardId(0), KeyValueStore::default(), file);
    let file = cluster.directory().join("store");
    let mut store = open(None).unwrap();
    for number in 0..256_u32 {
        let value = vec![number as u8; 512 << 10];
        let write = KeyWrite { key: &[number as u8 % 10], value: Some(&value), expected: None };
        assert!(store.execute(&write.encode()).unwrap().unwrap().is_written);
        if number % 16 == 15 {
            store.save(&file).unwrap();
            store.release().unwrap();
        }
    }
    let late = open(None).unwrap().read().map(drop).unwrap_err();
    assert!(matches!(late, MachineError::Missing { .. }), "{late}");
    let mut copy = open(Some(&file)).unwrap();
    assert!(copy.read().unwrap() == store.machine(), "the copies differ");
}

/// A cluster with two shards in a log of 32 MiB. Tests use shard 0, and [`wrap_around`] uses shard 1.
fn short_log(nodes: u32) -> ClusterOptions {
    ClusterOptions { nodes, shards: 2, segment_mib: 8, capacity_mib: 32, ..stable() }
}

fn start(name: &str, options: &ClusterOptions) -> Cluster {
    let mut cluster = cluster(name, options);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    cluster
}

fn restart(cluster: &mut Cluster) {
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
}

fn options(cluster: &Cluster) -> ClientOptions {
    ClientOptions { deadline: PATIENCE, ..cluster.client_options() }
}

/// Connects like a client of the last release, whose records may be plain records or commands.
fn unmarked(cluster: &Cluster) -> Client {
    Client::connect_as(options(cluster), ClientKind::Unmarked).unwrap()
}

/// Submits a record until it is committed. A full log may need a moment to overwrite released entries.
fn commit(client: &mut Client, submit: Submit<'_>) -> Index {
    let mut committed = None;
    wait_for("the record commits", || {
        client.submit(submit).unwrap();
        let mut completions = Vec::new();
        while client.poll(PATIENCE, &mut completions) == 0 {}
        if let SubmitOutcome::Committed { id, .. } = completions[0].outcome {
            committed = Some(id.index);
        }
        committed.is_some()
    });
    committed.unwrap()
}

/// Writes and releases more than a whole log in shard 1.
fn wrap_around(cluster: &Cluster) {
    let mut client = Client::connect(options(cluster)).unwrap();
    for _ in 0..44 {
        let index = commit(&mut client, Submit::new(ShardId(1), &[b'x'; 1_000_000]));
        client.release(ShardId(1), index, PATIENCE).unwrap();
    }
}

/// Returns the first entry of shard 0 that a node has.
fn first_entry(cluster: &Cluster, node: NodeId) -> Index {
    Client::connect(options(cluster)).unwrap().base(node, ShardId(0)).unwrap().next
}

/// Runs a command on node 1's configuration, which must exit with `code`. Returns its output and its errors.
#[track_caller]
fn run(cluster: &Cluster, code: i32, arguments: &str) -> (String, String) {
    let mut command = Command::new(binary());
    command.args(arguments.split(' ')).arg("--config").arg(cluster.config_path(NodeId(1)));
    if !arguments.starts_with("restore") && !arguments.starts_with("backup") {
        command.args(["--timeout", "60"]);
    }
    let output = command.current_dir(cluster.directory()).output().unwrap();
    let [printed, errors] = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    assert_eq!(output.status.code(), Some(code), "{arguments}: {printed}{errors}");
    (printed, errors)
}

#[test]
fn command_that_exceeds_the_log_leaves_no_part_in_it() {
    let cluster = start("exceeds", &short_log(1));
    let mut counter = Replicated::open(options(&cluster), ShardId(0), Counter::default(), None).unwrap();
    let first = counter.submit(&1_i64.to_le_bytes()).unwrap();
    assert!(matches!(counter.submit(&vec![1; 30 << 20]), Err(MachineError::Rejected(SubmitOutcome::TooLong { .. }))));
    assert!(counter.submit(&1_i64.to_le_bytes()).unwrap().0 < first.0 + 10);
}

#[test]
fn long_records_start_the_rewrite_of_a_quiet_shard() {
    let cluster = start("long-rewrites", &ClusterOptions { capacity_mib: 64, ..short_log(1) });
    let mut client = Client::connect(options(&cluster)).unwrap();
    commit(&mut client, Submit::new(ShardId(0), b"stays"));
    for _ in 0..6 {
        let index = commit(&mut client, Submit::new(ShardId(1), &vec![1; 20 << 20]));
        client.release(ShardId(1), index, PATIENCE).unwrap();
    }
    assert!(first_entry(&cluster, NodeId(1)) <= Index(2));
}

#[test]
fn copy_that_only_submits_stores_its_state() {
    let cluster = start("submits", &short_log(1));
    let mut counter = Replicated::open(options(&cluster), ShardId(0), Counter::default(), None).unwrap();
    counter.submit(&1_i64.to_le_bytes()).unwrap();
    assert!(counter.store_if_due().unwrap());

    let mut store = Replicated::open(options(&cluster), ShardId(1), KeyValueStore::default(), None).unwrap();
    store.apply_next(std::time::Duration::ZERO).unwrap();
    let write = KeyWrite { key: b"k", value: Some(&[1; 600_000]), expected: None }.encode();
    let stored = [(); 3].map(|()| store.submit(&write).and_then(|_| store.store_if_due()).unwrap());
    assert_eq!(stored, [false, false, true], "a watcher keeps its answers, unless it has stopped watching");
}

#[test]
fn store_with_an_endless_deadline_leaves_a_frozen_leader() {
    let mut cluster = start("endless", &short_log(3));
    let endless = ClientOptions { deadline: std::time::Duration::MAX, ..options(&cluster) };
    let mut counter = Replicated::open(endless, ShardId(0), Counter::default(), None).unwrap();
    counter.execute(&7_i64.to_le_bytes()).unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    cluster.signal(leader, rustix::process::Signal::STOP).unwrap();
    let reading = std::thread::spawn(move || counter.store().map(|()| counter.machine().0).unwrap());
    wait_for("the read", || reading.is_finished());
    assert_eq!(reading.join().unwrap(), 7);
}
