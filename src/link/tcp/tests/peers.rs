#![allow(clippy::unwrap_used)]

use super::*;
use crate::identity::PeerRecords;
use crate::types::Incarnation;
use crate::wire::rdma_handshake::{HandshakeMessage, PeerAttemptId, RdmaHandshake};

type Node = TestNode<TcpLink>;

impl Node {
    pub(super) fn new(
        reactor: Reactor,
        identity: Identity,
        listener: TcpListener,
        peers: &[(u32, SocketAddr)],
    ) -> Node {
        let peers = peers.iter().map(|(id, address)| (NodeId(*id), (*address).into())).collect();
        let (source, registry) = (ConnectionSource::Listener(listener), PeerRecords::unshared());
        let options = TcpLinkOptions { identity, source, peers, registry };
        TestNode::over(TcpLink::new(options, reactor.clone()).unwrap(), reactor)
    }

    fn address(&self) -> SocketAddr {
        self.link.acceptor.address().unwrap()
    }

    /// Connects to this node without a link.
    fn stranger(&self) -> TcpStream {
        TcpStream::connect(self.address()).unwrap()
    }
}

fn pair(reactor: &dyn Fn() -> Reactor, one: Identity, two: Identity) -> (Node, Node) {
    let (first, second) = (listener(), listener());
    let (at_first, at_second) = (first.local_addr().unwrap(), second.local_addr().unwrap());
    (Node::new(reactor(), one, first, &[(2, at_second)]), Node::new(reactor(), two, second, &[(1, at_first)]))
}

fn connected(reactor: &dyn Fn() -> Reactor) -> (Node, Node) {
    let (mut one, mut two) = pair(reactor, identity(1), identity(2));
    pump(&mut [&mut one, &mut two], |nodes| nodes.iter().all(|node| node.ups == 1));
    (one, two)
}

#[test]
fn link_that_polls_the_card_reads_all_peers_in_every_turn() {
    on_every_reactor(|reactor| {
        let (first, second) = (listener(), listener());
        let (at_first, at_second) = (first.local_addr().unwrap(), second.local_addr().unwrap());
        // Too many peers for reads without an event. Those with lower ids never dial.
        let peers = |other| [1, 2, 3, 4].map(|id| (id, at_first)).into_iter().chain([other]).collect::<Vec<_>>();
        let mut polling = Node::new(reactor(), identity(5), first, &peers((6, at_second)));
        let mut plain = Node::new(reactor(), identity(6), second, &peers((5, at_first)));
        let is_allowed = crate::support::require("CAP_NET_ADMIN", polling.link.poll_card()).is_some();
        pump(&mut [&mut polling, &mut plain], |nodes| nodes.iter().all(|node| node.ups == 1));
        for (node, polls) in [(&polling, true), (&plain, false)] {
            let connection = node.link.slots.iter().flatten().find(|connection| connection.is_up()).unwrap();
            assert_eq!(connection.eager, polls);
            let [_, is_preferred] = crate::link::udp::socket::busy_poll_options(connection.stream.socket());
            assert_eq!(is_preferred == Some(1), polls && is_allowed);
        }
    });
}

#[test]
fn socket_that_the_reactor_watches_is_read_after_its_event_or_its_failure() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let (head, body) = peer_frame(64);
        for round in 1..=2 {
            let slot = two.link.slots.iter().position(Option::is_some).unwrap();
            let fd = |node: &Node| node.link.reactor.awaits_data(node.link.slots[slot].as_ref().unwrap().stream.fd());
            let is_uring = two.link.reactor.kind() == crate::os::reactor::ReactorKind::Uring;
            while is_uring && !fd(&two) {
                crate::io::Parker::park(&mut two.link.reactor.clone(), core::time::Duration::from_millis(1));
                two.link.collect_readiness(crate::types::Time(0));
            }
            let connection = two.link.slots[slot].as_mut().unwrap();
            for is_closed in [true, false] {
                connection.stream.closed = is_closed;
                connection.stream.readable = false;
                connection.assume_ready(&two.link.reactor);
                assert_eq!(connection.stream.readable, is_closed || !is_uring);
            }
            one.link.send(NodeId(2), &[&head, &body]).unwrap();
            pump(&mut [&mut one, &mut two], |nodes| nodes[1].frames.len() == round);
        }
    });
}

