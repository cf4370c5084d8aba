//! Leases and confirmed reads. The simulator runs them with whole takeovers.

use super::trio::{HEARTBEAT, TIMEOUT, Trio};
use super::*;
use crate::lane::streams::engines;
use crate::limits::CLAIM_TIMESTAMP;
use crate::raft::Fitness;
use crate::types::{Epoch, Stamp, Timestamp};
use crate::wire::client::{LeaseRequest, StreamRequest};
use crate::wire::engine::{EngineMessage, EngineNote, EngineState};

const FIRST: ShardId = ShardId(0);

/// The leases of these tests have no report, so they need the last level.
fn trio() -> Trio {
    let mut trio = Trio::held_by(2);
    trio.serve_engines();
    trio
}

fn lease(is_lifeline: bool) -> Request<'static> {
    let note = EngineNote { state: EngineState::Leading, may_lead: true, ..EngineNote::default() };
    let lease = LeaseRequest {
        note,
        stream_shards: 1,
        timeout: 10 * TIMEOUT,
        patience: TIMEOUT,
        is_lifeline,
        ..LeaseRequest::default()
    };
    Request::Lease { request: 1, shard: FIRST, lease, report: b""[..].into() }
}

/// The state of the engine beside the leader, as a follower knows it.
fn state_at_follower(trio: &mut Trio) -> EngineState {
    trio.run_for(2 * HEARTBEAT);
    let lane = &trio.lanes[2];
    lane.context.survey_engines(&lane.shards[0].raft).state_of(NodeId(1))
}

#[test]
fn closed_lifeline_ends_the_lease_despite_a_late_renewal() {
    let mut trio = trio();
    let lifeline = [MockEvent::Opened(BOB), MockEvent::Request(BOB, lease(true).encode(), Vec::new())];
    trio.clients.0.borrow_mut().inbox.extend(lifeline);
    assert_eq!(state_at_follower(&mut trio), EngineState::Absent);
    trio.request(&lease(false), &[]);
    assert_eq!(state_at_follower(&mut trio), EngineState::Leading);

    trio.clients.0.borrow_mut().inbox.push_back(MockEvent::Closed(BOB));
    trio.request(&lease(false), &[]);
    assert_eq!(state_at_follower(&mut trio), EngineState::Absent);
    assert!(trio.leads_all(0), "no other engine could lead");
}

#[test]
fn two_crashes_without_a_lease_within_one_heartbeat_are_a_failure() {
    let mut trio = trio();
    trio.request(&lease(true), &[]);
    trio.run_for(HEARTBEAT);
    for has_failed in [false, true] {
        trio.clients.0.borrow_mut().inbox.extend([MockEvent::Opened(BOB), MockEvent::Closed(BOB)]);
        trio.clients.0.borrow_mut().unfinished_apply = Some([0, 3, 3, 0]);
        trio.lanes[0].turn().unwrap();
        let end = trio.lanes[0].context.engine_details().unfinished;
        assert_eq!((end.first(), end.has_failed()), (Stamp::new(Epoch(0), Timestamp(3)), has_failed));
    }
}

#[test]
fn request_of_a_follower_confirms_the_leader_only_in_its_term() {
    let mut trio = trio();
    trio.isolate(0);
    let status = trio.statuses(0).next().unwrap();
    let mut answer_to = |term| {
        let lane = &mut trio.lanes[0];
        engines::on_message(
            &mut lane.shards,
            &mut lane.context,
            NodeId(2),
            EngineMessage::Ask { shard: ShardId(0), token: 7, term },
        );
        lane.turn().unwrap();
        lane.link_mut().frames.outbox.drain(..).find_map(|(_, frame)| EngineMessage::decode(&frame).ok())
    };
    assert_eq!(answer_to(status.term), Some(EngineMessage::Answer { token: 7, index: Some(status.commit) }));
    assert_eq!(answer_to(Term(status.term.0 + 1)), None);
}

