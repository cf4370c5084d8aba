#![allow(clippy::unwrap_used)]

use std::cell::RefCell;
use std::collections::HashMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use super::*;
use crate::io::Parker;
use crate::link::tests::{TestClock, on_every_reactor};
use crate::os::reactor::ReactorKind;
use crate::support::{PATIENCE, require, skip};

#[derive(Clone, Debug, PartialEq, Eq)]
enum TestEvent {
    Datagram(SocketAddr, Vec<u8>),
    Unreachable(SocketAddr),
    Broken(SocketAddr),
    TooLong(SocketAddr),
}

struct End {
    carrier: UdpCarrier,
    reactor: Reactor,
    watch: TestClock,
    told: Vec<TestEvent>,
}

impl End {
    fn new(kind: ReactorKind, ip: &str, mtu_bytes: usize, known: Vec<SocketAddr>) -> End {
        let reactor = Reactor::new(kind).unwrap();
        let socket = UdpSocket::bind((ip, 0)).unwrap();
        let options = UdpOptions { connected_peers: known, ..UdpOptions::new(socket, 2, mtu_bytes) };
        let carrier = UdpCarrier::new(options, &reactor).unwrap();
        End { carrier, reactor, watch: TestClock::new(), told: Vec::new() }
    }

    fn address(&self) -> SocketAddr {
        self.carrier.local_address().unwrap()
    }

    fn turn(&mut self) -> usize {
        self.reactor.poll();
        let now = self.watch.now();
        let told = &mut self.told;
        let count = self.carrier.poll(now, &mut |arrival| {
            told.push(match arrival {
                CarrierEvent::Datagram { from, bytes } => TestEvent::Datagram(from, bytes.to_vec()),
                CarrierEvent::Unreachable(address) => TestEvent::Unreachable(address),
                CarrierEvent::PathBroken(address) => TestEvent::Broken(address),
                CarrierEvent::TooLong(address) => TestEvent::TooLong(address),
                CarrierEvent::Reachable(address) => panic!("unexpected path to {address}"),
            });
        });
        self.carrier.flush();
        self.reactor.submit_io();
        count
    }

    /// Runs turns until `done` returns true, and blocks while there is nothing to do.
    fn wait(&mut self, what: &str, done: impl Fn(&[TestEvent]) -> bool) {
        let until = Instant::now() + PATIENCE;
        while !done(&self.told) {
            assert!(Instant::now() < until, "{what}: {} events", self.told.len());
            if self.turn() == 0 {
                let pause = self.carrier.next_wake().since(self.watch.now()).min(Duration::from_secs(1));
                if !pause.is_zero() {
                    self.reactor.park(pause);
                }
            }
        }
    }

    fn wait_until_sent(&mut self) {
        let until = Instant::now() + PATIENCE;
        self.turn();
        while !self.carrier.base.queue.is_empty() {
            assert!(Instant::now() < until, "the queue never empties");
            self.turn();
        }
    }

    fn datagrams(&self) -> Vec<Vec<u8>> {
        let bytes = |told: &TestEvent| match told {
            TestEvent::Datagram(_, bytes) => Some(bytes.clone()),
            TestEvent::Unreachable(_) | TestEvent::Broken(_) | TestEvent::TooLong(_) => None,
        };
        self.told.iter().filter_map(bytes).collect()
    }
}

/// Runs `test` once with shared sockets alone, and once with ends that have a connected socket for each earlier end.
fn on_every_backend(test: impl Fn(&dyn Fn(&str, usize) -> End)) {
    on_every_reactor(|kind| {
        test(&|ip, mtu_bytes| End::new(kind, ip, mtu_bytes, Vec::new()));
        let made = RefCell::new(Vec::new());
        test(&|ip, mtu_bytes| {
            let end = End::new(kind, ip, mtu_bytes, made.borrow().clone());
            made.borrow_mut().push(end.address());
            end
        });
    });
}

fn has_ipv6() -> bool {
    require("IPv6", UdpSocket::bind((Ipv6Addr::LOCALHOST, 0))).is_some()
}

