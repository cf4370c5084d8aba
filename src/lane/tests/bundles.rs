//! A lane of a cluster with bundles: the requests that it accepts, and its checks of a bundle.

use alloc::sync::Arc;

use super::*;
use crate::limits::{BUNDLE_SESSION, BUNDLED_LOG_VERSION, CLAIM_TIMESTAMP};
use crate::log::bundle::pack;
use crate::log::record::{FLAG_BUNDLE, FLAG_CONTINUES, FLAG_MORE};
use crate::types::Stamp;
use crate::watermark::table::WatermarkTable;
use crate::wire::client::StreamRequest;

const SHARD: ShardId = ShardId(0);

/// The number of declared streams.
const STREAMS: u32 = 8;

fn lane(has_bundles: bool) -> Bench {
    let mut bench = Bench::with_shards(1, 2, 16).elected();
    bench.lane.serve_engine(Arc::new(WatermarkTable::new(2).with_bundles(has_bundles)));
    bench.transport.0.borrow_mut().inbox.push_back(MockEvent::Opened(REMOTE));
    bench
}

fn declared() -> Bench {
    let mut bench = lane(true);
    assert!(is_committed(answer(&mut bench, ALICE, declaration(STREAMS))));
    bench
}

fn declaration(streams: u32) -> Request<'static> {
    Request::Declare { request: 1, shard: SHARD, streams }
}

fn command(command: StreamRequest) -> Request<'static> {
    Request::Stream { request: 1, shard: SHARD, command }
}

fn stamp(timestamp: u64) -> Stamp {
    Stamp::new(Epoch(0), Timestamp(timestamp))
}

/// Returns the submit of `count` packed transactions, of which the last has the timestamp `last`.
fn packed(last: u64, count: u64, payload: &[u8]) -> SubmitRequest<'_> {
    SubmitRequest { session: BUNDLE_SESSION, serial: count << 32, ..submit(last, payload) }
}

fn alone(timestamp: u64, stream: u32, payload: &[u8]) -> SubmitRequest<'_> {
    SubmitRequest { session: BUNDLE_SESSION, serial: stream.into(), ..submit(timestamp, payload) }
}

