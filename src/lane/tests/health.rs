//! A node that cannot serve, among healthy peers.

use super::peers::{THREE, TWO, append, entries};
use super::*;
use crate::raft::Role;
use crate::raft::message::{Ack, Fitness, Message};
use crate::types::NodeSet;
use crate::wire::client::{HealthReport, Symptom};

const TEN_MS: Duration = Duration::from_millis(10);

/// A leader that has led for longer than [`crate::lane::shard::transfer`] protects a new one.
pub(super) fn settled_leader(segments_max: u64) -> Bench {
    let mut bench = Bench::with_voters(3, segments_max).elected();
    assert_eq!(bench.run_turns(60, &[TWO, THREE]), [], "a healthy leader stays");
    bench
}

/// Runs a turn. The followers answer every append, and have written nothing beyond `written`.
pub(super) fn turn_with_stuck_followers(bench: &mut Bench, written: Index, fitness: Fitness) {
    bench.advance_clock(TEN_MS);
    bench.turn().unwrap();
    for (to, message) in bench.sent() {
        let Message::Append { term, round, .. } = message else { continue };
        let ack = Ack::received(term, written, round).with_fitness(fitness);
        bench.deliver(to, &Message::AppendAccepted(ack), &[]);
    }
}

fn role(bench: &Bench) -> Role {
    bench.lane.status(ShardId(0)).unwrap().role
}

/// A regression test: nothing committed and no client could connect until the disk recovered.
#[test]
fn leader_with_hung_disk_transfers_leadership_or_steps_down() {
    let mut bench = settled_leader(16);
    bench.disk().eager = false;
    assert_eq!(bench.run_turns(60, &[TWO, THREE]), [], "without a write the lane cannot know that the disk hangs");
    bench.send(ALICE, &[Request::Submit(submit(1, b"committed by the others"))]);
    assert_eq!(bench.run_turns(10, &[TWO, THREE]), [], "a short stall is normal");
    assert!(matches!(bench.received(ALICE)[..], [(1, Outcome::Committed { .. })]));

    let asked = bench.run_turns(15, &[TWO, THREE]);
    assert!(!asked.is_empty() && asked.iter().all(|to| *to == asked[0]), "{asked:?}");
    bench.send(ALICE, &[Request::Submit(submit(2, b"for the next leader"))]);
    bench.turn().unwrap();
    assert_eq!(bench.received(ALICE), [(2, Outcome::NotLeader { leader: Some(asked[0]) })]);
    assert_eq!(role(&bench), Role::Leader);

    bench.run_turns(20, &[TWO, THREE]);
    assert_eq!(role(&bench), Role::Follower, "no follower took over, so the others must elect");
    bench.sent();
    bench.run_turns(100, &[]);
    assert_eq!(bench.sent(), [], "a node that cannot vote for itself requests no votes");
    bench.disk().eager = true;
    for _ in 0..100 {
        bench.advance_clock(TEN_MS);
        bench.turn().unwrap();
    }
    assert!(bench.sent().iter().any(|(_, message)| matches!(message, Message::PreVote { .. })));
}

#[test]
fn disk_that_writes_a_long_record_has_time_for_its_bytes() {
    let mut bench = settled_leader(16);
    bench.disk().eager = false;
    bench.send(ALICE, &[Request::Submit(submit(1, &vec![1; ENTRY_PAYLOAD_BYTES_MAX]))]);
    assert_eq!(bench.run_turns(35, &[TWO, THREE]), []);
    assert_eq!(bench.lane.impairment(), None);
    assert!(!bench.run_turns(15, &[TWO, THREE]).is_empty());
}

/// A regression test: the idle time counted as time that the other disks took, and the leader waited three times that.
#[test]
fn leader_whose_disk_hung_while_idle_transfers_leadership_soon_after_a_submit() {
    let mut bench = settled_leader(16);
    bench.disk().eager = false;
    bench.lane.context.log.write_last_proof().unwrap();
    assert_eq!(bench.run_turns(300, &[TWO, THREE]), [], "nothing shows that the other disks are better");
    assert_eq!(bench.lane.impairment(), Some(Impairment::DiskStalled));
    bench.send(ALICE, &[Request::Submit(submit(1, b"committed by the others"))]);
    assert!(!bench.run_turns(25, &[TWO, THREE]).is_empty());
}

