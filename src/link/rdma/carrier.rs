//! The carrier: an open device, a path per peer, and their events.

use std::collections::VecDeque;
use std::sync::Arc;

use super::jobs::{JobResult, PortQuery};
use super::open_device::OpenDevice;
use super::path::PeerPath;
use super::threads::SetupThreads;
use super::verbs::{DeviceEvent, QueuePair, RdmaPort, WorkCompletion};
use super::{
    REOPEN_PAUSE, RdmaCounters, RdmaError, RdmaNotice, RdmaOptions, SLOT_BYTES_MAX, SLOT_BYTES_MIN, SLOTS_MAX,
    SLOTS_MIN, UNCREDITED_SLOTS,
};
use crate::io::Full;
use crate::io::pool::BufferPool;
use crate::link::datagram::{Carrier, CarrierEvent};
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::{NodeId, Time};
use crate::wire::seal::TAG_BYTES;

/// Batches of 32 completions that one poll takes at most. The rest waits for the next poll.
const BATCHES_PER_POLL: usize = 8;

/// Maximum notices that wait to be read.
const NOTICES_MAX: usize = 64;

/// Keys of the device's descriptors at the reactor.
const COMPLETIONS_KEY: u32 = 0;
const EVENTS_KEY: u32 = 1;

/// Carries datagrams over RDMA queue pairs, one per peer. Belongs to the lane's thread.
#[derive(Debug)]
pub struct RdmaCarrier {
    pub(super) options: RdmaOptions,
    pub(super) pool: BufferPool,
    reactor: Reactor,
    /// Declared before the device, so that queue pairs are dropped first.
    pub(super) paths: Vec<PeerPath>,
    pub(super) open: Option<Arc<OpenDevice>>,
    /// The port's attributes when they were last queried.
    pub(super) port: RdmaPort,
    pub(super) port_query: PortQuery,
    /// One thread for each path, and one for the device.
    pub(super) threads: SetupThreads<JobResult>,
    /// When to open a lost device again. Never while a setup thread tries that.
    pub(super) reopen_at: Time,
    /// Last reported reason why the device could not be opened.
    pub(super) open_error: Option<RdmaError>,
    /// Whether the next completion will make the completion channel readable.
    armed: bool,
    last_arrival: Time,
    /// Whether completions may be left that no readiness event will announce.
    has_backlog: bool,
    /// Changes that the next poll reports. A failed queue pair, cable or device is a broken path. Only the side channel
    /// shows that the peer's process has ended, because the system closes its sockets.
    pub(super) path_events: VecDeque<CarrierEvent<'static, NodeId>>,
    pub(super) random: u64,
    pub(super) counters: RdmaCounters,
    notices: VecDeque<RdmaNotice>,
    notices_dropped: u64,
}

impl Carrier for RdmaCarrier {
    type Address = NodeId;

    const RELIABLE: bool = true;

    fn datagram_bytes_max(&self) -> usize {
        self.options.slot_bytes - if self.options.may_seal { TAG_BYTES } else { 0 }
    }

    fn window(&self) -> usize {
        self.options.slots - UNCREDITED_SLOTS
    }

