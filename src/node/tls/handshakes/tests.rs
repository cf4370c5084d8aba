#![allow(clippy::unwrap_used)]

use std::io::Write as _;

use super::*;
use crate::config::SecurityConfig;
use crate::node::tls::authority::Authority;

/// A thread's state with one port, and the lane's end of the port. Plain connections are accepted, too.
fn handshakes() -> (HandshakeLoop, SecurePort) {
    let directory = crate::support::temp_dir();
    let files = Authority::open(directory.path(), "books").unwrap().issue_for_node("node1", None).unwrap();
    let config = SecurityConfig {
        ca: files.authorities,
        certificate: files.certificate,
        key: files.key,
        required: false,
        ..SecurityConfig::default()
    };
    let security = SharedSecurity::load(&Config { security: config, ..Config::example(1, 1) }).unwrap().unwrap();
    let mut handshakes = Handshakes::new().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let source = handshakes.secure(ConnectionSource::Listener(listener), false).unwrap();
    let ConnectionSource::Secured(port) = source else { panic!("{source:?}") };
    (handshakes.create_loop(security), port)
}

/// Connects to the port. Returns the client's end after the loop has accepted the connection.
fn connect(handshakes: &mut HandshakeLoop, port: &SecurePort) -> TcpStream {
    let client = TcpStream::connect(port.address).unwrap();
    handshakes.accept(0, Instant::now());
    client
}

/// Regression: on a busy machine, connections failed although their other end had answered in time.
#[test]
fn bytes_that_arrived_before_the_thread_ran_are_in_time() {
    let (mut handshakes, port) = handshakes();
    let mut client = connect(&mut handshakes, &port);
    client.write_all(b"PLM1").unwrap();
    let late = handshakes.pending[0].deadline + HANDSHAKE_TIMEOUT;
    assert!(handshakes.wait()[2]);
    handshakes.advance(0, true, late);
    assert!(matches!(port.results.try_recv(), Ok(HandshakeResult::Accepted(_))));

    let _silent = connect(&mut handshakes, &port);
    handshakes.advance(0, false, late + HANDSHAKE_TIMEOUT);
    assert!(handshakes.pending.is_empty() && port.results.try_recv().is_err());
}

/// Regression: strangers used up all descriptors while a lane was busy.
#[test]
fn busy_lane_gets_a_bounded_number_of_connections() {
    let (mut handshakes, port) = handshakes();
    for _ in 0..tcp::HANDSHAKES_MAX + 3 {
        let mut client = connect(&mut handshakes, &port);
        client.write_all(b"PLM1").unwrap();
        handshakes.wait();
        handshakes.advance(0, true, Instant::now());
    }
    assert_eq!(port.results.try_iter().count(), tcp::HANDSHAKES_MAX);
}

/// Regression: the log had a line per second for each peer that was down.
#[test]
fn peer_without_keys_is_reported_once() {
    let (mut handshakes, port) = handshakes();
    // The port of a connection's own end refuses connections, and no other test can take it.
    let holder = TcpStream::connect(port.address).unwrap();
    let closed = holder.local_addr().unwrap();
    let mut reported = Vec::new();
    for peer in [2, 2, 3, 2, 3].map(NodeId) {
        let request = DialRequest { port: 0, peer, address: closed.into(), is_for_datagrams: true };
        port.dialler.send(request).unwrap();
        handshakes.take_requests();
        crate::support::wait_for("the connection is refused", || handshakes.wait()[2]);
        // The interval allows a report at this time, and a report begins the next interval.
        let now = handshakes.next_report;
        handshakes.advance(0, true, now);
        assert!(handshakes.pending.is_empty(), "the handshake has failed");
        reported.push(handshakes.next_report != now);
    }
    assert_eq!(reported, [true, false, true, false, false]);
}

/// Regression: the end of any other handshake could make the newest one look like the oldest.
#[test]
fn oldest_handshake_gives_way() {
    let (mut handshakes, port) = handshakes();
    let clients = [(); 3].map(|()| connect(&mut handshakes, &port));
    drop(clients);
    let second = handshakes.pending[1].deadline;
    handshakes.advance(0, true, Instant::now());
    assert_eq!(handshakes.pending.len(), 2);
    let oldest = handshakes.oldest_accepted().unwrap();
    assert_eq!(handshakes.pending[oldest].deadline, second);
}

/// Regression: many connections at the port for clients kept nodes from connecting with each other.
#[test]
fn clients_give_way_before_peers() {
    let (mut handshakes, port) = handshakes();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let _peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let (results, event) = (channel().0, port.event.try_clone().unwrap());
    handshakes.ports.push(Port {
        listener,
        is_for_peers: true,
        results,
        waiting: Arc::default(),
        event,
        datagrams: None,
    });
    handshakes.accept(1, Instant::now());
    let _client = connect(&mut handshakes, &port);
    assert_eq!(handshakes.pending.iter().map(|pending| pending.port).collect::<Vec<_>>(), [1, 0]);
    assert_eq!(handshakes.oldest_accepted(), Some(1));
}
