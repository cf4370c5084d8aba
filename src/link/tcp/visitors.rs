//! Peers at a lane's port for clients. They fetch a checkpoint, or hold a lifeline.

use super::SecuredConnection;
use super::clients::TcpClientTransport;
use crate::io::{ClientEvent, Flow};
use crate::os::fork;
use crate::wire::hello::{Greeting, Hello};

impl TcpClientTransport {
    /// Passes the connection of a peer on, with its welcome. Returns false if nobody takes it.
    pub(super) fn hand_over(
        &mut self,
        slot: usize,
        hello: &Hello,
        sink: &mut impl FnMut(ClientEvent<'_>) -> Flow,
    ) -> bool {
        let welcome = Greeting::Welcome(self.welcome(hello)).encode();
        let Ok(peer) = self.identity.check_peer(hello) else { return false };
        let Some(client) = self.slots[slot].as_mut() else { return false };
        let Ok(socket) = fork::own(|| client.stream.socket().try_clone()) else { return false };
        if hello.extensions.is_lifeline {
            let process = (peer, hello.extensions.incarnation.run);
            if !self.lifelines.insert(client.id, socket, client.stream.withdrawal(), process, sink).unwrap_or(false) {
                return false;
            }
            // Without the welcome, the peer resets the connection and dials again.
            let _ = client.stream.send(&[&welcome]);
        } else {
            let Some(peers) = &self.peers else { return false };
            if !matches!(client.stream.send(&[&welcome]), Ok(Ok(()))) || client.stream.outgoing_bytes() > 0 {
                return false;
            }
            let keys = client.stream.take_keys();
            // If the thread is busy, the peer finds the connection closed and retries.
            let _ = peers.try_send(SecuredConnection { keys, ..SecuredConnection::plain(socket, client.address) });
        }
        self.remove(slot);
        true
    }
}
