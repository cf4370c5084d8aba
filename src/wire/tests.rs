#![allow(clippy::unwrap_used)]

use alloc::vec;
use alloc::vec::Vec;

use super::client::{
    BusyReason, Outcome, Reply, Request, ShardMembers, ShardStatus, StreamRequest, StreamStatus, SubmitRequest,
    decode_replies, decode_requests, for_each_reply,
};
use super::frame::{FrameBuilder, FrameKind, decode, frame_len};
use super::hello::{Extensions, Greeting, Hello, HelloError, Welcome};
use super::rdma_handshake::RdmaHandshake;
use super::settings::ClusterSettings;
use super::{DecodeError, incarnation, peer};
use crate::limits::*;
use crate::raft::message::{Ack, Grant};
use crate::raft::{Message, Role};
use crate::types::{random::Random, *};

fn id(index: u64, term: u64) -> EntryId {
    EntryId { term: Term(term), index: Index(index) }
}

fn messages() -> Vec<(ShardId, Message, Vec<u8>)> {
    let term = Term(9);
    let append = |previous, entries_term, count| Message::Append {
        term,
        previous,
        is_beginning: false,
        entries_term: Term(entries_term),
        count,
        commit: Index(41),
        round: 77,
        released: Index(if count == 0 { 40 } else { 0 }),
    };
    let list = [
        (Message::PreVote { term, last: id(5, 4) }, 0),
        (Message::PreVoteReply { term, granted: true }, 0),
        (Message::PreVoteReply { term: Term(0), granted: false }, 0),
        (Message::RequestVote { term, last: EntryId::default(), transfer: true }, 0),
        (Message::RequestVote { term, last: id(5, 4), transfer: false }, 0),
        (Message::VoteGranted(Grant::received(term)), 0),
        (Message::VoteRejected { term }, 0),
        (append(id(5, 4), 9, 0), 0),
        (append(id(5, 4), 4, 2), 136),
        (append(EntryId::default(), 1, 1), 64),
        (Message::AppendAccepted(Ack::received(term, Index(8), 3)), 0),
        (Message::AppendAccepted(Ack::received(term, Index(8), 3).with_spent_reserve()), 0),
        (Message::AppendRejected { term, rejected: Index(8), hint: id(2, 1), round: 6 }, 0),
        (Message::TimeoutNow { term }, 0),
    ];
    let body = |len: usize, seed: usize| (0..len).map(|at| (at * 7 + seed) as u8).collect();
    list.into_iter().enumerate().map(|(n, (message, len))| (ShardId(n as u32), message, body(len, n))).collect()
}

fn frame_of(kind: FrameKind, rows: &[([u8; 64], Vec<u8>)]) -> Vec<u8> {
    let mut builder = FrameBuilder::new(kind);
    for (row, body) in rows {
        assert!(builder.fits(body.len()));
        builder.push(row, body.len());
    }
    let mut frame = builder.finish().to_vec();
    rows.iter().for_each(|(_, body)| frame.extend_from_slice(body));
    frame
}

fn peer_frame() -> Vec<u8> {
    let rows: Vec<_> =
        messages().into_iter().map(|(shard, m, body)| (peer::encode(shard, &m, body.len()), body)).collect();
    frame_of(FrameKind::Peer, &rows)
}

fn submit(payload: &[u8]) -> SubmitRequest<'_> {
    SubmitRequest {
        request: 1,
        shard: ShardId(2),
        acks: Acks::Quorum,
        timestamp: Timestamp(u64::MAX),
        epoch: Epoch(4),
        session: 5,
        serial: 6,
        payload_crc: 7,
        more_bytes: 8,
        term: Term(9),
        payload: payload.into(),
    }
}

