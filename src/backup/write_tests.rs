//! Further attempts of a backup that the log has outrun.
#![allow(clippy::unwrap_used)]

use std::path::Path;

use super::write::{Attempts, Failure, write_once};
use super::{BackupOutput, BackupSource};
use crate::checkpoint::CheckpointStore;
use crate::client::{Client, ClientOptions, Submit};
use crate::local::{Cluster, ClusterOptions, relax_timeouts};
use crate::log::Reclaim;
use crate::node::Node;
use crate::support::{PATIENCE, cluster_dir};
use crate::types::{Index, NodeId, ShardId};

const NODE: NodeId = NodeId(1);
const SHARD: ShardId = ShardId(0);

/// Appends records until the log has dropped its first entry. Returns the log's first index.
fn wrap_around(client: &mut Client) -> Index {
    let payload = vec![7; 256 << 10];
    for _ in 0..1000 {
        client.submit(Submit::new(SHARD, &payload)).unwrap();
        while client.outstanding() > 0 {
            client.poll(PATIENCE, &mut Vec::new());
        }
        let first = client.base(NODE, SHARD).unwrap().next;
        if first > Index(1) {
            return first;
        }
    }
    panic!("the log drops no entries");
}

#[test]
fn further_attempt_keeps_all_entries_after_the_checkpoint() {
    let shape = ClusterOptions { nodes: 1, segment_mib: 8, capacity_mib: 48, chunks: 8, ..ClusterOptions::default() };
    let cluster = Cluster::new(Path::new("unused"), &cluster_dir("outrun"), &shape).unwrap();
    let mut config = cluster.config(NODE).clone();
    config.log.reclaim = Reclaim::Oldest;
    relax_timeouts(&mut config);
    Node::create_empty(&config, false).unwrap();
    let _node = Node::start(config).unwrap();
    let options = ClientOptions { deadline: PATIENCE, ..cluster.client_options() };
    let mut client = Client::connect(options.clone()).unwrap();
    let first = wrap_around(&mut client);
    let (_, last) = client.read_index(SHARD, PATIENCE).unwrap();
    let covered = Index(first.0.midpoint(last.0));
    let store = CheckpointStore::new(cluster.directory().join("saved"));
    store.begin(options.cluster, vec![covered]).unwrap().save().unwrap();

    let checkpoints = Some(store);
    let source = BackupSource { cluster: options, node: NODE, streams: false, checkpoints, first_reserved: ShardId(1) };
    let output = BackupOutput::create(&cluster.directory().join("backup")).unwrap();
    // Without a checkpoint, the third attempt keeps a quarter of the entries.
    let mut attempts = Attempts { outrun: 2, bases: vec![Index::ZERO], requests_save: false };
    match write_once(&source, &mut attempts, false, output) {
        Ok(backup) => assert_eq!(backup.shard[0].first, covered.next().0),
        Err(Failure::Other(what)) => panic!("{what}"),
        Err(Failure::Dropped | Failure::NeedsSave) => panic!("the idle log has dropped entries"),
    }
}