fn loopbacks() -> Vec<&'static str> {
    if has_ipv6() { vec!["127.0.0.1", "::1"] } else { vec!["127.0.0.1"] }
}

fn content(number: usize, len: usize) -> Vec<u8> {
    (0..len).map(|at| (at * 31 + number * 7) as u8).collect()
}

#[test]
fn datagrams_of_every_length_arrive_as_they_were_sent_both_ways() {
    on_every_backend(|end| {
        for ip in loopbacks() {
            let (mut one, mut other) = (end(ip, 65_536), end(ip, 65_536));
            let longest = one.carrier.datagram_bytes_max();
            assert_eq!(longest, if ip == "::1" { 65_488 } else { 65_507 });
            let lens = [0, 1, 63, 64, 1200, 1472, 9000, longest - 1, longest];
            for (sender, receiver) in [(true, false), (false, true)] {
                assert_ne!(sender, receiver);
                for (number, &len) in lens.iter().enumerate() {
                    let bytes = content(number, len);
                    let (first, rest) = bytes.split_at(len / 3);
                    one.carrier.send(other.address(), &[first, &[], rest]).unwrap();
                    one.wait_until_sent();
                    // One at a time: within one host, nothing is lost or reordered.
                    other.wait("a datagram", |told| told.len() > number);
                }
                let from = one.address();
                let expected: Vec<TestEvent> =
                    lens.iter().enumerate().map(|(n, &len)| TestEvent::Datagram(from, content(n, len))).collect();
                assert_eq!(other.told, expected);
                let (sent, came) = (*one.carrier.counters(), *other.carrier.counters());
                assert_eq!(sent.datagrams_out, lens.len() as u64);
                assert_eq!((came.datagrams_in, came.bytes_in), (sent.datagrams_out, sent.bytes_out));
                other.told.clear();
                std::mem::swap(&mut one, &mut other);
            }
        }
    });
}

#[test]
fn a_run_of_datagrams_of_one_length_arrives_whole_and_in_order() {
    on_every_backend(|end| {
        for ip in loopbacks() {
            let (mut one, mut other) = (end(ip, 1500), end(ip, 1500));
            let len = one.carrier.datagram_bytes_max();
            assert_eq!(len, if ip == "::1" { 1452 } else { 1472 });
            // Nothing may be lost within the window.
            let count = one.carrier.window();
            assert!(count >= 64, "a window of {count}: {:?}", one.carrier.notes());
            for number in 0..count {
                // Every tenth datagram is shorter, which ends a joined message.
                let bytes = content(number, if number % 10 == 9 { len / 2 } else { len });
                one.carrier.send(other.address(), &[&bytes]).unwrap();
            }
            one.wait_until_sent();
            other.wait("all", |told| told.len() == count);
            let expected = |number| content(number, if number % 10 == 9 { len / 2 } else { len });
            assert!(other.datagrams().iter().enumerate().all(|(n, bytes)| *bytes == expected(n)));
            let (sent, came) = (*one.carrier.counters(), *other.carrier.counters());
            assert_eq!((sent.datagrams_out, came.datagrams_in), (count as u64, count as u64));
            if one.carrier.notes().iter().all(|note| !note.contains("UDP_SEGMENT")) {
                assert!(sent.messages_out <= count as u64 / 5, "{sent:?}");
                assert!(came.messages_in <= count as u64 / 5, "{came:?}");
            }
        }
    });
}

