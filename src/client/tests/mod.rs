//! Tests of the client against scripted nodes, which are threads on loopback.
#![allow(clippy::unwrap_used)]

mod lookup;
mod members;
mod overview;
mod parts;
mod patience;
mod reader;

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread::JoinHandle;

use super::*;
use crate::address::Address;
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, FRAME_HEADER_BYTES, RECORD_BYTES_MAX};
use crate::log::record::payload_crc;
use crate::raft::Role;
use crate::support::PATIENCE;
use crate::types::{ClusterId, EntryId, FoundingId, Index, LaneId, StoreId, Term, Timestamp};
use crate::wire::client::{self as wire, Reply, Request, ShardStatus};
use crate::wire::founding::Origin;
use crate::wire::frame::{self, FrameBuilder, FrameKind};
use crate::wire::hello::{Extensions, Greeting, HelloError, Versions, Welcome};

const CLUSTER: ClusterId = ClusterId(7);

/// A request that outlives its frame.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReceivedRequest {
    Submit {
        request: u64,
        shard: ShardId,
        timestamp: Timestamp,
        session: u64,
        serial: u64,
        more_bytes: u32,
        term: Term,
        payload: Vec<u8>,
    },
    Read {
        request: u64,
        from: Index,
        wait: bool,
    },
    Status {
        request: u64,
    },
    Transfer {
        request: u64,
    },
    ReadIndex {
        request: u64,
    },
    Health {
        request: u64,
    },
    Latencies {
        request: u64,
    },
}

impl ReceivedRequest {
    fn request(&self) -> u64 {
        match self {
            ReceivedRequest::Submit { request, .. }
            | ReceivedRequest::Read { request, .. }
            | ReceivedRequest::Status { request }
            | ReceivedRequest::Transfer { request }
            | ReceivedRequest::ReadIndex { request }
            | ReceivedRequest::Health { request }
            | ReceivedRequest::Latencies { request } => *request,
        }
    }
    fn payload(&self) -> &[u8] {
        match self {
            ReceivedRequest::Submit { payload, .. } => payload,
            other => panic!("{other:?} is not a submit"),
        }
    }
}

struct FakeConnection {
    stream: TcpStream,
    asked: VecDeque<ReceivedRequest>,
    /// Number of frames with a request for the script.
    frames: usize,
    /// Whether the node says by itself that it leads in term 3, when a client asks before its submits.
    leads: bool,
}

/// Returns the welcome of a node whose cluster is founded.
fn welcome(node: u32) -> Welcome {
    let origin = Origin { founding: FoundingId::new(1), ..Origin::UNKNOWN };
    let extensions = Extensions { origin, ..Extensions::CLIENT };
    Welcome { node: NodeId(node), store: StoreId(1), lane: LaneId(0), lanes: 1, shards: 4, extensions }
}

impl FakeConnection {
    fn accept(listener: &TcpListener, node: u32) -> FakeConnection {
        FakeConnection::accept_with(listener, welcome(node), &format!("{node}={}", listener.local_addr().unwrap()))
    }

    /// Accepts a client, and sends the addresses in `list` together with the welcome.
    fn accept_with(listener: &TcpListener, welcome: Welcome, list: &str) -> FakeConnection {
        let (stream, _) = listener.accept().unwrap();
        let mut end = FakeConnection { stream, asked: VecDeque::new(), frames: 0, leads: true };
        let Greeting::Hello(hello) = Greeting::decode(&end.frame()).unwrap() else { panic!("no hello") };
        assert_eq!((hello.cluster, hello.node), (CLUSTER, None));
        let mut head = FrameBuilder::new(FrameKind::Reply);
        head.push(&Reply::Addresses { request: 0, list }.encode(list.len()), list.len());
        let welcome = Greeting::Welcome(welcome).encode();
        end.stream.write_all(&[&welcome, head.finish(), list.as_bytes()].concat()).unwrap();
        end
    }

