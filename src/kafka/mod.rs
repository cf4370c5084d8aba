//! The gateway for Kafka clients. `docs/kafka.md` describes it for users.
//!
//! The gateway is one thread outside the lanes' cores. It is a client of its node's lanes, over one pair of rings each.
//! All state that gateways share is in the logs of the shards reserved for them.
//!
//! ```text
//! net/      sockets, TLS, and the bounds of connections
//! codec/    requests and record batches, from bytes to types
//! api/      one function per request
//! cluster/  messages between gateways: who is alive, and changes of topics
//! groups/   the coordinator of consumer groups
//! store/    partitions, streams and the catalog, in the logs of shards
//! ```
//! A produced batch passes `net/connection.rs`, `api/produce.rs`, `store/partition.rs`, `store/journal.rs` and
//! `store/ring.rs`. From there on it is a record like any other.

mod api;
mod broker;
mod clock;
mod cluster;
mod codec;
mod groups;
mod metrics;
mod net;
mod settings;
mod store;

use std::collections::BTreeMap;
use std::io;
use std::net::TcpListener;
use std::ops::Range;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use kafka_protocol::ResponseError;
use rustls::pki_types::CertificateDer;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;
use tokio::task::LocalSet;

use self::broker::Broker;
use self::clock::{TimeBounds, wall_clock_ms};
#[cfg(feature = "sim")]
pub use self::codec::fuzz;
pub(crate) use self::metrics::GatewayMetrics;
pub(crate) use self::store::alignment::{AlignedCatalog, CatalogAlignment};
pub(crate) use self::store::catalog::check_topic_name;
use self::store::ring::LaneRing;
use crate::address::Address;
use crate::os::random::random_u64;
use crate::ring::attach::AttachPoint;
use crate::types::{Access, LaneId, NodeId};
use crate::watermark::table::WatermarkTable;
use crate::wire::seal::Withdrawal;

/// Maximum number of shards that are reserved for the gateway.
pub const RESERVED_SHARDS_MAX: u32 = 1024;

/// The retention of a topic for which nobody has chosen one: seven days, within the [share](store::share) of the log.
/// The further millisecond tells it from a chosen week, in a form that gateways of all releases obey.
const DEFAULT_RETENTION_MS: u64 = WEEK_MS + 1;
const WEEK_MS: u64 = 7 * 86_400_000;

/// A result whose error is the code that the client gets.
type KafkaResult<T> = Result<T, ResponseError>;

/// A topic as the configuration or a client requests it. It has either partitions or streams.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TopicConfig {
    /// The number of partitions that producers write.
    pub partitions: u32,
    /// The engine's streams, one per partition. Such a topic is read-only.
    pub streams: Vec<u32>,
    /// Minimum time for which a record is kept, even if that fills the log. The default value stands for a missing key:
    /// a new topic then keeps seven days within a share of the log, and an existing topic keeps its retention.
    #[serde(skip_serializing_if = "is_default_retention")]
    pub retention_ms: u64,
}

impl Default for TopicConfig {
    fn default() -> TopicConfig {
        TopicConfig { partitions: 0, streams: Vec::new(), retention_ms: DEFAULT_RETENTION_MS }
    }
}

impl TopicConfig {
    /// Returns the retention, unless the key is missing.
    pub(crate) fn stated_retention_ms(&self) -> Option<u64> {
        Some(self.retention_ms).filter(|it| !is_default_retention(it))
    }
}

fn is_default_retention(retention_ms: &u64) -> bool {
    *retention_ms == DEFAULT_RETENTION_MS
}

/// A client whose certificate or password is accepted.
pub(crate) struct AdmittedClient {
    /// The name in `security.roles`.
    pub(crate) name: Arc<str>,
    pub(crate) access: Access,
    /// The signal that ends the access.
    pub(crate) withdrawal: Withdrawal,
}

