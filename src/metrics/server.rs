//! The server's thread: one `poll` over the listener and a bounded number of connections, with one request each.
//!
//! Silent, slow or many clients do not delay others:
//! - Every connection is accepted at once. It replaces the oldest silent one if there are too many.
//! - Requests that arrive together share one update of the lanes' metrics and one rendered page.
//! - Few responses may be unread at a time.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::Timespec;

use super::http::{self, Endpoint, HttpError};
use super::registry::MetricRegistry;
use super::socket::{HttpSocket, HttpsConfig};
use super::text;
use crate::os::affinity::avoid_cores;

/// Bounds on the resources that clients can use.
#[derive(Clone, Copy, Debug)]
pub struct ServerLimits {
    /// Maximum number of connections. One more closes the oldest silent connection.
    pub connections: usize,
    /// Maximum number of responses that clients have not read yet. One more closes the connection with the oldest.
    pub responses: usize,
    /// Maximum length of a request, in bytes.
    pub request_bytes: usize,
    /// Time limit for a whole request to arrive, then for the response to be read, then for the client to close.
    pub timeout: Duration,
}

impl Default for ServerLimits {
    fn default() -> ServerLimits {
        ServerLimits { connections: 64, responses: 8, request_bytes: 8 << 10, timeout: Duration::from_secs(5) }
    }
}

/// Pause after the system failed to accept a connection or to poll.
const SYSTEM_PAUSE: Duration = Duration::from_millis(50);

/// Serves a [`MetricRegistry`]. Dropping it ends the thread.
#[derive(Debug)]
pub struct Server {
    stop: OwnedFd,
    thread: Option<JoinHandle<()>>,
    address: SocketAddr,
}

impl Server {
    /// Starts the server's thread, away from the cores `lanes_on` if there are others.
    pub fn start(
        listener: TcpListener,
        registry: MetricRegistry,
        limits: ServerLimits,
        lanes_on: Vec<usize>,
        https: Option<HttpsConfig>,
    ) -> io::Result<Server> {
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let stop = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let server_loop = ServerLoop {
            listener,
            stop: stop.try_clone()?,
            registry,
            limits,
            connections: Vec::new(),
            accept_after: None,
            https,
        };
        let thread = std::thread::Builder::new().name("admin".to_owned()).spawn(move || {
            avoid_cores(&lanes_on);
            server_loop.run();
        })?;
        Ok(Server { stop, thread: Some(thread), address })
    }

    /// The address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = rustix::io::write(&self.stop, &1_u64.to_ne_bytes());
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

struct ServerLoop {
    listener: TcpListener,
    stop: OwnedFd,
    registry: MetricRegistry,
    limits: ServerLimits,
    connections: Vec<HttpConnection>,
    /// No connection is accepted before this time, because the system could not accept the last one.
    accept_after: Option<Instant>,
    https: Option<HttpsConfig>,
}

struct HttpConnection {
    socket: HttpSocket,
    phase: HttpPhase,
    deadline: Instant,
}

enum HttpPhase {
    Reading(Vec<u8>),
    /// The request is complete. It is answered in the same pass.
    Parsed(Endpoint),
    /// The response, and the number of bytes sent.
    Writing(Arc<[u8]>, usize),
    /// The response is sent. Received bytes are dropped until the client closes. Closing with unread bytes would reset
    /// the connection, and the client could lose the response.
    Closing,
}

impl ServerLoop {
    fn run(mut self) {
        loop {
            let ready = self.wait();
            if ready[0] {
                return;
            }
            let now = Instant::now();
            // Backwards, so that a removal moves only connections that were already handled.
            for at in (0..self.connections.len()).rev() {
                let is_late = now >= self.connections[at].deadline;
                let goes_on = if is_late { self.expire(at) } else { !ready[2 + at] || self.handle_ready(at) };
                if !goes_on {
                    self.connections.swap_remove(at);
                }
            }
            if ready[1] {
                self.accept(now);
            }
            self.respond();
        }
    }

