//! The links of a lane to its peers, in the order of the configuration.
//!
//! A link that this machine or build does not support is left out, and a log line names what is missing.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::rc::Rc;
use std::time::Duration;

use crate::address::{Address, set_address};
use crate::config::{Config, LinkKind, Member};
use crate::identity::{Identity, PeerRegistry};
use crate::io::pool::BufferPool;
use crate::io::{Full, LinkQueue, PeerEvent, PeerTransport};
use crate::link::datagram::{self, Carrier, DatagramLink, DialledPeer, SealedCarrier};
#[cfg(feature = "dpdk")]
use crate::link::dpdk::DpdkCarrier;
use crate::link::failover::{FailoverLink, FailoverMember};
#[cfg(feature = "rdma")]
use crate::link::rdma::{self, RdmaCarrier};
use crate::link::tcp::{self, ConnectionSource, DatagramPort, TcpLink};
use crate::link::udp::{self, UdpCarrier};
use crate::log::POOL_CHUNKS_MIN;
use crate::logging::{Level, log, log_info};
use crate::os::random::random_u64;
use crate::os::reactor::Reactor;
use crate::types::{LaneId, NodeId, Time};
use crate::wire::datagram::MAGIC;
use crate::wire::seal::SEALED_MAGIC;

pub(super) type Links = FailoverLink<AnyLink>;

/// Sockets of a lane's links, bound before the node changes anything, so that an address in use is found first.
pub(super) struct PeerSockets {
    pub(super) tcp: Option<ConnectionSource>,
    pub(super) udp: Option<UdpSocket>,
    /// Agrees on keys for datagrams, if they are sealed.
    pub(super) datagrams: Option<DatagramPort>,
}

pub(super) struct LinkBuilder<'a> {
    pub(super) config: &'a Config,
    pub(super) lane: LaneId,
    pub(super) identity: Identity,
    pub(super) registry: Rc<dyn PeerRegistry>,
    pub(super) reactor: &'a Reactor,
    pub(super) pool: &'a BufferPool,
    /// Time for which the lane polls before it blocks. `None` if it never blocks.
    pub(super) spin: Option<Duration>,
}

pub(super) enum AnyLink {
    /// Carries frames, sets up the connections of the RDMA link, or both.
    Tcp {
        link: Rc<RefCell<TcpLink>>,
        carries_frames: bool,
    },
    Udp(Box<DatagramLink<SealedCarrier<UdpCarrier, DatagramPort>>>),
    #[cfg(feature = "dpdk")]
    Dpdk(Box<DatagramLink<SealedCarrier<DpdkCarrier, DatagramPort>>>),
    /// The queue pairs are set up over `setup_link`, which is polled as a link of its own.
    #[cfg(feature = "rdma")]
    Rdma {
        link: Box<DatagramLink<RdmaCarrier>>,
        setup_link: Rc<RefCell<TcpLink>>,
    },
}

impl PeerSockets {
    /// Whether the lane needs a TCP socket, as a link or to set up RDMA.
    pub(super) fn needs_tcp(config: &Config) -> bool {
        config.links.iter().any(|kind| matches!(kind, LinkKind::Tcp | LinkKind::Rdma))
    }

    /// Whether the lane needs keys for datagrams.
    pub(super) fn needs_datagram_keys(config: &Config) -> bool {
        config.links.iter().any(|kind| matches!(kind, LinkKind::Udp | LinkKind::Dpdk))
    }

    pub(super) fn needs_udp(config: &Config) -> bool {
        config.links.contains(&LinkKind::Udp)
    }
}

