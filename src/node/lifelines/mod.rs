//! Holds a lane's lifelines: connections to its peers that the kernel closes as soon as this process is killed.
//!
//! An ending thread first drops the process's memory, and then its table of descriptors. The last thread frees the
//! memory, so the table that all threads share is closed only after that. A [`SocketHolder`] has a table of its own,
//! which is closed at once unless the holder happens to be the last thread. Each peer therefore gets one lifeline from
//! each of two holders. No process is started, so nothing outlives the node.
//!
//! A lifeline goes to the peer's port for clients, which exists with every link. `lane/lifelines.rs` is its other end.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use super::roster::Roster;
use super::tls::credentials::SharedSecurity;
use super::tls::dial;
use crate::address::Address;
use crate::logging::log_info;
use crate::os::affinity::use_all_cores;
use crate::os::socket_holder::SocketHolder;
use crate::types::NodeId;
use crate::wire::hello::{Extensions, LIFELINES_SINCE};
use crate::wire::identity::Identity;

/// Pause before a lost lifeline is dialled again. It doubles with each failure, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Interval of the probes that find a lifeline to a vanished machine. They also keep it open in firewalls.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Handle of the thread that dials a lane's lifelines. Dropping it releases them. The default holds none.
#[derive(Debug, Default)]
pub(super) struct Lifelines(Option<Sender<DiallerEvent>>);

#[derive(Debug)]
enum DiallerEvent {
    /// A link has connected with this process of a peer.
    Connected {
        peer: NodeId,
        run: u64,
        takes_lifelines: bool,
    },
    /// The lifeline with this token has ended.
    Ended(u64),
    Stop,
}

struct Dialler {
    identity: Identity,
    security: Option<SharedSecurity>,
    roster: Arc<Roster>,
    /// The peers that a link has connected with.
    peers: Vec<LifelinePeer>,
    last_token: u64,
}

struct LifelinePeer {
    id: NodeId,
    address: Address,
    run: u64,
    /// The token of each holder's lifeline.
    tokens: [Option<u64>; 2],
    /// When to dial the missing lifelines. `None` until a link connects.
    dial_at: Option<Instant>,
    pause: Duration,
    /// Whether the next attempt is the first for this process of the peer, so that a failure deserves a log line.
    is_expected: bool,
}

impl Lifelines {
    /// Starts the threads. A lane works without lifelines, so failures are only logged.
    pub(super) fn start(roster: &Arc<Roster>, identity: Identity, security: Option<SharedSecurity>) -> Lifelines {
        let (sender, events) = channel();
        let for_holders = sender.clone();
        let mut dialler = Dialler { identity, security, roster: Arc::clone(roster), peers: Vec::new(), last_token: 0 };
        let started = crate::os::thread::spawn("lifelines", move || {
            use_all_cores();
            if let Err(error) = dialler.run(&events, &for_holders) {
                report_unavailable(&identity, &error);
            }
        });
        if let Err(error) = started {
            report_unavailable(&identity, &error);
        }
        Lifelines(Some(sender))
    }

    /// Notes that a link has connected with a peer. The peer then gets the lifelines that it lacks.
    pub(super) fn connected(&self, peer: NodeId, extensions: &Extensions) {
        let takes_lifelines = extensions.versions.wire_max >= LIFELINES_SINCE;
        self.send(DiallerEvent::Connected { peer, run: extensions.incarnation.run, takes_lifelines });
    }

    fn send(&self, event: DiallerEvent) {
        if let Some(sender) = &self.0 {
            // Fails if the thread has ended, which it has logged.
            let _ = sender.send(event);
        }
    }
}

impl Drop for Lifelines {
    fn drop(&mut self) {
        self.send(DiallerEvent::Stop);
    }
}

fn report_unavailable(identity: &Identity, error: &io::Error) {
    log_info(format_args!(
        "lane {}: cannot hold lifelines: {error}; they need Linux 5.9 and the system call close_range. Peers notice a \
         kill of this node only after its memory is freed",
        identity.lane
    ));
}

fn start_holder(events: &Sender<DiallerEvent>) -> io::Result<SocketHolder> {
    let events = events.clone();
    SocketHolder::start(move |token| drop(events.send(DiallerEvent::Ended(token))))
}