    fn poll(&mut self, now: Time, sink: &mut impl FnMut(CarrierEvent<'_, NodeId>)) -> usize {
        self.has_backlog = false;
        if self.open.is_none() && now >= self.reopen_at {
            self.start_reopen();
        }
        let mut results = 0;
        while let Some(result) = self.threads.next_result() {
            self.handle_result(now, result, sink);
            results += 1;
        }
        self.poll_events(now);
        let mut arrivals = self.poll_completions(now, sink);
        if arrivals > 0 {
            self.last_arrival = now;
        } else if self.should_arm(now) {
            // The channel does not announce completions that arrived before it was armed.
            self.arm(now);
            arrivals = self.poll_completions(now, sink);
        }
        self.post_receives(now);
        self.drive_handshakes(now);
        arrivals += results + self.path_events.len();
        self.path_events.drain(..).for_each(sink);
        arrivals
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        let total = parts.iter().map(|part| part.len()).sum::<usize>();
        assert!(total <= self.datagram_bytes_max(), "the datagram is longer than datagram_bytes_max");
        let RdmaCarrier { paths, open, pool, counters, .. } = self;
        let path = paths.iter_mut().position(|path| path.peer == to);
        let ready = path.and_then(|at| Some((at, paths[at].connected_queue_pair()?, open.as_ref()?)));
        let Some((at, queue_pair, open)) = ready else {
            counters.lost += 1;
            return Ok(());
        };
        let pool = (!open.regions.is_empty()).then_some((&*pool, &open.regions[..]));
        match queue_pair.send(parts, pool) {
            Ok(Ok(sent)) => {
                counters.datagrams_out += 1;
                counters.gathered_bytes += sent.gathered_bytes as u64;
                counters.copied_bytes += sent.copied_bytes as u64;
                counters.inline_sends += u64::from(sent.inline);
                Ok(())
            }
            Ok(Err(full)) => {
                counters.full += 1;
                Err(full)
            }
            Err(error) => {
                self.disconnect(self.last_arrival, at, &error.to_string());
                Ok(())
            }
        }
    }

    fn flush(&mut self) {
        for at in 0..self.paths.len() {
            if let Some(Err(error)) = self.paths[at].connected_queue_pair().map(QueuePair::flush) {
                self.disconnect(self.last_arrival, at, &error.to_string());
            }
        }
    }

    fn next_wake(&self) -> Time {
        let unarmed = self.open.is_some() && self.options.spin.is_some() && !self.armed;
        let has_outgoing = |path: &PeerPath| path.handshake.has_side_channel() && !path.outgoing.is_empty();
        if self.has_backlog || unarmed || !self.path_events.is_empty() || self.paths.iter().any(has_outgoing) {
            return Time(0);
        }
        match self.open {
            Some(_) => self.paths.iter().map(|path| path.handshake.next_wake()).min().unwrap_or(Time::NEVER),
            None => self.reopen_at,
        }
    }
}

impl RdmaCarrier {
    /// Opens the device, which can sleep: call it before the lane runs. Paths connect once the side channel is up.
    ///
    /// # Errors
    /// If there is no library, device or port, if the device's queues are too short, or if too little memory may be
    /// locked.
    ///
    /// # Panics
    /// If an option is out of its bounds. The configuration checks them.
    pub fn new(options: RdmaOptions, pool: &BufferPool, reactor: Reactor) -> Result<RdmaCarrier, RdmaError> {
        let RdmaOptions { slots, slot_bytes, .. } = options;
        assert!((SLOTS_MIN..=SLOTS_MAX).contains(&slots) && slots.is_multiple_of(64), "{slots} slots");
        assert!(
            (SLOT_BYTES_MIN..=SLOT_BYTES_MAX).contains(&slot_bytes) && slot_bytes.is_power_of_two(),
            "slots of {slot_bytes} bytes"
        );
        assert!(!options.peers.contains(&options.node), "a node is not its own peer");
        let paths = options.peers.iter().map(|&peer| PeerPath::new(peer, options.node < peer)).collect();
        let (open, port) = OpenDevice::open(&options, pool)?;
        let threads = SetupThreads::start(options.peers.len() + 1, reactor.waker())
            .map_err(|error| RdmaError(format!("cannot start the threads that set up queue pairs: {error}")))?;
        let mut carrier = RdmaCarrier {
            random: options.seed | 1,
            pool: pool.clone(),
            reactor,
            paths,
            open: None,
            port,
            port_query: PortQuery::default(),
            threads,
            reopen_at: Time(0),
            open_error: None,
            armed: false,
            last_arrival: Time(0),
            has_backlog: true,
            path_events: VecDeque::with_capacity(2 * options.peers.len()),
            counters: RdmaCounters::default(),
            notices: VecDeque::with_capacity(NOTICES_MAX),
            notices_dropped: 0,
            options,
        };
        carrier.adopt_device(Arc::new(open), port)?;
        Ok(carrier)
    }

    /// Adds a path to a new member. Does nothing if there is one.
    pub(crate) fn add_peer(&mut self, peer: NodeId) {
        if self.options.peers.contains(&peer) {
            return;
        }
        self.options.peers.push(peer);
        self.paths.push(PeerPath::new(peer, self.options.node < peer));
        self.start_thread();
        if self.open.as_ref().is_some_and(|open| open.paths_max < self.paths.len()) {
            self.close_device(self.last_arrival, "another peer needs a longer completion queue");
            self.reopen_at = Time(0);
        }
    }

