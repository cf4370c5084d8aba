//! A lane among peers that the test controls. Each test reproduces a bug that the simulator has found.

use super::*;
use crate::limits::{BLOCK_BYTES_MAX, CHUNK_BYTES};
use crate::raft::message::{Ack, Fitness, Grant, Message};
use crate::types::NodeSet;
use crate::wire;

pub(super) const TWO: NodeId = NodeId(2);
pub(super) const THREE: NodeId = NodeId(3);

impl Bench {
    pub(super) fn deliver(&mut self, from: NodeId, message: &Message, records: &[u8]) {
        self.deliver_to_shard(from, ShardId(0), message, records);
    }

    pub(super) fn deliver_to_shard(&mut self, from: NodeId, shard: ShardId, message: &Message, records: &[u8]) {
        let mut head = FrameBuilder::new(FrameKind::Peer);
        head.push(&wire::peer::encode(shard, message, records.len()), records.len());
        let frame = [head.finish(), records].concat();
        self.lane.link_mut().inbox.push_back((from, frame));
    }

    /// The messages that the lane has sent since the last call.
    pub(super) fn sent(&mut self) -> Vec<(NodeId, Message)> {
        self.sent_of_shards().into_iter().map(|(to, _, message)| (to, message)).collect()
    }

    /// The acknowledgements that the lane has sent since the last call.
    pub(super) fn sent_acks(&mut self) -> Vec<(NodeId, Ack)> {
        let ack = |(to, message)| if let Message::AppendAccepted(ack) = message { Some((to, ack)) } else { None };
        self.sent().into_iter().filter_map(ack).collect()
    }

    pub(super) fn sent_of_shards(&mut self) -> Vec<(NodeId, ShardId, Message)> {
        let frames = core::mem::take(&mut self.lane.link_mut().outbox);
        let messages = |(to, frame): (NodeId, Vec<u8>)| {
            let decoded = wire::peer::decode(&frame).unwrap();
            decoded.map(|(shard, message, _)| (to, shard, message)).collect::<Vec<_>>()
        };
        frames
            .into_iter()
            .filter(|(_, frame)| wire::level::LevelNote::decode(frame).is_err())
            .filter(|(_, frame)| wire::founding::FoundingNote::decode(frame).is_err())
            .flat_map(messages)
            .collect()
    }

    /// Answers as both peers until the lane has no more messages at this time.
    pub(super) fn settle(&mut self) {
        while self.lane.turn().unwrap().work > 0 || !self.lane.link_mut().outbox.is_empty() {
            self.reply_from_peers();
        }
    }

    pub(super) fn advance_clock(&mut self, time: Duration) {
        self.clock.0.set(self.clock.0.get() + time.as_nanos() as u64);
    }

    pub(super) fn leader() -> Bench {
        Bench::with_voters(3, 16).elected()
    }

    /// Runs until the lane leads all its shards, and has committed an entry in each.
    pub(super) fn elected(mut self) -> Bench {
        while self.lane.shards.iter().any(|shard| shard.raft.commit() == Index(0)) {
            self.run_turns(1, &[TWO, THREE]);
        }
        self
    }

    /// Runs turns ten milliseconds apart. The peers of `there` respond. Returns those that were asked to lead.
    pub(super) fn run_turns(&mut self, turns: usize, there: &[NodeId]) -> Vec<NodeId> {
        let turn = |bench: &mut Bench| {
            bench.advance_clock(Duration::from_millis(10));
            bench.turn().unwrap();
            bench.reply_from(there)
        };
        (0..turns).flat_map(|_| turn(self)).collect()
    }

    /// Both peers grant votes and accept appends. Returns the peers that were asked to lead.
    pub(super) fn reply_from_peers(&mut self) -> Vec<NodeId> {
        self.reply_from(&[TWO, THREE])
    }

    /// As [`Bench::reply_from_peers`], with the peers of `there` only.
    pub(super) fn reply_from(&mut self, there: &[NodeId]) -> Vec<NodeId> {
        self.reply_with_fitness(there, Fitness::Fit)
    }