/// A node that was stopped while its disk hung kept its shards until the end of the drain.
#[test]
fn draining_leader_with_hung_disk_transfers_leadership_without_waiting_for_submits() {
    let mut bench = settled_leader(16);
    bench.disk().eager = false;
    bench.send(ALICE, &[Request::Submit(submit(1, b"on the follower's disk"))]);
    bench.run_turns(1, &[TWO]);
    bench.lane.drain();
    // Without the other follower nothing commits. Two seconds remain until the end of the drain.
    assert!(!bench.run_turns(80, &[TWO]).is_empty());
}

/// A regression test: a stopping node kept leadership until its end, because its disk did not return the entries that
/// its successors lacked.
#[test]
fn stopping_node_with_hung_disk_steps_down_if_no_successor_takes_over() {
    let mut bench = settled_leader(16);
    bench.disk().eager = false;
    bench.send(ALICE, &[Request::Submit(submit(1, b"on no disk"))]);
    bench.run_turns(20, &[TWO, THREE]);
    bench.lane.drain();
    let asked = bench.run_turns(60, &[TWO, THREE]);
    assert!(!asked.is_empty(), "first it transfers leadership");
    assert_eq!(role(&bench), Role::Follower);
}

/// A regression test: one shard that could not commit kept all shards on the node until the end of the drain.
#[test]
fn stopping_node_steps_down_if_its_followers_cannot_write() {
    for (fitness, expected) in [(Fitness::Impaired, Role::Follower), (Fitness::Fit, Role::Leader)] {
        let mut bench = settled_leader(16);
        let written = bench.lane.status(ShardId(0)).unwrap().last.index;
        bench.send(ALICE, &[Request::Submit(submit(1, b"on no follower's disk"))]);
        bench.turn().unwrap();
        bench.lane.drain();
        // The leader waits six election timeouts for its followers, and one more for a successor.
        for (timeouts, expected) in [(6, Role::Leader), (2, expected)] {
            let until = bench.clock.now().plus(timeouts * bench.lane.context.options.election_timeout);
            while bench.clock.now() < until {
                turn_with_stuck_followers(&mut bench, written, fitness);
            }
            assert_eq!(role(&bench), expected, "{fitness:?}");
        }
        assert_eq!(bench.received(ALICE), [], "the submit may still commit");
    }
}

#[test]
fn leadership_does_not_return_to_a_stopping_node() {
    let mut follower = Bench::with_voters(3, 16);
    let report = |bench: &mut Bench| {
        bench.deliver(TWO, &append(Term(1), EntryId::default(), 0, 0), &[]);
        bench.take_turns(4);
        bench.sent_acks().first().expect("a follower answers its leader").1.fitness()
    };
    assert_eq!(report(&mut follower), Fitness::Fit);
    follower.lane.drain();
    assert_eq!(report(&mut follower), Fitness::Stalled);

    let mut leader = settled_leader(16);
    for (fitness, outcome) in [(Fitness::Stalled, Outcome::Busy(BusyReason::Target)), (Fitness::Fit, Outcome::Accepted)]
    {
        leader.advance_clock(3 * TEN_MS);
        leader.turn().unwrap();
        leader.reply_with_fitness(&[TWO, THREE], fitness);
        leader.turn().unwrap();
        leader.send(ALICE, &[Request::Transfer { request: 1, shard: ShardId(0), to: TWO }]);
        leader.turn().unwrap();
        assert_eq!(leader.received(ALICE), [(1, outcome)]);
    }
}

#[test]
fn restarted_node_no_longer_counts_as_stopping() {
    let mut leader = settled_leader(16);
    leader.advance_clock(3 * TEN_MS);
    leader.turn().unwrap();
    leader.reply_with_fitness(&[TWO, THREE], Fitness::Stalled);
    for _ in 0..8 {
        leader.advance_clock(TEN_MS);
        leader.turn().unwrap();
        for (to, message) in leader.sent() {
            if let (TWO, Message::Append { term, previous, round, .. }) = (to, message) {
                let hint = EntryId::default();
                leader.deliver(TWO, &Message::AppendRejected { term, rejected: previous.index, hint, round }, &[]);
            }
        }
    }
    let followers = Vec::from_iter(leader.lane.shards[0].raft.followers().map(|(node, _, fitness)| (node, fitness)));
    assert_eq!(followers, [(TWO, Fitness::Impaired), (THREE, Fitness::Stalled)]);
}

