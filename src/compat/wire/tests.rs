#![allow(clippy::unwrap_used)]

use alloc::vec;

use super::*;
use crate::log::record::{self, RecordHeader, RecordKind};
use crate::log::tests::encode_record;
use crate::raft::Message;
use crate::raft::message::{Ack, Fitness};
use crate::types::{ClusterId, EntryId, Index, Members, Term};
use crate::wire::client::{BusyReason, Outcome, Reply, decode_replies};
use crate::wire::{frame, peer};

const SHARD: ShardId = ShardId(3);

fn frame_of(kind: FrameKind, row: [u8; 64], body: &[u8]) -> Vec<u8> {
    let mut head = FrameBuilder::new(kind);
    head.push(&row, body.len());
    [head.finish(), body].concat()
}

/// Returns the only row of a frame, and its body.
fn split(frame: &[u8]) -> ([u8; 64], &[u8]) {
    let (_, table, body) = frame::decode(frame).unwrap();
    assert_eq!(table.len(), 1);
    (table[0], body)
}

fn heartbeat(is_beginning: bool, released: u64) -> Message {
    let (term, previous) = (Term(7), EntryId { term: Term(5), index: Index(20) });
    let (commit, released) = (Index(20), Index(released));
    Message::Append { term, previous, is_beginning, entries_term: term, count: 0, commit, round: 1, released }
}

fn entry(index: u64, kind: RecordKind, payload: &[u8]) -> Vec<u8> {
    encode_record(RecordHeader { shard: SHARD.0, term: 2, index, kind: kind as u8, ..Default::default() }, payload)
}

fn records_reply(next: u64, records: &[u8]) -> Vec<u8> {
    let reply = Reply::Records { request: 9, next: Index(next), commit: Index(99), records: &[] };
    frame_of(FrameKind::Reply, reply.encode(records.len()), records)
}

/// Returns index and kind of the records in a reply, and the index that follows them.
fn read_reply(frame: &[u8]) -> (Vec<(u64, RecordKind)>, u64) {
    let Some(Reply::Records { records, next, .. }) = decode_replies(frame).unwrap().next() else {
        panic!("no records")
    };
    let headers = record::records(records).map(|record| record.unwrap().header);
    (headers.map(|header| (header.index, header.kind().unwrap())).collect(), next.0)
}

#[test]
fn legacy_hello_of_a_client_has_no_session_and_no_extensions() {
    let hello = Hello { store: StoreId(77), ..Hello::for_client(ClusterId(9), LaneId(1), 2) };
    let frame = Dialect::Legacy.hello(hello).encode();
    let mut expected = [0; 64];
    (expected[0], expected[20], expected[22]) = (9, 1, 2);
    assert_eq!(split(&frame).0, expected);
    let Ok(Greeting::Hello(decoded)) = Greeting::decode(&frame) else { panic!("no hello") };
    assert_eq!(Dialect::of(&decoded.extensions), Dialect::Legacy);
    assert_eq!(Dialect::of(&hello.extensions), Dialect::Current);
    assert_eq!(Dialect::Current.client_hello(hello), Greeting::Hello(hello).encode());
}

#[test]
fn heartbeat_for_a_legacy_peer_repeats_the_term_and_carries_no_base() {
    let plain = frame_of(FrameKind::Peer, peer::encode(SHARD, &heartbeat(false, 12), 0), &[]);
    let with_base = frame_of(FrameKind::Peer, peer::encode(SHARD, &heartbeat(true, 12), 64), &[1; 64]);
    for frame in [plain, with_base] {
        let translated = to_legacy_peer(&[&frame[..40], &frame[40..]]);
        let (row, body) = split(&translated);
        assert_eq!((row[1], &row[32..40], body), (0, &7_u64.to_le_bytes()[..], &[][..]));
    }
}

#[test]
fn heartbeat_of_a_legacy_peer_releases_nothing() {
    let frame = frame_of(FrameKind::Peer, peer::encode(SHARD, &heartbeat(false, 7), 0), &[]);
    let message = |dialect: Dialect| peer::decode(&dialect.read_peer_frame(&frame)).unwrap().next().unwrap().1;
    assert_eq!(message(Dialect::Legacy), heartbeat(false, 0));
    assert_eq!(message(Dialect::Current), heartbeat(false, 7));
}

#[test]
fn acknowledgement_for_a_legacy_peer_has_no_fitness() {
    let ack = Ack::received(Term(7), Index(20), 1);
    let encode = |ack| frame_of(FrameKind::Peer, peer::encode(SHARD, &Message::AppendAccepted(ack), 0), &[]);
    assert_eq!(to_legacy_peer(&[&encode(ack.with_fitness(Fitness::Stalled))]), encode(ack));
}

#[test]
fn legacy_client_gets_only_outcomes_that_it_knows() {
    let encode = |outcome| frame_of(FrameKind::Reply, Reply::Outcome { request: 9, outcome }.encode(0), &[]);
    for (outcome, expected) in [
        (Outcome::Busy(BusyReason::Submits), Outcome::Busy(BusyReason::Other)),
        (Outcome::Compacted { first: Index(5) }, Outcome::Invalid),
        (Outcome::Forbidden, Outcome::Invalid),
        (Outcome::LogFull, Outcome::LogFull),
    ] {
        assert_eq!(LegacyClient::default().translate(&[&encode(outcome)]), encode(expected));
    }
}

#[test]
fn legacy_client_reads_releases_and_members_as_no_ops() {
    let members = entry(3, RecordKind::Members, &[0; size_of::<Members>()]);
    let (first, last) = (entry(1, RecordKind::Data, b"a"), entry(4, RecordKind::Data, b"b"));
    let records = [first, entry(2, RecordKind::Release, &[]), members, last].concat();
    let translated = LegacyClient::default().translate(&[&records_reply(5, &records)]);
    let kinds = [RecordKind::Data, RecordKind::Noop, RecordKind::Noop, RecordKind::Data];
    assert_eq!(read_reply(&translated), ((1..).zip(kinds).collect(), 5));
}

#[test]
fn legacy_reader_passes_the_dropped_entries_of_leaders() {
    let answer = |from, next| {
        let read = Request::Read { request: 9, shard: SHARD, from: Index(from), bytes_max: 4096, wait: false };
        let mut client = LegacyClient::default();
        client.note_requests(&frame_of(FrameKind::Request, read.encode(), &[]));
        read_reply(&client.translate(&[&records_reply(next, &[])]))
    };
    assert_eq!(answer(1, 3), (vec![(1, RecordKind::Noop), (2, RecordKind::Noop)], 3));
    assert_eq!(answer(3, 3), (vec![], 3), "the end of the log");
    let (records, next) = answer(1, 1 << 40);
    assert!(!records.is_empty() && next == records.len() as u64 + 1, "a long gap takes several reads");
}
