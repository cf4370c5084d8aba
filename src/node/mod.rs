//! A node: its lanes, each on its own thread, over real disks and networks.
//!
//! A program can embed a node. The command `plimsoll node` is a thin shell around this module.
//!
//! ```no_run
//! use plimsoll::node::{Config, Node};
//! let config = Config::load("node1.toml".as_ref()).expect("a valid configuration");
//! let node = Node::start(config).expect("the node starts");
//! // Serves until another thread calls `node.stopper().stop()`.
//! node.wait().expect("no lane has failed");
//! ```
//!
//! [`Node::start`] checks everything before it changes anything: the configuration, the addresses, the devices, and the
//! owner of the data directory. Each lane then sets up its reactor, disk, log and links on its own thread. The start
//! succeeds when all lanes are ready.
//!
//! A supervising thread then handles the lanes' events, whether or not the program calls [`Node::wait`]. If a lane's
//! disk fails or its thread panics, it stops the whole node. Acknowledged records stay durable, the other lanes stop
//! cleanly, and [`Node::wait`] returns the reason.
//!
//! # Resources shared with the embedding program
//! - Standard error: one thread of the process writes the log lines of all its nodes. Logging never blocks.
//! - File descriptors: a node keeps the process's limit, and serves only as many clients as it allows. `plimsoll node`
//!   raises the limit first.

pub mod attach_server;
pub mod authority;
pub(crate) mod certificate;
mod checkpoints;
#[doc(hidden)]
pub mod client_mux;
mod collect;
mod credentials;
mod descriptors;
mod devices;
mod dial;
mod founding;
mod handshakes;
mod host_metrics;
mod identity;
mod kafka;
mod lane;
mod lifelines;
mod links;
mod log_usage;
mod logging;
pub(crate) mod mako_runs;
mod members;
mod memory;
mod overview;
mod reservation;
mod restore;
mod roster;
mod running;
mod scrubber;
mod supervisor;
pub mod survivor;
mod takeover;
#[cfg(test)]
mod tests;
pub(crate) mod trial;
pub mod verify;

use std::fmt;
use std::io;
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crossbeam_utils::CachePadded;

use self::attach_server::AttachListener;
use self::checkpoints::CheckpointThreads;
use self::credentials::SharedSecurity;
use self::devices::ClaimedDevices;
use self::handshakes::Handshakes;
use self::identity::DataDir;
use self::lane::LaneSockets;
use self::links::PeerSockets;
use self::memory::MemoryBudget;
use self::overview::OverviewFeed;
pub use self::roster::MemberLoader;
use self::roster::Roster;
use self::running::{IpProtocol, RunningNode};
use self::supervisor::Supervisor;
use crate::address::Address;
pub use crate::compat::names::node::top::*;
pub use crate::compat::paths::node::*;
pub use crate::config::{Config, ConfigError};
use crate::io::DiskError;
use crate::kafka::GatewayMetrics;
use crate::link::tcp::ConnectionSource;
pub use crate::logging::{Level, LogSink, log_fatal, log_info, set_log_sink};
use crate::metrics;
use crate::metrics::{LaneMetrics, MetricRegistry};
use crate::os::affinity::{CoreReservation, OffLaneCores, avoid_lane_cores};
pub use crate::ring::attach::{AttachError, AttachPoint};
use crate::ring::transport::AttachQueue;
use crate::security::SecurityError;
use crate::types::{LaneId, StoreId};
use crate::watermark::table::WatermarkTable;

/// Time for which binding is retried while an address is in use. The kernel cleans up the io_uring of a killed process,
/// and with it the listener, a moment after the process has ended. On a busy machine this took over a second.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A running node. Dropping it stops it and waits for its end.
#[derive(Debug)]
pub struct Node {
    config: Arc<Config>,
    stopper: Stopper,
    /// `None` after [`Node::wait`].
    supervisor: Option<JoinHandle<Result<(), NodeError>>>,
    store: StoreId,
    watermarks: Option<Arc<WatermarkTable>>,
    attach_point: AttachPoint,
    metrics_server: Option<metrics::Server>,
    security: Option<SharedSecurity>,
    roster: Arc<Roster>,
}

/// Stops a node, from any thread. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Stopper {
    stopping: Arc<CachePadded<AtomicBool>>,
    attach_queues: Arc<Vec<AttachQueue>>,
}

