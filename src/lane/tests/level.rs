//! The level of three lanes, and the engines that it admits.

use super::trio::{TIMEOUT, Trio};
use super::*;
use crate::identity::FoundingState;
use crate::types::ClusterLevel::{self, Last, Own};
use crate::types::NodeSet;
use crate::types::StoreId;
use crate::wire::client::{LeaseReport, LeaseRequest, Symptom};
use crate::wire::hello::{Extensions, Versions};

fn change(trio: &mut Trio, node: usize, change: impl FnMut(&mut FoundingState)) {
    trio.lanes[node].context.with_founding(change);
}

fn levels_after_a_while(trio: &mut Trio) -> Vec<ClusterLevel> {
    trio.run_for(4 * TIMEOUT);
    trio.lanes.iter().map(|lane| lane.context.level.cluster).collect()
}

/// Renews the lease at the leader's node as a library would, and returns whether the node grants it.
fn is_granted(trio: &mut Trio, stream_shards: u32, level: u64) -> bool {
    let lease = LeaseRequest { stream_shards, timeout: 100 * TIMEOUT, ..LeaseRequest::default() };
    let report = LeaseReport { level, ..LeaseReport::default() };
    let body = bytemuck::bytes_of(&report);
    trio.request(&Request::Lease { request: 1, shard: ShardId(0), lease, report: body.into() }, body);
    trio.turn();
    let is_granted = matches!(decode_replies(&trio.take_replies()[0]).unwrap().next(), Some(Reply::Records { .. }));
    assert_eq!(trio.lanes[0].context.engines.lease.is_some(), is_granted);
    assert!(trio.lanes[0].health_reports().all(|(_, report)| report.has(Symptom::EngineRefused) != is_granted));
    is_granted
}

#[test]
fn hold_on_any_member_keeps_the_last_level() {
    for holder in [0, 2] {
        let mut trio = Trio::held_by(holder);
        assert_eq!(levels_after_a_while(&mut trio), [Last; 3]);
        change(&mut trio, holder, |state| state.saved.level.is_held = false);
        assert_eq!(levels_after_a_while(&mut trio), [Own; 3]);
    }
}

#[test]
fn hold_on_a_learner_keeps_the_last_level() {
    let mut trio = Trio::held_by(2);
    let voters = NodeSet::from_iter([NodeId(1), NodeId(2)]);
    let learners = NodeSet::from_iter([NodeId(3)]);
    trio.request(&Request::SetMembers { request: 1, shard: ShardId(0), voters, learners }, &[]);
    assert_eq!(levels_after_a_while(&mut trio), [Last; 3]);
    assert_eq!(trio.lanes[0].shards[0].raft.members().voters, voters);
}

#[test]
fn agreement_of_a_peer_ends_with_its_connection() {
    let mut trio = Trio::held_by(0);
    trio.run_for(2 * TIMEOUT);
    trio.isolate(2);
    trio.lanes[0].link_mut().frames.ended.push(NodeId(3));
    trio.turn();
    change(&mut trio, 0, |state| state.saved.level.is_held = false);
    assert_eq!(levels_after_a_while(&mut trio), [Last; 3]);
}

#[test]
fn peer_of_the_last_release_gets_no_note_and_keeps_the_level_until_it_is_upgraded() {
    let mut trio = Trio::held_by(0);
    let earlier = Extensions { versions: Versions { wire_max: Last as u8, ..Versions::OWN }, ..Extensions::CLIENT };
    change(&mut trio, 0, |state| state.connected(NodeId(3), StoreId(2), earlier));
    change(&mut trio, 0, |state| state.saved.level.is_held = false);
    trio.arrivals.clear();
    assert_eq!(levels_after_a_while(&mut trio), [Last; 3]);
    let notes_to = |to: usize| trio.arrivals.iter().any(|it| it.from == 0 && it.to == to && it.is_level_note);
    assert!(notes_to(1) && !notes_to(2));
    change(&mut trio, 0, |state| state.connected(NodeId(3), StoreId(2), Extensions::CLIENT));
    assert_eq!(levels_after_a_while(&mut trio), [Own; 3]);
}

#[test]
fn node_that_has_missed_the_rise_learns_of_it() {
    let mut trio = Trio::held_by(0);
    trio.run_for(2 * TIMEOUT);
    trio.isolate(2);
    change(&mut trio, 0, |state| state.saved.level.is_held = false);
    assert_eq!(levels_after_a_while(&mut trio), [Own, Own, Last]);
    trio.cuts.clear();
    assert_eq!(levels_after_a_while(&mut trio), [Own; 3]);
}

#[test]
fn leader_that_cannot_save_the_level_keeps_the_last_level_and_obeys_a_later_hold() {
    let mut trio = Trio::held_by(2);
    trio.lanes[0].context.observer.0.cannot_save = true;
    change(&mut trio, 2, |state| state.saved.level.is_held = false);
    assert_eq!(levels_after_a_while(&mut trio), [Last; 3]);
    change(&mut trio, 0, |state| assert_eq!(state.saved.level.cluster, Last, "greetings use this level"));

    change(&mut trio, 1, |state| state.saved.level.is_held = true);
    trio.run_for(TIMEOUT);
    trio.lanes[0].context.observer.0.cannot_save = false;
    assert_eq!(levels_after_a_while(&mut trio), [Last; 3]);
    change(&mut trio, 0, |state| assert_eq!(state.saved.level_to_save().cluster, Last));
    change(&mut trio, 1, |state| state.saved.level.is_held = false);
    assert_eq!(levels_after_a_while(&mut trio), [Own; 3]);
}

#[test]
fn engine_of_the_last_release_keeps_the_level_and_is_refused_after_the_rise() {
    let mut trio = Trio::held_by(2);
    trio.serve_engines();
    assert!(is_granted(&mut trio, 1, 0));
    change(&mut trio, 2, |state| state.saved.level.is_held = false);
    assert_eq!(levels_after_a_while(&mut trio), [Last; 3]);
    assert!(is_granted(&mut trio, 1, Own as u64));
    assert_eq!(levels_after_a_while(&mut trio), [Own; 3]);
    assert!(!is_granted(&mut trio, 1, 0));
    trio.submit(0, b"record");
    trio.turn();
    let reply = trio.take_replies().remove(0);
    assert!(matches!(decode_replies(&reply).unwrap().next(), Some(Reply::Outcome { outcome: Outcome::Forbidden, .. })));
}

#[test]
fn engine_of_the_last_release_cannot_be_forgotten_between_two_renewals() {
    let mut trio = Trio::held_by(2);
    trio.serve_engines();
    assert!(is_granted(&mut trio, 1, 0));
    change(&mut trio, 0, |state| state.saved.level.has_earlier_engine = false);
    change(&mut trio, 2, |state| state.saved.level.is_held = false);
    assert_eq!(levels_after_a_while(&mut trio), [Last; 3]);
}

#[test]
fn engine_before_the_last_release_is_refused_at_every_level() {
    let mut trio = Trio::held_by(0);
    trio.serve_engines();
    assert!(!is_granted(&mut trio, 0, 0));
}
