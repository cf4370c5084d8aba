//! An engine on three nodes of this process.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use plimsoll::client::ring::{Attachment, EngineStream, Replica, StreamEvent};
use plimsoll::local::ClusterOptions;
use plimsoll::node::Config;
use plimsoll::raft::Role;
use plimsoll::types::{NodeId, ShardId, Stamp};
use plimsoll::watermark::table::WatermarkTable;
use plimsoll::wire::client::{Outcome, StreamRequest};

use crate::PATIENCE;
use crate::nodes::{EmbeddedNodes, small, submit};
use crate::streams::is_committed;
use crate::support::wait_for;

/// Each running node has a stream for each shard, and a replica.
pub(crate) struct Trio {
    pub(crate) nodes: EmbeddedNodes,
    pub(crate) clients: BTreeMap<NodeId, NodeClients>,
    /// The events of the running nodes.
    pub(crate) events: Vec<(NodeId, ShardId, StreamEvent)>,
    shards: u32,
    deferred_bytes_max: usize,
}

pub(crate) struct NodeClients {
    pub(crate) streams: Vec<EngineStream>,
    pub(crate) replica: Replica,
    pub(crate) replayed: Vec<(ShardId, Stamp, Vec<u8>)>,
}

impl Trio {
    /// Starts nodes with shards on at most two lanes. `deferred_bytes_max` bounds each replica's queues.
    pub(crate) fn start(name: &str, shards: u32, deferred_bytes_max: usize) -> Trio {
        let tune = |config: &mut Config| config.engine.streams = true;
        let nodes =
            EmbeddedNodes::start(name, &ClusterOptions { lanes: shards.min(2) as u16, shards, tune, ..small() });
        let mut client = plimsoll::Client::connect(nodes.cluster.client_options()).unwrap();
        for shard in 0..shards {
            // A read index waits until all nodes have joined. Before that, the leader takes no record.
            client.read_index(ShardId(shard), PATIENCE).unwrap();
        }
        let mut engine = Trio { nodes, clients: BTreeMap::new(), events: Vec::new(), shards, deferred_bytes_max };
        engine.start_stopped();
        engine.poll_until("every shard has a leader", |engine| (0..shards).all(|shard| engine.leader(shard).is_some()));
        engine
    }

    /// Starts the nodes that do not run, and attaches to them.
    pub(crate) fn start_stopped(&mut self) {
        self.nodes.start_all();
        let Trio { nodes, shards, deferred_bytes_max, .. } = self;
        for id in nodes.running() {
            self.clients.entry(id).or_insert_with(|| NodeClients {
                streams: (0..*shards).map(|shard| EngineStream::new(nodes.attach(id, shard, 7))).collect(),
                replica: Replica::new((0..*shards).map(|shard| nodes.attach(id, shard, 8)), *deferred_bytes_max),
                replayed: Vec::new(),
            });
        }
    }

    pub(crate) fn stop_node(&mut self, id: NodeId) {
        let node = self.nodes.take_node(id);
        node.stopper().stop();
        node.wait().unwrap();
        self.clients.remove(&id);
        self.events.retain(|(of, ..)| *of != id);
    }

    pub(crate) fn poll(&mut self) {
        for (id, client) in &mut self.clients {
            let NodeClients { streams, replica, replayed } = client;
            for (stream, shard) in streams.iter_mut().zip(0..) {
                stream.poll(|event| self.events.push((*id, ShardId(shard), event)));
            }
            replica.poll(|shard, stamp, bytes| replayed.push((shard, stamp, bytes.into()))).unwrap();
        }
    }