    fn frame(&mut self) -> Vec<u8> {
        let mut bytes = vec![0; FRAME_HEADER_BYTES];
        self.stream.read_exact(&mut bytes).unwrap();
        let len_bytes = frame::frame_len(bytes.first_chunk().unwrap()).unwrap();
        bytes.resize(len_bytes, 0);
        self.stream.read_exact(&mut bytes[FRAME_HEADER_BYTES..]).unwrap();
        bytes
    }

    fn next(&mut self) -> ReceivedRequest {
        while self.asked.is_empty() {
            self.receive();
        }
        self.asked.pop_front().unwrap()
    }

    /// Reads a frame, and keeps the requests that a script answers.
    fn receive(&mut self) {
        let frame = self.frame();
        for request in crate::wire::client::decode_requests(&frame).unwrap() {
            if let Request::Status { request, .. } = request
                && self.leads
                && submitter::is_question(request)
            {
                self.reply(&Reply::Status { request, status: ShardStatus::of_leader(3, 0) }, &[]);
                continue;
            }
            self.asked.push_back(match request {
                Request::Submit(it) => {
                    let payload = it.payload.to_vec();
                    assert_eq!(it.payload_crc, payload_crc(&payload));
                    let wire::SubmitRequest { request, shard, timestamp, session, serial, more_bytes, term, .. } = it;
                    ReceivedRequest::Submit { request, shard, timestamp, session, serial, more_bytes, term, payload }
                }
                Request::Read { request, from, wait, .. } => ReceivedRequest::Read { request, from, wait },
                Request::Status { request, .. } => ReceivedRequest::Status { request },
                Request::Transfer { request, .. } => ReceivedRequest::Transfer { request },
                Request::ReadIndex { request, .. } => ReceivedRequest::ReadIndex { request },
                Request::Health { request, .. } => ReceivedRequest::Health { request },
                Request::Latencies { request, .. } => ReceivedRequest::Latencies { request },
                Request::Addresses { .. } | Request::Leadership { .. } | Request::Chain { .. } => continue,
                other => unreachable!("no test sends {other:?}"),
            });
        }
        self.frames += usize::from(!self.asked.is_empty());
    }

    fn reply(&mut self, reply: &Reply<'_>, body: &[u8]) {
        let mut builder = FrameBuilder::new(FrameKind::Reply);
        builder.push(&reply.encode(body.len()), body.len());
        self.stream.write_all(builder.finish()).unwrap();
        self.stream.write_all(body).unwrap();
    }

    fn outcome(&mut self, asked: &ReceivedRequest, outcome: wire::Outcome) {
        self.reply(&Reply::Outcome { request: asked.request(), outcome }, &[]);
    }

    fn commit(&mut self, asked: &ReceivedRequest, index: u64) {
        let id = EntryId { term: Term(3), index: Index(index) };
        let ReceivedRequest::Submit { timestamp, .. } = asked else { panic!("{asked:?} is not a submit") };
        self.outcome(asked, wire::Outcome::Committed { id, timestamp: *timestamp });
    }

    fn wait_until_closed(mut self) {
        while self.stream.read(&mut [0; 4096]).is_ok_and(|count| count > 0) {}
    }
}

struct FakeNode {
    listener: TcpListener,
    member: (NodeId, SocketAddr),
}

fn fake(node: u32) -> FakeNode {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let member = (NodeId(node), listener.local_addr().unwrap());
    FakeNode { listener, member }
}

/// Runs a node's script, starting with its first connection.
fn play<T: Send + 'static>(
    fake: FakeNode,
    script: impl FnOnce(FakeConnection, TcpListener) -> T + Send + 'static,
) -> JoinHandle<T> {
    std::thread::spawn(move || {
        let end = FakeConnection::accept(&fake.listener, fake.member.0.0);
        script(end, fake.listener)
    })
}

/// Answers each hello with these bytes, until the listener is shut down.
fn greet_all(listener: &TcpListener, answer: &[u8]) {
    while let Ok((mut stream, _)) = listener.accept() {
        // The client may give up meanwhile.
        let _ = stream.read_exact(&mut [0; 96]).and_then(|()| stream.write_all(answer));
    }
}