#[test]
fn datagrams_to_several_in_turn_arrive_at_each() {
    on_every_backend(|end| {
        let mut hub = end("127.0.0.1", 1500);
        let mut spokes: Vec<End> = (0..3).map(|_| end("127.0.0.1", 1500)).collect();
        let addresses: Vec<SocketAddr> = spokes.iter().map(End::address).collect();
        for number in 0..300 {
            hub.carrier.send(addresses[number % 3], &[&content(number, 40 + number)]).unwrap();
        }
        hub.wait_until_sent();
        for (at, spoke) in spokes.iter_mut().enumerate() {
            spoke.wait("a third of the datagrams", |told| told.len() == 100);
            assert!(spoke.datagrams().iter().enumerate().all(|(n, bytes)| *bytes == {
                let number = 3 * n + at;
                content(number, 40 + number)
            }));
            // The hub must also receive from several senders.
            for number in 0..20 {
                spoke.carrier.send(hub.address(), &[&content(at, 10 + number)]).unwrap();
            }
            spoke.wait_until_sent();
        }
        hub.wait("sixty datagrams", |told| told.len() == 60);
        let mut from: HashMap<SocketAddr, usize> = HashMap::new();
        for told in &hub.told {
            let TestEvent::Datagram(address, bytes) = told else { panic!("{told:?}") };
            let number = from.entry(*address).or_default();
            let at = addresses.iter().position(|known| known == address).unwrap();
            assert_eq!(*bytes, content(at, 10 + *number));
            *number += 1;
        }
        assert!(addresses.iter().all(|address| from[address] == 20));
    });
}

#[test]
fn ipv6_socket_exchanges_datagrams_with_ipv4() {
    if !has_ipv6() {
        return;
    }
    on_every_backend(|end| {
        let (mut both, mut four) = (end("::", 1500), end("127.0.0.1", 1500));
        let both_at = SocketAddr::from((Ipv4Addr::LOCALHOST, both.address().port()));
        four.carrier.send(both_at, &[b"to you"]).unwrap();
        four.wait_until_sent();
        both.wait("a datagram", |told| !told.is_empty());
        assert_eq!(both.told, [TestEvent::Datagram(four.address(), b"to you".to_vec())]);
        both.carrier.send(four.address(), &[b"and back"]).unwrap();
        both.wait_until_sent();
        four.wait("an answer", |told| !told.is_empty());
        assert_eq!(four.told, [TestEvent::Datagram(both_at, b"and back".to_vec())]);
        // An IPv4 socket cannot reach an IPv6 address. That is reported and has no other effect.
        four.told.clear();
        let six = SocketAddr::from((Ipv6Addr::LOCALHOST, 9));
        four.carrier.send(six, &[b"nowhere"]).unwrap();
        four.wait("a report", |told| !told.is_empty());
        assert_eq!((&four.told[..], four.carrier.counters().unsent), (&[TestEvent::Broken(six)][..], 1));
    });
}

/// A closed port is reported with its address, and datagrams to others still arrive.
#[test]
fn closed_port_is_reported_and_others_are_unaffected() {
    on_every_backend(|end| {
        for ip in loopbacks() {
            let gone = end(ip, 1500).address();
            let (mut one, mut other) = (end(ip, 1500), end(ip, 1500));
            for number in 0..200 {
                one.carrier.send(gone, &[b"is anybody there?"]).unwrap();
                one.carrier.send(other.address(), &[&content(number, 100)]).unwrap();
                one.wait_until_sent();
                other.wait("each", |told| told.len() > number);
            }
            one.wait("a report", |told| told.contains(&TestEvent::Unreachable(gone)));
            assert!(other.datagrams().iter().enumerate().all(|(n, bytes)| *bytes == content(n, 100)));
            assert!(one.told.iter().all(|told| *told == TestEvent::Unreachable(gone)), "{:?}", one.told);
            let counters = one.carrier.counters();
            assert!(counters.unreachable >= 1 && counters.unsent == 0, "{counters:?}");
            assert_eq!(other.carrier.counters().datagrams_in, 200);
        }
    });
}

/// The receiver loses datagrams beyond its buffer. The sender rejects none, and buffered ones arrive complete.
#[test]
fn overrun_receiver_loses_datagrams_and_recovers() {
    on_every_backend(|end| {
        let (mut one, mut other) = (end("127.0.0.1", 65_536), end("127.0.0.1", 65_536));
        let len = 60_000;
        let (mut sent, mut full) = (0, 0);
        while sent < 40 * other.carrier.window() {
            match one.carrier.send(other.address(), &[&content(sent, len)]) {
                Ok(()) => sent += 1,
                Err(Full(())) => {
                    full += 1;
                    assert!(full < 1_000_000, "the queue never empties");
                    one.turn();
                }
            }
        }
        one.wait_until_sent();
        other.wait("the buffered datagrams", |told| told.len() >= one.carrier.window());
        while other.turn() > 0 {}
        let came = other.datagrams();
        assert!(came.len() >= other.carrier.window() && came.len() < sent, "{} of {sent}", came.len());
        assert!(came.iter().all(|bytes| bytes.len() == len));
        other.told.clear();
        one.carrier.send(other.address(), &[b"still there?"]).unwrap();
        one.wait_until_sent();
        other.wait("the next datagram", |told| told.len() == 1);
        assert_eq!(other.datagrams(), [b"still there?"]);
    });
}

