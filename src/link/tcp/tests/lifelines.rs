//! Lifelines at the port for clients.

use rustix::net::sockopt::set_socket_linger;

use super::clients::TestServer;
use super::*;
use crate::io::LifelineEvent;

const OPENED: LifelineEvent = LifelineEvent::Opened { peer: NodeId(2), run: 7 };

fn lifeline(server: &mut TestServer) -> TcpStream {
    let mut hello = identity(2).hello(NodeId(1));
    hello.extensions.is_lifeline = true;
    hello.extensions.incarnation.run = 7;
    let mut socket = server.stranger();
    socket.write_all(&Greeting::Hello(hello).encode()).unwrap();
    server.lifelines.clear();
    server.pump(|server| server.lifelines.contains(&OPENED));
    assert!(matches!(greeting(&mut socket), Greeting::Welcome(_)));
    socket
}

fn next_event(server: &mut TestServer) -> LifelineEvent {
    server.lifelines.clear();
    server.pump(|server| !server.lifelines.is_empty());
    server.lifelines[0]
}

#[test]
fn only_an_orderly_close_releases_a_lifeline() {
    on_every_reactor(|reactor| {
        let mut server = TestServer::new(reactor(), 1);
        let _client = server.client();
        drop(lifeline(&mut server));
        assert_eq!(next_event(&mut server), LifelineEvent::Released);

        let reset = lifeline(&mut server);
        set_socket_linger(&reset, Some(Duration::ZERO)).unwrap();
        drop(reset);
        assert_eq!(next_event(&mut server), LifelineEvent::Broken);

        let mut talkative = lifeline(&mut server);
        talkative.write_all(b"x").unwrap();
        assert_eq!(next_event(&mut server), LifelineEvent::Broken);
        assert_eq!((server.port.clients(), server.opened.len()), (1, 1), "a lifeline is no client");
    });
}

#[test]
fn fifth_lifeline_of_a_peer_closes_the_oldest() {
    on_every_reactor(|reactor| {
        let mut server = TestServer::new(reactor(), 1);
        let mut sockets: Vec<TcpStream> = (0..5).map(|_| lifeline(&mut server)).collect();
        assert_eq!(server.lifelines, [OPENED, LifelineEvent::Broken]);
        assert_dropped(&mut sockets[0]);
    });
}