    /// Whether the path to `peer` is connected.
    pub fn is_up(&self, peer: NodeId) -> bool {
        self.paths.iter().any(|path| path.peer == peer && path.handshake.is_connected())
    }

    /// Whether the device is open.
    pub fn has_device(&self) -> bool {
        self.open.is_some()
    }

    /// Returns the totals since this carrier was created.
    pub fn counters(&self) -> &RdmaCounters {
        &self.counters
    }

    /// Returns the oldest unread notice. At most 64 wait; the last one then counts those that were dropped.
    pub fn notice(&mut self) -> Option<RdmaNotice> {
        if let Some(notice) = self.notices.pop_front() {
            return Some(notice);
        }
        (self.notices_dropped > 0).then(|| RdmaNotice::Suppressed(std::mem::take(&mut self.notices_dropped)))
    }

    pub(super) fn notify(&mut self, notice: RdmaNotice) {
        if self.notices.len() == NOTICES_MAX {
            self.notices_dropped += 1;
        } else {
            self.notices.push_back(notice);
        }
    }

    /// Begins to use a device that was just opened.
    pub(super) fn adopt_device(&mut self, open: Arc<OpenDevice>, port: RdmaPort) -> Result<(), RdmaError> {
        if let Err(error) = self.register(&open) {
            self.release_device(open);
            return Err(error);
        }
        if let Some(error) = &open.pool_error {
            self.notify(RdmaNotice::PoolNotRegistered(error.clone()));
        }
        let RdmaPort { number, gid, active, .. } = port;
        self.notify(RdmaNotice::Opened { device: open.device.name().to_owned(), port: number, gid, active });
        (self.open, self.port) = (Some(open), port);
        (self.armed, self.open_error) = (false, None);
        Ok(())
    }

    fn register(&self, open: &OpenDevice) -> Result<(), RdmaError> {
        if open.paths_max < self.paths.len() {
            return Err(RdmaError("peers were added while it was being opened".to_owned()));
        }
        let unregistered = |error| RdmaError(format!("cannot register the device with the reactor: {error}"));
        self.reactor.register(open.completions.fd(), FdOwner::Rdma, COMPLETIONS_KEY).map_err(unregistered)?;
        self.reactor.register(open.device.fd(), FdOwner::Rdma, EVENTS_KEY).map_err(unregistered)
    }

    fn deregister(&self, open: &OpenDevice) {
        self.reactor.deregister(open.completions.fd(), FdOwner::Rdma, COMPLETIONS_KEY);
        self.reactor.deregister(open.device.fd(), FdOwner::Rdma, EVENTS_KEY);
    }

    fn release_device(&mut self, open: Arc<OpenDevice>) {
        self.deregister(&open);
        self.start_close(open);
    }

    /// Closes the device and all paths. The next attempt to open it follows after [`REOPEN_PAUSE`].
    pub(super) fn close_device(&mut self, now: Time, why: &str) {
        for at in 0..self.paths.len() {
            if !self.paths[at].handshake.is_idle() {
                self.disconnect(now, at, "the device was closed");
            }
        }
        let Some(open) = self.open.take() else { return };
        self.notify(RdmaNotice::DeviceLost { device: open.device.name().to_owned(), why: why.to_owned() });
        self.release_device(open);
        self.reopen_at = now.plus(REOPEN_PAUSE);
    }

    /// Handles readiness events of the reactor and asynchronous events of the device.
    fn poll_events(&mut self, now: Time) {
        let mut events = false;
        while let Some(ready) = self.reactor.next_ready(FdOwner::Rdma) {
            events |= ready.key == EVENTS_KEY;
            let Some(open) = self.open.as_ref().filter(|_| ready.key == COMPLETIONS_KEY) else { continue };
            while open.completions.disarm() {
                self.armed = false;
            }
        }
        while events && let Some(event) = self.open.as_ref().and_then(|open| open.device.event()) {
            self.handle_device_event(now, event);
        }
    }