#[test]
fn what_is_too_long_is_counted_and_lost_in_either_direction() {
    on_every_backend(|end| {
        let (mut small, mut large) = (end("127.0.0.1", 1500), end("127.0.0.1", 65_536));
        small.carrier.send(large.address(), &[&[1; 1473]]).unwrap();
        assert_eq!(small.carrier.counters().too_long, 1);
        large.carrier.send(small.address(), &[&[2; 1473]]).unwrap();
        large.carrier.send(small.address(), &[&[3; 60_000]]).unwrap();
        large.carrier.send(small.address(), &[&[4; 1472]]).unwrap();
        large.wait_until_sent();
        small.wait("the one that fits", |told| !told.is_empty());
        assert_eq!(small.datagrams(), [vec![4; 1472]]);
        assert_eq!(small.carrier.counters().too_long, 3);
        small.carrier.send(large.address(), &[&[5; 1472]]).unwrap();
        small.wait_until_sent();
        large.wait("the other one", |told| !told.is_empty());
        assert_eq!(large.datagrams(), [vec![5; 1472]]);
    });
}

/// The kernel must not copy such datagrams completely. Joined datagrams may be as long, and stay complete.
#[test]
fn kernel_truncates_long_foreign_datagrams() {
    for ip in loopbacks() {
        let reactor = Reactor::new(ReactorKind::Epoll).unwrap();
        let socket = UdpSocket::bind((ip, 0)).unwrap();
        let options = UdpOptions { begins_with: Some(*b"ours"), ..UdpOptions::new(socket, 1, 1500) };
        let mut carrier = UdpCarrier::new(options, &reactor).unwrap();
        let longest = carrier.datagram_bytes_max();
        let sender = UdpSocket::bind((ip, 0)).unwrap();
        let to = carrier.local_address().unwrap();
        let sent = |begin: &[u8; 4], len: usize| {
            let bytes = [begin, &content(len, len - 4)[..]].concat();
            sender.send_to(&bytes, to).unwrap();
        };
        for len in [longest + 1, 4 * longest, 60_000] {
            sent(b"else", len);
        }
        let mut room = vec![0; 65_536];
        assert_eq!(carrier.base.socket.peek(&mut room).unwrap(), longest + 1);
        for (begin, len) in [(b"else", longest), (b"else", 5), (b"ours", longest), (b"ours", longest + 1)] {
            sent(begin, len);
        }
        // Joined datagrams, which together are longer than one may be.
        let mut other = End::new(ReactorKind::Epoll, ip, 1500, Vec::new());
        for number in 0..5 {
            other.carrier.send(to, &[b"ours", &content(number, 1_000)]).unwrap();
        }
        other.wait_until_sent();
        let mut lens = Vec::new();
        let until = Instant::now() + PATIENCE;
        while lens.len() + (carrier.counters().too_long as usize) < 12 {
            assert!(Instant::now() < until, "{lens:?}: {:?}", carrier.counters());
            carrier.poll(Time(0), &mut |arrival| {
                if let CarrierEvent::Datagram { bytes, .. } = arrival {
                    lens.push(bytes.len());
                }
            });
        }
        let run = [1_004; 5];
        assert_eq!((lens, carrier.counters().too_long), ([&[longest, 5, longest][..], &run].concat(), 4));
    }
}

