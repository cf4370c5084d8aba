//! Messages that no correct peer sends. They change nothing, cause no panic and undo no commit.

use std::format;
use std::vec::Vec;

use super::super::message::{Ack, Grant};
use super::super::*;
use super::cluster::{Cluster, ELECTION_TIMEOUT, HEARTBEAT};
use crate::limits::{INDEX_MAX, READ_INDEXES_WAITING_MAX, TERM_JUMP_MAX, TERM_MAX, TERM_REACH};
use crate::raft::tests::entry;
use crate::types::random::Random;

fn append(term: u64, previous: EntryId, entries_term: u64, count: u32) -> Message {
    let (term, entries_term) = (Term(term), Term(entries_term));
    let (is_beginning, commit) = (false, Index(u64::MAX));
    Message::Append { term, previous, is_beginning, entries_term, count, commit, round: 1, released: Index::ZERO }
}

#[test]
fn invalid_messages_change_nothing() {
    let beyond = TERM_MAX + 1;
    let invalid = [
        Message::PreVote { term: Term(u64::MAX), last: entry(1, 1) },
        Message::PreVote { term: Term(0), last: entry(0, 0) },
        Message::PreVote { term: Term(2), last: entry(2, 1) },
        Message::PreVoteReply { term: Term(beyond), granted: false },
        Message::RequestVote { term: Term(beyond), last: entry(1, 1), transfer: true },
        Message::RequestVote { term: Term(3), last: entry(4, 1), transfer: true },
        Message::RequestVote { term: Term(3), last: entry(1, INDEX_MAX + 1), transfer: true },
        Message::RequestVote { term: Term(3), last: entry(1, 0), transfer: true },
        Message::VoteGranted(Grant::received(Term(u64::MAX))),
        Message::VoteRejected { term: Term(u64::MAX) },
        append(u64::MAX, entry(0, 0), 1, 1),
        append(1, entry(0, 1), 1, 1),
        append(1, entry(1, 0), 1, 1),
        append(2, entry(2, 1), 1, 1),
        append(2, entry(1, 1), 3, 1),
        append(2, entry(0, 0), 0, 1),
        append(2, entry(1, INDEX_MAX), 2, 1),
        append(2, entry(1, u64::MAX), 2, u32::MAX),
        Message::AppendAccepted(Ack::received(Term(1), Index(u64::MAX), 0)),
        Message::AppendAccepted(Ack::received(Term(u64::MAX), Index(1), 0)),
        Message::AppendRejected { term: Term(1), rejected: Index(u64::MAX), hint: entry(0, 0), round: 0 },
        Message::AppendRejected { term: Term(1), rejected: Index(1), hint: entry(1, u64::MAX), round: 0 },
        Message::TimeoutNow { term: Term(u64::MAX) },
    ];
    let mut cluster = Cluster::new(3, 5);
    cluster.run_for(ELECTION_TIMEOUT * 3);
    for id in 1..=3 {
        let now = cluster.now;
        let raft = cluster.nodes.get_mut(&id).unwrap().raft.as_mut().unwrap();
        let before = format!("{raft:?}");
        let mut effects = Effects::default();
        for message in invalid {
            for from in 0..=4 {
                raft.step(now, Input::Peer { from: NodeId(from), message }, &mut effects);
            }
            assert_eq!(format!("{raft:?}"), before, "{message:?}");
            assert_eq!(format!("{effects:?}"), format!("{:?}", Effects::default()), "{message:?}");
        }
    }
}

#[test]
fn messages_from_impossible_nodes_are_ignored() {
    let mut cluster = Cluster::new(3, 5);
    cluster.run_for(ELECTION_TIMEOUT * 3);
    let now = cluster.now;
    let raft = cluster.nodes.get_mut(&2).unwrap().raft.as_mut().unwrap();
    let before = format!("{raft:?}");
    let mut effects = Effects::default();
    for from in [0, 2, 65, u32::MAX] {
        for message in [
            Message::RequestVote { term: Term(9), last: entry(8, 100), transfer: true },
            append(9, entry(0, 0), 9, 1),
            Message::TimeoutNow { term: Term(9) },
            Message::VoteGranted(Grant::received(Term(9))),
        ] {
            raft.step(now, Input::Peer { from: NodeId(from), message }, &mut effects);
        }
    }
    assert_eq!(format!("{raft:?}"), before);
    assert!(effects.messages.is_empty() && effects.vote.is_none() && effects.append_plan.is_none());
}

