//! The links between the nodes of a rack.

use std::cell::RefCell;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::rc::Rc;
use std::time::Duration;

use clap::ValueEnum;
use plimsoll::identity::PeerRecords;
use plimsoll::io::{Full, LinkQueue, PeerEvent, PeerTransport};
use plimsoll::link::datagram::{Carrier, DatagramLink, DatagramOptions};
#[cfg(feature = "dpdk")]
use plimsoll::link::dpdk::DpdkCarrier;
use plimsoll::link::failover::FailoverMember;
use plimsoll::link::tcp::{ConnectionSource, Identity, TcpLink, TcpLinkOptions};
use plimsoll::link::udp::{UdpCarrier, UdpOptions};
use plimsoll::os::reactor::Reactor;
use plimsoll::types::{NodeId, Time};
use plimsoll::wire::datagram::MAGIC;

use super::memory::{MemoryCarrier, Switch};
use super::rack::{NODES, SILENCE_MAX, peers_of};

const MTU_BYTES: usize = 1500;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LinkKind {
    /// TCP over the loopback interface
    Tcp,
    /// UDP over the loopback interface
    Udp,
    /// DPDK over shared memory; needs the feature dpdk
    Dpdk,
    /// The protocol of UDP and DPDK over queues in memory
    Memory,
}

impl LinkKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            LinkKind::Tcp => "tcp",
            LinkKind::Udp => "udp",
            LinkKind::Dpdk => "dpdk",
            LinkKind::Memory => "memory",
        }
    }
}

/// The sockets of all nodes. They are bound first, because each node needs the addresses of the others.
pub(super) enum Network {
    Tcp(Vec<TcpListener>),
    Udp(Vec<UdpSocket>),
    Dpdk,
    Memory(Rc<RefCell<Switch>>),
}

pub(super) enum AnyLink {
    Tcp(Box<TcpLink>),
    Udp(Box<DatagramLink<UdpCarrier>>),
    #[cfg(feature = "dpdk")]
    Dpdk(Box<DatagramLink<DpdkCarrier>>),
    Memory(Box<DatagramLink<MemoryCarrier>>),
}

impl Network {
    pub(super) fn bind(kind: LinkKind) -> io::Result<Network> {
        let any_port = NODES.map(|_| (Ipv4Addr::LOCALHOST, 0));
        Ok(match kind {
            LinkKind::Tcp => Network::Tcp(any_port.iter().map(TcpListener::bind).collect::<io::Result<_>>()?),
            LinkKind::Udp => Network::Udp(any_port.iter().map(UdpSocket::bind).collect::<io::Result<_>>()?),
            LinkKind::Dpdk => Network::Dpdk,
            LinkKind::Memory => Network::Memory(Rc::default()),
        })
    }

    /// Creates the link of one node.
    pub(super) fn link(&self, identity: Identity, reactor: &Reactor) -> io::Result<AnyLink> {
        let node = identity.node;
        let own = node.0 as usize - 1;
        match self {
            Network::Tcp(listeners) => {
                let peers = peer_addresses(node, |at| listeners[at].local_addr())?;
                let peers = peers.into_iter().map(|(peer, address)| (peer, address.into())).collect();
                let source = ConnectionSource::Listener(listeners[own].try_clone()?);
                let options = TcpLinkOptions { identity, source, peers, registry: PeerRecords::unshared() };
                Ok(AnyLink::Tcp(Box::new(TcpLink::new(options, reactor.clone())?)))
            }
            Network::Udp(sockets) => {
                let peers = peer_addresses(node, |at| sockets[at].local_addr())?;
                let mut options = UdpOptions::new(sockets[own].try_clone()?, peers.len(), MTU_BYTES);
                options.connected_peers = peers.iter().map(|(_, address)| *address).collect();
                options.begins_with = Some(MAGIC.to_le_bytes());
                Ok(AnyLink::Udp(datagram_link(identity, UdpCarrier::new(options, reactor)?, peers)))
            }
            #[cfg(feature = "dpdk")]
            Network::Dpdk => {
                let (carrier, peers) = super::dpdk::open(node)?;
                Ok(AnyLink::Dpdk(datagram_link(identity, carrier, peers)))
            }
            #[cfg(not(feature = "dpdk"))]
            Network::Dpdk => Err(io::Error::other("this build lacks DPDK; build it with --features dpdk")),
            Network::Memory(switch) => {
                let carrier = MemoryCarrier { node, switch: Rc::clone(switch) };
                let peers = peers_of(node).map(|peer| (peer, peer)).collect();
                Ok(AnyLink::Memory(datagram_link(identity, carrier, peers)))
            }
        }
    }
}

fn peer_addresses(
    node: NodeId,
    address_at: impl Fn(usize) -> io::Result<SocketAddr>,
) -> io::Result<Vec<(NodeId, SocketAddr)>> {
    peers_of(node).map(|peer| Ok((peer, address_at(peer.0 as usize - 1)?))).collect()
}

fn datagram_link<C: Carrier>(identity: Identity, carrier: C, peers: Vec<(NodeId, C::Address)>) -> Box<DatagramLink<C>> {
    let mut link = DatagramLink::new(DatagramOptions::new(identity, peers, identity.node.0.into()), carrier);
    link.set_idle_timeout(SILENCE_MAX);
    Box::new(link)
}

/// Runs the same expression for any kind of link.
macro_rules! each {
    ($any:expr, $link:ident => $what:expr) => {
        match $any {
            AnyLink::Tcp($link) => $what,
            AnyLink::Udp($link) => $what,
            #[cfg(feature = "dpdk")]
            AnyLink::Dpdk($link) => $what,
            AnyLink::Memory($link) => $what,
        }
    };
}

impl PeerTransport for AnyLink {
    fn poll(&mut self, now: Time, sink: &mut impl FnMut(PeerEvent<'_>)) -> usize {
        each!(self, link => link.poll(now, sink))
    }

    fn send(&mut self, to: NodeId, parts: &[&[u8]]) -> Result<(), Full<()>> {
        each!(self, link => link.send(to, parts))
    }

    fn set_time(&mut self, now: Time) {
        each!(self, link => link.set_time(now));
    }

    fn flush(&mut self) {
        each!(self, link => link.flush());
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
        "link"
    }
}
