//! A lane over a disk in memory. Here it is the only voter, so durable entries are committed. [`peers`] adds peers,
//! [`streams`] adds an engine.
#![allow(clippy::unwrap_used)]

mod balance;
mod bases;
mod batching;
mod bundles;
mod catch_up;
mod charters;
mod engines;
mod fairness;
mod founding;
mod health;
mod heartbeats;
mod large_records;
mod latencies;
mod level;
mod link;
mod observer;
mod order;
mod peers;
mod proofs;
mod readiness;
#[cfg(feature = "node")]
mod recovery;
mod releases;
mod repair;
mod space;
mod states;
mod streams;
mod trio;
mod writers;

use alloc::collections::VecDeque;
use alloc::rc::Rc;
use alloc::vec;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};
use core::time::Duration;

use self::link::MockLink;
use self::observer::MockObserver;
use super::context::clients::AcceptedSubmit;
use super::*;
use crate::io::pool::BufferPool;
use crate::io::{ClientEvent, ClientId, Flow};
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX, RECORD_PARTS_MAX, SUBMITS_PENDING_MAX};
use crate::log::record::{self, payload_crc};
use crate::log::tests::disk::MemDisk;
use crate::log::{self, Log};
use crate::raft::COMMIT_NOTICE;
use crate::types::{Acks, ClusterId, EntryId, Epoch, Members, Term, Time, Timestamp};
use crate::wire::client::{BusyReason, Outcome, Reply, Request, SubmitRequest, decode_replies};
use crate::wire::frame::{FrameBuilder, FrameKind};

const SEGMENT_BYTES: u64 = 8 << 20;
const ALICE: ClientId = ClientId(1);
const BOB: ClientId = ClientId(2);
/// The only client that counts as connected over the network.
const REMOTE: ClientId = ClientId(9999);

struct MockPlatform;

impl Platform for MockPlatform {
    type Disk = MemDisk;
    type PeerTransport = MockLink;
    type ClientTransport = MockClientTransport;
    type Clock = MockClock;
    type Parker = MockParker;
    type Observer = MockObserver;
}

struct MockParker;

impl Parker for MockParker {
    fn poll(&mut self) {}
    fn submit_io(&mut self) {}
    fn park(&mut self, _: Duration) {}
}

#[derive(Clone, Default)]
struct MockClock(Rc<Cell<u64>>);

impl Clock for MockClock {
    fn now(&self) -> Time {
        Time(self.0.get())
    }
}

enum MockEvent {
    Opened(ClientId),
    Frame(ClientId, Vec<u8>),
    /// A request in shared memory: its row and its payload.
    Request(ClientId, [u8; 64], Vec<u8>),
    Closed(ClientId),
    Room,
    /// A new client needs the place of this one.
    Yield(ClientId),
}

#[derive(Default)]
struct MockConnections {
    inbox: VecDeque<MockEvent>,
    outbox: Vec<(ClientId, Vec<u8>)>,
    dropped: Vec<ClientId>,
    /// Clients that take no replies.
    clogged: Vec<ClientId>,
    /// Clients that share memory with the node.
    attached: Vec<ClientId>,
    /// Clients whose eviction was requested, and whether they were idle.
    yielded: Vec<(ClientId, bool)>,
    /// The trace of the last engine that has ended within `apply`.
    unfinished_apply: Option<[u64; 4]>,
}

#[derive(Clone, Default)]
struct MockClientTransport(Rc<RefCell<MockConnections>>);

