//! The order of a turn: every result leaves as soon as it exists.

use alloc::boxed::Box;
use alloc::sync::Arc;

use super::link::LinkCall::{self, Poll, Send};
use super::peers::{THREE, TWO, append, entries};
use super::*;
use crate::raft::FLOW_GAP;
use crate::raft::message::{Ack, Message};
use crate::watermark::table::WatermarkTable;
use crate::wire::client::RecordStage;

impl Bench {
    /// An idle leader whose followers wait for its commits.
    fn stream_leader() -> Bench {
        let mut bench = Bench::with_notice(3, 1, 16, Duration::ZERO);
        bench.lane.serve_engine(Arc::new(WatermarkTable::new(1)));
        let mut bench = bench.elected();
        bench.settle();
        bench
    }

    /// Runs a turn. Returns its calls of the link, each with the number of frames that clients had got before it.
    fn traced_turn(&mut self) -> Vec<(LinkCall, usize)> {
        let calls = Rc::new(RefCell::new(Vec::new()));
        let (trace, clients) = (Rc::clone(&calls), self.transport.clone());
        self.lane.link_mut().on_call =
            Some(Box::new(move |call| trace.borrow_mut().push((call, clients.0.borrow().outbox.len()))));
        self.turn().unwrap();
        calls.take()
    }

    fn send_unstamped(&self, request: u64) {
        self.send(ALICE, &[Request::Submit(SubmitRequest { timestamp: Timestamp(0), ..submit(request, b"a record") })]);
    }

    /// Commits a record. Returns the commit index in its appends, and the number of notices that followed at once.
    fn commit_and_count_notices(&mut self, request: u64) -> (Index, usize) {
        self.send_unstamped(request);
        self.turn().unwrap();
        let (term, last) = (self.lane.shards[0].raft.term(), self.lane.shards[0].raft.last().index);
        let [(_, Message::Append { count: 1, commit, .. }), _] = self.sent()[..] else { panic!("not two appends") };
        for follower in [TWO, THREE] {
            self.deliver(follower, &Message::AppendAccepted(Ack::received(term, last, 0)), &[]);
        }
        self.turn().unwrap();
        assert_eq!(self.received(ALICE).len(), 1);
        (commit, self.sent().len())
    }
}

#[test]
fn appends_leave_before_any_read_and_the_reply_before_commit_notices() {
    let mut bench = Bench::stream_leader();
    bench.send_unstamped(1);
    assert_eq!(bench.traced_turn(), [(Send, 0), (Send, 0), (Poll, 0)]);
    assert_eq!(bench.disk().writes.len(), 1);
    bench.reply_from(&[TWO]);
    assert_eq!(bench.traced_turn(), [(Poll, 0), (Send, 1), (Send, 1)]);
}

#[test]
fn result_of_a_write_leaves_before_any_read() {
    let mut follower = Bench::with_voters(3, 16);
    follower.deliver(TWO, &append(Term(1), EntryId::default(), 1, 0), &entries(Term(1), 1, &[b"a record"]));
    assert_eq!(follower.traced_turn(), [(Poll, 0)]);
    assert_eq!(follower.traced_turn(), [(Send, 0), (Poll, 0)]);

    let mut alone = Bench::new();
    alone.send_unstamped(1);
    assert_eq!(alone.traced_turn(), [(Poll, 0)]);
    assert_eq!(alone.traced_turn(), [(Poll, 1)]);
}

#[test]
fn commits_ride_on_appends_while_records_flow() {
    let mut bench = Bench::stream_leader();
    for request in 1..=3 {
        bench.advance_clock(FLOW_GAP);
        assert_eq!(bench.commit_and_count_notices(request).1, 2, "an idle follower learns of a commit at once");
    }
    bench.commit_and_count_notices(4);
    for request in 5..=20 {
        let before = bench.lane.shards[0].raft.commit();
        assert_eq!(bench.commit_and_count_notices(request), (before, 0));
    }

    // The flow ends. The lane wakes for the last commit.
    let committed_at = bench.clock.now();
    assert!(bench.lane.turn().unwrap().next_wake <= committed_at.plus(FLOW_GAP));
    bench.advance_clock(FLOW_GAP);
    bench.turn().unwrap();
    let last = bench.lane.shards[0].raft.last().index;
    let notices = bench.sent();
    assert_eq!(notices.len(), 2);
    assert!(
        notices.iter().all(|(_, sent)| matches!(sent, Message::Append { count: 0, commit, .. } if *commit == last))
    );
    assert_eq!(bench.commit_and_count_notices(21).1, 2);
}

#[test]
fn shard_serves_one_read_of_a_client_per_turn_however_many_inputs_it_has() {
    let mut bench = Bench::leader();
    bench.settle();
    let reads = [1, 2, 3].map(|request| Request::Read {
        request,
        shard: ShardId(0),
        from: Index(1),
        bytes_max: 100,
        wait: false,
    });
    bench.send(BOB, &reads);
    for served in 1..=3 {
        bench.send_unstamped(served);
        bench.reply_from_peers();
        bench.turn().unwrap();
        let frames = bench.transport.0.borrow().outbox.iter().filter(|(to, _)| *to == BOB).count();
        assert_eq!(frames as u64, served);
    }
}