impl LinkBuilder<'_> {
    /// Creates the links. Fails if no configured link is available.
    pub(super) fn build(&self, sockets: PeerSockets) -> io::Result<Links> {
        let PeerSockets { tcp: mut stream, udp: mut datagrams, datagrams: mut keys } = sockets;
        let tcp = stream.take().map(|source| self.tcp(source)).transpose()?;
        let tcp = || Rc::clone(tcp.as_ref().expect("a socket is bound for every link that needs TCP"));
        let mut links = Vec::new();
        for &kind in &self.config.links {
            let link = match kind {
                LinkKind::Tcp => Ok(AnyLink::Tcp { link: tcp(), carries_frames: true }),
                LinkKind::Udp => {
                    let socket = datagrams.take();
                    let socket = socket.expect("a socket is bound for the UDP link, which is configured once");
                    self.udp(socket, keys.take())
                }
                LinkKind::Rdma => self.rdma(tcp()),
                LinkKind::Dpdk => self.dpdk(keys.take()),
            };
            match link {
                Ok(link) => links.push(link),
                Err(error) => log(Level::Warning, format_args!("lane {}: no link over {kind}: {error}", self.lane)),
            }
        }
        if !links.iter().any(FailoverMember::carries_frames) && self.peers().next().is_some() {
            let configured: Vec<&str> = self.config.links.iter().map(|kind| kind.name()).collect();
            return Err(io::Error::other(format!(
                "none of the configured links ({}) is available; see the messages above",
                configured.join(", ")
            )));
        }
        if links.iter().filter(|link| link.carries_frames()).count() == 1 {
            // Leaving the only link gains nothing, and would lose the frames in transit to a slow peer.
            let idle_timeout = 2 * self.config.raft.election_timeout();
            links.iter_mut().for_each(|link| link.set_idle_timeout(idle_timeout));
        }
        if PeerSockets::needs_tcp(self.config) && !self.config.links.contains(&LinkKind::Tcp) {
            links.push(AnyLink::Tcp { link: tcp(), carries_frames: false });
        }
        Ok(FailoverLink::new(links, self.peers().map(|(id, _)| id)).preferring(self.config.links[0].name()))
    }

    fn peers(&self) -> impl Iterator<Item = (NodeId, Address)> + '_ {
        let others = self.config.members.iter().filter(|member| member.node_id() != self.config.node_id());
        others.map(|member| (member.node_id(), member.peer_of(self.lane)))
    }

    fn tcp(&self, source: ConnectionSource) -> io::Result<Rc<RefCell<TcpLink>>> {
        let options = tcp::TcpLinkOptions {
            identity: self.identity,
            source,
            peers: self.peers().collect(),
            registry: Rc::clone(&self.registry),
        };
        let mut link = TcpLink::new(options, self.reactor.clone())?;
        if self.config.polls_card()
            && self.config.links.contains(&LinkKind::Tcp)
            && let Err(note) = link.poll_card()
        {
            log_info(format_args!("lane {}: tcp: {note}", self.lane));
        }
        link.dscp = self.config.tcp.dscp;
        Ok(Rc::new(RefCell::new(link)))
    }

    #[cfg(not(feature = "rdma"))]
    fn rdma(&self, _setup_link: Rc<RefCell<TcpLink>>) -> io::Result<AnyLink> {
        let _ = self.spin;
        Err(io::Error::other("this build lacks the feature rdma"))
    }

    #[cfg(feature = "rdma")]
    fn rdma(&self, setup_link: Rc<RefCell<TcpLink>>) -> io::Result<AnyLink> {
        let peers: Vec<NodeId> = self.peers().map(|(id, _)| id).collect();
        let config = &self.config.rdma;
        let options = rdma::RdmaOptions {
            device: config.device.clone(),
            port: config.port,
            gid_index: config.gid_index,
            address: config.address,
            preferred_addresses: self.config.wanted_rdma_port().preferred,
            traffic_class: config.traffic_class,
            service_level: config.service_level,
            pkey_index: config.pkey_index,
            timeout: config.timeout,
            slots: config.slots as usize,
            slot_bytes: config.slot_bytes as usize,
            may_seal: self.config.security.is_enabled(),
            spin: self.spin,
            ..rdma::RdmaOptions::new(self.identity.node, self.lane, peers.clone(), random_u64())
        };
        let carrier = RdmaCarrier::new(options, self.pool, self.reactor.clone()).map_err(io::Error::other)?;
        let peers = peers.into_iter().map(|peer| (peer, peer)).collect();
        let link = Box::new(DatagramLink::new(self.datagram_options(peers), carrier));
        Ok(AnyLink::Rdma { link, setup_link })
    }

    /// Seals the datagrams of a carrier, if there are keys for them. `peers` have their addresses for datagrams. This
    /// node dials those with a higher id.
    fn seal<C: Carrier>(
        &self,
        carrier: C,
        keys: Option<DatagramPort>,
        peers: &[(NodeId, C::Address)],
    ) -> SealedCarrier<C, DatagramPort> {
        let dialled = peers.iter().filter(|(id, _)| *id > self.identity.node);
        let dialled = dialled.map(|&(id, address)| DialledPeer { id, address, next_dial: Time(0) }).collect();
        SealedCarrier::new(carrier, keys.map(|keys| (DatagramPort { peers: self.peers().collect(), ..keys }, dialled)))
    }

    fn udp(&self, socket: UdpSocket, keys: Option<DatagramPort>) -> io::Result<AnyLink> {
        let peers = self.config.members.len() - 1;
        let mut options = udp::UdpOptions::new(socket, peers, self.config.udp.mtu_bytes as usize);
        options.connected_peers = self.peers().filter_map(|(_, address)| address.socket_addr()).collect();
        options.named_peers = self.peers().filter(|(_, address)| address.dns_name().is_some()).collect();
        options.begins_with = match &keys {
            None => Some(MAGIC.to_le_bytes()),
            Some(keys) if !keys.accepts_plain => Some(SEALED_MAGIC.to_le_bytes()),
            Some(_) => None,
        };
        options.busy_poll = self.config.cpu.busy_poll;
        let carrier = UdpCarrier::new(options, self.reactor)?;
        carrier.set_dscp(self.config.udp.dscp)?;
        for note in carrier.notes() {
            log_info(format_args!("lane {}: udp: {note}", self.lane));
        }
        let peers = self.peers().map(|(id, address)| (id, udp_address(&address)));
        let peers: Vec<_> = peers.collect();
        let carrier = self.seal(carrier, keys, &peers);
        Ok(AnyLink::Udp(self.lossy_link(peers, carrier)))
    }

    #[cfg(feature = "dpdk")]
    fn dpdk(&self, keys: Option<DatagramPort>) -> io::Result<AnyLink> {
        let config = &self.config.dpdk;
        if config.ports.is_empty() {
            return Err(io::Error::other("the configuration has no [[dpdk.port]]"));
        }
        let carrier =
            DpdkCarrier::open_in(&config.link_options(self.config.lanes), &config.link_networks(), self.lane.0)
                .map_err(|error| io::Error::other(error.to_string()))?;
        for note in carrier.notes() {
            log_info(format_args!("lane {}: dpdk: {note}", self.lane));
        }
        let others = self.peers();
        let peers: Vec<_> = others.filter_map(|(id, _)| Some((id, config.address_of(id, self.lane)?))).collect();
        let carrier = self.seal(carrier, keys, &peers);
        Ok(AnyLink::Dpdk(self.lossy_link(peers, carrier)))
    }

    #[cfg(not(feature = "dpdk"))]
    fn dpdk(&self, _keys: Option<DatagramPort>) -> io::Result<AnyLink> {
        Err(io::Error::other("this build lacks the feature dpdk"))
    }

    /// Creates a link that sends lost fragments again from the log's memory.
    fn lossy_link<C: Carrier>(&self, peers: Vec<(NodeId, C::Address)>, carrier: C) -> Box<DatagramLink<C>> {
        let mut link = Box::new(DatagramLink::new(self.datagram_options(peers), carrier));
        // With the smallest pool, the log needs each chunk at the moment at which it releases it.
        if self.pool.chunk_count() > POOL_CHUNKS_MIN {
            link.send_from(self.pool);
        }
        link
    }

    fn datagram_options<A>(&self, peers: Vec<(NodeId, A)>) -> datagram::DatagramOptions<A> {
        let [low, high] = [(); 2].map(|()| u128::from(random_u64()));
        let seed = high << 64 | low;
        datagram::DatagramOptions {
            // A silent link is left before followers miss their leader.
            idle_timeout: self.config.raft.election_timeout() / 2,
            registry: Rc::clone(&self.registry),
            busy_poll: self.config.cpu.busy_poll,
            ..datagram::DatagramOptions::new(self.identity, peers, seed)
        }
    }
}

