//! Plain records and state machines that meet in a shard.

use plimsoll::client::{CharterChange, Client, Reader, Submit, SubmitOutcome};
use plimsoll::local::ClusterOptions;
use plimsoll::machine::Replicated;
use plimsoll::types::{Index, NodeId, ShardId, Timestamp};

use super::charters::{awaiting_engine, save_checkpoint};
use super::counter::Counter;
use super::stored::{SHARD, open, put};
use super::{commit, options, restart, run, short_log, start, unmarked, wrap_around};
use crate::way_back::await_level;
use crate::{PATIENCE, wait_for};

fn outcome(client: &mut Client, shard: ShardId, record: &[u8]) -> SubmitOutcome {
    client.submit(Submit::new(shard, record)).unwrap();
    let mut completions = Vec::new();
    while client.poll(PATIENCE, &mut completions) == 0 {}
    completions[0].outcome
}

#[test]
fn first_write_takes_the_shard_and_a_refusal_names_a_free_shard() {
    let mut cluster = start("owners-first", &ClusterOptions { shards: 3, ..short_log(3) });
    await_level(&cluster, "0.2.0", &[]);
    std::fs::write(cluster.directory().join("lines"), "one\n").unwrap();
    run(&cluster, 0, "kv put door open");
    run(&cluster, 0, "append --shard 1 --input lines");
    for _ in 0..2 {
        let (_, error) = run(&cluster, 1, "append --input lines");
        assert!(error.contains("shard 0 is for a state machine") && error.contains("Shard 2 is free"), "{error}");
        let (_, error) = run(&cluster, 2, "kv put door shut --shard 1");
        assert!(error.contains("shard 1 is for plain records") && error.contains("Shard 2 is free"), "{error}");
        restart(&mut cluster);
    }
    run(&cluster, 0, "charter --shard 1 --give-up --force");
    run(&cluster, 0, "kv put door shut --shard 1");
    assert_eq!(run(&cluster, 0, "kv list").0, "door open\n");
}

#[test]
fn new_machine_joins_no_other_program() {
    let cluster = start("owners-new", &short_log(1));
    commit(&mut unmarked(&cluster), Submit::new(SHARD, b"a first order"));
    run(&cluster, 0, "kv put door open --shard 1");
    for shard in [SHARD, ShardId(1)] {
        let mut counter = Replicated::open(options(&cluster), shard, Counter::default(), None).unwrap();
        let error = counter.submit(&1_i64.to_le_bytes()).unwrap_err().to_string();
        assert!(error.contains("has records of another program"), "{error}");
    }
}

#[test]
fn new_machine_takes_no_line_of_append_for_its_command() {
    let cluster = start("owners-lines", &short_log(1));
    let line = Submit { timestamp: Timestamp(1), ..Submit::new(SHARD, b"12345678") };
    commit(&mut unmarked(&cluster), line);
    for reads_first in [false, true] {
        let mut counter = Replicated::open(options(&cluster), SHARD, Counter::default(), None).unwrap();
        if reads_first {
            counter.read().unwrap();
        }
        let error = counter.submit(&1_i64.to_le_bytes()).unwrap_err().to_string();
        assert!(error.contains("has records of another program"), "{error}");
        assert!(counter.store().unwrap_err().to_string().contains("another program has written"));
    }
}

#[test]
fn append_enters_a_machines_shard_only_if_it_has_written_there() {
    let cluster = start("owners-append", &short_log(1));
    std::fs::write(cluster.directory().join("lines"), "one\n").unwrap();
    let mut earlier = unmarked(&cluster);
    earlier.change_charter(SHARD, CharterChange::Claim, PATIENCE).unwrap();
    commit(&mut earlier, Submit::new(SHARD, &put(b"door", b"open")));
    assert!(run(&cluster, 1, "append --input lines").1.contains("shard 0 is for a state machine"));
    commit(&mut earlier, Submit { timestamp: Timestamp(1), ..Submit::new(SHARD, b"a line") });
    run(&cluster, 0, "append --input lines");
}

#[test]
fn release_finds_a_store_after_many_plain_records() {
    let cluster = start("owners-far", &short_log(1));
    let mut earlier = unmarked(&cluster);
    for _ in 0..4 {
        commit(&mut earlier, Submit::new(SHARD, &vec![b'x'; 500_000]));
    }
    let last = commit(&mut earlier, Submit::new(SHARD, &put(b"door", b"open")));
    run(&cluster, 0, &format!("release --shard 0 --through {last}"));
    wrap_around(&cluster);
    assert_eq!(run(&cluster, 0, "kv get door").0, "open\n");
}

