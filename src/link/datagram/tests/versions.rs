//! Greetings with earlier wire versions.

use super::net::*;
use crate::wire::datagram::{self, Body, HELLO_BYTES, SessionHeader, SessionParameters};
use crate::wire::hello::{Greeting, HelloError, Versions};

/// Returns the greetings that were sent from this node, each with the dialer's session id.
fn greetings(world: &World<false>, node: usize) -> Vec<(u64, Greeting)> {
    let net = world.net.borrow();
    let sent = net.tapped.iter().flatten().filter(|sent| sent.from == address(node));
    let greeting = |sent: &SentDatagram| match datagram::decode(&sent.bytes).unwrap() {
        (_, Body::Hello(offer, greeting)) => Some((offer.session, greeting)),
        (at, Body::Welcome(_, greeting) | Body::Reject(greeting)) => Some((at.session, greeting)),
        _ => None,
    };
    sent.filter_map(greeting).collect()
}

/// Starts one of two nodes. The test plays the other one.
fn alone(node: usize) -> World<false> {
    let mut world = World::<false>::new(2, 5, CALM);
    world.kill(1 - node);
    world.net.borrow_mut().dead.clear();
    world.net.borrow_mut().tapped = Some(Vec::new());
    world
}

fn deliver(world: &mut World<false>, to: usize, session: u64, body: &Body<'_>) {
    let mut bytes = datagram::encode_header(SessionHeader { session, number: 0, limit: 256 }, body).to_vec();
    bytes.resize(HELLO_BYTES + datagram::NACK_BYTES_MAX, 0);
    datagram::encode_body(body, &mut bytes[datagram::HEADER_BYTES..]);
    world.net.borrow_mut().deliver(SentDatagram { from: address(1 - to), to: address(to), bytes });
    world.advance(MS);
}

fn offer(session: u64, received_bytes: usize) -> SessionParameters {
    SessionParameters { session, datagram_bytes_max: 1472, received_bytes: received_bytes as u32 }
}

#[test]
fn welcome_of_a_peer_before_0_1_3_begins_no_session() {
    let mut world = alone(0);
    assert!(world.until(1000 * MS, |world| !greetings(world, 0).is_empty()));
    let (session, _) = greetings(&world, 0)[0];
    for (wire_max, is_up) in [(6, false), (7, true)] {
        let mut welcome = identity(1).welcome();
        welcome.extensions.versions.wire_max = wire_max;
        deliver(&mut world, 0, session, &Body::Welcome(offer(3, HELLO_BYTES), Greeting::Welcome(welcome)));
        assert_eq!(world.is_up(0, 1), is_up, "wire version {wire_max}");
    }
}

#[test]
fn hello_of_a_peer_before_0_1_3_is_rejected_and_a_repeated_hello_of_0_1_3_is_dropped() {
    let mut world = alone(1);
    for (session, wire_max) in [(0x4641_4c4c_0000_0003, 1), (4, 1), (5, 6)] {
        let mut hello = identity(0).hello(id(1));
        hello.extensions.versions.wire_max = wire_max;
        deliver(&mut world, 1, 0, &Body::Hello(offer(session, 0), Greeting::Hello(hello)));
    }
    let expected = (7, Versions::OWN.wire_max);
    let rejects = [(4, (1, 1)), (5, (1, 6))]
        .map(|(session, found)| (session, Greeting::Reject(HelloError::Version { expected, found })));
    assert_eq!(greetings(&world, 1), rejects);
}
