//! An engine whose log is overwritten several times: it saves checkpoints, and a node that was away begins with one.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use plimsoll::backup::{self, BackupSource};
use plimsoll::checkpoint::CheckpointStore;
use plimsoll::client::ring::{EngineStream, ReadError, Replica, StreamEvent};
use plimsoll::node::survivor::{self, SurvivorOptions};
use plimsoll::node::verify::verify_checkpoints;
use plimsoll::node::{Config, Node};
use plimsoll::raft::Role;
use plimsoll::types::Stamp;
use plimsoll::watermark::replay::ReplayQueue;
use plimsoll::wire::client::StreamRequest;

use crate::support::wait_for;
use crate::*;

const NODES: u32 = 3;
const RECORD_BYTES: usize = 200_000;
const CAPACITY_MIB: u64 = 48;

/// Records that fill the log twice.
const TWO_LAPS: u64 = 2 * (CAPACITY_MIB << 20) / RECORD_BYTES as u64;

/// Records between two checkpoints of a node.
const CHECKPOINT_RECORDS: u64 = 40;

/// The engine's table: the number of records, their checksum in order, and the last stamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Table {
    records: u64,
    crc: u32,
    last: Stamp,
}

impl Table {
    fn apply(&mut self, stamp: Stamp, bytes: &[u8]) {
        assert!(stamp > self.last, "{stamp} after {}", self.last);
        *self = Table { records: self.records + 1, crc: crc32c::crc32c_append(self.crc, bytes), last: stamp };
    }

    fn write(&self) -> String {
        format!("{} {} {} {}", self.records, self.crc, self.last.epoch, self.last.timestamp)
    }

    fn read(text: &str) -> Table {
        let numbers: Vec<u64> = text.split(' ').map(|word| word.parse().unwrap()).collect();
        let last = Stamp::new(Epoch(numbers[2] as u32), Timestamp(numbers[3]));
        Table { records: numbers[0], crc: numbers[1] as u32, last }
    }
}

/// A node with a stream and a replica of its engine.
struct EngineNode {
    node: Node,
    stream: EngineStream,
    replica: Replica,
    table: Table,
    saved: u64,
    resumed: u32,
}

impl EngineNode {
    fn start(cluster: &Cluster, id: NodeId) -> EngineNode {
        let node = cluster.embed(id).unwrap();
        let attach_point = node.attach_point();
        let attach = |shard, session| {
            let options = AttachOptions::new(cluster.config(NODE).cluster_id(), ShardId(shard), session);
            Attachment::embedded(&attach_point, options).unwrap()
        };
        let replica = Replica::new((0..cluster.config(id).shards).map(|shard| attach(shard, 8)), 8 << 20);
        let stream = EngineStream::new(attach(0, 7));
        let mut started = EngineNode { node, stream, replica, table: Table::default(), saved: 0, resumed: 0 };
        started.resume();
        started
    }

    /// Loads the newest checkpoint, if there is one.
    fn resume(&mut self) {
        if let Some(checkpoint) = self.replica.resume().unwrap() {
            self.table = Table::read(&fs::read_to_string(checkpoint.path().join("table")).unwrap());
            self.saved = self.table.records;
            self.resumed += 1;
            assert_eq!(self.replica.watermark(), Stamp::ZERO, "the checkpoint may defer records");
        }
    }

    fn poll(&mut self) {
        let table = &mut self.table;
        match self.replica.poll(|_, stamp, bytes| table.apply(stamp, bytes)) {
            Ok(_) => {}
            // The node is fetching a checkpoint.
            Err(ReadError::Compacted { .. }) => self.resume(),
            Err(error) => panic!("{error}"),
        }
        if self.table.records >= self.saved + CHECKPOINT_RECORDS {
            let writer = self.replica.checkpoint().unwrap();
            fs::write(writer.path().join("table"), self.table.write()).unwrap();
            writer.save().unwrap();
            self.saved = self.table.records;
        }
    }

    fn stop(self) {
        self.node.stopper().stop();
        self.node.wait().unwrap();
    }
}

struct EngineCluster {
    /// Dropped first: the cluster removes their directories.
    nodes: BTreeMap<u32, EngineNode>,
    cluster: Cluster,
    /// The table that every replica must end with.
    expected: Table,
}

