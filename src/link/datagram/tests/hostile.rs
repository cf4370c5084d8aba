use super::super::peer::PENDING_MAX;
use super::super::reassembly::{BYTES_MAX, SLOTS};
use super::net::*;
use crate::identity::Identity;
use crate::wire::datagram::{self, Body, Fragmentation, Keepalive, SessionHeader, SessionParameters};
use crate::wire::hello::Greeting;

fn inject(world: &mut World<false>, from: u16, to: usize, head: &[u8], body: &[u8]) {
    let sent = SentDatagram { from, to: address(to), bytes: [head, body].concat() };
    world.net.borrow_mut().deliver(sent);
}

/// Sends a fragment to node 1 in the session of node 0.
fn inject_fragment(world: &mut World<false>, cut: Fragmentation, fragment: usize, bytes: &[u8]) {
    let head = datagram::encode_header(next_place(world), &Body::Fragment { cut, fragment, bytes });
    inject(world, address(0), 1, &head, bytes);
}

/// Restores node 1's full window, so that only its reassembly limits a flood.
fn forgive_all(world: &mut World<false>) {
    world.link(1).state.peers[0].receive_window.adjust_penalty(usize::MAX, true);
}

/// Returns the header of the next datagram from node 0 to node 1.
fn next_place(world: &mut World<false>) -> SessionHeader {
    let session = world.link(0).state.peers[0].session.as_mut().unwrap();
    let number = session.credits.next();
    session.credits.spend();
    SessionHeader { session: session.theirs, number, limit: 0 }
}

#[test]
fn datagrams_of_earlier_sessions_are_dropped() {
    let mut world = World::<false>::new(2, 21, CALM);
    world.net.borrow_mut().tapped = Some(Vec::new());
    world.meet();
    for at in 0..50 {
        world.send(0, 1, &frame(at, 300 + 200 * at as usize));
        world.send(1, 0, &frame(at, 300));
        world.advance(MS);
    }
    let former = world.net.borrow_mut().tapped.take().unwrap();
    assert!(former.len() > 200);
    (0..2).for_each(|node| world.start(node, identity(node)));
    world.meet();
    world.advance(10 * MS);
    let events = [world.events[0].len(), world.events[1].len()];
    let sessions = world.counters(1).reconnects + world.counters(0).reconnects;
    for sent in &former {
        world.net.borrow_mut().deliver(sent.clone());
        world.advance(20 * US);
    }
    world.advance(10 * MS);
    assert_eq!([world.events[0].len(), world.events[1].len()], events, "old datagrams must cause no events");
    assert_eq!(world.counters(1).reconnects + world.counters(0).reconnects, sessions);
    let dropped = |node: usize| world.counters(node).unknown_session + world.counters(node).unexpected;
    assert!(dropped(0) > 50 && dropped(1) > 50, "{} and {}", dropped(0), dropped(1));
    assert!(world.send(0, 1, &frame(99, 5_000)));
    world.advance(MS);
    assert_eq!(world.frames(1).last().map(|frame| number(frame)), Some(99));
}

#[test]
fn duplicate_datagrams_are_dropped() {
    let mut world = connected(22);
    world.net.borrow_mut().tapped = Some(Vec::new());
    for at in 0..50 {
        world.send(0, 1, &frame(at, 200 + 100 * at as usize));
        world.advance(MS / 2);
    }
    let all = world.net.borrow_mut().tapped.take().unwrap();
    let all: Vec<_> = all.into_iter().filter(|sent| sent.to == address(1)).collect();
    let before = world.counters(1);
    assert_eq!(world.frames(1).len(), 50);
    for sent in &all {
        world.net.borrow_mut().deliver(sent.clone());
    }
    world.advance(10 * MS);
    assert_eq!(world.frames(1).len(), 50);
    assert_eq!(world.counters(1).duplicated - before.duplicated, all.len() as u64);
}

fn hello(session: u64) -> ([u8; 48], [u8; 112]) {
    hello_of(identity(0), session)
}

