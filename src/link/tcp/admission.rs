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
        let verdict = self.check_hello(hello);
        self.registry.review(hello.node.unwrap_or_default(), hello.extensions.origin, verdict.map(drop)).and(verdict)
    }

    fn check_hello(&self, hello: &Hello) -> Result<usize, HelloError> {
        let found = self.identity.check_peer(hello)?;
        // Only the node with the lower id dials. Otherwise each pair would have two connections.
        let place = self.peers.iter().position(|peer| peer.id == found && !peer.dials);
        let place = place.ok_or(HelloError::UnknownNode { found })?;
        let (peer, incarnation) = (&self.peers[place], hello.extensions.incarnation);
        self.registry.check(found, hello.store, incarnation)?;
        // While the connection is up its process is alive. A second process runs on a copy of the data directory.
        let lives = peer.up.is_some() && peer.incarnation.is_known() && incarnation.is_known();
        if lives && peer.incarnation != incarnation { Err(HelloError::AlreadyRunning) } else { Ok(place) }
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