/// A leader that loses its core in a send finds the acknowledgements in the same turn.
#[test]
fn commit_in_the_turn_of_its_append_counts_for_the_right_stages() {
    const SEND: Duration = Duration::from_millis(1);
    let mut bench = Bench::stream_leader();
    let clock = bench.clock.clone();
    bench.lane.link_mut().on_call = Some(Box::new(move |call| {
        if call == Send {
            clock.0.set(clock.now().plus(SEND).0);
        }
    }));
    bench.send_unstamped(1);
    let EntryId { term, index } = bench.lane.shards[0].raft.last();
    for follower in [TWO, THREE] {
        bench.deliver(follower, &Message::AppendAccepted(Ack::received(term, index.next(), 0)), &[]);
    }
    bench.turn().unwrap();
    assert_eq!(bench.received(ALICE).len(), 1);
    for (stage, latencies) in bench.lane.latencies() {
        let expected = match stage {
            RecordStage::Turn | RecordStage::Disk => continue,
            RecordStage::Append | RecordStage::Commit | RecordStage::Follower(_) => 2 * SEND,
            RecordStage::Queue | RecordStage::Apply | RecordStage::Reply => Duration::ZERO,
        };
        assert_eq!((latencies.count(), Duration::from_nanos(latencies.sum_ns())), (1, expected), "{stage:?}");
    }
}

/// A commit completes while the clock stands still.
#[test]
fn commit_waits_for_no_timer() {
    let mut bench = Bench::leader();
    bench.settle();
    let now = bench.clock.0.get();
    for request in 1..=100 {
        bench.send(ALICE, &[Request::Submit(submit(request, b"a record"))]);
        // The first turn appends, sends and writes the record. The second one processes the results and answers.
        assert!(bench.lane.turn().unwrap().work > 0);
        bench.reply_from_peers();
        assert!(bench.lane.turn().unwrap().work > 0);
        let replies = bench.received(ALICE);
        assert!(matches!(replies[..], [(of, Outcome::Committed { .. })] if of == request), "{request}: {replies:?}");
        // The third turn processes the peer that the quorum did not need.
        bench.lane.turn().unwrap();
    }
    assert_eq!(bench.clock.0.get(), now);

    // A follower acknowledges an entry in the turn in which its disk finishes.
    let mut bench = Bench::with_voters(3, 16);
    bench.turn().unwrap();
    let now = bench.clock.0.get();
    let mut last = EntryId::default();
    for index in 1..=100 {
        let message = append(Term(1), last, 1, index - 1);
        bench.deliver(TWO, &message, &entries(Term(1), index, &[b"a record"]));
        last = EntryId { term: Term(1), index: Index(index) };
        (0..2).for_each(|_| assert!(bench.lane.turn().unwrap().work > 0));
        assert_eq!(bench.sent_acks().pop().map(|(to, ack)| (to, ack.matched())), Some((TWO, Index(index))));
    }
    assert_eq!(bench.clock.0.get(), now);
}

/// One of two shards has no quorum.
#[test]
fn shard_without_quorum_delays_no_other_shard_of_its_lane() {
    let mut bench = Bench::with_shards(3, 2, 16).elected();
    let (stalled, goes_on) = (ShardId(0), ShardId(1));
    bench.settle();
    // From now on the peers ignore all messages about the stalled shard.
    bench.send(ALICE, &[Request::Submit(SubmitRequest { shard: stalled, ..submit(1000, b"waits") })]);
    for request in 1..=100 {
        let requests = [Request::Submit(SubmitRequest { shard: goes_on, ..submit(request, b"goes on") })];
        bench.send(BOB, &requests);
        bench.lane.turn().unwrap();
        for (to, shard, message) in bench.sent_of_shards() {
            if let (true, Message::Append { term, previous, count, round, .. }) = (shard == goes_on, message) {
                let matched = Index(previous.index.0 + u64::from(count));
                bench.deliver_to_shard(to, shard, &Message::AppendAccepted(Ack::received(term, matched, round)), &[]);
            }
        }
        bench.lane.turn().unwrap();
        let frames = core::mem::take(&mut bench.transport.0.borrow_mut().outbox);
        let replies: Vec<_> =
            frames.iter().flat_map(|(to, frame)| decode_replies(frame).unwrap().map(|it| (*to, it))).collect();
        assert!(
            matches!(replies[..], [(BOB, Reply::Outcome { request: of, outcome: Outcome::Committed { .. } })] if of == request),
            "{request}: {replies:?}"
        );
    }
    assert_eq!(bench.lane.pending_requests(), 1, "the submit to the stalled shard has no outcome yet");
}
