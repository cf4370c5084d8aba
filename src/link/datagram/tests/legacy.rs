//! Sessions with the legacy release, which drops every hello with extensions.

use super::net::*;
use crate::compat::wire::Dialect;
use crate::wire::datagram::{self, Body, HELLO_BYTES, SessionHeader, SessionParameters};
use crate::wire::hello::Greeting;

/// Returns the session ids and dialects of the greetings that were sent from this node.
fn greetings(world: &World<false>, node: usize) -> Vec<(u64, Dialect)> {
    let net = world.net.borrow();
    let sent = net.tapped.iter().flatten().filter(|sent| sent.from == address(node));
    let greeting = |sent: &SentDatagram| match datagram::decode(&sent.bytes).unwrap() {
        (_, Body::Hello(offer, Greeting::Hello(hello))) => Some((offer.session, Dialect::of(&hello.extensions))),
        (at, Body::Welcome(_, Greeting::Welcome(welcome))) => Some((at.session, Dialect::of(&welcome.extensions))),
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
fn dialer_falls_back_and_uses_only_a_legacy_welcome() {
    let mut world = alone(0);
    let fallback = |world: &World<false>| greetings(world, 0).into_iter().find(|sent| sent.1 == Dialect::Legacy);
    assert!(world.until(1000 * MS, |world| fallback(world).is_some()));
    let (session, _) = fallback(&world).unwrap();
    for (dialect, is_up) in [(Dialect::Current, false), (Dialect::Legacy, true)] {
        deliver(&mut world, 0, session, &Body::Welcome(offer(3, HELLO_BYTES), dialect.welcome(identity(1).welcome())));
        assert_eq!(world.is_up(0, 1), is_up, "{dialect:?}");
    }
}

#[test]
fn legacy_peer_is_welcomed_but_a_fallback_is_not() {
    let mut world = alone(1);
    let hello = Dialect::Legacy.hello(identity(0).hello(id(1)));
    for session in [Dialect::Legacy.session(3), 5] {
        deliver(&mut world, 1, 0, &Body::Hello(offer(session, 0), hello));
    }
    assert_eq!(greetings(&world, 1), [(5, Dialect::Legacy)]);
}
