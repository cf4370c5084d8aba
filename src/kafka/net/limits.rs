//! Bounds the connections and their memory. At a bound, the gateway closes the connection that has stalled for longest.
//! Waiting instead would let a few stalled clients stop all others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::intake::RequestIntake;

const CONNECTIONS_MAX: usize = 1024;

/// One in this many connections may be without a request before such connections replace each other.
const NEWCOMER_SHARE: usize = 16;

/// Memory of all requests without a response, and of all responses that are being sent.
const BUFFER_BYTES_MAX: usize = 128 << 20;

/// Shorter buffers are not counted. The number of connections bounds them.
const SHORT_BUFFER_BYTES: usize = 8 << 10;

/// Time for a new connection to authenticate.
const GREETING_TIMEOUT: Duration = Duration::from_secs(30);

/// Time within which a client must send its next request: Kafka's `connections.max.idle.ms`.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct ConnectionLimits {
    /// The last id of a connection or a buffer.
    last_id: Cell<u64>,
    connections: RefCell<BTreeMap<u64, Rc<ConnectionLease>>>,
    requests: RefCell<HeldBuffers>,
    responses: RefCell<HeldBuffers>,
    intake: RequestIntake,
}

#[derive(Default)]
struct HeldBuffers {
    /// The owner and the length of each buffer, oldest first.
    each: BTreeMap<u64, (Rc<ConnectionLease>, usize)>,
    bytes: usize,
}

struct ConnectionLease {
    deadline: Cell<Instant>,
    /// Whether the client has authenticated and sent a request.
    is_active: Cell<bool>,
    /// The reason to close the connection, once it is revoked or has reached the deadline.
    reason: Cell<&'static str>,
    revoked: Notify,
}

/// The place of one connection. Dropping it frees the place.
pub(super) struct ConnectionPermit {
    limits: Rc<ConnectionLimits>,
    id: u64,
    lease: Rc<ConnectionLease>,
}

/// Accounts for one buffer until it is dropped.
pub(super) struct BufferPermit<'a> {
    connection: &'a ConnectionPermit,
    id: u64,
}

impl ConnectionLease {
    fn revoke(&self, reason: &'static str) {
        self.reason.set(reason);
        self.revoked.notify_one();
    }
}

impl ConnectionLimits {
    pub(super) fn new(intake: RequestIntake) -> ConnectionLimits {
        ConnectionLimits { intake, ..ConnectionLimits::default() }
    }

    pub(super) fn admit(self: &Rc<Self>) -> ConnectionPermit {
        if self.connections.borrow().len() >= CONNECTIONS_MAX {
            self.evict_connection();
        }
        let (deadline, reason) = (Cell::new(Instant::now() + GREETING_TIMEOUT), Cell::new("it was idle for too long"));
        let (id, lease) = (
            self.next_id(),
            Rc::new(ConnectionLease { deadline, is_active: Cell::new(false), reason, revoked: Notify::new() }),
        );
        self.connections.borrow_mut().insert(id, Rc::clone(&lease));
        ConnectionPermit { limits: Rc::clone(self), id, lease }
    }

    /// Closes the connection with the earliest deadline. Those that have sent no request come first, unless they
    /// are few: clients that connect together must not replace each other.
    pub(super) fn evict_connection(&self) {
        let mut connections = self.connections.borrow_mut();
        let newcomers = connections.values().filter(|lease| !lease.is_active.get()).count();
        let are_few = newcomers * NEWCOMER_SHARE < connections.len();
        let idlest = connections
            .iter()
            .min_by_key(|(_, lease)| (lease.is_active.get() != are_few, lease.deadline.get()))
            .map(|(id, _)| *id);
        if let Some(lease) = idlest.and_then(|id| connections.remove(&id)) {
            lease.revoke("a new client needs its place");
        }
    }

    fn next_id(&self) -> u64 {
        self.last_id.update(|last| last + 1);
        self.last_id.get()
    }
}

impl ConnectionPermit {
    pub(super) fn intake(&self) -> &RequestIntake {
        &self.limits.intake
    }