impl EngineCluster {
    /// Starts the first `started` nodes of a new cluster.
    fn start(name: &str, shards: u32, started: u32) -> EngineCluster {
        EngineCluster::start_nodes(EngineCluster::create(name, shards), started)
    }

    fn create(name: &str, shards: u32) -> Cluster {
        let shape = ClusterOptions {
            nodes: NODES,
            shards,
            segment_mib: 8,
            capacity_mib: CAPACITY_MIB,
            ..ClusterOptions::default()
        };
        with_streams(name, shape)
    }

    fn start_nodes(cluster: Cluster, started: u32) -> EngineCluster {
        let nodes = (1..=started).map(|id| (id, EngineNode::start(&cluster, NodeId(id)))).collect();
        let mut client = plimsoll::Client::connect(cluster.client_options()).unwrap();
        for shard in (0..cluster.config(NODE).shards).filter(|_| started == NODES) {
            // A read index waits until all nodes have joined.
            client.read_index(ShardId(shard), PATIENCE).unwrap();
        }
        EngineCluster { cluster, nodes, expected: Table::default() }
    }

    /// Polls all streams and replicas until `is_done`. Passes outcomes to `each`.
    fn poll_until(
        &mut self,
        what: &str,
        mut each: impl FnMut(Outcome),
        mut is_done: impl FnMut(&mut EngineCluster) -> bool,
    ) {
        let until = Instant::now() + PATIENCE;
        while !is_done(self) {
            assert!(Instant::now() < until, "{what}");
            for node in self.nodes.values_mut() {
                node.stream.poll(|event| {
                    if let StreamEvent::Completed { outcome, .. } = event {
                        each(outcome);
                    }
                });
                node.poll();
            }
            std::thread::yield_now();
        }
    }

    fn leader(&self) -> Option<u32> {
        let mut nodes = self.nodes.iter();
        nodes.find(|(_, node)| node.stream.role().is_some_and(|role| role.role == Role::Leader)).map(|(&id, _)| id)
    }

    fn await_leader(&mut self) -> u32 {
        self.poll_until("there is a leader", |_| (), |nodes| nodes.leader().is_some());
        self.leader().unwrap()
    }

    fn register(&mut self) {
        let mut is_registered = false;
        while !is_registered {
            let leader = self.await_leader();
            let stream = &mut self.nodes.get_mut(&leader).unwrap().stream;
            stream.attachment().stream_request(StreamRequest::Register(SHARD)).unwrap();
            is_registered = matches!(self.await_outcome("the registration has an outcome"), Outcome::Committed { .. });
        }
    }

    /// Submits records one after another and waits for each commit, whichever node leads.
    fn submit(&mut self, count: u64) {
        for _ in 0..count {
            let until = Instant::now() + PATIENCE;
            while let Err(outcome) = self.try_commit() {
                assert!(Instant::now() < until, "record {}: {outcome:?}", self.expected.records + 1);
            }
        }
    }

    /// Submits the next record once. Returns its outcome if it has not committed, so that no replica may apply it.
    ///
    /// These logs are full until their nodes have learned of a checkpoint. A full leader passes the lead to a node with
    /// room, which ends the epoch.
    fn try_commit(&mut self) -> Result<(), Outcome> {
        let is_open = |nodes: &mut EngineCluster| nodes.nodes.values().any(|node| node.stream.may_submit());
        self.poll_until("the stream accepts records", |_| (), is_open);
        let node = self.nodes.values_mut().find(|node| node.stream.may_submit()).unwrap();
        let stamp = Stamp::new(node.stream.role().unwrap().epoch, Timestamp(self.expected.records + 1));
        let bytes = record(7, stamp.timestamp.0, RECORD_BYTES);
        node.stream.attachment().submit(&bytes, stamp.timestamp, stamp.epoch, Acks::Quorum).unwrap();
        match self.await_outcome("the record has an outcome") {
            Outcome::Committed { .. } => {}
            Outcome::Unknown if self.outlives_its_epoch(stamp) => {}
            outcome @ (Outcome::NotLeader { .. }
            | Outcome::EpochClosed { .. }
            | Outcome::LogFull
            | Outcome::Unknown) => return Err(outcome),
            outcome => panic!("{stamp}: {outcome:?}"),
        }
        self.expected.apply(stamp, &bytes);
        Ok(())
    }

    /// Waits for the outcome of the only request in flight.
    fn await_outcome(&mut self, what: &str) -> Outcome {
        let ended = std::cell::Cell::new(None);
        self.poll_until(what, |outcome| ended.set(Some(outcome)), |_| ended.get().is_some());
        ended.get().unwrap()
    }

