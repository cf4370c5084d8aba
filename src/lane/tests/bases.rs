//! Logs that begin after dropped entries: the state of their streams, and the checkpoints that they require.

use alloc::sync::Arc;

use super::peers::{THREE, TWO, entries};
use super::streams::{cut, is_committed};
use super::*;
use crate::lane::context::streams::LaneStreams;
use crate::log::tests::encode_record;
use crate::raft::message::Message;
use crate::types::Stamp;
use crate::watermark::epochs::Registry;
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, StreamBase, StreamPosition};

/// Encodes the base of shard 0 after an entry of term 9.
fn base_after(before: u64, state: &[u8]) -> Vec<u8> {
    let kind = record::RecordKind::Base as u8;
    encode_record(record::RecordHeader { term: 9, session: 7, serial: before, kind, ..Default::default() }, state)
}

/// Encodes the state of the registry shard after these control records, the last of which is at `scanned`.
fn state_after(records: &[ControlRecord], scanned: u64) -> Vec<u8> {
    let (mut position, mut registry) = (StreamPosition::default(), Registry::default());
    for record in records {
        registry.apply(record, &position);
        position.apply(record);
    }
    let (scanned, open_epoch) = (Index(scanned), registry.open_epoch());
    let mut state = Vec::new();
    StreamBase { scanned, last_used: scanned, open_epoch, position, registry: Some(registry) }.encode(&mut state);
    state
}

/// A follower with one entry, whose leader's log begins after entry 40.
struct LateFollower {
    bench: Bench,
    table: Option<Arc<WatermarkTable>>,
}

impl LateFollower {
    fn new(serves_engine: bool) -> LateFollower {
        let mut bench = Bench::with_voters(3, 16);
        let table = serves_engine.then(|| Arc::new(WatermarkTable::new(2)));
        table.iter().for_each(|table| bench.lane.serve_engine(Arc::clone(table)));
        let mut follower = LateFollower { bench, table };
        follower.deliver(0, false, 1, 0, &entries(Term(9), 1, &[b"committed"]));
        follower.deliver(1, false, 0, 1, &[]);
        follower
    }

    fn deliver(&mut self, previous: u64, is_beginning: bool, count: u32, released: u64, records: &[u8]) {
        let term = Term(9);
        let previous = EntryId { term: if previous > 0 { term } else { Term(0) }, index: Index(previous) };
        let (commit, released) = (previous.index.max(Index(u64::from(count))), Index(released));
        let append =
            Message::Append { term, previous, is_beginning, entries_term: term, count, commit, round: 0, released };
        self.bench.deliver(TWO, &append, records);
        self.bench.run_turns(3, &[]);
    }

    /// Delivers the base of the leader's log. Returns the first index of the follower's log.
    fn begin(&mut self, state: &[u8]) -> Index {
        self.deliver(40, true, 0, 0, &base_after(40, state));
        self.bench.lane.context.log.first(ShardId(0))
    }

    /// Delivers the base of the log of the next leader.
    fn begin_again(&mut self, before: u64, state: &[u8]) -> Index {
        let previous = EntryId { term: Term(9), index: Index(before) };
        let append = Message::Append {
            term: Term(10),
            previous,
            is_beginning: true,
            entries_term: Term(10),
            count: 0,
            commit: previous.index,
            round: 0,
            released: Index::ZERO,
        };
        self.bench.deliver(THREE, &append, &base_after(before, state));
        self.bench.run_turns(3, &[]);
        self.bench.lane.context.log.first(ShardId(0))
    }
}

#[test]
fn leader_can_release_entries_only_without_an_engine() {
    for (serves_engine, released) in [(false, 1), (true, 0)] {
        let follower = LateFollower::new(serves_engine);
        assert_eq!(follower.bench.lane.context.log.shard(ShardId(0)).released(), Index(released));
    }
    assert_eq!(LateFollower::new(false).begin(&[]), Index(41));
}

#[test]
fn follower_of_an_engine_begins_late_only_with_a_checkpoint() {
    let records = [
        ControlRecord::Register { stream: ShardId(0) },
        cut(0),
        ControlRecord::EpochClosed { epoch: Epoch(0), last: Timestamp(5) },
        ControlRecord::Data(Stamp::new(Epoch(1), Timestamp(77))),
    ];
    let state = state_after(&records, 50);
    assert!(state.len() <= StreamBase::bytes_max(2));

    let mut follower = LateFollower::new(true);
    let table = follower.table.clone().unwrap();
    assert_eq!(follower.begin(&state), Index(1), "the disk has no checkpoint");
    assert_eq!(table.missing_checkpoint(), Some(vec![Index(40), Index(0)]));
    table.set_saved([(ShardId(0), Index(39))].into_iter());
    assert_eq!(follower.begin(&state), Index(1), "the checkpoint is too old");
    table.set_saved([(ShardId(0), Index(40))].into_iter());
    assert_eq!(table.missing_checkpoint(), None);
    assert_eq!(follower.begin(&state[1..]), Index(1), "the state is malformed");
    assert_eq!(follower.begin(&state), Index(41));
    assert_eq!((table.open_epoch(), table.floor(ShardId(0))), (Epoch(1), Some(Stamp::ZERO)));
    assert_eq!(table.watermark(), Stamp::new(Epoch(1), Timestamp(77)));
}