    /// Waits until the connection must close, and returns the reason.
    pub(super) async fn revoked(&self) -> &'static str {
        let ConnectionLease { deadline, reason, revoked, .. } = &*self.lease;
        while deadline.get() > Instant::now() && timeout_at(deadline.get(), revoked.notified()).await.is_err() {}
        reason.get()
    }

    /// Notes that an authenticated client makes progress.
    pub(super) fn renew(&self) {
        self.lease.is_active.set(true);
        self.trust();
    }

    /// Notes that the client need not authenticate any more. It may be silent as long as after a request.
    pub(super) fn trust(&self) {
        self.lease.deadline.set(Instant::now() + IDLE_TIMEOUT);
    }

    pub(super) fn buffer(&self) -> BufferPermit<'_> {
        BufferPermit { connection: self, id: self.limits.next_id() }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.limits.connections.borrow_mut().remove(&self.id);
    }
}

impl BufferPermit<'_> {
    /// Sets the length of a request's buffer.
    pub(super) fn resize(&self, len_bytes: usize) {
        self.hold(&self.connection.limits.requests, len_bytes);
    }

    /// Replaces the request by a response of this length.
    pub(super) fn respond(&self, len_bytes: usize) {
        self.hold(&self.connection.limits.responses, len_bytes);
    }

    /// If memory is short, closes the connections with the oldest buffers of the kind that has most. Slow consumers
    /// must not cost a producer its connection, because it would repeat its batches.
    fn hold(&self, kind: &RefCell<HeldBuffers>, len_bytes: usize) {
        let ConnectionPermit { limits, lease, .. } = self.connection;
        for mut held in [&limits.requests, &limits.responses].map(RefCell::borrow_mut) {
            held.bytes -= held.each.remove(&self.id).map_or(0, |(_, before)| before);
        }
        if len_bytes > SHORT_BUFFER_BYTES {
            let mut held = kind.borrow_mut();
            held.each.insert(self.id, (Rc::clone(lease), len_bytes));
            held.bytes += len_bytes;
        }
        let [mut requests, mut responses] = [&limits.requests, &limits.responses].map(RefCell::borrow_mut);
        while requests.bytes + responses.bytes > BUFFER_BYTES_MAX {
            let most = if requests.bytes > responses.bytes { &mut requests } else { &mut responses };
            let Some((_, (owner, freed))) = most.each.pop_first() else { break };
            owner.revoke("it sends or reads too slowly, and other clients need the memory");
            most.bytes -= freed;
        }
    }
}

impl Drop for BufferPermit<'_> {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trusted_client_may_be_silent_but_loses_its_place_first() {
        let limits = Rc::new(ConnectionLimits::default());
        let (active, silent) = (limits.admit(), limits.admit());
        active.renew();
        silent.trust();
        assert!(silent.lease.deadline.get() > Instant::now() + 10 * GREETING_TIMEOUT);
        limits.evict_connection();
        assert!(limits.connections.borrow().keys().eq([&active.id]));
    }

    #[test]
    fn clients_that_connect_together_replace_idle_clients() {
        let limits = Rc::new(ConnectionLimits::default());
        let _idle: Vec<_> = (0..CONNECTIONS_MAX).map(|_| limits.admit()).inspect(ConnectionPermit::renew).collect();
        let new: Vec<_> = (0..20).map(|_| limits.admit()).collect();
        assert!(new.iter().all(|permit| limits.connections.borrow().contains_key(&permit.id)));
    }

    #[test]
    fn slow_consumers_do_not_close_a_producer() {
        let limits = Rc::new(ConnectionLimits::default());
        let producer = limits.admit();
        let consumer = limits.admit();
        let request = producer.buffer();
        let response = consumer.buffer();
        request.resize(1 << 20);
        response.respond(BUFFER_BYTES_MAX);
        assert_eq!([&producer, &consumer].map(|it| it.lease.reason.get().contains("too slowly")), [false, true]);
    }
}