#[test]
fn frames_of_every_size_arrive_whole_and_in_order_both_ways() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let sizes = [0, 1, 64, 4000, 65_440, 65_441, 70_000, 1 << 20, FRAME_BYTES_MAX - 96, 3];
        let mut expected = Vec::new();
        for size in sizes {
            let (head, body) = peer_frame(size);
            // More parts than one system call accepts, some of them empty.
            let pieces = body.chunks(size / 150 + 1);
            let parts: Vec<&[u8]> = [&head[..20], &[], &head[20..]].into_iter().chain(pieces).collect();
            one.link.send(NodeId(2), &parts).unwrap();
            two.link.send(NodeId(1), &[&head, &body]).unwrap();
            expected.push([head.clone(), body.clone()].concat());
        }
        pump(&mut [&mut one, &mut two], |nodes| nodes.iter().all(|node| node.frames.len() == sizes.len()));
        assert!(one.frames == expected && two.frames == expected, "not the same bytes");
        assert_eq!(one.link.counters().frames_in, sizes.len() as u64);
        assert_eq!(one.link.counters().bytes_in, two.link.counters().bytes_out);
    });
}

/// The configuration of a peer may hold another address of this node. Only this node can tell its operator.
#[test]
fn peer_that_never_dials_is_reported() {
    on_every_reactor(|reactor| {
        let mut two = Node::new(reactor(), identity(2), listener(), &[(1, "127.0.0.1:1".parse().unwrap())]);
        two.turn();
        assert!(!two.link.peers[0].reported_unreachable, "it has had no time");
        two.watch.skipped += Duration::from_secs(10);
        two.turn();
        assert!(two.link.peers[0].reported_unreachable);
    });
}

#[test]
fn either_end_comes_back_after_a_restart() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let (at_one, at_two) = (one.address(), two.address());
        // Restart the node that listens.
        drop(two);
        pump(&mut [&mut one], |nodes| nodes[0].downs == [true]);
        two = Node::new(reactor(), identity(2), TcpListener::bind(at_two).unwrap(), &[(1, at_one)]);
        pump(&mut [&mut one, &mut two], |nodes| nodes.iter().all(|node| node.link.peers[0].up.is_some()));
        assert_eq!(one.link.counters().reconnects, 1);
        // Restart the node that dials.
        drop(one);
        one = Node::new(reactor(), identity(1), TcpListener::bind(at_one).unwrap(), &[(2, at_two)]);
        pump(&mut [&mut one, &mut two], |nodes| nodes[1].ups == 2 && nodes[0].link.peers[0].up.is_some());
        assert_eq!(two.downs.len(), 1);
        let (head, body) = peer_frame(100);
        two.link.send(NodeId(1), &[&head, &body]).unwrap();
        pump(&mut [&mut one, &mut two], |nodes| nodes[0].frames.len() == 1);
    });
}

#[test]
fn a_hello_that_does_not_belong_is_refused_and_named_at_both_ends() {
    on_every_reactor(|reactor| {
        let other = [
            (Identity { cluster: ClusterId(8), ..identity(1) }, "the hello names 0x0000000000000008"),
            (Identity { lanes: 2, ..identity(1) }, "a cluster of 1 lanes was expected"),
            (Identity { lane: LaneId(1), lanes: 2, ..identity(1) }, "a cluster of 1 lanes was expected"),
        ];
        for (wrong, words) in other {
            let (mut one, mut two) = pair(reactor, wrong, identity(2));
            pump(&mut [&mut one, &mut two], |nodes| nodes.iter().all(|node| !node.link.reporter.lines.is_empty()));
            for node in [&one, &two] {
                assert!(node.link.reporter.lines[0].contains(words), "{:?}", node.link.reporter.lines);
                assert_eq!((node.ups, node.link.counters().rejected >= 1), (0, true));
            }
        }
    });
}

#[test]
fn a_node_that_is_no_member_is_refused() {
    on_every_reactor(|reactor| {
        let (second, third) = (listener(), listener());
        let (at_second, at_third) = (second.local_addr().unwrap(), third.local_addr().unwrap());
        let mut two = Node::new(reactor(), identity(2), second, &[(3, at_third)]);
        let mut three = Node::new(reactor(), identity(3), third, &[(1, at_second)]);
        let told = |node: &Node| node.link.reporter.lines.iter().any(|line| line.contains("node 2 is not a peer here"));
        pump(&mut [&mut two, &mut three], |nodes| nodes.iter().all(|node| told(node)));
        assert_eq!((two.ups, three.ups), (0, 0));
    });
}

/// Connects to `node` and completes the handshake as node 1, without a link behind the connection.
fn puppet(node: &mut Node) -> TcpStream {
    let ups = node.ups;
    let mut puppet = node.stranger();
    puppet.write_all(&Greeting::Hello(identity(1).hello(NodeId(2))).encode()).unwrap();
    pump(&mut [node], |nodes| nodes[0].ups == ups + 1);
    assert_eq!(greeting(&mut puppet), Greeting::Welcome(identity(2).welcome()));
    puppet
}

