//! A node with two lanes, one of which fails.
#![allow(clippy::unwrap_used)]

use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use rustix::net::{self, AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketType};

use super::store::identity::DataDir;
use super::*;
use crate::client::ring::{AttachOptions, Attachment, RingError};
use crate::config::{Member, MemberRole};
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, RING_BYTES_MIN};
use crate::support::{PATIENCE, TempDir, temp_dir};
use crate::types::{Acks, Epoch, NodeId, ShardId, Timestamp};
use crate::wire::attach::{AttachHello, AttachRejection, PATH_BYTES_MAX, REPLY_BYTES, decode_reply};

const FAILING: LaneId = LaneId(1);

/// The lanes that are to panic, with the data directories of their nodes.
static DOOMED: Mutex<Vec<(PathBuf, LaneId)>> = Mutex::new(Vec::new());

/// Called by every lane in every turn.
pub(super) fn panic_if_doomed(data_dir: &Path, lane: LaneId) {
    let doomed = DOOMED.lock().unwrap_or_else(PoisonError::into_inner);
    let is_doomed = doomed.iter().any(|(node, doomed)| node == data_dir && *doomed == lane);
    drop(doomed);
    assert!(!is_doomed, "planned by the test");
}

/// A cluster of one node with two lanes of one shard each. Dropping it removes its files.
struct SingleNode {
    node: Option<Node>,
    config: Config,
    directory: TempDir,
}

impl SingleNode {
    fn start(name: &str) -> SingleNode {
        let directory = temp_dir();
        let (peer, client) = (two_ports(), two_ports());
        let member = Member { id: 1, peer: peer.into(), client: client.into(), kafka: None, role: MemberRole::Voter };
        let mut config = Config::new(name, NodeId(1), directory.path().join("data"), vec![member]);
        (config.lanes, config.shards) = (2, 2);
        config.log.segment_mib = 8;
        config.log.capacity_mib = Some(64);
        config.memory.buffer_mib = 16;
        config.cpu.shared = true;
        config.engine.socket = Some(directory.path().join("socket"));
        Node::create_empty(&config, false).unwrap();
        let node = Node::start(config.clone()).unwrap();
        SingleNode { node: Some(node), config, directory }
    }

    fn node(&self) -> &Node {
        self.node.as_ref().unwrap()
    }

    fn attach(&self, shard: u32) -> Attachment {
        let options = AttachOptions::new(self.config.cluster_id(), ShardId(shard), 7);
        Attachment::embedded(&self.node().attach_point(), options).unwrap()
    }

    /// Waits until the healthy lane has stopped by itself. Returns the reason why the node stopped.
    fn wait_for_failure(mut self, healthy: &mut Attachment) -> NodeError {
        await_end(healthy);
        let error = healthy.reserve(8).map(|_| ()).unwrap_err();
        assert!(error.to_string().contains("it has stopped"), "{error}");
        let options = AttachOptions::new(self.config.cluster_id(), ShardId(0), 8);
        let why = self.node.take().unwrap().wait().unwrap_err();
        assert!(!self.directory.path().join("socket").exists(), "the socket still exists");
        // The failed node leaves nothing behind that prevents the next start.
        let next = Node::start(self.config.clone()).unwrap();
        let attach_point = next.attach_point();
        drop(next);
        let rejected = Attachment::embedded(&attach_point, options).unwrap_err();
        assert!(matches!(rejected, AttachError::Rejected(AttachRejection::Stopping)), "{rejected}");
        DataDir::open(&self.config, EmptyDirectory::Joins).expect("a dropped node has unlocked its directory");
        why
    }
}

/// Waits until the lane of an attachment has ended.
#[track_caller]
fn await_end(engine: &mut Attachment) {
    let until = Instant::now() + PATIENCE;
    while engine.is_attached() {
        assert!(Instant::now() < until, "the lane still runs");
        engine.wait(PATIENCE);
        engine.poll(|_| ());
    }
}

/// The first of two consecutive free ports.
fn two_ports() -> SocketAddr {
    loop {
        let first = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let next = SocketAddr::new(first.ip(), first.port().saturating_add(1));
        if next != first && TcpListener::bind(next).is_ok() {
            return first;
        }
    }
}

#[test]
fn disk_failure_stops_the_node() {
    let alone = SingleNode::start("disk");
    let (mut healthy, mut failing) = (alone.attach(0), alone.attach(1));
    // The current segment stays writable, but no new one can be created.
    let lane_directory = alone.config.log_directory(FAILING);
    let away = alone.directory.path().join("away");
    std::fs::rename(&lane_directory, &away).unwrap();
    // A node would wait for a directory that is only missing.
    std::fs::write(&lane_directory, "").unwrap();
    let record = [7; ENTRY_PAYLOAD_BYTES_MAX / 2];
    let until = Instant::now() + PATIENCE;
    loop {
        assert!(Instant::now() < until, "the disk does not fail");
        match failing.submit(&record, Timestamp(1), Epoch(1), Acks::Quorum) {
            Ok(_) => {}
            Err(RingError::Busy) => assert!(failing.wait(PATIENCE)),
            Err(RingError::Ended(_)) => break,
            Err(error) => panic!("{error}"),
        }
        failing.poll(|_| ());
    }
    std::fs::remove_file(&lane_directory).unwrap();
    std::fs::rename(&away, &lane_directory).unwrap();
    match alone.wait_for_failure(&mut healthy) {
        NodeError::Disk { lane: FAILING, error } => assert!(error.location.contains("lane-0001"), "{error}"),
        other => panic!("{other}"),
    }
}

#[test]
fn lane_panic_stops_the_node() {
    let alone = SingleNode::start("panic");
    let (mut healthy, mut failing) = (alone.attach(0), alone.attach(1));
    let doomed = (alone.config.data_dir.clone(), FAILING);
    DOOMED.lock().unwrap().push(doomed.clone());
    alone.node().stopper().attach_queues[usize::from(FAILING.0)].waker().wake();
    await_end(&mut failing);
    DOOMED.lock().unwrap().retain(|other| *other != doomed);
    assert_eq!(alone.wait_for_failure(&mut healthy), NodeError::Panicked { lane: FAILING });
}

#[test]
fn engines_attach_beside_silent_connections() {
    let alone = SingleNode::start("attach");
    let path = SocketAddrUnix::new(alone.directory.path().join("socket")).unwrap();
    let connect = || {
        let socket = net::socket(AddressFamily::UNIX, SocketType::SEQPACKET, None).unwrap();
        net::connect(&socket, &path).unwrap();
        socket
    };
    let _silent: Vec<_> = (0..100).map(|_| connect()).collect();
    let engines: Vec<_> = (1..=100)
        .map(|session| {
            let (submit_bytes, completion_bytes) = (RING_BYTES_MIN as u64, RING_BYTES_MIN as u64);
            let (cluster, shard) = (alone.config.cluster_id(), ShardId(0));
            let hello = AttachHello { cluster, shard, session, submit_bytes, completion_bytes };
            let socket = connect();
            net::send(&socket, &hello.encode(), SendFlags::NOSIGNAL).unwrap();
            socket
        })
        .collect();
    for engine in engines {
        let mut answer = [0; REPLY_BYTES + PATH_BYTES_MAX];
        let (len_bytes, _) = net::recv(&engine, &mut answer, RecvFlags::empty()).unwrap();
        assert!(matches!(decode_reply(&answer[..len_bytes]), Ok(Ok(path)) if path.ends_with(b"checkpoints")));
    }
}