#[test]
fn false_appends_do_not_undo_commits() {
    let mut cluster = Cluster::new(3, 5);
    cluster.run_for(ELECTION_TIMEOUT * 3);
    let now = cluster.now;
    let leader = *cluster.leaders.values().last().unwrap();
    let id = if leader == 1 { 2 } else { 1 };
    let raft = cluster.nodes.get_mut(&id).unwrap().raft.as_mut().unwrap();
    assert_eq!(raft.commit(), Index(1));
    let (last, mut effects) = (raft.last(), Effects::default());
    // A leader of a later term sends other entries in place of committed ones.
    raft.step(now, Input::Peer { from: NodeId(leader), message: append(9, entry(0, 0), 9, 5) }, &mut effects);
    assert_eq!((raft.last(), raft.commit(), effects.append_plan), (last, Index(1), None));
    assert_eq!(raft.contradictions(), 1);
    // A second leader appears in the same term.
    let other = 6 - leader - id;
    raft.step(now, Input::Peer { from: NodeId(other), message: append(9, last, 9, 5) }, &mut effects);
    assert_eq!((raft.last(), effects.append_plan, raft.leader()), (last, None, Some(NodeId(leader))));
    assert_eq!(raft.contradictions(), 2);
}

/// A full log could otherwise keep a superseded entry, and with it the segments that must make room (seed 3811).
#[test]
fn append_without_room_drops_only_what_it_replaces() {
    let mut cluster = Cluster::new(3, 5);
    cluster.run_for(ELECTION_TIMEOUT * 3);
    let (now, leader) = (cluster.now, *cluster.leaders.values().last().unwrap());
    let raft = cluster.nodes.get_mut(&(leader % 3 + 1)).unwrap().raft.as_mut().unwrap();
    let (last, from, mut effects) = (raft.last(), NodeId(leader), Effects::default());
    let append = |term, previous, count| {
        let (term, commit, round, released) = (Term(term), last.index, 1, Index::ZERO);
        Message::Append { term, previous, is_beginning: false, entries_term: term, count, commit, round, released }
    };
    raft.step(now, Input::Peer { from, message: append(9, last, 2) }, &mut effects);
    assert_eq!(raft.last(), entry(9, last.index.0 + 2));
    assert_eq!(raft.drop_conflicting(from, &append(9, last, 2)), None, "these entries agree");
    raft.step(now, Input::Peer { from, message: append(10, last, 0) }, &mut effects);
    assert_eq!(raft.drop_conflicting(from, &append(10, entry(0, 0), 1)), None, "these entries are committed");
    assert_eq!(raft.drop_conflicting(from, &append(10, last, 1)), Some(last.index));
    assert_eq!(raft.last(), last);
}

#[test]
fn one_message_with_an_absurd_term_does_not_end_elections() {
    let mut cluster = Cluster::new(3, 5);
    cluster.run_for(ELECTION_TIMEOUT * 3);
    let before = cluster.raft(1).unwrap().term();
    let term = Term(TERM_REACH + TERM_JUMP_MAX + 1);
    for message in [
        Message::VoteRejected { term },
        Message::PreVoteReply { term, granted: false },
        Message::RequestVote { term, last: entry(1, 1), transfer: true },
        Message::AppendRejected { term, rejected: Index(1), hint: entry(0, 0), round: 0 },
        append(TERM_MAX, entry(0, 0), 1, 0),
    ] {
        for (from, to) in [(1, 2), (2, 3), (3, 1)] {
            let now = cluster.now;
            let raft = cluster.nodes.get_mut(&to).unwrap().raft.as_mut().unwrap();
            let mut effects = Effects::default();
            raft.step(now, Input::Peer { from: NodeId(from), message }, &mut effects);
            assert_eq!((raft.term(), effects.contradicting), (before, Some(NodeId(from))), "{message:?}");
        }
    }
    cluster.is_rolled_back = true;
    let leader = *cluster.leaders.values().last().unwrap();
    cluster.crash(leader);
    cluster.run_for(ELECTION_TIMEOUT * 5);
    assert!(cluster.leaders.len() > 1, "another node is elected");
}

