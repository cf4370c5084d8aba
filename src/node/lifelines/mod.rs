//! Holds a lane's lifelines: connections to its peers that the kernel closes as soon as this process is killed.
//!
//! An ending thread first drops the process's memory, and then its table of descriptors. The last thread frees the
//! memory, so the table that all threads share is closed only after that. A [`SocketHolder`] has a table of its own,
//! which is closed at once unless the holder happens to be the last thread. Each peer therefore gets one lifeline from
//! each of two holders. No process is started, so nothing outlives the node.
//!
//! A lifeline goes to the peer's port for clients, which exists with every link. `lane/peers` has its other end.

use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

use rustix::net::sockopt;

use super::roster::Roster;
use super::tls::credentials::SharedSecurity;
use super::tls::dial;
use crate::address::Address;
use crate::identity::Identity;
use crate::logging::log_info;
use crate::os::affinity::use_all_cores;
use crate::os::socket_holder::SocketHolder;
use crate::types::{NodeId, NodeSet};
use crate::wire::hello::Extensions;

/// Pause before a lost lifeline is dialled again. It doubles with each failure, up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Number of failed dials in a row from which on a lifeline is reported as missing.
const FAILURES_REPORTED: u32 = 3;

/// Interval of the probes that find a lifeline to a vanished machine. They also keep it open in firewalls.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// Handle of the thread that dials a lane's lifelines. Dropping it releases them. The default holds none.
#[derive(Debug, Default)]
pub(super) struct Lifelines {
    events: Option<Sender<DiallerEvent>>,
    pub(super) missing: MissingLifelines,
}

/// The peers to which a lane fails to hold its lifelines. Clones share the set.
#[derive(Clone, Debug, Default)]
pub(crate) struct MissingLifelines(Arc<AtomicU64>);

impl MissingLifelines {
    pub(crate) fn get(&self) -> NodeSet {
        NodeSet(self.0.load(Ordering::Relaxed))
    }

    fn set(&self, peer: NodeId, is_missing: bool) {
        let bit = NodeSet::from_iter([peer]).0;
        if is_missing {
            self.0.fetch_or(bit, Ordering::Relaxed);
        } else {
            self.0.fetch_and(!bit, Ordering::Relaxed);
        }
    }
}

#[derive(Debug)]
enum DiallerEvent {
    /// A link has connected with this process of a peer.
    Connected {
        peer: NodeId,
        run: u64,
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
    missing: MissingLifelines,
}

struct LifelinePeer {
    id: NodeId,
    run: u64,
    /// The token of each holder's lifeline.
    tokens: [Option<u64>; 2],
    /// When to dial the missing lifelines. `None` until a link connects.
    dial_at: Option<Instant>,
    pause: Duration,
    /// Number of failed dials in a row.
    failures: u32,
}

impl Lifelines {
    /// Starts the threads. A lane works without lifelines, so failures are only reported.
    pub(super) fn start(roster: &Arc<Roster>, identity: Identity, security: Option<SharedSecurity>) -> Lifelines {
        let (sender, events) = channel();
        let for_holders = sender.clone();
        let missing = MissingLifelines::default();
        let mut dialler = Dialler {
            identity,
            security,
            roster: Arc::clone(roster),
            peers: Vec::new(),
            last_token: 0,
            missing: missing.clone(),
        };
        let started = crate::os::thread::spawn("lifelines", move || {
            use_all_cores();
            dialler.run(&events, &for_holders);
        });
        if let Err(error) = started {
            report_unavailable(&identity, &error);
        }
        Lifelines { events: Some(sender), missing }
    }

    /// Notes that a link has connected with a peer. The peer then gets the lifelines that it lacks.
    pub(super) fn connected(&self, peer: NodeId, extensions: &Extensions) {
        // Earlier failures may concern the peer's former process.
        self.missing.set(peer, false);
        if !self.send(DiallerEvent::Connected { peer, run: extensions.incarnation.run }) {
            self.missing.set(peer, true);
        }
    }

