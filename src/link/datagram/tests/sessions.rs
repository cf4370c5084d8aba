use alloc::rc::Rc;
use core::cell::RefCell;
use core::time::Duration;

use super::super::{CarrierEvent, CloseReason, DatagramCounters, LinkNotice};
use super::net::*;
use crate::identity::{Identity, PeerRecord, PeerRecords, StoreIncarnation};
use crate::types::{ClusterId, Incarnation, StoreId};
use crate::wire::hello::HelloError;

const LOSSY: Adversary =
    Adversary { loss: 300_000, double: 100_000, corrupt: 20_000, delay_ns: (10 * US, 300 * US), ..CALM };

#[test]
fn peers_meet_and_learn_each_others_stores() {
    let mut world = World::<false>::new(3, 1, CALM);
    world.meet();
    assert!(world.now().as_nanos() < 2 * u128::from(MS), "it took {:?}", world.now());
    for node in 0..3 {
        let registry = &world.link(node).state.registry;
        for other in (0..3).filter(|&other| other != node) {
            registry.pin(id(other));
            let (expected, found) = (StoreId(2 * other as u64 + 70), StoreId(2));
            let refusal = registry.check(id(other), found, Incarnation::UNKNOWN);
            assert_eq!(refusal, Err(HelloError::Store { expected, found }));
        }
        assert_eq!(world.notices(node).len(), 2);
    }
    assert_eq!(world.counters(0).lost, 0);
}

#[test]
fn peers_meet_over_a_bad_path() {
    for seed in 0..40 {
        let mut world = World::<false>::new(3, seed, LOSSY);
        world.meet();
    }
}

#[test]
fn a_silent_session_stays_up() {
    let mut world = World::<false>::new(2, 2, Adversary { loss: 200_000, ..CALM });
    world.meet();
    world.advance(10_000 * MS);
    assert_eq!((world.events[0].len(), world.events[1].len()), (1, 1), "{:?}", world.events);
    let DatagramCounters { datagrams_out, .. } = world.counters(0);
    assert!(datagrams_out < 400, "{datagrams_out} datagrams in an idle session");
}

#[test]
fn silent_peer_goes_down_and_reconnects() {
    let mut world = connected(3);
    world.net.borrow_mut().adversary.loss = 1_000_000;
    assert!(world.until(3_000 * MS, |world| !world.is_up(0, 1) && !world.is_up(1, 0)));
    assert!(world.events[0].contains(&TestEvent::Down(id(1), false)));
    world.net.borrow_mut().adversary.loss = 0;
    assert!(world.until(250 * MS, |world| world.is_up(0, 1) && world.is_up(1, 0)));
    assert_eq!(world.counters(0).reconnects, 1);
}

#[test]
fn killed_peer_is_detected_at_once_and_reconnects() {
    for killed in [0, 1] {
        let mut world = connected(4);
        let other = 1 - killed;
        world.kill(killed);
        // Send to it, as heartbeats do.
        assert!(world.send(other, killed, &frame(1, 100)));
        assert!(world.until(10 * MS, |world| !world.is_up(other, killed)), "killed {killed}");
        assert_eq!(world.events[other].last(), Some(&TestEvent::Down(id(killed), true)));
        world.start(killed, identity(killed));
        assert!(world.until(500 * MS, |world| world.is_up(other, killed) && world.is_up(killed, other)));
    }
}

/// A node that restarts before anyone has noticed does not know its earlier sessions. It says so, which saves its peer
/// a timeout.
#[test]
fn unnoticed_restart_ends_the_old_session() {
    for restarted in [0, 1] {
        let mut world = connected(5);
        let other = 1 - restarted;
        world.kill(restarted);
        world.start(restarted, identity(restarted));
        assert!(world.send(other, restarted, &frame(1, 100)));
        assert!(world.until(5 * MS, |world| world.events[other].len() > 1), "restarted {restarted}");
        assert!(world.until(100 * MS, |world| world.is_up(other, restarted) && world.is_up(restarted, other)));
        assert!(world.frames(restarted).is_empty(), "frames for the earlier session are lost");
    }
}

