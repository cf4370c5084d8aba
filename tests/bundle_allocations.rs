//! Under a steady load, a bundled transaction costs no allocation on any thread from its submit to its apply, on the
//! leader and on the followers. The allocator counts for the whole process, so this file has only one test.
#![allow(clippy::unwrap_used)]
#![allow(unsafe_code, reason = "a counting allocator implements an unsafe trait")]

mod support;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};

use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::{Engine, Epoch, NodeId, OwnedStream, SafeRecord, ShardId, Stamp, SubmitFate, Takeover};

use crate::support::{PATIENCE, cluster_dir, wait_for, wait_for_some};

/// The bursts of one round, which has bundles of every kind. One of `ROUNDS_MAX` rounds must allocate nothing.
const BURSTS: usize = 40;
const ROUNDS_MAX: usize = 30;

const STREAMS: u32 = 64;

/// The threads on the way of a transaction, beside the thread that submits.
const COUNTED_THREADS: [&[u8]; 3] = [b"lane-", b"engine-apply", b"engine-seal"];

static ALLOCATIONS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static SUBMITS: Cell<bool> = const { Cell::new(false) };
}

struct CountingAllocator;

fn count() {
    let mut name = [0_u8; 16];
    // SAFETY: the call writes at most 16 bytes.
    unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
    if SUBMITS.get() || COUNTED_THREADS.iter().any(|counted| name.starts_with(counted)) {
        ALLOCATIONS.fetch_add(1, Ordering::Relaxed);
    }
}

// SAFETY: all calls go to the system's allocator. The other functions of the trait call `alloc`.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count();
        // SAFETY: by this function's own contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        // SAFETY: by this function's own contract.
        unsafe { System.dealloc(memory, layout) }
    }
}

#[global_allocator]
static COUNTING: CountingAllocator = CountingAllocator;

struct NoTables;

impl Engine for NoTables {
    fn apply(&mut self, _: SafeRecord<'_>) -> std::io::Result<()> {
        Ok(())
    }
}

/// Commits lone transactions, bursts, reserved transactions and a long transaction. Returns the last stamp.
fn commit_round(takeover: &Takeover, owned: &mut OwnedStream, epoch: Epoch) -> Stamp {
    let mut last = takeover.submit(ShardId(1), epoch, &[7; 50_000]).unwrap();
    for burst in 0..BURSTS {
        for number in 0..burst as u32 % 4 * 100 {
            takeover.submit(ShardId(1 + number % (STREAMS - 1)), epoch, &[7; 64]).unwrap();
        }
        let mut room = owned.reserve(epoch, 64).unwrap();
        room.write(0, &[7; 64]);
        last = room.publish().unwrap();
        assert_eq!(takeover.wait(last, PATIENCE), SubmitFate::Safe);
    }
    last
}

#[test]
fn bundled_transactions_allocate_nothing_on_leader_and_followers() {
    let tune = |config: &mut plimsoll::Config| {
        config.engine.streams = true;
        config.engine.bundles = true;
        config.raft.election_timeout_ms = 3000;
    };
    let shape = ClusterOptions { nodes: 3, shards: 1, segment_mib: 16, chunks: 8, tune, ..ClusterOptions::default() };
    let cluster = Cluster::new("".as_ref(), &cluster_dir("bundle-allocations"), &shape).unwrap();
    let nodes = [1, 2, 3].map(|id| cluster.embed(NodeId(id)).unwrap());
    let takeovers = nodes.each_ref().map(|node| {
        let mut options = node.takeover_options();
        options.streams = STREAMS;
        let takeover = Takeover::new(options).unwrap();
        takeover.start(NoTables).unwrap();
        takeover
    });
    let (leader, epoch) = wait_for_some("a leader", || takeovers.iter().find_map(|it| Some((it, it.leading()?))));
    let mut owned = leader.own_stream(ShardId(0)).unwrap();
    let _watch = leader.watch().unwrap();
    assert!(ALLOCATIONS.load(Ordering::Relaxed) > 0, "the allocator counts the threads of nodes and takeovers");
    let mut counts = Vec::new();
    while counts.len() < ROUNDS_MAX && counts.last() != Some(&0) {
        let before = ALLOCATIONS.load(Ordering::Relaxed);
        SUBMITS.set(true);
        let last = commit_round(leader, &mut owned, epoch);
        SUBMITS.set(false);
        wait_for("the followers", || takeovers.iter().all(|takeover| takeover.applied() >= last));
        counts.push(ALLOCATIONS.load(Ordering::Relaxed) - before);
    }
    assert_eq!(counts.last(), Some(&0), "allocations in each round: {counts:?}");
    for takeover in &takeovers {
        takeover.stop(PATIENCE).unwrap();
    }
}
