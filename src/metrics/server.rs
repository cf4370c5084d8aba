//! The server's thread: a bounded number of connections, with one request each.
//!
//! Silent, slow or many clients do not delay others:
//! - Every connection is accepted at once. It replaces the oldest silent one if there are too many.
//! - Requests that arrive together share one update of the lanes' metrics and one rendered page.
//! - Few responses may be unread at a time.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::rc::Rc;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::{Notify, oneshot, watch};
use tokio::task::{AbortHandle, LocalSet, spawn_local, yield_now};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_rustls::TlsAcceptor;

use super::pages::{self, Endpoint, PageResponse};
use super::registry::{MetricRegistry, REFRESH_INTERVAL};
use crate::os::affinity::avoid_cores;
use crate::os::fork;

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

/// TLS for the HTTP server. Certificates and roles can change while the server runs.
pub struct HttpsConfig {
    /// Returns the present configuration of TLS.
    pub tls: Box<dyn Fn() -> Arc<ServerConfig> + Send>,
    /// Returns whether the holder of a certificate may read the pages.
    pub is_allowed: Box<dyn Fn(&CertificateDer<'_>) -> bool + Send>,
}

/// Like [`HttpsConfig`], but `is_allowed` also gets the intermediates of a certificate.
pub(crate) struct HttpsGuard {
    pub(crate) tls: Box<dyn Fn() -> Arc<ServerConfig> + Send>,
    pub(crate) is_allowed: Box<ChainCheck>,
}

type ChainCheck = dyn Fn(&[CertificateDer<'_>]) -> bool + Send;

/// Pause after the system failed to accept a connection.
const SYSTEM_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of headers. No client sends as many.
const HEADERS_MAX: usize = 64;

/// The shortest buffer that hyper accepts.
const BUFFER_BYTES_MIN: usize = 8 << 10;

/// Serves a [`MetricRegistry`]. Dropping it ends the thread.
#[derive(Debug)]
pub struct Server {
    /// The thread ends when the receiver is dropped.
    thread: Option<(watch::Receiver<()>, JoinHandle<()>)>,
    address: SocketAddr,
    /// Passes the registry to the thread, once.
    registry: Option<oneshot::Sender<MetricRegistry>>,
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
        let guard = https.map(|HttpsConfig { tls, is_allowed }| HttpsGuard {
            tls,
            is_allowed: Box::new(move |chain| chain.first().is_some_and(&is_allowed)),
        });
        Server::start_guarded(listener, registry, limits, lanes_on, guard)
    }

    pub(crate) fn start_guarded(
        listener: TcpListener,
        registry: MetricRegistry,
        limits: ServerLimits,
        lanes_on: Vec<usize>,
        https: Option<HttpsGuard>,
    ) -> io::Result<Server> {
        Server::start_with(listener, Some(registry), limits, lanes_on, https)
    }

    /// Starts the server of a node that is starting. It answers checks of the health at once. Other requests wait for
    /// [`Server::serve`].
    pub(crate) fn start_early(
        listener: TcpListener,
        limits: ServerLimits,
        lanes_on: Vec<usize>,
        https: Option<HttpsGuard>,
    ) -> io::Result<Server> {
        Server::start_with(listener, None, limits, lanes_on, https)
    }

    fn start_with(
        listener: TcpListener,
        registry: Option<MetricRegistry>,
        limits: ServerLimits,
        lanes_on: Vec<usize>,
        https: Option<HttpsGuard>,
    ) -> io::Result<Server> {
        listener.set_nonblocking(true)?;
        let (sender, served) = oneshot::channel();
        let address = listener.local_addr()?;
        let is_starting = registry.is_none();
        let (stop, running) = watch::channel(());
        let (report, started) = std::sync::mpsc::channel();
        let thread = crate::os::thread::spawn("admin", move || {
            avoid_cores(&lanes_on);
            let serve = async {
                let listener = tokio::net::TcpListener::from_std(listener)?;
                let _ = report.send(Ok(()));
                let site = Rc::new(HttpSite::new(limits, https, is_starting));
                spawn_local(Rc::clone(&site).accept(listener));
                spawn_local(site.respond(served, stop.clone()));
                stop.closed().await;
                Ok(())
            };
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let _ = report.send(runtime.and_then(|runtime| LocalSet::new().block_on(&runtime, serve)));
        })?;
        let mut server = Server { thread: Some((running, thread)), address, registry: Some(sender) };
        if let Some(registry) = registry {
            server.serve(registry);
        }
        started.recv().map_err(io::Error::other)?.map(|()| server)
    }

    /// Ends the start of the node.
    pub(crate) fn serve(&mut self, registry: MetricRegistry) {
        if let Some(sender) = self.registry.take() {
            drop(sender.send(registry));
        }
    }

    /// The address that it listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some((running, thread)) = self.thread.take() {
            drop(running);
            let _ = thread.join();
        }
    }
}

