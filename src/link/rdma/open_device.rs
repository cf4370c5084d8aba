//! [`OpenDevice`]: the objects that all paths of a lane share, and every operation on them that can sleep. A running
//! lane leaves those to its [`SetupThreads`](super::threads::SetupThreads), and so the drop of the last reference.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::verbs::{
    self, Buffers, CompletionQueue, MemoryRegion, ProtectionDomain, QueuePair, QueueSizes, RdmaDevice, RdmaPort,
    RouteOptions, Tag, VerbError,
};
use super::{RdmaError, RdmaOptions};
use crate::io::pool::BufferPool;
use crate::link::rdma_ports::{ListedGid, ListedPort, WantedPort, list_ports};
use crate::wire::rdma_handshake::QueuePairInfo;
use crate::wire::seal::{QueuePairKeys, draw_secret};

/// Peers that may be added before the device must be opened again, with a longer completion queue.
const SPARE_PEERS: usize = 2;

#[derive(Debug)]
pub(super) struct OpenDevice {
    /// The pool's memory. Empty if it could not be registered.
    pub(super) regions: Vec<MemoryRegion>,
    /// Reason why `regions` is empty.
    pub(super) pool_error: Option<RdmaError>,
    pub(super) completions: Arc<CompletionQueue>,
    pub(super) device: Arc<RdmaDevice>,
    /// Number of paths that the completion queue has room for.
    pub(super) paths_max: usize,
    domain: Arc<ProtectionDomain>,
    /// Registered memory that no queue pair uses.
    spare: Mutex<Vec<Buffers>>,
    sizes: QueueSizes,
    route: RouteOptions,
    wanted: WantedPort,
    /// The last choice. Choosing reads hundreds of files for each port of the machine.
    chosen: Mutex<(ListedPort, ListedGid)>,
    /// The devices that this process may open. In a container, sysfs lists others too.
    accessible: Vec<String>,
}

/// The parameters of a new queue pair.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuePairOrder {
    pub(super) tag: Tag,
    pub(super) psn: u32,
    pub(super) is_sealed: bool,
    /// Whether an earlier queue pair could not be connected, so that another port may be better.
    pub(super) is_retry: bool,
    /// The peer's queue pair to connect to. `None` if this end offers.
    pub(super) offered: Option<QueuePairInfo>,
}

/// A queue pair, and its description for the peer.
#[derive(Debug)]
pub(super) struct ReadyQueuePair {
    pub(super) queue_pair: QueuePair,
    pub(super) end: QueuePairInfo,
}

/// Reason why there is no queue pair.
#[derive(Debug)]
pub(super) enum SetupError {
    Failed(RdmaError),
    /// The choice now falls on the device with this name.
    Moved(String),
}

impl From<VerbError> for SetupError {
    fn from(error: VerbError) -> SetupError {
        SetupError::Failed(RdmaError::from_verb(&error))
    }
}

/// The queue entries that a send may take. mlx5 counts blocks of 64 bytes, and rounds their sum up to a power of two.
const ENTRIES_PER_SEND: usize = 8;

impl OpenDevice {
    /// Chooses and opens a device, and registers the memory of all paths.
    pub(super) fn open(options: &RdmaOptions, pool: &BufferPool) -> Result<(OpenDevice, RdmaPort), RdmaError> {
        let refused = |error: VerbError| RdmaError::from_verb(&error);
        let (wanted, accessible) = (options.wanted_port(), verbs::device_names().map_err(refused)?);
        let ports = accessible_ports(&accessible)?;
        let (port, gid) = wanted.choose(&ports).map_err(RdmaError)?;
        let chosen = Mutex::new((port.clone(), gid.clone()));
        let device = RdmaDevice::open(&port.device).map_err(refused)?;
        let limits = device.limits().map_err(refused)?;
        let port = device.port(port.number, gid).map_err(refused)?;
        let RdmaOptions { slots, slot_bytes, traffic_class, service_level, pkey_index, timeout, .. } = *options;
        let staging_bytes = (slots * slot_bytes / 4).max(4 * slot_bytes);
        let sends = slots.min(limits.queue_entries / ENTRIES_PER_SEND).max(1);
        let sizes = QueueSizes { slots, slot_bytes, sends, staging_bytes, gather_parts: limits.gather_parts };
        let (peers, per_path) = (options.peers.len(), sizes.slots + sizes.sends);
        if slots > limits.queue_entries || per_path * peers.max(1) > limits.completions {
            return Err(RdmaError(format!(
                "device {} supports {} entries per queue and {} completions; {slots} slots for {peers} peers need \
                 {slots} and {}; lower rdma.slots",
                device.name(),
                limits.queue_entries,
                limits.completions,
                per_path * peers.max(1)
            )));
        }
        let domain = ProtectionDomain::new(&device).map_err(refused)?;
        let paths_max = (peers + SPARE_PEERS).min(limits.completions / per_path);
        // Twice, because the completions of a destroyed queue pair stay until the next poll.
        let entries = (2 * per_path * paths_max).min(limits.completions);
        let completions = CompletionQueue::new(&device, entries).map_err(refused)?;
        // Receive buffers before the pool: without them nothing is received, but an unregistered pool is copied.
        let spare = (0..peers).map(|_| Buffers::new(&domain, sizes)).collect::<Result<_, _>>().map_err(refused)?;
        let (regions, pool_error) = match domain.register_pool(pool) {
            Ok(regions) => (regions, None),
            Err(error) => (Vec::new(), Some(refused(error))),
        };
        let open = OpenDevice {
            regions,
            pool_error,
            completions,
            device,
            paths_max,
            domain,
            spare: Mutex::new(spare),
            sizes,
            route: RouteOptions { traffic_class, service_level, pkey_index, timeout },
            wanted,
            chosen,
            accessible,
        };
        Ok((open, port))
    }