impl ClientTransport for MockClientTransport {
    fn poll(&mut self, _: Time, sink: &mut impl FnMut(ClientEvent<'_>) -> Flow) -> usize {
        let (mut events, mut postponed, mut left) = (0, Vec::new(), VecDeque::new());
        while let Some(sent) = { self.0.borrow_mut().inbox.pop_front() } {
            let client = match sent {
                MockEvent::Frame(client, _) | MockEvent::Request(client, ..) | MockEvent::Closed(client) => {
                    Some(client)
                }
                MockEvent::Opened(_) | MockEvent::Room | MockEvent::Yield(_) => None,
            };
            if client.is_some_and(|client| postponed.contains(&client)) {
                left.push_back(sent);
                continue;
            }
            let flow = match &sent {
                MockEvent::Opened(client) => sink(ClientEvent::Opened(*client)),
                MockEvent::Frame(from, bytes) => sink(ClientEvent::Frame { from: *from, bytes }),
                MockEvent::Request(from, row, payload) => {
                    sink(ClientEvent::Request { from: *from, row, payload: payload[..].into() })
                }
                MockEvent::Closed(client) => sink(ClientEvent::Closed(*client)),
                MockEvent::Room => sink(ClientEvent::Writable),
                MockEvent::Yield(client) => {
                    let gives_way = sink(ClientEvent::EvictIdle(*client)) == Flow::Continue;
                    self.0.borrow_mut().yielded.push((*client, gives_way));
                    Flow::Continue
                }
            };
            if flow == Flow::Retry {
                postponed.extend(client);
                left.push_back(sent);
                continue;
            }
            events += 1;
            if flow == Flow::Stop {
                break;
            }
        }
        let inbox = &mut self.0.borrow_mut().inbox;
        left.append(inbox);
        *inbox = left;
        events
    }
    fn send(&mut self, to: ClientId, parts: &[&[u8]]) {
        self.0.borrow_mut().outbox.push((to, parts.concat()));
    }
    fn send_capacity(&mut self, to: ClientId) -> usize {
        if self.0.borrow().clogged.contains(&to) { 0 } else { usize::MAX }
    }
    fn retried_frames_max(&self) -> usize {
        2
    }
    fn is_attached(&self, client: ClientId) -> bool {
        self.0.borrow().attached.contains(&client)
    }

    fn is_remote(client: ClientId) -> bool {
        client == REMOTE
    }
    fn take_unfinished_apply(&mut self) -> Option<[u64; 4]> {
        self.0.borrow_mut().unfinished_apply.take()
    }
    fn close(&mut self, client: ClientId, _: &str) {
        self.0.borrow_mut().dropped.push(client);
    }
}

fn log_options(shards: u32, segments_max: u64) -> log::LogOptions {
    log::LogOptions {
        cluster: ClusterId(7),
        node: NodeId(1),
        lane: LaneId(0),
        shards: (0..shards).map(ShardId).collect(),
        segments_max,
        preallocate: false,
        reclaim: log::Reclaim::Saved,
        base_state_bytes: 0,
        log_id: 1,
    }
}

/// A lane that leads its one shard, with Alice and Bob connected.
struct Bench {
    lane: Lane<MockPlatform>,
    transport: MockClientTransport,
    clock: MockClock,
}

impl Bench {
    fn new() -> Bench {
        Bench::with_segments(16)
    }

    fn with_segments(segments_max: u64) -> Bench {
        Bench::with_voters(1, segments_max).elected()
    }

    /// A lane with `voters` voters that has not elected a leader.
    fn with_voters(voters: u32, segments_max: u64) -> Bench {
        Bench::with_shards(voters, 1, segments_max)
    }

    fn with_shards(voters: u32, shards: u32, segments_max: u64) -> Bench {
        Bench::with_notice(voters, shards, segments_max, COMMIT_NOTICE)
    }

    /// A lane whose followers learn of a commit after `commit_notice` if no append carries it.
    fn with_notice(voters: u32, shards: u32, segments_max: u64, commit_notice: Duration) -> Bench {
        let log =
            Log::open(MemDisk::new(512, SEGMENT_BYTES), BufferPool::new(8), log_options(shards, segments_max)).unwrap();
        Bench::with_log(voters, log, commit_notice)
    }

    fn with_log(voters: u32, log: (Log<MemDisk>, Vec<log::RecoveredShard>), commit_notice: Duration) -> Bench {
        let options = LaneOptions {
            node: NodeId(1),
            members: Members::of_voters((1..=voters).map(NodeId)),
            store_tag: 0,
            peers: (2..=voters).map(NodeId).collect(),
            addresses: "1=db1:7200".to_owned(),
            lane: LaneId(0),
            balance_leaders: true,
            election_timeout: Duration::from_millis(150),
            heartbeat: Duration::from_millis(30),
            commit_notice,
            seed: 1,
            spin: Duration::ZERO,
            busy_poll: true,
            epoch_grace: Duration::from_millis(50),
            shares_core: false,
        };
        let (transport, clock) = (MockClientTransport::default(), MockClock::default());
        let observer = MockObserver::default();
        let lane = Lane::new(options, log, MockLink::default(), transport.clone(), clock.clone(), MockParker, observer);
        let bench = Bench { lane, transport, clock };
        for client in [ALICE, BOB] {
            bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(client));
        }
        bench
    }