fn sample_requests() -> Vec<Request<'static>> {
    vec![
        Request::Submit(submit(b"x")),
        Request::Submit(SubmitRequest { acks: Acks::None, more_bytes: 0, ..submit(b"a record") }),
        Request::Submit(SubmitRequest { acks: Acks::Leader, session: 0, serial: 0, ..submit(b"another record") }),
        Request::Read { request: 2, shard: ShardId(1), from: Index(3), bytes_max: u32::MAX, wait: true },
        Request::Read { request: 3, shard: ShardId(1), from: Index(0), bytes_max: 0, wait: false },
        Request::Status { request: u64::MAX, shard: ShardId(SHARDS_MAX - 1) },
        Request::Transfer { request: 4, shard: ShardId(0), to: NodeId(3) },
        stream(StreamRequest::Register(ShardId(SHARDS_MAX - 1))),
        stream(StreamRequest::Advance(Stamp::new(Epoch(u32::MAX), Timestamp(u64::MAX)))),
        stream(StreamRequest::EndOfStream),
        stream(StreamRequest::EndOfEpoch(Epoch(4))),
        stream(StreamRequest::CutEpoch(Epoch(u32::MAX))),
        Request::Subscribe { request: 6, shard: ShardId(2) },
        Request::Release { request: 7, shard: ShardId(2), through: Index(41) },
        Request::Base { request: 8, shard: ShardId(2) },
        Request::Members { request: 9, shard: ShardId(2) },
        Request::SetMembers { request: 9, shard: ShardId(2), voters: NodeSet(u64::MAX), learners: NodeSet(1) },
        Request::OpenWriter { request: 10, shard: ShardId(2), generation: Epoch(7) },
        Request::Numbered(SubmitRequest { acks: Acks::None, session: 0, serial: 0, ..submit(b"numbered") }),
    ]
}

fn stream(command: StreamRequest) -> Request<'static> {
    Request::Stream { request: 5, shard: ShardId(0), command }
}

fn request_frame() -> Vec<u8> {
    let body = |it| if let Request::Submit(s) | Request::Numbered(s) = it { s.payload.to_vec() } else { Vec::new() };
    frame_of(FrameKind::Request, &sample_requests().into_iter().map(|it| (it.encode(), body(it))).collect::<Vec<_>>())
}

fn sample_outcomes() -> [Outcome; 20] {
    [
        Outcome::Committed { id: id(8, 2), timestamp: Timestamp(u64::MAX) },
        Outcome::NotLeader { leader: None },
        Outcome::NotLeader { leader: Some(NodeId(2)) },
        Outcome::Busy(BusyReason::Other),
        Outcome::Busy(BusyReason::Submits),
        Outcome::Busy(BusyReason::Reads),
        Outcome::Busy(BusyReason::LargeRecords),
        Outcome::Busy(BusyReason::Earlier),
        Outcome::Busy(BusyReason::Room),
        Outcome::Busy(BusyReason::Target),
        Outcome::LogFull,
        Outcome::Unknown,
        Outcome::Invalid,
        Outcome::Stopping,
        Outcome::Accepted,
        Outcome::Behind { last: Stamp::new(Epoch(u32::MAX), Timestamp(4)) },
        Outcome::Unregistered,
        Outcome::EpochClosed { open: Epoch(7) },
        Outcome::Compacted { first: Index(9) },
        Outcome::Forbidden,
    ]
}

fn sample_replies() -> Vec<Reply<'static>> {
    let mut list: Vec<_> =
        (0..).zip(sample_outcomes()).map(|(request, outcome)| Reply::Outcome { request, outcome }).collect();
    list.push(Reply::Records { request: 20, next: Index(4), commit: Index(9), records: &[5; 72] });
    list.push(Reply::Records { request: 21, next: Index(4), commit: Index(3), records: &[] });
    for role in [Role::Follower, Role::PreCandidate, Role::Candidate, Role::Leader] {
        let status = ShardStatus {
            shard: ShardId(6),
            role,
            term: Term(3),
            leader: (role == Role::Leader).then_some(NodeId(1)),
            last: id(7, 3),
            commit: Index(6),
            durable: Index(5),
            elections: u32::MAX,
            log_used_permille: 875,
        };
        list.push(Reply::Status { request: 22, status });
    }
    let members = ShardMembers {
        shard: ShardId(6),
        voters: NodeSet(u64::MAX),
        outgoing: NodeSet(1),
        target: NodeSet(u64::MAX - 1),
        learners: NodeSet(2),
        is_settled: true,
    };
    list.push(Reply::Members { request: 22, members });
    list.push(Reply::Members { request: 22, members: ShardMembers { is_settled: false, ..members } });
    list.push(Reply::ReadIndex { request: 23, index: Index(11) });
    let status = StreamStatus {
        shard: ShardId(6),
        role: Role::Leader,
        term: Term(3),
        leader: Some(NodeId(1)),
        epoch: Epoch(2),
        open: true,
        takes_records: true,
        closing: false,
        release_due: false,
        watermark: Stamp::new(Epoch(1), Timestamp(u64::MAX)),
        stands_at: Timestamp(5),
    };
    list.push(Reply::Stream { request: 24, status });
    // Each flag must have its own bit.
    let none = StreamStatus { open: false, takes_records: false, ..status };
    list.push(Reply::Stream { request: 24, status: none });
    list.push(Reply::Stream { request: 24, status: StreamStatus { open: true, ..none } });
    list.push(Reply::Stream { request: 24, status: StreamStatus { closing: true, ..none } });
    list.push(Reply::Stream { request: 24, status: StreamStatus { release_due: true, ..none } });
    list.push(Reply::Stream { request: 24, status: StreamStatus { takes_records: true, ..none } });
    let last = Stamp::new(Epoch(u32::MAX - 1), Timestamp(u64::MAX));
    list.push(Reply::EpochClosed { request: 24, shard: ShardId(6), last });
    list.push(Reply::GoAway);
    list
}