#[test]
fn a_peer_that_breaks_off_or_breaks_the_protocol_is_down() {
    on_every_reactor(|reactor| {
        let nowhere = listener().local_addr().unwrap();
        let mut node = Node::new(reactor(), identity(2), listener(), &[(1, nowhere)]);
        let (head, body) = peer_frame(100_000);
        let whole = [head, body].concat();
        // Closed within a frame: earlier frames count, and the process has most likely ended.
        let mut peer = puppet(&mut node);
        peer.write_all(&[&whole[..], &whole[..50_000]].concat()).unwrap();
        drop(peer);
        pump(&mut [&mut node], |nodes| nodes[0].downs.len() == 1);
        assert_eq!((node.frames.len(), node.downs[0]), (1, true));
        assert!(node.link.reporter.lines.last().unwrap().contains("after 50000 bytes of a frame"));
        // Closed between two frames.
        drop(puppet(&mut node));
        pump(&mut [&mut node], |nodes| nodes[0].downs.len() == 2);
        assert!(node.downs[1]);
        // Reset: closed with unread data.
        let peer = puppet(&mut node);
        let (head, _) = peer_frame(0);
        node.link.send(NodeId(1), &[&head]).unwrap();
        peer.peek(&mut [0]).unwrap();
        drop(peer);
        pump(&mut [&mut node], |nodes| nodes[0].downs.len() == 3);
        assert!(node.downs[2] && node.link.reporter.lines.last().unwrap().contains("reset"));
        // A flipped bit after a good frame, or a client's request: this end closes the connection.
        let mut flipped = whole.clone();
        flipped[40] ^= 1;
        for (n, bad) in [flipped, request_frame(1, &[1])].into_iter().enumerate() {
            let mut peer = puppet(&mut node);
            peer.write_all(&[&whole[..], &bad].concat()).unwrap();
            pump(&mut [&mut node], |nodes| nodes[0].downs.len() == 4 + n);
            assert_eq!((node.frames.len(), node.downs[3 + n]), (2 + n, false));
            assert_eq!(node.link.counters().malformed, 1 + n as u64);
        }
    });
}

#[test]
fn a_dialer_that_reaches_another_node_says_so_to_it() {
    on_every_reactor(|reactor| {
        let (first, third) = (listener(), listener());
        let (at_first, at_third) = (first.local_addr().unwrap(), third.local_addr().unwrap());
        // Node 1 is configured with node 3's address for node 2.
        let mut one = Node::new(reactor(), identity(1), first, &[(2, at_third)]);
        let mut three = Node::new(reactor(), identity(3), third, &[(1, at_first)]);
        let told = |node: &Node, words: &str| node.link.reporter.lines.iter().any(|line| line.contains(words));
        pump(&mut [&mut one, &mut three], |nodes| {
            told(nodes[0], &format!("node 2 was expected at {at_third}, and node 3 answers there"))
                && told(nodes[1], "this is the address of node 3, but the hello is meant for node 2")
        });
        // The dialer retries every second. Node 3 must reject each attempt, but log only the first one.
        pump(&mut [&mut one, &mut three], |nodes| nodes[1].link.counters().rejected == 3);
        let lines = three.link.reporter.lines.iter().filter(|line| line.contains("is meant for node 2")).count();
        assert_eq!((one.ups, three.ups, three.downs.len(), lines), (0, 0, 0, 1));
    });
}

#[test]
fn a_peer_that_lost_its_log_is_refused() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let (at_one, at_two) = (one.address(), two.address());
        two.link.pin_peers();
        drop(one);
        let formatted = Identity { store: StoreId(999), ..identity(1) };
        one = Node::new(reactor(), formatted, TcpListener::bind(at_one).unwrap(), &[(2, at_two)]);
        let told = |node: &Node| node.link.reporter.lines.iter().any(|line| line.contains("has lost its log"));
        pump(&mut [&mut one, &mut two], |nodes| nodes.iter().all(|node| told(node)));
        assert_eq!((one.ups, two.ups), (0, 1));
    });
}

