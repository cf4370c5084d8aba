//! Three lanes with their logs, links and rings, built as a node builds them. The caller runs their turns.

use std::cell::Cell;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use plimsoll::client::ring::{AttachOptions, Attachment, RingSizes};
use plimsoll::disk::null::NullDisk;
use plimsoll::disk::{BACKEND_VARIABLE, DiskBackend, DiskLocation, DiskOptions, FileDisk};
use plimsoll::engine::TakeoverOptions;
use plimsoll::io::Clock;
use plimsoll::io::pool::BufferPool;
use plimsoll::lane::{FixedHost, Lane, LaneHost, LaneOptions, Observer, Platform};
use plimsoll::limits::{CLIENT_MEMORY_BYTES_MIN, CLIENTS_MAX, RING_MEMORY_BYTES_MAX};
use plimsoll::link::failover::FailoverLink;
use plimsoll::link::tcp::{ConnectionSource, Identity, TcpClientOptions, TcpClientTransport};
use plimsoll::local::program::CommandError;
use plimsoll::log::{Log, LogOptions, Reclaim};
use plimsoll::node::AttachPoint;
use plimsoll::node::client_mux::ClientMux;
use plimsoll::os::clock::LaneClock;
use plimsoll::os::reactor::Reactor;
use plimsoll::raft::COMMIT_NOTICE;
use plimsoll::ring::transport::RingClientTransport;
use plimsoll::types::{ClusterId, Incarnation, LaneId, Members, NodeId, ShardId, StoreId, Time};
use plimsoll::watermark::StreamBase;
use plimsoll::watermark::table::WatermarkTable;
use plimsoll::wire::client::ShardStatus;
use plimsoll::wire::settings::ClusterSettings;

use super::links::{LinkKind, Network};
use super::stamps::{AnyDisk, StampedClients, StampedDisk, StampedLink, Stamps};
use super::takeover::WaitMode;

/// The first node leads all shards.
pub(super) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// The shard that gets the records.
pub(super) const SHARD: ShardId = ShardId(0);

/// Timeout of elections and sessions. It is long, because a node is silent while the thread runs another node.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(600);

const CLUSTER: ClusterId = ClusterId(0x70_61_74_68);
const HEARTBEAT: Duration = Duration::from_millis(30);
const POOL_CHUNKS: usize = 16;
const SEGMENT_BYTES: u64 = 16 << 20;
const SEGMENTS_MAX: u64 = 16;

/// The properties of a rack.
#[derive(Clone, Debug)]
pub(super) struct RackOptions {
    pub(super) link: LinkKind,
    /// The directory of the logs. `None`: the disks store nothing and confirm each write at once.
    pub(super) directory: Option<PathBuf>,
    pub(super) streams: bool,
    /// How the threads of the leader's takeover wait. `None`: each node has a bare ring instead.
    pub(super) takeover: Option<WaitMode>,
    pub(super) idle_shards: u32,
    pub(super) idle_rings: u32,
}

pub(super) struct RackNode {
    lane: Lane<Rack>,
    attach_point: AttachPoint,
}

struct Rack;

impl Platform for Rack {
    type Disk = StampedDisk;
    type PeerTransport = StampedLink;
    type ClientTransport = StampedClients;
    type Clock = ShiftedClock;
    type Parker = Reactor;
    type Observer = SilentObserver;
}

struct ShiftedClock {
    clock: LaneClock,
    shift_ns: Rc<Cell<u64>>,
}

impl Clock for ShiftedClock {
    fn now(&self) -> Time {
        Time(self.clock.now().0 + self.shift_ns.get())
    }
}

#[derive(Default)]
struct SilentObserver(FixedHost);

impl Observer for SilentObserver {
    fn host(&self) -> &dyn LaneHost {
        &self.0
    }

    fn host_mut(&mut self) -> &mut dyn LaneHost {
        &mut self.0
    }
}

pub(super) fn peers_of(node: NodeId) -> impl Iterator<Item = NodeId> {
    NODES.into_iter().filter(move |peer| *peer != node)
}

/// Builds the nodes, in the order of [`NODES`].
pub(super) fn build(options: &RackOptions, stamps: &Rc<Stamps>) -> Result<Vec<RackNode>, CommandError> {
    let network = Network::bind(options.link).map_err(CommandError::context("a socket on 127.0.0.1"))?;
    NODES.into_iter().map(|node| RackNode::new(node, options, &network, stamps)).collect()
}

