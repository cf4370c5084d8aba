//! A lane whose one shard is an engine's stream and the registry shard.

use alloc::sync::Arc;

use super::*;
use crate::raft::Role;
use crate::types::Stamp;
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, StreamPosition};
use crate::wire::client::{StreamRequest, StreamStatus};

const NOT_YET: Outcome = Outcome::Busy(BusyReason::Earlier);

const EPOCH_0_CLOSED: Outcome = Outcome::EpochClosed { open: Epoch(1) };

/// A lane that leads its one shard, whose stream is registered and open.
struct Engine {
    bench: Bench,
    table: Arc<WatermarkTable>,
    next_request: u64,
}

impl Engine {
    fn unregistered() -> Engine {
        let mut bench = Bench::new();
        let table = Arc::new(WatermarkTable::new(2));
        bench.lane.serve_engine(Arc::clone(&table));
        Engine { bench, table, next_request: 1 }
    }

    fn start() -> Engine {
        let mut engine = Engine::unregistered();
        assert_eq!(engine.request(StreamRequest::CutEpoch(Epoch(0))), Outcome::Unregistered);
        assert!(is_committed(engine.request(StreamRequest::Register(ShardId(0)))));
        engine
    }

    fn send(&mut self, command: StreamRequest) -> u64 {
        let request = self.next_request;
        self.next_request += 1;
        self.bench.send(ALICE, &[Request::Stream { request, shard: ShardId(0), command }]);
        request
    }

    fn request(&mut self, command: StreamRequest) -> Outcome {
        let request = self.send(command);
        self.outcome_of(request)
    }

    fn submit(&mut self, epoch: u32, timestamp: u64) -> Outcome {
        self.submit_with_checksum(epoch, timestamp, payload_crc(b"data"))
    }

    fn submit_corrupt(&mut self, epoch: u32, timestamp: u64) -> Outcome {
        self.submit_with_checksum(epoch, timestamp, 0)
    }

    fn submit_with_checksum(&mut self, epoch: u32, timestamp: u64, payload_crc: u32) -> Outcome {
        let request = self.next_request;
        self.next_request += 1;
        let stamped = SubmitRequest {
            epoch: Epoch(epoch),
            timestamp: Timestamp(timestamp),
            payload_crc,
            ..submit(request, b"data")
        };
        self.bench.send(ALICE, &[Request::Submit(stamped)]);
        self.outcome_of(request)
    }

    /// Ends epoch 0 in stream 1, which lives in another lane.
    fn cut_other_stream(&self) {
        let mut position = StreamPosition::default();
        position.apply(&cut(0));
        self.table.publish(ShardId(1), &position);
    }

    fn outcome_of(&mut self, request: u64) -> Outcome {
        let replies = self.bench.run_and_receive(ALICE);
        replies.into_iter().find(|(answered, _)| *answered == request).expect("it is answered").1
    }

    fn subscribe(&mut self) {
        self.bench.send(BOB, &[Request::Subscribe { request: 1, shard: ShardId(0) }]);
    }

    /// Runs turns and returns the statuses and closed epochs that BOB received. Drops all other replies.
    fn run_and_receive_bob(&mut self, turns: usize) -> (Vec<StreamStatus>, Vec<Stamp>) {
        self.bench.take_turns(turns);
        let (mut statuses, mut ends) = (Vec::new(), Vec::new());
        let frames = core::mem::take(&mut self.bench.transport.0.borrow_mut().outbox);
        for (_, frame) in frames.into_iter().filter(|(to, _)| *to == BOB) {
            for reply in decode_replies(&frame).unwrap() {
                match reply {
                    Reply::Stream { status, .. } => {
                        assert_eq!(ends.last().map(|end: &Stamp| end.epoch < status.epoch), ends.last().map(|_| true));
                        statuses.push(status);
                    }
                    Reply::EpochClosed { last, .. } => ends.push(last),
                    other => panic!("{other:?}"),
                }
            }
        }
        (statuses, ends)
    }

    /// The last status that BOB received: whether the stream accepts records, whether it is open, and the epoch.
    fn last_status(&mut self) -> (bool, bool, Epoch) {
        let (statuses, _) = self.run_and_receive_bob(4);
        let last = statuses.last().expect("something has changed");
        (last.takes_records, last.open, last.epoch)
    }

    fn control_records(&self) -> Vec<ControlRecord> {
        let last = self.bench.lane.status(ShardId(0)).unwrap().last.index;
        let header = |index| self.bench.lane.peek(ShardId(0), Index(index)).unwrap();
        (1..=last.0).filter_map(|index| ControlRecord::decode(&header(index)).unwrap()).collect()
    }
}