fn reply_frame() -> Vec<u8> {
    let rows: Vec<_> = sample_replies()
        .iter()
        .map(|reply| {
            let body = if let Reply::Records { records, .. } = reply { records.to_vec() } else { Vec::new() };
            (reply.encode(body.len()), body)
        })
        .collect();
    frame_of(FrameKind::Reply, &rows)
}

fn greetings() -> Vec<Greeting> {
    let incarnation = Incarnation { number: u32::MAX, run: u64::MAX };
    let extensions = Extensions { incarnation, settings: 7, shape: 9, ..Extensions::CLIENT };
    let expected = ClusterSettings::new((1..=10).map(NodeId), SHARDS_MAX, true);
    let hello = Hello {
        cluster: ClusterId(u64::MAX),
        node: Some(NodeId(3)),
        store: StoreId(4),
        to: Some(NodeId(u32::MAX)),
        lane: LaneId(1),
        lanes: 2,
        extensions,
    };
    let client = Hello { node: None, store: StoreId(0), to: None, ..hello };
    vec![
        Greeting::Hello(hello),
        Greeting::Hello(client),
        Greeting::Hello(Hello { lanes: 0, lane: LaneId(LANES_MAX - 1), ..client }),
        Greeting::Welcome(Welcome {
            node: NodeId(u32::MAX),
            store: StoreId(1),
            lane: LaneId(0),
            lanes: 1,
            shards: SHARDS_MAX,
            extensions: Extensions::CLIENT,
        }),
        Greeting::Reject(HelloError::Cluster { expected: ClusterId(0), found: ClusterId(2) }),
        Greeting::Reject(HelloError::Lanes { expected: 1, found: 2 }),
        Greeting::Reject(HelloError::Lane { expected: LaneId(1), found: LaneId(2) }),
        Greeting::Reject(HelloError::UnknownNode { found: NodeId(2) }),
        Greeting::Reject(HelloError::Store { expected: StoreId(1), found: StoreId(2) }),
        Greeting::Reject(HelloError::TooManyClients),
        Greeting::Reject(HelloError::WrongNode { expected: NodeId(3), found: NodeId(u32::MAX) }),
        Greeting::Reject(HelloError::Settings { expected, found: u32::MAX }),
        Greeting::Reject(HelloError::RolledBack { expected: 2, found: 1 }),
        Greeting::Reject(HelloError::AlreadyRunning),
        Greeting::Reject(HelloError::Version { expected: (2, 3), found: (1, 1) }),
    ]
}

const RAISED: Incarnation = Incarnation { number: 7, run: 0x0102_0304_0506_0708 };

/// Decodes the same bytes with every decoder. Returns the number of decoded messages.
fn decode_all(bytes: &[u8]) -> Result<usize, DecodeError> {
    let results = [
        Greeting::decode(bytes).map(|_| 1),
        peer::decode(bytes).map(Iterator::count),
        decode_requests(bytes).map(Iterator::count),
        decode_replies(bytes).map(Iterator::count),
        incarnation::decode(bytes).map(|_| 1),
    ];
    assert!(results.iter().filter(|r| r.is_ok()).count() <= 1, "one frame has one meaning");
    let mut shown = 0;
    let in_one_pass = for_each_reply(bytes, |_| shown += 1);
    assert_eq!(in_one_pass.map(|()| shown), results[3], "both decoders of replies agree");
    results.into_iter().reduce(Result::or).unwrap()
}

