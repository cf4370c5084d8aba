//! Three lanes with real logs, rings and TCP links. Their disks store nothing, and the caller runs their turns.

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plimsoll::disk::null::NullDisk;
use plimsoll::identity::PeerRecords;
use plimsoll::io::pool::BufferPool;
use plimsoll::io::{
    Clock, Disk, DiskError, DiskEvent, DiskRead, DiskWrite, Full, LinkQueue, PeerEvent, PeerTransport, SegmentId,
    SegmentSource,
};
use plimsoll::lane::{FixedHost, Lane, LaneHost, LaneOptions, Observer, Platform};
use plimsoll::limits::RING_MEMORY_BYTES_MAX;
use plimsoll::link::tcp::{ConnectionSource, Identity, TcpLink, TcpLinkOptions};
use plimsoll::log::{Log, LogOptions, Reclaim};
use plimsoll::os::reactor::{Reactor, ReactorKind};
use plimsoll::ring::attach::AttachPoint;
use plimsoll::ring::transport::RingClientTransport;
use plimsoll::types::{
    ClusterId, FlushProof, Incarnation, LaneId, Members, NodeId, ShardId, StoreId, Time, WriteSequence,
};
use plimsoll::watermark::StreamBase;
use plimsoll::watermark::table::WatermarkTable;
use plimsoll::wire::settings::ClusterSettings;

use crate::meters::{self, FRAMES, LOG_BYTES, REPLACED_CALLS, WRITTEN_BYTES};

/// The first node leads.
pub(crate) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// A timeout that never passes.
pub(crate) const NEVER: Duration = Duration::from_secs(600);

const CLUSTER: ClusterId = ClusterId(1);
const LEADER_ELECTION_TIMEOUT: Duration = Duration::from_millis(300);
const HEARTBEAT: Duration = Duration::from_millis(30);
const POOL_CHUNKS: usize = 8;
const SEGMENT_BYTES: u64 = 64 << 20;

pub(crate) struct CountedPlatform;

impl Platform for CountedPlatform {
    type Disk = CountingDisk;
    type PeerTransport = CountingLink;
    type ClientTransport = RingClientTransport;
    type Clock = SteppedClock;
    type Parker = Reactor;
    type Observer = SilentObserver;
}

/// Builds the lanes and their attach points, in the order of [`NODES`].
pub(crate) fn build(has_bundles: bool) -> Result<Vec<(Lane<CountedPlatform>, AttachPoint)>, String> {
    let listeners: Result<Vec<_>, _> = NODES.iter().map(|_| TcpListener::bind((Ipv4Addr::LOCALHOST, 0))).collect();
    let listeners = listeners.map_err(|error| format!("cannot listen on 127.0.0.1: {error}"))?;
    let mut lanes = Vec::new();
    for node in NODES {
        // Valgrind blocks all threads while one waits for io_uring.
        let reactor = Reactor::new(ReactorKind::Epoll).map_err(|error| format!("cannot create a reactor: {error}"))?;
        let link = link(node, &listeners, &reactor).map_err(|error| format!("cannot create a link: {error}"))?;
        let log =
            Log::open(CountingDisk(NullDisk::new(SEGMENT_BYTES)), BufferPool::new(POOL_CHUNKS), log_options(node));
        let log = log.map_err(|error| format!("cannot open a log: {error}"))?;
        let (rings, queue) = RingClientTransport::new(reactor.waker(), true);
        let mut lane =
            Lane::new(lane_options(node), log, link, rings, SteppedClock, reactor, SilentObserver::default());
        lane.serve_engine(Arc::new(WatermarkTable::new(1).with_bundles(has_bundles)));
        lanes.push((lane, AttachPoint::new(CLUSTER, 1, vec![queue], RING_MEMORY_BYTES_MAX, PathBuf::new())));
    }
    Ok(lanes)
}

fn link(node: NodeId, listeners: &[TcpListener], reactor: &Reactor) -> std::io::Result<CountingLink> {
    let listener_of = |node: NodeId| &listeners[node.0 as usize - 1];
    let identity = Identity {
        cluster: CLUSTER,
        node,
        store: StoreId(node.0.into()),
        incarnation: Incarnation::UNKNOWN,
        lane: LaneId(0),
        lanes: 1,
        settings: ClusterSettings::new(NODES, 1, true),
    };
    let mut peers = Vec::new();
    for peer in peers_of(node) {
        peers.push((peer, listener_of(peer).local_addr()?.into()));
    }
    let source = ConnectionSource::Listener(listener_of(node).try_clone()?);
    let options = TcpLinkOptions { identity, source, peers, registry: PeerRecords::unshared() };
    TcpLink::new(options, reactor.clone()).map(CountingLink)
}