pub(super) fn is_committed(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Committed { .. })
}

pub(super) fn cut(epoch: u32) -> ControlRecord {
    ControlRecord::EndOfEpoch { epoch: Epoch(epoch), complete: false }
}

#[test]
fn restarted_engine_cuts_the_epoch() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.submit(0, 10)));
    assert_eq!(engine.request(StreamRequest::CutEpoch(Epoch(1))), Outcome::EpochClosed { open: Epoch(0) });
    assert!(is_committed(engine.request(StreamRequest::CutEpoch(Epoch(0)))));
    assert!(engine.control_records().contains(&cut(0)));
    assert!(engine.control_records().contains(&ControlRecord::EpochClosed { epoch: Epoch(0), last: Timestamp(10) }));
    // Records that the previous thread had in flight arrive too late, and so does a second cut.
    assert_eq!(engine.submit(0, 11), EPOCH_0_CLOSED);
    assert_eq!(engine.request(StreamRequest::CutEpoch(Epoch(0))), EPOCH_0_CLOSED);
    assert!(is_committed(engine.submit(1, 1)));
    assert_eq!(engine.table.watermark(), Stamp::new(Epoch(1), Timestamp(1)));
}

/// A regression test: the end was rejected while the epoch closed, and nothing told the engine when to retry.
#[test]
fn stream_can_end_for_good_while_its_epoch_closes() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.submit(0, 10)));
    engine.bench.disk().eager = false;
    let (cuts, ends) = (engine.send(StreamRequest::CutEpoch(Epoch(0))), engine.send(StreamRequest::EndOfStream));
    assert_eq!(engine.bench.run_and_receive(ALICE), [], "both are appended, and neither has committed");
    assert_eq!(engine.request(StreamRequest::CutEpoch(Epoch(0))), Outcome::Unregistered, "the stream has ended");
    engine.bench.disk().eager = true;
    let replies = engine.bench.run_and_receive(ALICE);
    assert!(replies.iter().all(|(request, outcome)| [cuts, ends].contains(request) && is_committed(*outcome)));
    assert_eq!(replies.len(), 2);
    // The epoch closes at the cut, not at the later end of the stream.
    assert!(engine.control_records().contains(&ControlRecord::EpochClosed { epoch: Epoch(0), last: Timestamp(10) }));
    assert_eq!(engine.table.watermark(), Stamp::MAX);
}

/// A regression test: the epoch ended before the end of this stream had committed, and the leader cut it after.
#[test]
fn leader_appends_no_cut_after_end_of_stream() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.request(StreamRequest::Register(ShardId(1)))));
    assert!(is_committed(engine.submit(0, 10)));
    engine.bench.disk().eager = false;
    let request = engine.send(StreamRequest::EndOfStream);
    engine.bench.turn().unwrap();
    engine.cut_other_stream();
    let grace = engine.bench.lane.context.options.epoch_grace;
    for _ in 0..4 {
        engine.bench.clock.0.set(engine.bench.clock.0.get() + grace.as_nanos() as u64);
        engine.bench.turn().unwrap();
    }
    engine.bench.disk().eager = true;
    assert!(is_committed(engine.outcome_of(request)));
    assert!(!engine.control_records().contains(&cut(0)), "{:?}", engine.control_records());
}

/// The leader learned that the epoch ends before the opening of its stream had committed, and marked the epoch as
/// complete. But the engine then sees the stream open, and would lose the transactions that it begins.
#[test]
fn stream_that_opens_while_its_epoch_ends_is_cut() {
    let mut engine = Engine::unregistered();
    engine.subscribe();
    engine.run_and_receive_bob(8);
    engine.bench.disk().eager = false;
    // Both streams are registered, as if by an earlier leader.
    (0..2).for_each(|stream| engine.table.register(ShardId(stream), Stamp::ZERO));
    engine.run_and_receive_bob(2);
    let opening = [ControlRecord::Open { floor: Stamp::ZERO }];
    assert_eq!(engine.control_records(), opening, "appended, and not committed");
    engine.cut_other_stream();
    engine.run_and_receive_bob(4);
    assert_eq!(engine.control_records(), opening);
    engine.bench.disk().eager = true;
    let (statuses, _) = engine.run_and_receive_bob(8);
    let last = statuses.last().expect("the stream is reported as open");
    assert!(last.open && last.epoch == Epoch(0), "{last:?}");
    // The engine first gets time to end the epoch itself, as in any stream.
    assert_eq!(engine.control_records(), opening);
    let grace = engine.bench.lane.context.options.epoch_grace;
    engine.bench.clock.0.set(engine.bench.clock.0.get() + grace.as_nanos() as u64);
    engine.run_and_receive_bob(4);
    assert_eq!(engine.control_records()[1], cut(0), "{:?}", engine.control_records());
}

