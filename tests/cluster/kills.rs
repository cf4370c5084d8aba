//! Nodes killed with SIGKILL under load.

use std::time::Duration;

use plimsoll::local::ClusterOptions;
use plimsoll::types::NodeId;
use plimsoll::types::random::Random;

use crate::ledger::Ledger;
use crate::{cluster, small};

/// The client looks each record up whose answer was lost, and submits it again if the log lacks it.
#[test]
fn every_record_is_in_the_log_once_after_50_random_kills() {
    let mut cluster = cluster("kills", &ClusterOptions { shards: 1, ..small() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledger = Ledger::open(&cluster, 0);
    // The run is not repeatable, but its seed is printed.
    let seed = 0x5eed_0050 ^ u64::from(std::process::id());
    println!("random nodes from seed {seed:#x}");
    let mut random = Random::new(seed);

    for kill in 0..50 {
        let before = ledger.acknowledged.len();
        let more = 20 + random.below(200) as usize;
        ledger.load(16, |ledger| ledger.acknowledged.len() >= before + more);
        let node = NodeId(1 + random.below(3) as u32);
        cluster.kill(node).unwrap();
        ledger.load_for(16, Duration::from_millis(random.below(60)));
        cluster.start(node).unwrap();
        // Two of three nodes must run again before the next kill: durability needs a quorum.
        cluster.await_leaders().unwrap_or_else(|error| panic!("after kill {kill} of node {node}: {error}"));
    }
    ledger.await_outcomes();
    let ids = cluster.ids();
    let found = ledger.check(&cluster, &ids);
    assert!(ledger.acknowledged.len() >= 50 * 20, "too little load: {}", ledger.acknowledged.len());
    assert_eq!((&ledger.unknown, &ledger.rejected), (&vec![], &vec![]), "{found} records are in the log");
}

#[test]
fn all_nodes_killed_together_recover_every_record() {
    let mut cluster = cluster("blackout", &ClusterOptions { lanes: 2, shards: 4, ..small() });
    cluster.start_all().unwrap();
    cluster.await_leaders().unwrap();
    let mut ledgers: Vec<Ledger> = (0..4).map(|shard| Ledger::open(&cluster, shard)).collect();
    for round in 0..3 {
        for ledger in &mut ledgers {
            let before = ledger.acknowledged.len();
            ledger.load(8, |ledger| ledger.acknowledged.len() >= before + 100);
        }
        for id in cluster.ids() {
            cluster.kill(id).unwrap();
        }
        cluster.start_all().unwrap();
        cluster.await_leaders().unwrap_or_else(|error| panic!("after blackout {round}: {error}"));
    }
    let ids = cluster.ids();
    for ledger in &mut ledgers {
        ledger.await_outcomes();
        let found = ledger.check(&cluster, &ids);
        assert!(found >= 300, "too little load: {found}");
    }
}