    /// Waits until a replica has replayed the epoch of the last submit. Returns whether it has applied that record.
    fn outlives_its_epoch(&mut self, stamp: Stamp) -> bool {
        let has_replayed = |node: &EngineNode| node.replica.watermark().epoch > stamp.epoch;
        self.poll_until("the epoch has ended", |_| (), |nodes| nodes.nodes.values().any(has_replayed));
        self.nodes.values().any(|node| node.table.last == stamp)
    }

    fn await_equal_tables(&mut self) {
        let all_equal = |nodes: &mut EngineCluster| nodes.nodes.values().all(|node| node.table == nodes.expected);
        self.poll_until("every replica has all records", |_| (), all_equal);
    }

    fn segments(&self, id: NodeId) -> usize {
        let directory = self.cluster.config(id).log_directory(plimsoll::types::LaneId(0));
        fs::read_dir(directory).unwrap().count()
    }
}

#[test]
fn node_that_was_away_for_two_laps_begins_with_a_checkpoint() {
    let mut nodes = EngineCluster::start("checkpoints", 1, NODES);
    nodes.register();
    nodes.submit(CHECKPOINT_RECORDS / 2);
    nodes.await_equal_tables();
    let leader = nodes.await_leader();
    let away = (1..=NODES).find(|&id| id != leader).unwrap();
    assert_eq!(nodes.nodes[&away].saved, 0, "its engine has saved a checkpoint");
    nodes.nodes.remove(&away).unwrap().stop();

    nodes.submit(TWO_LAPS);
    nodes.await_equal_tables();
    for id in nodes.nodes.keys() {
        let segments = nodes.segments(NodeId(*id)) as u64;
        assert!(segments <= CAPACITY_MIB / 8, "node {id} has {segments} segments");
    }

    let returned = EngineNode::start(&nodes.cluster, NodeId(away));
    nodes.nodes.insert(away, returned);
    nodes.submit(CHECKPOINT_RECORDS);
    nodes.await_equal_tables();
    assert!(nodes.nodes[&away].resumed > 0, "it had to fetch a checkpoint");

    // An engine that restarts continues from its own checkpoint.
    nodes.nodes.remove(&away).unwrap().stop();
    let restarted = EngineNode::start(&nodes.cluster, NodeId(away));
    assert!(restarted.table.records >= TWO_LAPS && restarted.resumed == 1, "{:?}", restarted.table);
    nodes.nodes.insert(away, restarted);
    nodes.await_equal_tables();
    while let Some((_, node)) = nodes.nodes.pop_first() {
        node.stop();
    }
}

/// The leader's log is half as long as the others, so it is full before the first checkpoint is due.
#[test]
fn records_commit_once_although_a_full_log_moves_the_lead() {
    let mut cluster = EngineCluster::create("checkpoints-full-leader", 1);
    cluster.reconfigure(NODE, |config| config.log.capacity_mib = Some(CAPACITY_MIB / 2)).unwrap();
    let mut nodes = EngineCluster::start_nodes(cluster, NODES);
    for node in nodes.nodes.values_mut() {
        node.saved = 2 * CHECKPOINT_RECORDS;
    }
    nodes.register();
    let mut client = Client::connect(nodes.cluster.client_options()).unwrap();
    wait_for("node 1 leads", || client.transfer(SHARD, NODE, PATIENCE).is_ok());
    nodes.poll_until("its stream accepts records", |_| (), |nodes| nodes.nodes[&NODE.0].stream.may_submit());
    let epoch = nodes.nodes[&NODE.0].stream.role().unwrap().epoch;
    nodes.submit(3 * CHECKPOINT_RECORDS);
    assert!(nodes.expected.last.epoch > epoch, "the lead has not moved");
    nodes.await_equal_tables();
}

pub(crate) fn back_up(config: &Config, directory: &Path) -> Result<backup::Backup, String> {
    let checkpoints = Some(CheckpointStore::new(config.checkpoints()));
    let (node, first_reserved) = (config.node_id(), config.first_reserved_shard());
    backup::write(
        &BackupSource { cluster: config.client_options(), node, streams: true, checkpoints, first_reserved },
        directory,
    )
}