/// Datagrams from strangers fill only the buffer of the shared socket.
#[test]
fn strangers_take_no_room_from_a_peer_with_a_socket_of_its_own() {
    for ip in loopbacks() {
        let mut peer = End::new(ReactorKind::Epoll, ip, 1500, Vec::new());
        let mut end = End::new(ReactorKind::Epoll, ip, 1500, vec![peer.address()]);
        let stranger = UdpSocket::bind((ip, 0)).unwrap();
        let (strange, sent) = (content(1, 1000), 20_000);
        for _ in 0..sent {
            stranger.send_to(&strange, end.address()).unwrap();
        }
        let count = end.carrier.window();
        for number in 0..count {
            peer.carrier.send(end.address(), &[&content(number, 1400)]).unwrap();
        }
        peer.wait_until_sent();
        let of_peer = |told: &&TestEvent| matches!(told, TestEvent::Datagram(from, _) if *from == peer.address());
        end.wait("all datagrams of the peer", |told| told.iter().filter(of_peer).count() == count);
        let came = end.told.iter().filter(of_peer).enumerate();
        let expected = |number| TestEvent::Datagram(peer.address(), content(number, 1400));
        assert!(came.into_iter().all(|(number, told)| *told == expected(number)));
        let strangers =
            |told: &&TestEvent| **told == TestEvent::Datagram(stranger.local_addr().unwrap(), strange.clone());
        let heard = end.told.iter().filter(strangers).count();
        // At most four of the strangers' datagrams are read per turn meanwhile.
        assert!(heard < count, "{heard} datagrams from strangers");
        // The others are read later, as far as the buffer had room for them.
        while end.turn() > 0 {}
        let heard = end.told.iter().filter(strangers).count();
        assert!(heard >= 32 && heard < sent, "{heard} of {sent}");
    }
}

/// Binds a socket that offers to share its port.
fn bind_sharing(address: SocketAddr) -> io::Result<()> {
    use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, socket_with, sockopt};
    let family = if address.is_ipv6() { AddressFamily::INET6 } else { AddressFamily::INET };
    let socket = socket_with(family, SocketType::DGRAM, SocketFlags::CLOEXEC, None)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    Ok(bind(&socket, &address)?)
}

