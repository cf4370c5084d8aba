//! A node: its lanes, each on its own thread, over real disks and networks.
//!
//! A program can embed a node. The command `plimsoll node` is a thin shell around this module.
//!
//! ```no_run
//! use plimsoll::{Config, Node};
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
//! disk fails or its thread panics, it stops the whole node. The other lanes stop cleanly, and [`Node::wait`]
//! returns the reason.
//!
//! # Resources shared with the embedding program
//! - Standard error: one thread of the process writes the log lines of all its nodes. Logging never blocks.
//! - File descriptors: a node keeps the process's limit, and serves only as many clients as it allows. `plimsoll node`
//!   raises the limit first.
//! - Signals: the node's threads block them. A forked child keeps none of the node's ports and locks.

#[cfg_attr(not(internals), doc(hidden))]
pub mod attach_server;
mod checkpoints;
#[doc(hidden)]
pub mod client_mux;
mod descriptors;
mod error;
mod event;
pub mod follow;
mod host;
mod imported;
mod kafka;
mod lane;
mod lifelines;
mod links;
mod listen;
pub(crate) mod mako_runs;
mod members;
mod memory;
mod observe;
mod reload;
pub mod restore;
mod roster;
mod running;
mod settings;
mod stopper;
pub(crate) mod store;
mod supervisor;
pub mod survivor;
mod takeover;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
pub(crate) mod trial;
mod way_back;

use std::net::TcpListener;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::JoinHandle;

use self::attach_server::AttachListener;
use self::checkpoints::CheckpointThreads;
pub use self::error::{NodeError, StartError};
pub use self::imported::{CreateError, ImportError, ImportedDatabase};
use self::listen::{listen_for_admin, listen_on_all_lanes, retry_while_in_use};
use self::memory::MemoryBudget;
use self::observe::collect;
use self::observe::overview::OverviewFeed;
pub use self::reload::{ReloadReport, Reloader, SecurityReloader};
pub use self::roster::MemberLoader;
use self::roster::Roster;
pub use self::stopper::Stopper;
use self::store::devices::ClaimedDevices;
use self::store::empty::EmptyDirectory;
use self::store::identity::DataDir;
pub use self::store::verify;
use self::supervisor::Supervisor;
pub use self::tls::authority;
use self::tls::credentials::SharedSecurity;
pub use self::way_back::{forget_earlier_engine, hold_way_back, unhold_way_back};
pub use crate::config::{Config, ConfigError};
pub use crate::io::DiskError;
use crate::kafka::GatewayMetrics;
pub use crate::lane::DRAIN_BOUND;
pub use crate::log::{Gap, OpenError};
pub use crate::logging::{FLUSH_BOUND, Level, LogSink, log as log_at, log_answer, log_fatal, log_info, set_log_sink};
use crate::logging::{log, start_log_writer};
use crate::metrics;
use crate::metrics::{LaneMetrics, MetricRegistry};
use crate::os::affinity::{CoreReservation, OffLaneCores, avoid_lane_cores};
use crate::os::fork::INHERITED;
pub use crate::ring::attach::{AttachError, AttachPoint};
use crate::types::{LaneId, StoreId};
use crate::watermark::table::WatermarkTable;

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

impl Node {
    /// Starts a node. Returns when all its lanes are ready. A node with an empty data directory waits for its cluster,
    /// which [`Node::create`] founds.
    pub fn start(config: Config) -> Result<Node, StartError> {
        Node::start_on(config, false, EmptyDirectory::Joins)
    }

    /// Like [`Node::start`], but formats block devices for the log that hold something else. Their contents are lost.
    /// Never formats a device if this node has already created its logs, there or elsewhere.
    pub fn format_and_start(config: Config) -> Result<Node, StartError> {
        Node::start_on(config, true, EmptyDirectory::Joins)
    }

    /// Starts a node of Mako's drop-in, whose runs are founded by a majority of empty directories.
    pub(crate) fn start_for_mako(config: Config) -> Result<Node, StartError> {
        Node::start_on(config, false, EmptyDirectory::FoundsByMajority)
    }

    fn start_on(config: Config, may_format: bool, if_empty: EmptyDirectory) -> Result<Node, StartError> {
        config.check().map_err(StartError::Config)?;
        let cores = CoreReservation::new(&config.cpu.cores);
        // Every thread that the start creates inherits this.
        let _off_lane_cores = OffLaneCores::new();
        start_log_writer(|| {});
        Node::start_threads(Arc::new(config), may_format, if_empty, cores)
    }