fn samples() -> Vec<Vec<u8>> {
    let mut all: Vec<Vec<u8>> = greetings().iter().map(|g| g.encode().to_vec()).collect();
    all.extend([peer_frame(), request_frame(), reply_frame(), incarnation::encode(RAISED).to_vec()]);
    all
}

#[test]
fn peer_messages_round_trip() {
    let frame = peer_frame();
    assert_eq!(frame_len(frame.first_chunk().unwrap()), Ok(frame.len()));
    let back: Vec<_> = peer::decode(&frame).unwrap().map(|(s, m, body)| (s, m, body.to_vec())).collect();
    assert_eq!(back, messages());
    // Receive buffers have no alignment, so every offset must decode.
    for shift in 1..8 {
        let mut shifted = vec![0; shift];
        shifted.extend_from_slice(&frame);
        assert_eq!(peer::decode(&shifted[shift..]).unwrap().count(), messages().len());
    }
}

#[test]
fn requests_replies_and_greetings_round_trip() {
    assert_eq!(decode_requests(&request_frame()).unwrap().collect::<Vec<_>>(), sample_requests());
    assert_eq!(decode_replies(&reply_frame()).unwrap().collect::<Vec<_>>(), sample_replies());
    for greeting in greetings() {
        assert_eq!(Greeting::decode(&greeting.encode()), Ok(greeting));
    }
}

#[test]
fn for_each_reply_stops_at_the_first_malformed_reply() {
    let mut shown = Vec::new();
    let frame = reply_frame();
    assert_eq!(for_each_reply(&frame, |reply| shown.push(reply)), Ok(()));
    assert_eq!(shown, sample_replies());
    let rows: Vec<_> =
        (0..3).map(|request| Reply::Outcome { request, outcome: Outcome::Busy(BusyReason::Other) }).collect();
    let mut frame = frame_of(FrameKind::Reply, &rows.iter().map(|row| (row.encode(0), Vec::new())).collect::<Vec<_>>());
    // Corrupts the last row's code.
    frame[32 + 2 * 64 + 1] = 99;
    reseal(&mut frame);
    assert!(decode_replies(&frame).is_err());
    let mut shown = Vec::new();
    let wrong = for_each_reply(&frame, |reply| shown.push(reply));
    assert_eq!((wrong, &shown[..]), (Err(DecodeError::Field("outcome")), &rows[..2]));
}

#[test]
fn encoded_bytes_match_the_documented_layout() {
    let frame = Greeting::Reject(HelloError::Lanes { expected: 1, found: 2 }).encode();
    let mut expected = [0u8; 96];
    expected[..4].copy_from_slice(b"PLM1");
    (expected[4], expected[8], expected[9], expected[10]) = (96, 3, 1, 1);
    (expected[32], expected[40], expected[48]) = (2, 1, 2);
    let crc = crc32c_append(crc32c(&expected[..28]), &expected[32..]);
    expected[28..32].copy_from_slice(&crc.to_le_bytes());
    assert_eq!(frame, expected);

    let frame = incarnation::encode(RAISED);
    assert_eq!((frame[8], &frame[32..45]), (10, &[8, 7, 6, 5, 4, 3, 2, 1, 7, 0, 0, 0, 0][..]));
    assert_eq!(incarnation::decode(&frame), Ok(RAISED));
}

#[test]
fn a_frame_cut_off_anywhere_or_followed_by_anything_is_rejected() {
    for frame in samples() {
        assert!(decode_all(&frame).unwrap() > 0);
        for len in 0..frame.len() {
            assert!(decode_all(&frame[..len]).is_err(), "{len} of {} bytes", frame.len());
        }
        let mut longer = frame.clone();
        longer.push(0);
        assert_eq!(decode(&longer), Err(DecodeError::Truncated));
    }
}

#[test]
fn flipped_bits_in_header_or_table_are_detected() {
    for frame in samples() {
        let covered = frame.len() - decode(&frame).unwrap().2.len();
        for bit in 0..frame.len() * 8 {
            let mut flipped = frame.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            let result = decode_all(&flipped);
            assert_eq!(result.is_err(), bit / 8 < covered, "bit {bit}: {result:?}");
        }
    }
}