    /// As [`Bench::reply_from`], with this fitness in the acknowledgements.
    pub(super) fn reply_with_fitness(&mut self, there: &[NodeId], fitness: Fitness) -> Vec<NodeId> {
        let mut successors = Vec::new();
        for (to, shard, message) in self.sent_of_shards() {
            if !there.contains(&to) {
                continue;
            }
            match message {
                Message::PreVote { term, .. } => {
                    self.deliver_to_shard(to, shard, &Message::PreVoteReply { term, granted: true }, &[]);
                }
                Message::RequestVote { term, .. } => {
                    self.deliver_to_shard(to, shard, &Message::VoteGranted(Grant::received(term)), &[]);
                }
                Message::Append { term, previous, count, round, .. } => {
                    let matched = Index(previous.index.0 + u64::from(count));
                    let ack = Ack::received(term, matched, round).with_fitness(fitness);
                    self.deliver_to_shard(to, shard, &Message::AppendAccepted(ack), &[]);
                }
                Message::TimeoutNow { .. } => successors.push(to),
                other => panic!("{other:?}"),
            }
        }
        successors
    }
}

/// Encodes entries of one term from `first` on, as an append carries them.
pub(super) fn entries(term: Term, first: u64, payloads: &[&[u8]]) -> Vec<u8> {
    log::tests::records(0, term.0, first, payloads)
}

pub(super) fn append(term: Term, previous: EntryId, count: u32, commit: u64) -> Message {
    let (is_beginning, commit) = (false, Index(commit));
    Message::Append { term, previous, is_beginning, entries_term: term, count, commit, round: 0, released: Index::ZERO }
}

/// A new leader replaced an entry that had no majority, and the same append committed the replacement. The lane
/// compared the truncated entry with the new commit index, so a wrong assertion stopped a healthy follower.
#[test]
fn append_replaces_conflicting_entries_and_commits() {
    let mut bench = Bench::with_voters(3, 16);
    let (old, new) = (Term(1), Term(2));
    let records = entries(old, 1, &[b"kept", b"superseded", b"superseded too"]);
    bench.deliver(TWO, &append(old, EntryId::default(), 3, 1), &records);
    bench.take_turns(8);
    let status = bench.lane.status(ShardId(0)).unwrap();
    assert_eq!((status.last, status.commit), (EntryId { term: old, index: Index(3) }, Index(1)));
    bench.sent();

    let records = entries(new, 2, &[b"committed"]);
    bench.deliver(THREE, &append(new, EntryId { term: old, index: Index(1) }, 1, 2), &records);
    bench.take_turns(8);
    let status = bench.lane.status(ShardId(0)).unwrap();
    let last = EntryId { term: new, index: Index(2) };
    assert_eq!((status.last, status.commit, status.durable), (last, Index(2), Index(2)));
    assert_eq!(bench.lane.peek(ShardId(0), Index(2)).unwrap().payload_crc, payload_crc(b"committed"));
    assert_eq!(bench.sent_acks().pop().map(|(to, ack)| (to, ack.matched())), Some((THREE, Index(2))));
}

/// Nodes were restarted one after the other. A leader was stopped while the previous node was still starting. Its
/// successor had no majority, and submits in flight ended as unknown.
#[test]
fn drain_starts_when_the_others_have_a_quorum() {
    let mut bench = Bench::leader();
    // The third node is down, and no connection has reported it.
    assert_eq!(bench.run_turns(10, &[TWO]), []);
    bench.lane.drain();
    assert_eq!(bench.run_turns(10, &[TWO]), []);
    bench.send(ALICE, &[Request::Submit(submit(1, b"accepted"))]);
    assert_eq!(bench.run_turns(10, &[TWO]), []);
    assert!(matches!(bench.received(ALICE)[..], [(1, Outcome::Committed { .. })]), "the lane serves as usual");
    assert!(!bench.run_turns(8, &[TWO, THREE]).is_empty(), "the third node is back");
}

