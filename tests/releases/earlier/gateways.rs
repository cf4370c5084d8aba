//! Gateways for Kafka clients of the release and of today, in one cluster.

use std::path::Path;

use plimsoll::client::Client;
use plimsoll::local::relax_timeouts;

use crate::fixture::LONG_VALUE_BYTES;
use crate::kafka::*;
use crate::levels::hold;
use crate::{cluster, earlier, today};

/// The shards of the topic `orders` and of the catalog.
const SHARDS: [ShardId; 2] = [ShardId(6), ShardId(7)];

fn install(cluster: &mut Cluster, node: u32, program: &Path) {
    cluster.kill(NodeId(node)).unwrap();
    cluster.set_program(program);
    cluster.start(NodeId(node)).unwrap();
    cluster.await_leaders().unwrap();
}

/// Fetches all records of `orders`. A long batch fills an answer.
fn count_records(client: &mut Connection) -> i64 {
    let end = client.offset("orders", LATEST).unwrap();
    let mut count = 0;
    while count < end {
        let records = decode(client.fetch("orders", count).unwrap());
        assert_eq!(records[0].offset, count);
        count += records.len() as i64;
    }
    count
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
    assert_eq!(count_records(&mut client), i64::from(*written));
    assert_eq!(client.commit("audit", ("", -1), (*written).into(), ""), Ok(()));
    client
}

/// Today's gateway deletes `orders` and creates it again with a long batch, which the release must serve next.
fn reuse_topic(cluster: &Cluster, client: &mut Connection, written: &mut i32) {
    assert_eq!(client.delete_topic("orders"), Ok(()));
    assert_eq!(client.create_topic("orders", 1, ("retention.ms", "60000")), Ok(()));
    assert_eq!(retry(cluster, |it| it.produce("orders", batch(0..1, LONG_VALUE_BYTES))), Ok(0));
    *written = 1;
    assert_eq!(retry(cluster, |it| it.commit("audit", ("", -1), 1, "")), Ok(()));
}

#[test]
fn gateways_serve_during_an_upgrade_and_on_the_way_back() {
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
        reuse_topic(&cluster, &mut client, &mut written);
        let mut old = serve_from(&cluster, 3, &mut written);
        assert_eq!(
            old.create_topic(&format!("of-{node}"), 1, ("retention.ms", "0")),
            Err(ResponseError::TopicAlreadyExists)
        );
    }
    hold(&cluster, NodeId(3));
    for program in [today(), &earlier(), today()] {
        install(&mut cluster, 3, program);
        serve_from(&cluster, 3, &mut written);
    }
    delete_topic(&cluster, "of-1");
}

#[test]
fn upgrade_revives_no_retention_that_all_files_have_shortened() {
    let mut cluster = cluster(&earlier(), &shape(3));
    for retention_ms in [3_600_000, 1000] {
        for node in cluster.ids() {
            let declare = |it: &mut Config| it.kafka.topics.get_mut("orders").unwrap().retention_ms = retention_ms;
            cluster.reconfigure(node, |it| it.raft.balance_leaders = false).unwrap();
            cluster.reconfigure(node, declare).unwrap();
        }
        restart(&mut cluster);
        leader(&cluster, "orders");
    }
    install(&mut cluster, 1, today());
    wait_for(&cluster, "the files' retention", || {
        let retention = setting(&mut Connection::try_open(&cluster, NodeId(1))?, "orders", "retention.ms");
        retention.ok().filter(|text| text == "1000")
    });
}

#[test]
fn controller_of_the_release_ends_no_retention_whose_key_is_missing() {
    let mut cluster = cluster(&earlier(), &shape(3));
    let declare = |cluster: &mut Cluster, node, retention_ms| {
        let change = |it: &mut Config| {
            it.raft.balance_leaders = false;
            it.kafka.topics.get_mut("orders").unwrap().retention_ms = retention_ms;
        };
        cluster.reconfigure(NodeId(node), change).unwrap();
    };
    for node in [1, 2, 3] {
        declare(&mut cluster, node, 3_600_000);
    }
    restart(&mut cluster);
    leader(&cluster, "quiet");
    for (node, program) in (1..).zip([today(), &earlier(), &earlier()]) {
        declare(&mut cluster, node, TopicConfig::default().retention_ms);
        install(&mut cluster, node, program);
    }
    let mut written = 0;
    for node in [3, 2, 3, 1] {
        serve_from(&cluster, node, &mut written);
    }
    assert_eq!(retry(&cluster, |it| setting(it, "orders", "retention.ms")).unwrap(), "3600000");
}