fn hello_of(who: Identity, session: u64) -> ([u8; 48], [u8; 112]) {
    hello_with(who, SessionParameters { session, datagram_bytes_max: 1472, received_bytes: 0 }, 240)
}

fn hello_with(who: Identity, offer: SessionParameters, limit: u64) -> ([u8; 48], [u8; 112]) {
    let body = Body::Hello(offer, Greeting::Hello(who.hello(id(1))));
    let head = datagram::encode_header(SessionHeader { session: 0, number: 0, limit }, &body);
    let mut into = [0; datagram::NACK_BYTES_MAX];
    assert_eq!(datagram::encode_body(&body, &mut into), 112);
    (head, *into.first_chunk().unwrap())
}

#[test]
fn forged_hellos_neither_end_nor_prevent_a_session() {
    let mut world = connected(23);
    let storm = |world: &mut World<false>, rounds: u64| {
        for round in 0..rounds {
            for at in 0..10 {
                let drawn = world.net.borrow_mut().draw();
                let (head, body) = hello(drawn | 1);
                inject(world, 5_000 + at, 1, &head, &body);
            }
            world.send(0, 1, &frame(round, 300));
            world.advance(20 * US);
        }
    };
    storm(&mut world, 2_000);
    world.advance(MS);
    assert_eq!(world.frames(1).len(), 2_000, "the peer's frames still arrive");
    assert_eq!(world.events[1].len(), 2_001, "the session has not changed");
    assert_eq!(world.link(1).state.peers[0].pending.len(), PENDING_MAX);
    // A node that restarts during the storm can reconnect.
    world.kill(0);
    world.start(0, identity(0));
    storm(&mut world, 20_000);
    assert!(world.is_up(0, 1) && world.is_up(1, 0));
}

fn greet(world: &mut World<false>, from: u16, hellos: usize) {
    for _ in 0..hellos {
        let drawn = world.net.borrow_mut().draw();
        let (head, body) = hello(drawn | 1);
        inject(world, from, 1, &head, &body);
    }
}

/// Once, each such hello was answered by a datagram of equal length, and other peers had to wait half as long again.
#[test]
fn hellos_in_the_name_of_a_live_peer_are_rarely_answered() {
    let mut world = connected(30);
    world.advance(MS);
    let before = world.counters(1);
    for _ in 0..1_000 {
        greet(&mut world, 5_000, 10);
        world.advance(20 * US);
    }
    world.advance(MS);
    let after = world.counters(1);
    let answered = 10_000 - (after.hellos_unanswered - before.hellos_unanswered);
    assert!((20..=32).contains(&answered), "{answered} answers in 21 ms");
    assert!(after.datagrams_out - before.datagrams_out < 40);
}

/// Forged hellos must not lock out a peer that has restarted unnoticed.
#[test]
fn restarted_peer_reconnects_despite_forged_hellos() {
    // Forged hellos from another address do not delay the peer. From its own address they do, until it was silent for
    // two keepalive intervals. Its next hello after that is answered.
    for (from, within_ms) in [(5_000, 2), (address(0), 200 + 200 + 20)] {
        for seed in 0..5 {
            let mut world = connected(seed);
            // Replies about unknown sessions are lost, so silence is the only sign of the restart.
            world.net.borrow_mut().filter = |sent| sent.bytes[4] == 9;
            (0..10).for_each(|_| {
                greet(&mut world, from, 20);
                world.advance(MS);
            });
            world.kill(0);
            world.start(0, identity(0));
            let mut passed_ms = 0;
            while !(world.is_up(0, 1) && world.is_up(1, 0)) {
                assert!(passed_ms < within_ms, "seed {seed}: not up {passed_ms} ms after it started");
                greet(&mut world, from, 20);
                world.advance(MS);
                passed_ms += 1;
            }
            assert!(world.counters(1).hellos_unanswered > 100);
        }
    }
}