#[test]
fn engine_continues_from_backups_of_a_running_and_a_stopped_node() {
    let mut nodes = EngineCluster::start("backup", 2, NODES);
    nodes.register();
    nodes.submit(TWO_LAPS);
    nodes.await_equal_tables();
    let config = nodes.cluster.config(NODE);
    let [running, stopped] = ["running", "stopped"].map(|name| nodes.cluster.directory().join(name));
    let manifest = back_up(config, &running).unwrap();
    assert!(manifest.checkpoint && manifest.shard[0].first > 1, "the log has dropped entries: {manifest:?}");
    nodes.nodes.clear();
    let (manifest, _) = survivor::back_up(config, &SurvivorOptions::default(), &stopped).unwrap();
    assert!(manifest.checkpoint && manifest.shard[0].first > 1, "{manifest:?}");

    for directory in [running, stopped] {
        let restored = EngineCluster::create("restored", 2);
        Node::restore(&directory, restored.config(NODE), false).unwrap();
        let mut nodes = EngineCluster { expected: nodes.expected, ..EngineCluster::start_nodes(restored, NODES) };
        nodes.await_equal_tables();
        assert!(nodes.nodes.values().all(|node| node.resumed == 1), "each engine begins with the checkpoint");
        nodes.submit(CHECKPOINT_RECORDS / 4);
        nodes.await_equal_tables();
    }
}

#[test]
fn damaged_checkpoint_is_found_by_backup_restore_verify_and_scrubber() {
    let mut nodes = EngineCluster::start("damaged", 1, NODES);
    nodes.register();
    nodes.submit(CHECKPOINT_RECORDS);
    nodes.await_equal_tables();
    let config = nodes.cluster.config(NODE).clone();
    let [first, second] = ["first", "second"].map(|name| nodes.cluster.directory().join(name));
    back_up(&config, &first).unwrap();
    let store = CheckpointStore::new(config.checkpoints());
    for checkpoint in [&first.join("checkpoint"), store.newest().unwrap().unwrap().path()] {
        // Decay changes neither the length nor the time.
        let sound = checkpoint.join("table").metadata().unwrap();
        let decayed = fs::File::create(checkpoint.join("decayed")).unwrap();
        decayed.set_len(sound.len()).unwrap();
        decayed.set_modified(sound.modified().unwrap()).unwrap();
        fs::rename(checkpoint.join("decayed"), checkpoint.join("table")).unwrap();
    }
    let restored = EngineCluster::create("from-damaged", 1);
    for error in
        [Node::restore(&first, restored.config(NODE), false), back_up(&config, &second)].map(Result::unwrap_err)
    {
        assert!(error.contains("table does not match its checksum"), "{error}");
    }

    nodes.nodes.remove(&NODE.0).unwrap().stop();
    assert!(verify_checkpoints(&config.data_dir).unwrap().pop().unwrap().damage.is_some());
    let (manifest, stopped) = survivor::back_up(&config, &SurvivorOptions::default(), &second).unwrap();
    assert!(!manifest.checkpoint && stopped.damage.len() == 1, "the log is whole: {stopped:?}");
    plimsoll::backup::verify(&second).expect("a checkpoint that the log replaces is no loss");

    // No engine reads the checkpoint here, so only the scrubber can find the damage.
    let _node = Node::start(config).unwrap();
    let is_sound = |_: &mut EngineCluster| store.newest().unwrap().unwrap().verify().is_ok();
    nodes.poll_until("a peer's checkpoint replaces the damaged one", |_| (), is_sound);
}

/// Shard 1 is quiet. This node's own checkpoint covers its last no-op, and those of the peers end just before. They
/// save no others, because the engine submits nothing. Theirs cover all that the leaders' logs have dropped.
#[test]
fn node_gets_a_checkpoint_that_covers_less_of_a_quiet_shard_than_its_own() {
    let mut nodes = EngineCluster::start("checkpoints-quiet-shard", 2, NODES);
    nodes.nodes.remove(&NODES).unwrap().stop();
    nodes.register();
    nodes.submit(TWO_LAPS);
    nodes.await_equal_tables();
    let quiet = vec![Index(0), Index(6)];
    replace_checkpoints(nodes.cluster.config(NodeId(NODES)), quiet, &empty_replica(), Table::default());
    nodes.nodes.insert(NODES, EngineNode::start(&nodes.cluster, NodeId(NODES)));
    nodes.await_equal_tables();
}

