//! Clients and the threads of a node, with addresses that are outdated or lead to any node.

use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

use plimsoll::client::overview::Overview;
use plimsoll::client::{Client, ClientOptions, Reader};
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::types::{Index, NodeId, ShardId};

use crate::health::{await_findings, await_page, run, started, submit};
use crate::members::reload;
use crate::{PATIENCE, cluster, stable, wait_for};

const NODE_1: NodeId = NodeId(1);
const NODE_2: NodeId = NodeId(2);
const NODE_3: NodeId = NodeId(3);

fn address(cluster: &Cluster, node: NodeId) -> SocketAddr {
    cluster.config(node).own_member().unwrap().client.socket_addr().unwrap()
}

/// Returns a further address for node 3. The cluster has claimed its port.
fn elsewhere(cluster: &Cluster) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 33], address(cluster, NODE_3).port()))
}

/// Returns the options of a client that knows only this address.
fn options_with(cluster: &Cluster, address: SocketAddr) -> ClientOptions {
    let options = ClientOptions::for_cluster(&cluster.config(NODE_1).cluster, &[address.to_string()]).unwrap();
    ClientOptions { deadline: PATIENCE, connect_timeout: PATIENCE, ..options }
}

/// Passes the connections of a listener to these targets, one to each. Then closes the listener.
fn forward(listener: TcpListener, targets: Vec<SocketAddr>) {
    std::thread::spawn(move || {
        for (target, near) in targets.into_iter().zip(listener.incoming()) {
            let (Ok(near), Ok(far)) = (near, TcpStream::connect(target)) else { return };
            for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                std::thread::spawn(move || {
                    let _ = std::io::copy(&mut from, &mut to);
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        }
    });
}

#[track_caller]
fn assert_all_answer(client: &mut Client) {
    let overview = Overview::collect(client, 0..1, PATIENCE);
    assert_eq!(overview.nodes.iter().filter(|node| node.answers()).count(), 3, "{:?}", overview.problems());
}

#[test]
fn clients_and_the_page_follow_a_moved_node() {
    let mut cluster = started("addresses-moved", stable());
    let outdated = ClientOptions { deadline: PATIENCE, connect_timeout: PATIENCE, ..cluster.client_options() };
    let mut running = Client::connect(options_with(&cluster, address(&cluster, NODE_1))).unwrap();
    assert!(submit(&mut running, b"before").is_committed());
    let moved = elsewhere(&cluster);
    cluster.kill(NODE_3).unwrap();
    for node in cluster.ids() {
        cluster.reconfigure(node, |config| config.members[2].client = moved.into()).unwrap();
    }
    for node in [NODE_1, NODE_2] {
        reload(&mut cluster, node, "loaded the addresses of node 3");
    }
    cluster.start(NODE_3).unwrap();
    wait_for("node 3 leads", || run(&cluster, &["transfer", "--shard", "0", "--to", "3"]).status.success());

    assert_all_answer(&mut Client::connect(outdated.clone()).unwrap());
    assert!(submit(&mut running, b"after").is_committed());
    Reader::open(outdated, NODE_3, ShardId(0), Index(1)).unwrap();
    await_page(&cluster, NODE_1, "/overview.json", 200, "3 of 3 nodes answer");
}

#[test]
fn load_balancer_serves_as_the_one_address() {
    let cluster = started("addresses-balancer", stable());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let options = options_with(&cluster, listener.local_addr().unwrap());
    // The client first finds node 1 there, and then node 2, to which it has a connection of its own.
    forward(listener, vec![address(&cluster, NODE_1), address(&cluster, NODE_2)]);
    let mut client = Client::connect(options).unwrap();
    assert_all_answer(&mut client);
    assert!(submit(&mut client, b"record").is_committed());
}

#[test]
fn refused_lifelines_are_reported_until_they_are_back() {
    let mut cluster = cluster("addresses-lifelines", &ClusterOptions { sealed: false, ..stable() });
    let listener =
        rustix::net::socket(rustix::net::AddressFamily::INET, rustix::net::SocketType::STREAM, None).unwrap();
    // A bound socket refuses connections until it listens.
    rustix::net::bind(&listener, &SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    let listener = TcpListener::from(listener);
    cluster.reconfigure(NODE_2, |config| config.members[2].client = listener.local_addr().unwrap().into()).unwrap();
    cluster.start_all().unwrap();
    assert_eq!(await_findings(&cluster, &[("no_lifeline", &[2])]).0, Some(0));
    wait_for("node 2 logs the cause", || cluster.log(NODE_2).contains("no lifeline to node 3"));
    rustix::net::listen(&listener, 8).unwrap();
    forward(listener, vec![address(&cluster, NODE_3); 100]);
    wait_for("the lifelines return", || cluster.log(NODE_2).contains("the lifelines to node 3 are back"));
    await_findings(&cluster, &[]);
}

#[test]
fn client_believes_the_majority_instead_of_the_first_node() {
    let mut cluster = cluster("addresses-odd", &ClusterOptions { lanes: 2, shards: 8, sealed: false, ..stable() });
    for node in [NODE_1, NODE_2] {
        cluster.reconfigure(node, |config| (config.lanes, config.shards) = (1, 4)).unwrap();
    }
    let mut pair = cluster.config(NODE_1).clone();
    pair.members.truncate(2);
    pair.dpdk.peers.retain(|peer| peer.id != NODE_3.0);
    plimsoll::Node::create(&pair, false).unwrap();
    cluster.start(NODE_3).unwrap();
    let odd = address(&cluster, NODE_3);
    let options = ClientOptions { members: vec![(NODE_3, odd.into())], ..options_with(&cluster, odd) };
    let mut early = Client::connect(options.clone()).unwrap();
    assert_eq!((early.lanes(), early.shards()), (2, 8));
    for node in [NODE_1, NODE_2] {
        cluster.start(node).unwrap();
    }
    assert!(submit(&mut early, b"record").is_committed());
    early.read_index(ShardId(3), PATIENCE).unwrap();
    let late = Client::connect(options).unwrap();
    assert_eq!((late.lanes(), late.shards()), (1, 4));
}