/// Runs a script as the only node, and connects a client to it.
fn connect<T: Send + 'static>(
    options: ClientOptions,
    script: impl FnOnce(FakeConnection, TcpListener) -> T + Send + 'static,
) -> (Client, JoinHandle<T>) {
    let one = fake(1);
    let members = addresses(&[one.member]);
    let node = play(one, script);
    (Client::connect(ClientOptions { members, ..options }).unwrap(), node)
}

/// Connects a client to the first of two nodes. It learns of the second one only then.
fn connect_to_first(members: &[(NodeId, SocketAddr); 2]) -> Client {
    let mut client = Client::connect(options(&members[..1])).unwrap();
    let (node, address) = members[1];
    client.learn_addresses(0, &format!("{node}={address}")).unwrap();
    // The scripts expect no further request for the status, however slow the machine is.
    client.submitter.options.refresh_after = Duration::MAX;
    client
}

/// Drops the client, and waits for the ends of the scripts.
fn finish<C>(client: C, nodes: impl IntoIterator<Item = JoinHandle<()>>) {
    drop(client);
    nodes.into_iter().for_each(|node| node.join().unwrap());
}

fn options(members: &[(NodeId, SocketAddr)]) -> ClientOptions {
    ClientOptions { deadline: PATIENCE, connect_timeout: PATIENCE, ..ClientOptions::new(CLUSTER, addresses(members)) }
}

fn addresses(members: &[(NodeId, SocketAddr)]) -> Vec<(NodeId, Address)> {
    members.iter().map(|(node, address)| (*node, (*address).into())).collect()
}

fn submit(client: &mut Client, payload: &[u8]) -> RequestId {
    let timestamp = Timestamp(u64::from(payload[0]));
    client.submit(Submit { timestamp, ..Submit::new(ShardId(1), payload) }).unwrap()
}

fn ends(client: &mut Client, count: usize) -> Vec<(u64, SubmitOutcome)> {
    let mut completions = Vec::new();
    let until = Instant::now() + 2 * PATIENCE;
    while completions.len() < count {
        client.poll(PATIENCE, &mut completions);
        assert!(Instant::now() < until, "only {completions:?}; {:?}", client.last_error());
    }
    let mut ends: Vec<_> = completions.iter().map(|it| (it.request.0, it.outcome)).collect();
    ends.sort_by_key(|(id, _)| *id);
    ends
}

/// The node's side of [`settle`].
fn settle_at(end: &mut FakeConnection) {
    let asked = end.next();
    end.commit(&asked, 1);
}

/// Commits one record. After that the client knows the leader and sends without waiting.
fn settle(client: &mut Client) {
    submit(client, b"0");
    assert_eq!(ends(client, 1)[0].1, committed(1, b'0'));
}

fn committed(index: u64, timestamp: u8) -> SubmitOutcome {
    let id = EntryId { term: Term(3), index: Index(index) };
    SubmitOutcome::Committed { id, timestamp: Timestamp(timestamp.into()) }
}

#[test]
fn submits_are_coalesced_and_each_has_its_end() {
    let (mut client, node) = connect(options(&[]), |mut end, _| {
        settle_at(&mut end);
        let asked: Vec<_> = (0..3).map(|_| end.next()).collect();
        assert_eq!(end.frames, 2, "the first submit, and one frame for all later submits");
        assert_eq!(asked.iter().map(ReceivedRequest::payload).collect::<Vec<_>>(), [b"a", b"b", b"c"]);
        for (at, asked) in asked.iter().enumerate().rev() {
            end.commit(asked, 10 + at as u64);
        }
        end.wait_until_closed();
    });
    settle(&mut client);
    assert_eq!((client.lanes(), client.shards()), (1, 4));
    let ids = [submit(&mut client, b"a"), submit(&mut client, b"b"), submit(&mut client, b"c")];
    assert_eq!(client.outstanding(), 3);
    let ends = ends(&mut client, 3);
    let expected = [committed(10, b'a'), committed(11, b'b'), committed(12, b'c')];
    assert_eq!(ends, ids.iter().map(|id| id.0).zip(expected).collect::<Vec<_>>());
    assert_eq!(client.outstanding(), 0);
    assert_eq!(client.poll(Duration::ZERO, &mut Vec::new()), 0);
    finish(client, [node]);
}