/// Over Ethernet, the first welcome of a returning node was lost, because the node did not know the peer's hardware
/// address yet. The peer had dialled for long, so its next hello came only 100 to 200 ms later. A leadership
/// transferred to it meanwhile found no majority.
#[test]
fn new_path_is_used_at_once_by_both_ends() {
    let (dials, answers) = (0, 1);
    let mut world = World::<false>::new(2, 8, CALM);
    world.net.borrow_mut().adversary.loss = 1_000_000;
    world.advance(1_000 * MS);
    world.net.borrow_mut().adversary.loss = 0;
    world.net.borrow_mut().filter = |sent| sent.from == address(1);
    world.link(dials).carrier_mut().hints.push(CarrierEvent::Reachable(address(answers)));
    world.advance(MS);
    world.net.borrow_mut().filter = |_| false;
    world.link(answers).carrier_mut().hints.push(CarrierEvent::Reachable(address(dials)));
    assert!(world.until(MS, |world| world.is_up(0, 1) && world.is_up(1, 0)), "the welcome is repeated");
}

/// The first handshake on a new path may be lost too, so it is repeated soon.
#[test]
fn handshake_on_a_new_path_is_retried_soon() {
    let mut world = World::<false>::new(2, 9, CALM);
    world.net.borrow_mut().adversary.loss = 1_000_000;
    world.advance(1_000 * MS);
    world.link(0).carrier_mut().hints.push(CarrierEvent::Reachable(address(1)));
    world.advance(MS);
    world.net.borrow_mut().adversary.loss = 0;
    assert!(world.until(20 * MS, |world| world.is_up(0, 1) && world.is_up(1, 0)));
}

#[test]
fn closing_a_link_ends_its_sessions_at_once() {
    let mut world = connected(6);
    world.links[1] = None;
    assert!(world.until(MS, |world| !world.is_up(0, 1)));
    assert_eq!(world.events[0].last(), Some(&TestEvent::Down(id(1), true)));
    assert!(
        world.notices(0).contains(&LinkNotice::Ended {
            peer: id(1),
            address: address(1),
            why: CloseReason::ClosedByPeer
        }),
        "the operator gets a notice"
    );
}

/// A path once lost everything in one direction until its sender had used up its credits and its requests for more.
/// After the repair both ends stayed stuck. The sender could send nothing, but still heard the other end. Or the other
/// end had given up and waited for a hello, because it does not dial.
#[test]
fn exhausted_credits_lead_to_a_new_session() {
    for (cut, gives_up) in [(0, false), (0, true), (1, false), (1, true)] {
        let other = 1 - cut;
        let mut world = World::<false>::with(2, 19, CALM, 32, 1472);
        world.meet();
        (0..2).for_each(|node| world.link(node).set_idle_timeout(Duration::from_secs(60)));
        let from: fn(&SentDatagram) -> bool =
            if cut == 0 { |sent| sent.from == address(0) } else { |sent| sent.from == address(1) };
        world.net.borrow_mut().filter = from;
        while world.send(cut, other, &frame(0, 200)) {}
        world.advance(6_000 * MS);
        if gives_up {
            world.link(other).carrier_mut().hints.push(CarrierEvent::Unreachable(address(cut)));
            assert!(world.until(10 * MS, |world| !world.is_up(other, cut)));
        }
        world.net.borrow_mut().filter = |_| false;
        let meet = |world: &mut World<false>| world.is_up(0, 1) && world.is_up(1, 0);
        assert!(world.until(500 * MS, meet), "{cut} was cut off, the other gave up: {gives_up}");
        assert!(world.send(cut, other, &frame(1, 200)) && world.send(other, cut, &frame(2, 200)));
        let came = |world: &mut World<false>| world.frames(0).len() + world.frames(1).len() == 2;
        assert!(world.until(10 * MS, came));
        let ended =
            |notice: &LinkNotice<u16>| matches!(notice, LinkNotice::Ended { why: CloseReason::OutOfCredits, .. });
        assert!(world.notices(cut).iter().any(ended), "the operator gets a notice");
    }
}

