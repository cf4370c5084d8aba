//! Clusters of three nodes, in this process or in their own, and rings that submit to them.

use std::time::Instant;

use plimsoll::client::Reader;
use plimsoll::client::ring::{AttachOptions, Attachment, RingError};
use plimsoll::local::{Cluster, ClusterOptions, relax_timeouts};
use plimsoll::node::{Config, Node};
use plimsoll::types::{Acks, Index, NodeId, ShardId, Stamp};
use plimsoll::wire::client::{Outcome, Reply};

use crate::{PATIENCE, cluster, options};

/// Small logs and little memory, so that many clusters fit on a machine.
pub(crate) fn small() -> ClusterOptions {
    ClusterOptions { nodes: 3, segment_mib: 16, capacity_mib: 1024, chunks: 8, ..ClusterOptions::default() }
}

/// Creates a cluster without starting its nodes. Its election timeout is longer than a busy machine delays a process.
fn relaxed(name: &str, shape: &ClusterOptions) -> Cluster {
    let mut cluster = cluster(name, shape);
    for id in cluster.ids() {
        cluster.reconfigure(id, relax_timeouts).unwrap();
    }
    cluster
}

/// Creates a cluster whose nodes are separate processes that accept engines.
pub(crate) fn cluster_with_sockets(name: &str, shape: ClusterOptions) -> Cluster {
    fn tune(config: &mut Config) {
        config.engine.socket = Some(config.data_dir.with_extension("engines"));
    }
    relaxed(name, &ClusterOptions { tune, ..shape })
}

/// Attaches an engine in this process to a node in another one.
pub(crate) fn connect(cluster: &Cluster, node: NodeId, session: u64) -> Attachment {
    let socket = cluster.config(node).engine.socket.as_deref().unwrap();
    Attachment::connect(socket, options(cluster, session)).unwrap()
}

/// Submits a record, and waits while the ring is full. Passes outcomes that arrive meanwhile to `each`.
pub(crate) fn submit(ring: &mut Attachment, bytes: &[u8], stamp: Stamp, mut each: impl FnMut(u64, Outcome)) -> u64 {
    loop {
        match ring.submit(bytes, stamp.timestamp, stamp.epoch, Acks::Quorum) {
            Ok(request) => return request.0,
            Err(RingError::Busy) => poll_outcomes(ring, &mut each),
            Err(error) => panic!("{error}"),
        }
    }
}

/// Waits for outcomes, and passes them to `each`.
pub(crate) fn poll_outcomes(ring: &mut Attachment, mut each: impl FnMut(u64, Outcome)) {
    assert!(ring.wait(PATIENCE), "{} without an outcome", ring.outstanding());
    ring.poll(|reply| match reply {
        Reply::Outcome { request, outcome } => each(request, outcome),
        other => panic!("{other:?}"),
    });
}

pub(crate) fn assert_committed(_: u64, outcome: Outcome) {
    assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
}

/// Submits records without stamps, and waits until all are committed.
pub(crate) fn submit_all(ring: &mut Attachment, records: &[Vec<u8>]) {
    for record in records {
        submit(ring, record, Stamp::ZERO, assert_committed);
    }
    while ring.outstanding() > 0 {
        poll_outcomes(ring, assert_committed);
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LogRecord {
    pub(crate) stamp: Stamp,
    pub(crate) session: u64,
    pub(crate) serial: u64,
    pub(crate) payload: Vec<u8>,
}

/// Reads the first `count` records of a node's log of shard 0.
pub(crate) fn read(cluster: &Cluster, node: NodeId, count: usize) -> Vec<LogRecord> {
    let mut found = Vec::new();
    read_until(cluster, node, |record| {
        found.push(record);
        found.len() == count
    });
    found
}

/// Returns all records in a leader's log. Submits one more record to find the end.
pub(crate) fn read_all(cluster: &Cluster, leader: NodeId, ring: &mut Attachment) -> Vec<LogRecord> {
    const END: &[u8] = b"the last one";
    submit_all(ring, &[END.to_vec()]);
    let mut found = Vec::new();
    read_until(cluster, leader, |record| {
        let is_end = record.payload == END;
        found.extend((!is_end).then_some(record));
        is_end
    });
    found
}

fn read_until(cluster: &Cluster, node: NodeId, mut take: impl FnMut(LogRecord) -> bool) {
    let mut reader = Reader::open(cluster.client_options(), node, ShardId(0), Index(1)).unwrap();
    loop {
        let record = reader.next_record(PATIENCE).unwrap().expect("the log ends too early");
        let found = LogRecord {
            stamp: Stamp::new(record.epoch, record.timestamp),
            session: record.session,
            serial: record.serial,
            payload: record.payload.to_vec(),
        };
        if take(found) {
            return;
        }
    }
}

/// A cluster whose nodes all run in this process.
pub(crate) struct EmbeddedNodes {
    pub(crate) cluster: Cluster,
    nodes: Vec<Option<Node>>,
}

impl EmbeddedNodes {
    pub(crate) fn start(name: &str, shape: &ClusterOptions) -> EmbeddedNodes {
        let cluster = relaxed(name, shape);
        let nodes = cluster.ids().iter().map(|_| None).collect();
        let mut nodes = EmbeddedNodes { cluster, nodes };
        nodes.start_all();
        nodes
    }

    pub(crate) fn start_all(&mut self) {
        for (node, id) in self.nodes.iter_mut().zip(1..) {
            node.get_or_insert_with(|| self.cluster.embed(NodeId(id)).unwrap());
        }
    }

    pub(crate) fn node(&self, id: NodeId) -> &Node {
        self.nodes[id.0 as usize - 1].as_ref().unwrap()
    }

    pub(crate) fn take_node(&mut self, id: NodeId) -> Node {
        self.nodes[id.0 as usize - 1].take().unwrap()
    }

    pub(crate) fn running(&self) -> Vec<NodeId> {
        self.cluster.ids().into_iter().filter(|id| self.nodes[id.0 as usize - 1].is_some()).collect()
    }

    /// Requests the stop of all nodes before it waits for each, so that none can transfer its leadership.
    pub(crate) fn stop_all(&mut self) {
        let nodes: Vec<Node> = self.nodes.iter_mut().filter_map(Option::take).collect();
        nodes.iter().for_each(|node| node.stopper().stop());
        nodes.into_iter().for_each(|node| node.wait().unwrap());
    }

    pub(crate) fn attach(&self, id: NodeId, shard: u32, session: u64) -> Attachment {
        let options = AttachOptions { shard: ShardId(shard), ..options(&self.cluster, session) };
        Attachment::embedded(&self.node(id).attach_point(), options).unwrap()
    }

    /// Waits until a node leads shard 0 and has committed an entry.
    pub(crate) fn leader(&self) -> NodeId {
        let rings = self.running().into_iter().map(|id| (id, self.attach(id, 0, u64::MAX)));
        let mut rings: Vec<_> = rings.collect();
        let until = Instant::now() + PATIENCE;
        loop {
            for (id, ring) in &mut rings {
                assert!(Instant::now() < until, "no leader");
                ring.status().unwrap();
                assert!(ring.wait(PATIENCE));
                let mut leads = false;
                ring.poll(|reply| {
                    let Reply::Status { status, .. } = reply else { panic!("{reply:?}") };
                    leads = status.leader == Some(*id) && status.commit > Index(0);
                });
                if leads {
                    return *id;
                }
            }
        }
    }
}