/// A leader rejects records during a transfer, and a node that is down cannot take over. A new leader that tried to
/// return leadership to such a node rejected everything for an election timeout, each time.
#[test]
fn leadership_is_not_transferred_to_silent_peer() {
    let mut bench = Bench::leader();
    let ask = |bench: &mut Bench, request, to| {
        bench.send(ALICE, &[Request::Transfer { request, shard: ShardId(0), to }]);
        bench.turn().unwrap();
        bench.received(ALICE)
    };
    while {
        let now = Time(bench.clock.0.get());
        bench.lane.shards[0].raft.is_peer_alive(THREE, now)
    } {
        bench.run_turns(1, &[TWO]);
    }
    assert_eq!(ask(&mut bench, 1, THREE), [(1, Outcome::Busy(BusyReason::Target))]);
    bench.send(ALICE, &[Request::Submit(submit(2, b"accepted nevertheless"))]);
    bench.run_turns(4, &[TWO]);
    assert!(matches!(bench.received(ALICE)[..], [(2, Outcome::Committed { .. })]));
    assert_eq!(ask(&mut bench, 3, TWO), [(3, Outcome::Accepted)]);
}

/// A drain neither waits for a node that does not return, nor asks it first.
#[test]
fn drain_transfers_leadership_to_responsive_peer() {
    for there in [TWO, THREE] {
        let mut bench = Bench::leader();
        bench.run_turns(10, &[there]);
        bench.lane.drain();
        assert_eq!(bench.run_turns(28, &[there]), [], "it may come back");
        let asked = bench.run_turns(4, &[there]);
        assert_eq!(asked.first(), Some(&there));
    }
}

/// A stopped node offered its shard once, to the peer with the longest log. That peer did not receive the offer, and
/// the node rejected every submit until the drain's bound. A first fix retried with the same peer, which still
/// acknowledged appends and so kept the longest log.
#[test]
fn drain_retries_with_the_next_peer() {
    let mut bench = Bench::leader();
    bench.lane.drain();
    let began = bench.clock.0.get();
    let mut asked = Vec::new();
    // The first peer does not receive the request. The second one does, and starts an election.
    while !asked.iter().any(|to| *to != asked[0]) {
        bench.advance_clock(Duration::from_millis(10));
        bench.turn().unwrap();
        asked.extend(bench.reply_from_peers());
        assert!(bench.clock.0.get() - began < 1_000_000_000, "only {asked:?} was asked within a second");
    }
    let status = bench.lane.status(ShardId(0)).unwrap();
    let stands = Message::RequestVote { term: Term(status.term.0 + 1), last: status.last, transfer: true };
    bench.deliver(asked[asked.len() - 1], &stands, &[]);
    for client in [ALICE, BOB] {
        bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Closed(client));
    }
    let stopped = loop {
        if let Err(stopped) = bench.turn() {
            break stopped;
        }
        assert!(bench.clock.0.get() - began < 1_000_000_000, "leadership is transferred and the drain does not end");
    };
    assert_eq!(stopped, StopReason::Drained(DrainSummary { unknown_submits: 0, untransferred_shards: 0 }));
}

/// Submits one record, which both peers accept. Then the peers are silent and the clock stands still. Returns the empty
/// appends that report the commit, as pairs of peer and commit index, and the record's index.
fn commit_notices_after_last_record(bench: &mut Bench) -> (Vec<(NodeId, Index)>, Index) {
    bench.settle();
    // A record without a stamp belongs to no engine. It is accepted with and without streams.
    let record = SubmitRequest { timestamp: Timestamp(0), ..submit(1, b"the last one") };
    bench.send(ALICE, &[Request::Submit(record)]);
    bench.lane.turn().unwrap();
    let last = bench.lane.status(ShardId(0)).unwrap().last.index;
    assert!(last > bench.lane.status(ShardId(0)).unwrap().commit);
    bench.reply_from_peers();
    bench.lane.turn().unwrap();
    assert_eq!(bench.lane.status(ShardId(0)).unwrap().commit, last, "committed in this turn");
    (notices(bench), last)
}

fn notices(bench: &mut Bench) -> Vec<(NodeId, Index)> {
    let notice = |(to, message)| match message {
        Message::Append { count: 0, commit, .. } => Some((to, commit)),
        other => panic!("{other:?}"),
    };
    bench.sent().into_iter().filter_map(notice).collect()
}

