#![allow(clippy::unwrap_used)]

use std::time::Duration;

use super::*;
use crate::limits::NEIGHBOURS_MAX;
use crate::wire::ethernet::{UDP_HEADERS_BYTES, VLAN_TAG_BYTES, decode, insert_vlan_tag, write_udp_headers};

const OURS: Mac = Mac([2, 0, 0, 0, 0, 1]);
const THEIRS: Mac = Mac([2, 0, 0, 0, 0, 2]);
const UDP_PORT: u16 = 7100;

fn ip(network: u8, host: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 9, network, host)
}

fn at(network: u8, host: u8, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(ip(network, host), port)
}

fn millis(millis: u64) -> Time {
    Time(0).plus(Duration::from_millis(millis))
}

/// Lane 1 of three, with two ports in the networks 0 and 1.
fn stack() -> Stack {
    stack_with(DpdkNetwork::default())
}

/// The same lane, with options for the network of port 0.
fn stack_with(first: DpdkNetwork) -> Stack {
    let interface = |number, network| Interface { mac: OURS, address: ip(number, 1), prefix_bits: 24, network };
    Stack::new(1, 3, UDP_PORT, vec![interface(0, first), interface(1, DpdkNetwork::default())])
}

fn datagram(path: UdpFlow, payload: &[u8]) -> Vec<u8> {
    let mut frame = vec![0; UDP_HEADERS_BYTES];
    frame.extend_from_slice(payload);
    write_udp_headers(&mut frame, &path);
    frame
}

fn to_us(from: SocketAddrV4, to: SocketAddrV4) -> UdpFlow {
    UdpFlow { from_mac: THEIRS, to_mac: OURS, from, to }
}

fn arp(operation: ArpOperation, sender_ip: Ipv4Addr, target_ip: Ipv4Addr) -> ArpPacket {
    ArpPacket { operation, sender: THEIRS, sender_ip, target: Mac([0; 6]), target_ip }
}

fn receive<'a>(stack: &mut Stack, frame: &'a [u8]) -> FrameAction<'a> {
    stack.receive(0, frame, ChecksumOffload::UNKNOWN, millis(0))
}

#[test]
fn a_host_is_asked_for_answers_and_is_sent_to() {
    let mut stack = stack();
    let to = at(1, 2, 7101);
    let Route::Resolve(1, question) = stack.route(to, millis(0)) else { panic!("an ARP request on port 1") };
    let asked = decode(&question, ChecksumOffload::UNKNOWN).unwrap();
    let Packet::Arp(asked_for) = asked.packet else { panic!("{asked:?}") };
    assert_eq!((asked.to, asked_for.sender_ip, asked_for.target_ip), (Mac::BROADCAST, ip(1, 1), ip(1, 2)));
    assert_eq!(stack.route(to, millis(1)), Route::Dropped, "requests are rate limited");
    let reply = encode_arp(OURS, &arp(ArpOperation::Reply, ip(1, 2), ip(1, 1)));
    let received = stack.receive(1, &reply, ChecksumOffload::UNKNOWN, millis(2));
    assert_eq!(received, FrameAction::Arp { answer: None, found: Some(ip(1, 2)), share: true });
    assert_eq!(stack.destinations_at(ip(1, 2)).collect::<Vec<_>>(), [to]);
    let path = UdpFlow { from_mac: OURS, to_mac: THEIRS, from: at(1, 1, 7101), to };
    assert_eq!(stack.route(to, millis(3)), Route::Path(1, path));
    assert_eq!((stack.counters.unresolved, stack.counters.arp_asked), (2, 1));
    // The host no longer answers and expires.
    let mut asked = 0;
    let lost = (0..100).find_map(|tenth| match stack.due(1, millis(20_100 + 100 * tenth)) {
        Some(Ok(_)) => {
            asked += 1;
            None
        }
        Some(Err(host)) => Some(host),
        None => None,
    });
    assert_eq!((lost, asked), (Some(ip(1, 2)), 10));
}