#[test]
fn a_copy_of_a_data_directory_is_refused_while_the_original_is_connected() {
    on_every_reactor(|reactor| {
        let (_, mut two) = connected(reactor);
        let process = |number| Identity { incarnation: Incarnation { number, run: number.into() }, ..identity(1) };
        let greet = |two: &mut Node, number| {
            let mut socket = two.stranger();
            socket.write_all(&Greeting::Hello(process(number).hello(NodeId(2))).encode()).unwrap();
            let answered = two.ups as u64 + two.link.counters().rejected;
            pump(&mut [two], |nodes| nodes[0].ups as u64 + nodes[0].link.counters().rejected > answered);
            let answer = greeting(&mut socket);
            (socket, answer)
        };
        let (original, answer) = greet(&mut two, 1);
        assert!(matches!(answer, Greeting::Welcome(_)), "{answer:?}");
        assert_eq!(greet(&mut two, 2).1, Greeting::Reject(HelloError::AlreadyRunning));
        drop(original);
        let downs = two.downs.len();
        pump(&mut [&mut two], |nodes| nodes[0].downs.len() > downs);
        let (_copy, answer) = greet(&mut two, 2);
        assert!(matches!(answer, Greeting::Welcome(_)), "{answer:?}");
        two.link.pin_peers();
        assert_eq!(greet(&mut two, 1).1, Greeting::Reject(HelloError::RolledBack { expected: 2, found: 1 }));
    });
}

#[test]
fn a_second_connection_of_a_peer_replaces_the_first() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let mut again = two.stranger();
        // A hello from another cluster must not replace the connection.
        again
            .write_all(&Greeting::Hello(Identity { cluster: ClusterId(1), ..identity(1) }.hello(NodeId(2))).encode())
            .unwrap();
        pump(&mut [&mut one, &mut two], |nodes| nodes[1].link.counters().rejected == 1);
        assert_eq!((two.ups, two.downs.len()), (1, 0));
        let mut again = two.stranger();
        again.write_all(&Greeting::Hello(identity(1).hello(NodeId(2))).encode()).unwrap();
        pump(&mut [&mut two], |nodes| nodes[0].ups == 2);
        assert_eq!(two.downs, [false]);
        assert_eq!(greeting(&mut again), Greeting::Welcome(identity(2).welcome()));
    });
}

#[test]
fn strangers_at_the_peer_port_are_dropped_and_cost_nothing() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let memory = two.link.memory_bytes();
        for (n, (words, said)) in malformed_greetings().into_iter().enumerate() {
            let mut stranger = two.stranger();
            stranger.write_all(&words).unwrap();
            pump(&mut [&mut one, &mut two], |nodes| nodes[1].link.counters().malformed == n as u64 + 1);
            let line = two.link.reporter.lines.last().unwrap();
            let address = stranger.local_addr().unwrap().to_string();
            assert!(line.contains(said) && line.contains(&address), "{line}");
            assert_dropped(&mut stranger);
        }
        // Closed within the hello.
        let mut stranger = two.stranger();
        stranger.write_all(&Greeting::Hello(identity(1).hello(NodeId(2))).encode()[..50]).unwrap();
        drop(stranger);
        pump(&mut [&mut one, &mut two], |nodes| {
            nodes[1].link.reporter.lines.last().unwrap().contains("after 50 bytes of a frame")
        });
        assert_eq!(two.link.memory_bytes(), memory);
        let (head, body) = peer_frame(1000);
        one.link.send(NodeId(2), &[&head, &body]).unwrap();
        pump(&mut [&mut one, &mut two], |nodes| nodes[1].frames.len() == 1);
        assert_eq!((one.downs.len(), two.downs.len()), (0, 0));
    });
}

#[test]
fn connections_that_say_nothing_are_few_and_short() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let base = two.link.memory_bytes().0;
        let silent: Vec<_> = (0..2 * HANDSHAKES_MAX)
            .map(|_| {
                let stranger = two.stranger();
                pump(&mut [&mut two], |nodes| !nodes[0].link.acceptor.ready);
                stranger
            })
            .collect();
        pump(&mut [&mut one, &mut two], |nodes| nodes[1].link.counters().timeouts >= HANDSHAKES_MAX as u64);
        assert!(two.link.memory_bytes().0 <= base + HANDSHAKES_MAX * (4 << 10));
        pump(&mut [&mut one, &mut two], |nodes| nodes[1].link.memory_bytes().0 == base);
        assert_eq!(two.link.counters().timeouts, silent.len() as u64);
        assert_eq!(two.downs.len(), 0);
    });
}

