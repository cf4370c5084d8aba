//! Fairness: how much of the shared bounds one client can use.

use alloc::collections::BTreeSet;
use alloc::sync::Arc;

use super::*;
use crate::limits::{ASSEMBLY_BYTES_MAX, READS_WAITING_MAX};
use crate::watermark::table::WatermarkTable;

const CAROL: ClientId = ClientId(3);

fn read(request: u64, from: u64, wait: bool) -> Request<'static> {
    Request::Read { request, shard: ShardId(0), from: Index(from), bytes_max: 100, wait }
}

impl Bench {
    fn push(&self, sent: MockEvent) {
        self.transport.0.borrow_mut().inbox.push_back(sent);
    }

    /// Runs turns. Returns the client's answered requests, and those answered as busy.
    fn answered(&mut self, client: ClientId) -> (BTreeSet<u64>, BTreeSet<u64>) {
        self.take_turns(64);
        let (mut answered, mut busy) = (BTreeSet::new(), BTreeSet::new());
        for (_, frame) in self.transport.0.borrow().outbox.iter().filter(|(to, _)| *to == client) {
            for reply in decode_replies(frame).unwrap() {
                match reply {
                    Reply::Outcome { request, outcome: Outcome::Busy(_) } => busy.insert(request),
                    Reply::Records { request, .. } | Reply::Stream { request, .. } => answered.insert(request),
                    other => panic!("{other:?}"),
                };
            }
        }
        (answered, busy)
    }
}

#[test]
fn one_client_leaves_room_for_submits_of_others() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    let client = bench.lane.context.clients.find(ALICE).unwrap();
    let pending =
        AcceptedSubmit { id: EntryId { term: Term(1), index: Index(2) }, client, request: 0, timestamp: Timestamp(0) };
    bench.lane.shards[0].pending.awaiting_commit().resize(SUBMITS_PENDING_MAX / 2, pending);
    bench.lane.context.clients.slot(client).unwrap().pending_submits = SUBMITS_PENDING_MAX / 2;
    bench.send(ALICE, &[Request::Submit(submit(1, b"too many"))]);
    bench.send(BOB, &[Request::Submit(submit(2, b"the first"))]);
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Busy(BusyReason::Submits))]);
    assert_eq!(bench.lane.shards[0].pending.awaiting_commit().back().unwrap().request, 2);
}

#[test]
fn one_client_leaves_room_for_reads_and_subscriptions_of_others() {
    let mut bench = Bench::new();
    bench.lane.serve_engine(Arc::new(WatermarkTable::new(1)));
    let subscribe = |request| Request::Subscribe { request, shard: ShardId(0) };
    let greedy: Vec<_> = (1..=64).map(subscribe).collect();
    bench.send(ALICE, &greedy);
    // All places, and a few more.
    bench.transport.0.borrow_mut().clogged.push(ALICE);
    for from in [1, 1 << 40] {
        let greedy: Vec<_> = (0..READS_WAITING_MAX as u64 + 10).map(|n| read(from + n, from, true)).collect();
        greedy.chunks(1000).for_each(|greedy| bench.send(ALICE, greedy));
    }
    assert_eq!(bench.answered(ALICE).1.len(), 20);
    bench.send(BOB, &[subscribe(1), read(2, 1, false), read(3, 1 << 40, true), read(4, 1, true)]);
    let (answered, busy) = bench.answered(BOB);
    assert_eq!((answered, busy), (BTreeSet::from([1, 2, 4]), BTreeSet::new()));
    assert_eq!(bench.answered(ALICE).1.len(), 23);
    // Disconnecting the client frees its places.
    bench.push(MockEvent::Closed(ALICE));
    bench.turn().unwrap();
    assert_eq!(bench.lane.pending_requests(), 1);
}

#[test]
fn reads_wait_for_a_client_that_does_not_take_its_replies() {
    let mut bench = Bench::new();
    bench.transport.0.borrow_mut().clogged.push(ALICE);
    bench.send(ALICE, &[read(1, 1, false), read(2, 1, false)]);
    bench.send(BOB, &[read(3, 1, false)]);
    assert!(bench.answered(ALICE).0.is_empty());
    assert_eq!(bench.answered(BOB).0, BTreeSet::from([3]));
    bench.transport.0.borrow_mut().clogged.clear();
    bench.push(MockEvent::Room);
    assert_eq!(bench.answered(ALICE).0, BTreeSet::from([1, 2]));
}

#[test]
fn announced_bytes_take_no_memory_from_others() {
    let mut bench = Bench::new();
    for client in (10..).map(ClientId).take(2 * ASSEMBLY_BYTES_MAX / RECORD_BYTES_MAX) {
        bench.push(MockEvent::Opened(client));
        bench.send(client, &[Request::Submit(part(1, b"begun", RECORD_BYTES_MAX - 5))]);
    }
    bench.send(ALICE, &[Request::Submit(part(2, b"a", 1)), Request::Submit(part(2, b"b", 0))]);
    assert_eq!(bench.run_and_receive(ALICE), [committed(2, 3)]);
    assert_eq!(bench.lane.context.large_records.len_bytes(), 4 * b"begun".len());
}

#[test]
fn only_idle_client_is_evicted() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    bench.push(MockEvent::Opened(CAROL));
    bench.send(ALICE, &[Request::Submit(submit(1, b"in flight"))]);
    bench.send(BOB, &[Request::Submit(part(1, b"begun", 5))]);
    [ALICE, BOB, CAROL].into_iter().for_each(|client| bench.push(MockEvent::Yield(client)));
    // A request before the go-away was read is not accepted, so the client can send it to another node.
    bench.send(CAROL, &[Request::Submit(submit(1, b"too late"))]);
    assert_eq!(bench.run_and_receive(CAROL), [(0, Outcome::Stopping)]);
    assert_eq!(bench.transport.0.borrow().yielded, [(ALICE, false), (BOB, false), (CAROL, true)]);
    bench.disk().eager = true;
    assert_eq!(bench.run_and_receive(ALICE), [committed(1, 2)]);
    bench.push(MockEvent::Yield(ALICE));
    bench.turn().unwrap();
    assert_eq!(bench.transport.0.borrow().yielded.last(), Some(&(ALICE, true)));
}