    /// Waits for events. Returns which descriptors are ready: the stop event, the listener, then the connections.
    fn wait(&mut self) -> Vec<bool> {
        let now = Instant::now();
        self.accept_after = self.accept_after.filter(|until| *until > now);
        let for_listener = if self.accept_after.is_some() { PollFlags::empty() } else { PollFlags::IN };
        let mut polled = vec![
            PollFd::from_borrowed_fd(self.stop.as_fd(), PollFlags::IN),
            PollFd::from_borrowed_fd(self.listener.as_fd(), for_listener),
        ];
        polled.extend(self.connections.iter().map(|connection| {
            let flags = match connection.phase {
                HttpPhase::Writing(..) => PollFlags::OUT,
                _ => PollFlags::IN,
            };
            PollFd::from_borrowed_fd(connection.socket.tcp().as_fd(), flags)
        }));
        let deadlines = self.connections.iter().map(|connection| connection.deadline);
        let until = deadlines.chain(self.accept_after).min();
        let timeout = until.and_then(|until| Timespec::try_from(until.saturating_duration_since(now)).ok());
        match poll(&mut polled, timeout.as_ref()) {
            Ok(_) => return polled.iter().map(|descriptor| !descriptor.revents().is_empty()).collect(),
            Err(rustix::io::Errno::INTR) => {}
            // The system is short of memory.
            Err(_) => std::thread::park_timeout(SYSTEM_PAUSE),
        }
        vec![false; polled.len()]
    }