/// The checkpoint was reported before this node knew that its entries are committed. Later it never let the log drop
/// them, because the base already described the stream after them.
#[test]
fn covered_entries_can_be_dropped_once_the_commit_index_reaches_the_base_state() {
    for scanned in [40, 50] {
        let base = StreamBase { scanned: Index(scanned), registry: Some(Registry::default()), ..StreamBase::default() };
        let mut state = Vec::new();
        base.encode(&mut state);
        let mut follower = LateFollower::new(true);
        let table = follower.table.clone().unwrap();
        table.set_saved([(ShardId(0), Index(50))].into_iter());
        assert_eq!(follower.begin(&state), Index(41));
        // More than a segment.
        let payload = vec![1; ENTRY_PAYLOAD_BYTES_MAX];
        for index in 41..=50 {
            let term = Term(9);
            let previous = EntryId { term, index: Index(index - 1) };
            let records = entries(term, index, &[&payload]);
            follower.bench.deliver(TWO, &super::peers::append(term, previous, 1, index), &records);
            follower.bench.run_turns(3, &[]);
        }
        let status = follower.bench.lane.status(ShardId(0)).unwrap();
        assert_eq!((status.last.index, status.commit), (Index(50), Index(50)));
        follower.bench.run_turns(8, &[]);
        let used = follower.bench.lane.context.log.space().usage().used_bytes;
        assert!(used < SEGMENT_BYTES, "base with the state at {scanned}: {used} bytes are still needed");
    }
}

/// A follower began its log with the base of one leader, and then with that of the next one. That base begins later,
/// but its state is older: the next leader has overwritten a segment earlier. Epoch 1 was open again, with dead records
/// below the watermark.
#[test]
fn second_base_with_an_older_state_does_not_reopen_an_epoch() {
    let mut follower = LateFollower::new(true);
    let table = follower.table.clone().unwrap();
    table.set_saved([(ShardId(0), Index(60))].into_iter());
    let mut records = vec![
        ControlRecord::Register { stream: ShardId(0) },
        ControlRecord::Register { stream: ShardId(1) },
        cut(0),
        ControlRecord::EpochClosed { epoch: Epoch(0), last: Timestamp(5) },
        ControlRecord::Data(Stamp::new(Epoch(1), Timestamp(77))),
    ];
    let older = state_after(&records, 55);
    // Stream 1, in another lane, was cut at 20. So epoch 1 closed there, and the record at 77 is dead.
    let mut position = StreamPosition::default();
    let data = |epoch, timestamp| ControlRecord::Data(Stamp::new(Epoch(epoch), Timestamp(timestamp)));
    for record in [cut(0), data(1, 20), cut(1), data(2, 9)] {
        position.apply(&record);
    }
    records.extend([cut(1), ControlRecord::EpochClosed { epoch: Epoch(1), last: Timestamp(20) }, data(2, 5)]);
    assert_eq!(follower.begin(&state_after(&records, 60)), Index(41));
    position.discard_ends_before(Epoch(2));
    table.publish(ShardId(1), &position);
    assert_eq!((table.open_epoch(), table.watermark()), (Epoch(2), Stamp::new(Epoch(2), Timestamp(5))));
    assert_eq!(follower.begin_again(50, &older), Index(51));
    assert_eq!((table.open_epoch(), table.watermark()), (Epoch(2), Stamp::new(Epoch(2), Timestamp(5))));
}

/// An operator deletes a damaged checkpoint, as the error message says. The entries that only it covered are still in
/// the log, and must stay there until another checkpoint covers them.
#[test]
fn log_keeps_entries_whose_checkpoint_was_deleted() {
    let mut bench = Bench::with_segments(4);
    let table = Arc::new(WatermarkTable::new(1));
    bench.lane.serve_engine(Arc::clone(&table));
    let payload = vec![1; ENTRY_PAYLOAD_BYTES_MAX];
    let submit_until_full = |bench: &mut Bench, records: u64| {
        for request in 1..=records {
            // A record without a stamp belongs to no stream.
            let record = SubmitRequest { timestamp: Timestamp(0), ..submit(request, &payload) };
            bench.send(ALICE, &[Request::Submit(record)]);
            if !bench.run_and_receive(ALICE).iter().all(|(_, outcome)| is_committed(*outcome)) {
                break;
            }
        }
    };
    submit_until_full(&mut bench, 10);
    let last = bench.lane.status(ShardId(0)).unwrap().commit;
    table.set_saved([(ShardId(0), last)].into_iter());
    bench.run_and_receive(ALICE);
    table.set_saved([(ShardId(0), Index::ZERO)].into_iter());
    bench.run_and_receive(ALICE);
    submit_until_full(&mut bench, 40);
    assert_eq!(bench.lane.context.log.first(ShardId(0)), Index(1), "no checkpoint covers the dropped entries");
}