    fn turn(&mut self) -> Result<(), StopReason> {
        self.clock.0.set(self.clock.0.get() + 1000);
        self.lane.turn().map(drop)
    }

    fn take_turns(&mut self, turns: usize) {
        for _ in 0..turns {
            self.turn().unwrap();
        }
    }

    fn send(&self, client: ClientId, requests: &[Request<'_>]) {
        let mut head = FrameBuilder::new(FrameKind::Request);
        let mut body = Vec::new();
        for request in requests {
            let payload = match request {
                Request::Submit(submit) | Request::Numbered(submit) => submit.payload,
                _ => [][..].into(),
            };
            head.push(&request.encode(), payload.len());
            payload.append_to(&mut body);
        }
        let frame = [head.finish(), &body].concat();
        self.transport.0.borrow_mut().inbox.push_back(MockEvent::Frame(client, frame));
    }

    /// Runs turns until the lane has nothing more to do. Returns the outcomes that this client received.
    fn run_and_receive(&mut self, client: ClientId) -> Vec<(u64, Outcome)> {
        self.take_turns(64);
        self.received(client)
    }

    /// The outcomes that this client received since the last call. A go-away counts as request 0.
    fn received(&self, client: ClientId) -> Vec<(u64, Outcome)> {
        let mut replies = Vec::new();
        let frames = core::mem::take(&mut self.transport.0.borrow_mut().outbox);
        for (to, frame) in frames {
            if to == client {
                replies.extend(decode_replies(&frame).unwrap().map(|reply| match reply {
                    Reply::Outcome { request, outcome } => (request, outcome),
                    Reply::GoAway => (0, Outcome::Stopping),
                    other => panic!("{other:?}"),
                }));
            }
        }
        replies
    }

    fn disk(&mut self) -> &mut MemDisk {
        self.lane.context.log.disk_mut()
    }
}

fn submit(request: u64, payload: &[u8]) -> SubmitRequest<'_> {
    SubmitRequest {
        request,
        shard: ShardId(0),
        acks: Acks::Quorum,
        timestamp: Timestamp(request),
        epoch: Epoch(0),
        session: 0,
        serial: 0,
        payload_crc: payload_crc(payload),
        more_bytes: 0,
        term: Term(0),
        payload: payload.into(),
    }
}

fn part(request: u64, payload: &[u8], more_bytes: usize) -> SubmitRequest<'_> {
    SubmitRequest { more_bytes: more_bytes as u32, ..submit(request, payload) }
}

/// The first entry is the no-op of the leader's term.
fn committed(request: u64, index: u64) -> (u64, Outcome) {
    let id = EntryId { term: Term(1), index: Index(index) };
    (request, Outcome::Committed { id, timestamp: Timestamp(request) })
}

#[test]
fn a_client_gets_the_addresses_of_the_members() {
    let mut bench = Bench::new();
    bench.send(ALICE, &[Request::Addresses { request: 7, shard: ShardId(0) }]);
    bench.turn().unwrap();
    let (to, frame) = bench.transport.0.borrow_mut().outbox.pop().unwrap();
    let replies: Vec<_> = decode_replies(&frame).unwrap().collect();
    assert_eq!((to, &*replies), (ALICE, &[Reply::Addresses { request: 7, list: "1=db1:7200" }][..]));
}

#[test]
fn acks_decide_when_a_submit_is_answered() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    for (request, acks) in [(1, Acks::None), (2, Acks::Leader), (3, Acks::Quorum)] {
        bench.send(ALICE, &[Request::Submit(SubmitRequest { acks, ..submit(request, b"x") })]);
    }
    assert_eq!(bench.run_and_receive(ALICE), [committed(1, 2)], "nothing is durable");
    bench.disk().eager = true;
    let mut replies = bench.run_and_receive(ALICE);
    replies.sort_by_key(|(request, _)| *request);
    assert_eq!(replies, [committed(2, 3), committed(3, 4)]);
}