/// The logs have dropped entries of both shards. Node 1 has a checkpoint of shard 0 only, node 2 one of shard 1 only,
/// and node 3 has none. No replica can continue from any of them.
#[test]
fn nodes_merge_checkpoints_of_which_none_covers_all_shards() {
    let mut nodes = EngineCluster::start("checkpoints-merged", 2, NODES);
    nodes.nodes.remove(&NODES).unwrap().stop();
    nodes.register();
    let mut client = Client::connect(nodes.cluster.client_options()).unwrap();
    client.submit(client::Submit::new(ShardId(1), b"needs a checkpoint")).unwrap();
    let mut completions = Vec::new();
    while completions.is_empty() {
        client.poll(PATIENCE, &mut completions);
    }
    assert!(matches!(completions[0].outcome, client::SubmitOutcome::Committed { .. }), "{completions:?}");
    nodes.submit(TWO_LAPS);
    nodes.await_equal_tables();
    let whole = nodes.nodes[&1].replica.checkpoint().unwrap().save().unwrap();
    let [first, second] = [0, 1].map(|shard| whole.covered(ShardId(shard)));
    let replica = fs::read(whole.path().join("replica")).unwrap();
    std::mem::take(&mut nodes.nodes).into_values().for_each(EngineNode::stop);

    let EngineCluster { cluster, expected, .. } = nodes;
    replace_checkpoints(cluster.config(NodeId(1)), vec![first, Index(0)], &replica, expected);
    replace_checkpoints(cluster.config(NodeId(2)), vec![Index(0), second], &empty_replica(), Table::default());
    let mut nodes = EngineCluster { expected, ..EngineCluster::start_nodes(cluster, NODES) };
    nodes.await_equal_tables();
    nodes.submit(CHECKPOINT_RECORDS);
    nodes.await_equal_tables();
}

/// Gives a stopped node one checkpoint with this content.
fn replace_checkpoints(config: &Config, covered: Vec<Index>, replica: &[u8], table: Table) {
    let _ = fs::remove_dir_all(config.checkpoints());
    let writer = CheckpointStore::new(config.checkpoints()).begin(config.cluster_id(), covered).unwrap();
    fs::write(writer.path().join("replica"), replica).unwrap();
    fs::write(writer.path().join("table"), table.write()).unwrap();
    writer.save().unwrap();
}

fn empty_replica() -> Vec<u8> {
    let mut state = Vec::new();
    ReplayQueue::new(8 << 20).encode(&mut state);
    state
}

/// A writer that fails, perhaps because the disk is full, must not leave its files there.
#[test]
fn abandoned_checkpoint_is_deleted() {
    let nodes = EngineCluster::start("checkpoints-abandoned", 1, 1);
    let writer = nodes.nodes[&1].replica.checkpoint().unwrap();
    let path = writer.path().to_owned();
    fs::write(path.join("table"), "incomplete").unwrap();
    drop(writer);
    wait_for(format!("{} is removed", path.display()), || !path.exists());
}

/// Two streams of one lane's log, and a replica of both. It saves a checkpoint after every request.
struct TwoStreams {
    streams: [EngineStream; 2],
    replica: Replica,
    _node: Node,
    _cluster: Cluster,
}

impl TwoStreams {
    fn start(name: &str) -> TwoStreams {
        let shape = ClusterOptions {
            nodes: 1,
            shards: 2,
            segment_mib: 8,
            capacity_mib: CAPACITY_MIB,
            ..ClusterOptions::default()
        };
        let cluster = with_streams(name, shape);
        let node = cluster.embed(NODE).unwrap();
        let attach_point = node.attach_point();
        let attach = |shard, session| {
            let options = AttachOptions::new(cluster.config(NODE).cluster_id(), ShardId(shard), session);
            Attachment::embedded(&attach_point, options).unwrap()
        };
        let streams = [0, 1].map(|shard| EngineStream::new(attach(shard, 7)));
        let replica = Replica::new([attach(0, 8), attach(1, 8)], 1 << 20);
        TwoStreams { streams, replica, _node: node, _cluster: cluster }
    }