#[test]
fn lost_acknowledged_entries_are_reported_and_sent_again() {
    lose_acknowledged_entries(true);
}

#[test]
fn lost_acknowledged_entries_are_sent_again_after_a_power_loss_that_closes_no_link() {
    lose_acknowledged_entries(false);
}

fn lose_acknowledged_entries(closes_link: bool) {
    let mut cluster = Cluster::new(3, 5);
    cluster.run_for(ELECTION_TIMEOUT * 3);
    let leader = *cluster.leaders.values().last().unwrap();
    let follower = if leader == 1 { 2 } else { 1 };
    for _ in 0..5 {
        cluster.propose(leader, 100).unwrap();
    }
    cluster.run_for(ELECTION_TIMEOUT);
    assert_eq!(cluster.nodes[&follower].disk_log.len(), 6);
    cluster.is_rolled_back = true;
    cluster.nodes.get_mut(&follower).unwrap().disk_log.truncate(2);
    cluster.crash(follower);
    cluster.start(follower);
    if closes_link {
        cluster.step(leader, Input::PeerDown(NodeId(follower)));
    }
    cluster.run_for(ELECTION_TIMEOUT);
    let lacks = LostEntries { follower: NodeId(follower), acknowledged: Index(6), missing: Index(6) };
    assert_eq!(cluster.lost_entries, [lacks]);
    assert_eq!(cluster.nodes[&follower].disk_log, cluster.nodes[&leader].disk_log);
}

#[test]
fn replies_to_unsent_appends_are_ignored() {
    let mut cluster = Cluster::new(3, 5);
    cluster.run_for(ELECTION_TIMEOUT * 3);
    let now = cluster.now;
    let leader = *cluster.leaders.values().last().unwrap();
    let peer = NodeId(if leader == 1 { 2 } else { 1 });
    let raft = cluster.nodes.get_mut(&leader).unwrap().raft.as_mut().unwrap();
    let (term, commit, last) = (raft.term(), raft.commit(), raft.last().index);
    let known: Vec<(NodeId, Index)> = raft.progress().collect();
    let mut effects = Effects::default();
    for message in [
        Message::AppendAccepted(Ack::received(term, last.next(), 0)),
        Message::AppendAccepted(Ack::received(term, last, 1)),
        Message::AppendRejected { term, rejected: last, hint: entry(0, 0), round: 1 },
    ] {
        raft.step(now, Input::Peer { from: peer, message }, &mut effects);
    }
    assert_eq!(raft.contradictions(), 3);
    assert_eq!((raft.commit(), raft.progress().collect::<Vec<_>>()), (commit, known));
}

#[test]
fn waiting_reads_are_bounded() {
    let mut cluster = Cluster::new(3, 5);
    cluster.run_for(ELECTION_TIMEOUT * 3);
    let now = cluster.now;
    let leader = *cluster.leaders.values().last().unwrap();
    let raft = cluster.nodes.get_mut(&leader).unwrap().raft.as_mut().unwrap();
    let mut effects = Effects::default();
    for read in 0..=READ_INDEXES_WAITING_MAX as u64 {
        assert!(effects.reads_rejected.is_empty());
        raft.step(now, Input::ReadIndex(ReadId(read)), &mut effects);
    }
    assert_eq!(effects.reads_rejected, [ReadId(READ_INDEXES_WAITING_MAX as u64)]);
}

/// A log that yields one entry at a time, at any index.
struct AnyEntries;

impl Entries for AnyEntries {
    fn span(&mut self, _: Index, _: usize) -> Span {
        Span::Ready { count: 1, bytes: 100 }
    }
}