#[test]
fn parts_become_one_record() {
    let mut bench = Bench::new();
    let (one, two, end) = ([1; 1000], [2; 1000], [3; 10]);
    let parts = [part(1, &one, 1010), part(1, &two, 10), part(1, &end, 0)];
    bench.send(ALICE, &parts.map(Request::Submit));
    bench.send(ALICE, &[Request::Submit(submit(2, b"after it"))]);
    assert_eq!(bench.run_and_receive(ALICE), [committed(1, 4), committed(2, 5)]);
    assert_eq!(bench.lane.context.large_records.len_bytes(), 0);
    let flags: Vec<u8> = (2..=5).map(|index| bench.lane.peek(ShardId(0), Index(index)).unwrap().flags).collect();
    let (more, further) = (record::FLAG_MORE, record::FLAG_CONTINUES);
    assert_eq!(flags, [more, more | further, further, 0]);
}

#[test]
fn submit_after_rejected_record_is_accepted() {
    // The record after a rejected one was once taken for an invalid part of it.
    let mut bench = Bench::new();
    let bad = SubmitRequest { payload_crc: 1, ..part(1, &[1; 1000], 2000) };
    bench.send(ALICE, &[Request::Submit(bad), Request::Submit(part(1, &[2; 1000], 1000))]);
    bench.send(ALICE, &[Request::Submit(submit(2, b"fresh"))]);
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Invalid), committed(2, 2)]);

    let bad = SubmitRequest { payload_crc: 1, ..part(3, &[1; 1000], 2000) };
    bench.send(ALICE, &[Request::Submit(bad), Request::Submit(part(4, b"a", 1))]);
    bench.send(ALICE, &[Request::Submit(part(4, b"b", 0))]);
    assert_eq!(bench.run_and_receive(ALICE), [(3, Outcome::Invalid), committed(4, 4)]);
}

#[test]
fn unfinished_record_is_rejected_and_the_next_is_accepted() {
    let mut bench = Bench::new();
    bench.send(ALICE, &[Request::Submit(part(1, &[1; 1000], 2000))]);
    bench.send(ALICE, &[Request::Submit(submit(2, b"fresh"))]);
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Invalid), committed(2, 2)]);
    assert_eq!(bench.lane.context.large_records.len_bytes(), 0);
}

#[test]
fn all_parts_after_a_gap_are_rejected() {
    // The parts after the gap were once accepted as a record of their own.
    let mut bench = Bench::new();
    bench.send(ALICE, &[Request::Submit(part(1, &[1; 1000], 2000))]);
    bench.send(ALICE, &[Request::Submit(part(1, &[3; 500], 500)), Request::Submit(part(1, &[4; 500], 0))]);
    bench.send(ALICE, &[Request::Submit(submit(2, b"fresh"))]);
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Invalid), committed(2, 2)]);
}

#[test]
fn corrupt_or_misrouted_submit_is_invalid() {
    let mut bench = Bench::new();
    bench.send(ALICE, &[Request::Submit(SubmitRequest { payload_crc: 5, ..submit(1, b"flipped") })]);
    bench.send(ALICE, &[Request::Submit(SubmitRequest { shard: ShardId(9), ..submit(2, b"whose?") })]);
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Invalid), (2, Outcome::Invalid)]);
    assert_eq!(bench.lane.status(ShardId(0)).unwrap().last.index, Index(1), "nothing was appended");
    assert!(bench.transport.0.borrow().dropped.is_empty(), "a rejected request does not disconnect its client");
}

#[test]
fn client_that_sends_malformed_frame_is_disconnected() {
    let mut bench = Bench::new();
    let mut head = FrameBuilder::new(FrameKind::Request);
    head.push(&[9; 64], 0);
    let frame = head.finish().to_vec();
    bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Frame(ALICE, frame));
    assert_eq!(bench.run_and_receive(ALICE), []);
    assert_eq!(bench.transport.0.borrow().dropped, [ALICE]);
}