/// Once, each datagram was answered, which cost more than all other work for it.
#[test]
fn a_flood_of_strangers_is_dropped_without_an_answer_to_each() {
    let mut world = connected(29);
    let before = world.counters(1);
    for round in 0..1_000 {
        let other = Identity { cluster: crate::types::ClusterId(1_000 + round), ..identity(0) };
        let (head, body) = hello_of(other, round + 1);
        inject(&mut world, 7, 1, &head, &body);
        let alien = SessionHeader { session: 1_000_000 + round, number: 0, limit: 0 };
        inject(&mut world, 8, 1, &datagram::encode_data_header(alien, 100), &[0; 100]);
        world.advance(20 * US);
    }
    world.advance(MS);
    let after = world.counters(1);
    assert_eq!((after.rejected - before.rejected, after.unknown_session - before.unknown_session), (1_000, 1_000));
    let answered = 2_000 - (after.unanswered - before.unanswered);
    assert!((20..=32).contains(&answered), "{answered} answers in 21 ms");
    // A notice for each rejection once displaced all other notices.
    let told = world.notices(1).len();
    assert!((9..=10).contains(&told), "{told} notices about it");
}

#[test]
fn hellos_with_invalid_parameters_are_dropped() {
    let mut world = World::<false>::new(2, 24, CALM);
    world.links[0] = None;
    for (takes_bytes, limit) in [(0, 240), (511, 240), (1472, 0), (1472, 15)] {
        let offer = SessionParameters { session: 5, datagram_bytes_max: takes_bytes, received_bytes: 0 };
        let (head, body) = hello_with(identity(0), offer, limit);
        inject(&mut world, 7, 1, &head, &body);
    }
    world.advance(MS);
    assert_eq!(world.counters(1).unexpected, 4);
    assert_eq!(world.link(1).state.peers[0].pending.len(), 0);
}

#[test]
fn flood_of_first_fragments_uses_bounded_memory() {
    for frame_bytes in [4 << 20, 100_000, 1_500] {
        let mut world = connected(25);
        for at in 0..20_000_u32 {
            let cut = Fragmentation { frame: at, frame_bytes, fragment_bytes: 1424 };
            inject_fragment(&mut world, cut, 0, &[7; 1424]);
            if at % 16 == 0 {
                world.advance(10 * US);
                forgive_all(&mut world);
            }
        }
        world.advance(20 * US);
        let memory_bytes = world.link(1).state.peers[0].reassembly.memory_bytes();
        assert!(memory_bytes <= BYTES_MAX, "{memory_bytes} bytes");
        let counters = world.counters(1);
        assert!(counters.fragments_crowded > 1_000, "{counters:?}");
        assert!(counters.fragments_in <= 20_000 - counters.fragments_crowded);
        assert!(counters.frames_abandoned + SLOTS as u64 >= counters.fragments_in);
        // The peer sends valid frames again. Their numbers continue after those of the flood.
        world.advance(1_100 * MS);
        (0..20_000).for_each(|_| world.link(0).state.peers[0].retransmit.skip());
        assert!(world.send(0, 1, &frame(1, 50_000)));
        assert!(world.until(50 * MS, |world| !world.frames(1).is_empty()), "{:?}", world.counters(1));
        assert!(world.link(1).state.peers[0].reassembly.memory_bytes() <= BYTES_MAX);
    }
}

/// Once, such frames were requested again and again, which cost more than receiving their fragments.
#[test]
fn incomplete_frames_are_rarely_requested() {
    let mut world = connected(31);
    let begun = (world.counters(1), world.now());
    let cut = |frame| Fragmentation { frame, frame_bytes: 100_000, fragment_bytes: 1424 };
    for at in 0..20_000_u32 {
        // All fragments but the last for some frames, and the first and last for others.
        let fragment = if at < 10_000 { at as usize % 70 } else { at as usize % 2 * 70 };
        let frame = if at < 10_000 { at / 70 } else { at / 2 };
        let bytes = &[7; 1424][..cut(frame).range(fragment).len()];
        inject_fragment(&mut world, cut(frame), fragment, bytes);
        if at % 2 == 1 {
            world.advance(100 * US);
            forgive_all(&mut world);
        }
    }
    let counters = world.counters(1);
    let asked = counters.nacks_sent - begun.0.nacks_sent;
    let allowed = 64 + (world.now() - begun.1).as_millis() as u64 / 8;
    assert!(asked > 64 && asked <= allowed, "{asked} of {allowed}");
    assert!(counters.nacks_withheld > asked, "{counters:?}");
    // Once the peer sends valid frames again, lost fragments are requested.
    world.advance(1_100 * MS);
    (0..20_000).for_each(|_| world.link(0).state.peers[0].retransmit.skip());
    world.net.borrow_mut().adversary.loss = 200_000;
    assert!(world.send(0, 1, &frame(1, 50_000)));
    assert!(world.until(100 * MS, |world| !world.frames(1).is_empty()), "{:?}", world.counters(1));
}