/// Returns a peer's first address for UDP. The carrier looks up a name before the first dial, and sends nothing until
/// then.
fn udp_address(address: &Address) -> SocketAddr {
    address.socket_addr().unwrap_or(SocketAddr::from(([0, 0, 0, 0], 0)))
}

/// Adds a member to the links of a running lane, or changes its address for the next dial.
pub(super) fn set_peer(links: &mut Links, config: &Config, lane: LaneId, member: &Member) -> io::Result<()> {
    let id = member.node_id();
    if !links.links().iter().any(FailoverMember::carries_frames) {
        let what = format!("no link to node {id}: none of the configured links was available at the start");
        return Err(io::Error::other(what + "; see the messages of the start, and restart this node"));
    }
    let address = member.peer_of(lane);
    let dials = config.node_id() < id;
    for link in links.add_peer(id) {
        match link {
            AnyLink::Tcp { link, .. } => link.borrow_mut().set_peer(id, address.clone()),
            AnyLink::Udp(link) => {
                link.carrier_mut().inner_mut().set_peer(id, &address);
                set_datagram_peer(link, (id, &address), udp_address(&address), dials);
            }
            #[cfg(feature = "dpdk")]
            AnyLink::Dpdk(link) => {
                if let Some(at) = config.dpdk.address_of(id, lane) {
                    set_datagram_peer(link, (id, &address), at, dials);
                }
            }
            #[cfg(feature = "rdma")]
            AnyLink::Rdma { link, .. } => {
                link.carrier_mut().add_peer(id);
                link.set_peer(id, id);
            }
        }
    }
    Ok(())
}

