//! A node embedded in a program that holds it and does other work must behave like a node in its own process.
#![allow(clippy::unwrap_used)]

mod support;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::path::Path;

use plimsoll::checkpoint::CheckpointStore;
use plimsoll::config::LinkKind;
use plimsoll::limits::FRAME_HEADER_BYTES;
use plimsoll::local::{Cluster, ClusterOptions};
use plimsoll::node::{Config, Node};
use plimsoll::types::{ClusterId, Index, LaneId, NodeId, StoreId};
use plimsoll::wire::datagram::{self, Body, SessionHeader, SessionParameters};
use plimsoll::wire::frame::ROW_BYTES;
use plimsoll::wire::hello::{Extensions, GREETING_BYTES, Greeting, Hello, HelloError};

use crate::support::{PATIENCE, cluster_dir, temp_dir, wait_for};

/// Creates a cluster without starting its nodes. It reserves their directories and ports until it is dropped.
fn cluster(name: &str, nodes: u32, links: &[LinkKind]) -> Cluster {
    let shape = ClusterOptions {
        nodes,
        segment_mib: 8,
        capacity_mib: 64,
        chunks: 4,
        links: links.to_vec(),
        ..ClusterOptions::default()
    };
    Cluster::new(Path::new(env!("CARGO_BIN_EXE_plimsoll")), &cluster_dir(name), &shape).unwrap()
}

/// A node remembers its peers' stores, so that after a restart it can reject a peer that lost its log. It must save
/// them while it runs: a program that only holds the node may be killed at any time.
#[test]
fn embedded_node_saves_peer_stores_while_running() {
    let cluster = cluster("embedded-stores", 2, &[LinkKind::Tcp]);
    cluster.create().unwrap();
    let configs = [1, 2].map(|id| cluster.config(NodeId(id)).clone());
    let [one, two] = configs.clone().map(|config| std::thread::spawn(move || Node::start(config).unwrap()));
    let nodes = [one.join().unwrap(), two.join().unwrap()];
    let is_saved = |config: &Config| config.data_dir.join("peers.toml").exists();
    wait_for("the running nodes save their peers", || configs.iter().all(is_saved));
    for node in nodes {
        node.stopper().stop();
        node.wait().unwrap();
    }
    assert!(configs.iter().all(is_saved), "not saved when the nodes stopped");
}

fn hello_of_one(store: u64, config: &Config) -> Greeting {
    Greeting::Hello(Hello {
        cluster: config.cluster_id(),
        node: Some(NodeId(1)),
        store: StoreId(store),
        to: Some(NodeId(2)),
        lane: LaneId(0),
        lanes: 1,
        extensions: Extensions::CLIENT,
    })
}

fn greet_over_tcp(address: SocketAddr, hello: &Greeting) -> (TcpStream, Greeting) {
    let mut socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    socket.write_all(&hello.encode()).unwrap();
    let mut answer = [0; FRAME_HEADER_BYTES + ROW_BYTES];
    socket.read_exact(&mut answer).unwrap();
    let answer = Greeting::decode(&answer).unwrap();
    (socket, answer)
}

fn greet_by_datagram(address: SocketAddr, hello: Greeting) -> Greeting {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.set_read_timeout(Some(PATIENCE)).unwrap();
    let body = Body::Hello(SessionParameters { session: 5, datagram_bytes_max: 1472, received_bytes: 0 }, hello);
    let mut drawn = [0; datagram::NACK_BYTES_MAX];
    let drawn_bytes = datagram::encode_body(&body, &mut drawn);
    let head = datagram::encode_header(SessionHeader { session: 0, number: 0, limit: 200 }, &body);
    socket.send_to(&[&head[..], &drawn[..drawn_bytes]].concat(), address).unwrap();
    let mut bytes = [0; 2048];
    let count = socket.recv(&mut bytes).unwrap();
    match datagram::decode(&bytes[..count]).unwrap() {
        (_, Body::Welcome(_, greeting) | Body::Reject(greeting)) => greeting,
        (_, other) => panic!("{other:?}"),
    }
}

#[test]
fn peer_that_lost_its_log_is_rejected_over_every_link() {
    assert_eq!(GREETING_BYTES, FRAME_HEADER_BYTES + ROW_BYTES);
    let cluster = cluster("embedded-links", 3, &[LinkKind::Udp, LinkKind::Tcp]);
    let config = cluster.config(NodeId(2));
    let address = config.own_member().unwrap().peer.socket_addr().unwrap();
    let run = |check: &dyn Fn()| {
        let node = Node::start(config.clone()).unwrap();
        check();
        node.stopper().stop();
        node.wait().unwrap();
    };
    run(&|| {
        // A first start with the wrong data directory has no effect: the peer is not bound to it.
        for store in [333, 111] {
            let (_socket, answer) = greet_over_tcp(address, &hello_of_one(store, config));
            assert!(matches!(answer, Greeting::Welcome(_)), "{answer:?}");
        }
    });
    let known = "[[peer]]\nnode = 1\nstore = \"000000000000006f\"\n";
    std::fs::write(config.data_dir.join("peers.toml"), known).unwrap();
    run(&|| {
        let rejected = Greeting::Reject(HelloError::Store { expected: StoreId(111), found: StoreId(222) });
        let (_socket, answer) = greet_over_tcp(address, &hello_of_one(222, config));
        assert_eq!(answer, rejected, "over TCP");
        assert_eq!(greet_by_datagram(address, hello_of_one(222, config)), rejected, "over UDP");
    });
}

#[test]
fn program_that_saves_a_checkpoint_itself_fails_for_a_missing_slash() {
    let store = temp_dir();
    let writer = CheckpointStore::new(store.path().to_owned()).begin(ClusterId(7), vec![Index(1)]).unwrap();
    let stray = format!("{}db", writer.path().display());
    std::fs::write(writer.path().join("version"), "1").unwrap();
    std::fs::write(&stray, "rows").unwrap();
    assert!(writer.save().unwrap_err().to_string().contains(&format!("{stray} lies outside")));
}