fn any_message(random: &mut Random, raft: &Raft) -> Message {
    let term = raft.term().0;
    let near = |random: &mut Random, value: u64| match random.draw() % 12 {
        0 => u64::MAX,
        1 => 1 << 62,
        2 => 0,
        3 => random.draw() % (value + 3),
        4 | 5 => value.saturating_add(1),
        6 => value.saturating_sub(1),
        _ => value,
    };
    let last = raft.last();
    let coin = random.draw().is_multiple_of(2);
    let any_term = Term(near(random, if coin { term } else { last.term.0 }));
    let any_index = Index(near(random, if coin { last.index.0 } else { raft.commit().0 }));
    let any_entry = EntryId { term: Term(near(random, last.term.0)), index: Index(near(random, last.index.0)) };
    let round = near(random, 1);
    match random.draw() % 9 {
        0 => Message::PreVote { term: any_term, last: any_entry },
        1 => Message::PreVoteReply { term: any_term, granted: random.draw().is_multiple_of(2) },
        2 => Message::RequestVote { term: any_term, last: any_entry, transfer: random.draw().is_multiple_of(2) },
        3 => Message::VoteGranted(Grant::received(any_term)),
        4 => Message::VoteRejected { term: any_term },
        5 => Message::AppendAccepted(Ack::received(any_term, any_index, round)),
        6 => Message::AppendRejected { term: any_term, rejected: any_index, hint: any_entry, round },
        7 => Message::TimeoutNow { term: any_term },
        _ => {
            let count = near(random, 2) as u32;
            let entries_term = Term(near(random, term));
            let is_beginning = count == 0 && random.draw().is_multiple_of(2);
            let (term, previous, commit) = (any_term, any_entry, any_index);
            Message::Append { term, previous, is_beginning, entries_term, count, commit, round, released: Index::ZERO }
        }
    }
}

#[test]
fn arbitrary_messages_never_panic() {
    let mut random = Random::new(0xf22);
    let (mut leaders, mut committed, mut contradictions) = (0, 0, 0);
    for round in 0..300 {
        let options = RaftOptions {
            id: NodeId(1),
            members: Members::of_voters((1..=1 + random.draw() as u32 % 4).map(NodeId)),
            store_tag: 0,
            election_timeout: ELECTION_TIMEOUT,
            heartbeat: HEARTBEAT,
            commit_notice: COMMIT_NOTICE,
            seed: round,
        };
        let recovered = InitialState {
            vote: Durable::pretend(Vote::default()),
            before: EntryId::default(),
            committed: Index::ZERO,
            last: Durable::pretend(EntryId::default()),
            terms: Vec::new(),
        };
        let mut now = Time(0);
        let mut raft = Raft::new(options, recovered, now);
        let mut effects = Effects::default();
        let (mut commit, mut commit_term) = (Index::ZERO, Term(0));
        for _ in 0..400 {
            let input = match random.draw() % 16 {
                0 => {
                    now = if random.draw().is_multiple_of(50) {
                        Time(now.0 / 2)
                    } else {
                        raft.next_wake().min(Time(1 << 60))
                    };
                    Input::Tick
                }
                1 => Input::PeerDown(NodeId(random.draw() as u32 % 6)),
                2 => Input::Transfer { to: NodeId(random.draw() as u32 % 6) },
                3 => Input::ReadIndex(ReadId(random.draw())),
                4 => Input::ReorderedReject {
                    from: NodeId(random.draw() as u32 % 6),
                    message: any_message(&mut random, &raft),
                },
                _ => Input::Peer { from: NodeId(random.draw() as u32 % 6), message: any_message(&mut random, &raft) },
            };
            raft.step(now, input, &mut effects);
            let _ = raft.propose();
            raft.replicate(now, &mut AnyEntries, &mut effects);
            if let Some(vote) = effects.vote.take().filter(|_| !random.draw().is_multiple_of(4)) {
                raft.step(now, Input::DurableVote(Durable::pretend(vote)), &mut effects);
            }
            if random.draw().is_multiple_of(3) {
                raft.step(now, Input::DurableLog(Durable::pretend(raft.last())), &mut effects);
            }
            effects.clear();
            assert!(raft.commit() >= commit && raft.commit() <= raft.last().index, "round {round}");
            let is_dropped = raft.before().index > commit;
            assert!(is_dropped || raft.term_at(commit) == Some(commit_term), "round {round}");
            (commit, commit_term) = (raft.commit(), raft.log.entry_id(raft.commit()).term);
            leaders += u64::from(raft.role() == Role::Leader);
        }
        committed += raft.commit().0;
        contradictions += raft.contradictions();
    }
    assert!(
        leaders > 1_000 && committed > 100 && contradictions > 20,
        "too little: {leaders} {committed} {contradictions}"
    );
}
