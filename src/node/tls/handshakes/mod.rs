//! The thread that accepts and dials connections for the lanes, and authenticates their other ends.
//!
//! A handshake takes some hundred microseconds of computation, and strangers can cause any number. The thread therefore
//! runs beside the lanes and on no core of theirs. At most [`HANDSHAKES_MAX`] handshakes wait at a time; the oldest
//! gives way. The thread has normal priority: with less, a busy machine would keep the nodes from connecting.

#[cfg(test)]
mod tests;

use core::fmt;
use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::Timespec;

use super::credentials::{ConnectionRights, SharedSecurity};
use crate::address::{Resolution, Resolver};
use crate::config::Config;
use crate::link::datagram::DatagramSession;
use crate::link::tcp::{
    self, ConnectionSource, DatagramPort, DialRequest, HandshakeResult, SecurePort, SecuredConnection,
};
use crate::logging::{Level, log};
use crate::os::affinity::avoid_cores;
use crate::os::fork;
use crate::security::Handshake;
use crate::types::NodeId;
use crate::wire::hello::{Greeting, HelloError};
use crate::wire::seal::DatagramKeys;

/// Handshakes that may be in progress at once.
pub(crate) const HANDSHAKES_MAX: usize = 256;

/// Time limit for a handshake, connecting included.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// Pause before accepting again after the system has run out of descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Interval of log lines about connections of others.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// First byte of a TLS connection. A plain frame begins with `P`.
const TLS_HANDSHAKE: u8 = 0x16;

/// Handles the handshakes of all lanes. Dropping it ends the thread.
#[derive(Debug)]
pub(crate) struct Handshakes {
    wake: Arc<OwnedFd>,
    is_stopping: Arc<AtomicBool>,
    dialler: Sender<DialRequest>,
    ports: Vec<Port>,
    requests: Option<Receiver<DialRequest>>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug)]
struct Port {
    listener: TcpListener,
    is_for_peers: bool,
    results: Sender<HandshakeResult>,
    /// Number of accepted connections that the lane has not fetched.
    waiting: Arc<AtomicUsize>,
    event: OwnedFd,
    /// Gets the keys of handshakes that are for datagrams.
    datagrams: Option<Sender<DatagramSession>>,
}

struct HandshakeLoop {
    security: SharedSecurity,
    ports: Vec<Port>,
    requests: Receiver<DialRequest>,
    wake: Arc<OwnedFd>,
    is_stopping: Arc<AtomicBool>,
    resolver: Resolver,
    /// Requests whose address is being looked up.
    unresolved: Vec<(DialRequest, Instant)>,
    pending: Vec<PendingHandshake>,
    /// No connection is accepted before this time, because the system could not accept the last one.
    accept_after: Option<Instant>,
    /// The last accept failed, and a log line has said so.
    is_starved: bool,
    next_report: Instant,
    /// Ports and peers whose last handshake for datagrams failed. A log line has said so.
    failed: Vec<(usize, NodeId)>,
}

struct PendingHandshake {
    port: usize,
    socket: TcpStream,
    address: SocketAddr,
    /// The peer that was dialled.
    peer: Option<NodeId>,
    is_for_datagrams: bool,
    stage: HandshakeStage,
    deadline: Instant,
}

enum HandshakeStage {
    Connecting {
        is_plain: bool,
    },
    /// Nothing has arrived yet.
    Accepted,
    Secured(Box<Handshake>),
}

impl Handshakes {
    pub(crate) fn new() -> io::Result<Handshakes> {
        let (dialler, requests) = channel();
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let (is_stopping, requests) = (Arc::default(), Some(requests));
        Ok(Handshakes { wake, is_stopping, dialler, ports: Vec::new(), requests, thread: None })
    }