/// No replica reads shard 1, which holds nothing but the no-ops of its leaders. The log drops them with the rest, and
/// then no checkpoint was good enough.
#[test]
fn dropped_no_ops_require_no_checkpoint() {
    let mut bench = Bench::with_shards(1, 2, 4).elected();
    let table = Arc::new(WatermarkTable::new(2));
    bench.lane.serve_engine(Arc::clone(&table));
    wrap_around(&mut bench, &table);
    bench.run_and_receive(ALICE);
    assert!(bench.lane.context.log.first(ShardId(0)) > Index(1), "the log was overwritten");
    assert_eq!(table.missing_checkpoint(), None);
}

/// Submits long records to shard 0 until the log has overwritten its segments. Checkpoints cover only that shard.
fn wrap_around(bench: &mut Bench, table: &WatermarkTable) {
    let payload = vec![1; ENTRY_PAYLOAD_BYTES_MAX];
    for request in 1..=60 {
        // Rewrites begin after some heartbeats.
        bench.advance_clock(Duration::from_millis(30));
        let record = SubmitRequest { timestamp: Timestamp(0), ..submit(request, &payload) };
        bench.send(ALICE, &[Request::Submit(record)]);
        assert!(is_committed(bench.run_and_receive(ALICE)[0].1));
        let last = bench.lane.status(ShardId(0)).unwrap().commit;
        table.set_saved([(ShardId(0), last), (ShardId(1), Index::ZERO)].into_iter());
    }
}

/// Shard 1 has a no-op, which the log may drop, and then a record that no checkpoint covers. The log drops the no-op
/// before or after that record arrives, and writes the base again in each lap.
#[test]
fn later_records_make_a_dropped_no_op_require_no_checkpoint() {
    for is_dropped_first in [true, false] {
        let mut bench = Bench::with_shards(1, 2, 4).elected();
        let table = Arc::new(WatermarkTable::new(2));
        bench.lane.serve_engine(Arc::clone(&table));
        bench.run_and_receive(ALICE);
        if is_dropped_first {
            wrap_around(&mut bench, &table);
        }
        let record = SubmitRequest { shard: ShardId(1), timestamp: Timestamp(0), ..submit(1, b"needed") };
        bench.send(ALICE, &[Request::Submit(record)]);
        assert!(is_committed(bench.run_and_receive(ALICE)[0].1));
        wrap_around(&mut bench, &table);

        let log = &bench.lane.context.log;
        assert_eq!(log.first(ShardId(1)), Index(2));
        assert_eq!(table.missing_checkpoint(), None, "this node needs no checkpoint of the no-op");
        let needed = LaneStreams::check_base(ShardId(1), Index(1), log.shard(ShardId(1)).base_state());
        assert_eq!(needed, Some(Index::ZERO), "a new member or a restarted engine needs none either");
    }
}

/// The state in the leader's base names a record that this follower has not received yet.
#[test]
fn follower_keeps_no_ops_that_its_state_counts_as_used() {
    let mut follower = LateFollower::new(true);
    follower.table.as_ref().unwrap().set_saved([(ShardId(0), Index(40))].into_iter());
    assert_eq!(follower.begin(&state_after(&[], 50)), Index(41));
    let kind = record::RecordKind::Noop as u8;
    let noop = encode_record(record::RecordHeader { term: 9, index: 41, kind, ..Default::default() }, &[]);
    follower.deliver(40, false, 1, 0, &noop);
    follower.deliver(41, false, 0, 0, &[]);
    assert_eq!(follower.bench.lane.status(ShardId(0)).unwrap().commit, Index(41));
    assert_eq!(follower.bench.lane.context.log.shard(ShardId(0)).last_droppable(), Index(40));
}

#[test]
fn reader_passes_over_the_first_entry_although_the_base_counts_it_as_a_record() {
    let mut follower = LateFollower { bench: Bench::with_voters(3, 16), table: None };
    follower.deliver(1, true, 0, 0, &base_after(1, &[]));
    assert_eq!(follower.bench.lane.context.log.shard(ShardId(0)).last_dropped_record(), Index(1));
    let read = Request::Read { request: 1, shard: ShardId(0), from: Index(1), bytes_max: 1, wait: false };
    follower.bench.send(ALICE, &[read]);
    follower.bench.take_turns(4);
    let (_, frame) = follower.bench.transport.0.borrow_mut().outbox.pop().unwrap();
    let reply = decode_replies(&frame).unwrap().next();
    assert!(matches!(reply, Some(Reply::Records { next: Index(2), .. })), "{reply:?}");
}
