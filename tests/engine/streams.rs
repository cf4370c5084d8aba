//! An engine's streams on a real node: registration, the watermark, rejected stamps, and epochs.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use plimsoll::client::ring::Attachment;
use plimsoll::log::record::records as records_of;
use plimsoll::node::Node;
use plimsoll::raft::Role;
use plimsoll::types::{Stamp, Term};
use plimsoll::watermark::ControlRecord;
use plimsoll::watermark::replay::ReplayQueue;
use plimsoll::watermark::table::WatermarkTable;
use plimsoll::wire::client::{StreamRequest, StreamStatus};

use crate::cluster;
use crate::*;

const LANES: u16 = 2;

/// A node with two lanes, whose shards are streams, and an attachment to each of two shards.
pub(crate) struct Engine {
    pub(crate) cluster: Cluster,
    pub(crate) node: Node,
    pub(crate) watermarks: Arc<WatermarkTable>,
    pub(crate) streams: [StreamClient; 2],
}

/// One stream, as an engine's thread uses it.
pub(crate) struct StreamClient {
    pub(crate) ring: Attachment,
    pub(crate) status: StreamStatus,
    /// The last live stamp of each closed epoch, as reported.
    pub(crate) ends: Vec<Stamp>,
}

impl Engine {
    /// Starts a node with three shards, and attaches to the first two.
    pub(crate) fn start(name: &str) -> Engine {
        Engine::start_with(name, 3, [0, 1].map(ShardId))
    }

    pub(crate) fn start_with(name: &str, shards: u32, attached: [ShardId; 2]) -> Engine {
        let tune = |config: &mut Config| {
            config.engine.streams = true;
            config.engine.socket = Some(config.data_dir.with_extension("engines"));
            // The engine of these tests always ends an epoch itself.
            config.engine.epoch_grace_ms = 60_000;
        };
        let shape = ClusterOptions {
            nodes: 1,
            lanes: LANES,
            shards,
            segment_mib: 16,
            capacity_mib: 128,
            chunks: 8,
            admin: true,
            tune,
            ..ClusterOptions::default()
        };
        let cluster = cluster(name, &shape);
        let node = cluster.embed(NODE).unwrap();
        let attach_point = node.attach_point();
        let streams = attached.map(|shard| {
            let options = AttachOptions { shard, ..options(&cluster, 7) };
            let mut ring = Attachment::embedded(&attach_point, options).unwrap();
            await_leader(&mut ring);
            StreamClient { ring, status: initial_status(shard), ends: Vec::new() }
        });
        let watermarks = node.watermarks().unwrap();
        Engine { cluster, node, watermarks, streams }
    }

    pub(crate) fn register(&mut self) {
        for shard in [0, 1].map(|at| self.streams[at].status.shard) {
            let outcome = self.streams[0].request(StreamRequest::Register(shard));
            assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
        }
        for stream in &mut self.streams {
            stream.ring.subscribe().unwrap();
            stream.await_status(|status| status.takes_records);
        }
    }

    pub(crate) fn stop(self) {
        drop(self.streams);
        self.node.stopper().stop();
        self.node.wait().unwrap();
        drop(self.cluster);
    }
}

fn initial_status(shard: ShardId) -> StreamStatus {
    StreamStatus {
        shard,
        role: Role::Follower,
        term: Term(0),
        leader: None,
        epoch: Epoch(0),
        open: false,
        takes_records: false,
        closing: false,
        release_due: false,
        watermark: Stamp::ZERO,
        stands_at: Timestamp(0),
    }
}

impl StreamClient {
    /// Polls until `is_done` returns true for the last outcome and status.
    fn wait_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Option<Outcome>, &StreamStatus) -> bool) {
        let until = Instant::now() + PATIENCE;
        let mut ended = None;
        while !is_done(&mut ended, &self.status) {
            assert!(Instant::now() < until, "{what}: {:?}", self.status);
            self.ring.wait(PATIENCE);
            self.ring.poll(|reply| match reply {
                Reply::Outcome { outcome, .. } => ended = Some(outcome),
                Reply::Stream { status, .. } => {
                    let is_reported = (0..).map(Epoch).zip(&self.ends).all(|(epoch, end)| end.epoch == epoch);
                    assert!(is_reported && self.ends.len() == status.epoch.0 as usize, "{status:?}: {:?}", self.ends);
                    self.status = status;
                }
                Reply::EpochClosed { last, .. } => self.ends.push(last),
                other => panic!("{other:?}"),
            });
        }
    }

    fn outcome(&mut self) -> Outcome {
        let mut outcome = None;
        self.wait_until("no outcome", |ended, _| {
            outcome = *ended;
            outcome.is_some()
        });
        outcome.unwrap()
    }

    pub(crate) fn request(&mut self, request: StreamRequest) -> Outcome {
        self.ring.stream_request(request).unwrap();
        self.outcome()
    }

    pub(crate) fn submit(&mut self, epoch: u32, timestamp: u64) -> Outcome {
        self.ring.submit(b"an entry", Timestamp(timestamp), Epoch(epoch), Acks::Quorum).unwrap();
        self.outcome()
    }

    fn await_status(&mut self, is_expected: impl Fn(&StreamStatus) -> bool) {
        self.wait_until("the expected status was not reported", |_, status| is_expected(status));
    }
}