#[test]
fn submits_beyond_the_bound_are_busy() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    let client = bench.lane.context.clients.find(BOB).unwrap();
    let id = EntryId { term: Term(1), index: Index(2) };
    let pending = AcceptedSubmit { id, client, request: 0, timestamp: Timestamp(0) };
    bench.lane.shards[0].pending.awaiting_commit().resize(SUBMITS_PENDING_MAX - 1, pending);
    bench.send(ALICE, &[Request::Submit(submit(1, b"the last")), Request::Submit(submit(2, b"too many"))]);
    assert_eq!(bench.run_and_receive(ALICE), [(2, Outcome::Busy(BusyReason::Submits))]);
}

/// A record in parts of one byte cost the node sixteen bytes of bookkeeping and an entry for each.
#[test]
fn record_with_too_many_parts_is_rejected() {
    let mut bench = Bench::new();
    for n in 0..=RECORD_PARTS_MAX {
        bench.send(ALICE, &[Request::Submit(part(1, b"x", (1 << 20) - n))]);
    }
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Invalid)]);
    assert_eq!(bench.lane.context.large_records.len_bytes(), 0);
}

/// The lane rejects the record at its first part, and skips the others.
#[test]
fn record_above_the_limit_is_rejected_once() {
    let mut bench = Bench::new();
    let payload = [7; 1000];
    let mut more_bytes = RECORD_BYTES_MAX;
    for _ in 0..10 {
        bench.send(ALICE, &[Request::Submit(part(1, &payload, more_bytes))]);
        more_bytes -= payload.len();
    }
    bench.send(ALICE, &[Request::Submit(submit(2, b"the next one"))]);
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Invalid), committed(2, 2)]);
    assert_eq!(bench.lane.context.large_records.len_bytes(), 0);
}

#[test]
fn full_log_rejects_every_submit() {
    let mut bench = Bench::with_segments(2);
    let payload = vec![7; ENTRY_PAYLOAD_BYTES_MAX];
    let mut replies = Vec::new();
    for request in 1..=20 {
        bench.send(ALICE, &[Request::Submit(submit(request, &payload))]);
        replies.extend(bench.run_and_receive(ALICE));
    }
    let accepted = replies.iter().take_while(|(_, outcome)| matches!(outcome, Outcome::Committed { .. })).count();
    assert!((8..16).contains(&accepted), "{accepted} records of 1 MiB in 16 MiB");
    assert!(replies[accepted..].iter().all(|(_, outcome)| *outcome == Outcome::LogFull), "{replies:?}");
    assert_eq!(replies.len(), 20);

    let parts = [part(21, &payload, payload.len()), part(21, &payload, 0)];
    parts.iter().for_each(|part| bench.send(ALICE, &[Request::Submit(*part)]));
    assert_eq!(bench.run_and_receive(ALICE), [(21, Outcome::LogFull)]);
    assert_eq!(bench.lane.context.large_records.len_bytes(), 0);
}

/// A regression test: a deferred submit stopped the lane from reading any client.
#[test]
fn deferred_submit_does_not_delay_other_clients() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    let payload = vec![7; ENTRY_PAYLOAD_BYTES_MAX];
    // More than all buffers hold while no write ends. The last ones share a frame.
    for request in 1..=38 {
        bench.send(ALICE, &[Request::Submit(submit(request, &payload))]);
    }
    bench.send(ALICE, &[39, 40].map(|request| Request::Submit(submit(request, &payload))));
    bench.send(BOB, &[Request::Submit(submit(1, b"behind them"))]);
    assert_eq!(bench.run_and_receive(ALICE), []);
    let unread = bench.transport.0.borrow().inbox.len();
    assert!((2..38).contains(&unread), "{unread} frames are left to the sockets");

    let carol = ClientId(3);
    bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(carol));
    bench.send(carol, &[Request::Transfer { request: 5, shard: ShardId(0), to: NodeId(9) }]);
    assert_eq!(bench.run_and_receive(carol), [(5, Outcome::Invalid)]);

    bench.disk().eager = true;
    let mut replies = Vec::new();
    bench.take_turns(64);
    let frames = core::mem::take(&mut bench.transport.0.borrow_mut().outbox);
    for (client, frame) in &frames {
        replies.extend(decode_replies(frame).unwrap().map(|reply| match reply {
            Reply::Outcome { request, outcome: Outcome::Committed { id, .. } } => (*client, request, id.index.0),
            other => panic!("{other:?}"),
        }));
    }
    let mut expected: Vec<_> = (1..=40).map(|request| (ALICE, request, request + 1)).collect();
    expected.push((BOB, 1, 42));
    assert_eq!(replies, expected, "each once, in the order of sending");
}

