//! Readers behind dropped entries, and on nodes that no longer receive their shard.

use std::time::Duration;

use plimsoll::client::{Client, ClientError, Reader, Submit};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::machine::Replicated;
use plimsoll::types::{Index, NodeId, ShardId};

use super::counter::Counter;
use super::{commit, first_entry, options, restart, run, short_log, start, wrap_around};
use crate::proxy::Proxies;
use crate::{PATIENCE, cluster, stable, wait_for};

const SHARD: ShardId = ShardId(0);

#[test]
fn reader_that_has_seen_every_record_passes_dropped_entries() {
    let mut cluster = start("passing", &short_log(1));
    let file = cluster.directory().join("counter");
    let mut counter = Replicated::open(options(&cluster), SHARD, Counter::default(), None).unwrap();
    let last = counter.submit(&7_i64.to_le_bytes()).unwrap();
    assert_eq!(counter.apply_next(PATIENCE).unwrap(), Some((last, 7)));
    counter.save(&file).unwrap();
    counter.release().unwrap();
    // The release and the next leader's first entry follow the record.
    restart(&mut cluster);
    wrap_around(&cluster);
    restart(&mut cluster);
    assert!(first_entry(&cluster, NodeId(1)).0 > last.0 + 2, "the log has dropped both");

    let mut counter = Replicated::open(options(&cluster), SHARD, Counter::default(), Some(&file)).unwrap();
    assert_eq!(counter.execute(&1_i64.to_le_bytes()).unwrap(), 8);
    let (printed, _) = run(&cluster, 0, &format!("read --output hex --from {}", last.next()));
    assert!(printed.ends_with(" 0100000000000000\n") && printed.lines().count() == 1, "{printed}");
    let mut late = Reader::open_any(options(&cluster), SHARD, last).unwrap();
    assert!(matches!(late.next_record(Duration::ZERO), Err(ClientError::Compacted { .. })), "it lacks a record");
}

/// Opens a reader that has read all records, and a client.
fn reader_at_the_end(cluster: &Cluster) -> (Reader, Client) {
    let mut client = Client::connect(options(cluster)).unwrap();
    commit(&mut client, Submit::new(SHARD, b"before"));
    let mut reader = Reader::open_any(options(cluster), SHARD, Index(1)).unwrap();
    assert_eq!(reader.next_record(PATIENCE).unwrap().unwrap().payload, b"before");
    (reader, client)
}

#[test]
fn reader_leaves_a_node_that_is_cut_off() {
    let mut cluster = cluster("reader-cut", &stable());
    let proxies = Proxies::between(&mut cluster);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let (mut reader, mut client) = reader_at_the_end(&cluster);
    let alone = reader.node();
    proxies.cut(alone);
    let others: Vec<NodeId> = cluster.ids().into_iter().filter(|id| *id != alone).collect();
    wait_for("the others have a leader", || {
        client.status(others[0], SHARD, PATIENCE).unwrap().leader.is_some_and(|leader| leader != alone)
    });
    commit(&mut client, Submit::new(SHARD, b"after"));
    // One long wait.
    assert_eq!(reader.next_record(PATIENCE).unwrap().map(|record| record.payload), Some(&b"after"[..]));
    assert_ne!(reader.node(), alone);
}

#[test]
fn reader_leaves_a_node_that_is_removed() {
    let cluster = start("reader-removed", &ClusterOptions { nodes: 3, ..stable() });
    let (mut reader, _) = reader_at_the_end(&cluster);
    let removed = reader.node();
    let others = cluster.ids().into_iter().filter(|id| *id != removed).map(|id| id.to_string());
    run(&cluster, 0, &format!("members set {}", others.collect::<Vec<_>>().join(" ")));
    let mut client = Client::connect(options(&cluster)).unwrap();
    let (mut written, mut read) = (0, 0);
    // The leader may send a removed node some more entries. No call of the reader waits.
    wait_for("the reader leaves the node", || {
        commit(&mut client, Submit::new(SHARD, b"after"));
        written += 1;
        read += usize::from(reader.next_record(Duration::ZERO).unwrap().is_some());
        reader.node() != removed
    });
    for _ in read..written {
        assert_eq!(reader.next_record(PATIENCE).unwrap().unwrap().payload, b"after");
    }
}