    fn start_threads(
        config: Arc<Config>,
        may_format: bool,
        if_empty: EmptyDirectory,
        cores: CoreReservation,
    ) -> Result<Node, StartError> {
        for warning in &config.warnings {
            log(Level::Warning, format_args!("configuration: {warning}"));
        }
        let security = SharedSecurity::load(&config).map_err(StartError::Security)?;
        let (sockets, handshakes) = listen_on_all_lanes(&config, security.as_ref())?;
        let socket_failed =
            |error| StartError::Socket { path: config.engine.socket.clone().unwrap_or_default(), error };
        let uids = config.engine.uids().map_err(StartError::Config)?;
        let bind_socket = |path: &PathBuf| retry_while_in_use(|| AttachListener::bind(path, &uids));
        let engine_listener = config.engine.socket.as_ref().map(bind_socket).transpose().map_err(socket_failed)?;
        let admin = listen_for_admin(&config, None)?;
        let admin = admin.map(|listener| start_admin(&config, listener, security.as_ref())).transpose()?;
        let kafka_listener = kafka::listen(&config, None)?;
        let claims = ClaimedDevices::claim(&config, may_format)?;
        let data_dir = DataDir::open(&config, if_empty)?;
        let founding = data_dir.peers.founding.clone();
        founding.log_wait(&config);
        descriptors::report_low_limit(&config);
        descriptors::grow_table(&config);
        let devices = claims.open(&config, data_dir.store)?;

        let watermarks = config.engine.streams.then(|| checkpoints::new_table(&config));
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
            let table = Arc::clone(table);
            let gate = &supervisor.gate;
            let threads =
                CheckpointThreads::start(&roster, gate, identity, founding, table, connections, security.clone());
            let failed = |error| StartError::data_dir(&config.checkpoints(), "cannot keep checkpoints there", error);
            supervisor.checkpoints = Some(threads.map_err(failed)?);
        }
        let stopper = supervisor.stopper.clone();
        let attach_point = attach_server::attach_point(&config, &stopper.attach_queues, budget.ring_bytes);
        if let Some(listener) = engine_listener {
            let server = listener.serve(attach_point.clone(), &supervisor.data_dir, &roster);
            supervisor.attach_server = Some(server.map_err(socket_failed)?);
        }
        let start_gateway = |it| kafka::start(&roster, it, &attach_point, watermarks.clone(), security.clone());
        supervisor.gateway = kafka_listener.map(start_gateway).transpose()?;
        let gateway_metrics = supervisor.gateway.as_ref().map(|gateway| Arc::clone(&gateway.metrics));
        let failed = |error| StartError::Lane { lane: LaneId(0), action: "start its supervisor", error };
        let supervisor = supervisor.spawn().map_err(failed)?;
        let (supervisor, metrics_server) = (Some(supervisor), None);
        let mut node =
            Node { config, stopper, supervisor, store, watermarks, attach_point, metrics_server, security, roster };
        let serve = |server| node.serve_metrics(&node.config, server, lane_metrics, gateway_metrics);
        node.metrics_server = admin.map(serve).transpose()?;
        Ok(node)
    }

    fn serve_metrics(
        &self,
        config: &Arc<Config>,
        mut server: metrics::Server,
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
        let overview = OverviewFeed::start(Arc::clone(&self.roster)).map_err(|error| admin_failed(config, error))?;
        let security = self.security.clone();
        let registry = MetricRegistry::new(lanes, wake, node_metrics, move || overview.newest())
            .with_expiries(move || security.iter().flat_map(SharedSecurity::times_left_of_clients).collect());
        server.serve(registry);
        Ok(server)
    }

    /// Returns the attach point for engine threads of this process. See [`crate::client::ring::Attachment::embedded`].
    pub fn attach_point(&self) -> AttachPoint {
        self.attach_point.clone()
    }

    /// Returns a handle that loads addresses, certificates and roles again while the node runs.
    pub fn reloader(&self) -> Reloader {
        Reloader { security: self.security.clone(), members: self.member_loader() }
    }

    /// Returns a handle that loads certificates and roles again while the node runs.
    pub fn security_reloader(&self) -> SecurityReloader {
        SecurityReloader(self.reloader())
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
    ///
    /// # Panics
    /// In a forked child, which cannot wait for its parent's node.
    pub fn wait(mut self) -> Result<(), NodeError> {
        assert!(!self.roster.generation.is_inherited(), "{INHERITED}");
        let supervisor = self.supervisor.take().expect("only this function and `drop` take it");
        supervisor.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

/// Starts the HTTP server before the logs open, which can take longer than a liveness probe waits.
fn start_admin(
    config: &Config,
    listener: TcpListener,
    security: Option<&SharedSecurity>,
) -> Result<metrics::Server, StartError> {
    let https = security.and_then(|security| security.https(config.admin.access));
    metrics::Server::start_early(listener, metrics::ServerLimits::default(), config.cpu.cores.clone(), https)
        .map_err(|error| admin_failed(config, error))
}

fn admin_failed(config: &Config, error: std::io::Error) -> StartError {
    let address = config.admin.listen.expect("the listener was bound to this address");
    StartError::Listen { address: address.into(), purpose: "admin", error }
}

impl Drop for Node {
    fn drop(&mut self) {
        if self.roster.generation.is_inherited() {
            // A forked child lacks the threads.
            return core::mem::forget((self.supervisor.take(), self.metrics_server.take()));
        }
        self.stopper.stop();
        if let Some(supervisor) = self.supervisor.take() {
            let _ = supervisor.join();
        }
    }
}