    /// Accepts a bounded number of connections, and reads from each at once: most have already sent their request.
    fn accept(&mut self, now: Instant) {
        for _ in 0..self.limits.connections {
            match self.listener.accept() {
                Ok((socket, _)) => {
                    if socket.set_nonblocking(true).is_err() {
                        continue;
                    }
                    let Some(socket) = HttpSocket::new(socket, self.https.as_ref()) else { continue };
                    let deadline = now + self.limits.timeout;
                    self.connections.push(HttpConnection { socket, phase: HttpPhase::Reading(Vec::new()), deadline });
                    if !self.handle_ready(self.connections.len() - 1) {
                        self.connections.pop();
                    }
                    if self.connections.len() > self.limits.connections {
                        self.close_oldest(HttpPhase::is_idle);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The system is short of descriptors or memory: the oldest silent connection frees some.
                Err(_) => {
                    self.close_oldest(HttpPhase::is_idle);
                    return self.accept_after = Some(now + SYSTEM_PAUSE);
                }
            }
        }
    }

    /// Closes the oldest connection whose phase matches, if there is one.
    fn close_oldest(&mut self, is_one: fn(&HttpPhase) -> bool) {
        let those = self.connections.iter().enumerate().filter(|(_, connection)| is_one(&connection.phase));
        let oldest = those.min_by_key(|(_, connection)| connection.deadline).map(|(at, _)| at);
        oldest.map(|at| self.connections.swap_remove(at));
    }

    /// Handles a missed deadline. An incomplete request gets a 408 response. Returns false if the connection is to
    /// close.
    fn expire(&mut self, at: usize) -> bool {
        let HttpConnection { socket, phase, .. } = &self.connections[at];
        if !matches!(phase, HttpPhase::Reading(_)) || socket.is_handshaking() {
            return false;
        }
        self.begin_response(at, http::error_response(HttpError::Timeout).into())
    }

    /// Handles a socket that is readable, writable or closed. Returns false if the connection is to be closed.
    fn handle_ready(&mut self, at: usize) -> bool {
        let attended = match self.connections[at].phase {
            HttpPhase::Reading(_) => self.read(at),
            HttpPhase::Parsed(_) => Ok(true),
            HttpPhase::Writing(..) => self.write(at),
            HttpPhase::Closing => self.connections[at].socket.read(&mut [0; 4096]).map(|bytes| bytes > 0),
        };
        match attended {
            Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => true,
            attended => attended.unwrap_or(false),
        }
    }

    fn read(&mut self, at: usize) -> io::Result<bool> {
        let HttpConnection { socket, phase, .. } = &mut self.connections[at];
        let HttpPhase::Reading(request) = phase else { return Ok(true) };
        let mut bytes = [0; 4096];
        // No event reports bytes that TLS has already received, so this reads until none are left.
        let error = loop {
            let room = bytes.len().min(self.limits.request_bytes - request.len());
            let len = socket.read(&mut bytes[..room])?;
            request.extend_from_slice(&bytes[..len]);
            match http::parse(request, self.limits.request_bytes) {
                // The client closed without a request.
                Ok(None) if len == 0 && request.is_empty() => return Ok(false),
                Ok(None) if len == 0 => break HttpError::BadRequest,
                Ok(None) => {}
                Err(error) => break error,
                Ok(Some(_)) if !socket.is_allowed(self.https.as_ref()) => break HttpError::Forbidden,
                Ok(Some(page)) => {
                    *phase = HttpPhase::Parsed(page);
                    return Ok(true);
                }
            }
        };
        Ok(self.begin_response(at, http::error_response(error).into()))
    }

    /// Answers all complete requests. Each page is rendered once.
    fn respond(&mut self) {
        let asked = |connection: &HttpConnection| matches!(connection.phase, HttpPhase::Parsed(_));
        if !self.connections.iter().any(asked) {
            return;
        }
        let ServerLoop { registry, stop, .. } = self;
        // Waits, unless the server is to stop.
        registry.refresh(&mut |pause| {
            let mut stop = [PollFd::from_borrowed_fd(stop.as_fd(), PollFlags::IN)];
            !matches!(poll(&mut stop, Timespec::try_from(pause).ok().as_ref()), Ok(1..))
        });
        for page in [Endpoint::Page, Endpoint::Overview, Endpoint::Live, Endpoint::Ready, Endpoint::Metrics] {
            let mut answer: Option<Arc<[u8]>> = None;
            for at in (0..self.connections.len()).rev() {
                if !matches!(self.connections[at].phase, HttpPhase::Parsed(asked) if asked == page) {
                    continue;
                }
                let answer = answer.get_or_insert_with(|| render_page(&self.registry, page).into());
                let answer = Arc::clone(answer);
                if !self.begin_response(at, answer) {
                    self.connections.swap_remove(at);
                }
            }
        }
        let is_unread = |phase: &HttpPhase| matches!(phase, HttpPhase::Writing(..));
        let unread = self.connections.iter().filter(|connection| is_unread(&connection.phase)).count();
        for _ in self.limits.responses..unread {
            self.close_oldest(is_unread);
        }
    }

    /// Starts to send a response. Returns false if the connection is to be closed.
    fn begin_response(&mut self, at: usize, answer: Arc<[u8]>) -> bool {
        let connection = &mut self.connections[at];
        connection.phase = HttpPhase::Writing(answer, 0);
        connection.deadline = Instant::now() + self.limits.timeout;
        self.handle_ready(at)
    }

    fn write(&mut self, at: usize) -> io::Result<bool> {
        let HttpConnection { socket, phase, deadline } = &mut self.connections[at];
        let HttpPhase::Writing(answer, sent) = phase else { return Ok(true) };
        while *sent < answer.len() {
            *sent += socket.write(&answer[*sent..])?;
        }
        socket.finish()?;
        *phase = HttpPhase::Closing;
        *deadline = Instant::now() + self.limits.timeout;
        Ok(true)
    }
}

impl HttpPhase {
    /// Whether closing the connection loses nothing: no complete request has arrived, or the response is sent.
    fn is_idle(&self) -> bool {
        matches!(self, HttpPhase::Reading(_) | HttpPhase::Closing)
    }
}

fn render_page(registry: &MetricRegistry, page: Endpoint) -> Vec<u8> {
    let health = match page {
        Endpoint::Metrics => return http::response("200 OK", text::CONTENT_TYPE, &registry.metrics()),
        Endpoint::Page => return http::response("200 OK", "text/html; charset=utf-8", include_str!("overview.html")),
        Endpoint::Overview => return http::response("200 OK", "application/json", &registry.overview()),
        Endpoint::Live => registry.live().map(|()| String::new()),
        Endpoint::Ready => registry.ready().map(|()| registry.warnings()),
    };
    match health {
        Ok(warnings) => http::response("200 OK", "text/plain; charset=utf-8", &format!("ok\n{warnings}")),
        Err(why) => http::response("503 Service Unavailable", "text/plain; charset=utf-8", &why),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::net::{Shutdown, TcpStream};

    use super::*;

    const LIMITS: ServerLimits =
        ServerLimits { connections: 4, responses: 2, request_bytes: 1024, timeout: Duration::from_millis(300) };

    /// Limits without a deadline that a test could meet.
    const PATIENT: ServerLimits = ServerLimits { timeout: Duration::from_secs(3600), ..LIMITS };

    fn serve(limits: ServerLimits) -> Server {
        serve_registry(limits, MetricRegistry::new(Vec::new(), || (), |_| (), String::new))
    }

    fn serve_registry(limits: ServerLimits, registry: MetricRegistry) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        Server::start(listener, registry, limits, vec![0], None).unwrap()
    }

    fn connect(server: &Server) -> TcpStream {
        let socket = TcpStream::connect(server.address()).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        socket
    }

    fn rest(mut socket: TcpStream) -> String {
        let mut said = String::new();
        socket.read_to_string(&mut said).unwrap();
        said
    }

    const HEALTH: &[u8] = b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n";

    #[test]
    fn slow_request_gets_408() {
        let server = serve(LIMITS);
        let begun = Instant::now();
        let mut drips = connect(&server);
        let slow = connect(&server);
        // One byte of an endless request after another: progress does not extend the deadline.
        while begun.elapsed() < LIMITS.timeout {
            let _ = drips.write_all(b"G");
            std::thread::park_timeout(Duration::from_millis(20));
        }
        for socket in [slow, drips] {
            assert!(rest(socket).starts_with("HTTP/1.1 408 "));
        }
        assert!(begun.elapsed() >= LIMITS.timeout);
    }

    #[test]
    fn silent_clients_do_not_block_health() {
        let server = serve(PATIENT);
        let mut silent: Vec<TcpStream> = (0..10 * LIMITS.connections).map(|_| connect(&server)).collect();
        // Half a request counts as silence.
        silent.iter_mut().step_by(2).for_each(|socket| socket.write_all(b"GET /hea").unwrap_or(()));
        for _ in 0..3 {
            let mut socket = connect(&server);
            socket.write_all(HEALTH).unwrap();
            assert!(rest(socket).ends_with("\r\n\r\nok\n"));
        }
    }

    #[test]
    fn unread_responses_are_bounded_and_do_not_block_health() {
        // More than the socket buffers of one connection hold.
        let long = "x".repeat(24 << 20);
        let rest_of_node = move |sink: &mut dyn crate::metrics::MetricSink| {
            sink.put(crate::metrics::Family::NodeInfo, &[("a", &long)], 1)
        };
        let server = serve_registry(PATIENT, MetricRegistry::new(Vec::new(), || (), rest_of_node, String::new));
        let mut slow: Vec<TcpStream> = (0..LIMITS.responses + 1).map(|_| connect(&server)).collect();
        for socket in &mut slow {
            socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
            // The response has begun.
            socket.read_exact(&mut [0; 1]).unwrap();
        }
        let mut socket = connect(&server);
        socket.write_all(HEALTH).unwrap();
        assert!(rest(socket).ends_with("\r\n\r\nok\n"));
        let whole = slow.into_iter().map(|mut socket| {
            let mut answer = Vec::new();
            let ended = socket.read_to_end(&mut answer);
            ended.is_ok() && answer.len() > 24 << 20
        });
        assert_eq!(whole.collect::<Vec<_>>(), [false, true, true], "the oldest was closed");
    }

    #[test]
    fn a_request_in_pieces_and_one_that_is_half_closed_are_answered() {
        let server = serve(PATIENT);
        for half_closed in [false, true] {
            let mut socket = connect(&server);
            for piece in HEALTH.chunks(7) {
                socket.write_all(piece).unwrap();
            }
            if half_closed {
                socket.shutdown(Shutdown::Write).unwrap();
            }
            assert!(rest(socket).starts_with("HTTP/1.1 200 OK"));
        }
    }

    #[test]
    fn server_stops_with_open_connections() {
        let server = serve(PATIENT);
        let silent = connect(&server);
        // The server accepts connections in order, so it holds the silent one once it has answered a later one.
        let mut later = connect(&server);
        later.write_all(HEALTH).unwrap();
        assert!(rest(later).starts_with("HTTP/1.1 200 OK"));
        let stopper = std::thread::spawn(move || drop(server));
        assert_eq!(rest(silent), "", "the connection ends without a response");
        stopper.join().unwrap();
    }
}