/// A deferred request stays in shared memory. It is offered until there is room, and accepted once.
#[test]
fn deferred_ring_request_is_offered_again() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    let payload = vec![7; ENTRY_PAYLOAD_BYTES_MAX];
    for request in 1..=40 {
        let row = Request::Submit(submit(request, &payload)).encode();
        bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Request(ALICE, row, payload.clone()));
    }
    assert_eq!(bench.run_and_receive(ALICE), []);
    let left = bench.transport.0.borrow().inbox.len() as u64;
    assert!((1..40).contains(&left), "{left} requests are left to the ring");
    let first = bench.lane.status(ShardId(0)).unwrap().last.index;
    assert_eq!(first, Index(41 - left), "deferred requests were not appended");
    bench.turn().unwrap();
    assert_eq!(bench.transport.0.borrow().inbox.len() as u64, left, "no buffer has become free");

    bench.disk().eager = true;
    let expected: Vec<_> = (1..=40).map(|request| committed(request, request + 1)).collect();
    assert_eq!(bench.run_and_receive(ALICE), expected);
}

#[test]
fn drain_completes_accepted_submits_and_rejects_others() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    bench.send(ALICE, &[Request::Submit(submit(1, b"accepted")), Request::Submit(part(2, b"half", 1))]);
    bench.turn().unwrap();
    bench.lane.drain();
    bench.send(ALICE, &[Request::Submit(part(2, b"!", 0)), Request::Submit(submit(3, b"too late"))]);
    bench.turn().unwrap();
    assert_eq!(bench.received(ALICE), [(2, Outcome::Stopping), (3, Outcome::Stopping)]);
    bench.disk().eager = true;
    assert_eq!(
        bench.run_and_receive(ALICE),
        [committed(1, 2), (0, Outcome::Stopping)],
        "the go-away is the last message"
    );

    // Later requests are discarded without a reply. New clients get a go-away too.
    bench.send(ALICE, &[Request::Submit(submit(4, b"unheard"))]);
    bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(ClientId(3)));
    bench.turn().unwrap();
    assert_eq!(bench.received(ClientId(3)), [(0, Outcome::Stopping)]);
    assert_eq!(bench.lane.status(ShardId(0)).unwrap().last.index, Index(2));
    for client in [ALICE, BOB, ClientId(3)] {
        assert_eq!(bench.turn(), Ok(()), "a client is still there");
        bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Closed(client));
    }
    let drained = DrainSummary { unknown_submits: 0, untransferred_shards: 1 };
    assert_eq!(bench.turn(), Err(StopReason::Drained(drained)));
    assert!(bench.transport.0.borrow().outbox.is_empty());
}

#[test]
fn drain_ends_within_its_bound() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    bench.send(ALICE, &[Request::Submit(submit(1, b"never durable"))]);
    bench.turn().unwrap();
    bench.lane.drain();
    let began = bench.clock.0.get();
    let stopped = loop {
        bench.clock.0.set(bench.clock.0.get() + 1_000_000);
        if let Err(stopped) = bench.turn() {
            break stopped;
        }
    };
    assert_eq!(stopped, StopReason::Drained(DrainSummary { unknown_submits: 1, untransferred_shards: 1 }));
    assert_eq!(bench.received(ALICE), [(1, Outcome::Unknown), (0, Outcome::Stopping)]);
    let took = Duration::from_nanos(bench.clock.0.get() - began);
    assert!(took <= DRAIN_BOUND + Duration::from_millis(10), "{took:?}");
}