/// One of several records in flight is rejected. Later transactions may have read from it, so the watermark must not
/// pass it. This happened after a failed transfer of leadership.
#[test]
fn later_stamps_wait_until_rejected_record_is_resubmitted() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.submit(0, 10)));
    assert_eq!(engine.submit_corrupt(0, 11), Outcome::Invalid);
    assert_eq!(engine.submit(0, 12), NOT_YET);
    assert_eq!(engine.submit(0, 13), NOT_YET);
    assert_eq!(engine.request(StreamRequest::EndOfEpoch(Epoch(0))), NOT_YET);
    assert_eq!(engine.request(StreamRequest::EndOfStream), NOT_YET);
    assert_eq!(engine.table.watermark(), Stamp::new(Epoch(0), Timestamp(10)));
    assert!(is_committed(engine.submit(0, 11)));
    // The next record was rejected too, and later ones must not pass it either.
    assert_eq!(engine.submit(0, 14), NOT_YET);
    for timestamp in [12, 13, 14, 15] {
        assert!(is_committed(engine.submit(0, timestamp)));
    }
    assert_eq!(engine.table.watermark(), Stamp::new(Epoch(0), Timestamp(15)));
}

/// A leader looks for a writer in its last record before it appends another.
#[test]
fn idle_notice_waits_for_a_record_that_an_unreadable_entry_has_held_up() {
    const FIRST: u64 = 0x6565_646c_6565;
    let mut bench = Bench::with_shards(1, 2, 16).elected();
    bench.send(BOB, &[Request::OpenWriter { request: 1, shard: ShardId(1), generation: Epoch(1) }]);
    assert!(is_committed(bench.run_and_receive(BOB)[0].1));
    let table = Arc::new(WatermarkTable::new(2));
    bench.lane.serve_engine(Arc::clone(&table));
    let mut engine = Engine { bench, table, next_request: 1 };
    assert!(is_committed(engine.request(StreamRequest::Register(ShardId(0)))));
    assert!(is_committed(engine.submit(0, FIRST)));
    engine.bench.lane.evict_durable();
    engine.bench.disk().image.flip_last(&FIRST.to_le_bytes());
    // After a restart, the stream's base spares the scan this entry, but the search for a writer needs it.
    engine.bench.lane.shards[0].writer = Default::default();

    assert_eq!(engine.submit(0, FIRST + 1), Outcome::Busy(BusyReason::Damaged));
    let idle = Request::Idle { request: 9, shard: ShardId(0), stamp: Stamp::new(Epoch(0), Timestamp(FIRST + 2)) };
    engine.bench.send(ALICE, &[idle]);
    assert_eq!(engine.outcome_of(9), NOT_YET);
    assert_eq!(engine.table.watermark(), Stamp::new(Epoch(0), Timestamp(FIRST)));
}

#[test]
fn advance_or_cut_gives_up_a_rejected_record() {
    let mut engine = Engine::start();
    assert_eq!(engine.submit_corrupt(0, 11), Outcome::Invalid);
    assert!(is_committed(engine.request(StreamRequest::Advance(Stamp::new(Epoch(0), Timestamp(11))))));
    assert!(is_committed(engine.submit(0, 12)));
    // Other transactions may have read from this record. Those with later stamps die with it.
    assert_eq!(engine.submit_corrupt(0, 13), Outcome::Invalid);
    assert!(is_committed(engine.request(StreamRequest::CutEpoch(Epoch(0)))));
    assert!(is_committed(engine.submit(1, 1)));
}

/// A record rejected before registration, or with an old stamp, leaves no gap and delays nothing.
#[test]
fn rejected_stale_stamp_does_not_block_stream() {
    let mut engine = Engine::unregistered();
    assert_eq!(engine.submit_corrupt(0, 3), Outcome::Invalid);
    assert!(is_committed(engine.request(StreamRequest::Register(ShardId(0)))));
    assert!(is_committed(engine.submit(0, 5)));
    assert_eq!(engine.submit_corrupt(0, 5), Outcome::Invalid);
    assert!(is_committed(engine.submit(0, 6)));
    assert!(matches!(engine.submit(0, 5), Outcome::Behind { .. }));
}