/// A flood of useless datagrams must get credits more slowly than it sends, because each grant costs a send. Datagrams
/// without credits are dropped unread, and useful ones are soon accepted again.
#[test]
fn flood_of_useless_datagrams_gets_few_credits() {
    let mut world = connected(32);
    let begun = world.counters(1);
    let limit = |world: &mut World<false>| world.link(1).state.peers[0].receive_window.advertise();
    let granted = limit(&mut world);
    let cut = Fragmentation { frame: 0, frame_bytes: 3_000, fragment_bytes: 1424 };
    let SessionHeader { session, number: first, .. } = next_place(&mut world);
    let mut next = first + 1;
    // All fragments but the first are useless, because they repeat it.
    for _ in 0..2_000 {
        let number = if next < limit(&mut world) { next } else { next + 100 };
        next += u64::from(number == next);
        let body = Body::Fragment { cut, fragment: 0, bytes: &[7; 1424] };
        let head = datagram::encode_header(SessionHeader { session, number, limit: 0 }, &body);
        inject(&mut world, address(0), 1, &head, &[7; 1424]);
        world.advance(50 * US);
    }
    let counters = world.counters(1);
    let window = world.link(1).state.window;
    let more = limit(&mut world) - granted;
    assert!((100_000 / 250 - 64..=100_000 / 250 + 1).contains(&more), "{more} credits in 100 ms");
    let beyond = counters.beyond_window - begun.beyond_window;
    assert!(beyond > 2_000 - window - more - 64, "{beyond}: {counters:?}");
    let sent = counters.datagrams_out - begun.datagrams_out;
    assert!(sent < 40, "{sent} datagrams were sent for it");
    // The peer sends useful datagrams again, and its window recovers.
    (0..granted + more - 1).for_each(|_| world.link(0).state.peers[0].session.as_mut().unwrap().credits.spend());
    (0..20).for_each(|_| world.link(0).state.peers[0].retransmit.skip());
    world.advance(100 * MS);
    for at in 0..20 {
        assert!(world.send(0, 1, &frame(at, 20_000)));
        world.advance(5 * MS);
    }
    assert_eq!(world.frames(1).len(), 20, "{:?}", world.counters(1));
    let sent = world.link(0).state.peers[0].session.as_ref().unwrap().credits.next();
    assert_eq!(limit(&mut world), sent + window, "the window has recovered");
}

/// Once, a fragment with another length for the same frame number replaced the frame. The result was never sent by
/// anyone.
#[test]
fn contradicting_fragments_are_not_combined() {
    let mut world = connected(26);
    let sent = frame(1, 3_000);
    let piece = |world: &mut World<false>, cut: Fragmentation, fragment: usize, bytes: &[u8]| {
        inject_fragment(world, cut, fragment, bytes);
        world.advance(40 * US);
    };
    let cut = Fragmentation { frame: 0, frame_bytes: 3_000, fragment_bytes: 1424 };
    piece(&mut world, cut, 0, &sent[..1424]);
    piece(&mut world, Fragmentation { frame_bytes: 3_001, ..cut }, 1, &[9; 1424]);
    piece(&mut world, Fragmentation { fragment_bytes: 1416, ..cut }, 1, &[9; 1416]);
    // The first fragment again, with other content: the earlier one counts.
    piece(&mut world, cut, 0, &[9; 1424]);
    piece(&mut world, cut, 2, &sent[2848..]);
    assert_eq!(world.frames(1).len(), 0);
    piece(&mut world, cut, 1, &sent[1424..2848]);
    assert_eq!(world.frames(1), vec![&sent]);
    // Fragments of a finished frame do not begin it again.
    piece(&mut world, cut, 0, &sent[..1424]);
    piece(&mut world, Fragmentation { frame: 1 << 20, ..cut }, 0, &sent[..1424]);
    let counters = world.counters(1);
    assert_eq!((counters.fragments_conflicting, counters.fragments_duplicated, counters.fragments_in), (3, 2, 3));
}