pub(crate) fn is_committed(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Committed { .. })
}

pub(crate) fn at(epoch: u32, timestamp: u64) -> Stamp {
    Stamp::new(Epoch(epoch), Timestamp(timestamp))
}

fn metrics(cluster: &Cluster) -> String {
    let mut socket = TcpStream::connect(cluster.config(NODE).admin.listen.unwrap()).unwrap();
    socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: node\r\n\r\n").unwrap();
    let mut response = String::new();
    socket.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
    response
}

#[test]
fn watermark_follows_the_slower_stream_across_lanes() {
    let mut engine = Engine::start("streams");
    assert!(!metrics(&engine.cluster).contains("plimsoll_watermark_timestamp"), "no stream is registered yet");
    assert_eq!(engine.streams[1].submit(0, 5), Outcome::Unregistered);
    engine.register();
    let Engine { streams: [first, second], watermarks, cluster, .. } = &mut engine;
    assert!(is_committed(first.submit(0, 10)));
    assert_eq!(watermarks.watermark(), Stamp::ZERO, "stream 1 has no record yet");
    assert!(is_committed(second.submit(0, 7)));
    // A lane publishes the stream's position before it reports the commit.
    assert_eq!(watermarks.watermark(), at(0, 7));
    assert_eq!(watermarks.vector(), [(ShardId(0), at(0, 10)), (ShardId(1), at(0, 7))]);
    first.await_status(|status| status.watermark == at(0, 7));
    let metrics = metrics(cluster);
    for line in [
        "plimsoll_streams_registered 2",
        "plimsoll_epoch_open 0",
        "plimsoll_watermark_epoch 0",
        "plimsoll_watermark_timestamp 7",
        "plimsoll_engines_attached{lane=\"0\"} 1",
        "plimsoll_engines_attached{lane=\"1\"} 1",
    ] {
        assert_eq!(metrics.lines().filter(|found| *found == line).count(), 1, "{line}:\n{metrics}");
    }

    assert_eq!(second.submit(0, 7), Outcome::Behind { last: at(0, 7) });
    assert_eq!(second.submit(1, 8), Outcome::EpochClosed { open: Epoch(0) });
    assert_eq!(second.submit(0, u64::MAX), Outcome::Invalid);
    assert!(is_committed(second.request(StreamRequest::Advance(at(0, 30)))));
    assert_eq!(watermarks.watermark(), at(0, 10));
    assert_eq!(second.submit(0, 30), Outcome::Behind { last: at(0, 30) });
    // Records without a stamp are not part of a stream, and are accepted as usual.
    assert!(is_committed(second.submit(0, 0)));
    assert!(is_committed(second.request(StreamRequest::EndOfStream)));
    assert!(is_committed(first.submit(0, 99)));
    assert_eq!(watermarks.watermark(), at(0, 99));
    engine.stop();
}