#[test]
fn stream_rejects_records_from_its_end_of_epoch_until_the_next_opens() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.submit(0, 10)));
    engine.subscribe();
    assert_eq!(engine.last_status(), (true, true, Epoch(0)));
    engine.bench.disk().eager = false;
    engine.send(StreamRequest::EndOfEpoch(Epoch(0)));
    assert_eq!(engine.last_status(), (false, true, Epoch(0)), "appended, and not committed");
    engine.bench.disk().eager = true;
    let (statuses, ends) = engine.run_and_receive_bob(8);
    let last = statuses.last().unwrap();
    assert!(last.takes_records && last.epoch == Epoch(1), "{statuses:?}");
    assert!(statuses.iter().all(|status| !status.takes_records || status.epoch == Epoch(1)));
    assert_eq!(ends, [Stamp::epoch_end(Epoch(0))]);
    // New subscribers get the end of the epoch too, and so does an engine that was rejected meanwhile.
    engine.subscribe();
    assert_eq!(engine.run_and_receive_bob(2).1, [Stamp::epoch_end(Epoch(0))]);
    assert!(is_committed(engine.submit(1, 1)));
}

/// A new leader of an open stream still rejects records.
#[test]
fn new_leader_rejects_records_until_epoch_is_cut() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.submit(0, 10)));
    engine.subscribe();
    assert_eq!(engine.last_status(), (true, true, Epoch(0)));
    // As if the node had just been elected again and its first entry had not committed.
    let next = engine.bench.lane.status(ShardId(0)).unwrap().last.index.next();
    engine.bench.lane.shards[0].stream.role_changed(Role::Leader, next);
    engine.bench.lane.context.active.insert(0);
    assert_eq!(engine.last_status(), (false, true, Epoch(0)), "entries of earlier leaders are not known yet");
    assert_eq!(engine.submit(0, 11), NOT_YET);
    engine.bench.disk().eager = false;
    engine.bench.send(ALICE, &[Request::Submit(SubmitRequest { timestamp: Timestamp(0), ..submit(1000, b"first") })]);
    assert_eq!(engine.run_and_receive_bob(4).0, [], "nothing has changed");
    engine.bench.disk().eager = true;
    let (statuses, ends) = engine.run_and_receive_bob(8);
    assert_eq!(ends, [Stamp::new(Epoch(0), Timestamp(10))]);
    assert!(statuses.iter().all(|status| status.takes_records == (status.epoch == Epoch(1))), "{statuses:?}");
    assert!(statuses.last().unwrap().takes_records);
    assert!(is_committed(engine.submit(1, 1)));
}

#[test]
fn stream_rejects_records_while_the_node_drains() {
    let mut engine = Engine::start();
    engine.subscribe();
    assert_eq!(engine.last_status(), (true, true, Epoch(0)));
    engine.bench.disk().eager = false;
    engine.bench.send(ALICE, &[Request::Submit(submit(1000, b"in flight"))]);
    engine.bench.turn().unwrap();
    engine.bench.lane.drain();
    assert_eq!(engine.last_status(), (false, true, Epoch(0)));
    engine.send(StreamRequest::Advance(Stamp::new(Epoch(0), Timestamp(2000))));
    engine.bench.turn().unwrap();
    assert_eq!(engine.bench.received(ALICE), [(engine.next_request - 1, Outcome::Stopping)]);
}

/// A lane ahead of the registry shard's lane published a position from an earlier epoch, and that the open one had
/// ended. The two were combined, so the open epoch closed without live entries.
#[test]
fn epoch_closes_at_positions_within_that_epoch() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.request(StreamRequest::Register(ShardId(1)))));
    assert!(is_committed(engine.submit(0, 10)));
    // Stream 1 lives in another lane, which is far ahead. After a restart, shard 1 had a leader before shard 0.
    let mut position = StreamPosition::default();
    for record in [
        ControlRecord::Open { floor: Stamp::ZERO },
        ControlRecord::Data(Stamp::new(Epoch(0), Timestamp(12))),
        cut(0),
        ControlRecord::Data(Stamp::new(Epoch(1), Timestamp(100))),
        cut(1),
    ] {
        position.apply(&record);
    }
    engine.table.publish(ShardId(1), &position);
    assert!(is_committed(engine.request(StreamRequest::CutEpoch(Epoch(0)))));
    assert_eq!(engine.table.open_epoch(), Epoch(1));
    // That lane sleeps until it polls the table. The registry shard's lane continues.
    assert!(is_committed(engine.submit(1, 90)));
    assert!(is_committed(engine.request(StreamRequest::CutEpoch(Epoch(1)))));
    // Now the other lane has polled the table.
    engine.table.publish(ShardId(1), &position);
    engine.run_and_receive_bob(8);
    let ends: Vec<ControlRecord> =
        engine.control_records().into_iter().filter(|it| matches!(it, ControlRecord::EpochClosed { .. })).collect();
    let closed = |epoch, last| ControlRecord::EpochClosed { epoch: Epoch(epoch), last: Timestamp(last) };
    assert_eq!(ends, [closed(0, 10), closed(1, 90)]);
}