#[test]
fn a_question_is_answered_and_a_stranger_leaves_nothing_behind() {
    let mut stack = stack();
    let question = encode_arp(Mac::BROADCAST, &arp(ArpOperation::Request, ip(0, 9), ip(0, 1)));
    let FrameAction::Arp { answer: Some(answer), found: None, share: false } = receive(&mut stack, &question) else {
        panic!("an ARP reply");
    };
    let reply = decode(&answer, ChecksumOffload::UNKNOWN).unwrap();
    assert_eq!((reply.to, reply.from), (THEIRS, OURS));
    let Packet::Arp(told) = reply.packet else { panic!("{reply:?}") };
    assert_eq!((told.operation, told.sender_ip, told.target_ip), (ArpOperation::Reply, ip(0, 1), ip(0, 9)));
    assert!(matches!(stack.route(at(0, 9, 1), millis(0)), Route::Resolve(0, _)), "a request adds no entry");
    // A request for another host, one from another network, and one to another station.
    for frame in [
        encode_arp(Mac::BROADCAST, &arp(ArpOperation::Request, ip(0, 9), ip(0, 7))),
        encode_arp(Mac::BROADCAST, &arp(ArpOperation::Request, ip(1, 9), ip(0, 1))),
        encode_arp(Mac([2; 6]), &arp(ArpOperation::Request, ip(0, 9), ip(0, 1))),
    ] {
        let answered = matches!(receive(&mut stack, &frame), FrameAction::Arp { answer: Some(_), .. });
        assert!(!answered);
    }
    assert_eq!((stack.counters.other_address, stack.counters.other_station), (1, 1));
}

#[test]
fn new_mac_of_a_peer_is_learned_and_an_address_conflict_is_counted() {
    let mut stack = stack();
    let to = at(0, 2, 7101);
    stack.route(to, millis(0));
    receive(&mut stack, &encode_arp(OURS, &arp(ArpOperation::Reply, ip(0, 2), ip(0, 1))));
    let elsewhere = ArpPacket { sender: Mac([4; 6]), ..arp(ArpOperation::Request, ip(0, 2), ip(0, 2)) };
    let news = encode_arp(Mac::BROADCAST, &elsewhere);
    let received = stack.receive(0, &news, ChecksumOffload::UNKNOWN, millis(5));
    assert_eq!(received, FrameAction::Arp { answer: None, found: Some(ip(0, 2)), share: true });
    let Route::Path(0, path) = stack.route(to, millis(6)) else { panic!("a known destination") };
    assert_eq!(path.to_mac, Mac([4; 6]));
    let thief = encode_arp(Mac::BROADCAST, &arp(ArpOperation::Request, ip(0, 1), ip(0, 1)));
    assert_eq!(receive(&mut stack, &thief), FrameAction::Dropped);
    assert_eq!(stack.counters.conflicts, 1);
}

#[test]
fn datagrams_go_to_their_lane_and_strangers_nowhere() {
    let mut stack = stack();
    let (peer, here) = (at(0, 2, 7101), at(0, 1, 7101));
    let frame = datagram(to_us(peer, here), b"ours");
    assert_eq!(receive(&mut stack, &frame), FrameAction::Datagram { from: peer, bytes: b"ours" });
    for lane in [0, 2] {
        let frame = datagram(to_us(peer, at(0, 1, UDP_PORT + lane)), b"theirs");
        assert_eq!(receive(&mut stack, &frame), FrameAction::ForLane(lane));
    }
    let dropped = |path: UdpFlow, stack: &mut Stack| {
        assert_eq!(receive(stack, &datagram(path, b"stranger")), FrameAction::Dropped, "{path:?}");
    };
    dropped(to_us(peer, at(0, 1, UDP_PORT + 3)), &mut stack);
    dropped(to_us(peer, at(0, 1, UDP_PORT - 1)), &mut stack);
    assert_eq!(stack.counters.other_port, 2);
    dropped(to_us(peer, at(1, 1, 7101)), &mut stack);
    dropped(to_us(at(1, 2, 7101), here), &mut stack);
    dropped(to_us(at(0, 255, 7101), here), &mut stack);
    dropped(to_us(at(0, 0, 7101), here), &mut stack);
    dropped(to_us(here, here), &mut stack);
    assert_eq!(stack.counters.other_address, 5);
    dropped(UdpFlow { to_mac: Mac([6; 6]), ..to_us(peer, here) }, &mut stack);
    dropped(UdpFlow { to_mac: Mac::BROADCAST, ..to_us(peer, here) }, &mut stack);
    assert_eq!(stack.counters.other_station, 2);
    let mut broken = frame;
    *broken.last_mut().unwrap() ^= 1;
    assert_eq!(receive(&mut stack, &broken), FrameAction::Dropped);
    assert_eq!(receive(&mut stack, &broken[..30]), FrameAction::Dropped);
    assert_eq!(stack.counters.refused(DropReason::UdpChecksum), 1);
    assert_eq!(stack.counters.refused(DropReason::Truncated), 1);
    assert_eq!((stack.counters.datagrams_in, stack.counters.bytes_in), (1, 4));
}