#[test]
fn draining_node_commits_accepted_submits_after_its_disk_has_recovered() {
    let mut bench = Bench::new();
    bench.disk().eager = false;
    bench.send(ALICE, &[Request::Submit(submit(1, b"late"))]);
    bench.turn().unwrap();
    bench.lane.drain();
    bench.run_turns(60, &[]);
    assert_eq!(bench.received(ALICE), []);
    bench.disk().eager = true;
    bench.run_turns(4, &[]);
    assert!(matches!(bench.received(ALICE)[..], [(1, Outcome::Committed { .. }), (0, Outcome::Stopping)]));
}

/// If all disks are equally slow, leadership would wander between them forever.
#[test]
fn leader_keeps_leadership_if_all_disks_are_equally_slow() {
    let mut bench = settled_leader(16);
    bench.disk().eager = false;
    bench.send(ALICE, &[Request::Submit(submit(1, b"on no disk"))]);
    bench.turn().unwrap();
    let appends = bench.sent();
    let last = bench.lane.status(ShardId(0)).unwrap().last;
    assert!(appends.iter().any(|(_, message)| matches!(message, Message::Append { count: 1, .. })));
    for _ in 0..60 {
        bench.advance_clock(TEN_MS);
        bench.turn().unwrap();
        for (to, message) in bench.sent() {
            // Both followers are alive, and neither has written the last entry.
            let Message::Append { term, round, .. } = message else { panic!("{message:?}") };
            let ack = Ack::received(term, last.index.previous(), round);
            bench.deliver(to, &Message::AppendAccepted(ack), &[]);
        }
    }
    assert_eq!(role(&bench), Role::Leader);
}

#[test]
fn leader_with_full_log_redirects_clients_to_node_with_room() {
    let payload = vec![7; ENTRY_PAYLOAD_BYTES_MAX];
    // On a busy machine followers are often silent for some heartbeats.
    let cases = [(Fitness::Fit, 0, true), (Fitness::Fit, 8, true), (Fitness::Impaired, 0, false)];
    for (fitness, silent_turns, has_successor) in cases {
        let mut bench = settled_leader(2);
        let mut asked = Vec::new();
        let rejection = (1..=20).find_map(|request| {
            for _ in 0..silent_turns {
                bench.advance_clock(TEN_MS);
                bench.turn().unwrap();
            }
            asked.extend(
                bench.sent().into_iter().filter(|(_, it)| matches!(it, Message::TimeoutNow { .. })).map(|(to, _)| to),
            );
            bench.send(ALICE, &[Request::Submit(submit(request, &payload))]);
            for _ in 0..10 {
                bench.advance_clock(TEN_MS / 10);
                bench.turn().unwrap();
                asked.extend(bench.reply_with_fitness(&[TWO, THREE], fitness));
            }
            let [(_, outcome)] = bench.received(ALICE)[..] else { panic!("{request} has one answer") };
            (!matches!(outcome, Outcome::Committed { .. })).then_some(outcome)
        });
        if has_successor {
            assert_eq!(rejection, Some(Outcome::NotLeader { leader: asked.first().copied() }));
        } else {
            assert_eq!((rejection, asked), (Some(Outcome::LogFull), vec![]), "no node has room");
        }
    }
}