#[test]
fn epoch_ends_in_every_stream_before_the_next_one_opens() {
    let mut engine = Engine::start("streams-epoch");
    engine.register();
    let Engine { streams: [first, second], watermarks, .. } = &mut engine;
    assert!(is_committed(first.submit(0, 10)));
    assert!(is_committed(second.submit(0, 12)));
    assert!(is_committed(second.request(StreamRequest::EndOfEpoch(Epoch(0)))));
    assert_eq!(second.submit(0, 13), Outcome::EpochClosed { open: Epoch(0) });
    // Regression: a node that was behind in the registry's log reported an ended epoch as open.
    second.await_status(|status| status.epoch == Epoch(0) && !status.open);
    assert!(!second.status.takes_records);
    // The other stream's engine is asked to end the epoch, and does so before its timeout.
    first.await_status(|status| status.closing);
    assert!(first.status.open && !first.status.takes_records, "no new transactions may begin");
    assert!(is_committed(first.submit(0, 14)), "records of earlier transactions are accepted");
    assert!(is_committed(first.request(StreamRequest::EndOfEpoch(Epoch(0)))));
    first.await_status(|status| status.epoch == Epoch(1));
    second.await_status(|status| status.epoch == Epoch(1) && status.open);
    first.await_status(|status| status.takes_records);
    second.await_status(|status| status.takes_records);
    assert_eq!([&first.ends[..], &second.ends[..]], [[at(0, u64::MAX)]; 2], "no record is dead");
    assert_eq!(watermarks.open_epoch(), Epoch(1));
    assert_eq!(watermarks.watermark(), at(1, 0), "all of epoch 0 lives, and epoch 1 is empty");
    assert_eq!(first.submit(0, 15), Outcome::EpochClosed { open: Epoch(1) });
    assert!(is_committed(first.submit(1, 3)));
    assert!(is_committed(second.submit(1, 4)));
    assert_eq!(watermarks.watermark(), at(1, 3));
    engine.stop();
}

/// An engine's thread died with transactions that others may have read. Its successor reports that.
#[test]
fn successor_of_a_dead_thread_cuts_the_epoch() {
    let mut engine = Engine::start("streams-cut");
    engine.register();
    let Engine { cluster, node, streams: [first, second], watermarks } = &mut engine;
    assert!(is_committed(first.submit(0, 10)));
    assert!(is_committed(second.submit(0, 12)));
    // The dead thread had also begun transactions 13 and 14, and this one may have read their writes.
    assert!(is_committed(first.submit(0, 20)));
    let options = AttachOptions { shard: ShardId(1), ..options(cluster, 8) };
    second.ring = Attachment::embedded(&node.attach_point(), options).unwrap();
    second.status = initial_status(ShardId(1));
    assert!(is_committed(second.request(StreamRequest::CutEpoch(Epoch(0)))));
    // Its remaining records are too late, before the epoch is closed and after.
    assert_eq!(second.submit(0, 13), Outcome::EpochClosed { open: Epoch(0) });
    second.ring.subscribe().unwrap();
    first.await_status(|status| status.closing);
    assert!(is_committed(first.submit(0, 21)));
    assert!(is_committed(first.request(StreamRequest::EndOfEpoch(Epoch(0)))));
    first.await_status(|status| status.epoch == Epoch(1));
    second.await_status(|status| status.epoch == Epoch(1));
    assert_eq!(second.submit(0, 14), Outcome::EpochClosed { open: Epoch(1) });
    assert!(is_committed(second.submit(1, 1)));
    assert!(is_committed(first.submit(1, 2)));
    assert_eq!(watermarks.watermark(), at(1, 1));
    assert_eq!([&first.ends[..], &second.ends[..]], [[at(0, 12)]; 2], "the epoch ends where stream 1 was cut");
    let (lived, dead) = replayed(first, second);
    assert_eq!(lived, [at(0, 10), at(0, 12), at(1, 1)]);
    assert_eq!(dead, 2, "20 and 21 follow the lost transactions");
    engine.stop();
}

/// Replays both logs. Returns the stamps of live records and the number of dead ones.
fn replayed(first: &mut StreamClient, second: &mut StreamClient) -> (Vec<Stamp>, u64) {
    let mut replay = ReplayQueue::new(1 << 20);
    for (shard, stream) in [(ShardId(1), second), (ShardId(0), first)] {
        let mut controls = Vec::new();
        stream.ring.read(Index(1), 1 << 20, false).unwrap();
        while controls.is_empty() {
            assert!(stream.ring.wait(PATIENCE), "the log does not arrive");
            stream.ring.poll(|reply| {
                if let Reply::Records { records, .. } = reply {
                    let headers = records_of(records).map(|record| record.unwrap().header);
                    controls.extend(headers.filter_map(|header| ControlRecord::decode(&header).unwrap()));
                }
            });
        }
        controls.iter().for_each(|control| replay.push(shard, control, b"an entry").unwrap());
    }
    let mut lived = Vec::new();
    replay.drain(|_, stamp, _| lived.push(stamp));
    lived.sort_unstable();
    (lived, replay.counters().dead)
}