/// Followers with engine streams need every commit for their watermark, and the next append may never come. They learn
/// of a commit in the same turn. Without streams, readers at a follower wait for a timer.
#[test]
fn followers_with_streams_learn_of_a_commit_at_once() {
    let mut bench = Bench::with_notice(3, 1, 16, Duration::ZERO).elected();
    bench.lane.serve_engine(alloc::sync::Arc::new(crate::watermark::table::WatermarkTable::new(1)));
    let (replies, last) = commit_notices_after_last_record(&mut bench);
    assert_eq!(replies, [(TWO, last), (THREE, last)]);
    bench.lane.turn().unwrap();
    assert_eq!(notices(&mut bench), [], "reported once");

    let mut bench = Bench::leader();
    let (replies, last) = commit_notices_after_last_record(&mut bench);
    assert_eq!(replies, []);
    bench.advance_clock(COMMIT_NOTICE);
    bench.lane.turn().unwrap();
    assert_eq!(notices(&mut bench), [(TWO, last), (THREE, last)]);
}

#[test]
fn leading_engine_delays_the_notices_except_for_a_follower_that_reads() {
    let mut bench = Bench::with_notice(3, 1, 16, Duration::ZERO).elected();
    let table = alloc::sync::Arc::new(crate::watermark::table::WatermarkTable::new(1));
    bench.lane.serve_engine(alloc::sync::Arc::clone(&table));
    bench.settle();
    table.hints.publish(crate::watermark::hints::PublishedHints { is_leading: true, ..Default::default() });
    let (replies, last) = commit_notices_after_last_record(&mut bench);
    assert_eq!(replies, []);

    let Lane { shards, context: cx, .. } = &mut bench.lane;
    let term = shards[0].raft.term();
    shards[0].confirm_for_peer(cx, TWO, 7, term);
    cx.engines.outgoing.clear();
    bench.lane.turn().unwrap();
    assert_eq!(notices(&mut bench), [(TWO, last)]);
    bench.advance_clock(Duration::from_millis(2));
    bench.lane.turn().unwrap();
    assert_eq!(notices(&mut bench), [(THREE, last)]);
}

/// Heartbeats overtake a long append, which needs many datagrams. A follower rejected them because it lacked the
/// append's entries. The leader then sent the same megabyte again and again over a narrow path.
#[test]
fn append_in_flight_is_not_sent_again() {
    let mut bench = Bench::leader();
    bench.settle();
    bench.send(ALICE, &[Request::Submit(submit(1, &[7; 100_000]))]);
    bench.turn().unwrap();
    let given_at = Time(bench.clock.0.get());
    let carried = |sent: Vec<(NodeId, Message)>, to: NodeId| {
        sent.iter().filter(|(node, message)| *node == to && matches!(message, Message::Append { count: 1, .. })).count()
    };
    let sent = bench.sent();
    assert_eq!((carried(sent.clone(), TWO), carried(sent, THREE)), (1, 1));

    let beat = |bench: &mut Bench| {
        bench.advance_clock(Duration::from_millis(31));
        bench.turn().unwrap();
        let (to, heartbeat) = bench.sent().into_iter().find(|(to, _)| *to == TWO).unwrap();
        let Message::Append { term, previous, count: 0, round, .. } = heartbeat else { panic!("{heartbeat:?}") };
        let hint = EntryId { term, index: previous.index.previous() };
        bench.deliver(to, &Message::AppendRejected { term, rejected: previous.index, hint, round }, &[]);
        bench.turn().unwrap();
        carried(bench.sent(), TWO)
    };
    bench.lane.link_mut().carrying.push(given_at);
    assert_eq!((beat(&mut bench), beat(&mut bench), beat(&mut bench)), (0, 0, 0), "the append is in transit");
    bench.lane.link_mut().carrying.clear();
    assert_eq!(beat(&mut bench), 1, "the append was lost");
}

#[test]
fn rejection_repeats_nothing_while_the_first_missing_append_is_in_transit() {
    let mut bench = Bench::leader();
    bench.settle();
    for serial in 1..=2 {
        bench.advance_clock(Duration::from_millis(1));
        bench.send(ALICE, &[Request::Submit(submit(serial, &[7; 100_000]))]);
        bench.turn().unwrap();
    }
    let second_given_at = Time(bench.clock.0.get());
    bench.lane.link_mut().carrying.push(second_given_at);
    bench.sent();

    let EntryId { term, index: rejected } = bench.lane.status(ShardId(0)).unwrap().last;
    let hint = EntryId { term, index: rejected.previous() };
    bench.deliver(TWO, &Message::AppendRejected { term, rejected, hint, round: 0 }, &[]);
    bench.turn().unwrap();
    let sent = bench.sent();
    assert!(!sent.iter().any(|(_, message)| matches!(message, Message::Append { count: 1.., .. })), "{sent:?}");
}