/// The state that the server's tasks share.
struct HttpSite {
    limits: ServerLimits,
    https: Option<HttpsGuard>,
    connections: RefCell<Vec<(Rc<HttpProgress>, AbortHandle)>>,
    /// Requests that wait for the next update of the metrics.
    waiting: RefCell<Vec<(Endpoint, oneshot::Sender<PageResponse>)>>,
    has_waiting: Notify,
    is_starting: Cell<bool>,
}

/// The phase of a connection, and the time at which that phase began.
type HttpProgress = Cell<(HttpPhase, Instant)>;

#[derive(Clone, Copy, PartialEq, Eq)]
enum HttpPhase {
    /// No complete request has arrived, or the response is sent. Closing the connection loses nothing.
    Idle,
    Waiting,
    Writing,
}

impl HttpSite {
    fn new(limits: ServerLimits, https: Option<HttpsGuard>, is_starting: bool) -> HttpSite {
        HttpSite {
            limits,
            https,
            connections: RefCell::default(),
            waiting: RefCell::default(),
            has_waiting: Notify::new(),
            is_starting: Cell::new(is_starting),
        }
    }

    async fn accept(self: Rc<HttpSite>, listener: tokio::net::TcpListener) {
        loop {
            let Ok((socket, _)) = fork::poll_accepted(&listener).await else {
                // The system is short of descriptors or memory: the oldest silent connection frees some.
                self.close_oldest(HttpPhase::Idle);
                sleep(SYSTEM_PAUSE).await;
                continue;
            };
            let progress = Rc::new(Cell::new((HttpPhase::Idle, Instant::now())));
            let task = spawn_local(Rc::clone(&self).secure_and_serve(socket, Rc::clone(&progress)));
            self.connections.borrow_mut().push((progress, task.abort_handle()));
            // Most clients have sent their request already. The first yield polls the socket, and the second reads it.
            yield_now().await;
            yield_now().await;
            while self.count(|_| true) > self.limits.connections && !self.make_room() {
                sleep(REFRESH_INTERVAL).await;
            }
        }
    }

    /// Closes a connection, if one can be spared. The requests that await the end of a start must not keep probes out.
    fn make_room(&self) -> bool {
        self.waiting.borrow_mut().retain(|(_, reply)| !reply.is_closed());
        self.close_oldest(HttpPhase::Idle) || self.is_starting.get() && self.close_oldest(HttpPhase::Waiting)
    }

    /// Answers the waiting requests, once per [`REFRESH_INTERVAL`]. Each page is rendered once.
    async fn respond(self: Rc<HttpSite>, served: oneshot::Receiver<MetricRegistry>, stop: watch::Sender<()>) {
        let Ok(mut registry) = served.await else { return };
        self.is_starting.set(false);
        loop {
            self.has_waiting.notified().await;
            registry.refresh(&mut |pause| {
                std::thread::park_timeout(pause);
                !stop.is_closed()
            });
            let mut rendered = BTreeMap::new();
            for (page, reply) in self.waiting.take() {
                let _ = reply.send(rendered.entry(page).or_insert_with(|| pages::render(&registry, page)).clone());
            }
            sleep(REFRESH_INTERVAL).await;
            for _ in self.limits.responses..self.count(|phase| phase == HttpPhase::Writing) {
                self.close_oldest(HttpPhase::Writing);
            }
        }
    }

    /// Forgets the connections that have ended, and counts the others in the selected phases.
    fn count(&self, is_selected: fn(HttpPhase) -> bool) -> usize {
        let mut connections = self.connections.borrow_mut();
        connections.retain(|(_, task)| !task.is_finished());
        connections.iter().filter(|(progress, _)| is_selected(progress.get().0)).count()
    }

    /// Closes the connection that has been in a phase for the longest time. Returns whether there was one.
    fn close_oldest(&self, phase: HttpPhase) -> bool {
        let mut connections = self.connections.borrow_mut();
        let candidates = connections.iter().enumerate().filter(|(_, (progress, _))| progress.get().0 == phase);
        let Some((oldest, _)) = candidates.min_by_key(|(_, (progress, _))| progress.get().1) else { return false };
        connections.swap_remove(oldest).1.abort();
        true
    }

    async fn secure_and_serve(self: Rc<HttpSite>, socket: tokio::net::TcpStream, progress: Rc<HttpProgress>) {
        let Some(https) = &self.https else { return self.serve(socket, &|| true, &progress).await };
        let handshake = TlsAcceptor::from((https.tls)()).accept(socket);
        let Some(Ok(stream)) = self.in_time(&progress, handshake).await else { return };
        // The handshake has required a certificate, unless the pages are open to everybody.
        let chain = stream.get_ref().1.peer_certificates().map(<[_]>::to_vec);
        // A reload may withdraw it before the request arrives.
        self.serve(stream, &|| chain.as_deref().is_none_or(&https.is_allowed), &progress).await;
    }

