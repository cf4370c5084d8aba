//! Fuzzes the decoder of every kind of frame.

use super::{TargetParts, any_message};
use crate::limits::FRAME_HEADER_BYTES;
use crate::log::record;
use crate::types::{Acks, Epoch, Index, ShardId, Term, Timestamp, crc32c, crc32c_append};
use crate::wire::client::{self, HealthReport, Reply, Request, SubmitRequest};
use crate::wire::frame::{self, FrameBuilder, FrameKind};
use crate::wire::{
    DecodeError, checkpoint, founding, heartbeat, hello, incarnation, peer, rdma_handshake, relay, repair,
};

pub(super) const PARTS: TargetParts =
    TargetParts { samples, repair: reseal, attempt: |input| try_frame(input).is_ok() };

fn frame_of(kind: FrameKind, row: &[u8; 64]) -> Vec<u8> {
    let mut frame = FrameBuilder::new(kind);
    frame.push(row, 0);
    frame.finish().to_vec()
}

fn samples() -> Vec<Vec<u8>> {
    let messages = (0..9).map(|kind| peer::encode(ShardId(1), &any_message(kind, |at| u64::from(at != 8)), 0));
    let read = Request::Read { request: 3, shard: ShardId(0), from: Index(1), bytes_max: 1, wait: true };
    let read = frame_of(FrameKind::Request, &read.encode());
    let reply = frame_of(FrameKind::Reply, &Reply::GoAway.encode(0));
    messages.map(|row| frame_of(FrameKind::Peer, &row)).chain([read, reply, writer_frame()]).collect()
}

/// Returns a frame that opens a writer and appends its first record.
fn writer_frame() -> Vec<u8> {
    let (shard, generation, payload) = (ShardId(1), Epoch(1), b"record");
    let first = SubmitRequest {
        request: 2,
        shard,
        acks: Acks::Quorum,
        timestamp: Timestamp(1),
        epoch: generation,
        session: 0,
        serial: 0,
        payload_crc: crc32c(payload),
        more_bytes: 0,
        term: Term(0),
        payload: payload[..].into(),
    };
    let mut frame = FrameBuilder::new(FrameKind::Request);
    frame.push(&Request::OpenWriter { request: 1, shard, generation }.encode(), 0);
    frame.push(&Request::Numbered(first).encode(), payload.len());
    [frame.finish(), payload].concat()
}

/// Corrects the length and the checksum of a frame.
fn reseal(bytes: &mut [u8]) {
    if bytes.len() < FRAME_HEADER_BYTES {
        return;
    }
    let len = bytes.len() as u32;
    bytes[4..8].copy_from_slice(&len.to_le_bytes());
    let count = usize::from(u16::from_le_bytes([bytes[10], bytes[11]]));
    let end = (FRAME_HEADER_BYTES + count * frame::ROW_BYTES).min(bytes.len());
    let crc = crc32c_append(crc32c(&bytes[..28]), &bytes[FRAME_HEADER_BYTES..end]);
    bytes[28..32].copy_from_slice(&crc.to_le_bytes());
}

fn try_frame(input: &[u8]) -> Result<(), DecodeError> {
    let (kind, table, body) = frame::decode(input)?;
    let head = &input[..input.len() - body.len()];
    match kind {
        FrameKind::Hello | FrameKind::Welcome | FrameKind::Reject => {
            // Greetings ignore reserved fields, so only their meaning must be the same.
            let greeting = hello::Greeting::decode(input)?;
            assert_eq!(hello::Greeting::decode(&greeting.encode()), Ok(greeting));
            assert!(!matches!(greeting, hello::Greeting::Reject(error) if error.to_string().is_empty()));
        }
        FrameKind::Peer => {
            let messages = peer::decode(input)?;
            for (row, (shard, message, records)) in table.iter().skip(messages.notes().count()).zip(messages) {
                assert_eq!(peer::encode(shard, &message, records.len()), *row);
                let _ = record::check_append(records, shard, Index(1));
            }
        }
        FrameKind::Request => {
            assert!(client::decode_requests(input)?.map(|request| request.encode()).eq(table.iter().copied()));
        }
        FrameKind::Reply => {
            assert_eq!(client::for_each_reply(input, |_| {}).is_ok(), client::decode_replies(input).is_ok());
            assert!(client::decode_replies(input)?.map(try_reply).eq(table.iter().copied()));
        }
        FrameKind::RdmaHandshake => assert_eq!(rdma_handshake::RdmaHandshake::decode(input)?.encode(), input),
        FrameKind::PieceRequest => assert_eq!(checkpoint::PieceRequest::decode(input)?.encode(), input),
        FrameKind::PieceReply => {
            let (file_bytes, piece) = checkpoint::decode_reply(input)?;
            assert_eq!((checkpoint::encode_reply(file_bytes, piece.len()).finish(), piece), (head, body));
        }
        FrameKind::Incarnation => assert_eq!(incarnation::encode(incarnation::decode(input)?), input),
        FrameKind::Founding => assert_eq!(founding::FoundingNote::decode(input)?.encode(), input),
        FrameKind::Level => {
            let note = crate::wire::level::LevelNote::decode(input)?;
            assert_eq!(crate::wire::level::LevelNote::decode(&note.encode()), Ok(note));
        }
        FrameKind::Heartbeat => {
            let found = heartbeat::Heartbeat::decode(input, 3).or_else(|_| heartbeat::Heartbeat::decode(input, 512))?;
            let set: Vec<u64> = found.words().collect();
            assert_eq!(heartbeat::Heartbeat::encode(&mut FrameBuilder::new(kind), found.is_answer, &set), input);
        }
        FrameKind::Engine => {
            let message = crate::wire::engine::EngineMessage::decode(input)?;
            assert_eq!(
                crate::wire::engine::EngineMessage::decode(&[&message.encode(), message.body()].concat()),
                Ok(message)
            );
        }
        FrameKind::Relay => assert_eq!(relay::encode(relay::decode(input)?), input),
        FrameKind::Repair => {
            let (mut again, record) = repair::RepairMessage::decode(input)?.encode();
            assert_eq!((again.finish(), record), (head, body));
        }
    }
    Ok(())
}

/// Decodes the body of a reply, and returns the reply's row.
fn try_reply(reply: Reply<'_>) -> [u8; 64] {
    match reply {
        Reply::Records { records, .. } => {
            // This reply also carries the answers that have no kind of their own.
            if let Ok(report) = HealthReport::decode(records) {
                assert_eq!(HealthReport::decode(&report.encode()), Ok(report));
            }
            #[cfg(feature = "node")]
            {
                use crate::types::ChangeStatus;
                assert!(ChangeStatus::decode(records).iter().all(|it| ChangeStatus::decode(&it.encode()) == Ok(*it)));
                assert!(client::decode_founding(records).iter().all(|id| client::encode_founding(*id) == records));
                client::relayed_messages(records).for_each(drop);
            }
            reply.encode(records.len())
        }
        Reply::Addresses { list, .. } => reply.encode(list.len()),
        Reply::Latencies { stages, .. } => {
            client::decode_latencies(stages).for_each(drop);
            reply.encode(stages.len())
        }
        _ => reply.encode(0),
    }
}
