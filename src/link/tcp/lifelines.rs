//! The lifelines of peers, which arrive at a lane's port for clients. They carry no data, and take no client's place.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd as _;

use rustix::io::Errno;
use rustix::net::{RecvFlags, recv};

use super::client::SLOT_BITS;
use crate::io::{ClientEvent, ClientId, Flow, LifelineEvent};
use crate::os::reactor::{FdOwner, Reactor};
use crate::types::NodeId;
use crate::wire::seal::Withdrawal;

/// The key of all lifelines at the reactor. No client has it.
pub(super) const LIFELINE_KEY: u32 = 2 << SLOT_BITS;

/// Lifelines of one peer: two of its process, and two of the process before. One more closes the oldest.
const PER_PEER_MAX: usize = 4;

/// The open lifelines, oldest first.
#[derive(Debug)]
pub(super) struct LifelineSockets {
    reactor: Reactor,
    open: Vec<LifelineSocket>,
    /// Whether the reactor has reported one of them since the last poll.
    pub(super) is_ready: bool,
}

#[derive(Debug)]
struct LifelineSocket {
    id: ClientId,
    peer: NodeId,
    socket: TcpStream,
    withdrawal: Option<Withdrawal>,
}

impl LifelineSocket {
    fn is_withdrawn(&self) -> bool {
        self.withdrawal.as_ref().is_some_and(Withdrawal::is_declared)
    }
}

impl LifelineSockets {
    pub(super) fn new(reactor: Reactor) -> LifelineSockets {
        LifelineSockets { reactor, open: Vec::new(), is_ready: false }
    }

    /// Watches a lifeline of the peer's process `run`. Returns false if `sink` rejects the peer.
    pub(super) fn insert(
        &mut self,
        id: ClientId,
        socket: TcpStream,
        withdrawal: Option<Withdrawal>,
        (peer, run): (NodeId, u64),
        sink: &mut impl FnMut(ClientEvent<'_>) -> Flow,
    ) -> io::Result<bool> {
        self.reactor.register(socket.as_fd(), FdOwner::Clients, LIFELINE_KEY)?;
        self.open.push(LifelineSocket { id, peer, socket, withdrawal });
        if sink(ClientEvent::Lifeline(id, LifelineEvent::Opened { peer, run })) == Flow::Retry {
            self.remove(self.open.len() - 1);
            return Ok(false);
        }
        let mut of_peer = (0..self.open.len()).filter(|&at| self.open[at].peer == peer);
        if let Some(oldest) = of_peer.next()
            && of_peer.count() >= PER_PEER_MAX
        {
            sink(ClientEvent::Lifeline(self.open[oldest].id, LifelineEvent::Broken));
            self.remove(oldest);
        }
        Ok(true)
    }

    /// Whether a reload has withdrawn the certificate of a lifeline.
    pub(super) fn has_withdrawn(&self) -> bool {
        self.open.iter().any(LifelineSocket::is_withdrawn)
    }

    /// Reports the lifelines that have ended, and returns their number.
    #[cold]
    pub(super) fn poll(&mut self, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize {
        self.is_ready = false;
        let before = self.open.len();
        for at in (0..before).rev() {
            let event = match recv(&self.open[at].socket, &mut [0], RecvFlags::DONTWAIT) {
                _ if self.open[at].is_withdrawn() => LifelineEvent::Broken,
                Err(Errno::AGAIN | Errno::INTR) => continue,
                Ok((0, _)) => LifelineEvent::Released,
                Ok(_) | Err(_) => LifelineEvent::Broken,
            };
            sink(ClientEvent::Lifeline(self.open[at].id, event));
            self.remove(at);
        }
        before - self.open.len()
    }

    fn remove(&mut self, at: usize) {
        let lifeline = self.open.remove(at);
        self.reactor.deregister(lifeline.socket.as_fd(), FdOwner::Clients, LIFELINE_KEY);
    }
}

impl Drop for LifelineSockets {
    fn drop(&mut self) {
        while !self.open.is_empty() {
            self.remove(0);
        }
    }
}
