//! Each shard elects its leader by itself.

use std::time::Instant;

use plimsoll::client::{Client, ClientOptions, Submit};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::raft::Role;
use plimsoll::types::{NodeId, ShardId};
use plimsoll::wire::client::ShardStatus;
use rustix::process::Signal;

use crate::records::submit_and_wait;
use crate::{PATIENCE, cluster, stable, wait_for_nodes};

fn status(client: &mut Client, id: NodeId, shard: u32) -> ShardStatus {
    client.status(id, ShardId(shard), PATIENCE).unwrap()
}

/// Transfers each shard's leadership to the given node.
fn transfer_to(cluster: &mut Cluster, client: &mut Client, leaders: &[NodeId]) {
    let until = Instant::now() + PATIENCE;
    while cluster.await_leaders().unwrap() != leaders {
        assert!(Instant::now() < until, "the shards' leaders are not {leaders:?}");
        for (shard, to) in (0..).map(ShardId).zip(leaders) {
            // A failed transfer is repeated in the next round.
            let _ = client.transfer(shard, *to, PATIENCE);
        }
    }
}

/// Commits a record to shard 0.
fn commit(client: &mut Client) {
    let outcome = submit_and_wait(client, Submit::new(ShardId(0), b"of shard 0"));
    assert!(outcome.is_committed(), "{outcome}");
}

/// Returns whether node 1 or node 3 leads shard 1.
fn has_new_leader(client: &mut Client) -> bool {
    [1, 3].into_iter().any(|id| status(client, NodeId(id), 1).role == Role::Leader)
}

/// Only node 3 has an election timeout that expires during the test. It campaigns for shard 1 when that leader is
/// paused, but node 1 refuses its vote until the leader is killed. So the test decides when shard 1 gets a leader.
#[test]
fn shard_without_leader_does_not_delay_others() {
    let mut cluster = cluster("shards", &ClusterOptions { shards: 2, ..stable() });
    for id in [1, 2].map(NodeId) {
        cluster.reconfigure(id, |config| config.raft.election_timeout_ms = 60_000).unwrap();
    }
    cluster.start_all().unwrap();
    let mut client = Client::connect(ClientOptions { deadline: PATIENCE, ..cluster.client_options() }).unwrap();
    transfer_to(&mut cluster, &mut client, &[NodeId(1), NodeId(2)]);
    let term = status(&mut client, NodeId(1), 0).term;

    cluster.signal(NodeId(2), Signal::STOP).unwrap();
    wait_for_nodes(&cluster, "node 3 campaigns for shard 1", || {
        commit(&mut client);
        status(&mut client, NodeId(3), 1).role != Role::Follower
    });
    for _ in 0..20 {
        commit(&mut client);
    }
    assert!(!has_new_leader(&mut client), "shard 0 has committed while shard 1 had no leader");

    cluster.kill(NodeId(2)).unwrap();
    wait_for_nodes(&cluster, "shard 1 has a new leader", || {
        commit(&mut client);
        has_new_leader(&mut client)
    });
    let after = status(&mut client, NodeId(1), 0);
    assert_eq!((after.role, after.term), (Role::Leader, term), "shard 0 has changed its leader");
    cluster.start(NodeId(2)).unwrap();
    cluster.await_leaders().unwrap();
}