fn deliver_entry(bench: &mut Bench, term: u64, previous: (u64, u64), payload: &[u8]) {
    let previous = EntryId { term: Term(previous.0), index: Index(previous.1) };
    let records = entries(Term(term), previous.index.0 + 1, &[payload]);
    bench.deliver(NodeId(term as u32 + 1), &append(Term(term), previous, 1, 0), &records);
    bench.take_turns(8);
}

#[test]
fn appends_that_overtake_another_need_not_be_sent_again() {
    let mut bench = Bench::with_voters(3, 16);
    deliver_entry(&mut bench, 1, (0, 0), &[1; 100]);
    // Together these exceed the room for early appends, so the room of the processed appends must come back.
    for first in (2..62).step_by(3) {
        for index in [first + 2, first + 1, first] {
            deliver_entry(&mut bench, 1, (1, index - 1), &vec![index as u8; 120_000]);
        }
        assert_eq!(bench.sent_acks().pop().map(|(_, ack)| ack.matched()), Some(Index(first + 2)));
        for index in first..first + 3 {
            let header = bench.lane.peek(ShardId(0), Index(index)).unwrap();
            assert_eq!(header.payload_crc, payload_crc(&vec![index as u8; 120_000]));
        }
        if first == 2 {
            deliver_entry(&mut bench, 1, (1, 1000), b"its gap never closes");
        }
    }
}

#[test]
fn early_append_of_a_former_leader_stays_out_of_the_log() {
    let mut bench = Bench::with_voters(3, 16);
    deliver_entry(&mut bench, 1, (0, 0), b"first");
    deliver_entry(&mut bench, 1, (1, 2), b"early");
    deliver_entry(&mut bench, 2, (1, 1), b"of the new leader");
    assert_eq!(bench.lane.status(ShardId(0)).unwrap().last, EntryId { term: Term(2), index: Index(2) });
}

/// A follower with the maximum of writes in flight heard of a new leader in an append. There was room for the records,
/// but appending the term first started a batch in which they did not fit. An assertion then stopped the node during
/// the change of leader.
#[test]
fn append_with_new_term_leaves_room_for_its_records() {
    const PAYLOAD: &[u8] = &[7; 1000];
    let (mut accepted_at_once, mut deferred) = (0, 0);
    // For some of these sizes the term fits the end of the buffer and the records do not.
    for spare_blocks in 0..48_u64 {
        let mut bench = Bench::with_voters(3, 16);
        let mut last = EntryId::default();
        let mut hear = |bench: &mut Bench, term: u64, payloads: &[&[u8]]| {
            let records = entries(Term(term), last.index.0 + 1, payloads);
            bench.deliver(TWO, &append(Term(term), last, payloads.len() as u32, 0), &records);
            bench.turn().unwrap();
            bench.turn().unwrap();
            let until = Index(last.index.0 + payloads.len() as u64);
            let taken = bench.lane.status(ShardId(0)).unwrap().last.index >= until;
            if taken {
                last = EntryId { term: Term(term), index: until };
            }
            taken
        };
        // One batch per block. Only the reserve for votes and a few blocks are left.
        let blocks = (CHUNK_BYTES as u64 - (128 << 10)) / BLOCK_BYTES_MAX as u64 - 16 - spare_blocks;
        for _ in 0..blocks {
            assert!(hear(&mut bench, 1, &[PAYLOAD]));
        }
        bench.disk().eager = false;
        for _ in 0..16 {
            assert!(hear(&mut bench, 1, &[PAYLOAD]));
        }
        if hear(&mut bench, 2, &[PAYLOAD; 10]) {
            accepted_at_once += 1;
        } else {
            deferred += 1;
        }
        assert_eq!(bench.lane.status(ShardId(0)).unwrap().term, Term(2));
        bench.disk().eager = true;
        bench.take_turns(8);
        assert!(hear(&mut bench, 2, &[PAYLOAD; 10]), "the leader repeats it");
    }
    assert!(accepted_at_once > 0 && deferred > 0, "{accepted_at_once} at once, {deferred} deferred");
}

