//! Greetings with earlier wire versions. A plain socket plays the other end.

use super::clients::TestServer;
use super::*;
use crate::wire::hello::Versions;

const UPGRADE_PATH: &str = "upgrade that node to 0.1.3 first";

/// Returns the reject for a peer with the wire versions 1 to `wire_max`.
fn reject_of(wire_max: u8) -> Greeting {
    Greeting::Reject(HelloError::Version { expected: (7, Versions::OWN.wire_max), found: (1, wire_max) })
}

/// Returns the hello of node 1 to node 2, with the wire versions 1 to `wire_max`.
fn hello_with(wire_max: u8) -> [u8; GREETING_BYTES] {
    let mut hello = identity(1).hello(NodeId(2));
    hello.extensions.versions.wire_max = wire_max;
    Greeting::Hello(hello).encode()
}

/// Returns node 2, which waits for node 1 to dial.
fn second_node(reactor: Reactor) -> TestNode<TcpLink> {
    TestNode::<TcpLink>::new(reactor, identity(2), listener(), &[(1, listener().local_addr().unwrap())])
}

fn has_logged(node: &TestNode<TcpLink>, words: &str) -> bool {
    node.link.reporter.lines.iter().any(|line| line.contains(words))
}

#[test]
fn hello_of_a_peer_before_0_1_3_is_rejected_with_the_upgrade_path() {
    on_every_reactor(|reactor| {
        for wire_max in [1, 6] {
            let mut two = second_node(reactor());
            let mut one = TcpStream::connect(two.link.acceptor.address().unwrap()).unwrap();
            one.write_all(&hello_with(wire_max)).unwrap();
            pump(&mut [&mut two], |nodes| nodes[0].link.counters().rejected == 1);
            assert_eq!(greeting(&mut one), reject_of(wire_max));
            assert!(two.ups == 0 && has_logged(&two, UPGRADE_PATH));
        }
    });
}

#[test]
fn welcome_of_a_peer_before_0_1_3_is_rejected_with_the_upgrade_path() {
    on_every_reactor(|reactor| {
        let port = listener();
        let mut one = TestNode::<TcpLink>::new(reactor(), identity(1), listener(), &[(2, port.local_addr().unwrap())]);
        pump(&mut [&mut one], |nodes| nodes[0].link.peers[0].dialing.is_some());
        let (mut two, _) = port.accept().unwrap();
        let mut welcome = identity(2).welcome();
        welcome.extensions.versions.wire_max = 6;
        two.write_all(&Greeting::Welcome(welcome).encode()).unwrap();
        pump(&mut [&mut one], |nodes| nodes[0].link.counters().rejected == 1);
        assert!(matches!(greeting(&mut two), Greeting::Hello(_)));
        assert_eq!(greeting(&mut two), reject_of(6));
        assert!(one.ups == 0 && has_logged(&one, UPGRADE_PATH));
    });
}

#[test]
fn repeated_hello_of_0_1_3_is_dropped_without_a_reject() {
    on_every_reactor(|reactor| {
        let mut two = second_node(reactor());
        let mut one = TcpStream::connect(two.link.acceptor.address().unwrap()).unwrap();
        one.write_all(&[&hello_with(1)[..], &peer_frame(0).0].concat()).unwrap();
        one.set_nonblocking(true).unwrap();
        pump(&mut [&mut two], |_| !one.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock));
        assert_dropped(&mut one);
        assert!(two.link.counters().rejected == 0 && !has_logged(&two, UPGRADE_PATH));
    });
}

#[test]
fn client_of_any_wire_version_is_served() {
    on_every_reactor(|reactor| {
        let mut server = TestServer::new(reactor(), 16);
        for version in 0..=Versions::OWN.wire_max {
            let mut hello = Hello::for_client(identity(1).cluster, LaneId(0), 0);
            hello.extensions.versions = Versions { wire_min: version, wire_max: version, format_max: 0 };
            let mut client = server.stranger();
            client.write_all(&[&Greeting::Hello(hello).encode()[..], &request_frame(1, &[5])].concat()).unwrap();
            server.pump(|server| server.frames() > usize::from(version));
            assert_eq!(greeting(&mut client), Greeting::Welcome(identity(1).welcome()));
        }
    });
}