/// A node without a second link tolerates longer silence than a peer that has one. The peer must still hear from it.
#[test]
fn longer_idle_timeout_keeps_the_keepalive_interval() {
    let mut world = connected(23);
    for node in 0..2 {
        let link = world.link(node);
        link.set_idle_timeout(Duration::from_millis(80));
        link.state.keepalive = Duration::from_millis(20);
    }
    world.link(0).set_idle_timeout(Duration::from_secs(1));
    world.advance(3_000 * MS);
    let ended = |notice: &LinkNotice<u16>| matches!(notice, LinkNotice::Ended { .. });
    assert!((0..2).all(|node| !world.notices(node).iter().any(ended)));
    // A silent peer is given up after the longer timeout.
    world.net.borrow_mut().filter = |sent| sent.from == address(1);
    world.advance(900 * MS);
    assert!(world.is_up(0, 1) && world.notices(0).is_empty());
    assert!(world.until(200 * MS, |world| !world.is_up(0, 1)));
}

/// Anyone who guesses two ports can forge an ICMP message. A peer that answers must stay connected.
#[test]
fn a_forged_hint_takes_no_session_down() {
    let mut world = World::<false>::new(2, 7, Adversary { delay_ns: (200 * US, 400 * US), ..CALM });
    world.meet();
    for _ in 0..200 {
        world.link(0).carrier_mut().hints.push(CarrierEvent::Unreachable(address(1)));
        world.advance(MS / 2);
    }
    assert_eq!(world.events[0].len(), 1, "{:?}", world.events[0]);
    // A peer that does not answer is given up.
    world.net.borrow_mut().adversary.loss = 1_000_000;
    world.advance(MS);
    world.link(0).carrier_mut().hints.push(CarrierEvent::Unreachable(address(1)));
    assert!(world.until(10 * MS, |world| !world.is_up(0, 1)));
}

#[test]
fn strangers_are_rejected_and_both_ends_report_why() {
    let refused = |identity: Identity, known: Vec<PeerRecord>| {
        let mut world = World::<false>::new(2, 8, CALM);
        world.links = vec![None, None];
        world.registry = Rc::new(RefCell::new(PeerRecords(known)));
        world.start(1, super::net::identity(1));
        world.start(0, identity);
        world.advance(300 * MS);
        assert!(!world.is_up(0, 1) && !world.is_up(1, 0));
        let here = world.notices(1).into_iter().find_map(|notice| match notice {
            LinkNotice::Rejected { refusal, .. } => Some(refusal),
            _ => None,
        });
        let there = world.notices(0).into_iter().find_map(|notice| match notice {
            LinkNotice::RejectedBy { refusal, .. } => Some(refusal),
            LinkNotice::WrongNode { .. } => here,
            _ => None,
        });
        // A stranger does not learn the expected cluster.
        let hidden = |refusal| match refusal {
            HelloError::Cluster { found, .. } => HelloError::Cluster { expected: ClusterId(0), found },
            refusal => refusal,
        };
        assert_eq!(here.map(hidden), there);
        assert!(world.counters(0).rejected > 0);
        here.unwrap()
    };
    let good = identity(0);
    let cluster = Identity { cluster: ClusterId(10), ..good };
    assert_eq!(refused(cluster, Vec::new()), HelloError::Cluster { expected: ClusterId(9), found: ClusterId(10) });
    let lanes = Identity { lanes: 2, ..good };
    assert_eq!(refused(lanes, Vec::new()), HelloError::Lanes { expected: 1, found: 2 });
    let newest = Incarnation { number: 5, run: 5 };
    let known = |store| PeerRecord {
        node: id(0),
        pinned: Some(StoreIncarnation { store, incarnation: newest }),
        joined: Vec::new(),
        seen: Vec::new(),
        current: None,
    };
    let other = HelloError::Store { expected: StoreId(1), found: StoreId(70) };
    assert_eq!(refused(good, vec![known(StoreId(1))]), other);
    let older = Identity { incarnation: Incarnation { number: 4, run: 9 }, ..good };
    assert_eq!(refused(older, vec![known(StoreId(70))]), HelloError::RolledBack { expected: 5, found: 4 });
}