/// Corrects the frame's length and checksum, so that decoders reach the fields inside.
fn reseal(frame: &mut [u8]) {
    let len = frame.len() as u32;
    frame[4..8].copy_from_slice(&len.to_le_bytes());
    let count = u16::from_le_bytes([frame[10], frame[11]]) as usize;
    let end = (32 + 64 * count).min(frame.len());
    let crc = crc32c_append(crc32c(&frame[..28]), &frame[32..end]);
    frame[28..32].copy_from_slice(&crc.to_le_bytes());
}

#[test]
fn random_bytes_are_rejected() {
    let mut random = Random::new(0x9e37_79b9_7f4a_7c15);
    let mut bytes = [0u8; 256];
    for _ in 0..100_000 {
        let len = random.below(bytes.len() as u64 + 1) as usize;
        bytes[..len].iter_mut().for_each(|byte| *byte = random.draw() as u8);
        assert!(decode_all(&bytes[..len]).is_err());
        if len >= 32 {
            bytes[..4].copy_from_slice(b"PLM1");
            bytes[9] = 1;
            let _ = frame_len(bytes.first_chunk().unwrap());
        }
    }
}

#[test]
fn forged_frames_are_rejected_or_canonical() {
    let mut random = Random::new(0x2545_f491_4f6c_dd1d);
    let samples = samples();
    let (mut rejected, mut accepted) = (0, 0);
    for _ in 0..100_000 {
        let mut frame = random.pick(&samples).clone();
        for _ in 0..=random.below(3) {
            let at = random.below(frame.len() as u64) as usize;
            // Small changes and extremes: lengths and counts are the most dangerous fields.
            frame[at] = match random.below(4) {
                0 => 0xff,
                1 => 0,
                2 => frame[at] ^ 1 << random.below(8),
                _ => random.draw() as u8,
            };
        }
        reseal(&mut frame);
        match decode_all(&frame) {
            Ok(_) => {
                accepted += 1;
                assert_canonical(&frame);
            }
            Err(_) => rejected += 1,
        }
    }
    assert!(rejected > 10_000 && accepted > 10_000, "{rejected} rejected, {accepted} accepted");
}

fn assert_canonical(frame: &[u8]) {
    let (kind, table, _) = decode(frame).unwrap();
    let rows: Vec<[u8; 64]> = match kind {
        FrameKind::Hello | FrameKind::Welcome | FrameKind::Reject => {
            // Readers ignore reserved bytes, so several frames have the same meaning.
            let greeting = Greeting::decode(frame).unwrap();
            assert_eq!(Greeting::decode(&greeting.encode()), Ok(greeting));
            return;
        }
        FrameKind::RdmaHandshake => {
            assert_eq!(RdmaHandshake::decode(frame).unwrap().encode(), frame);
            return;
        }
        FrameKind::Incarnation => vec![*incarnation::encode(incarnation::decode(frame).unwrap()).last_chunk().unwrap()],
        FrameKind::Peer => peer::decode(frame).unwrap().map(|(s, m, body)| peer::encode(s, &m, body.len())).collect(),
        FrameKind::Request => decode_requests(frame).unwrap().map(|r| r.encode()).collect(),
        FrameKind::Reply => decode_replies(frame)
            .unwrap()
            .map(|r| r.encode(if let Reply::Records { records, .. } = r { records.len() } else { 0 }))
            .collect(),
        _ => return,
    };
    assert_eq!(rows, table);
}

/// Returns the decoder's error for a frame of one row after `change`, with a valid checksum.
fn error_of(kind: FrameKind, row: [u8; 64], body: &[u8], change: impl Fn(&mut [u8])) -> DecodeError {
    let mut frame = frame_of(kind, &[(row, body.to_vec())]);
    assert_eq!(decode_all(&frame), Ok(1));
    change(&mut frame[32..96]);
    reseal(&mut frame);
    match kind {
        FrameKind::Peer => peer::decode(&frame).err(),
        FrameKind::Request => decode_requests(&frame).err(),
        FrameKind::Reply => decode_replies(&frame).err(),
        FrameKind::RdmaHandshake => RdmaHandshake::decode(&frame).err(),
        FrameKind::Incarnation => incarnation::decode(&frame).err(),
        FrameKind::Founding => crate::wire::founding::FoundingNote::decode(&frame).err(),
        FrameKind::Engine => super::engine::EngineMessage::decode(&frame).err(),
        FrameKind::Relay => super::relay::decode(&frame).err(),
        FrameKind::Repair => super::repair::RepairMessage::decode(&frame).err(),
        FrameKind::Heartbeat => crate::wire::heartbeat::Heartbeat::decode(&frame, 2).err(),
        FrameKind::PieceRequest | FrameKind::PieceReply | FrameKind::Level => unreachable!("tested in their own files"),
        FrameKind::Hello | FrameKind::Welcome | FrameKind::Reject => Greeting::decode(&frame).err(),
    }
    .unwrap()
}