    /// Repeats a request until it commits or ends with `end`, for at most a minute. Returns the last outcome.
    fn request(&mut self, stream: usize, end: Option<Outcome>, send: impl Fn(&mut Attachment)) -> Outcome {
        let until = Instant::now() + PATIENCE;
        loop {
            send(self.streams[stream].attachment());
            let outcome = std::cell::Cell::new(None);
            while outcome.get().is_none() {
                assert!(Instant::now() < until + PATIENCE, "no outcome");
                self.poll(|event| {
                    if let StreamEvent::Completed { outcome: found, .. } = event {
                        outcome.set(Some(found));
                    }
                });
            }
            self.replica.checkpoint().unwrap().save().unwrap();
            let outcome = outcome.get().unwrap();
            if matches!(outcome, Outcome::Committed { .. }) || Some(outcome) == end || Instant::now() > until {
                return outcome;
            }
        }
    }

    fn poll(&mut self, mut each: impl FnMut(StreamEvent)) {
        self.streams.iter_mut().for_each(|stream| {
            stream.poll(&mut each);
        });
        self.replica.poll(|_, _, _| ()).unwrap();
    }
}

/// Stream 1 is idle, and so holds the watermark back. The replica cannot defer all records of stream 0. Once the log is
/// full, only an entry of stream 1 can let the replica, its checkpoints and the log go on.
#[test]
fn full_log_accepts_the_entry_that_moves_the_watermark() {
    let mut engine = TwoStreams::start("checkpoints-idle-stream");
    for stream in [0, 1] {
        let register = StreamRequest::Register(ShardId(stream));
        let outcome = engine.request(0, None, |ring| _ = ring.stream_request(register).unwrap());
        assert!(matches!(outcome, Outcome::Committed { .. }), "{outcome:?}");
    }
    while !engine.streams.iter().all(EngineStream::may_submit) {
        engine.poll(|_| ());
    }
    let epoch = engine.streams[0].role().unwrap().epoch;
    let submit = |engine: &mut TwoStreams, timestamp, len_bytes| {
        engine.request(0, Some(Outcome::LogFull), |ring| {
            _ = ring.submit(&vec![7; len_bytes], Timestamp(timestamp), epoch, Acks::Quorum).unwrap();
        })
    };
    let mut full_at = 1;
    for len_bytes in [RECORD_BYTES, 1] {
        while submit(&mut engine, full_at, len_bytes) != Outcome::LogFull {
            full_at += 1;
        }
    }
    let advance = StreamRequest::Advance(Stamp::new(epoch, Timestamp(full_at)));
    let outcome = engine.request(1, None, |ring| _ = ring.stream_request(advance).unwrap());
    assert!(matches!(outcome, Outcome::Committed { .. }), "the idle stream cannot advance: {outcome:?}");
    let until = Instant::now() + PATIENCE;
    while submit(&mut engine, full_at, 1) == Outcome::LogFull {
        assert!(Instant::now() < until, "the log is still full");
    }
}

/// The node's new disk is empty, and the other logs have dropped their oldest entries.
#[test]
fn node_with_a_new_disk_begins_with_a_checkpoint() {
    let mut nodes = EngineCluster::start("new-disk", 1, NODES);
    nodes.register();
    nodes.submit(TWO_LAPS);
    nodes.await_equal_tables();
    let leader = nodes.await_leader();
    let lost = (1..=NODES).find(|&id| id != leader).unwrap();
    nodes.nodes.remove(&lost).unwrap().stop();
    fs::remove_dir_all(&nodes.cluster.config(NodeId(lost)).data_dir).unwrap();
    let empty = EngineNode::start(&nodes.cluster, NodeId(lost));
    nodes.nodes.insert(lost, empty);

    let mut client = Client::connect(nodes.cluster.client_options()).unwrap();
    let all: NodeSet = nodes.cluster.ids().into_iter().collect();
    let others = all.difference(NodeSet::from_iter([NodeId(lost)]));
    for voters in [others, all] {
        let timeout = Duration::from_millis(200);
        let mut change = || {
            let (_, found) = client.members(ShardId(0), timeout).ok()?;
            if found.target != voters {
                client.set_members(ShardId(0), voters, NodeSet::default(), timeout).ok()?;
            }
            (found.is_settled && found.voters == voters).then_some(())
        };
        nodes.poll_until("the members have changed", |_| (), |_| change().is_some());
    }
    nodes.submit(CHECKPOINT_RECORDS);
    nodes.await_equal_tables();
    assert!(nodes.nodes[&lost].resumed > 0, "it had to fetch a checkpoint");
    while let Some((_, node)) = nodes.nodes.pop_first() {
        node.stop();
    }
}