#[test]
fn engine_that_claims_after_its_patience_keeps_the_lead() {
    let mut trio = trio();
    let note = EngineNote { state: EngineState::Ready, may_lead: true, ..EngineNote::default() };
    let lease = LeaseRequest {
        note,
        stream_shards: 1,
        timeout: 10 * TIMEOUT,
        patience: TIMEOUT,
        is_lifeline: false,
        ..LeaseRequest::default()
    };
    trio.request(&Request::Lease { request: 1, shard: FIRST, lease, report: b""[..].into() }, &[]);
    trio.request(&Request::Stream { request: 2, shard: FIRST, command: StreamRequest::Register(FIRST) }, &[]);
    trio.run_for(2 * TIMEOUT);
    let command = StreamRequest::Advance(Stamp::new(Epoch(0), Timestamp(CLAIM_TIMESTAMP)));
    trio.request(&Request::Stream { request: 3, shard: FIRST, command }, &[]);
    trio.run_for(HEARTBEAT);

    let lane = &mut trio.lanes[0];
    engines::on_message(
        &mut lane.shards,
        &mut lane.context,
        NodeId(2),
        EngineMessage::Note { note, checkpoint: 0, progress: Default::default(), card: Default::default() },
    );
    lane.turn().unwrap();
    assert_eq!(lane.shards[0].raft.transfer_target(), None);
}

#[test]
fn node_that_is_cut_off_from_shard_0_offers_its_streams_to_each_voter() {
    let mut trio = trio();
    trio.request(&lease(false), &[]);
    trio.isolate(0);
    let mut homes = Vec::new();
    for _ in 0..23 {
        trio.run_for(TIMEOUT);
        homes.push(trio.lanes[0].context.engines.home);
    }
    homes.dedup();
    assert_eq!(homes, [None, Some(NodeId(2)), Some(NodeId(3))]);
}

#[test]
fn peers_learn_of_an_impaired_or_stalled_stream() {
    let mut trio = trio();
    let note = EngineNote { state: EngineState::Ready, may_lead: true, ..EngineNote::default() };
    let lease =
        LeaseRequest { note, stream_shards: 1, timeout: 10 * TIMEOUT, patience: TIMEOUT, ..LeaseRequest::default() };
    trio.request(&Request::Lease { request: 1, shard: FIRST, lease, report: b""[..].into() }, &[]);
    for (fitness, state) in [
        (Fitness::Impaired, EngineState::Ready),
        (Fitness::Stalled, EngineState::Behind),
        (Fitness::Fit, EngineState::Ready),
    ] {
        trio.lanes[0].shards[0].raft.set_fitness(fitness);
        assert_eq!(state_at_follower(&mut trio), state);
        assert_eq!(trio.lanes[2].context.engines.published.impaired.contains(NodeId(1)), fitness != Fitness::Fit);
    }
}

#[test]
fn remote_client_cannot_advance_the_stream_of_a_takeover() {
    let mut trio = trio();
    trio.request(&lease(false), &[]);
    trio.clients.0.borrow_mut().inbox.push_back(MockEvent::Opened(REMOTE));
    trio.run_for(TIMEOUT);
    trio.take_replies();
    let stamp = Stamp::new(Epoch(1), Timestamp(1000));
    let idle = Request::Idle { request: 2, shard: FIRST, stamp };
    let advance = Request::Stream { request: 2, shard: FIRST, command: StreamRequest::Advance(stamp) };
    for request in [idle, advance] {
        trio.clients.0.borrow_mut().inbox.push_back(MockEvent::Request(REMOTE, request.encode(), Vec::new()));
        trio.run_for(HEARTBEAT);
        let frames = trio.take_replies();
        let replies: Vec<_> = frames.iter().flat_map(|frame| decode_replies(frame).unwrap()).collect();
        assert_eq!(replies, [Reply::Outcome { request: 2, outcome: Outcome::Forbidden }], "{request:?}");
    }
}