#[test]
fn a_rejected_series_reaches_the_leader_in_order() {
    let (one, two) = (fake(1), fake(2));
    let members = [one.member, two.member];
    let follower = play(one, |mut end, _| {
        settle_at(&mut end);
        let asked: Vec<_> = (0..4).map(|_| end.next()).collect();
        for asked in &asked {
            end.outcome(asked, wire::Outcome::NotLeader { leader: Some(NodeId(2)) });
        }
        end.wait_until_closed();
    });
    let mut client = connect_to_first(&members);
    let leader = play(two, |mut end, _| {
        for (at, expected) in [b"a", b"b", b"c", b"d"].into_iter().enumerate() {
            let asked = end.next();
            assert_eq!(asked.payload(), expected);
            end.commit(&asked, at as u64 + 1);
        }
        end.wait_until_closed();
    });
    settle(&mut client);
    for payload in [b"a", b"b", b"c"] {
        submit(&mut client, payload);
    }
    client.flush();
    submit(&mut client, b"d");
    let outcomes: Vec<_> = ends(&mut client, 4).into_iter().map(|(_, outcome)| outcome).collect();
    assert_eq!(outcomes, [committed(1, b'a'), committed(2, b'b'), committed(3, b'c'), committed(4, b'd')]);
    assert_eq!(client.leader(ShardId(1)), Some(NodeId(2)));
    finish(client, [follower, leader]);
}

#[test]
fn overtaken_submits_are_not_retried() {
    let (mut client, node) = connect(options(&[]), |mut end, _| {
        settle_at(&mut end);
        let (first, second) = (end.next(), end.next());
        end.outcome(&first, wire::Outcome::NotLeader { leader: None });
        end.commit(&second, 1);
        end.wait_until_closed();
    });
    settle(&mut client);
    submit(&mut client, b"a");
    submit(&mut client, b"b");
    let outcomes: Vec<_> = ends(&mut client, 2).into_iter().map(|(_, outcome)| outcome).collect();
    assert_eq!(outcomes, [SubmitOutcome::NotLeader { leader: None }, committed(1, b'b')]);
    finish(client, [node]);
}

#[test]
fn node_before_0_1_3_is_refused_and_the_other_nodes_are_used() {
    let (old, two) = (fake(1), fake(2));
    let members = [old.member, two.member];
    let node = play(two, |mut end, _| {
        settle_at(&mut end);
        end.wait_until_closed();
    });
    let versions = Versions { wire_max: 6, ..Versions::OWN };
    let greeting =
        Greeting::Welcome(Welcome { extensions: Extensions { versions, ..Extensions::CLIENT }, ..welcome(1) });
    let listener = old.listener.try_clone().unwrap();
    let old_node = std::thread::spawn(move || greet_all(&listener, &greeting.encode()));
    let mut client = Client::connect(options(&members)).unwrap();
    let error = client.status(NodeId(1), ShardId(1), PATIENCE).unwrap_err().to_string();
    assert!(error.contains("wire version 6") && error.contains("upgrade that node to 0.1.3 first"), "{error}");
    settle(&mut client);
    rustix::net::shutdown(&old.listener, rustix::net::Shutdown::Both).unwrap();
    finish(client, [node, old_node]);
}

