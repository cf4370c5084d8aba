//! The greetings of a [`TcpLink`], and its verdict on those of its peers.

use super::peers::{TcpLink, TcpPeer};
use crate::address::Address;
use crate::types::NodeId;
use crate::wire::hello::{Hello, HelloError, Welcome};

impl TcpLink {
    pub(super) fn hello(&self, to: NodeId) -> Hello {
        self.identity.hello(to).stating(self.registry.origin())
    }

    pub(super) fn welcome(&self) -> Welcome {
        self.identity.welcome().stating(self.registry.origin())
    }

    /// Returns the index of the peer that sent `hello`, or why the hello is rejected.
    pub(super) fn admit(&self, hello: &Hello) -> Result<usize, HelloError> {
        self.identity.review_hello(hello, &*self.registry, |id| {
            let (place, peer) = self.peers.iter().enumerate().find(|(_, peer)| peer.id == id)?;
            let is_alive = peer.up.is_some();
            Some((place, is_alive.then_some(peer.incarnation)))
        })
    }

    pub(super) fn check_welcome(&self, place: usize, welcome: &Welcome) -> Result<(), HelloError> {
        self.identity.review_welcome(self.peers[place].id, welcome, &*self.registry)
    }

    /// Admits a further peer, or changes the address at which a peer is dialled next.
    pub(crate) fn set_peer(&mut self, id: NodeId, address: Address) {
        self.unfinished = true;
        if let Some(known) = self.peers.iter_mut().find(|peer| peer.id == id) {
            (known.address, known.reported_unreachable) = (address, false);
        } else {
            self.peers.push(TcpPeer::new(self.identity.node, id, address));
            self.read_order.add_peer();
        }
    }
}