#[test]
fn each_bound_of_an_append_is_kept() {
    let append = Message::Append {
        term: Term(9),
        previous: id(5, 4),
        is_beginning: false,
        entries_term: Term(6),
        count: 2,
        commit: Index(5),
        round: 0,
        released: Index::ZERO,
    };
    let row = peer::encode(ShardId(1), &append, 128);
    let error = |change: &dyn Fn(&mut [u8])| error_of(FrameKind::Peer, row, &[0; 128], change);
    let field = |name| DecodeError::Field(name);
    assert_eq!(error(&|row| row[0] = 11), field("message kind"));
    assert_eq!(error(&|row| row[1] = 1), field("flag"));
    assert_eq!(error(&|row| row[1] = 2), field("reserved"));
    assert_eq!(error(&|row| row[7] = 1), field("shard"));
    assert_eq!(error(&|row| row[15] = 0x80), field("term"));
    assert_eq!(error(&|row| row[23] = 0xff), field("index"));
    assert_eq!(error(&|row| row[24] = 0), field("entry_term"));
    assert_eq!(error(&|row| row[32] = 3), field("entries_term"));
    assert_eq!(error(&|row| row[32] = 10), field("entries_term"));
    assert_eq!(error(&|row| row[47] = 0x80), field("commit"));
    assert_eq!(error(&|row| row[56] = 0), field("count"));
    assert_eq!(error(&|row| (row[56], row[39]) = (0, 0x80)), field("released"));
    assert_eq!(error(&|row| row[56] = 3), field("count"));
    assert_eq!(error(&|row| row[60] = 0), field("count"));
    assert_eq!(error(&|row| row[60] = 132), field("body_bytes"));
    assert_eq!(error(&|row| row[63] = 1), field("body_bytes"));
    assert_eq!(error(&|row| row[60] = 136), DecodeError::Truncated);
    // No row accounts for the last bytes of the body.
    let mut frame = frame_of(FrameKind::Peer, &[(row, vec![0; 136])]);
    reseal(&mut frame);
    assert_eq!(peer::decode(&frame).err(), Some(DecodeError::Truncated));
}

#[test]
fn each_bound_of_a_submit_is_kept() {
    let row = Request::Submit(submit(b"12345678")).encode();
    let error = |change: &dyn Fn(&mut [u8])| error_of(FrameKind::Request, row, b"12345678", change);
    let number =
        |at: usize, value: usize| move |row: &mut [u8]| row[at..at + 4].copy_from_slice(&(value as u32).to_le_bytes());
    assert_eq!(error(&|row| row[0] = 99), DecodeError::Field("request kind"));
    assert_eq!(error(&|row| row[1] = 3), DecodeError::Field("acks"));
    assert_eq!(error(&|row| row[2] = 1), DecodeError::Field("reserved"));
    assert_eq!(error(&|row| row[63] = 0x80), DecodeError::Field("term"));
    assert_eq!(error(&number(4, SHARDS_MAX as usize)), DecodeError::Field("shard"));
    assert_eq!(error(&number(52, 0)), DecodeError::Field("body_bytes"));
    assert_eq!(error(&number(52, ENTRY_PAYLOAD_BYTES_MAX + 1)), DecodeError::Field("body_bytes"));
    assert_eq!(error(&number(52, ENTRY_PAYLOAD_BYTES_MAX)), DecodeError::Truncated);
    assert_eq!(error(&number(52, 7)), DecodeError::Truncated);
    assert_eq!(error(&number(48, RECORD_BYTES_MAX - 7)), DecodeError::Field("more_bytes"));
    let transfer = Request::Transfer { request: 4, shard: ShardId(0), to: NodeId(3) };
    let nobody = error_of(FrameKind::Request, transfer.encode(), &[], |row| row[40] = 0);
    assert_eq!(nobody, DecodeError::Field("to"));
}

