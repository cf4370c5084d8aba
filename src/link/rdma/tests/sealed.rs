//! Queue pairs whose side channel is sealed.

use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

use rustix::event::{EventfdFlags, eventfd};

use super::faults::exchange_some;
use super::*;
use crate::link::tcp::{DialRequest, HandshakeResult, SecurePort, SecuredConnection};
use crate::wire::seal::FrameKeys;

/// Connects two nodes in place of the thread for handshakes.
struct Dialler {
    requests: Receiver<DialRequest>,
    /// Results for each node, and the event that announces them.
    ports: Vec<(Sender<HandshakeResult>, OwnedFd)>,
    socket: Option<TcpStream>,
}

impl Dialler {
    /// Returns two nodes that are not connected yet, and their dialler.
    fn new() -> (Dialler, [Node; 2]) {
        let event = || eventfd(0, EventfdFlags::NONBLOCK).unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let (dialler, requests) = channel();
        let mut ports = Vec::new();
        let nodes = [1, 2].map(|node| {
            let ((sender, results), event, wake) = (channel(), event(), Arc::new(event()));
            ports.push((sender, event.try_clone().unwrap()));
            let (dialler, waiting) = (dialler.clone(), Arc::default());
            let port = SecurePort { number: 0, address, results, waiting, event, dialler, wake };
            Node::with_source(node, ConnectionSource::Secured(port), address, |options| options.may_seal = true)
        });
        (Dialler { requests, ports, socket: None }, nodes)
    }

    /// Connects the nodes if one of them has requested that.
    fn serve(&mut self, is_sealed: bool) {
        if self.requests.try_recv().is_err() {
            return;
        }
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let dialled = TcpStream::connect(address).unwrap();
        self.socket = Some(dialled.try_clone().unwrap());
        let secret = core::array::from_fn(|at| at as u8);
        let connection = |socket, has_dialled| {
            let keys = is_sealed.then(|| FrameKeys::new(&secret, has_dialled));
            SecuredConnection { keys, ..SecuredConnection::plain(socket, address) }
        };
        let accepted = connection(listener.accept().unwrap().0, false);
        let results =
            [HandshakeResult::Dialled(NodeId(2), Ok(connection(dialled, true))), HandshakeResult::Accepted(accepted)];
        for ((sender, event), result) in self.ports.iter().zip(results) {
            sender.send(result).unwrap();
            rustix::io::write(event, &1_u64.to_ne_bytes()).unwrap();
        }
    }
}

/// Runs turns until both nodes have connected this many queue pairs.
fn connect(nodes: &mut [Node; 2], dialler: &mut Dialler, is_sealed: bool, count: u64) {
    pump(nodes, |nodes| {
        dialler.serve(is_sealed);
        nodes.iter().all(|node| node.is_up() && node.carrier.counters().connected == count)
    });
    assert!(nodes.iter_mut().all(|node| node.carrier.queue_pair().is_sealed() == is_sealed));
}

#[test]
fn sealed_datagrams_are_unreadable_and_one_changed_byte_ends_the_path() {
    if !has_device() {
        return;
    }
    let (mut dialler, mut nodes) = Dialler::new();
    connect(&mut nodes, &mut dialler, true, 1);
    let longest = nodes[0].carrier.datagram_bytes_max();
    let expected: Vec<_> = [0, 1, 203, 204, 205, 5000, longest].map(|len_bytes| pattern(3, len_bytes)).into();
    for bytes in &expected {
        let cut = bytes.len() / 3;
        assert!(nodes.iter_mut().all(|node| node.send(&[&bytes[..cut], &bytes[cut..]])));
    }
    pump(&mut nodes, |nodes| nodes.iter().all(|node| node.received.len() == expected.len()));
    assert!(nodes.iter().all(|node| node.received == expected), "not the same bytes");

    // The disk and other peers read a record while it is sent.
    let record = pattern(5, 4000);
    let mut chunk = nodes[0].pool.acquire().unwrap();
    chunk.spare_mut(0..record.len()).copy_from_slice(&record);
    let frozen = chunk.freeze(record.len());
    nodes[0].carrier.queue_pair().staging().fill(0);
    assert!(nodes[0].carrier.send(NodeId(2), &[b"head", &frozen]).is_ok());
    assert!(frozen[..] == record, "the record itself was sealed");
    let staging = nodes[0].carrier.queue_pair().staging();
    let start = staging.iter().position(|byte| *byte != 0).expect("the datagram is in this memory");
    let datagram = &mut staging[start..start + record.len()];
    assert!(datagram.iter().filter(|byte| **byte != 0).count() > 3900, "not all of it was copied");
    let is_plain = |bytes: &[u8]| record[..300].windows(8).any(|plain| plain == bytes);
    assert!(!datagram.windows(8).any(is_plain), "a part is readable");
    datagram[0] ^= 1;
    nodes[0].carrier.flush();
    connect(&mut nodes, &mut dialler, true, 2);
    let why = |notice: &RdmaNotice| matches!(notice, RdmaNotice::Disconnected { why, .. } if why.contains("changed"));
    assert_eq!([0, 1].map(|at: usize| nodes[at].count_notices(why)), [0, 1]);
    assert!(nodes[1].received.len() == expected.len(), "the changed datagram was accepted");
    exchange_some(&mut nodes, 1);
    assert_eq!(nodes[0].carrier.counters().gathered_bytes, 0);
}

/// A cluster changes to sealed connections by rolling restarts, and back.
#[test]
fn queue_pairs_are_sealed_if_and_only_if_their_side_channel_is() {
    if !has_device() {
        return;
    }
    let (mut dialler, mut nodes) = Dialler::new();
    for (round, is_sealed) in [false, true, true, false].into_iter().enumerate() {
        // A side channel that was sealed before and after leaves the path alone.
        let count = [1, 2, 2, 3][round];
        let known = nodes[0].side.connection_number(NodeId(2));
        pump(&mut nodes, |nodes| {
            dialler.serve(is_sealed);
            let connection = nodes[0].side.connection_number(NodeId(2));
            connection.is_some() && connection != known
        });
        connect(&mut nodes, &mut dialler, is_sealed, count);
        exchange_some(&mut nodes, round);
        dialler.socket.take().unwrap().shutdown(std::net::Shutdown::Both).unwrap();
    }
}