/// Returns the only outcome that these requests get.
#[track_caller]
fn answer_all(bench: &mut Bench, client: ClientId, requests: &[Request<'_>]) -> Outcome {
    bench.send(client, requests);
    let outcomes = bench.run_and_receive(client);
    assert_eq!(outcomes.len(), 1, "{outcomes:?}");
    outcomes[0].1
}

#[track_caller]
fn answer(bench: &mut Bench, client: ClientId, request: Request<'_>) -> Outcome {
    answer_all(bench, client, &[request])
}

#[track_caller]
fn send(bench: &mut Bench, submit: SubmitRequest<'_>) -> Outcome {
    answer(bench, ALICE, Request::Submit(submit))
}

#[track_caller]
fn send_in_parts(bench: &mut Bench, whole: SubmitRequest<'_>, payload: &[u8]) -> Outcome {
    let (first, second) = payload.split_at(payload.len() / 2);
    let parts = [(first, second.len()), (second, 0)].map(|(bytes, more_bytes)| {
        let part = part(whole.request, bytes, more_bytes);
        Request::Submit(SubmitRequest { session: whole.session, serial: whole.serial, ..part })
    });
    answer_all(bench, ALICE, &parts)
}

fn is_committed(outcome: Outcome) -> bool {
    matches!(outcome, Outcome::Committed { .. })
}

fn last(bench: &Bench) -> Index {
    bench.lane.status(SHARD).unwrap().last.index
}

#[test]
fn sound_bundles_commit_with_their_flag_and_move_the_watermark() {
    let mut bench = declared();
    let first = last(&bench).0 + 1;
    assert!(is_committed(send(&mut bench, packed(3, 2, &pack(&[(0, b"a"), (7, b"b")])))));
    assert!(is_committed(send(&mut bench, alone(4, 7, b"alone"))));
    assert!(is_committed(send_in_parts(&mut bench, alone(5, 2, b"in parts"), b"in parts")));
    let flags = [0, 1, 2, 3].map(|at| bench.lane.peek(SHARD, Index(first + at)).unwrap().flags);
    assert_eq!(flags, [0, 0, FLAG_MORE, FLAG_CONTINUES].map(|flags| flags | FLAG_BUNDLE));
    assert_eq!(bench.lane.context.streams.as_ref().unwrap().watermark, stamp(5));
}

#[test]
fn malformed_bundle_leaves_no_entry_and_holds_later_stamps_back() {
    let mut bench = declared();
    let before = last(&bench);
    let payload = pack(&[(0, b"a"), (1, b"b")]);
    let mut padded = payload.clone();
    padded[9] = 1;
    let malformed = [
        packed(3, 2, &payload[..31]),
        packed(3, 2, &padded),
        packed(3, 1, &payload),
        packed(3, 3, &payload),
        packed(0, 2, &payload),
        SubmitRequest { serial: 2 << 32 | 1, ..packed(3, 2, &payload) },
        SubmitRequest { payload_crc: 1, ..packed(3, 2, &payload) },
    ];
    for (at, bundle) in malformed.into_iter().enumerate() {
        assert_eq!(send(&mut bench, bundle), Outcome::Invalid, "bundle {at}");
    }
    assert_eq!(send(&mut bench, packed(5, 2, &payload)), Outcome::Busy(BusyReason::Earlier));
    assert_eq!(last(&bench), before);
    assert!(is_committed(send(&mut bench, packed(3, 2, &payload))));
    assert!(is_committed(send(&mut bench, packed(5, 2, &payload))));
}

#[test]
fn bundle_that_repeats_a_stamp_is_behind() {
    let mut bench = declared();
    let payload = pack(&[(0, b"a"), (1, b"b")]);
    assert!(is_committed(send(&mut bench, packed(3, 2, &payload))));
    for repeated in [packed(3, 2, &payload), packed(4, 2, &payload), alone(3, 0, b"b")] {
        assert_eq!(send(&mut bench, repeated), Outcome::Behind { last: stamp(3) });
    }
    assert!(is_committed(send(&mut bench, packed(5, 2, &payload))));
}

#[test]
fn bundle_needs_a_declaration_of_all_its_streams() {
    let payload = pack(&[(STREAMS, b"a"), (0, b"b")]);
    assert_eq!(send(&mut lane(true), packed(3, 2, &payload)), Outcome::Unregistered);
    let mut bench = declared();
    assert_eq!(send(&mut bench, packed(3, 2, &payload)), Outcome::Invalid);
    assert_eq!(send(&mut bench, alone(3, STREAMS, b"a")), Outcome::Invalid);
    assert_eq!(send_in_parts(&mut bench, alone(3, STREAMS, b"ab"), b"ab"), Outcome::Invalid);
    // A lower number takes no stream away.
    for streams in [STREAMS + 1, 1] {
        assert!(is_committed(answer(&mut bench, ALICE, declaration(streams))));
    }
    assert!(is_committed(send(&mut bench, packed(3, 2, &payload))));
}

#[test]
fn packed_bundle_in_parts_is_invalid() {
    let mut bench = declared();
    let before = last(&bench);
    // The first part alone would pass for the bundle.
    let payload = pack(&[(0, b"a"), (1, b"b")]);
    assert_eq!(send_in_parts(&mut bench, packed(2, 1, &payload), &payload), Outcome::Invalid);
    assert_eq!((last(&bench), bench.lane.context.large_records.len_bytes()), (before, 0));
}

#[test]
fn only_the_engine_beside_the_node_declares_claims_and_sends_bundles() {
    let mut bench = declared();
    let claim = command(StreamRequest::Advance(stamp(CLAIM_TIMESTAMP)));
    for request in [declaration(STREAMS), claim, Request::Submit(alone(2, 0, b"a"))] {
        assert_eq!(answer(&mut bench, REMOTE, request), Outcome::Forbidden, "{request:?}");
        assert!(is_committed(answer(&mut bench, ALICE, request)), "{request:?}");
    }
}

#[test]
fn cluster_with_bundles_has_no_raw_streams() {
    let mut bench = declared();
    let before = last(&bench);
    let forbidden = [
        Request::Submit(submit(2, b"a stamped record")),
        Request::Submit(SubmitRequest { shard: ShardId(1), ..submit(2, b"a stamped record") }),
        Request::Submit(SubmitRequest { shard: ShardId(1), ..alone(2, 0, b"a") }),
        Request::Declare { request: 1, shard: ShardId(1), streams: STREAMS },
        Request::Idle { request: 1, shard: SHARD, stamp: stamp(2) },
        command(StreamRequest::Register(SHARD)),
        command(StreamRequest::Register(ShardId(1))),
        command(StreamRequest::Advance(stamp(2))),
        command(StreamRequest::EndOfStream),
    ];
    for request in forbidden {
        assert_eq!(answer(&mut bench, ALICE, request), Outcome::Forbidden, "{request:?}");
    }
    assert_eq!(last(&bench), before);
    assert!(is_committed(send(&mut bench, submit(0, b"a record without a stamp"))));
    assert!(is_committed(answer(&mut bench, ALICE, command(StreamRequest::CutEpoch(Epoch(0))))));
}

#[test]
fn cluster_without_bundles_takes_none_and_keeps_its_version() {
    for mut bench in [lane(false), Bench::new()] {
        for request in [declaration(STREAMS), Request::Submit(alone(2, 0, b"a"))] {
            assert_eq!(answer(&mut bench, ALICE, request), Outcome::Forbidden, "{request:?}");
        }
        assert_eq!(bench.lane.context.log.writer().written_format(), 2);
    }
}

#[test]
fn log_of_a_cluster_with_bundles_has_their_version_and_no_writers() {
    let log = &lane(true).lane.context.log;
    assert_eq!((log.writer().written_format(), log.has_writers()), (BUNDLED_LOG_VERSION, false));
}
