//! Binds the sockets of a node, before it changes anything.

use std::io;
use std::net::{SocketAddr, TcpListener, ToSocketAddrs as _, UdpSocket};
use std::time::{Duration, Instant};

use super::error::StartError;
use super::lane::LaneSockets;
use super::links::PeerSockets;
use super::running::{IpProtocol, RunningNode};
use super::tls::credentials::SharedSecurity;
use super::tls::handshakes::Handshakes;
use crate::address::Address;
use crate::config::Config;
use crate::link::tcp::ConnectionSource;
use crate::logging::log_info;
use crate::os::fork;
use crate::types::LaneId;

/// Time for which binding is retried while an address is in use. The kernel cleans up the io_uring of a killed process,
/// and with it the listener, a moment after the process has ended. On a busy machine this took over a second.
const BIND_TIMEOUT: Duration = Duration::from_secs(5);

const BIND_RETRY_INTERVAL: Duration = Duration::from_millis(5);

fn handshakes_failed(error: io::Error) -> StartError {
    StartError::Lane { lane: LaneId(0), action: "start the thread for handshakes", error }
}

/// Binds the sockets of all lanes. With `security`, starts the thread that accepts the connections.
pub(super) fn listen_on_all_lanes(
    config: &Config,
    security: Option<&SharedSecurity>,
) -> Result<(Vec<LaneSockets>, Option<Handshakes>), StartError> {
    let mut handshakes = security.map(|_| Handshakes::new()).transpose().map_err(handshakes_failed)?;
    let listen = |lane| listen(config, LaneId(lane), handshakes.as_mut(), None);
    let sockets = (0..config.lanes).map(listen).collect::<Result<_, _>>()?;
    if let (Some(handshakes), Some(security)) = (&mut handshakes, security) {
        handshakes.start(config, security.clone()).map_err(handshakes_failed)?;
    }
    Ok((sockets, handshakes))
}

/// Binds the sockets of a lane. `running` is for a trial: see [`bind`].
pub(super) fn listen(
    config: &Config,
    lane: LaneId,
    handshakes: Option<&mut Handshakes>,
    running: Option<&RunningNode>,
) -> Result<LaneSockets, StartError> {
    let me = config.own_member().expect("`Config::check` requires this node among the members");
    let (peers, clients) = (&me.peer_of(lane), &me.client_of(lane));
    for &link in &config.links {
        config.security.check_link(link).map_err(StartError::Config)?;
    }
    let stream = |wanted: bool| wanted.then(|| bind_tcp(config, peers, "peers", running)).transpose();
    let datagrams = |wanted: bool| {
        wanted
            .then(|| bind(config, peers, "peers", IpProtocol::Udp, running, |at| fork::own(|| UdpSocket::bind(at))))
            .transpose()
    };
    let needs_keys = handshakes.is_some() && PeerSockets::needs_datagram_keys(config);
    let tcp = stream(PeerSockets::needs_tcp(config) || needs_keys)?;
    let udp = datagrams(PeerSockets::needs_udp(config))?;
    let clients = bind_tcp(config, clients, "clients", running)?;
    if lane == LaneId(0) {
        warn_of_loopback(config, &clients);
    }
    let (mut tcp, mut clients) = (tcp.map(ConnectionSource::Listener), ConnectionSource::Listener(clients));
    let mut datagrams = None;
    if let Some(handshakes) = handshakes {
        tcp = tcp.map(|source| handshakes.secure(source, true)).transpose().map_err(handshakes_failed)?;
        if let (true, Some(source)) = (needs_keys, &tcp) {
            datagrams = handshakes.datagram_port(source, !config.security.required);
        }
        tcp = tcp.filter(|_| PeerSockets::needs_tcp(config));
        clients = handshakes.secure(clients, false).map_err(handshakes_failed)?;
    }
    Ok(LaneSockets { peers: PeerSockets { tcp, udp, datagrams }, clients })
}

/// Warns if this node's own name resolves to a loopback address (Debian: 127.0.1.1), which no other machine reaches.
fn warn_of_loopback(config: &Config, clients: &TcpListener) {
    let me = config.own_member().expect("`Config::check` requires this node among the members");
    let others_are_elsewhere = config.members.iter().any(|member| member.client.host() != me.client.host());
    if let Some(name) = me.client.dns_name()
        && let Ok(address) = clients.local_addr()
        && address.ip().is_loopback()
        && others_are_elsewhere
    {
        log_info(format_args!(
            "{name} resolves to {address}, where no other machine reaches this node; correct /etc/hosts, or \
             configure an IP address"
        ));
    }
}

pub(super) fn listen_for_admin(
    config: &Config,
    running: Option<&RunningNode>,
) -> Result<Option<TcpListener>, StartError> {
    config.admin.listen.map(|address| bind_tcp(config, &address.into(), "admin", running)).transpose()
}

pub(super) fn bind_tcp(
    config: &Config,
    address: &Address,
    purpose: &'static str,
    running: Option<&RunningNode>,
) -> Result<TcpListener, StartError> {
    bind(config, address, purpose, IpProtocol::Tcp, running, |at| fork::own(|| TcpListener::bind(at)))
}

/// Binds a socket, if `[security]` allows its address. In a trial beside a `running` node, any free port stands in for
/// a port of that node.
fn bind<T>(
    config: &Config,
    address: &Address,
    purpose: &'static str,
    protocol: IpProtocol,
    running: Option<&RunningNode>,
    bind: impl Fn(&[SocketAddr]) -> io::Result<T>,
) -> Result<T, StartError> {
    let is_taken = running.is_some_and(|node| node.take_port(protocol, address.port()));
    let at = address.with_port(if is_taken { 0 } else { address.port() });
    let failed = |error| StartError::Listen { address: address.clone(), purpose, error };
    // After a boot, DNS may come up later than the node.
    let unresolved = |error| failed(io::Error::new(io::ErrorKind::AddrNotAvailable, error));
    let resolved = at.to_socket_addrs().map_err(unresolved)?;
    for &candidate in resolved.as_slice() {
        config.security.check_port(candidate, purpose).map_err(StartError::Config)?;
    }
    retry_while_in_use(|| bind(resolved.as_slice())).map_err(failed)
}

/// Retries `bind` for a while if the address is in use, because its last user may be about to end.
pub(super) fn retry_while_in_use<T>(bind: impl Fn() -> io::Result<T>) -> io::Result<T> {
    let until = Instant::now() + BIND_TIMEOUT;
    loop {
        match bind() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < until => {
                std::thread::park_timeout(BIND_RETRY_INTERVAL);
            }
            bound => return bound,
        }
    }
}