/// Gives a link a peer's address for handshakes, and its address `at` for datagrams.
fn set_datagram_peer<C: Carrier>(
    link: &mut DatagramLink<SealedCarrier<C, DatagramPort>>,
    (id, address): (NodeId, &Address),
    at: C::Address,
    dials: bool,
) {
    link.set_peer(id, at);
    if dials && let Some(keys) = link.carrier_mut().dial_peer(id, at) {
        set_address(&mut keys.peers, id, address.clone());
    }
}

/// Runs the same expression for any kind of link.
macro_rules! each {
    ($any:expr, $link:ident => $what:expr) => {
        match $any {
            AnyLink::Tcp { link, .. } => {
                let $link = &mut *link.borrow_mut();
                $what
            }
            AnyLink::Udp($link) => $what,
            #[cfg(feature = "dpdk")]
            AnyLink::Dpdk($link) => $what,
            #[cfg(feature = "rdma")]
            AnyLink::Rdma { link: $link, .. } => $what,
        }
    };
}

impl AnyLink {
    /// Sets the silence after which a peer counts as gone. Over TCP the kernel decides.
    fn set_idle_timeout(&mut self, timeout: Duration) {
        match self {
            AnyLink::Tcp { .. } => {}
            AnyLink::Udp(link) => link.set_idle_timeout(timeout),
            #[cfg(feature = "dpdk")]
            AnyLink::Dpdk(link) => link.set_idle_timeout(timeout),
            #[cfg(feature = "rdma")]
            AnyLink::Rdma { link, .. } => link.set_idle_timeout(timeout),
        }
    }
}

impl PeerTransport for AnyLink {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        #[cfg(feature = "rdma")]
        if let AnyLink::Rdma { link, setup_link } = self {
            link.carrier_mut().poll_side_channel(now, &mut setup_link.borrow_mut());
        }
        each!(self, link => link.poll(now, sink))
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        each!(self, link => link.send(to, parts))
    }

    fn set_time(&mut self, now: Time) {
        each!(self, link => link.set_time(now));
    }

    fn flush(&mut self) {
        each!(self, link => link.flush())
    }

    fn pin_peers(&mut self) {
        each!(self, link => link.pin_peers());
    }

    fn next_wake(&self) -> Time {
        each!(self, link => link.next_wake())
    }

    fn queue_to(&mut self, to: NodeId, is_urgent: bool) -> Option<LinkQueue> {
        each!(self, link => link.queue_to(to, is_urgent))
    }

    fn is_carrying(&self, to: NodeId, given_at: Time) -> bool {
        each!(self, link => link.is_carrying(to, given_at))
    }

    fn extend_deadlines(&mut self, by: Duration) {
        each!(self, link => link.extend_deadlines(by));
    }
}

impl FailoverMember for AnyLink {
    fn name(&self) -> &'static str {
        match self {
            AnyLink::Tcp { .. } => LinkKind::Tcp.name(),
            AnyLink::Udp(_) => LinkKind::Udp.name(),
            #[cfg(feature = "dpdk")]
            AnyLink::Dpdk(_) => LinkKind::Dpdk.name(),
            #[cfg(feature = "rdma")]
            AnyLink::Rdma { .. } => LinkKind::Rdma.name(),
        }
    }

    fn carries_frames(&self) -> bool {
        !matches!(self, AnyLink::Tcp { carries_frames: false, .. })
    }

    fn report(&mut self, sink: &mut dyn FnMut(fmt::Arguments<'_>)) {
        match self {
            // The TCP link logs its own lines.
            AnyLink::Tcp { .. } => {}
            AnyLink::Udp(link) => report_all("udp", || link.next_notice(), sink),
            #[cfg(feature = "dpdk")]
            AnyLink::Dpdk(link) => report_all("dpdk", || link.next_notice(), sink),
            #[cfg(feature = "rdma")]
            AnyLink::Rdma { link, .. } => {
                report_all("rdma", || link.carrier_mut().notice(), sink);
                report_all("rdma", || link.next_notice(), sink);
            }
        }
    }
}

fn report_all<T: fmt::Display>(link: &str, next: impl FnMut() -> Option<T>, sink: &mut dyn FnMut(fmt::Arguments<'_>)) {
    std::iter::from_fn(next).for_each(|notice| sink(format_args!("{link}: {notice}")));
}
