//! Logs that fit their disks, and that no quiet shard fills.

use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::types::{NodeId, ShardId};

use crate::ledger::Ledger;
use crate::survivors::stop_cleanly;
use crate::{cluster, small, wait_for};

const NODE: NodeId = NodeId(1);
const QUIET: ShardId = ShardId(0);
const BUSY: ShardId = ShardId(1);
const RECORD_BYTES: usize = 64 << 10;

fn options(nodes: u32) -> ClusterOptions {
    ClusterOptions { nodes, shards: 2, lanes: 1, segment_mib: 8, capacity_mib: 48, tune: relax_timeouts, ..small() }
}

/// Appends this many MiB to the busy shard, and releases them in steps.
pub(crate) fn consume(busy: &mut Ledger, cluster: &Cluster, mib: usize) {
    for _ in 0..mib / 4 {
        let goal = busy.acknowledged.len() + (4 << 20) / RECORD_BYTES;
        busy.load(8, |busy| !busy.rejected.is_empty() || busy.acknowledged.len() >= goal);
        busy.await_outcomes();
        assert!(busy.rejected.is_empty(), "the log is full: {}", cluster.all_log_tails());
        let last = *busy.acknowledged.values().next_back().unwrap();
        busy.client.release(BUSY, last, cluster.client_options().deadline).unwrap();
    }
}

#[test]
fn wrapped_log_starts_without_a_warning_and_shrinks_to_a_lower_capacity() {
    let mut cluster = cluster("shrink", &options(1));
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut busy = Ledger::with_lengths(&cluster, BUSY.0, |_| RECORD_BYTES);
    consume(&mut busy, &cluster, 56);
    stop_cleanly(&mut cluster, NODE);
    let before = cluster.log(NODE).len();
    cluster.reconfigure(NODE, |config| config.log.capacity_mib = Some(24)).unwrap();
    cluster.start_all().unwrap();
    let directory = &cluster.lane_directories(NODE)[0];
    wait_for("three segments", || std::fs::read_dir(directory).unwrap().count() == 3);
    busy.commit_last();
    busy.check(&cluster, &[NODE]);
    stop_cleanly(&mut cluster, NODE);
    assert!(!cluster.log(NODE)[before..].contains("the log uses"), "{}", cluster.log_tail(NODE));
}

#[test]
fn shard_with_records_is_reserved_only_after_their_release() {
    let mut cluster = cluster("reserve", &options(1));
    let reserve = |cluster: &mut Cluster, shards: u32| {
        let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let change = |config: &mut plimsoll::node::Config| {
            (config.kafka.shards, config.kafka.listen) = (shards, (shards > 0).then_some(port));
        };
        cluster.reconfigure(NODE, change).unwrap();
    };
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut busy = Ledger::with_lengths(&cluster, BUSY.0, |_| RECORD_BYTES);
    busy.commit_last();
    stop_cleanly(&mut cluster, NODE);

    reserve(&mut cluster, 2);
    cluster.start(NODE).unwrap();
    assert_eq!(cluster.wait(NODE).unwrap().code(), Some(2));
    let advice = "run `plimsoll release --shard 1 --through 2 --force`";
    assert!(cluster.log(NODE).contains(advice), "{}", cluster.log_tail(NODE));

    reserve(&mut cluster, 0);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    busy.client.release(BUSY, plimsoll::types::Index(2), cluster.client_options().deadline).unwrap();
    stop_cleanly(&mut cluster, NODE);
    reserve(&mut cluster, 2);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
}

#[test]
fn quiet_shard_fills_no_log_and_reaches_a_node_that_was_away() {
    let mut cluster = cluster("quiet", &options(3));
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let ids = cluster.ids();
    let mut quiet = Ledger::with_lengths(&cluster, QUIET.0, |_| RECORD_BYTES);
    let mut busy = Ledger::with_lengths(&cluster, BUSY.0, |_| RECORD_BYTES);
    quiet.check(&cluster, &ids);
    stop_cleanly(&mut cluster, NodeId(3));
    // More than a whole segment is needed.
    quiet.load(8, |quiet| quiet.acknowledged.len() >= 150);
    quiet.await_outcomes();
    consume(&mut busy, &cluster, 48);
    cluster.start(NodeId(3)).unwrap();
    busy.check(&cluster, &ids);
    cluster.kill(NODE).unwrap();
    consume(&mut busy, &cluster, 40);
    cluster.start(NODE).unwrap();
    assert_eq!(quiet.check(&cluster, &ids), quiet.acknowledged.len());
}
