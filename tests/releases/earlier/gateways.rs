//! Gateways for Kafka clients of the release and of today, in one cluster.

use std::path::Path;

use plimsoll::client::Client;
use plimsoll::local::relax_timeouts;

use crate::kafka::*;
use crate::{cluster, earlier, release_has, today};

/// The shards of the topic `orders` and of the catalog.
const SHARDS: [ShardId; 2] = [ShardId(6), ShardId(7)];

fn install(cluster: &mut Cluster, node: u32, program: &Path) {
    cluster.kill(NodeId(node)).unwrap();
    cluster.set_program(program);
    cluster.start(NodeId(node)).unwrap();
    cluster.await_leaders().unwrap();
}

/// Lets a node lead, and checks that it has all `written` batches and commits. Adds one of each.
fn serve_from(cluster: &Cluster, node: u32, written: &mut i32) -> Connection {
    let mut operator = Client::connect(cluster.client_options()).unwrap();
    let mut client = Connection::open(cluster, NodeId(node));
    let committed = wait_for(cluster, "the node leads", || {
        for shard in SHARDS {
            let _ = operator.transfer(shard, NodeId(node), CROWDED_PATIENCE);
        }
        client.offset("orders", LATEST).and(client.committed("audit")).ok()
    });
    assert_eq!(committed.unwrap_or(0), i64::from(*written));
    assert_eq!(client.produce("orders", batch(*written..*written + 1, 8)), Ok(i64::from(*written)));
    *written += 1;
    assert_eq!(decode(client.fetch("orders", 0).unwrap()).len(), *written as usize);
    assert_eq!(client.commit("audit", ("", -1), (*written).into(), ""), Ok(()));
    client
}

#[test]
fn gateways_serve_during_an_upgrade_and_on_the_way_back() {
    if !release_has("backup") {
        return println!("the release has no gateway");
    }
    let mut cluster = cluster(&earlier(), &ClusterOptions { tune: relax_timeouts, ..shape(3) });
    restart(&mut cluster);
    create_topic(&cluster, "orders", 1);
    let mut written = 0;
    serve_from(&cluster, 1, &mut written);
    for node in [1, 2] {
        install(&mut cluster, node, today());
        let mut client = serve_from(&cluster, node, &mut written);
        assert_eq!(client.metadata("orders").brokers.len(), 3);
        assert_eq!(client.create_topic(&format!("of-{node}"), 1, ("segment.ms", "5")), Ok(()));
        assert_eq!(client.alter("orders", "retention.ms", Some("60000")), Ok(()));
        assert_eq!(client.delete_topic("orders"), Err(ResponseError::PolicyViolation));
        assert_eq!(
            client.produce("orders", batch(written..written + 1, 1_048_516)),
            Err(ResponseError::MessageTooLarge)
        );
        let mut old = serve_from(&cluster, 3, &mut written);
        assert_eq!(
            old.create_topic(&format!("of-{node}"), 1, ("retention.ms", "0")),
            Err(ResponseError::TopicAlreadyExists)
        );
    }
    for program in [today(), &earlier(), today()] {
        install(&mut cluster, 3, program);
        serve_from(&cluster, 3, &mut written);
    }
    delete_topic(&cluster, "of-1");
}