/// The reason why a node does not start. Existing data is unchanged.
#[derive(Debug)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum StartError {
    /// The configuration is invalid.
    Config(ConfigError),
    /// The node cannot listen on an address. `purpose` names its users, such as "peers".
    Listen { address: Address, purpose: &'static str, error: io::Error },
    /// The files of `[security]` cannot be used.
    Security(SecurityError),
    /// The node cannot listen on the socket for engines.
    Socket { path: PathBuf, error: io::Error },
    /// Another process uses the data directory. `holder` is its process id, or empty if unknown.
    DataDirLocked { path: PathBuf, holder: String },
    /// The data directory belongs to another node or configuration.
    DataDirMismatch { path: PathBuf, reason: String },
    /// The log of a lane is missing. It was at `path`.
    LogLost { path: PathBuf, lane: LaneId },
    /// The data directory cannot be used.
    DataDir { path: PathBuf, action: &'static str, error: io::Error },
    /// A block device cannot be used.
    Device { error: DiskError },
    /// A block device holds something other than this node's log.
    DeviceMismatch { path: PathBuf, reason: String },
    /// The log of a lane does not open.
    Log { lane: LaneId, error: crate::log::OpenError },
    /// The gateway for Kafka clients cannot be set up.
    Kafka(io::Error),
    /// A lane cannot be set up.
    Lane { lane: LaneId, action: &'static str, error: io::Error },
}

/// The reason why a node has stopped by itself. One failed lane stops the whole node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub enum NodeError {
    /// The disk of a lane has failed.
    Disk { lane: LaneId, error: DiskError },
    /// The thread of a lane has panicked, because of a bug. The panic message is on standard error.
    Panicked { lane: LaneId },
}

impl Node {
    /// Starts a node. Returns when all its lanes are ready.
    pub fn start(config: Config) -> Result<Node, StartError> {
        Node::start_on(config, false)
    }

    /// Like [`Node::start`], but formats block devices for the log that hold something else. Their contents are lost.
    /// Never formats a device if this node has already created its logs, there or elsewhere.
    pub fn format_and_start(config: Config) -> Result<Node, StartError> {
        Node::start_on(config, true)
    }

    fn start_on(config: Config, may_format: bool) -> Result<Node, StartError> {
        config.check().map_err(StartError::Config)?;
        let cores = CoreReservation::new(&config.cpu.cores);
        // Every thread that the start creates inherits this.
        let _off_lane_cores = OffLaneCores::new();
        crate::logging::start_log_writer(|| {});
        Node::start_threads(Arc::new(config), may_format, cores)
    }

    fn start_threads(config: Arc<Config>, may_format: bool, cores: CoreReservation) -> Result<Node, StartError> {
        for warning in &config.warnings {
            crate::logging::log(crate::logging::Level::Warning, format_args!("configuration: {warning}"));
        }
        let security = SharedSecurity::load(&config).map_err(StartError::Security)?;
        let (sockets, handshakes) = listen_on_all_lanes(&config, security.as_ref())?;
        let socket_failed =
            |error| StartError::Socket { path: config.engine.socket.clone().unwrap_or_default(), error };
        let uids = config.engine.uids().map_err(StartError::Config)?;
        let bind_socket = |path: &PathBuf| retry_while_in_use(|| AttachListener::bind(path, &uids));
        let engine_listener = config.engine.socket.as_ref().map(bind_socket).transpose().map_err(socket_failed)?;
        let admin = listen_for_admin(&config, None)?;
        let kafka_listener = kafka::listen(&config, None)?;
        let claims = ClaimedDevices::claim(&config, may_format)?;
        let data_dir = DataDir::open(&config)?;
        descriptors::report_low_limit(&config);
        descriptors::grow_table(&config);
        let devices = claims.open(&config, data_dir.store)?;

        let watermarks = config.engine.streams.then(|| Arc::new(WatermarkTable::new(config.shards)));
        let (event_sender, events) = channel();
        let store = data_dir.store;
        let lane_metrics: Vec<Arc<LaneMetrics>> =
            admin.iter().flat_map(|_| 0..config.lanes).map(|_| Arc::default()).collect();
        // From here on, an error drops the supervisor, which stops the running lanes.
        let roster = Arc::new(Roster::new(Arc::clone(&config)));
        let mut supervisor = Supervisor::new(events, data_dir, handshakes, security.clone(), Arc::clone(&roster));
        supervisor.cores = cores;
        let (connection_sender, connections) = checkpoints::connections();
        let budget = MemoryBudget::detect(config.lanes);
        budget.report();
        let engine = watermarks.as_ref().map(|watermarks| (watermarks, &connection_sender));
        supervisor.start_lanes(event_sender, &config, &devices, sockets, engine, &lane_metrics)?;
        drop(connection_sender);
        supervisor.await_ready()?;
        if let Some(table) = &watermarks {
            let identity = supervisor.data_dir.identity(&config, LaneId(0));
            let threads = CheckpointThreads::start(&roster, identity, Arc::clone(table), connections, security.clone());
            let failed = |error| StartError::data_dir(&config.checkpoints(), "cannot keep checkpoints there", error);
            supervisor.checkpoints = Some(threads.map_err(failed)?);
        }
        let stopper = supervisor.stopper.clone();
        let attach_point = AttachPoint::new(
            config.cluster_id(),
            config.shards,
            stopper.attach_queues.to_vec(),
            budget.ring_bytes,
            config.checkpoints(),
        );
        if let Some(listener) = engine_listener {
            supervisor.attach_server = Some(listener.serve(attach_point.clone()).map_err(socket_failed)?);
        }
        let start_gateway = |it| kafka::start(&roster, it, &attach_point, watermarks.clone(), security.clone());
        supervisor.gateway = kafka_listener.map(start_gateway).transpose()?;
        let gateway_metrics = supervisor.gateway.as_ref().map(|gateway| Arc::clone(&gateway.metrics));
        let failed = |error| StartError::Lane { lane: LaneId(0), action: "start its supervisor", error };
        let supervisor = supervisor.spawn().map_err(failed)?;
        let (supervisor, metrics_server) = (Some(supervisor), None);
        let mut node =
            Node { config, stopper, supervisor, store, watermarks, attach_point, metrics_server, security, roster };
        let serve = |listener| node.serve_metrics(&node.config, listener, lane_metrics, gateway_metrics);
        node.metrics_server = admin.map(serve).transpose()?;
        Ok(node)
    }

    fn serve_metrics(
        &self,
        config: &Arc<Config>,
        listener: TcpListener,
        lanes: Vec<Arc<LaneMetrics>>,
        gateway: Option<Arc<GatewayMetrics>>,
    ) -> Result<metrics::Server, StartError> {
        let (stopper, watermarks) = (self.stopper(), self.watermarks.clone());
        let wake = move || stopper.wake_lanes();
        let (node_config, validity) = (Arc::clone(config), self.security.clone());
        let node_metrics = move |sink: &mut dyn metrics::MetricSink| {
            let validity = validity.as_ref().map(|security| security.get().time_left());
            collect::node(&node_config.cluster, node_config.node_id(), validity, watermarks.as_deref(), sink);
            gateway.iter().for_each(|gateway| gateway.collect(sink));
        };
        let overview = OverviewFeed::new(config);
        let registry = MetricRegistry::new(lanes, wake, node_metrics, move || overview.newest());
        let cores = config.cpu.cores.clone();
        let https = self.security.as_ref().and_then(|security| security.https(config.admin.access));
        metrics::Server::start(listener, registry, metrics::ServerLimits::default(), cores, https).map_err(|error| {
            let address = config.admin.listen.expect("the listener was bound to this address");
            StartError::Listen { address: address.into(), purpose: "admin", error }
        })
    }

    /// Returns the attach point for engine threads of this process. See [`crate::client::ring::Attachment::embedded`].
    pub fn attach_point(&self) -> AttachPoint {
        self.attach_point.clone()
    }

    /// Returns a handle that loads certificates and roles again while the node runs.
    pub fn security_reloader(&self) -> SecurityReloader {
        SecurityReloader(self.security.clone())
    }

    /// Returns a handle that loads the addresses of further members while the node runs.
    pub fn member_loader(&self) -> MemberLoader {
        MemberLoader { roster: Arc::clone(&self.roster), stopper: self.stopper() }
    }

    /// Moves the calling thread off the cores of `cpu.cores`. Threads that it starts afterwards stay off them, too. The
    /// node does the same for its own threads.
    pub fn leave_lane_cores(&self) {
        avoid_lane_cores();
    }

    /// Returns a handle that stops this node.
    pub fn stopper(&self) -> Stopper {
        self.stopper.clone()
    }

    /// The id of this node's data directory, drawn when it was formatted.
    pub fn store(&self) -> StoreId {
        self.store
    }

    /// The positions of the engine's streams on this node, and the watermark. `None` without `engine.streams`. Any
    /// thread can read them without a lock or a system call.
    pub fn watermarks(&self) -> Option<Arc<WatermarkTable>> {
        self.watermarks.clone()
    }

    /// Waits until the node has stopped, on request or because a lane has failed. The node works the same without this
    /// call. Returns the first failure of a lane.
    pub fn wait(mut self) -> Result<(), NodeError> {
        let supervisor = self.supervisor.take().expect("only this function and `drop` take it");
        supervisor.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stopper.stop();
        if let Some(supervisor) = self.supervisor.take() {
            let _ = supervisor.join();
        }
    }
}

/// Loads the files and roles of `[security]` again, from any thread.
#[derive(Clone, Debug)]
pub struct SecurityReloader(Option<SharedSecurity>);

impl SecurityReloader {
    /// Applies the files and roles that `config` names to new connections. Established ones continue. After an error,
    /// those from before stay in use. Has no effect if the node started without `[security]`.
    pub fn reload(&self, config: &Config) -> Result<(), SecurityError> {
        self.0.as_ref().map_or(Ok(()), |security| security.reload(config))
    }
}

impl Stopper {
    /// Requests a clean stop and returns at once. The lanes finish accepted submits, transfer leadership and flush
    /// their logs, within [`DRAIN_BOUND`](crate::lane::DRAIN_BOUND). [`Node::wait`] returns afterwards.
    pub fn stop(&self) {
        self.stopping.store(true, Ordering::Release);
        self.wake_lanes();
    }

    fn wake_lanes(&self) {
        self.attach_queues.iter().for_each(|queue| queue.waker().wake());
    }
}

fn handshakes_failed(error: io::Error) -> StartError {
    StartError::Lane { lane: LaneId(0), action: "start the thread for handshakes", error }
}

/// Binds the sockets of all lanes. With `security`, starts the thread that accepts the connections.
fn listen_on_all_lanes(
    config: &Config,
    security: Option<&SharedSecurity>,
) -> Result<(Vec<LaneSockets>, Option<Handshakes>), StartError> {
    let mut handshakes = security.map(|_| Handshakes::new()).transpose().map_err(handshakes_failed)?;
    let listen = |lane| listen(config, LaneId(lane), handshakes.as_mut(), None);
    let sockets = (0..config.lanes).map(listen).collect::<Result<_, _>>()?;
    if let (Some(handshakes), Some(security)) = (&mut handshakes, security) {
        handshakes.start(config, security.clone()).map_err(handshakes_failed)?;
    }
    Ok((sockets, handshakes))
}

/// Binds the sockets of a lane. `running` is for a trial: see [`bind`].
fn listen(
    config: &Config,
    lane: LaneId,
    handshakes: Option<&mut Handshakes>,
    running: Option<&RunningNode>,
) -> Result<LaneSockets, StartError> {
    let me = config.own_member().expect("`Config::check` requires this node among the members");
    let (peers, clients) = (&me.peer_of(lane), &me.client_of(lane));
    let stream = |wanted: bool| wanted.then(|| bind_tcp(peers, "peers", running)).transpose();
    let datagrams = |wanted: bool| {
        wanted.then(|| bind(peers, "peers", IpProtocol::Udp, running, |at| UdpSocket::bind(at))).transpose()
    };
    let needs_keys = handshakes.is_some() && PeerSockets::needs_datagram_keys(config);
    let tcp = stream(PeerSockets::needs_tcp(config) || needs_keys)?;
    let udp = datagrams(PeerSockets::needs_udp(config))?;
    let clients = bind_tcp(clients, "clients", running)?;
    if let Ok(address) = clients.local_addr() {
        config.security.check_exposure(address.ip()).map_err(StartError::Config)?;
    }
    if lane == LaneId(0) {
        warn_of_loopback(config, &clients);
    }
    let (mut tcp, mut clients) = (tcp.map(ConnectionSource::Listener), ConnectionSource::Listener(clients));
    let mut datagrams = None;
    if let Some(handshakes) = handshakes {
        tcp = tcp.map(|source| handshakes.secure(source, true)).transpose().map_err(handshakes_failed)?;
        if let (true, Some(source)) = (needs_keys, &tcp) {
            datagrams = handshakes.datagram_port(source, !config.security.required);
        }
        tcp = tcp.filter(|_| PeerSockets::needs_tcp(config));
        clients = handshakes.secure(clients, false).map_err(handshakes_failed)?;
    }
    Ok(LaneSockets { peers: PeerSockets { tcp, udp, datagrams }, clients })
}

/// Warns if this node's own name resolves to a loopback address (Debian: 127.0.1.1), which no other machine reaches.
fn warn_of_loopback(config: &Config, clients: &TcpListener) {
    let me = config.own_member().expect("`Config::check` requires this node among the members");
    let others_are_elsewhere = config.members.iter().any(|member| member.client.host() != me.client.host());
    if let Some(name) = me.client.dns_name()
        && let Ok(address) = clients.local_addr()
        && address.ip().is_loopback()
        && others_are_elsewhere
    {
        crate::logging::log_info(format_args!(
            "{name} resolves to {address}, where no other machine reaches this node; correct /etc/hosts, or \
             configure an IP address"
        ));
    }
}

fn listen_for_admin(config: &Config, running: Option<&RunningNode>) -> Result<Option<TcpListener>, StartError> {
    config.admin.listen.map(|address| bind_tcp(&address.into(), "admin", running)).transpose()
}

fn bind_tcp(
    address: &Address,
    purpose: &'static str,
    running: Option<&RunningNode>,
) -> Result<TcpListener, StartError> {
    bind(address, purpose, IpProtocol::Tcp, running, |at| TcpListener::bind(at))
}

/// Binds a socket. In a trial beside a `running` node, any free port stands in for a port of that node.
fn bind<T>(
    address: &Address,
    purpose: &'static str,
    protocol: IpProtocol,
    running: Option<&RunningNode>,
    bind: impl Fn(&Address) -> io::Result<T>,
) -> Result<T, StartError> {
    let is_taken = running.is_some_and(|node| node.take_port(protocol, address.port()));
    let at = address.with_port(if is_taken { 0 } else { address.port() });
    retry_while_in_use(|| bind(&at)).map_err(|error| StartError::Listen { address: address.clone(), purpose, error })
}

/// Retries `bind` for a while if the address is in use, because its last user may be about to end.
fn retry_while_in_use<T>(bind: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let until = Instant::now() + BIND_TIMEOUT;
    loop {
        match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < until => {
                std::thread::park_timeout(BIND_RETRY_INTERVAL);
            }
            bound => return bound,
        }
    }
}

