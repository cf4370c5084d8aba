//! The encoding of replies. [`super`] documents their rows.

use super::addresses::check_addresses;
use super::latencies::check_latencies;
use super::stream::{epoch_closed_from_row, epoch_closed_row};
use super::{Outcome, Reply, ReplyRow, ShardMembers, ShardStatus, StreamStatus, decode_rows};
use crate::limits::{FRAME_BYTES_MAX, RECORD_ALIGN_BYTES};
use crate::types::{Index, crc32c};
use crate::wire::DecodeError;
use crate::wire::frame::{self, FrameKind, check_position};

const OUTCOME: u8 = 1;
const RECORDS: u8 = 2;
const SHARD_STATUS: u8 = 3;
const READ_INDEX_REPLY: u8 = 4;
const GO_AWAY: u8 = 5;
const STREAM_STATUS: u8 = 6;
const EPOCH_CLOSED: u8 = 7;
const SHARD_MEMBERS: u8 = 8;
const MEMBER_ADDRESSES: u8 = 9;
const LANE_LATENCIES: u8 = 10;

impl Reply<'_> {
    /// Returns the reply's row. The caller sends the `body_bytes` of its records or list after it. The `records`
    /// field is ignored.
    ///
    /// # Panics
    /// If another reply has a body, or the body is longer than a frame.
    #[inline]
    pub fn encode(&self, body_bytes: usize) -> [u8; 64] {
        let has_body = matches!(self, Reply::Records { .. } | Reply::Addresses { .. } | Reply::Latencies { .. });
        assert!(body_bytes == 0 || has_body, "only records and lists have a body");
        assert!(body_bytes <= FRAME_BYTES_MAX, "a reply of {body_bytes} bytes");
        bytemuck::cast(self.row(body_bytes as u32))
    }

    #[inline(always)]
    fn row(&self, body_bytes: u32) -> ReplyRow {
        match *self {
            Reply::Outcome { request, outcome } => ReplyRow { kind: OUTCOME, request, ..outcome.row() },
            Reply::Records { request, next, commit, .. } => ReplyRow {
                kind: RECORDS,
                extent: body_bytes,
                request,
                index: next.0,
                commit: commit.0,
                ..ReplyRow::default()
            },
            Reply::Status { request, status } => ReplyRow { kind: SHARD_STATUS, request, ..status.row() },
            Reply::ReadIndex { request, index } => {
                ReplyRow { kind: READ_INDEX_REPLY, request, index: index.0, ..ReplyRow::default() }
            }
            Reply::EpochClosed { request, shard, last } => {
                ReplyRow { kind: EPOCH_CLOSED, request, ..epoch_closed_row(shard, last) }
            }
            Reply::Members { request, members } => ReplyRow { kind: SHARD_MEMBERS, request, ..members.row() },
            Reply::Addresses { request, list } => row_of_body(MEMBER_ADDRESSES, request, list.as_bytes(), body_bytes),
            Reply::Latencies { request, stages } => row_of_body(LANE_LATENCIES, request, stages, body_bytes),
            Reply::Stream { request, status } => ReplyRow { kind: STREAM_STATUS, request, ..status.row() },
            Reply::GoAway => ReplyRow { kind: GO_AWAY, ..ReplyRow::default() },
        }
    }
}

/// Returns the row of a reply that states the length and the checksum of its body.
fn row_of_body(kind: u8, request: u64, body: &[u8], body_bytes: u32) -> ReplyRow {
    ReplyRow { kind, extent: body_bytes, request, shard: crc32c(body), ..ReplyRow::default() }
}

/// Decodes the replies of a whole frame, all of them checked before the first is returned. Ignores records' checksums.
pub fn decode_replies(frame: &[u8]) -> Result<impl Iterator<Item = Reply<'_>>, DecodeError> {
    decode_rows(FrameKind::Reply, frame, decode_reply_row)
}

/// Decodes the replies of a frame in one pass, and calls `each` for every reply up to the first malformed one.
pub fn for_each_reply<'a>(frame: &'a [u8], mut each: impl FnMut(Reply<'a>)) -> Result<(), DecodeError> {
    let (table, mut body) = frame::decode_kind(FrameKind::Reply, frame)?;
    for row in table {
        each(decode_reply_row(row, &mut body)?);
    }
    if body.is_empty() { Ok(()) } else { Err(DecodeError::Truncated) }
}

#[inline(always)]
fn decode_reply_row<'a>(bytes: &[u8; 64], body: &mut &'a [u8]) -> Result<Reply<'a>, DecodeError> {
    let row: ReplyRow = bytemuck::pod_read_unaligned(bytes);
    let request = row.request;
    let found = match row.kind {
        OUTCOME => Reply::Outcome { request, outcome: Outcome::from_row(&row)? },
        RECORDS => {
            if !(row.extent as usize).is_multiple_of(RECORD_ALIGN_BYTES) {
                return Err(DecodeError::Field("extent"));
            }
            let next = Index(check_position("next", row.index)?);
            let commit = Index(check_position("commit", row.commit)?);
            Reply::Records { request, next, commit, records: frame::split_body(body, row.extent)? }
        }
        SHARD_STATUS => Reply::Status { request, status: ShardStatus::from_row(&row)? },
        SHARD_MEMBERS => Reply::Members { request, members: ShardMembers::from_row(&row)? },
        MEMBER_ADDRESSES => {
            let list = check_addresses(frame::split_body(body, row.extent)?, row.shard)?;
            Reply::Addresses { request, list }
        }
        LANE_LATENCIES => {
            let stages = check_latencies(frame::split_body(body, row.extent)?, row.shard)?;
            Reply::Latencies { request, stages }
        }
        STREAM_STATUS => Reply::Stream { request, status: StreamStatus::from_row(&row)? },
        EPOCH_CLOSED => {
            let (shard, last) = epoch_closed_from_row(&row)?;
            Reply::EpochClosed { request, shard, last }
        }
        READ_INDEX_REPLY => Reply::ReadIndex { request, index: Index(check_position("index", row.index)?) },
        GO_AWAY => Reply::GoAway,
        _ => return Err(DecodeError::Field("reply kind")),
    };
    // Unused fields must be zero, so encoding the reply again must give the same bytes.
    if !frame::is_same_row(found.row(row.extent), bytes) {
        return Err(DecodeError::Field("reserved"));
    }
    Ok(found)
}
