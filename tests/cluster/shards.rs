//! Each shard elects its leader by itself.

use std::time::Instant;

use plimsoll::client::{Client, Submit};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::Config;
use plimsoll::raft::Role;
use plimsoll::types::{NodeId, ShardId};
use plimsoll::wire::client::ShardStatus;

use crate::{PATIENCE, cluster, small, turn};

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

#[test]
fn shard_without_leader_does_not_delay_others() {
    let _turn = turn();
    let tune = |config: &mut Config| {
        // Shard 1 has no leader for at least this long.
        config.raft.election_timeout_ms = 1000;
        config.raft.heartbeat_ms = 100;
    };
    let mut cluster = cluster("shards", &ClusterOptions { shards: 2, tune, ..small() });
    cluster.start_all().unwrap();
    let mut client = Client::connect(cluster.client_options()).unwrap();
    transfer_to(&mut cluster, &mut client, &[NodeId(1), NodeId(2)]);
    let before = status(&mut client, NodeId(1), 1).term;
    // A killed leader would be replaced at once.
    cluster.signal(NodeId(2), rustix::process::Signal::STOP).unwrap();

    let (mut meanwhile, mut completions) = (0, Vec::new());
    let until = Instant::now() + PATIENCE;
    loop {
        assert!(Instant::now() < until, "{meanwhile} commits, but shard 1 has no new leader");
        client.submit(Submit::new(ShardId(0), b"of shard 0")).unwrap();
        while client.outstanding() > 0 {
            assert!(Instant::now() < until, "shard 0 makes no progress");
            client.flush();
            client.poll(PATIENCE, &mut completions);
        }
        let has_leader = [1, 3].iter().any(|id| {
            let status = status(&mut client, NodeId(*id), 1);
            status.role == Role::Leader && status.term > before
        });
        if has_leader {
            break;
        }
        meanwhile += completions.iter().filter(|ended| ended.outcome.is_committed()).count();
        completions.clear();
    }
    // Counts only commits of shard 0 while shard 1 had no leader.
    assert!(meanwhile > 0);
    assert_eq!(status(&mut client, NodeId(1), 0).role, Role::Leader, "shard 0 has changed its leader");
    cluster.signal(NodeId(2), rustix::process::Signal::CONT).unwrap();
    cluster.await_leaders().unwrap();
}