/// A regression test: each node had room for a short record, so it counted as a successor for a leader without room for
/// a long one.
#[test]
fn follower_without_room_for_the_longest_entry_says_so_at_once() {
    let mut bench = Bench::with_voters(3, 2);
    let (term, payload) = (Term(1), vec![7; 300_000]);
    let mut fitness = Fitness::Fit;
    while bench.lane.context.log.room_for(ENTRY_PAYLOAD_BYTES_MAX) != Err(log::NoRoom::Full) {
        assert_eq!(fitness, Fitness::Fit);
        let last = bench.lane.status(ShardId(0)).unwrap().last;
        bench.deliver(TWO, &append(term, last, 1, 0), &entries(term, last.index.0 + 1, &[&payload]));
        bench.take_turns(4);
        let Some((_, Message::AppendAccepted(ack))) = bench.sent().pop() else { panic!("no acknowledgement") };
        fitness = ack.fitness();
    }
    assert_eq!((bench.lane.context.log.room_for(0), fitness), (Ok(()), Fitness::Impaired));
}

#[test]
fn full_leader_transfers_nothing_to_a_follower_that_lacks_its_last_entries() {
    let mut bench = settled_leader(2);
    let payload = vec![7; ENTRY_PAYLOAD_BYTES_MAX];
    for request in 1..=12 {
        bench.send(ALICE, &[Request::Submit(submit(request, &payload))]);
    }
    let replies = bench.run_and_receive(ALICE);
    assert_eq!(replies.last(), Some(&(12, Outcome::NotLeader { leader: None })));
    assert_eq!(bench.lane.shards[0].raft.transfer_target(), None);
}

#[test]
fn full_log_accepts_changes_of_the_catalog_in_a_bounded_reserve() {
    let mut bench = Bench::with_shards(1, 2, 2);
    bench.lane.reserve_shards(1..2);
    bench.run_turns(100, &[]);
    let payload = vec![7; 100_000];
    while bench.lane.context.log.room_for(payload.len()).is_ok() {
        bench.send(ALICE, &[Request::Submit(submit(1, &payload))]);
        bench.run_and_receive(ALICE);
    }
    let change = |payload| SubmitRequest { shard: ShardId(1), ..submit(2, payload) };
    let cx = &bench.lane.context;
    assert_eq!(cx.room_for_record(cx.class_of(&submit(2, &payload)), &submit(2, &payload)), Err(log::NoRoom::Full));
    assert_eq!(cx.room_for_record(cx.class_of(&change(&payload)), &change(&payload)), Ok(()));
    assert_eq!(cx.log.room_for_class(None, log::RecordClass::Catalog, 2 << 20), Err(log::NoRoom::Full));
}

#[test]
fn follower_reports_hung_disk_to_its_leader() {
    let mut bench = Bench::with_voters(3, 16);
    let term = Term(1);
    bench.deliver(TWO, &append(term, EntryId::default(), 1, 0), &entries(term, 1, &[b"first"]));
    bench.take_turns(8);
    bench.disk().eager = false;
    let first = EntryId { term, index: Index(1) };
    bench.deliver(TWO, &append(term, first, 1, 0), &entries(term, 2, &[b"second"]));
    let mut reported = Vec::new();
    for _ in 0..30 {
        bench.advance_clock(TEN_MS);
        bench.deliver(TWO, &append(term, first, 0, 0), &[]);
        bench.turn().unwrap();
        reported.extend(bench.sent_acks().iter().map(|(_, ack)| ack.fitness()));
    }
    assert_eq!((reported.first(), reported.last()), (Some(&Fitness::Fit), Some(&Fitness::Stalled)));
}

/// A regression test: with all cores overloaded, each new leader gave leadership away as soon as it could.
#[test]
fn overloaded_leaders_transfer_less_and_less_often() {
    let mut bench = settled_leader(16);
    let mut asked = Vec::new();
    for _ in 0..1000 {
        // A lane that gets its core sends heartbeats every 30 ms.
        bench.advance_clock(Duration::from_millis(65));
        asked.extend(bench.reply_from_peers());
        bench.turn().unwrap();
        bench.turn().unwrap();
    }
    // Each transfer is requested with every heartbeat until it is given up.
    assert!((1..=12).contains(&asked.len()), "{asked:?}");
    assert_eq!(role(&bench), Role::Leader);
}

fn report(bench: &Bench) -> HealthReport {
    bench.lane.health_reports().next().unwrap().1
}

