//! Logs that overwrite their oldest entries.

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use plimsoll::disk::segment_path;
use plimsoll::io::SegmentId;
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::log::Reclaim;
use plimsoll::types::{NodeId, ShardId};

use crate::ledger::Ledger;
use crate::{cluster, small, wait_for};

const SEGMENT_MIB: u64 = 8;
const SEGMENTS: u64 = 6;
const RECORD_BYTES: usize = 64 << 10;
const RECORDS_PER_LAP: usize = ((SEGMENTS * SEGMENT_MIB) << 20) as usize / RECORD_BYTES;

fn options() -> ClusterOptions {
    let (segment_mib, capacity_mib) = (SEGMENT_MIB, SEGMENTS * SEGMENT_MIB);
    ClusterOptions { segment_mib, capacity_mib, tune: relax_timeouts, ..small() }
}

/// Submits records that fill the log this many times. Checks that no log outgrows its capacity.
fn lap(ledger: &mut Ledger, cluster: &Cluster, laps: usize) {
    let goal = ledger.acknowledged.len() + laps * RECORDS_PER_LAP;
    ledger.load(16, |ledger| ledger.acknowledged.len() >= goal);
    for id in cluster.ids() {
        let files = std::fs::read_dir(&cluster.lane_directories(id)[0]).unwrap();
        let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
        let segments: Vec<String> = names.filter(|name| name.starts_with("segment")).collect();
        assert!(segments.len() as u64 <= SEGMENTS, "node {id}: {segments:?}");
    }
}

#[test]
fn cluster_runs_for_many_laps_and_a_node_that_was_away_returns() {
    fn tune(config: &mut plimsoll::node::Config) {
        relax_timeouts(config);
        config.log.reclaim = Reclaim::Oldest;
    }
    let mut cluster = cluster("laps", &ClusterOptions { tune, ..options() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| RECORD_BYTES);
    lap(&mut ledger, &cluster, 1);
    cluster.kill(NodeId(3)).unwrap();
    lap(&mut ledger, &cluster, 2);
    cluster.start(NodeId(3)).unwrap();
    for node in [1, 2, 3].map(NodeId) {
        lap(&mut ledger, &cluster, 1);
        cluster.await_leaders().unwrap();
        cluster.kill(node).unwrap();
        cluster.start(node).unwrap();
    }
    ledger.await_outcomes();
    assert!(ledger.rejected.is_empty(), "a log that laps is never full");
    let ids = cluster.ids();
    let found = ledger.check(&cluster, &ids);
    assert!(found >= RECORDS_PER_LAP / 4, "the logs hold only {found} records");
    assert!(ledger.acknowledged.len() >= 6 * RECORDS_PER_LAP);
}

#[test]
fn released_entries_make_room() {
    let mut cluster = cluster("release", &options());
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| RECORD_BYTES);
    ledger.load(16, |ledger| !ledger.rejected.is_empty());
    ledger.await_outcomes();
    assert!(ledger.acknowledged.len() < RECORDS_PER_LAP, "a log without releases fills up");
    ledger.rejected.clear();
    let deadline = cluster.client_options().deadline;
    for _ in 0..8 {
        let last = *ledger.acknowledged.values().next_back().unwrap();
        ledger.client.release(ShardId(0), last, deadline).unwrap();
        // Followers learn of a release with the next heartbeat.
        wait_for("room after the release", || {
            ledger.rejected.clear();
            let before = ledger.acknowledged.len();
            ledger.load(1, |ledger| !ledger.rejected.is_empty() || ledger.acknowledged.len() > before);
            ledger.await_outcomes();
            ledger.rejected.is_empty()
        });
        let goal = ledger.acknowledged.len() + RECORDS_PER_LAP / 2;
        ledger.load(16, |ledger| !ledger.rejected.is_empty() || ledger.acknowledged.len() >= goal);
        ledger.await_outcomes();
        assert!(ledger.rejected.is_empty(), "half of the log is free after a release");
    }
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
}

/// Changes a byte of a record in the node's first segment. Returns the segment's path.
fn damage_first_segment(cluster: &Cluster, node: NodeId) -> PathBuf {
    let path = segment_path(&cluster.lane_directories(node)[0], SegmentId(0));
    let file = std::fs::File::options().read(true).write(true).open(&path).unwrap();
    let mut batches = vec![0; 4 << 20];
    file.read_exact_at(&mut batches, 0).unwrap();
    // Padding between batches is zero, and nothing checks it.
    let is_payload = |at: &usize| batches[*at..*at + 8].iter().all(|byte| *byte != 0);
    let at = (1 << 20..).find(is_payload).unwrap();
    file.write_all_at(&[!batches[at]], at as u64).unwrap();
    path
}

/// A regression test: the reader ended the node.
#[test]
fn reader_of_a_damaged_entry_gets_it_from_another_node() {
    let mut cluster = cluster("decay-read", &ClusterOptions { capacity_mib: 256, ..options() });
    cluster.start_all().unwrap();
    let leader = cluster.await_leaders().unwrap()[0];
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| RECORD_BYTES);
    ledger.load(16, |ledger| ledger.acknowledged.len() >= RECORDS_PER_LAP * 2);
    ledger.await_outcomes();
    let ids = cluster.ids();
    ledger.check(&cluster, &ids);
    let follower = ids.into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(follower).unwrap();
    damage_first_segment(&cluster, follower);
    cluster.start(follower).unwrap();

    ledger.check(&cluster, &[follower]);
    wait_for("the report of the repair", || cluster.log(follower).contains("lane 0: repaired "));

    // The node still counts for a majority.
    cluster.kill(leader).unwrap();
    ledger.commit_last();
    cluster.check_running().unwrap();
}

/// Opening reads only the index of a full segment, so the node starts.
#[test]
fn damaged_segment_is_reported_and_overwritten_when_it_is_not_needed() {
    // Segments that are still in memory have no index.
    let mut cluster = cluster("decay", &ClusterOptions { nodes: 1, capacity_mib: 128, ..options() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::with_lengths(&cluster, 0, |_| RECORD_BYTES);
    ledger.load(16, |ledger| ledger.acknowledged.len() >= RECORDS_PER_LAP * 2);
    ledger.await_outcomes();
    let node = NodeId(1);
    cluster.kill(node).unwrap();
    let path = damage_first_segment(&cluster, node);

    cluster.start(node).unwrap();
    cluster.await_leaders().unwrap();
    let line = format!("{} is damaged at byte", path.display());
    wait_for("the report of the damage", || cluster.log(node).contains(&line));
    assert!(path.exists(), "its entries were not released");
    let last = *ledger.acknowledged.values().next_back().unwrap();
    ledger.client.release(ShardId(0), last, cluster.client_options().deadline).unwrap();
    wait_for("the end of the damaged segment", || !path.exists());
    ledger.load(16, |ledger| ledger.acknowledged.len() >= RECORDS_PER_LAP * 3);
    ledger.await_outcomes();
    ledger.check(&cluster, &[node]);
}