impl StartError {
    /// Whether this machine lacks an address of the node, as before its network is up. A later start may succeed.
    /// `plimsoll node` waits for that.
    pub fn is_address_missing(&self) -> bool {
        use io::ErrorKind::{AddrNotAvailable, NetworkDown};
        let StartError::Listen { error, .. } = self else { return false };
        // The interface of a link-local address is missing.
        let lacks_interface = error.raw_os_error() == Some(libc::ENODEV);
        lacks_interface || matches!(error.kind(), AddrNotAvailable | NetworkDown)
    }

    fn data_dir(path: &Path, action: &'static str, error: io::Error) -> StartError {
        StartError::DataDir { path: path.to_owned(), action, error }
    }
}

impl fmt::Display for StartError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            StartError::Config(error) => error.fmt(f),
            StartError::Security(error) => write!(f, "[security]: {error}"),
            StartError::Listen { address, purpose, error } if error.kind() == io::ErrorKind::AddrInUse => write!(
                f,
                "{address} (for {purpose}) is in use by another process, maybe by this node itself; stop that process, or \
                 configure another address"
            ),
            StartError::Listen { address, purpose, error } => {
                write!(f, "cannot listen on {address} for {purpose}: {error}; configure an address of this machine")
            }
            StartError::Socket { path, error } => {
                let help = if error.kind() == io::ErrorKind::NotFound { "create its directory, or " } else { "" };
                let path = path.display();
                write!(f, "cannot listen for engines at {path}: {error}; {help}set engine.socket to another path")
            }
            StartError::DataDirLocked { path, holder } => write!(
                f,
                "data directory {} is held by another node (process {}); stop it, or configure another data_dir",
                path.display(),
                if holder.is_empty() { "unknown" } else { holder }
            ),
            StartError::DataDirMismatch { path, reason } => write!(
                f,
                "data directory {} is not this node's: {reason}; nothing was changed. Correct the configuration, or set \
                 another data_dir",
                path.display()
            ),
            StartError::LogLost { path, lane } => write!(
                f,
                "the log of lane {lane} is gone: it was in {}, and without it the node would break its promises to the cluster; \
                 restore it, or mount its filesystem",
                path.display()
            ),
            StartError::DataDir { path, action, error } => write!(f, "{}: {action}: {error}", path.display()),
            StartError::Kafka(error) => write!(f, "cannot start the gateway of [kafka]: {error}"),
            StartError::Device { error } => error.fmt(f),
            StartError::DeviceMismatch { path, reason } => {
                write!(f, "device {} {reason}; nothing was changed", path.display())
            }
            StartError::Log { lane, error } => write!(f, "the log of lane {lane} does not open: {error}"),
            StartError::Lane { lane, action, error } => write!(f, "lane {lane}: cannot {action}: {error}"),
        }
    }
}

impl std::error::Error for StartError {}

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NodeError::Disk { lane, error } => write!(
                f,
                "the disk of lane {lane} failed: {error}; this node stops, and acknowledged records stay durable"
            ),
            NodeError::Panicked { lane } => {
                write!(f, "lane {lane} panicked because of a bug; see the messages above; this node stops")
            }
        }
    }
}

impl std::error::Error for NodeError {}