    /// Chooses port and address again, and queries the port.
    pub(super) fn query_port(&self) -> Result<RdmaPort, SetupError> {
        let ports = accessible_ports(&self.accessible).map_err(SetupError::Failed)?;
        let (port, gid) = self.wanted.choose(&ports).map_err(|why| SetupError::Failed(RdmaError(why)))?;
        if port.device != self.device.name() {
            return Err(SetupError::Moved(port.device.clone()));
        }
        *lock(&self.chosen) = (port.clone(), gid.clone());
        Ok(self.device.port(port.number, gid)?)
    }

    /// Queries the chosen port, or chooses again if it is down or has lost its address. The device does not report
    /// every change of MTU or address.
    fn query_chosen_port(&self) -> Result<RdmaPort, SetupError> {
        let (port, gid) = lock(&self.chosen).clone();
        if port.still_serves(&gid) { Ok(self.device.port(port.number, &gid)?) } else { self.query_port() }
    }

    /// Creates a queue pair, and connects it if the peer has offered one. Fails while the port is down, so that no peer
    /// waits for its address.
    pub(super) fn create(&self, order: QueuePairOrder) -> Result<ReadyQueuePair, SetupError> {
        let port = if order.is_retry { self.query_port()? } else { self.query_chosen_port()? };
        if !port.active {
            let (name, number) = (self.device.name(), port.number);
            let why = format!("{name} port {number} is down; check its cable and `rdma link show`");
            return Err(SetupError::Failed(RdmaError(why)));
        }
        let spare = lock(&self.spare).pop();
        // There is none for an added peer, after a failure, or if the device has not released it.
        let buffers = spare.map_or_else(|| Buffers::new(&self.domain, self.sizes), Ok)?;
        let queue_pair =
            QueuePair::new(&self.domain, &self.completions, self.sizes, (port, self.route), order.tag, buffers)?;
        let end = QueuePairInfo {
            qp: queue_pair.number(),
            psn: order.psn,
            mtu: port.mtu,
            slot_bytes: self.sizes.slot_bytes as u32,
            gid: port.gid,
            lid: port.lid,
            secret: order.is_sealed.then(draw_secret),
        };
        let ready = ReadyQueuePair { queue_pair, end };
        match order.offered {
            Some(to) => self.connect(ready, &to, false),
            None => Ok(ready),
        }
    }

    /// Connects a queue pair to the peer's queue pair `to`, or destroys it. `has_offered` says which end has offered.
    pub(super) fn connect(
        &self,
        mut ready: ReadyQueuePair,
        to: &QueuePairInfo,
        has_offered: bool,
    ) -> Result<ReadyQueuePair, SetupError> {
        let secrets = ready.end.secret.as_ref().zip(to.secret.as_ref());
        let keys = secrets.map(|(own, peers)| QueuePairKeys::new(own, peers, has_offered));
        if let Err(error) = ready.queue_pair.connect(ready.end.psn, to, keys) {
            self.destroy(ready.queue_pair);
            return Err(SetupError::Failed(RdmaError::from_connect(&error, &ready.end, to)));
        }
        Ok(ready)
    }

    /// Destroys a queue pair. The next one reuses its memory if the device has released it.
    pub(super) fn destroy(&self, queue_pair: QueuePair) {
        let buffers = queue_pair.into_buffers();
        lock(&self.spare).extend(buffers);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the ports of the devices with these names.
fn accessible_ports(names: &[String]) -> Result<Vec<ListedPort>, RdmaError> {
    let (accessible, hidden): (Vec<_>, Vec<_>) =
        list_ports(Path::new("/")).into_iter().partition(|port| names.contains(&port.device));
    match hidden.first() {
        Some(port) if accessible.is_empty() => Err(RdmaError(format!(
            "libibverbs cannot use the device {}; install its driver (ibverbs-providers), and let this process open \
             /dev/infiniband: under systemd, with the drop-in for RDMA",
            port.device
        ))),
        _ => Ok(accessible),
    }
}