fn peers_of(node: NodeId) -> Vec<NodeId> {
    NODES.into_iter().filter(|peer| *peer != node).collect()
}

fn log_options(node: NodeId) -> LogOptions {
    LogOptions {
        cluster: CLUSTER,
        node,
        lane: LaneId(0),
        shards: vec![ShardId(0)],
        segments_max: 16,
        preallocate: false,
        reclaim: Reclaim::Oldest,
        base_state_bytes: StreamBase::bytes_max(1),
        log_id: node.0,
    }
}

fn lane_options(node: NodeId) -> LaneOptions {
    LaneOptions {
        node,
        members: Members::of_voters(NODES),
        store_tag: 0,
        peers: peers_of(node),
        addresses: String::new(),
        lane: LaneId(0),
        election_timeout: if node == NODES[0] { LEADER_ELECTION_TIMEOUT } else { NEVER },
        heartbeat: HEARTBEAT,
        commit_notice: Duration::ZERO,
        balance_leaders: false,
        seed: node.0.into(),
        spin: Duration::ZERO,
        busy_poll: true,
        epoch_grace: NEVER,
        shares_core: false,
    }
}

pub(crate) struct SteppedClock;

impl Clock for SteppedClock {
    fn now(&self) -> Time {
        Time(meters::now_ns())
    }
}

#[derive(Default)]
pub(crate) struct SilentObserver(FixedHost);

impl Observer for SilentObserver {
    fn host(&self) -> &dyn LaneHost {
        &self.0
    }

    fn host_mut(&mut self) -> &mut dyn LaneHost {
        &mut self.0
    }
}

pub(crate) struct CountingLink(TcpLink);

impl PeerTransport for CountingLink {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        self.0.poll(now, sink)
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        FRAMES.add(1);
        self.0.send(to, parts)
    }

    fn set_time(&mut self, now: Time) {
        self.0.set_time(now);
    }

    fn flush(&mut self) {
        self.0.flush();
    }

    fn pin_peers(&mut self) {
        self.0.pin_peers();
    }

    fn next_wake(&self) -> Time {
        self.0.next_wake()
    }

    fn queue_to(&mut self, to: NodeId, is_urgent: bool) -> Option<LinkQueue> {
        self.0.queue_to(to, is_urgent)
    }

    fn is_carrying(&self, to: NodeId, given_at: Time) -> bool {
        self.0.is_carrying(to, given_at)
    }

    fn extend_deadlines(&mut self, by: Duration) {
        self.0.extend_deadlines(by);
    }
}

/// Counts each write, and passes it to a disk that stores nothing.
pub(crate) struct CountingDisk(NullDisk);

impl SegmentSource for CountingDisk {
    fn block_bytes(&self) -> usize {
        self.0.block_bytes()
    }

    fn segment_bytes(&self) -> u64 {
        self.0.segment_bytes()
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        self.0.segments()
    }

    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        self.0.read_blocking(segment, offset, into)
    }
}

impl Disk for CountingDisk {
    fn sync_blocking(&mut self, sequence: WriteSequence) -> Result<FlushProof, DiskError> {
        self.0.sync_blocking(sequence)
    }

    fn write(&mut self, write: DiskWrite) -> Result<(), Full<DiskWrite>> {
        REPLACED_CALLS.add(1);
        WRITTEN_BYTES.add(write.bytes.len() as u64);
        meters::uncounted(|| {
            LOG_BYTES.add(write.bytes.iter().rposition(|byte| *byte != 0).map_or(0, |at| at as u64 + 1))
        });
        self.0.write(write)
    }

    fn read(&mut self, read: DiskRead) -> Result<(), Full<DiskRead>> {
        self.0.read(read)
    }

    fn create_segment(&mut self, segment: SegmentId, old: Option<SegmentId>) {
        self.0.create_segment(segment, old);
    }

    fn poll(&mut self, sink: &mut impl FnMut(DiskEvent)) -> usize {
        self.0.poll(sink)
    }
}
