#![allow(clippy::unwrap_used)]

mod client_limits;
mod clients;
mod lifelines;
mod peers;
mod versions;

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use super::*;
use crate::io::{ClientEvent, ClientId, ClientTransport, Flow, Full, Parker, PeerTransport};
use crate::limits::*;
use crate::link::datagram::tests::net;
use crate::link::tests::{self, TestClock, TestNode, identity, pump};
use crate::os::reactor::ReactorKind;
use crate::support::PATIENCE;
use crate::types::*;
use crate::wire::client::{Request, SubmitRequest};
use crate::wire::frame::{FrameBuilder, FrameKind};
use crate::wire::hello::{GREETING_BYTES, Greeting, Hello, HelloError};

/// Runs `test` with each kind of reactor that this system supports.
fn on_every_reactor(test: impl Fn(&dyn Fn() -> Reactor)) {
    tests::on_every_reactor(|kind| test(&|| Reactor::new(kind).unwrap()));
}

fn listener() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").unwrap()
}

/// Returns the two parts of a peer frame with `body_bytes` of body. The link does not check the records in it.
fn peer_frame(body_bytes: usize) -> (Vec<u8>, Vec<u8>) {
    let mut head = net::frame(body_bytes as u64, 96 + body_bytes);
    let body = head.split_off(96);
    (head, body)
}

/// Malformed first messages of a connection, and the words that the log must contain for each.
fn malformed_greetings() -> Vec<(Vec<u8>, &'static str)> {
    let mut huge = Greeting::Hello(identity(1).hello(NodeId(2))).encode().to_vec();
    huge[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    let mut long = huge.clone();
    long[4..8].copy_from_slice(&(FRAME_BYTES_MAX as u32).to_le_bytes());
    let mut flipped = Greeting::Hello(identity(1).hello(NodeId(2))).encode().to_vec();
    flipped[40] ^= 1;
    let mut future = huge.clone();
    future[9] = 9;
    vec![
        (b"GET / HTTP/1.1\r\nHost: plimsoll\r\n\r\n".to_vec(), "not a frame"),
        (vec![0xff; 3000], "not a frame"),
        (huge, "a frame of 4294967295 bytes"),
        (long, "a frame of 4194304 bytes"),
        (flipped, "checksum does not match"),
        (future, "protocol version 9"),
        (Greeting::Welcome(identity(1).welcome()).encode().to_vec(), "field kind"),
    ]
}

fn assert_dropped(stranger: &mut TcpStream) {
    stranger.set_read_timeout(Some(PATIENCE)).unwrap();
    let end = stranger.read(&mut [0; 4096]);
    assert!(matches!(&end, Ok(0)) || end.as_ref().is_err_and(|e| e.kind() == ErrorKind::ConnectionReset), "{end:?}");
}

fn greeting(client: &mut TcpStream) -> Greeting {
    let mut frame = [0; GREETING_BYTES];
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    client.read_exact(&mut frame).unwrap();
    Greeting::decode(&frame).unwrap()
}

fn request_frame(request: u64, payloads: &[usize]) -> Vec<u8> {
    let mut builder = FrameBuilder::new(FrameKind::Request);
    let mut body = Vec::new();
    for len in payloads {
        let payload = vec![request as u8; *len];
        let submit = SubmitRequest {
            request,
            shard: ShardId(0),
            acks: Acks::Quorum,
            timestamp: Timestamp(1),
            epoch: Epoch(1),
            session: 0,
            serial: 0,
            payload_crc: 0,
            more_bytes: 0,
            term: Term(0),
            payload: payload[..].into(),
        };
        builder.push(&Request::Submit(submit).encode(), *len);
        body.extend_from_slice(&payload);
    }
    [builder.finish(), &body].concat()
}
