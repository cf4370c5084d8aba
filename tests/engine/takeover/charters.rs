//! An engine beside a key-value store, and on a log that drops its oldest records.

use plimsoll::engine::{SubmitFate, SubmitRefusal, TakeoverOptions};
use plimsoll::log::Reclaim;
use plimsoll::machine::{KeyValueStore, KeyWrite, Replicated};
use plimsoll::types::KeepRule;

use super::fixture::{Member, Observed, assert_equal_tables, commit, leader};
use super::saves::{has_problem, overview};
use super::{LONG_BYTES, small};
use crate::support::{wait_for, wait_for_some};
use crate::*;

also_with_bundles!(
    store_beside_the_streams_keeps_its_keys_and_frees_its_room,
    log_that_drops_its_oldest_keeps_records_from_the_first_save_on,
    long_record_beside_other_records_is_refused_until_their_release,
);

/// Records of [`LONG_BYTES`] that overwrite a whole log.
const LAP: usize = 150;

fn one_stream(options: &mut TakeoverOptions) {
    options.streams = 1;
}

fn dropping_oldest(name: &str) -> Cluster {
    let mut cluster = with_streams(name, small(1, 2));
    cluster.reconfigure(NODE, |config| config.log.reclaim = Reclaim::Oldest).unwrap();
    cluster
}

fn open(cluster: &Cluster, shard: u32) -> Replicated<KeyValueStore> {
    let options = client::ClientOptions { deadline: PATIENCE, ..cluster.client_options() };
    Replicated::open(options, ShardId(shard), KeyValueStore::default(), None).unwrap()
}

fn put(key: &[u8], value: &[u8]) -> Vec<u8> {
    KeyWrite { key, value: Some(value), expected: None }.encode()
}

fn rule(cluster: &Cluster) -> Option<KeepRule> {
    Some(overview(cluster).charter(SHARD)?.rule)
}

#[test]
fn store_beside_the_streams_keeps_its_keys_and_frees_its_room() {
    let cluster = with_streams("takeover-store", small(1, 2));
    let members = [Member::start(&cluster, 1, one_stream)];
    leader(&members);
    let refusal = open(&cluster, 0).execute(&put(b"door", b"open")).unwrap_err().to_string();
    assert!(refusal.contains("shard 0 is for the takeover"), "{refusal}");
    open(&cluster, 1).execute(&put(b"door", b"open")).unwrap();
    commit(&members, 0, LAP, LONG_BYTES);

    let mut store = open(&cluster, 1);
    for _ in 0..LAP {
        wait_for("a write", || store.execute(&put(b"long", &vec![7; LONG_BYTES])).is_ok());
        store.store_if_due().unwrap();
    }
    drop(members);
    let members = [Member::start(&cluster, 1, one_stream)];
    commit(&members, 0, 1, 10);
    assert_equal_tables(&members, LAP as u64 + 1);
    assert_eq!(open(&cluster, 1).read().unwrap().get(b"door"), Some(&b"open"[..]));
}

#[test]
fn long_record_beside_other_records_is_refused_until_their_release() {
    const LEN_BYTES: usize = 22 << 20;
    let cluster = with_streams("takeover-long-beside", small(1, 2));
    let members = [Member::start(&cluster, 1, one_stream)];
    let takeover = &members[0].takeover;
    leader(&members);
    let options = client::ClientOptions { deadline: PATIENCE, ..cluster.client_options() };
    let mut client = Client::connect(options).unwrap();
    let mut append = || {
        client.submit(client::Submit::new(ShardId(1), &vec![7; LONG_BYTES])).unwrap();
        let mut ended = Vec::new();
        wait_for("an outcome", || client.poll(PATIENCE, &mut ended) > 0);
        let client::SubmitOutcome::Committed { id, .. } = ended[0].outcome else { return None };
        Some(id)
    };
    let last = (0..12).map(|_| wait_for_some("a plain record", &mut append)).last().unwrap();

    // The takeover may accept a record before it knows the limit.
    let max = wait_for_some("the refusal", || match takeover.submit(SHARD, leader(&members).1, &vec![1; LEN_BYTES]) {
        Ok(stamp) => (takeover.wait(stamp, PATIENCE) == SubmitFate::Pending).then(|| panic!("{stamp} has no fate")),
        Err(SubmitRefusal::ExceedsLog { max, .. }) => Some(max),
        Err(_) => None,
    });
    commit(&members, 0, 3, max / 2);

    client.release(ShardId(1), last.index, PATIENCE).unwrap();
    wait_for("the long record", || {
        let submitted = takeover.submit(SHARD, leader(&members).1, &vec![1; LEN_BYTES]);
        submitted.is_ok_and(|stamp| takeover.wait(stamp, PATIENCE) == SubmitFate::Safe)
    });
}