#[test]
fn submits_of_a_stopping_node_go_to_another_in_order() {
    // Regression: submits in transit to a stopping node ended as unknown, although the node had never seen them.
    let (one, two) = (fake(1), fake(2));
    let members = [one.member, two.member];
    let first = play(one, |mut end, _| {
        settle_at(&mut end);
        let asked = end.next();
        assert_eq!(asked.payload(), b"a");
        end.commit(&asked, 2);
        end.reply(&Reply::GoAway, &[]);
        // The node closes with unread data. The resulting reset must not hide its last replies.
        end.stream.shutdown(std::net::Shutdown::Write).unwrap();
    });
    let mut client = connect_to_first(&members);
    settle(&mut client);
    for payload in [b"a", b"b", b"c"] {
        submit(&mut client, payload);
        client.flush();
    }
    let second = play(two, |mut end, _| {
        for (payload, index) in [(b"b", 3), (b"c", 4), (b"d", 5)] {
            let asked = end.next();
            assert_eq!(asked.payload(), payload);
            end.commit(&asked, index);
        }
        end.wait_until_closed();
    });
    first.join().unwrap();
    // Written to a closed connection, before its last replies were read.
    submit(&mut client, b"d");
    client.flush();
    let outcomes: Vec<_> = ends(&mut client, 4).into_iter().map(|(_, outcome)| outcome).collect();
    assert_eq!(outcomes, [committed(2, b'a'), committed(3, b'b'), committed(4, b'c'), committed(5, b'd')]);
    finish(client, [second]);
}

#[test]
fn disconnected_client_reconnects_for_its_next_request() {
    let (idle, signal) = std::sync::mpsc::channel();
    let (mut client, node) = connect(options(&[]), move |mut end, listener| {
        for index in 1..=2 {
            signal.recv().unwrap();
            end.reply(&Reply::GoAway, &[]);
            drop(end);
            end = FakeConnection::accept(&listener, 1);
            let asked = end.next();
            match asked {
                ReceivedRequest::ReadIndex { request } => {
                    end.reply(&Reply::ReadIndex { request, index: Index(index) }, &[]);
                }
                asked => end.commit(&asked, index),
            }
        }
        end.wait_until_closed();
    });
    let until_parted = |client: &Client| {
        idle.send(()).unwrap();
        let mut polled = [rustix::event::PollFd::new(client, rustix::event::PollFlags::IN)];
        rustix::event::poll(&mut polled, None).unwrap();
    };
    until_parted(&client);
    assert_eq!(client.read_index(ShardId(1), PATIENCE).unwrap(), (NodeId(1), Index(1)));
    until_parted(&client);
    submit(&mut client, b"a");
    assert_eq!(ends(&mut client, 1)[0].1, committed(2, b'a'));
    finish(client, [node]);
}

#[test]
fn strict_client_withdraws_submits_after_a_failure() {
    let (mut client, node) = connect(options(&[]), |mut end, _| {
        settle_at(&mut end);
        let asked = end.next();
        end.outcome(&asked, wire::Outcome::LogFull);
        let asked = end.next();
        assert_eq!(asked.payload(), b"c");
        end.commit(&asked, 1);
        end.wait_until_closed();
    });
    settle(&mut client);
    submit(&mut client, b"a");
    client.flush();
    submit(&mut client, b"b");
    // Submits since the last flush must be unsent when the rejection arrives.
    while client.submitter.completions.is_empty() {
        client.poll_io(Instant::now() + PATIENCE);
    }
    let outcomes: Vec<_> = ends(&mut client, 2).into_iter().map(|(_, outcome)| outcome).collect();
    assert_eq!(outcomes, [SubmitOutcome::LogFull, SubmitOutcome::Withdrawn]);
    submit(&mut client, b"c");
    assert_eq!(ends(&mut client, 1)[0].1, committed(1, b'c'));
    finish(client, [node]);
}

#[test]
fn full_client_rejects_submits() {
    let bounded = ClientOptions { outstanding_max: 2, outstanding_bytes_max: 100, ..options(&[]) };
    let (mut client, node) = connect(bounded, |end, _| end.wait_until_closed());
    let try_one = |client: &mut Client, bytes: usize, shard: u32| {
        client.submit(Submit::new(ShardId(shard), &vec![1; bytes])).map(|_| ())
    };
    assert_eq!(try_one(&mut client, 0, 0), Err(SubmitError::Size { len_bytes: 0 }));
    assert_eq!(try_one(&mut client, 101, 0), Err(SubmitError::Size { len_bytes: 101 }));
    assert_eq!(try_one(&mut client, 1, 4), Err(SubmitError::Shard { shard: ShardId(4), shards: 4 }));
    assert_eq!(try_one(&mut client, 60, 0), Ok(()));
    assert_eq!(try_one(&mut client, 60, 0), Err(SubmitError::Full));
    assert_eq!(try_one(&mut client, 40, 0), Ok(()));
    assert_eq!(try_one(&mut client, 1, 0), Err(SubmitError::Full));
    finish(client, [node]);
}

