//! An engine whose stream 0 is the topic `ledger`. Its stream 1 holds the watermark back.

use plimsoll::client::ring::{AttachOptions, Attachment};
use plimsoll::node::Node;
use plimsoll::types::{Acks, Epoch, Stamp, Timestamp};
use plimsoll::wire::client::{Outcome, Reply, StreamRequest};

use crate::harness::*;

pub(crate) struct Engine {
    streams: [Attachment; 2],
    _node: Node,
    pub(crate) cluster: Cluster,
}

impl Engine {
    pub(crate) fn shape(nodes: u32) -> ClusterOptions {
        let tune = |config: &mut Config| {
            (config.engine.streams, config.engine.epoch_grace_ms) = (true, 0);
            config.kafka.topics.insert("ledger".to_owned(), TopicConfig { streams: vec![0], ..TopicConfig::default() });
        };
        ClusterOptions { lanes: 2, tune, ..shape(nodes) }
    }

    pub(crate) fn start() -> Engine {
        Engine::start_in(create(&Engine::shape(1)))
    }

    /// Starts node 1, and lets it lead the streams. All other nodes must run.
    pub(crate) fn start_in(cluster: Cluster) -> Engine {
        let node = cluster.embed(NodeId(1)).unwrap();
        let (point, shards) = (node.attach_point(), [0, 1].map(ShardId));
        let streams =
            shards.map(|shard| Attachment::embedded(&point, AttachOptions::new(point.cluster(), shard, 7)).unwrap());
        let mut engine = Engine { streams, _node: node, cluster };
        if engine.cluster.ids().len() > 1 {
            for shard in shards {
                engine.transfer(shard, NodeId(1));
            }
        }
        for shard in shards {
            engine.request(0, StreamRequest::Register(shard));
        }
        engine
    }

    pub(crate) fn transfer(&self, shard: ShardId, node: NodeId) {
        wait_for(&self.cluster, "the transfer", || {
            let mut client = plimsoll::client::Client::connect(self.cluster.client_options()).ok()?;
            client.transfer(shard, node, CROWDED_PATIENCE).ok()
        });
    }

    /// Repeats a request until it is committed. Returns its index.
    fn commit<T>(&mut self, stream: usize, send: impl Fn(&mut Attachment) -> T) -> i64 {
        let (ring, mut index) = (&mut self.streams[stream], None);
        wait_for(&self.cluster, "the engine's request commits", || {
            send(ring);
            assert!(ring.wait(CROWDED_PATIENCE));
            ring.poll(|reply| {
                if let Reply::Outcome { outcome: Outcome::Committed { id, .. }, .. } = reply {
                    index = Some(id.index.0 as i64);
                }
            });
            index
        })
    }

    fn request(&mut self, stream: usize, request: StreamRequest) {
        self.commit(stream, |ring| ring.stream_request(request).unwrap());
    }

    pub(crate) fn submit(&mut self, epoch: u32, timestamp: u64, record: &[u8]) -> i64 {
        self.commit(0, |ring| ring.submit(record, Timestamp(timestamp), Epoch(epoch), Acks::Quorum).unwrap())
    }

    pub(crate) fn advance(&mut self, stream: usize, epoch: u32, timestamp: u64) {
        self.request(stream, StreamRequest::Advance(Stamp::new(Epoch(epoch), Timestamp(timestamp))));
    }

    /// Ends the epoch at the watermark, as after the death of the second thread.
    pub(crate) fn cut(&mut self, epoch: u32) {
        self.request(1, StreamRequest::CutEpoch(Epoch(epoch)));
    }
}
