//! The failures that a record survives with each kind of acknowledgement.

use plimsoll::client::{Client, RecordFate, Submit, SubmitOutcome};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{Acks, EntryId, Index, NodeId, ShardId};

use crate::ledger::await_outcomes;
use crate::{PATIENCE, cluster, stable, turn};

const SHARD: ShardId = ShardId(0);

fn connect(cluster: &Cluster) -> Client {
    Client::connect(cluster.client_options()).unwrap()
}

/// Submits a record, and returns its entry if it is acknowledged.
fn submit(client: &mut Client, acks: Acks) -> Option<EntryId> {
    client.submit(Submit { acks, ..Submit::new(SHARD, b"a record") }).unwrap();
    let mut ends = Vec::new();
    await_outcomes(client, 1, &mut ends);
    let SubmitOutcome::Committed { id, .. } = ends[0].outcome else { return None };
    let fate = if acks == Acks::Quorum { RecordFate::Committed } else { RecordFate::Pending };
    assert_eq!(ends[0].outcome.fate(acks), Some(fate));
    Some(id)
}

#[test]
fn only_a_quorum_protects_a_record_from_the_loss_of_its_leader() {
    let _turn = turn();
    let mut cluster = cluster("acks-lost", &stable());
    // Without followers the leader steps down after a while. On a busy machine the submits may come too late.
    let mut attempts = 0..5;
    let (leader, followers, kept, weak) = loop {
        attempts.next().expect("the leader steps down too early");
        cluster.start_all().unwrap();
        let leader = cluster.await_leaders().unwrap()[0];
        let mut client = connect(&cluster);
        let kept = submit(&mut client, Acks::Quorum).unwrap();
        let followers: Vec<NodeId> = cluster.ids().into_iter().filter(|node| *node != leader).collect();
        for &follower in &followers {
            cluster.kill(follower).unwrap();
        }
        if let [Some(none), Some(written)] = [Acks::None, Acks::Leader].map(|acks| submit(&mut client, acks)) {
            break (leader, followers, kept, [none, written]);
        }
    };
    cluster.kill(leader).unwrap();
    for follower in followers {
        cluster.start(follower).unwrap();
    }
    cluster.await_leaders().unwrap();
    let mut client = connect(&cluster);
    assert_eq!(client.fate(SHARD, kept, PATIENCE), Ok(RecordFate::Committed));
    for id in weak {
        assert_eq!(client.fate(SHARD, id, PATIENCE), Ok(RecordFate::Lost), "{id}");
    }
}

#[test]
fn record_on_the_disk_of_the_only_voter_survives_a_kill() {
    let mut cluster = cluster("acks-kept", &ClusterOptions { nodes: 1, ..stable() });
    cluster.start_all().unwrap();
    let node = cluster.await_leaders().unwrap()[0];
    let mut client = connect(&cluster);
    let id = submit(&mut client, Acks::Leader).unwrap();
    let unwritten = EntryId { index: Index(id.index.0 + 1), ..id };
    assert_eq!(client.fate(SHARD, unwritten, PATIENCE), Ok(RecordFate::Pending));
    cluster.kill(node).unwrap();
    cluster.start(node).unwrap();
    cluster.await_leaders().unwrap();
    assert_eq!(connect(&cluster).fate(SHARD, id, PATIENCE), Ok(RecordFate::Committed));
}