    /// Passes an event to the thread. Returns whether the thread runs.
    fn send(&self, event: DiallerEvent) -> bool {
        self.events.as_ref().is_some_and(|events| events.send(event).is_ok())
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
    fn run(&mut self, events: &Receiver<DiallerEvent>, sender: &Sender<DiallerEvent>) {
        // A node without peers needs no holders.
        let mut holders = None;
        loop {
            let next = self.peers.iter().enumerate().filter_map(|(at, peer)| Some((peer.dial_at?, at))).min();
            let wait = next.map_or(Duration::MAX, |(due, _)| due.saturating_duration_since(Instant::now()));
            match (events.recv_timeout(wait), next) {
                (Ok(DiallerEvent::Connected { peer, run }), _) => {
                    self.missing.set(peer, false);
                    self.peer(peer).on_connected(run);
                }
                (Ok(DiallerEvent::Ended(token)), _) => {
                    for peer in &mut self.peers {
                        peer.on_ended(token);
                    }
                }
                (Err(RecvTimeoutError::Timeout), Some((_, at))) => {
                    // A shortage of threads or descriptors may have ended since the last attempt.
                    let started = holders.take().map_or_else(|| Ok([start_holder(sender)?, start_holder(sender)?]), Ok);
                    match started {
                        Ok(started) => self.dial_peer(at, holders.insert(started)),
                        Err(error) => {
                            if self.peers[at].on_failure() {
                                report_unavailable(&self.identity, &error);
                            }
                        }
                    }
                    self.missing.set(self.peers[at].id, self.peers[at].failures >= FAILURES_REPORTED);
                }
                (Ok(DiallerEvent::Stop) | Err(_), _) => return,
            }
        }
    }

    fn peer(&mut self, id: NodeId) -> &mut LifelinePeer {
        let at = self.peers.iter().position(|known| known.id == id).unwrap_or(self.peers.len());
        if at == self.peers.len() {
            self.peers.push(LifelinePeer {
                id,
                run: 0,
                tokens: [None; 2],
                dial_at: None,
                pause: PAUSE_MIN,
                failures: 0,
            });
        }
        &mut self.peers[at]
    }

    /// Dials the missing lifelines at the peer's present address. Logs their lasting absence, and their return.
    fn dial_peer(&mut self, at: usize, holders: &[SocketHolder; 2]) {
        let lane = self.identity.lane;
        let id = self.peers[at].id;
        self.peers[at].dial_at = None;
        let Some((_, address)) = self.roster.client_addresses(lane).into_iter().find(|(node, _)| *node == id) else {
            return;
        };
        let result = self.dial_missing(at, &address, holders);
        let peer = &mut self.peers[at];
        let Err(error) = result else {
            peer.pause = PAUSE_MIN;
            if std::mem::take(&mut peer.failures) >= FAILURES_REPORTED {
                log_info(format_args!("lane {lane}: the lifelines to node {id} are back"));
            }
            return;
        };
        if peer.on_failure() {
            log_info(format_args!(
                "lane {lane}: no lifeline to node {id} at {address}: {error}; if that node runs, it notices a kill of \
                 this node late. Check that this machine reaches its `member.client`"
            ));
        }
    }

    fn dial_missing(&mut self, at: usize, address: &Address, holders: &[SocketHolder; 2]) -> io::Result<()> {
        while let Some(number) = self.peers[at].tokens.iter().position(Option::is_none) {
            // A dial may reach the peer's next process before a link does.
            let (socket, run) = self.dial(self.peers[at].id, address)?;
            self.peers[at].set_run(run);
            self.last_token += 1;
            holders[number].hold(socket, self.last_token)?;
            self.peers[at].tokens[number] = Some(self.last_token);
        }
        Ok(())
    }

    /// Returns a new lifeline, and the run of the process that has accepted it.
    fn dial(&self, peer: NodeId, address: &Address) -> io::Result<(TcpStream, u64)> {
        let mut connection = dial::connect(address, self.security.as_ref())?;
        // An orderly close would report this node as ended. Until a holder has the socket, closing resets it.
        sockopt::set_socket_linger(&connection.socket, Some(Duration::ZERO))?;
        sockopt::set_socket_keepalive(&connection.socket, true)?;
        sockopt::set_tcp_keepidle(&connection.socket, PROBE_INTERVAL)?;
        sockopt::set_tcp_keepintvl(&connection.socket, PROBE_INTERVAL)?;
        let mut hello = self.identity.hello(peer);
        hello.extensions.is_lifeline = true;
        let welcome = dial::greet(&mut connection, hello)?;
        self.identity.check_welcome(peer, &welcome).map_err(|error| io::Error::other(error.to_string()))?;
        Ok((connection.socket, welcome.extensions.incarnation.run))
    }
}

impl LifelinePeer {
    fn set_run(&mut self, run: u64) {
        if std::mem::replace(&mut self.run, run) != run {
            // The holders close the lifelines to the former process once its system or a probe reports the end.
            self.tokens = [None; 2];
            self.failures = 0;
        }
    }

    fn on_connected(&mut self, run: u64) {
        self.set_run(run);
        self.dial_at = Some(Instant::now());
        self.pause = PAUSE_MIN;
    }

    fn on_ended(&mut self, token: u64) {
        if let Some(held) = self.tokens.iter_mut().find(|held| **held == Some(token)) {
            *held = None;
            self.dial_at.get_or_insert(Instant::now() + self.pause);
        }
    }

    /// Plans the next dial, even after a refusal: a firewall refuses like a machine without the process. Returns
    /// whether this failure is the one to log.
    fn on_failure(&mut self) -> bool {
        self.pause = (2 * self.pause).min(PAUSE_MAX);
        self.dial_at = Some(Instant::now() + self.pause);
        self.failures = self.failures.saturating_add(1);
        self.failures == FAILURES_REPORTED
    }
}