#[test]
fn rejections_and_invalid_greetings_are_reported() {
    for (say, part) in [
        (
            Greeting::Reject(HelloError::Cluster { expected: ClusterId(9), found: CLUSTER }).encode().to_vec(),
            "its cluster has another name",
        ),
        (b"HTTP/1.1 400 Bad Request\r\n\r\nand some more".to_vec(), "not a frame"),
        (Greeting::Welcome(welcome(5)).encode().to_vec(), "node 5 answers there"),
    ] {
        let one = fake(1);
        one.listener.set_nonblocking(false).unwrap();
        let error = std::thread::scope(|scope| {
            scope.spawn(|| greet_all(&one.listener, &say));
            let deadline = Duration::from_millis(300);
            let error = Client::connect(ClientOptions { deadline, ..options(&[one.member]) }).unwrap_err().to_string();
            // Ends the loop. The port stays in use until the client is gone.
            rustix::net::shutdown(&one.listener, rustix::net::Shutdown::Both).unwrap();
            error
        });
        assert!(error.contains(part), "{error}");
        assert!(error.contains("node 1 at 127.0.0.1"), "{error}");
    }
}

#[test]
fn status_and_transfer_find_their_node() {
    let (one, two) = (fake(1), fake(2));
    let members = [one.member, two.member];
    let status = ShardStatus {
        shard: ShardId(1),
        role: Role::Follower,
        term: Term(3),
        leader: Some(NodeId(2)),
        last: EntryId { term: Term(3), index: Index(9) },
        commit: Index(8),
        durable: Index(9),
        elections: 1,
        log_used_permille: 3,
    };
    let first = play(one, move |mut end, _| {
        let asked = end.next();
        end.reply(&Reply::Status { request: asked.request(), status }, &[]);
        let asked = end.next();
        assert!(matches!(asked, ReceivedRequest::Transfer { .. }));
        end.outcome(&asked, wire::Outcome::NotLeader { leader: Some(NodeId(2)) });
        let asked = end.next();
        assert!(matches!(asked, ReceivedRequest::ReadIndex { .. }));
        end.outcome(&asked, wire::Outcome::NotLeader { leader: None });
        end.wait_until_closed();
    });
    let second = play(two, |mut end, _| {
        let asked = end.next();
        assert!(matches!(asked, ReceivedRequest::Transfer { .. }));
        end.outcome(&asked, wire::Outcome::Accepted);
        let asked = end.next();
        assert!(matches!(asked, ReceivedRequest::ReadIndex { .. }), "the last leader is asked first");
        end.outcome(&asked, wire::Outcome::NotLeader { leader: Some(NodeId(1)) });
        let asked = end.next();
        end.reply(&Reply::ReadIndex { request: asked.request(), index: Index(8) }, &[]);
        end.wait_until_closed();
    });
    let mut client = Client::connect(options(&members)).unwrap();
    assert_eq!(client.status(NodeId(1), ShardId(1), PATIENCE).unwrap(), status);
    assert_eq!(client.transfer(ShardId(1), NodeId(1), PATIENCE).unwrap(), NodeId(2));
    assert_eq!(client.read_index(ShardId(1), PATIENCE).unwrap(), (NodeId(2), Index(8)));
    assert_eq!(client.status(NodeId(7), ShardId(1), PATIENCE), Err(ClientError::NoSuchMember(NodeId(7))));
    let beyond = ClientError::NoSuchShard { shard: ShardId(4), shards: 4 };
    assert_eq!(client.status(NodeId(1), ShardId(4), PATIENCE), Err(beyond));
    finish(client, [first, second]);
}