/// A regression test: each new epoch closed at once because every stream had ended. Control records filled the log.
#[test]
fn nothing_is_appended_after_every_stream_has_ended() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.submit(0, 10)));
    assert!(is_committed(engine.request(StreamRequest::EndOfStream)));
    let before = engine.control_records().len();
    engine.run_and_receive_bob(1000);
    assert_eq!((engine.control_records().len(), engine.table.open_epoch()), (before, Epoch(0)));
}

/// A stream registered before the registry stream counted alone, and the watermark later went back.
#[test]
fn registry_stream_must_be_registered_first() {
    let mut engine = Engine::unregistered();
    let first = engine.request(StreamRequest::Register(ShardId(1)));
    let mut position = StreamPosition::default();
    position.apply(&ControlRecord::Open { floor: Stamp::ZERO });
    position.apply(&ControlRecord::Data(Stamp::new(Epoch(0), Timestamp(40))));
    engine.table.publish(ShardId(1), &position);
    let watermark = engine.table.watermark();
    assert!(is_committed(engine.request(StreamRequest::Register(ShardId(0)))));
    assert!(
        engine.table.watermark() >= watermark,
        "the watermark went back from {watermark}; the first registration was {first:?}"
    );
    // Every replica applies this log and must not panic.
    let mut state = crate::watermark::EpochState::default();
    for record in engine.control_records() {
        state.apply(ShardId(0), &record);
        state.apply(ShardId(1), &ControlRecord::Data(Stamp::new(Epoch(0), Timestamp(40))));
    }
}

/// A stream was registered after the registry stream had ended an epoch and before the next one opened. It never had to
/// end the old epoch, and its next leader wasted a due cut on that epoch.
#[test]
fn no_stream_registers_between_two_epochs_of_the_registry_stream() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.submit(0, 10)));
    engine.bench.disk().eager = false;
    engine.send(StreamRequest::EndOfEpoch(Epoch(0)));
    assert_eq!(engine.request(StreamRequest::Register(ShardId(1))), NOT_YET, "appended, and not committed");
    engine.bench.disk().eager = true;
    // Retries in every turn until the end of the epoch and its close have committed.
    let mut busy = 0;
    loop {
        let request = engine.send(StreamRequest::Register(ShardId(1)));
        engine.bench.turn().unwrap();
        let replies = engine.bench.received(ALICE);
        if engine.control_records().contains(&ControlRecord::Register { stream: ShardId(1) }) {
            break;
        }
        assert!(replies.contains(&(request, NOT_YET)), "{replies:?}");
        busy += 1;
        assert!(busy < 100, "the stream is never registered");
    }
    assert!(busy > 0, "the registration was never rejected, so the test shows nothing");
    let records = engine.control_records();
    let registered =
        records.iter().position(|record| *record == ControlRecord::Register { stream: ShardId(1) }).unwrap();
    let closed = records.iter().position(|record| matches!(record, ControlRecord::EpochClosed { .. })).unwrap();
    assert!(closed < registered, "{records:?}");
    engine.run_and_receive_bob(4);
    assert_eq!(engine.table.floor(ShardId(1)), Some(Stamp::epoch_start(Epoch(1))));
}

/// An engine learned from another node that the next epoch is open, before this leader did. The first of two records
/// was rejected and forgotten, and the second one accepted.
#[test]
fn records_of_next_epoch_wait_for_one_rejected_before_it_opened() {
    let mut engine = Engine::start();
    assert!(is_committed(engine.request(StreamRequest::Register(ShardId(1)))));
    assert!(is_committed(engine.submit(0, 10)));
    assert_eq!(engine.submit(1, 5), Outcome::EpochClosed { open: Epoch(0) }, "this stream has not ended epoch 0");
    assert!(is_committed(engine.request(StreamRequest::EndOfEpoch(Epoch(0)))));
    assert_eq!(engine.submit(2, 5), Outcome::EpochClosed { open: Epoch(0) });
    assert_eq!(engine.submit(1, 5), NOT_YET);
    engine.cut_other_stream();
    engine.run_and_receive_bob(4);
    assert_eq!(engine.table.open_epoch(), Epoch(1));
    assert_eq!(engine.submit(1, 6), NOT_YET, "its transaction may have read from the rejected record");
    assert!(is_committed(engine.submit(1, 5)));
    assert!(is_committed(engine.submit(1, 6)));
}
