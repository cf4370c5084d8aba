//! Memory does not grow with the length of a run. `plimsoll-bench flat` measures longer runs, with latencies.

use std::time::Instant;

use plimsoll::client::{Client, Submit};
use plimsoll::limits::{CHUNK_BYTES, FRAME_BYTES_MAX};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::ShardId;

use crate::support::resident_bytes;
use crate::{PATIENCE, cluster, stable, turn};

const IN_FLIGHT: usize = 1024;

fn resident(cluster: &Cluster) -> Vec<u64> {
    cluster.ids().into_iter().map(|id| resident_bytes(cluster.pid(id).unwrap())).collect()
}

fn commit(client: &mut Client, count: usize, record: &[u8]) {
    let (mut submitted, mut completions) = (0, Vec::new());
    let mut progress = Instant::now();
    while submitted < count || client.outstanding() > 0 {
        assert!(progress.elapsed() < PATIENCE, "commits have stopped");
        while submitted < count && client.outstanding() < IN_FLIGHT {
            client.submit(Submit::new(ShardId(0), record)).unwrap();
            submitted += 1;
        }
        client.flush();
        if client.poll(PATIENCE, &mut completions) > 0 {
            progress = Instant::now();
        }
        assert!(completions.drain(..).all(|ended| ended.outcome.is_committed()));
    }
}

/// A leak grows in every round. A buffer that reaches its final size late grows in only one.
#[test]
fn memory_does_not_grow_with_the_length_of_the_run() {
    const ROUNDS: usize = 5;
    const RECORDS: usize = 60_000;
    let _turn = turn();
    let shape = stable();
    let mut cluster = cluster("flat", &shape);
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    // Warms up: writes to every buffer of the pool, and lets the queues reach their final sizes.
    let long = vec![0x5a; 64 << 10];
    commit(&mut client, 2 * shape.chunks * CHUNK_BYTES / long.len(), &long);
    let mut after = vec![resident(&cluster)];
    for _ in 0..ROUNDS {
        commit(&mut client, RECORDS, &[0x5a; 64]);
        after.push(resident(&cluster));
    }
    println!("resident bytes, after the warm-up and after each {RECORDS} records: {after:?}");
    for node in 0..after[0].len() {
        let mut grown: Vec<u64> = after.windows(2).map(|pair| pair[1][node].saturating_sub(pair[0][node])).collect();
        grown.sort_unstable();
        assert!(grown[ROUNDS / 2] < RECORDS as u64, "memory grows by a byte or more for each record: {after:?}");
        let all = after[ROUNDS][node].saturating_sub(after[0][node]);
        assert!(all < 4 * FRAME_BYTES_MAX as u64, "memory has grown by more than a few buffers: {after:?}");
    }
    cluster.check_running().unwrap();
}

/// Starts a node with this many buffers. Returns the bytes of its private, writable mappings, resident or not.
fn mapped_bytes(chunks: usize) -> usize {
    let mut cluster = cluster("mapped", &ClusterOptions { nodes: 1, chunks, ..stable() });
    cluster.start_all().unwrap();
    let node = cluster.await_leaders().unwrap()[0];
    let status = std::fs::read_to_string(format!("/proc/{}/status", cluster.pid(node).unwrap())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmData:")).unwrap();
    1024 * line.trim().trim_end_matches(" kB").parse::<usize>().unwrap()
}

/// Regression: each buffer had 2 MiB of padding. With transparent huge pages set to `always`, the kernel made the
/// padding resident some time after the start.
#[test]
fn buffers_map_no_more_memory_than_they_hold() {
    const ADDED: usize = 64;
    let per_buffer = (mapped_bytes(8 + ADDED) - mapped_bytes(8)) / ADDED;
    assert!(per_buffer.abs_diff(CHUNK_BYTES) < CHUNK_BYTES / 8, "a buffer maps {per_buffer} bytes");
}
