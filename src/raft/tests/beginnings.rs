//! Logs that have dropped their first entries.

use std::vec;
use std::vec::Vec;

use super::super::message::{Ack, Grant};
use super::super::*;
use super::cluster::{ELECTION_TIMEOUT, HEARTBEAT};
use crate::raft::tests::entry;

/// Creates node 1 of three. Its log holds entries of term 3 from after `before` up to `last`.
fn node(before: EntryId, last: EntryId) -> Raft {
    let options = RaftOptions {
        id: NodeId(1),
        members: Members::of_voters([1, 2, 3].map(NodeId)),
        store_tag: 0,
        election_timeout: ELECTION_TIMEOUT,
        heartbeat: HEARTBEAT,
        commit_notice: COMMIT_NOTICE,
        seed: 1,
    };
    let vote = Durable::pretend(Vote { term: Term(3), candidate: None });
    let terms = if last == before { Vec::new() } else { vec![EntryId { index: before.index.next(), ..last }] };
    Raft::new(
        options,
        InitialState { vote, before, committed: before.index, last: Durable::pretend(last), terms },
        Time(0),
    )
}

fn step(raft: &mut Raft, now: Time, input: Input) -> Effects {
    let mut effects = Effects::default();
    raft.step(now, input, &mut effects);
    effects
}

fn from(id: u32, message: Message) -> Input {
    Input::Peer { from: NodeId(id), message }
}

/// An append of node 2, which leads term 3.
fn append(previous: EntryId, count: u32, is_beginning: bool, commit: u64) -> Message {
    Message::Append {
        term: Term(3),
        previous,
        is_beginning,
        entries_term: Term(3),
        count,
        commit: Index(commit),
        round: 0,
        released: Index::ZERO,
    }
}

#[test]
fn follower_without_dropped_entries_begins_where_its_leader_does() {
    let mut raft = node(entry(0, 0), entry(3, 10));
    let effects = step(&mut raft, Time(0), from(2, append(entry(3, 50), 0, true, 60)));
    assert_eq!((effects.restart_after, effects.messages.len()), (Some(entry(3, 50)), 0), "it is not durable yet");
    assert_eq!((raft.before(), raft.last(), raft.commit()), (entry(3, 50), entry(3, 50), Index(50)));
    // A late report about the old log proves nothing.
    assert_eq!(step(&mut raft, Time(0), Input::DurableLog(Durable::pretend(entry(3, 10)))).messages, []);
    let effects = step(&mut raft, Time(0), Input::DurableLog(Durable::pretend(entry(3, 50))));
    let [(to, Message::AppendAccepted(ack))] = effects.messages[..] else { panic!("{effects:?}") };
    assert_eq!((to, ack.matched()), (NodeId(2), Index(50)));
    let effects = step(&mut raft, Time(0), from(2, append(entry(3, 50), 2, false, 60)));
    assert_eq!(effects.append_plan, Some(AppendPlan { truncate_after: None, skip: 0, append: 2 }));
}

#[test]
fn follower_keeps_its_log_if_it_holds_the_beginning() {
    let mut raft = node(entry(3, 20), entry(3, 60));
    for previous in [entry(3, 10), entry(3, 20), entry(3, 50)] {
        let effects = step(&mut raft, Time(0), from(2, append(previous, 0, true, 50)));
        assert_eq!((effects.restart_after, raft.last()), (None, entry(3, 60)), "{previous}");
    }
    // Entries 11 to 20 are dropped, 21 to 60 are known, and five are new.
    let effects = step(&mut raft, Time(0), from(2, append(entry(3, 10), 55, false, 50)));
    assert_eq!(effects.append_plan, Some(AppendPlan { truncate_after: None, skip: 50, append: 5 }));
    assert_eq!(raft.contradictions(), 0);
}

#[test]
fn beginning_that_contradicts_committed_entries_is_dropped() {
    let mut raft = node(entry(0, 0), entry(3, 10));
    step(&mut raft, Time(0), from(2, append(entry(3, 10), 0, false, 10)));
    let effects = step(&mut raft, Time(0), from(2, append(entry(2, 9), 0, true, 10)));
    assert_eq!((effects.restart_after, raft.contradictions(), raft.last()), (None, 1, entry(3, 10)));
}

#[test]
fn leader_names_its_beginning_to_a_follower_that_is_behind_it() {
    let mut raft = node(entry(3, 50), entry(3, 60));
    let now = Time(0).plus(3 * ELECTION_TIMEOUT);
    step(&mut raft, now, Input::Tick);
    let effects = step(&mut raft, now, from(2, Message::PreVoteReply { term: Term(4), granted: true }));
    step(&mut raft, now, Input::DurableVote(Durable::pretend(effects.vote.expect("it votes for itself"))));
    let effects = step(&mut raft, now, from(2, Message::VoteGranted(Grant::received(Term(4)))));
    assert_eq!(effects.noop, Some(entry(4, 61)));

    let reject = Message::AppendRejected { term: Term(4), rejected: Index(60), hint: entry(1, 10), round: 0 };
    step(&mut raft, now, from(3, reject));
    let heartbeat = |raft: &mut Raft, at: Time| {
        let effects = step(raft, at, Input::Tick);
        let to_third = effects.messages.into_iter().find(|(to, _)| *to == NodeId(3));
        let Some((_, Message::Append { previous, is_beginning, .. })) = to_third else { panic!("no heartbeat") };
        (previous, is_beginning)
    };
    assert_eq!(heartbeat(&mut raft, now.plus(HEARTBEAT)), (entry(3, 50), true));
    step(&mut raft, now.plus(HEARTBEAT), from(3, Message::AppendAccepted(Ack::received(Term(4), Index(50), 0))));
    let next = heartbeat(&mut raft, now.plus(2 * HEARTBEAT));
    assert_eq!(next, (entry(3, 50), false), "the next entries follow from here on");
}