#[test]
fn address_outside_all_networks_has_no_route() {
    let mut stack = stack();
    for to in [at(2, 2, 1), at(0, 1, 1), at(0, 255, 1), SocketAddrV4::new(Ipv4Addr::BROADCAST, 1)] {
        assert_eq!(stack.route(to, millis(0)), Route::Dropped, "{to}");
    }
    assert_eq!(stack.counters.no_route, 4);
    let pair = Interface { mac: OURS, address: ip(0, 0), prefix_bits: 31, network: DpdkNetwork::default() };
    assert!(pair.is_neighbour(ip(0, 1)) && !pair.is_neighbour(ip(0, 0)) && !pair.is_neighbour(ip(0, 2)));
}

#[test]
fn peers_of_other_networks_are_reached_through_the_gateway() {
    let gateway = ip(0, 254);
    let mut stack = stack_with(DpdkNetwork { gateway: Some(gateway), ..DpdkNetwork::default() });
    let (far, farther, here) = (at(7, 2, 7101), at(8, 2, 7101), at(0, 1, 7101));
    let Route::Resolve(0, question) = stack.route(far, millis(0)) else { panic!("an ARP request on port 0") };
    let Packet::Arp(asked) = decode(&question, ChecksumOffload::UNKNOWN).unwrap().packet else { panic!("ARP") };
    assert_eq!(asked.target_ip, gateway);
    assert_eq!(stack.route(farther, millis(0)), Route::Dropped, "one request serves both");
    assert!(matches!(stack.route(at(1, 2, 7101), millis(0)), Route::Resolve(1, _)), "a neighbour needs no gateway");
    receive(&mut stack, &encode_arp(OURS, &arp(ArpOperation::Reply, gateway, ip(0, 1))));
    assert_eq!(stack.destinations_at(gateway).collect::<Vec<_>>(), [far, farther]);
    assert_eq!(stack.destinations_on(0).collect::<Vec<_>>(), [far, farther]);
    let path = UdpFlow { from_mac: OURS, to_mac: THEIRS, from: here, to: far };
    assert_eq!(stack.route(far, millis(1)), Route::Path(0, path));
    let frame = datagram(to_us(far, here), b"routed");
    assert_eq!(receive(&mut stack, &frame), FrameAction::Datagram { from: far, bytes: b"routed" });
    let frame = datagram(to_us(far, at(1, 1, 7101)), b"port 1 has no gateway");
    assert_eq!(stack.receive(1, &frame, ChecksumOffload::UNKNOWN, millis(1)), FrameAction::Dropped);
    for to in [ip(0, 1), ip(0, 255), Ipv4Addr::BROADCAST, Ipv4Addr::LOCALHOST] {
        assert_eq!(stack.route(SocketAddrV4::new(to, 1), millis(1)), Route::Dropped, "{to}");
    }
    assert_eq!(stack.counters.no_route, 4);
}

#[test]
fn a_port_in_a_vlan_accepts_only_its_tag() {
    let mut stack = stack_with(DpdkNetwork { vlan: Some(7), ..DpdkNetwork::default() });
    let peer = at(0, 2, 7101);
    let plain = datagram(to_us(peer, at(0, 1, 7101)), b"tagged");
    let accepted = FrameAction::Datagram { from: peer, bytes: b"tagged" };
    for vlan in [7, 8] {
        let mut frame = [&[0; VLAN_TAG_BYTES], plain.as_slice()].concat();
        insert_vlan_tag(&mut frame, vlan, 0);
        assert_eq!(receive(&mut stack, &frame) == accepted, vlan == 7);
    }
    assert_eq!(receive(&mut stack, &plain), FrameAction::Dropped);
    assert_eq!(stack.counters.refused(DropReason::Vlan), 2);
    assert_eq!(stack.receive_in_vlan(0, &plain, None, ChecksumOffload::UNKNOWN, millis(0)), accepted);
}

#[test]
fn a_flood_of_questions_and_destinations_takes_no_more_than_the_tables() {
    let mut stack = stack();
    for number in 0..10_000_u32 {
        let host = Ipv4Addr::from_bits(ip(0, 2).to_bits() + number % 200);
        let flood = ArpPacket {
            sender: Mac([2, 9, 9, 9, (number >> 8) as u8, number as u8]),
            ..arp(ArpOperation::Request, host, ip(0, 1))
        };
        receive(&mut stack, &encode_arp(Mac::BROADCAST, &flood));
        stack.route(SocketAddrV4::new(host, number as u16), millis(number.into()));
    }
    assert!(stack.destinations.len() <= DESTINATIONS_MAX);
    assert_eq!(stack.counters.arp_answered, 10_000);
    let asked = (0..NEIGHBOURS_MAX * 20).filter_map(|_| stack.due(0, Time::NEVER)).count();
    assert!(asked <= NEIGHBOURS_MAX * 11, "{asked} questions are due");
}