#[test]
fn out_of_range_fields_are_counted_and_ignored() {
    let mut world = connected(27);
    let place = next_place(&mut world);
    let far = SessionHeader { number: place.number + 10_000, ..place };
    let credit = Body::Keepalive(Keepalive::default());
    let head = datagram::encode_header(far, &credit);
    inject(&mut world, address(0), 1, &head, &[0; 16]);
    // An impossible limit grants nothing.
    let place = SessionHeader { limit: datagram::NUMBER_MAX, ..place };
    let head = datagram::encode_header(place, &credit);
    inject(&mut world, address(0), 1, &head, &[0; 16]);
    // A nack for a frame that was never sent.
    let cut = Fragmentation { frame: 3, frame_bytes: 9_000, fragment_bytes: 1424 };
    let place = next_place(&mut world);
    let head = datagram::encode_header(place, &Body::Nack { cut, first: 0, missing: &[0x7f] });
    inject(&mut world, address(0), 1, &head, &[0x7f]);
    world.advance(MS);
    let counters = world.counters(1);
    assert_eq!((counters.beyond_window, counters.nacks_missed, counters.malformed), (1, 1, 0));
    let mut taken = 0;
    while world.send(1, 0, &frame(taken, 200)) {
        taken += 1;
    }
    assert!(taken < 256, "{taken} datagrams went into a ring of 256");
}

#[test]
fn garbage_is_dropped_without_effect() {
    let mut world = World::<false>::new(2, 28, CALM);
    world.net.borrow_mut().tapped = Some(Vec::new());
    world.meet();
    world.send(0, 1, &frame(1, 9_000));
    world.advance(MS);
    let seen = world.net.borrow_mut().tapped.take().unwrap();
    let before = world.counters(1).malformed;
    let mut injected = 0;
    for sent in seen.iter().filter(|sent| sent.to == address(1)) {
        let data = sent.bytes[4] == 5;
        for len in 0..sent.bytes.len().min(200) {
            let cut = SentDatagram { bytes: sent.bytes[..len].to_vec(), ..sent.clone() };
            world.net.borrow_mut().deliver(cut);
            injected += 1;
        }
        for bit in 0..48 * 8 {
            let mut broken = sent.clone();
            broken.bytes[bit / 8] ^= 1 << (bit % 8);
            world.net.borrow_mut().deliver(broken);
            injected += 1;
            if bit % 32 == 0 {
                world.advance(40 * US);
            }
        }
        assert!(data || sent.bytes.len() > 48);
        world.advance(MS);
    }
    let drawn: Vec<u8> = (0..4_000).map(|_| world.net.borrow_mut().draw() as u8).collect();
    for at in 0..2_000 {
        inject(&mut world, 9, 1, &drawn[at..at + at % 1_400], &[]);
        injected += 1;
        if at % 16 == 0 {
            world.advance(40 * US);
        }
    }
    world.advance(MS);
    let counters = world.counters(1);
    // A hello that is truncated within its padding is still valid.
    let dropped = counters.malformed - before + counters.unexpected + world.net.borrow().overruns;
    assert!(dropped + 40 >= injected && injected > 5_000, "{dropped} of {injected}: {counters:?}");
    assert_eq!(world.frames(1).len(), 1);
    assert_eq!(world.events[1].len(), 2);
    let told = world.notices(1).len();
    assert!(told < 10, "{told} notices about it");
}