impl Dialler {
    fn run(&mut self, events: &Receiver<DiallerEvent>, sender: &Sender<DiallerEvent>) -> io::Result<()> {
        // A node without peers needs no holders.
        let mut holders = None;
        loop {
            let next = self.peers.iter().enumerate().filter_map(|(at, peer)| Some((peer.dial_at?, at))).min();
            let wait = next.map_or(Duration::MAX, |(due, _)| due.saturating_duration_since(Instant::now()));
            match (events.recv_timeout(wait), next) {
                (Ok(DiallerEvent::Connected { peer, run, takes_lifelines }), _) => {
                    if let Some(peer) = self.locate(peer) {
                        peer.on_connected(run, takes_lifelines);
                    }
                }
                (Ok(DiallerEvent::Ended(token)), _) => {
                    for peer in &mut self.peers {
                        peer.on_ended(token);
                    }
                }
                (Err(RecvTimeoutError::Timeout), Some((_, at))) => {
                    let holders = match &holders {
                        Some(holders) => holders,
                        None => holders.insert([start_holder(sender)?, start_holder(sender)?]),
                    };
                    let result = self.dial_missing(at, holders);
                    self.peers[at].on_dialled(&self.identity, result);
                }
                (Ok(DiallerEvent::Stop) | Err(_), _) => return Ok(()),
            }
        }
    }

    /// Returns the state of a peer's lifelines, with the peer's present address.
    fn locate(&mut self, id: NodeId) -> Option<&mut LifelinePeer> {
        let (_, address) =
            self.roster.client_addresses(self.identity.lane).into_iter().find(|(node, _)| *node == id)?;
        match self.peers.iter_mut().find(|known| known.id == id) {
            Some(known) => known.address = address,
            None => self.peers.push(LifelinePeer::new(id, address)),
        }
        self.peers.iter_mut().find(|known| known.id == id)
    }

    fn dial_missing(&mut self, at: usize, holders: &[SocketHolder; 2]) -> io::Result<()> {
        for (number, holder) in holders.iter().enumerate() {
            if self.peers[at].tokens[number].is_none() {
                self.last_token += 1;
                holder.hold(self.dial(&self.peers[at])?, self.last_token)?;
                self.peers[at].tokens[number] = Some(self.last_token);
            }
        }
        Ok(())
    }

    fn dial(&self, peer: &LifelinePeer) -> io::Result<TcpStream> {
        let mut connection = dial::connect(&peer.address, self.security.as_ref())?;
        // An orderly close would report this node as ended. Until a holder has the socket, closing resets it.
        sockopt::set_socket_linger(&connection.socket, Some(Duration::ZERO))?;
        sockopt::set_socket_keepalive(&connection.socket, true)?;
        sockopt::set_tcp_keepidle(&connection.socket, PROBE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&connection.socket, PROBE_INTERVAL)?;
        let mut hello = self.identity.hello(peer.id);
        hello.extensions.is_lifeline = true;
        let welcome = dial::greet(&mut connection, hello)?;
        self.identity.check_welcome(peer.id, &welcome).map_err(|error| io::Error::other(error.to_string()))?;
        Ok(connection.socket)
    }
}

impl LifelinePeer {
    fn new(id: NodeId, address: Address) -> LifelinePeer {
        LifelinePeer { id, address, run: 0, tokens: [None; 2], dial_at: None, pause: PAUSE_MIN, is_expected: false }
    }

    fn on_connected(&mut self, run: u64, takes_lifelines: bool) {
        if std::mem::replace(&mut self.run, run) != run {
            // The holders close the lifelines to the former process once its system or a probe reports the end.
            self.tokens = [None; 2];
            self.is_expected = true;
        }
        self.dial_at = takes_lifelines.then(Instant::now);
        self.pause = PAUSE_MIN;
    }

    fn on_ended(&mut self, token: u64) {
        if let Some(held) = self.tokens.iter_mut().find(|held| **held == Some(token)) {
            *held = None;
            self.dial_at.get_or_insert(Instant::now() + self.pause);
        }
    }

    fn on_dialled(&mut self, identity: &Identity, result: io::Result<()>) {
        let is_expected = std::mem::take(&mut self.is_expected);
        self.dial_at = None;
        let Err(error) = result else {
            self.pause = PAUSE_MIN;
            return;
        };
        if is_expected {
            log_info(format_args!(
                "lane {}: no lifeline to node {} at {}: {error}; that node notices a kill of this one later. Check that \
                 this machine reaches its `member.client`",
                identity.lane, self.id, self.address
            ));
        }
        // Without a listener there is no process. A link connects with the next one.
        if error.kind() != io::ErrorKind::ConnectionRefused {
            self.pause = (2 * self.pause).min(PAUSE_MAX);
            self.dial_at = Some(Instant::now() + self.pause);
        }
    }
}