    pub(crate) fn poll_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Trio) -> bool) {
        let until = Instant::now() + PATIENCE;
        while !is_done(self) {
            assert!(Instant::now() < until, "{what}: {:?}", self.events);
            self.poll();
            std::thread::yield_now();
        }
    }

    pub(crate) fn leader(&self, shard: u32) -> Option<NodeId> {
        self.find(|client| client.role_is(shard, Role::Leader))
    }

    /// Returns the node that accepts records of this shard.
    pub(crate) fn accepting_node(&self, shard: u32) -> Option<NodeId> {
        self.find(|client| client.streams[shard as usize].may_submit())
    }

    fn find(&self, matches: impl Fn(&NodeClients) -> bool) -> Option<NodeId> {
        self.clients.iter().find(|(_, client)| matches(client)).map(|(id, _)| *id)
    }

    pub(crate) fn attachment(&mut self, id: NodeId, shard: u32) -> &mut Attachment {
        self.clients.get_mut(&id).unwrap().streams[shard as usize].attachment()
    }

    /// Registers streams, and waits until they accept records.
    pub(crate) fn register(&mut self, shards: Range<u32>) {
        for shard in shards.clone() {
            // A new leader may be busy, or leadership may have changed.
            wait_for("the stream is registered", || {
                is_committed(self.request(0, StreamRequest::Register(ShardId(shard))))
            });
        }
        self.poll_until("all are open", |engine| shards.clone().all(|shard| engine.accepting_node(shard).is_some()));
    }

    pub(crate) fn request(&mut self, shard: u32, request: StreamRequest) -> Outcome {
        self.poll_until("the shard has a leader", |engine| engine.leader(shard).is_some());
        let leader = self.leader(shard).unwrap();
        let request = self.attachment(leader, shard).stream_request(request).unwrap().0;
        self.outcome(leader, shard, request)
    }

    pub(crate) fn submit(&mut self, shard: u32, stamp: Stamp, bytes: &[u8]) -> Outcome {
        let leader = self.leader(shard).unwrap();
        let request = submit(self.attachment(leader, shard), bytes, stamp, |_, _| ());
        self.outcome(leader, shard, request)
    }

    pub(crate) fn commit(&mut self, shard: u32, stamp: Stamp, bytes: &[u8]) {
        let outcome = self.submit(shard, stamp, bytes);
        assert!(
            matches!(outcome, Outcome::Committed { timestamp, .. } if timestamp == stamp.timestamp),
            "{stamp}: {outcome:?}"
        );
    }

    fn outcome(&mut self, node: NodeId, shard: u32, request: u64) -> Outcome {
        let mut found = None;
        self.poll_until("an outcome", |engine| {
            found = engine.events.iter().find_map(|event| match *event {
                (at, of, StreamEvent::Completed { request: ended, outcome }) if (at, of.0) == (node, shard) => {
                    (ended.0 == request).then_some(outcome)
                }
                _ => None,
            });
            found.is_some()
        });
        found.unwrap()
    }

    /// Waits until every node's table, streams and replica have exactly this watermark.
    pub(crate) fn await_watermark(&mut self, stamp: Stamp) {
        self.poll_until("every node has the watermark", |engine| {
            let tables = engine.watermark_tables();
            let mut clients = engine.clients.values();
            tables.iter().all(|table| table.watermark() == stamp)
                && clients.all(|client| {
                    let mut streams = client.streams.iter();
                    client.replica.watermark() == stamp && streams.all(|stream| stream.watermark() == stamp)
                })
        });
    }

    /// Waits until every node knows that a stream has reached this stamp.
    pub(crate) fn await_position(&mut self, shard: u32, stamp: Stamp) {
        self.poll_until("every node knows the stream's position", |engine| {
            let tables = engine.watermark_tables();
            tables.iter().all(|table| table.vector().contains(&(ShardId(shard), stamp)))
        });
    }

    fn watermark_tables(&self) -> Vec<Arc<WatermarkTable>> {
        let ids = self.nodes.running().into_iter();
        ids.map(|id| self.nodes.node(id).watermarks().unwrap()).collect()
    }

    /// Returns every watermark that any stream reported, sorted and without duplicates.
    pub(crate) fn watermarks(&self) -> Vec<Stamp> {
        let mut found: Vec<Stamp> = self
            .events
            .iter()
            .filter_map(|event| match event {
                (_, _, StreamEvent::Watermark(stamp)) => Some(*stamp),
                _ => None,
            })
            .collect();
        found.sort();
        found.dedup();
        found
    }

    pub(crate) fn stop(mut self) {
        self.clients.clear();
        self.nodes.stop_all();
    }
}

impl NodeClients {
    fn role_is(&self, shard: u32, role: Role) -> bool {
        self.streams[shard as usize].role().is_some_and(|is| is.role == role)
    }
}
