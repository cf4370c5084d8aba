//! A lost datagram costs round trips. A round trip takes 50 us here, with the turn that an answer waits.

use super::super::repeats::{REQUESTS_MAX, SentCopies, TAIL_PROBES_MAX};
use super::net::*;
use crate::wire::datagram::{self, Body, Keepalive};

const ROUND_TRIP: u64 = 50 * US;

/// Returns two connected nodes that know their round trip.
fn pair<const RELIABLE: bool>(busy_poll: bool) -> World<RELIABLE> {
    let mut world = World::with(2, 30, CALM, 64, 1472);
    for node in 0..2 {
        world.link(node).state.busy_poll = busy_poll;
    }
    world.meet();
    world.advance(MS);
    world
}

fn is_request(sent: &SentDatagram) -> bool {
    matches!(datagram::decode(&sent.bytes), Ok((_, Body::Keepalive(keepalive))) if keepalive.requested(1 << 20).is_some())
}

fn is_repeat(sent: &SentDatagram) -> bool {
    datagram::decode(&sent.bytes).unwrap().0.limit == 0
}

/// Sends a frame from the first node, and loses all its datagrams.
fn lose(world: &mut World<false>, frame: &[u8]) {
    world.net.borrow_mut().filter = |_| true;
    assert!(world.send(0, 1, frame));
    world.net.borrow_mut().filter = |_| false;
}

/// Loses the datagrams that `filter` selects, until it has selected some.
fn lose_next(world: &mut World<false>, filter: fn(&SentDatagram) -> bool) {
    world.net.borrow_mut().filter = filter;
    world.net.borrow_mut().tapped = Some(Vec::new());
    assert!(world.until(MS, |world| world.net.borrow().tapped.iter().flatten().any(filter)));
    world.net.borrow_mut().filter = |_| false;
}

#[test]
fn last_frame_is_repeated_after_a_few_round_trips() {
    for (busy_poll, len_bytes, round_trips) in [(true, 600, 6), (true, 4_000, 9), (false, 600, 15)] {
        let mut world = pair(busy_poll);
        let sent = frame(1, len_bytes);
        lose(&mut world, &sent);
        world.advance(round_trips * ROUND_TRIP);
        assert!(world.frames(1) == [&sent], "{len_bytes} bytes, busy_poll: {busy_poll}");
    }
}

#[test]
fn gap_is_requested_at_once_and_counts_as_a_loss() {
    let mut world = pair(false);
    lose(&mut world, &frame(1, 600));
    assert!(world.send(0, 1, &frame(2, 600)));
    world.advance(2 * ROUND_TRIP);
    assert_eq!(world.frames(1).len(), 2);
    world.advance(50 * MS);
    assert_eq!((world.counters(0).repeated, world.counters(1).lost, world.counters(1).reordered), (1, 1, 0));
}

#[test]
fn lost_probe_request_and_repeat_are_sent_again() {
    let mut world = pair(true);
    lose(&mut world, &frame(1, 600));
    lose_next(&mut world, |sent| sent.from == address(0));
    lose_next(&mut world, is_request);
    lose_next(&mut world, is_repeat);
    world.advance(5 * ROUND_TRIP);
    assert_eq!(world.frames(1).len(), 1);
}

#[test]
fn lost_repair_of_a_fragment_costs_round_trips() {
    let mut world = pair(true);
    lose(&mut world, &frame(1, 2_000));
    lose_next(&mut world, |sent| matches!(datagram::decode(&sent.bytes), Ok((_, Body::Fragment { fragment: 0, .. }))));
    world.advance(12 * ROUND_TRIP);
    assert_eq!(world.frames(1).len(), 1);
}

#[test]
fn lost_credits_cost_round_trips() {
    let mut world = pair(true);
    while world.send(0, 1, &frame(1, 200)) {}
    lose_next(&mut world, |sent| sent.from == address(1));
    assert!(world.until(5 * ROUND_TRIP, |world| world.send(0, 1, &frame(2, 200))));
}

#[test]
fn unanswered_frame_costs_one_probe_and_a_silent_peer_a_few() {
    let mut world = pair::<false>(true);
    assert!(world.send(0, 1, &frame(1, 600)));
    world.advance(50 * MS);
    assert_eq!((world.counters(0).tail_probes, world.counters(1).tail_probes), (1, 0));
    for number in 0..10 {
        assert!(world.send(0, 1, &frame(number, 600)));
        world.advance_where(30 * MS, |node| node == 0);
    }
    assert_eq!((world.counters(0).tail_probes, world.counters(0).repeated), (1 + u64::from(TAIL_PROBES_MAX), 0));
}

#[test]
fn probes_follow_a_round_trip_that_has_grown() {
    let mut world = pair::<false>(true);
    world.net.borrow_mut().adversary.delay_ns = (2 * MS, 2 * MS);
    for number in 0..20 {
        assert!(world.send(0, 1, &frame(number, 600)));
        world.advance(5 * MS);
    }
    assert!(world.counters(0).tail_probes < 20, "{:?}", world.counters(0));
}

#[test]
fn requests_for_a_gap_end() {
    let mut world = pair(true);
    lose(&mut world, &frame(1, 600));
    world.net.borrow_mut().filter = is_repeat;
    world.net.borrow_mut().tapped = Some(Vec::new());
    world.advance(200 * MS);
    let requests = world.net.borrow().tapped.iter().flatten().filter(|sent| is_request(sent)).count();
    assert_eq!(requests, REQUESTS_MAX as usize);
}

#[test]
fn lost_keepalives_cause_no_request() {
    let mut world = pair::<false>(true);
    world.net.borrow_mut().adversary.loss = 400_000;
    world.net.borrow_mut().tapped = Some(Vec::new());
    assert!(world.until(5_000 * MS, |world| world.counters(1).lost >= 3));
    assert!(!world.net.borrow().tapped.iter().flatten().any(is_request));
}

#[test]
fn reliable_carrier_gets_no_tail_probe() {
    let mut world = pair::<true>(true);
    assert!(world.send(0, 1, &frame(1, 600)));
    world.advance(10 * MS);
    assert_eq!(world.counters(0).tail_probes, 0);
}

#[test]
fn only_whole_copies_are_repeated_and_each_only_a_few_times() {
    let bytes_of = |number: u64| vec![number as u8; 100 + number as usize * 997 % 9_000];
    let mut copies = SentCopies::new();
    let mut repeats = [0; 500];
    for newest in 0..500 {
        copies.keep(newest, None, &[&bytes_of(newest)]);
        copies.on_request(0..newest.saturating_sub(if newest < 400 { 54 } else { 0 }));
        copies.repeat(|number, _, bytes| {
            assert!(bytes == bytes_of(number), "copy {number} is overwritten");
            repeats[number as usize] += 1;
        });
    }
    assert_eq!(repeats[400..490], [REQUESTS_MAX; 90]);
}

#[test]
fn requested_numbers_are_found_from_their_low_bits() {
    for numbers in [0..1, 65_530..65_540, 65_536..65_537, (1 << 40) - 1..(1 << 40) + 254] {
        let request = Keepalive::requesting(numbers.clone()).after_unrepeatable(300);
        assert_eq!(request.unrepeatable(), 255);
        assert_eq!(request.requested(numbers.end + 100), Some(numbers));
    }
    assert_eq!(Keepalive::requesting(0..1_000).requested(1_001), Some(745..1_000));
    assert_eq!(Keepalive::default().requested(70_000), None);
    assert_eq!(Keepalive::requesting(9..10).requested(5), None);
}