#[test]
fn narrow_path_is_reported_and_used() {
    let narrow = Adversary { path_bytes: 1300, ..CALM };
    let mut world = World::<false>::with(2, 9, narrow, 256, 8972);
    world.meet();
    world.advance(2_000 * MS);
    let told = LinkNotice::PathNarrow { peer: id(1), wanted_bytes: 8972, path_bytes: 1200 };
    assert!(world.notices(0).contains(&told));
    let sent = frame(1, 20_000);
    assert!(world.send(0, 1, &sent) && world.send(1, 0, &sent));
    world.advance(10 * MS);
    assert_eq!((world.frames(0), world.frames(1)), (vec![&sent], vec![&sent]));
    // The repaired path is detected.
    world.net.borrow_mut().adversary.path_bytes = 9000;
    world.advance(5_000 * MS);
    assert!(world.notices(0).contains(&LinkNotice::PathRestored { peer: id(1), path_bytes: 8972 }));
    world.net.borrow_mut().tapped = Some(Vec::new());
    assert!(world.send(0, 1, &sent));
    let fragments = world.net.borrow().tapped.as_ref().unwrap().len();
    assert_eq!(fragments, 3);
    // A path that narrows during a session is detected too.
    world.net.borrow_mut().adversary.path_bytes = 1300;
    world.advance(40_000 * MS);
    assert!(world.send(0, 1, &sent));
    world.advance(10 * MS);
    assert_eq!(world.frames(1).len(), 3);
    assert_eq!(world.events[1].iter().filter(|told| !matches!(told, TestEvent::Frame(..))).count(), 1, "still up");
}

/// A regression test: with datagrams of 1200 bytes, a follower caught up too slowly.
#[test]
fn narrow_path_is_used_nearly_to_its_limit() {
    let mut world = World::<false>::with(2, 9, CALM, 256, 8972);
    world.meet();
    for (round, path_bytes) in [8922, 4108, 1472, 6000, 1200].into_iter().enumerate() {
        world.net.borrow_mut().adversary.path_bytes = path_bytes;
        world.advance(1_000 * MS);
        let used_bytes = world.link(0).state.peers[0].session.as_ref().unwrap().path_bytes;
        assert!((path_bytes * 15 / 16..=path_bytes).contains(&used_bytes), "{used_bytes} of {path_bytes}");
        assert!(world.send(0, 1, &frame(1, 100_000)));
        world.advance(10 * MS);
        assert_eq!(world.frames(1).len(), round + 1);
    }
}

#[test]
fn a_path_may_be_narrow_one_way() {
    let mut world = World::<false>::with(2, 10, CALM, 256, 8972);
    world.net.borrow_mut().filter = |sent| sent.from == address(1) && sent.bytes.len() > 1300;
    world.meet();
    world.advance(3_000 * MS);
    let sent = frame(1, 8_800);
    world.net.borrow_mut().tapped = Some(Vec::new());
    assert!(world.send(0, 1, &sent));
    assert_eq!(world.net.borrow_mut().tapped.replace(Vec::new()).unwrap().len(), 1);
    assert!(world.send(1, 0, &sent));
    assert_eq!(world.net.borrow_mut().tapped.take().unwrap().len(), 8);
    world.advance(10 * MS);
    assert_eq!((world.frames(0), world.frames(1)), (vec![&sent], vec![&sent]));
}

/// A reconfigured path may suddenly lose long datagrams. Commits wait for the detection, which must not take longer
/// than an election.
#[test]
fn narrowed_path_is_detected_within_a_second() {
    let mut world = World::<false>::with(2, 11, CALM, 256, 8972);
    world.meet();
    world.advance(5_000 * MS);
    world.net.borrow_mut().adversary.path_bytes = 1300;
    let begun = world.now();
    let came = |world: &mut World<false>| {
        // Short frames arrive all the time, as heartbeats do.
        world.send(0, 1, &frame(1, 5_000));
        world.send(0, 1, &frame(2, 100));
        world.advance(20 * MS);
        world.frames(1).iter().any(|came| came.len() == 5_000)
    };
    assert!(world.until(60_000 * MS, came), "never");
    let took = world.now() - begun;
    assert!(took < Duration::from_secs(1), "a frame of 5000 bytes arrived after {took:?}");
}