#[test]
fn unused_fields_of_a_stream_request_must_be_zero() {
    let error = |command: StreamRequest, at: usize, byte: u8| {
        error_of(FrameKind::Request, stream(command).encode(), &[], |row| row[at] = byte)
    };
    let cut = StreamRequest::CutEpoch(Epoch(4));
    for flag in [0, 6, 255] {
        assert_eq!(error(cut, 1, flag), DecodeError::Field("stream request"));
    }
    // A cut has no timestamp, session, serial or body.
    for at in [2, 16, 24, 32, 44, 48, 52, 63] {
        assert_eq!(error(cut, at, 1), DecodeError::Field("reserved"), "byte {at}");
    }
    assert_eq!(error(StreamRequest::EndOfStream, 40, 1), DecodeError::Field("reserved"));
    // The end of a stream names no epoch.
    assert_eq!(error(cut, 1, 3), DecodeError::Field("reserved"));
    let register = StreamRequest::Register(ShardId(0));
    assert_eq!(error(register, 43, 1), DecodeError::Field("shard"));
}

#[test]
fn each_field_of_an_incarnation_is_checked() {
    let row = *incarnation::encode(RAISED).last_chunk().unwrap();
    let error = |change: &dyn Fn(&mut [u8])| error_of(FrameKind::Incarnation, row, &[], change);
    assert_eq!(error(&|row| row[8] = 0), DecodeError::Field("number"));
    assert_eq!(error(&|row| row[63] = 1), DecodeError::Field("reserved"));
}

#[test]
fn invalid_headers_are_rejected() {
    let good = greetings()[0].encode();
    let header = |at: usize, bytes: &[u8]| {
        let mut header: [u8; 32] = *good.first_chunk().unwrap();
        header[at..at + bytes.len()].copy_from_slice(bytes);
        frame_len(&header)
    };
    assert_eq!(header(0, b"HTTP"), Err(DecodeError::Magic(u32::from_le_bytes(*b"HTTP"))));
    assert_eq!(header(9, &[2]), Err(DecodeError::Version(2)));
    for len in [0, 95, FRAME_BYTES_MAX as u32 + 1, u32::MAX] {
        assert_eq!(header(4, &len.to_le_bytes()), Err(DecodeError::Length(len)));
    }
    assert_eq!(header(4, &(FRAME_BYTES_MAX as u32).to_le_bytes()), Ok(FRAME_BYTES_MAX));
    let resealed = |change: &dyn Fn(&mut [u8])| {
        let mut frame = good.to_vec();
        change(&mut frame);
        reseal(&mut frame);
        decode(&frame).err()
    };
    assert_eq!(resealed(&|frame| frame[8] = 255), Some(DecodeError::Field("kind")));
    assert_eq!(resealed(&|frame| frame[10] = 0), Some(DecodeError::Field("count")));
    assert_eq!(resealed(&|frame| frame[10] = 2), Some(DecodeError::Truncated));
    assert_eq!(resealed(&|frame| frame[11] = 5), Some(DecodeError::Field("count")));
    assert_eq!(resealed(&|frame| frame[27] = 1), Some(DecodeError::Field("reserved")));
}

#[test]
fn a_builder_fills_up_to_its_bounds_and_starts_again() {
    let row = peer::encode(ShardId(0), &Message::VoteRejected { term: Term(1) }, 0);
    let mut builder = FrameBuilder::new(FrameKind::Peer);
    assert!(builder.is_empty());
    for _ in 0..FRAME_MESSAGES_MAX {
        assert!(builder.fits(0));
        builder.push(&row, 0);
    }
    assert!(!builder.fits(0));
    let sealed = builder.finish().to_vec();
    assert_eq!(peer::decode(&sealed).unwrap().count(), FRAME_MESSAGES_MAX);
    builder.clear();
    assert!(builder.is_empty());
    assert!(builder.fits(FRAME_BYTES_MAX - 96) && !builder.fits(FRAME_BYTES_MAX - 95));
    assert!(!builder.fits(usize::MAX));
    builder.push(&row, 0);
    let one = builder.finish().to_vec();
    builder.push(&row, 0);
    assert_eq!(peer::decode(&one).unwrap().count(), 1);
    assert_eq!(peer::decode(builder.finish()).unwrap().count(), 2);
}