#[test]
fn append_across_the_base_with_a_lower_term_is_dropped() {
    let mut raft = node(entry(3, 50), entry(3, 50));
    let message = Message::Append {
        term: Term(3),
        previous: entry(1, 40),
        is_beginning: false,
        entries_term: Term(2),
        count: 20,
        commit: Index(50),
        round: 0,
        released: Index::ZERO,
    };
    let effects = step(&mut raft, Time(0), from(2, message));
    assert_eq!((effects.append_plan, raft.last()), (None, entry(3, 50)));
}

#[test]
fn new_node_follows_a_leader_of_ten_years() {
    let (term, index, round) = (Term(1 << 45), Index(1 << 52), 1 << 46);
    let previous = EntryId { term, index };
    let Message::Append { released, .. } = append(previous, 0, true, 0) else { unreachable!() };
    let base = |previous: EntryId, round| Message::Append {
        term,
        previous,
        is_beginning: true,
        entries_term: term,
        count: 0,
        commit: previous.index,
        round,
        released,
    };
    let mut raft = node(entry(0, 0), entry(0, 0));
    for absurd in [base(EntryId { term, index: Index(1 << 61) }, 0), base(previous, 1 << 61)] {
        assert_eq!(step(&mut raft, Time(0), from(2, absurd)).restart_after, None, "{absurd:?}");
    }
    assert_eq!(step(&mut raft, Time(0), from(2, base(previous, round))).restart_after, Some(previous));
}

/// Returns a node that has reported a loss, because its leader has another entry at the committed index 50.
fn node_with_a_lost_commit() -> Raft {
    let mut raft = node(entry(2, 50), entry(2, 60));
    let effects = step(&mut raft, Time(0), from(2, append(entry(3, 50), 0, false, 0)));
    assert!(effects.lost_commit.is_some());
    raft
}

#[test]
fn probe_with_a_later_term_among_the_dropped_entries_is_a_loss() {
    let mut raft = node(entry(2, 50), entry(2, 60));
    let effects = step(&mut raft, Time(0), from(2, append(entry(3, 10), 0, false, 0)));
    assert_eq!(effects.messages, []);
    assert_eq!(effects.lost_commit.map(|loss| loss.first), Some(Index(10)));
}

#[test]
fn append_with_a_later_term_among_the_dropped_entries_is_a_loss() {
    let mut raft = node(entry(2, 50), entry(2, 60));
    let effects = step(&mut raft, Time(0), from(2, append(entry(2, 10), 5, false, 0)));
    assert_eq!(effects.messages, []);
    assert_eq!(effects.lost_commit.map(|loss| loss.first), Some(Index(11)));
}

#[test]
fn base_does_not_replace_committed_entries_that_the_leader_lacks() {
    let mut raft = node_with_a_lost_commit();
    let effects = step(&mut raft, Time(0), from(2, append(entry(3, 90), 0, true, 90)));
    assert_eq!((effects.restart_after, raft.last()), (None, entry(2, 60)));
}

#[test]
fn reported_loss_ends_when_the_node_leads() {
    let mut raft = node_with_a_lost_commit();
    let now = Time(0).plus(3 * ELECTION_TIMEOUT);
    step(&mut raft, now, Input::Tick);
    let effects = step(&mut raft, now, from(3, Message::PreVoteReply { term: Term(4), granted: true }));
    step(&mut raft, now, Input::DurableVote(Durable::pretend(effects.vote.expect("it votes for itself"))));
    assert!(raft.lost_commit().is_some(), "the candidate may lose the election");
    step(&mut raft, now, from(3, Message::VoteGranted(Grant::received(Term(4)))));
    assert_eq!((raft.role(), raft.lost_commit()), (Role::Leader, None));
}

#[test]
fn reported_loss_ends_only_when_a_leader_has_the_entries() {
    let mut raft = node_with_a_lost_commit();
    for (previous, is_lost) in [(entry(2, 49), true), (entry(2, 50), false)] {
        let mut probe = append(previous, 0, false, 0);
        if let Message::Append { term, .. } = &mut probe {
            *term = Term(4);
        }
        step(&mut raft, Time(0), from(3, probe));
        assert_eq!(raft.lost_commit().is_some(), is_lost, "{previous:?}");
    }
}