/// A router or the system may report that a path is too narrow. The link then probes at once.
#[test]
fn path_is_probed_at_once_after_a_hint() {
    let mut world = World::<false>::with(2, 13, CALM, 256, 8972);
    world.meet();
    world.advance(5_000 * MS);
    // Repeated false hints must not shorten the datagrams.
    for _ in 0..50 {
        world.link(0).carrier_mut().hints.push(CarrierEvent::TooLong(address(1)));
        world.advance(MS);
    }
    let sent = world.counters(0).datagrams_out;
    for _ in 0..1_000 {
        world.link(0).carrier_mut().hints.push(CarrierEvent::TooLong(address(1)));
    }
    world.advance(MS);
    assert!(world.counters(0).datagrams_out <= sent + 4, "a hint causes a few probes at most");
    world.net.borrow_mut().adversary.path_bytes = 1300;
    world.link(0).carrier_mut().hints.push(CarrierEvent::TooLong(address(1)));
    world.advance(300 * MS);
    let narrow = |notice: &LinkNotice<u16>| matches!(notice, LinkNotice::PathNarrow { .. });
    assert_eq!(world.notices(0).into_iter().filter(narrow).count(), 1);
    assert!(world.send(0, 1, &frame(1, 5_000)));
    world.advance(10 * MS);
    assert_eq!(world.frames(1).len(), 1);
}

/// When long and short datagrams are lost alike, their length is not to blame.
#[test]
fn a_path_that_loses_much_is_not_taken_for_narrow() {
    for seed in 0..3 {
        let lossy = Adversary { loss: 300_000, delay_ns: (100 * US, 900 * US), ..CALM };
        let mut world = World::<false>::with(2, seed, lossy, 256, 8972);
        world.meet();
        world.advance(3_000 * MS);
        let wide = |world: &mut World<false>| {
            (0..2).all(|node| {
                let peer = &world.link(node).state.peers[0];
                peer.session.as_ref().is_some_and(|session| session.path_bytes == 8972)
            })
        };
        assert!(wide(&mut world), "{seed}");
        (0..2).for_each(|node| drop(world.notices(node)));
        world.advance(20_000 * MS);
        let narrow = |notice: &LinkNotice<u16>| matches!(notice, LinkNotice::PathNarrow { .. });
        assert!((0..2).all(|node| !world.notices(node).iter().any(narrow)), "{seed}");
        // Nor is it during a short outage.
        world.net.borrow_mut().adversary.loss = 1_000_000;
        world.advance(1_200 * MS);
        world.net.borrow_mut().adversary.loss = 300_000;
        world.advance(2_000 * MS);
        assert!((0..2).all(|node| !world.notices(node).iter().any(narrow)), "{seed}");
    }
}

/// A broken path does not mean that the peer's process has ended. A closed port does.
#[test]
fn broken_path_is_not_a_peer_exit() {
    for (also_gone, by_peer) in [(false, false), (true, true)] {
        let mut world = connected(14);
        world.net.borrow_mut().adversary.loss = 1_000_000;
        world.link(0).carrier_mut().hints.push(CarrierEvent::PathBroken(address(1)));
        world.advance(MS / 2);
        if also_gone {
            world.link(0).carrier_mut().hints.push(CarrierEvent::Unreachable(address(1)));
        }
        assert!(world.until(10 * MS, |world| !world.is_up(0, 1)));
        assert_eq!(world.events[0].last(), Some(&TestEvent::Down(id(1), by_peer)));
        let why = if by_peer { CloseReason::Unreachable } else { CloseReason::PathBroken };
        assert!(world.notices(0).contains(&LinkNotice::Ended { peer: id(1), address: address(1), why }));
    }
}

/// A peer that has not heard this node for a while gives the session up, and later reports it as unknown. Its process
/// is alive, so there must be no election.
#[test]
fn abandoned_session_is_not_a_peer_exit() {
    let mut world = connected(12);
    // Settings for an election timeout of 150 ms and a second link.
    for node in 0..2 {
        let link = world.link(node);
        link.set_idle_timeout(Duration::from_millis(75));
        link.state.keepalive = Duration::from_millis(18);
    }
    world.advance(100 * MS);
    // Node 0 pauses for a moment.
    world.advance_where(90 * MS, |node| node == 1);
    assert!(!world.is_up(1, 0));
    world.advance(200 * MS);
    let downs: Vec<&TestEvent> = world.events[0].iter().filter(|told| matches!(told, TestEvent::Down(..))).collect();
    assert!(!downs.contains(&&TestEvent::Down(id(1), true)), "{downs:?}: node 1 never ended");
}