    /// Takes over a listener. Returns the lane's end.
    pub(crate) fn secure(&mut self, source: ConnectionSource, is_for_peers: bool) -> io::Result<ConnectionSource> {
        let ConnectionSource::Listener(listener) = source else { return Ok(source) };
        listener.set_nonblocking(true)?;
        let (results, finished) = channel();
        let (waiting, event) = (Arc::default(), eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let port = SecurePort {
            number: self.ports.len(),
            address: listener.local_addr()?,
            results: finished,
            waiting: Arc::clone(&waiting),
            event: event.try_clone()?,
            dialler: self.dialler.clone(),
            wake: Arc::clone(&self.wake),
        };
        self.ports.push(Port { listener, is_for_peers, results, waiting, event, datagrams: None });
        Ok(ConnectionSource::Secured(port))
    }

    /// Lets the port of this source agree on keys for datagrams, too. Returns the lane's end, without peers.
    pub(crate) fn datagram_port(&mut self, source: &ConnectionSource, accepts_plain: bool) -> Option<DatagramPort> {
        let ConnectionSource::Secured(port) = source else { return None };
        let (sender, sessions) = channel();
        self.ports[port.number].datagrams = Some(sender);
        let (dialler, wake) = (port.dialler.clone(), Arc::clone(&port.wake));
        Some(DatagramPort { number: port.number, sessions, dialler, wake, peers: Vec::new(), accepts_plain })
    }

    /// Starts the thread.
    pub(crate) fn start(&mut self, config: &Config, security: SharedSecurity) -> io::Result<()> {
        let handshakes = self.create_loop(security);
        let cores = config.cpu.cores.clone();
        let thread = crate::os::thread::spawn("handshakes", move || {
            avoid_cores(&cores);
            handshakes.run();
        })?;
        self.thread = Some(thread);
        Ok(())
    }

    fn create_loop(&mut self, security: SharedSecurity) -> HandshakeLoop {
        HandshakeLoop {
            security,
            ports: core::mem::take(&mut self.ports),
            requests: self.requests.take().expect("the thread starts once"),
            wake: Arc::clone(&self.wake),
            is_stopping: Arc::clone(&self.is_stopping),
            resolver: Resolver::default(),
            unresolved: Vec::new(),
            pending: Vec::new(),
            accept_after: None,
            is_starved: false,
            next_report: Instant::now(),
            failed: Vec::new(),
        }
    }
}

impl Drop for Handshakes {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Release);
        let _ = rustix::io::write(&*self.wake, &1_u64.to_ne_bytes());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl HandshakeLoop {
    fn run(mut self) {
        while self.take_requests() {
            let ready = self.wait();
            let now = Instant::now();
            // Backwards, so that a removal moves only handshakes that were already handled.
            for at in (0..self.pending.len()).rev() {
                let is_ready = ready.get(1 + self.ports.len() + at).copied().unwrap_or(false);
                if is_ready || now >= self.pending[at].deadline {
                    self.advance(at, is_ready, now);
                }
            }
            for port in 0..self.ports.len() {
                if ready[1 + port] {
                    self.accept(port, now);
                }
            }
            self.resolve(now);
        }
    }

    /// Accepts requests for connections. Returns false when the thread is to end.
    fn take_requests(&mut self) -> bool {
        let _ = rustix::io::read(&*self.wake, &mut [0; 8]);
        let now = Instant::now();
        self.unresolved.extend(self.requests.try_iter().map(|request| (request, now + HANDSHAKE_TIMEOUT)));
        self.resolve(now);
        !self.is_stopping.load(Ordering::Acquire)
    }

    /// Waits for events. Returns which descriptors are ready: the wake-up, the listeners, then the handshakes.
    fn wait(&mut self) -> Vec<bool> {
        let now = Instant::now();
        self.accept_after = self.accept_after.filter(|until| *until > now);
        let for_listeners = if self.accept_after.is_some() { PollFlags::empty() } else { PollFlags::IN };
        let mut polled = vec![PollFd::from_borrowed_fd(self.wake.as_fd(), PollFlags::IN)];
        polled.extend(self.ports.iter().map(|port| PollFd::from_borrowed_fd(port.listener.as_fd(), for_listeners)));
        polled.extend(self.pending.iter().map(|pending| {
            let flags = match &pending.stage {
                HandshakeStage::Connecting { .. } => PollFlags::OUT,
                HandshakeStage::Secured(handshake) if handshake.wants_write() => PollFlags::IN | PollFlags::OUT,
                _ => PollFlags::IN,
            };
            PollFd::from_borrowed_fd(pending.socket.as_fd(), flags)
        }));
        // Names are looked up by another thread, which does not wake this one.
        let lookup = (!self.unresolved.is_empty()).then_some(Duration::from_millis(5));
        let due = self.pending.iter().map(|pending| pending.deadline).chain(self.accept_after).min();
        let left = due.map(|due| due.saturating_duration_since(now));
        let timeout = left.into_iter().chain(lookup).min().and_then(|timeout| Timespec::try_from(timeout).ok());
        let _ = poll(&mut polled, timeout.as_ref());
        polled.iter().map(|descriptor| !descriptor.revents().is_empty()).collect()
    }

    fn accept(&mut self, port: usize, now: Instant) {
        for _ in 0..HANDSHAKES_MAX {
            let (socket, address) = match fork::own_accepted(|| self.ports[port].listener.accept()) {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                Err(error) => {
                    self.accept_after = Some(now + ACCEPT_PAUSE);
                    if !core::mem::replace(&mut self.is_starved, true) {
                        let what = format_args!("cannot accept connections: {error}; retrying every {ACCEPT_PAUSE:?}");
                        log(Level::Warning, what);
                    }
                    return;
                }
            };
            self.is_starved = false;
            if socket.set_nonblocking(true).is_err() {
                continue;
            }
            let accepted = self.pending.iter().filter(|pending| pending.peer.is_none()).count();
            if accepted >= HANDSHAKES_MAX
                && let Some(oldest) = self.oldest_accepted()
            {
                self.pending.swap_remove(oldest);
            }
            let deadline = now + HANDSHAKE_TIMEOUT;
            self.pending.push(PendingHandshake {
                port,
                socket,
                address,
                peer: None,
                is_for_datagrams: false,
                stage: HandshakeStage::Accepted,
                deadline,
            });
        }
    }

    /// Returns the accepted connection that gives way to a new one: the oldest at a port for clients. Only if there is
    /// none, the oldest at a port for peers.
    fn oldest_accepted(&self) -> Option<usize> {
        let accepted = self.pending.iter().enumerate().filter(|(_, pending)| pending.peer.is_none());
        let oldest = accepted.min_by_key(|(_, pending)| (self.ports[pending.port].is_for_peers, pending.deadline));
        oldest.map(|(at, _)| at)
    }

    /// Dials the peers whose address is known.
    fn resolve(&mut self, now: Instant) {
        for (request, deadline) in core::mem::take(&mut self.unresolved) {
            let dialled = match self.resolver.resolve(&request.address) {
                Resolution::Pending if now < deadline => {
                    self.unresolved.push((request, deadline));
                    continue;
                }
                Resolution::Pending => Err(io::Error::other("its name cannot be looked up in time")),
                Resolution::Failed(error) => Err(error),
                Resolution::Ready(address) => self.dial(&request, address, false, deadline),
            };
            match dialled {
                // The lane requests the keys again.
                Err(_) if request.is_for_datagrams => {}
                Err(error) => self.finish(request.port, HandshakeResult::Dialled(request.peer, Err(error))),
                Ok(()) => {}
            }
        }
    }

    fn dial(
        &mut self,
        request: &DialRequest,
        address: SocketAddr,
        is_plain: bool,
        deadline: Instant,
    ) -> io::Result<()> {
        let socket = tcp::dial(address)?;
        self.pending.push(PendingHandshake {
            port: request.port,
            socket,
            address,
            peer: Some(request.peer),
            is_for_datagrams: request.is_for_datagrams,
            stage: HandshakeStage::Connecting { is_plain },
            deadline,
        });
        Ok(())
    }

    fn finish(&self, port: usize, result: HandshakeResult) {
        let port = &self.ports[port];
        if matches!(result, HandshakeResult::Accepted(_)) {
            // A busy lane fetches connections later than strangers open them. Each one holds a descriptor.
            if port.waiting.load(Ordering::Relaxed) >= tcp::HANDSHAKES_MAX {
                return;
            }
            port.waiting.fetch_add(1, Ordering::Relaxed);
        }
        // Fails if the lane has ended.
        let _ = port.results.send(result);
        let _ = rustix::io::write(&port.event, &1_u64.to_ne_bytes());
    }

    /// Continues a handshake whose socket is ready or whose time is over.
    fn advance(&mut self, at: usize, is_ready: bool, now: Instant) {
        let security = self.security.get();
        let is_for_peers = self.ports[self.pending[at].port].is_for_peers;
        // Bytes that arrived while this thread did not run are in time.
        let step = if is_ready { self.pending[at].advance(&self.security, is_for_peers) } else { Ok(None) };
        let result = match step {
            Ok(None) if now >= self.pending[at].deadline => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "no TLS handshake within the time allowed"))
            }
            Ok(None) => return,
            Ok(Some((_, Some(keys)))) => {
                let PendingHandshake { port, peer, .. } = self.pending.swap_remove(at);
                self.failed.retain(|failed| Some(*failed) != peer.map(|peer| (port, peer)));
                if let Some(datagrams) = &self.ports[port].datagrams {
                    // Fails if the lane has ended.
                    let _ = datagrams.send(DatagramSession { keys, peer });
                }
                return;
            }
            Ok(Some((connection, None))) => Ok(connection),
            Err(error) => Err(error),
        };
        let ended = self.pending.swap_remove(at);
        match (ended.peer, result) {
            (Some(peer), Err(error)) if ended.is_for_datagrams => {
                // The lane repeats its request until a handshake succeeds.
                if !self.failed.contains(&(ended.port, peer)) {
                    self.failed.push((ended.port, peer));
                    self.report_error(now, ended.address, &error);
                }
            }
            (None, Ok(connection)) => {
                if connection.keys.is_none() {
                    let what = format_args!("{} is connected without a certificate, in plain", ended.address);
                    self.report(now, Level::Info, what);
                }
                self.finish(ended.port, HandshakeResult::Accepted(connection));
            }
            (None, Err(error)) => self.report_error(now, ended.address, &error),
            (Some(peer), Err(_)) if security.accepts_plain && matches!(ended.stage, HandshakeStage::Secured(_)) => {
                // The peer may still accept only plain connections.
                let request =
                    DialRequest { port: ended.port, peer, address: ended.address.into(), is_for_datagrams: false };
                if let Err(error) = self.dial(&request, ended.address, true, now + HANDSHAKE_TIMEOUT) {
                    self.finish(ended.port, HandshakeResult::Dialled(peer, Err(error)));
                }
            }
            (Some(peer), result) => self.finish(ended.port, HandshakeResult::Dialled(peer, result)),
        }
    }

    fn report_error(&mut self, now: Instant, address: SocketAddr, error: &io::Error) {
        // A connection that closes without a byte is harmless, for example a port check.
        if !matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset) {
            self.report(now, Level::Warning, format_args!("no sealed connection with {address}: {error}"));
        }
    }

    /// Logs one event per [`REPORT_INTERVAL`].
    fn report(&mut self, now: Instant, level: Level, event: fmt::Arguments<'_>) {
        if now >= self.next_report {
            self.next_report = now + REPORT_INTERVAL;
            log(level, event);
        }
    }
}