/// Decides which requests a client may make.
pub(crate) trait Authenticator: Send {
    /// Returns the configuration for a new TLS connection.
    fn tls(&self) -> Arc<rustls::ServerConfig>;
    /// Returns whether connections without TLS are accepted, too.
    fn accepts_plain(&self) -> bool;
    /// Admits the holder of a verified certificate. Fails if it has no role.
    fn check_certificate(&self, chain: &[CertificateDer<'_>]) -> io::Result<AdmittedClient>;
    /// Admits a user, if the password is correct.
    fn check_password(&self, user: &str, password: &str) -> Option<AdmittedClient>;
    /// Returns whether `kafka.groups` grants a consumer group to the client with this name.
    fn grants_group(&self, name: &str, group: &str) -> bool;
    /// Returns a receiver that wakes whenever such a signal may have been given.
    fn reloads(&self) -> tokio::sync::watch::Receiver<()>;
}

pub(crate) struct GatewayOptions {
    pub(crate) cluster: String,
    pub(crate) node: NodeId,
    /// Returns the address of each member for Kafka clients. Members may be added while the node runs.
    pub(crate) brokers: Box<dyn Fn() -> BTreeMap<NodeId, Address> + Send>,
    pub(crate) election_timeout: Duration,
    /// The reserved shards. The last one holds the catalog.
    pub(crate) shards: Range<u32>,
    pub(crate) topics: BTreeMap<String, TopicConfig>,
    pub(crate) auto_create_topics: bool,
    /// The partitions of a topic whose creator gives no number.
    pub(crate) default_partitions: u32,
    /// Time for which a group that was empty waits for a further member.
    pub(crate) initial_rebalance_delay: Duration,
    /// `None` without an engine.
    pub(crate) watermarks: Option<Arc<WatermarkTable>>,
    /// `None`: connections are plain, and every client may do everything.
    pub(crate) authenticator: Option<Box<dyn Authenticator>>,
    /// The lowest descriptor number that clients must not get.
    pub(crate) descriptor_limit: RawFd,
    pub(crate) metrics: Arc<GatewayMetrics>,
}

/// The gateway's thread. Dropping it closes all connections and waits for its end.
#[derive(Debug)]
pub(crate) struct Gateway {
    /// The thread ends when the sender is dropped.
    thread: Option<(oneshot::Sender<()>, JoinHandle<()>)>,
    pub(crate) metrics: Arc<GatewayMetrics>,
}

impl Gateway {
    /// Attaches to all lanes and starts the thread, which first runs `prepare`.
    pub(crate) fn start(
        options: GatewayOptions,
        listener: TcpListener,
        attach_point: &AttachPoint,
        prepare: impl FnOnce() + Send + 'static,
    ) -> io::Result<Gateway> {
        TimeBounds::start();
        let (stop, stopped) = oneshot::channel();
        let (report, started) = std::sync::mpsc::channel();
        let (attach_point, metrics) = (attach_point.clone(), Arc::clone(&options.metrics));
        let is_ready = report.clone();
        let serve = async move || {
            listener.set_nonblocking(true)?;
            let listener = tokio::net::TcpListener::from_std(listener)?;
            let attach = |lane| LaneRing::attach(&attach_point, LaneId(lane as u16));
            let rings = (0..attach_point.lanes()).map(attach).collect::<io::Result<_>>()?;
            tokio::task::spawn_local(net::accept(Broker::start(options, rings), listener));
            let _ = is_ready.send(Ok(()));
            let _ = stopped.await;
            Ok(())
        };
        let thread = crate::os::thread::spawn("kafka", move || {
            prepare();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let _ = report.send(runtime.and_then(|runtime| LocalSet::new().block_on(&runtime, serve())));
        })?;
        let gateway = Gateway { thread: Some((stop, thread)), metrics };
        started.recv().map_err(io::Error::other)?.map(|()| gateway)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.thread.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

/// Returns an id that no gateway has returned before, unless 64 random bits are equal.
fn random_id() -> u64 {
    random_u64()
}
