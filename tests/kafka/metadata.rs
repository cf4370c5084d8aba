//! Metadata while a node is down, cut off, or catching up.

use std::io::Read as _;
use std::process::Command;

use rustix::process::Signal;

use crate::harness::*;
use crate::proxy::Proxies;

fn sorted(ids: impl IntoIterator<Item = BrokerId>) -> Vec<u32> {
    let mut ids = Vec::from_iter(ids.into_iter().map(|id| id.0 as u32));
    ids.sort_unstable();
    ids
}

fn brokers(response: &MetadataResponse) -> Vec<u32> {
    sorted(response.brokers.iter().map(|broker| broker.node_id))
}

fn ask(cluster: &Cluster, node: u32, topic: &str) -> Option<MetadataResponse> {
    Some(Connection::try_open(cluster, NodeId(node))?.metadata(topic))
}

/// Waits until each of these nodes lists exactly these as brokers, and as the replicas of `orders` that are in sync.
fn await_listed(cluster: &Cluster, nodes: &[u32]) {
    for &node in nodes {
        let partition = wait_for(cluster, &format!("node {node} lists {nodes:?}"), || {
            let response = ask(cluster, node, "orders")?;
            let partition = response.topics[0].partitions.first()?.clone();
            (brokers(&response) == nodes && sorted(partition.isr_nodes.clone()) == nodes).then_some(partition)
        });
        assert_eq!(partition.replica_nodes[0], partition.leader_id, "the leader is the preferred one");
        assert_eq!(sorted(partition.replica_nodes), [1, 2, 3]);
        assert_eq!(partition.offline_replicas.len(), 3 - nodes.len());
    }
}

#[test]
fn dead_and_paused_nodes_are_not_listed() {
    let mut cluster = start(&shape(3));
    await_listed(&cluster, &[1, 2, 3]);
    cluster.kill(NodeId(3)).unwrap();
    await_listed(&cluster, &[1, 2]);
    cluster.start(NodeId(3)).unwrap();
    await_listed(&cluster, &[1, 2, 3]);
    cluster.signal(NodeId(1), Signal::STOP).unwrap();
    await_listed(&cluster, &[2, 3]);
}

#[test]
fn node_that_is_cut_off_sends_its_clients_elsewhere() {
    let mut cluster = create(&shape(3));
    let proxies = Proxies::between(&mut cluster);
    restart(&mut cluster);
    let mut client = leader(&cluster, "orders");
    let (lost, others) = (client.node, Vec::from_iter((1..=3).filter(|node| *node != client.node.0)));
    proxies.cut(lost);
    assert_eq!(client.produce("orders", batch(0..1, 8)), Err(ResponseError::NotLeaderOrFollower));
    await_listed(&cluster, &others);
    create_topic(&cluster, "later", 1);
    wait_for(&cluster, "the node gives up", || ask(&cluster, lost.0, "orders").filter(|it| brokers(it) == others));

    let response = client.metadata("later");
    assert_eq!(check(response.topics[0].error_code), Err(ResponseError::LeaderNotAvailable));
    assert_eq!(brokers(&response), others);
    assert_eq!(client.socket.read(&mut [0]).unwrap(), 0, "the node closes the connection");
    let mut client = Connection::open(&cluster, lost);
    assert_eq!(client.produce("later", batch(0..1, 8)), Err(ResponseError::NotLeaderOrFollower));
    let groups = client.call(4, &ListGroupsRequest::default());
    assert_eq!(check(groups.error_code), Err(ResponseError::CoordinatorLoadInProgress));
    client.send(12, &MetadataRequest::default().with_topics(None));
    assert_eq!(client.socket.read(&mut [0]).unwrap(), 0, "a list of all topics would lack one");

    proxies.heal(lost);
    await_listed(&cluster, &[1, 2, 3]);
}

#[test]
fn node_that_catches_up_denies_no_topic() {
    let mut cluster = start(&shape(3));
    cluster.kill(NodeId(3)).unwrap();
    // The node gets these records before the topic.
    for sequence in 0..40 {
        retry(&cluster, |it| it.produce("orders", batch(sequence..sequence + 1, 500_000))).unwrap();
    }
    create_topic(&cluster, "later", 1);
    cluster.start(NodeId(3)).unwrap();
    wait_for(&cluster, "the node knows the topic", || {
        let found = check(ask(&cluster, 3, "later")?.topics[0].error_code);
        assert_ne!(found, Err(ResponseError::UnknownTopicOrPartition));
        found.ok()
    });
}

/// Regression: the node took its catalog for current, because it had everything that the leader's last beat named.
#[test]
fn node_that_has_just_missed_a_topic_does_not_deny_it() {
    let mut cluster = create(&shape(3));
    let proxies = Proxies::between(&mut cluster);
    restart(&mut cluster);
    await_listed(&cluster, &[1, 2, 3]);
    let controller = retry(&cluster, |it| it.committed("audit").map(|_| it.node)).unwrap();
    let late = cluster.ids().into_iter().find(|node| *node != controller).unwrap();
    proxies.cut(late);
    wait_for(&cluster, "the topic exists", || {
        let created = Connection::open(&cluster, controller).create_topic("later", 1, ("retention.ms", "0"));
        matches!(created, Ok(()) | Err(ResponseError::TopicAlreadyExists)).then_some(())
    });
    let found = setting(&mut Connection::open(&cluster, late), "later", "retention.ms");
    assert_eq!(found, Err(ResponseError::LeaderNotAvailable));
}

#[test]
fn members_that_are_added_while_the_node_runs_become_brokers() {
    let mut cluster = create(&shape(3));
    let (first, members) = (NodeId(1), cluster.config(NodeId(1)).members.clone());
    cluster.reconfigure(first, |config| config.members.truncate(1)).unwrap();
    cluster.start(first).unwrap();
    assert_eq!(brokers(&leader(&cluster, "orders").metadata("orders")), [1]);
    cluster.reconfigure(first, |config| config.members = members).unwrap();
    cluster.signal(first, Signal::HUP).unwrap();
    wait_for(&cluster, "the node loads the addresses", || cluster.log(first).find("loaded the addresses"));
    for node in [2, 3].map(NodeId) {
        cluster.start(node).unwrap();
    }
    let set =
        Command::new(PROGRAM).args("members set 1 2 3 --config".split(' ')).arg(cluster.config_path(first)).output();
    assert!(set.as_ref().unwrap().status.success(), "{set:?}");
    await_listed(&cluster, &[1, 2, 3]);
}

#[test]
fn topics_have_ids_and_operations_and_valid_names() {
    let cluster = start(&shape(1));
    let mut client = leader(&cluster, "quiet");
    assert_eq!(check(client.metadata("a/b").topics[0].error_code), Err(ResponseError::InvalidTopicException));
    let [id, other] = ["orders", "quiet"].map(|topic| client.metadata(topic).topics[0].topic_id);
    assert!(!id.is_nil() && id != other);
    let by_id = |id| metadata_request::MetadataRequestTopic::default().with_name(None).with_topic_id(id);
    let request = MetadataRequest::default().with_topics(Some(vec![by_id(Default::default()), by_id(id)]));
    let topics = client.call(12, &request.with_include_topic_authorized_operations(true)).topics;
    assert_eq!(check(topics[0].error_code), Err(ResponseError::UnknownTopicId));
    assert_eq!((&topics[1].name, topics[1].topic_authorized_operations), (&Some(name("orders")), 0b1101_1111_1000));
}