#[test]
fn a_peer_that_does_not_read_makes_sends_full_and_nothing_else() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let (head, body) = peer_frame(1 << 20);
        let mut sent = 0;
        while one.link.send(NodeId(2), &[&head, &body]).is_ok() {
            sent += 1;
            assert!(sent < 1000, "the link never becomes full");
            one.turn();
        }
        let waiting = one.link.memory_bytes().1;
        assert!(waiting <= PEER_OUTGOING_BYTES_MAX && waiting + head.len() + body.len() > PEER_OUTGOING_BYTES_MAX);
        assert_eq!(one.link.send(NodeId(2), &[&head, &body]).map_err(|Full(())| ()), Err(()));
        assert_eq!(one.link.counters().full, 2);
        // Every accepted frame arrives complete.
        pump(&mut [&mut one, &mut two], |nodes| nodes[1].frames.len() == sent);
        let whole = [head, body].concat();
        assert!(two.frames.iter().all(|frame| *frame == whole));
        assert_eq!(one.link.memory_bytes().1, 0);
    });
}

#[test]
fn a_listener_that_never_welcomes_is_left_and_dialled_again() {
    on_every_reactor(|reactor| {
        let mute = listener();
        let mut node = Node::new(reactor(), identity(1), listener(), &[(2, mute.local_addr().unwrap())]);
        mute.set_nonblocking(true).unwrap();
        for round in 0..6 {
            let mut dialed = None;
            pump(&mut [&mut node], |nodes| {
                // A lane that sleeps until `next_wake` misses no dial.
                let wake = nodes[0].link.next_wake();
                assert!(wake <= nodes[0].watch.now().plus(HELLO_TIMEOUT), "sleeps until {wake:?}");
                dialed = dialed.take().or_else(|| mute.accept().ok());
                dialed.is_some()
            });
            let mut dialed = dialed.unwrap().0;
            dialed.set_nonblocking(true).unwrap();
            let mut hello = [0; GREETING_BYTES];
            pump(&mut [&mut node], |_| dialed.peek(&mut hello).is_ok_and(|len| len == GREETING_BYTES));
            dialed.set_nonblocking(false).unwrap();
            assert_eq!(greeting(&mut dialed), Greeting::Hello(identity(1).hello(NodeId(2))));
            node.watch.skipped += HELLO_TIMEOUT;
            pump(&mut [&mut node], |nodes| nodes[0].link.counters().timeouts == round + 1);
            assert_dropped(&mut dialed);
        }
        // Logged once, not six times.
        let told = node.link.reporter.lines.iter().filter(|line| line.contains("no greeting within")).count();
        assert_eq!((told, node.ups, node.downs.len()), (1, 0, 0));
    });
}

#[test]
fn rdma_handshakes_arrive_in_order_beside_frames() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        assert_eq!((one.link.connection_number(NodeId(2)), one.link.connection_number(NodeId(9))), (Some(1), None));
        let message =
            |answers: u64| RdmaHandshake { lane: LaneId(0), message: HandshakeMessage::Closed(PeerAttemptId(answers)) };
        let (head, body) = peer_frame(1000);
        let count = RDMA_HANDSHAKES_MAX as u64 + 5;
        for answers in 1..=count {
            one.link.send_rdma_handshake(NodeId(2), &message(answers)).unwrap();
        }
        one.link.send(NodeId(2), &[&head, &body]).unwrap();
        two.link.send_rdma_handshake(NodeId(1), &message(7)).unwrap();
        pump(&mut [&mut one, &mut two], |nodes| nodes[1].frames.len() == 1);
        // Unfetched messages beyond the limit displace the oldest.
        for answers in 6..=count {
            assert_eq!(two.link.next_rdma_handshake(), Some((NodeId(1), message(answers))));
        }
        assert_eq!(two.link.next_rdma_handshake(), None);
        let mut told = None;
        pump(&mut [&mut one, &mut two], |nodes| {
            told = told.or_else(|| nodes[0].link.next_rdma_handshake());
            told.is_some()
        });
        assert_eq!(told, Some((NodeId(2), message(7))));
    });
}

/// A malformed message ends the connection, as any malformed frame does. The next connection has a new number.
#[test]
fn malformed_rdma_handshake_ends_its_connection() {
    on_every_reactor(|reactor| {
        let (mut one, mut two) = connected(reactor);
        let mut builder = FrameBuilder::new(FrameKind::RdmaHandshake);
        let mut row = [0; 64];
        (row[0], row[40]) = (9, 1);
        builder.push(&row, 0);
        let frame = builder.finish().to_vec();
        one.link.send(NodeId(2), &[&frame]).unwrap();
        pump(&mut [&mut one, &mut two], |nodes| {
            nodes[0].link.connection_number(NodeId(2)) == Some(2)
                && nodes[1].link.connection_number(NodeId(1)) == Some(2)
        });
        assert_eq!((two.link.counters().malformed, two.link.next_rdma_handshake()), (1, None));
        assert!(
            two.link.reporter.lines.iter().any(|line| line.contains("field kind")),
            "{:?}",
            two.link.reporter.lines
        );
    });
}