#[test]
fn follower_is_behind_only_if_it_lacks_entries_for_a_second() {
    let mut bench = settled_leader(16);
    bench.send(ALICE, &[Request::Submit(submit(1, b"on two disks"))]);
    bench.run_turns(50, &[TWO]);
    assert!(matches!(bench.received(ALICE)[..], [(1, Outcome::Committed { .. })]));
    assert_eq!(report(&bench).behind, NodeSet::default());
    bench.run_turns(200, &[TWO]);
    assert_eq!(report(&bench).behind, NodeSet::from_iter([THREE]));
}

#[test]
fn leader_reports_commits_that_stall_although_its_followers_answer() {
    let mut bench = settled_leader(16);
    let written = bench.lane.status(ShardId(0)).unwrap().last.index;
    bench.send(ALICE, &[Request::Submit(submit(1, b"on no follower's disk"))]);
    for (turns, is_stalled) in [(250, false), (200, true)] {
        for _ in 0..turns {
            turn_with_stuck_followers(&mut bench, written, Fitness::Fit);
        }
        assert_eq!(report(&bench).has(Symptom::CommitStalled), is_stalled);
    }
    bench.run_turns(20, &[TWO, THREE]);
    assert!(!report(&bench).has(Symptom::CommitStalled));
}

/// Returns the successors that a leader of five voters asks. One follower writes, and these followers are full.
fn successors_beside(full: &[NodeId]) -> Vec<NodeId> {
    let mut bench = Bench::with_voters(5, 16).elected();
    let written = bench.lane.status(ShardId(0)).unwrap().last;
    bench.send(ALICE, &[Request::Submit(submit(1, b"on two of five disks"))]);
    let mut asked = Vec::new();
    for _ in 0..300 {
        for node in full {
            let ack = Ack::received(written.term, written.index, 0).with_fitness(Fitness::Impaired);
            bench.deliver(*node, &Message::AppendAccepted(ack), &[]);
        }
        bench.run_turns(1, &[TWO]);
        asked.push(bench.lane.shards[0].raft.transfer_target());
    }
    asked.dedup();
    asked.into_iter().flatten().collect()
}

#[test]
fn leader_whose_quorum_needs_a_full_follower_lets_another_node_try() {
    assert_eq!(successors_beside(&[THREE]), [TWO], "one trial, and then a long pause");
    assert_eq!(successors_beside(&[THREE, NodeId(4), NodeId(5)]), [], "no node can reach more voters with room");
}

#[test]
fn record_that_no_fit_node_would_accept_moves_no_leader() {
    let mut bench = settled_leader(16);
    let part = SubmitRequest { session: record::STATE_SESSION, serial: 1 << 30, ..submit(1, &[0; 32]) };
    bench.send(ALICE, &[Request::Submit(part)]);
    assert_eq!(bench.run_turns(10, &[TWO, THREE]), []);
    assert_eq!(bench.received(ALICE), [(1, Outcome::LogFull)]);
}

#[test]
fn leader_with_a_lost_log_commits_beside_fit_voters_and_transfers_leadership() {
    let mut bench = settled_leader(16);
    bench.lane.set_lost_log(true);
    bench.send(ALICE, &[Request::Submit(submit(1, b"on the other disks"))]);
    assert!(!bench.run_turns(10, &[TWO, THREE]).is_empty());
    assert!(matches!(bench.received(ALICE)[..], [(1, Outcome::Committed { .. })]));
}

#[test]
fn leader_with_a_lost_log_and_an_unfit_majority_rejects_records() {
    let mut bench = settled_leader(16);
    let last = bench.lane.status(ShardId(0)).unwrap().last;
    for _ in 0..10 {
        turn_with_stuck_followers(&mut bench, last.index, Fitness::Impaired);
    }
    bench.run_turns(5, &[TWO]);
    bench.lane.set_lost_log(true);
    let long = [part(2, b"first", 4), part(2, b"last", 0)].map(Request::Submit);
    bench.send(ALICE, &[Request::Submit(submit(1, b"short"))]);
    assert_eq!(bench.run_and_receive(ALICE), [(1, Outcome::Busy(BusyReason::Damaged))]);
    bench.send(BOB, &long);
    assert_eq!(bench.run_and_receive(BOB), [(2, Outcome::Busy(BusyReason::Damaged))]);
    assert_eq!(bench.lane.status(ShardId(0)).unwrap().last, last);
}