/// A node that had joined later was removed while it was down. After another change the members no longer named its
/// data directory, so the leader ignored its replies. The node never learned that it had left.
#[test]
fn removed_node_gets_the_log_after_another_change() {
    let mut bench = Bench::leader();
    bench.lane.context.connected_peers.insert(TWO, 0);
    let change = |bench: &mut Bench, voters: &[u32], there: &[NodeId]| {
        let (voters, learners) = (voters.iter().copied().map(NodeId).collect(), NodeSet::default());
        bench.send(ALICE, &[Request::SetMembers { request: 1, shard: ShardId(0), voters, learners }]);
        bench.run_turns(100, there);
        assert_eq!(bench.received(ALICE), [(1, Outcome::Accepted)]);
        assert_eq!(bench.lane.settled_members(ShardId(0)).unwrap().voters, voters);
    };
    change(&mut bench, &[1, 2], &[TWO]);
    bench.lane.context.connected_peers.insert(THREE, 7);
    change(&mut bench, &[1, 2, 3], &[TWO, THREE]);
    change(&mut bench, &[1, 2], &[TWO]);
    change(&mut bench, &[1], &[TWO]);

    let status = bench.lane.status(ShardId(0)).unwrap();
    let message =
        Message::PreVote { term: Term(status.term.0 + 1), last: EntryId { term: status.term, index: Index(2) } };
    bench.deliver(THREE, &message, &[]);
    bench.turn().unwrap();
    bench.sent();
    bench.run_turns(10, &[THREE]);
    let progress: Vec<_> = bench.lane.shards[0].raft.progress().collect();
    assert!(progress.contains(&(THREE, status.last.index)), "{progress:?}");
}

/// Node 3 was replaced by node 4 while it was down. It asked only the other members that it knew, so it never learned
/// that it had left if node 4 led the shard.
#[test]
fn candidate_asks_peers_that_are_no_members() {
    let mut bench = Bench::leader();
    bench.lane.context.connected_peers.insert(TWO, 0);
    let (voters, learners) = ([NodeId(1), TWO].into_iter().collect(), NodeSet::default());
    bench.send(ALICE, &[Request::SetMembers { request: 1, shard: ShardId(0), voters, learners }]);
    bench.run_turns(200, &[TWO]);
    bench.run_turns(100, &[]);
    bench.lane.link_mut().outbox.clear();
    while bench.lane.link_mut().outbox.is_empty() {
        bench.advance_clock(Duration::from_millis(10));
        bench.turn().unwrap();
    }
    let sent = bench.sent();
    let [(TWO, to_member @ Message::PreVote { .. }), (THREE, to_other)] = sent[..] else { panic!("{sent:?}") };
    assert_eq!(to_member, to_other);
}

/// A removed node had once started an election in a higher term than the leader's. It rejected the leader's log, and
/// the leader stepped down.
#[test]
fn removed_node_with_a_higher_term_does_not_end_a_leadership() {
    let mut bench = Bench::leader();
    bench.lane.context.connected_peers.insert(TWO, 0);
    let (voters, learners) = ([NodeId(1), TWO].into_iter().collect(), NodeSet::default());
    bench.send(ALICE, &[Request::SetMembers { request: 1, shard: ShardId(0), voters, learners }]);
    bench.run_turns(200, &[TWO]);
    let EntryId { term, index } = bench.lane.status(ShardId(0)).unwrap().last;
    let last = EntryId { term, index: index.previous() };
    bench.deliver(THREE, &Message::PreVote { term: Term(term.0 + 2), last }, &[]);
    bench.turn().unwrap();
    bench.advance_clock(Duration::from_millis(30));
    bench.turn().unwrap();
    let appends = bench.sent().into_iter().filter(|(to, sent)| *to == THREE && matches!(sent, Message::Append { .. }));
    assert_eq!(appends.count(), 0);
}
