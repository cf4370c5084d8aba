//! Translation of frames from and to the legacy release, which rejects every value that it does not know.
//!
//! A frame that does not decode stays as it is, and its receiver reports it.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use crate::limits::{FRAME_BYTES_MAX, FRAME_MESSAGES_MAX, RECORD_HEADER_BYTES};
use crate::log::record::{self, RecordHeader, RecordKind};
use crate::raft::Message;
use crate::raft::message::Fitness;
use crate::types::{EntryId, Index, ShardId, Term};
use crate::wire::client::{
    BusyReason, Outcome, Reply, Request, ShardStatus, StreamStatus, decode_replies, decode_requests,
};
use crate::wire::frame::{FrameBuilder, FrameKind};
use crate::wire::{DecodeError, peer};

/// Reads of one client that are remembered. Further ones displace those with the lowest numbers.
const READS_MAX: usize = 1024;

/// Maximum number of dropped entries that one reply replaces by no-ops.
const SKIPPED_MAX: usize = 8;
const _: () = assert!(FRAME_MESSAGES_MAX * (SKIPPED_MAX + 2) * RECORD_HEADER_BYTES <= FRAME_BYTES_MAX);

/// Returns a frame for a legacy peer.
///
/// A legacy heartbeat repeats its term where this build states the last released index. A legacy log cannot begin after
/// dropped entries, so such a follower gets only the heartbeat, and rejects it until it is upgraded.
#[cold]
pub(crate) fn to_legacy_peer(parts: &[&[u8]]) -> Vec<u8> {
    let frame = parts.concat();
    let translated = translate_messages(&frame, |message| match message {
        Message::Append { term, count: 0, is_beginning, released, .. } => {
            (*is_beginning, *released) = (false, Index(term.0));
        }
        Message::AppendAccepted(ack) => *ack = ack.with_fitness(Fitness::Fit),
        _ => {}
    });
    translated.unwrap_or(frame)
}

/// Returns the frame of a legacy peer in the form of this build. Unchanged, the term in a heartbeat would release as
/// many entries.
#[cold]
pub(super) fn from_legacy_peer(frame: &[u8]) -> Vec<u8> {
    let translated = translate_messages(frame, |message| {
        if let Message::Append { released, .. } = message {
            *released = Index::ZERO;
        }
    });
    translated.unwrap_or_else(|_| frame.to_vec())
}

fn translate_messages(frame: &[u8], translate: impl Fn(&mut Message)) -> Result<Vec<u8>, DecodeError> {
    let mut head = FrameBuilder::new(FrameKind::Peer);
    let mut body = Vec::new();
    for (shard, mut message, records) in peer::decode(frame)? {
        translate(&mut message);
        let is_heartbeat = matches!(message, Message::Append { count: 0, is_beginning: false, .. });
        let records = if is_heartbeat { &[] } else { records };
        head.push(&peer::encode(shard, &message, records.len()), records.len());
        body.extend_from_slice(records);
    }
    // A frame may have nothing but notes.
    Ok(if head.is_empty() { frame.to_vec() } else { [head.finish(), &body].concat() })
}

/// Translates the replies to one legacy client.
#[derive(Debug, Default)]
pub(crate) struct LegacyClient {
    /// Shard and first index of each read without an answer, by its request number.
    reads: BTreeMap<u64, (ShardId, Index)>,
}

impl LegacyClient {
    /// Remembers the reads in a frame of requests.
    #[cold]
    pub(crate) fn note_requests(&mut self, frame: &[u8]) {
        for request in decode_requests(frame).into_iter().flatten() {
            if let Request::Read { request, shard, from, .. } = request {
                self.reads.insert(request, (shard, from));
            }
            if self.reads.len() > READS_MAX {
                self.reads.pop_first();
            }
        }
    }

    /// Returns a frame of replies in the legacy form.
    #[cold]
    pub(crate) fn translate(&mut self, parts: &[&[u8]]) -> Vec<u8> {
        let frame = parts.concat();
        self.translate_replies(&frame).unwrap_or(frame)
    }

    fn translate_replies(&mut self, frame: &[u8]) -> Result<Vec<u8>, DecodeError> {
        let mut head = FrameBuilder::new(FrameKind::Reply);
        let mut body = Vec::new();
        for mut reply in decode_replies(frame)? {
            let before = body.len();
            match &mut reply {
                Reply::Records { request, next, records, .. } => match self.reads.remove(request) {
                    Some((shard, from)) if records.is_empty() => *next = append_skipped(shard, from, *next, &mut body),
                    _ => append_legacy_records(records, &mut body),
                },
                Reply::Outcome { request, .. } => {
                    self.reads.remove(request);
                }
                Reply::Status { .. }
                | Reply::ReadIndex { .. }
                | Reply::Stream { .. }
                | Reply::EpochClosed { .. }
                | Reply::GoAway => {}
                // A legacy client makes no request with another reply.
                _ => return Err(DecodeError::Field("reply kind")),
            }
            let body_bytes = body.len() - before;
            head.push(&legacy_reply(reply).encode(body_bytes), body_bytes);
        }
        Ok([head.finish(), &body].concat())
    }
}

fn legacy_reply(reply: Reply<'_>) -> Reply<'_> {
    match reply {
        Reply::Outcome { request, outcome: Outcome::Busy(_) } => {
            Reply::Outcome { request, outcome: Outcome::Busy(BusyReason::Other) }
        }
        Reply::Outcome { request, outcome: Outcome::Compacted { .. } | Outcome::Forbidden } => {
            Reply::Outcome { request, outcome: Outcome::Invalid }
        }
        Reply::Status { request, status } => {
            Reply::Status { request, status: ShardStatus { log_used_permille: 0, ..status } }
        }
        Reply::Stream { request, status } => {
            Reply::Stream { request, status: StreamStatus { release_due: false, ..status } }
        }
        reply => reply,
    }
}

/// Appends the records to `body`. Releases and members become no-ops, which a reader skips, too.
fn append_legacy_records(mut records: &[u8], body: &mut Vec<u8>) {
    while let Ok((header, span)) = record::decode_header(records) {
        if matches!(header.kind(), Some(RecordKind::Release | RecordKind::Members)) {
            append_noop(ShardId(header.shard), header.id(), body);
        } else {
            body.extend_from_slice(&records[..span]);
        }
        records = &records[span..];
    }
    // The client reports damaged records.
    body.extend_from_slice(records);
}

/// Appends no-ops for the empty entries from `from` to `next` that the log has dropped. Returns the index after them. A
/// legacy reader ignores the `next` of a reply, and would take one without records for the end of the log.
fn append_skipped(shard: ShardId, from: Index, next: Index, body: &mut Vec<u8>) -> Index {
    let from = from.0.max(1);
    let end = next.0.min(from + SKIPPED_MAX as u64);
    for index in from..end {
        append_noop(shard, EntryId { term: Term(1), index: Index(index) }, body);
    }
    Index(end)
}

fn append_noop(shard: ShardId, id: EntryId, body: &mut Vec<u8>) {
    let header = RecordHeader {
        shard: shard.0,
        term: id.term.0,
        index: id.index.0,
        kind: RecordKind::Noop as u8,
        payload_crc: record::payload_crc(&[]),
        ..RecordHeader::default()
    };
    let mut noop = [0; RECORD_HEADER_BYTES];
    record::encode(header, &[], &mut noop);
    body.extend_from_slice(&noop);
}