#[test]
fn release_in_the_wrong_shard_keeps_a_machine_without_a_claim() {
    let cluster = start("owners-unclaimed", &short_log(1));
    let last = commit(&mut unmarked(&cluster), Submit::new(SHARD, &7_i64.to_le_bytes()));
    let release = format!("release --shard 0 --through {last}");
    assert!(run(&cluster, 2, &release).1.contains("may be the commands of a state machine"));
    let mut client = Client::connect(options(&cluster)).unwrap();
    assert!(client.has_unowned_records(SHARD, PATIENCE).unwrap());
    run(&cluster, 0, &format!("{release} --force"));
    assert!(!client.has_unowned_records(SHARD, PATIENCE).unwrap());
    run(&cluster, 0, &release);
}

#[test]
fn append_works_beside_an_engine_from_the_first_moment_on() {
    for has_bundles in [false, true] {
        let mut cluster = crate::cluster("owners-beside", &short_log(1));
        let for_engine = |config: &mut plimsoll::Config| {
            config.engine.streams = true;
            config.engine.bundles = has_bundles;
        };
        cluster.reconfigure(NodeId(1), for_engine).unwrap();
        std::fs::write(cluster.directory().join("lines"), "one\n").unwrap();
        cluster.start_all().unwrap();
        let mut client = crate::support::wait_for_some("the node", || Client::connect(options(&cluster)).ok());
        assert!(outcome(&mut client, ShardId(1), b"first").is_committed());
        run(&cluster, 0, "append --shard 1 --input lines");
        assert_eq!(run(&cluster, 0, "read --shard 1").0, "first\none\n");
    }
}

#[test]
fn copy_that_only_reads_notices_that_its_machine_was_given_up() {
    for has_successor in [false, true] {
        let cluster = start("owners-given-up", &short_log(1));
        run(&cluster, 0, "kv put old 1");
        let mut former = open(&cluster);
        former.read().unwrap();
        run(&cluster, 0, "charter --shard 0 --give-up --force");
        if has_successor {
            run(&cluster, 0, "kv put new 2");
        }
        for _ in 0..2 {
            assert!(former.read().is_err_and(|error| error.to_string().contains("has given it up")));
        }
    }
}

#[test]
fn mixed_shard_keeps_its_writers_and_its_store() {
    let cluster = start("owners-mixed", &short_log(1));
    let mut earlier = unmarked(&cluster);
    commit(&mut earlier, Submit::new(SHARD, &put(b"door", b"open")));
    commit(&mut earlier, Submit::new(SHARD, b"a first order"));
    let mut plain = Client::connect(options(&cluster)).unwrap();
    commit(&mut plain, Submit::new(SHARD, b"a second order"));
    open(&cluster).execute(&put(b"window", b"shut")).unwrap();
    let last = commit(&mut plain, Submit::new(SHARD, b"a third order"));
    plain.release(SHARD, last, PATIENCE).unwrap_err();
    run(&cluster, 0, &format!("release --shard 0 --through {last}"));
    wrap_around(&cluster);
    assert_eq!(run(&cluster, 0, "kv list").0, "door open\nwindow shut\n");
}

#[test]
fn plain_records_beside_an_engine_outlast_its_checkpoints() {
    for has_bundles in [false, true] {
        let mut cluster = awaiting_engine("owners-engine", has_bundles);
        let mut client = Client::connect(options(&cluster)).unwrap();
        let first = commit(&mut client, Submit::new(ShardId(1), b"plain"));
        assert_eq!(outcome(&mut client, SHARD, b"plain"), SubmitOutcome::Forbidden);
        save_checkpoint(&mut cluster);
        let kept = "shard 1: plain, keeps records until they are released\n";
        wait_for(kept, || run(&cluster, 0, "charter --shard 1").0 == kept);
        let mut reader = Reader::open_any(options(&cluster), ShardId(1), Index(1)).unwrap();
        assert_eq!(reader.next_record(PATIENCE).unwrap().unwrap().payload, b"plain");
        client.release(ShardId(1), first, PATIENCE).unwrap();
    }
}