impl RackNode {
    fn new(
        node: NodeId,
        options: &RackOptions,
        network: &Network,
        stamps: &Rc<Stamps>,
    ) -> Result<RackNode, CommandError> {
        let shards = options.shards();
        let identity = identity(node, options);
        let choice = DiskBackend::choose(std::env::var(BACKEND_VARIABLE).ok().as_deref()).map_err(CommandError)?;
        let reactor = Reactor::new(choice.reactor_kind()).map_err(CommandError::context("a reactor"))?;
        let pool = BufferPool::new(POOL_CHUNKS);
        let disk = match &options.directory {
            Some(directory) => open_files(&directory.join(node.to_string()), choice.backend, &reactor, &pool)?,
            None => AnyDisk::Null(NullDisk::new(SEGMENT_BYTES)),
        };
        let disk = StampedDisk { disk, stamps: Rc::clone(stamps) };
        let log = Log::open(disk, pool, log_options(node, options)).map_err(CommandError::new)?;
        let link = network.link(identity, &reactor).map_err(CommandError::context(options.link.name()))?;
        let link = StampedLink::new(FailoverLink::new(vec![link], peers_of(node)), Rc::clone(stamps));
        let tcp = tcp_clients(identity, &reactor).map_err(CommandError::context("a port for clients"))?;
        let (rings, attach_queue) = RingClientTransport::new(reactor.waker(), true);
        let clients = StampedClients { clients: ClientMux::new(tcp, rings), stamps: Rc::clone(stamps) };
        let shift_ns = Rc::new(Cell::new(0));
        let clock = ShiftedClock { clock: LaneClock::choose().0, shift_ns: Rc::clone(&shift_ns) };
        let mut lane =
            Lane::new(lane_options(node, options), log, link, clients, clock, reactor, SilentObserver::default());
        if options.streams {
            lane.serve_engine(Arc::new(WatermarkTable::new(shards).with_bundles(options.takeover.is_some())));
        }
        if node == NODES[0] {
            // The election timeout has passed in the node's first turn.
            shift_ns.set(2 * SILENCE_MAX.as_nanos() as u64);
        }
        let queues = vec![attach_queue];
        let attach_point = AttachPoint::new(CLUSTER, shards, queues, RING_MEMORY_BYTES_MAX, PathBuf::new());
        Ok(RackNode { lane, attach_point })
    }

    /// Runs one turn. Returns whether it found work.
    pub(super) fn turn(&mut self) -> Result<bool, CommandError> {
        match self.lane.turn() {
            Ok(turn) => Ok(turn.work > 0),
            Err(reason) => Err(CommandError(format!("a lane has stopped: {reason:?}"))),
        }
    }

    pub(super) fn status(&self, shard: ShardId) -> ShardStatus {
        self.lane.status(shard).expect("the lane has all shards")
    }

    /// Whether the disk has confirmed all entries of [`SHARD`].
    pub(super) fn is_durable(&self) -> bool {
        let status = self.status(SHARD);
        status.durable == status.last.index
    }

    pub(super) fn takeover_options(&self, node: NodeId) -> TakeoverOptions {
        TakeoverOptions::for_bare_lane(self.attach_point.clone(), node).with_bundles(true)
    }

    /// Attaches a ring to [`SHARD`].
    pub(super) fn attach(&self, session: u64, sizes: RingSizes) -> Result<Attachment, CommandError> {
        let options = AttachOptions { sizes, ..AttachOptions::new(CLUSTER, SHARD, session) };
        Attachment::embedded(&self.attach_point, options).map_err(CommandError::new)
    }
}

impl RackOptions {
    pub(super) fn shards(&self) -> u32 {
        1 + self.idle_shards
    }

    /// The leader's election timeout. It is short if there are idle shards, because they rest only after it has passed.
    pub(super) fn election_timeout(&self) -> Duration {
        if self.idle_shards > 0 { Duration::from_secs(1) } else { SILENCE_MAX }
    }
}

fn identity(node: NodeId, options: &RackOptions) -> Identity {
    Identity {
        cluster: CLUSTER,
        node,
        store: StoreId(node.0.into()),
        incarnation: Incarnation::UNKNOWN,
        lane: LaneId(0),
        lanes: 1,
        settings: ClusterSettings::new(NODES, options.shards(), options.streams),
    }
}

fn open_files(
    directory: &Path,
    backend: DiskBackend,
    reactor: &Reactor,
    pool: &BufferPool,
) -> Result<AnyDisk, CommandError> {
    let options = DiskOptions { location: DiskLocation::Directory(directory.to_owned()), segment_bytes: SEGMENT_BYTES };
    let disk = FileDisk::open(backend, &options, reactor, pool).map_err(CommandError::new)?;
    Ok(AnyDisk::Files(Box::new(disk)))
}

/// A port that no client uses. A node's lane polls it too.
fn tcp_clients(identity: Identity, reactor: &Reactor) -> std::io::Result<TcpClientTransport> {
    let options = TcpClientOptions {
        identity,
        source: ConnectionSource::Listener(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?),
        clients_max: CLIENTS_MAX,
        fd_limit: i32::MAX,
        memory_bytes_max: CLIENT_MEMORY_BYTES_MIN,
        peers: None,
    };
    TcpClientTransport::new(options, reactor.clone())
}

fn log_options(node: NodeId, options: &RackOptions) -> LogOptions {
    let shards = options.shards() as usize;
    let streams_bytes = StreamBase::bytes_max(shards) + (shards - 1) * StreamBase::bytes_max(0);
    LogOptions {
        cluster: CLUSTER,
        node,
        lane: LaneId(0),
        shards: (0..options.shards()).map(ShardId).collect(),
        segments_max: SEGMENTS_MAX,
        preallocate: false,
        reclaim: Reclaim::Oldest,
        base_state_bytes: if options.streams { streams_bytes } else { 0 },
        log_id: node.0,
    }
}

fn lane_options(node: NodeId, options: &RackOptions) -> LaneOptions {
    LaneOptions {
        node,
        members: Members::of_voters(NODES),
        store_tag: 0,
        peers: peers_of(node).collect(),
        addresses: String::new(),
        lane: LaneId(0),
        election_timeout: if node == NODES[0] { options.election_timeout() } else { SILENCE_MAX },
        heartbeat: HEARTBEAT,
        commit_notice: if options.streams { Duration::ZERO } else { COMMIT_NOTICE },
        balance_leaders: false,
        seed: node.0.into(),
        spin: Duration::ZERO,
        busy_poll: true,
        epoch_grace: SILENCE_MAX,
        shares_core: false,
    }
}