    pub(super) fn handle_device_event(&mut self, now: Time, event: DeviceEvent) {
        match event {
            DeviceEvent::QueuePairError(number) => {
                let has_number = |path: &PeerPath| path.queue_pair.as_ref().is_some_and(|q| q.number() == number);
                if let Some(at) = self.paths.iter().position(has_number) {
                    self.disconnect(now, at, "the device reported a queue pair error");
                }
            }
            DeviceEvent::CompletionQueueError => self.close_device(now, "its completion queue failed"),
            DeviceEvent::DeviceRemoved => self.close_device(now, "the device was removed"),
            DeviceEvent::PortDown | DeviceEvent::PortUp => {
                let up = event == DeviceEvent::PortUp;
                self.notify(RdmaNotice::PortState { up });
                let connected = self.paths.iter().filter(|path| !up && path.handshake.is_connected());
                self.path_events.extend(connected.map(|path| CarrierEvent::PathBroken(path.peer)));
                if up {
                    self.start_port_query();
                }
            }
            DeviceEvent::AddressChange => self.start_port_query(),
            DeviceEvent::Other(_) => {}
        }
    }

    /// Handles a bounded number of completions. Returns the number of datagrams received.
    pub(super) fn poll_completions(&mut self, now: Time, sink: &mut impl FnMut(CarrierEvent<'_, NodeId>)) -> usize {
        let mut batch = [WorkCompletion::default(); 32];
        let mut arrivals = 0;
        for _ in 0..BATCHES_PER_POLL {
            let Some(open) = self.open.as_ref() else { return arrivals };
            let count = match open.completions.poll(&mut batch) {
                Ok(count) => count,
                Err(error) => {
                    self.close_device(now, &error.to_string());
                    return arrivals;
                }
            };
            for completion in &batch[..count] {
                arrivals += usize::from(self.handle_completion(now, completion, sink));
            }
            if count < batch.len() {
                return arrivals;
            }
        }
        self.has_backlog = true;
        arrivals
    }

    /// Returns whether the completion brought a datagram.
    pub(super) fn handle_completion(
        &mut self,
        now: Time,
        completion: &WorkCompletion,
        sink: &mut impl FnMut(CarrierEvent<'_, NodeId>),
    ) -> bool {
        let tag = completion.tag();
        let at = usize::from(tag.path);
        let Some(path) = self.paths.get_mut(at) else { return false };
        let (peer, heard) = (path.peer, path.has_received);
        if tag.generation != path.generation {
            self.counters.stale += 1;
            return false;
        }
        let Some(queue_pair) = &mut path.queue_pair else {
            // A queue pair receives as soon as the setup thread has connected it.
            path.early.push_back(*completion);
            return false;
        };
        if let Some(why) = completion.failure() {
            self.disconnect(now, at, why);
            return false;
        }
        if !completion.is_receive() {
            self.counters.signaled_sends += 1;
            if !queue_pair.complete_send(completion) {
                self.disconnect(now, at, "completion of a send that was not posted");
            }
            return false;
        }
        let bytes = match queue_pair.received(completion) {
            Ok(bytes) => bytes,
            Err(why) => {
                self.disconnect(now, at, why);
                return false;
            }
        };
        if !heard {
            // The accepting end learns only from this datagram that the initiator has connected.
            sink(CarrierEvent::Reachable(peer));
        }
        self.counters.datagrams_in += 1;
        self.counters.bytes_in += bytes.len() as u64;
        sink(CarrierEvent::Datagram { from: peer, bytes });
        queue_pair.recycle(completion);
        path.has_received = true;
        true
    }

    fn post_receives(&mut self, now: Time) {
        for at in 0..self.paths.len() {
            if let Some(Err(error)) = self.paths[at].queue_pair.as_mut().map(QueuePair::post_receives) {
                self.disconnect(now, at, &error.to_string());
            }
        }
    }

    fn should_arm(&self, now: Time) -> bool {
        let spun = self.options.spin.is_some_and(|spin| now.since(self.last_arrival) >= spin);
        spun && !self.armed
    }

    fn arm(&mut self, now: Time) {
        let Some(open) = self.open.as_ref() else { return };
        match open.completions.arm() {
            Ok(()) => self.armed = true,
            Err(error) => self.close_device(now, &error.to_string()),
        }
    }
}

impl Drop for RdmaCarrier {
    fn drop(&mut self) {
        // The lane has ended, so it may sleep. A setup thread that still runs drops its own objects.
        let Some(open) = self.open.take() else { return };
        self.deregister(&open);
        for queue_pair in self.paths.iter_mut().filter_map(PeerPath::abandon) {
            open.destroy(queue_pair);
        }
    }
}