    async fn serve(
        &self,
        mut stream: impl AsyncRead + AsyncWrite + Unpin,
        is_allowed: &dyn Fn() -> bool,
        progress: &HttpProgress,
    ) {
        let connection = http1::Builder::new()
            .keep_alive(false)
            .half_close(true)
            .title_case_headers(true)
            .max_headers(HEADERS_MAX)
            .max_header_size(self.limits.request_bytes)
            .max_buf_size(self.limits.request_bytes.max(BUFFER_BYTES_MIN))
            .serve_connection(
                TokioIo::new(&mut stream),
                service_fn(|request| self.answer(request, is_allowed(), progress)),
            );
        let refusal = match (self.in_time(progress, connection).await, progress.get().0) {
            (None, HttpPhase::Idle) => {
                pages::encode_refusal(StatusCode::REQUEST_TIMEOUT, "no complete request arrived in time\n")
            }
            (None, _) => return,
            (Some(Err(error)), HttpPhase::Idle) if error.is_incomplete_message() || error.is_parse_version_h2() => {
                pages::encode_refusal(StatusCode::BAD_REQUEST, "not a valid HTTP/1.1 request\n")
            }
            (Some(_), _) => String::new(),
        };
        progress.set((HttpPhase::Idle, Instant::now()));
        let close = async {
            stream.write_all(refusal.as_bytes()).await?;
            stream.shutdown().await?;
            // Closing with unread bytes would reset the connection, and the client could lose the response.
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        self.in_time(progress, close).await;
    }

    async fn answer(
        &self,
        request: Request<Incoming>,
        is_allowed: bool,
        progress: &HttpProgress,
    ) -> Result<PageResponse, oneshot::error::RecvError> {
        let response = match pages::route(&request, is_allowed) {
            Ok(page) if let Some(response) = pages::render_starting(page).filter(|_| self.is_starting.get()) => {
                response
            }
            Ok(page) => {
                let (reply, response) = oneshot::channel();
                progress.set((HttpPhase::Waiting, Instant::now()));
                self.waiting.borrow_mut().push((page, reply));
                self.has_waiting.notify_one();
                response.await?
            }
            Err((status, _)) if request.method() == Method::HEAD => pages::refusal(status, ""),
            Err((status, text)) => pages::refusal(status, text),
        };
        progress.set((HttpPhase::Writing, Instant::now()));
        Ok(response)
    }

    /// Runs a step of a connection. Returns `None` if one of its phases exceeds the time limit.
    async fn in_time<T>(&self, progress: &HttpProgress, step: impl Future<Output = T>) -> Option<T> {
        let expiry = async {
            while progress.get().1.elapsed() < self.limits.timeout {
                sleep_until(progress.get().1 + self.limits.timeout).await;
            }
        };
        tokio::select! {
            biased;
            output = step => Some(output),
            () = expiry => None,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{Shutdown, TcpStream};

    use super::*;
    use crate::support::{PATIENCE, wait_for};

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
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        socket
    }

    fn rest(mut socket: TcpStream) -> String {
        let mut said = String::new();
        socket.read_to_string(&mut said).unwrap();
        said
    }

    const HEALTH: &[u8] = b"GET /health HTTP/1.1\r\nHost: a\r\n\r\n";

    fn ask(server: &Server, request: &[u8]) -> Vec<u8> {
        let mut socket = connect(server);
        socket.write_all(request).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        let mut response = Vec::new();
        socket.read_to_end(&mut response).unwrap();
        response
    }

    #[test]
    fn starting_node_is_live_but_not_ready_and_its_metrics_wait() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut server = Server::start_early(listener, PATIENT, vec![0], None).unwrap();
        let mut metrics = connect(&server);
        metrics.write_all(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
        assert!(ask(&server, b"GET /health/live HTTP/1.1\r\nHost: a\r\n\r\n").starts_with(b"HTTP/1.1 200"));
        assert!(ask(&server, HEALTH).ends_with(b"the node is starting\n"));
        server.serve(MetricRegistry::new(Vec::new(), || (), |_| (), String::new));
        assert!(rest(metrics).starts_with("HTTP/1.1 200"));
        assert!(ask(&server, HEALTH).starts_with(b"HTTP/1.1 200"));
    }

    #[test]
    fn starting_node_is_live_beside_more_waiting_requests_than_it_has_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = Server::start_early(listener, ServerLimits { connections: 2, ..PATIENT }, vec![0], None).unwrap();
        let mut waiting = Vec::new();
        for _ in 0..8 {
            let mut metrics = connect(&server);
            metrics.write_all(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n").unwrap();
            waiting.push(metrics);
        }
        // The server may close a connection before its request has arrived.
        let is_live = |_| ask(&server, b"GET /health/live HTTP/1.1\r\nHost: a\r\n\r\n").starts_with(b"HTTP/1.1 200");
        assert!((0..100).any(is_live));
    }

    #[test]
    fn each_request_gets_its_page_or_its_refusal() {
        let server = serve(PATIENT);
        let long = format!("GET /{} HTTP/1.1\r\n", "a".repeat(1024));
        let many = format!("GET / HTTP/1.1\r\n{}", "a: b\r\n".repeat(65));
        for (request, status, text) in [
            ("GET /metrics?a=b HTTP/1.1\r\nAccept: */*\r\nhOST: a\r\n\r\n", 200, "version=0.0.4"),
            ("GET /health HTTP/1.0\r\n\r\n", 200, "\r\nConnection: close\r\n"),
            ("GET /health/ready HTTP/1.1\r\nHost: a\r\n\r\n", 200, "\r\nContent-Length: 3\r\n"),
            ("GET /health/live HTTP/1.1\r\nHost: a\r\n\r\n", 200, "\r\n\r\nok\n"),
            ("GET / HTTP/1.1\r\nHost: a\r\n\r\n", 200, "text/html"),
            ("GET /overview.json HTTP/1.1\r\nHost: a\r\n\r\n", 200, "application/json"),
            ("GET /health/ HTTP/1.1\r\nHost: a\r\n\r\n", 404, "the pages are"),
            ("GET /metrics/ HTTP/1.1\r\nHost: a\r\n\r\n", 404, "the pages are"),
            ("POST /none HTTP/1.1\r\nHost: a\r\n\r\n", 404, "the pages are"),
            ("POST /metrics HTTP/1.1\r\nHost: a\r\n\r\n", 405, "\r\nAllow: GET\r\n"),
            ("HEAD /health HTTP/1.1\r\nHost: a\r\n\r\n", 405, "\r\nAllow: GET\r\n"),
            ("GET /metrics HTTP/1.1\r\n\r\n", 400, "not a valid"),
            ("GET /metrics HTTP/1.1\r\nHost: a\r\n", 400, "not a valid"),
            ("GET /metrics HTTP/2.0\r\nHost: a\r\n\r\n", 400, "Bad Request"),
            ("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 400, "not a valid"),
            ("GET /metrics\r\n\r\n", 400, "Bad Request"),
            ("\u{1}\u{2}\u{3}", 400, "Bad Request"),
            ("GET /metrics HTTP/1.1\r\nHost\u{0}: a\r\n\r\n", 400, "Bad Request"),
            (&long, 431, "Too Large"),
            (&many, 431, "Too Large"),
        ] {
            let response = String::from_utf8(ask(&server, request.as_bytes())).unwrap();
            assert!(
                response.starts_with("HTTP/1.") && response[9..12] == status.to_string(),
                "{request:?}: {response}"
            );
            assert!(response.contains(text), "{request:?}: {response}");
        }
    }

    #[test]
    fn more_requests_than_connections_are_all_answered() {
        // The requests have arrived before the server accepts the first connection.
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut sockets = Vec::new();
        for _ in 0..10 * LIMITS.connections {
            let mut socket = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            socket.write_all(HEALTH).unwrap();
            sockets.push(socket);
        }
        let registry = MetricRegistry::new(Vec::new(), || (), |_| (), String::new);
        let _server = Server::start(listener, registry, PATIENT, Vec::new(), None).unwrap();
        for socket in sockets {
            assert!(rest(socket).ends_with("\r\n\r\nok\n"));
        }
    }

    #[test]
    fn slow_request_gets_408() {
        // The request stays below this limit for as long as the test waits.
        let server = serve(ServerLimits { request_bytes: 64 << 10, ..LIMITS });
        let mut drips = connect(&server);
        let silent = connect(&server);
        drips.set_nonblocking(true).unwrap();
        // One byte of an endless request after another, until the response: progress does not extend the deadline.
        wait_for("the response to an endless request", || {
            let _ = drips.write_all(b"G");
            drips.peek(&mut [0]).is_ok()
        });
        drips.set_nonblocking(false).unwrap();
        // The last byte may have come after the server has closed. A reset then follows the response.
        let mut response = Vec::new();
        let end = drips.read_to_end(&mut response).map_err(|error| error.kind());
        assert!(matches!(end, Ok(_) | Err(io::ErrorKind::ConnectionReset)), "{end:?}");
        for response in [rest(silent), String::from_utf8(response).unwrap()] {
            assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
        }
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