/// The port is shared only while the sockets are created. A second node configured for it by mistake gets an error.
#[test]
fn port_with_connected_sockets_cannot_be_bound_again() {
    for ip in loopbacks() {
        let peers: Vec<UdpSocket> = (0..4).map(|_| UdpSocket::bind((ip, 0)).unwrap()).collect();
        let known = peers.iter().map(|peer| peer.local_addr().unwrap()).collect();
        let end = End::new(ReactorKind::Epoll, ip, 1500, known);
        assert_eq!(end.carrier.base.connected.len(), 4, "{:?}", end.carrier.notes());
        let mut room = [0; 8];
        for (number, (peer, connected)) in peers.iter().zip(&end.carrier.base.connected).enumerate() {
            peer.send_to(&content(number, 5), end.address()).unwrap();
            assert_eq!(connected.socket.recv(&mut room).unwrap(), 5, "each socket receives from its own peer");
            assert_eq!(room[..5], content(number, 5));
        }
        let refused = UdpSocket::bind(end.address()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
        // Not even a socket that offers to share the port may bind it.
        let refused = bind_sharing(end.address()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AddrInUse);
        let address = end.address();
        drop(end);
        UdpSocket::bind(address).unwrap();
    }
}

/// After the kernel or a device has rejected joined datagrams, all are sent one by one.
#[test]
fn rejected_joined_datagrams_are_sent_one_by_one() {
    on_every_backend(|end| {
        let (mut one, mut other) = (end("127.0.0.1", 1500), end("127.0.0.1", 1500));
        for number in 0..10 {
            one.carrier.send(other.address(), &[&content(number, 700)]).unwrap();
        }
        one.carrier.base.send_apart();
        one.carrier.base.queue.pop();
        assert!(!one.carrier.base.queue.joins);
        for number in 10..20 {
            one.carrier.send(other.address(), &[&content(number, 700)]).unwrap();
        }
        one.wait_until_sent();
        other.wait("all", |told| told.len() == 20);
        assert!(other.datagrams().iter().enumerate().all(|(n, bytes)| *bytes == content(n, 700)));
        assert_eq!(one.carrier.counters().datagrams_out, 20);
        assert_eq!(one.carrier.counters().messages_out, 11, "one for the rejected message, then one each");
    });
}

/// After the path's MTU has shrunk, long datagrams of a joined message also fail alone, but the short last one passes.
/// Joining must continue, and the link must learn that the path carries less.
#[test]
fn joining_continues_after_the_path_mtu_has_shrunk() {
    if !has_ipv6() {
        return;
    }
    on_every_backend(|end| {
        let (mut one, mut other) = (end("::1", 1500), end("::1", 1500));
        if !one.carrier.base.queue.joins {
            return skip("a kernel that joins datagrams (UDP_SEGMENT)");
        }
        socket::set_option(&one.carrier.base.socket, libc::IPPROTO_IPV6, libc::IPV6_MTU, 1280).unwrap();
        let short = content(3, 100);
        for number in 0..3 {
            one.carrier.send(other.address(), &[&content(number, 1400)]).unwrap();
        }
        one.carrier.send(other.address(), &[&short]).unwrap();
        one.wait_until_sent();
        one.wait("a report", |told| told.contains(&TestEvent::TooLong(other.address())));
        assert!(one.told.iter().all(|told| *told == TestEvent::TooLong(other.address())), "{:?}", one.told);
        assert_eq!((one.carrier.counters().too_long, one.carrier.counters().unsent), (3, 0));
        assert!(one.carrier.base.queue.joins);
        other.wait("the short one", |told| told.len() == 1);
        assert_eq!(other.datagrams(), [short]);
        // Datagrams that fit the path are still joined.
        let before = one.carrier.counters().messages_out;
        for number in 4..8 {
            one.carrier.send(other.address(), &[&content(number, 700)]).unwrap();
        }
        one.wait_until_sent();
        other.wait("all", |told| told.len() == 5);
        assert_eq!(one.carrier.counters().messages_out, before + 1);
    });
}

/// Busy polling needs CAP_NET_ADMIN. A lane without it gets one note and still runs.
#[test]
fn busy_polling_is_set_where_it_is_asked_for_and_allowed() {
    let reactor = Reactor::new(ReactorKind::Epoll).unwrap();
    for busy_poll in [false, true] {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let before = socket::busy_poll_options(&socket);
        let options = UdpOptions { busy_poll, ..UdpOptions::new(socket, 1, 1500) };
        let carrier = UdpCarrier::new(options, &reactor).unwrap();
        let after = socket::busy_poll_options(&carrier.base.socket);
        let told = carrier.notes().iter().filter(|note| note.contains("BUSY_POLL")).count();
        match (busy_poll, told) {
            (false, 0) => assert_eq!(after, before),
            (true, 0) => assert_eq!(after, [Some(50), Some(1)]),
            (true, 1) => println!("not allowed here: {:?}", carrier.notes()),
            other => panic!("{other:?}: {:?}", carrier.notes()),
        }
    }
}

#[test]
fn invalid_mtu_is_rejected() {
    let reactor = Reactor::new(ReactorKind::Epoll).unwrap();
    for mtu_bytes in [0, 1279, 65_537, usize::MAX] {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        let options = UdpOptions { busy_poll: true, ..UdpOptions::new(socket, 1, mtu_bytes) };
        let refused = UdpCarrier::new(options, &reactor).unwrap_err();
        assert!(refused.to_string().contains("an MTU of"), "{refused}");
    }
}

#[test]
fn address_without_room_holds_up_the_others_only_briefly() {
    let mut end = End::new(ReactorKind::Epoll, "127.0.0.1", 1500, Vec::new());
    let (to, base) = (end.address(), &mut end.carrier.base);
    base.queue.push(to, &[b"first"]);
    assert!(!base.on_send_error(libc::ENOBUFS, 1));
    base.now = base.now.plus(Duration::from_secs(1));
    assert!(base.on_send_error(libc::ENOBUFS, 1) && base.queue.is_empty());
    base.on_sent(to, 1, 5);
    base.queue.push(to, &[b"later"]);
    assert!(!base.on_send_error(libc::EAGAIN, 1), "the address has had room since");
}
