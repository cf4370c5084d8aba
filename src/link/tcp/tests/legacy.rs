//! Greetings with the legacy release, whose part a plain socket plays.

use super::clients::TestServer;
use super::*;
use crate::compat::wire::Dialect;

/// Offset of the extensions in the frame of a hello or a welcome.
const EXTENSIONS: usize = FRAME_HEADER_BYTES + 28;

/// Runs the link until it has dialled and greeted. Returns the connection, and whether the hello has extensions.
fn accept(node: &mut TestNode<TcpLink>, listener: &TcpListener) -> (TcpStream, bool) {
    listener.set_nonblocking(true).unwrap();
    let (mut accepted, mut hello) = (None, [0; GREETING_BYTES]);
    pump(&mut [&mut *node], |_| {
        accepted = accepted.take().or(listener.accept().ok().map(|(socket, _)| socket));
        let Some(socket) = &accepted else { return false };
        socket.set_nonblocking(true).unwrap();
        socket.peek(&mut hello).is_ok_and(|len| len == GREETING_BYTES)
    });
    (accepted.unwrap(), hello[EXTENSIONS..].iter().any(|byte| *byte != 0))
}

#[test]
fn dialer_falls_back_once_and_uses_only_a_legacy_welcome() {
    on_every_reactor(|reactor| {
        let two = listener();
        let mut one = TestNode::<TcpLink>::new(reactor(), identity(1), listener(), &[(2, two.local_addr().unwrap())]);
        for (dialect, ups) in [(Dialect::Current, 0), (Dialect::Legacy, 1)] {
            assert!(accept(&mut one, &two).1, "each attempt begins with the extensions");
            let (mut socket, has_extensions) = accept(&mut one, &two);
            assert!(!has_extensions);
            socket.write_all(&dialect.welcome(identity(2).welcome()).encode()).unwrap();
            pump(&mut [&mut one], |nodes| nodes[0].link.peers[0].dialing.is_none());
            assert_eq!(one.ups, ups, "{dialect:?}");
        }
    });
}

#[test]
fn legacy_peer_is_welcomed_but_a_fallback_is_not() {
    on_every_reactor(|reactor| {
        let mut two =
            TestNode::<TcpLink>::new(reactor(), identity(2), listener(), &[(1, "127.0.0.1:1".parse().unwrap())]);
        let address = two.link.acceptor.address().unwrap();
        let fallback = Dialect::Legacy.peer_hello(identity(1).hello(NodeId(2)));
        let mut later = TcpStream::connect(address).unwrap();
        later.write_all(&fallback).unwrap();
        let mut legacy = TcpStream::connect(address).unwrap();
        legacy.write_all(&fallback[..GREETING_BYTES]).unwrap();
        pump(&mut [&mut two], |nodes| nodes[0].ups == 1 && nodes[0].link.slots.iter().flatten().count() == 1);
        assert_dropped(&mut later);
        let mut welcome = [0; GREETING_BYTES];
        legacy.read_exact(&mut welcome).unwrap();
        assert_eq!(welcome[FRAME_HEADER_BYTES + 20..], [0; 44]);

        // A mark that arrives late ends the connection, too.
        legacy.write_all(&fallback[GREETING_BYTES..]).unwrap();
        pump(&mut [&mut two], |nodes| nodes[0].downs.len() == 1);
    });
}

#[test]
fn legacy_client_is_welcomed_but_a_fallback_is_not() {
    on_every_reactor(|reactor| {
        let mut server = TestServer::new(reactor(), 4);
        let address = server.port.acceptor.address().unwrap();
        let fallback = Dialect::Legacy.client_hello(Hello::for_client(identity(1).cluster, LaneId(0), 0));
        let mut later = TcpStream::connect(address).unwrap();
        later.write_all(&fallback).unwrap();
        let mut legacy = TcpStream::connect(address).unwrap();
        legacy.write_all(&fallback[..GREETING_BYTES]).unwrap();
        server.pump(|server| server.opened.len() == 1 && server.port.slots.iter().flatten().count() == 1);
        assert_dropped(&mut later);
        let mut welcome = [0; GREETING_BYTES];
        legacy.read_exact(&mut welcome).unwrap();
        assert_eq!(welcome[FRAME_HEADER_BYTES + 20..], [0; 44]);
    });
}
