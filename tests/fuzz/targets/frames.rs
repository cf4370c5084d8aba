//! Frames of every kind, and those that transfer a checkpoint. `src/wire` describes their fields.

use plimsoll::limits::FRAME_HEADER_BYTES;
use plimsoll::sim::fuzz::{Target, TargetParts};
use plimsoll::types::{Histogram, crc32c};
use plimsoll::wire::checkpoint::{PieceRequest, decode_reply, encode_reply};
use plimsoll::wire::client::{RecordStage, encode_latencies};
use plimsoll::wire::frame::{self, FrameBuilder, FrameKind, ROW_BYTES};
use plimsoll::wire::seal::{FrameKeys, SECRET_BYTES};

use super::records::{first_entry, repair_records};
use super::{set_word, word};

pub(super) const WIRE: TargetParts = TargetParts { samples, repair, attempt };

pub(super) const CHECKPOINT: TargetParts =
    TargetParts { samples: checkpoint_samples, repair: PLAIN.repair, attempt: try_checkpoint };

/// Decodes every kind of frame that is not sealed. Its repair ignores the body.
const PLAIN: TargetParts = Target::Wire.parts();

/// Requests whose answers have the checksum before the fields, and behind them.
const HEALTH_REQUEST: u32 = 1;
const WORDS_REQUEST: u32 = 2;

/// Returns a frame of one row, which begins with these words.
fn frame_of(kind: FrameKind, words: &[u64], body: &[u8]) -> Vec<u8> {
    let mut row = [0; ROW_BYTES];
    for (bytes, word) in row.chunks_mut(8).zip(words) {
        bytes.copy_from_slice(&word.to_le_bytes());
    }
    let mut head = FrameBuilder::new(kind);
    head.push(&row, body.len());
    let mut frame = [head.finish(), body].concat();
    repair(&mut frame);
    frame
}

fn reply_of(kind: u64, request: u32, body: &[u8]) -> Vec<u8> {
    frame_of(FrameKind::Reply, &[(body.len() as u64) << 32 | kind, request.into()], body)
}

fn samples() -> Vec<Vec<u8>> {
    let entry = first_entry();
    let mut samples = vec![
        frame_of(FrameKind::Hello, &[7, 9, 1 << 48 | 1, 2], &[]),
        frame_of(FrameKind::Welcome, &[9, 4 << 32 | 1, 1 << 16], &[]),
        frame_of(FrameKind::Reject, &[8, 3 << 40 | 4, 5, 2 << 32 | 1, 3], &[]),
        frame_of(FrameKind::Peer, &[6, 1, 0, 0, 1, 0, 1, (entry.len() as u64) << 32 | 1], &entry),
        frame_of(FrameKind::Request, &[1, 1, 0, 0, 0, 0, 3 << 32], b"abc"),
        frame_of(FrameKind::Request, &[3, 1], &[]),
        reply_of(1 << 8 | 1, 4, &[]),
        reply_of(2, 3, &[]),
        reply_of(2, 3, &entry),
        reply_of(2, HEALTH_REQUEST, &[0; 104]),
        reply_of(2, WORDS_REQUEST, &[0; 56]),
        reply_of(2, WORDS_REQUEST, &[1; 16]),
        reply_of(9, 4, b"1=10.0.0.1:7200,2=[2001:db8::1]:7200,64=db.example:1"),
        reply_of(10, 4, &encode_latencies([(RecordStage::Disk, &Histogram::default())])),
        frame_of(FrameKind::RdmaHandshake, &[5 << 32 | 3 << 8 | 1, 4096 << 32 | 7, 1, 2, 3], &[]),
        frame_of(FrameKind::Incarnation, &[9, 7], &[]),
        frame_of(FrameKind::Founding, &[9, 0, 1], &[]),
        frame_of(FrameKind::Heartbeat, &[0, 5], &[]),
        frame_of(FrameKind::Relay, &[], b"a message"),
        frame_of(FrameKind::Repair, &[1, 3, 7], &[]),
        frame_of(FrameKind::Repair, &[2], &entry),
    ];
    samples.extend(checkpoint_samples());
    samples.extend((PLAIN.samples)());
    samples
}

fn repair(frame: &mut [u8]) {
    if let Some((header, rest)) = frame.split_first_chunk_mut::<FRAME_HEADER_BYTES>()
        && header[10..12] == [1, 0]
        && let Some((row, body)) = rest.split_first_chunk_mut()
    {
        repair_body(header[8], row, body);
    }
    (PLAIN.repair)(frame);
}

/// Corrects the checksums that cover the body of a frame with one row.
fn repair_body(kind: u8, row: &mut [u8; ROW_BYTES], body: &mut [u8]) {
    const RELAY: u8 = FrameKind::Relay as u8;
    const REPLY: u8 = FrameKind::Reply as u8;
    let len_bytes = body.len();
    match (kind, row[0], word(row, 8)) {
        (RELAY, ..) => set_word(row, 0, crc32c(body)),
        (REPLY, 9 | 10, _) => {
            set_word(row, 4, len_bytes as u32);
            set_word(row, 56, crc32c(body));
        }
        (REPLY, _, HEALTH_REQUEST) if len_bytes >= 8 => set_word(body, 0, crc32c(&body[8..])),
        (REPLY, _, WORDS_REQUEST) if len_bytes >= 8 => {
            body[len_bytes - 4..].fill(0);
            set_word(body, len_bytes - 8, crc32c(&body[..len_bytes - 8]));
        }
        _ => _ = repair_records(body),
    }
}

/// Also checks that a frame opens after sealing, and only then.
fn attempt(input: &[u8]) -> bool {
    let [mut sender, mut receiver] = [true, false].map(|has_dialled| FrameKeys::new(&[1; SECRET_BYTES], has_dialled));
    if frame::decode(input).is_ok() {
        let mut frame = input.to_vec();
        sender.seal(&mut frame);
        assert_eq!((receiver.open(&mut frame), &frame[..]), (Ok(()), input));
    }
    // Links check the length before they open a frame.
    if input.first_chunk().is_some_and(|header| frame::frame_len(header) == Ok(input.len())) {
        assert!(receiver.open(&mut input.to_vec()).is_err(), "a frame opens without its seal");
    }
    (PLAIN.attempt)(input)
}

fn checkpoint_samples() -> Vec<Vec<u8>> {
    let request = PieceRequest { file: 1, offset: 1 << 20 }.encode().to_vec();
    vec![request, encode_reply(0, 0).finish().to_vec(), [encode_reply(9, 5).finish(), b"piece"].concat()]
}

fn try_checkpoint(input: &[u8]) -> bool {
    let request = PieceRequest::decode(input).map(|request| request.encode().to_vec());
    let reply = decode_reply(input).map(|(bytes, piece)| [encode_reply(bytes, piece.len()).finish(), piece].concat());
    let Ok(again) = request.or(reply) else { return false };
    assert_eq!(again, input);
    true
}