#[test]
fn status_names_a_store_that_is_in_the_way_or_too_long() {
    let cluster = with_streams("takeover-store-named", small(1, 3));
    let node = cluster.embed(NODE).unwrap();
    let says = |text: &str| overview(&cluster).problems().iter().any(|line| line.contains(text));
    // A program of an earlier release has begun the store.
    open(&cluster, 0).read().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    client.submit(client::Submit::new(SHARD, &put(b"door", b"shut"))).unwrap();
    while client.poll(PATIENCE, &mut Vec::new()) == 0 {}
    open(&cluster, 0).execute(&put(b"door", b"open")).unwrap();
    let mut options = node.takeover_options();
    one_stream(&mut options);
    let members = [Member::beside(options)];
    wait_for("the advice", || has_problem(&cluster, "shard_taken"));
    client.change_charter(SHARD, client::CharterChange::GiveUp, PATIENCE).unwrap();

    let [mut short, mut long] = [1, 2].map(|shard| open(&cluster, shard));
    for store in [&mut short, &mut long] {
        store.execute(&put(b"door", b"open")).unwrap();
        store.store().unwrap();
    }
    assert!((0..100).any(|key| long.execute(&put(&[key], &vec![7; LONG_BYTES])).is_err()));
    assert!(says("shard 2 has a state machine that fills its share") && !has_problem(&cluster, "log_full"));
    short.execute(&put(b"door", b"shut")).unwrap();
    commit(&members, 0, LAP, LONG_BYTES);
}

#[test]
fn log_that_drops_its_oldest_keeps_records_from_the_first_save_on() {
    let cluster = dropping_oldest("takeover-first-save");
    let members = [Member::start(&cluster, 1, one_stream)];
    commit(&members, 0, 1, 10);
    wait_for("the first save", || rule(&cluster) == Some(KeepRule::Checkpointed));
    commit(&members, 0, LAP, LONG_BYTES);
    drop(members);
    let members = [Member::start(&cluster, 1, one_stream)];
    assert_equal_tables(&members, LAP as u64 + 1);
}

#[test]
fn first_save_overrides_an_earlier_command_to_drop_the_oldest() {
    let cluster = with_streams("takeover-told-oldest", small(1, 1));
    let node = cluster.embed(NODE).unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    client.change_charter(SHARD, client::CharterChange::DropOldest, PATIENCE).unwrap();
    let members = [Member::beside(node.takeover_options())];
    commit(&members, 0, 1, 10);
    wait_for("the first save", || rule(&cluster) == Some(KeepRule::Checkpointed));
}

#[test]
fn engine_that_cannot_save_runs_on_a_log_that_drops_its_oldest() {
    for panics in [false, true] {
        let cluster = dropping_oldest("takeover-no-save");
        let node = cluster.embed(NODE).unwrap();
        let tables = Observed { lacks_save: true, panics_in_save: panics, ..Observed::default() };
        let members = [Member::with_tables(node.takeover_options(), tables)];
        for records in 1..=LAP as u64 {
            commit(&members, 0, 1, LONG_BYTES);
            assert_equal_tables(&members, records);
        }
        assert_eq!((rule(&cluster), has_problem(&cluster, "checkpoint_failed")), (Some(KeepRule::Oldest), false));
    }
}