impl PendingHandshake {
    /// Returns the connection once its other end is authenticated, or `None` while the socket is not ready.
    /// With keys for datagrams, the connection is of no further use.
    fn advance(
        &mut self,
        shared: &SharedSecurity,
        is_for_peers: bool,
    ) -> io::Result<Option<(SecuredConnection, Option<DatagramKeys>)>> {
        let security = shared.get();
        loop {
            match &mut self.stage {
                HandshakeStage::Connecting { is_plain } => {
                    if let Some(error) = self.socket.take_error()? {
                        return Err(error);
                    }
                    if *is_plain {
                        return Ok(Some((self.plain_connection()?, None)));
                    }
                    let identity = &security.identity;
                    let handshake = if self.is_for_datagrams { identity.dial_for_datagrams() } else { identity.dial() };
                    self.stage = HandshakeStage::Secured(Box::new(handshake));
                }
                HandshakeStage::Accepted => {
                    let mut first = [0];
                    match self.socket.peek(&mut first) {
                        Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                        Ok(_) if first[0] == TLS_HANDSHAKE => {
                            self.stage = HandshakeStage::Secured(Box::new(security.identity.accept()));
                        }
                        Ok(_) if security.accepts_plain => {
                            return Ok(Some((self.plain_connection()?, None)));
                        }
                        Ok(_) => {
                            let _ = self.socket.write_all(&Greeting::Reject(HelloError::NotSecured).encode());
                            return Err(io::Error::other("it is plain, and this node accepts only sealed ones"));
                        }
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
                        Err(error) => return Err(error),
                    }
                }
                HandshakeStage::Secured(handshake) => {
                    let Some(mut keys) = handshake.advance(&self.socket)? else { return Ok(None) };
                    let admitted = shared.admit(handshake.certificates(), is_for_peers || self.peer.is_some());
                    let ConnectionRights { principal, access, withdrawal } = admitted.inspect_err(|_| {
                        if self.peer.is_none() {
                            let mut frame = Greeting::Reject(HelloError::NO_ROLE).encode();
                            keys.seal(&mut frame);
                            let _ = (&self.socket).write_all(&frame);
                        }
                    })?;
                    let datagrams = if is_for_peers { handshake.datagram_keys()? } else { None };
                    let datagrams = datagrams.map(|keys| keys.until(withdrawal.clone()));
                    let keys = keys.until(withdrawal);
                    let plain = self.plain_connection()?;
                    return Ok(Some((SecuredConnection { keys: Some(keys), access, principal, ..plain }, datagrams)));
                }
            }
        }
    }

    fn plain_connection(&self) -> io::Result<SecuredConnection> {
        Ok(SecuredConnection::plain(fork::own(|| self.socket.try_clone())?, self.address))
    }
}
