//! Requests and replies about an engine's streams. [`super`] documents their layout.
//!
//! A subscription replaces the connection's earlier subscription to the shard. A quiet subscriber gets a move of the
//! stream within an epoch only every 20 ms, or with each heartbeat if these are more frequent. It gets a move of the
//! watermark alone only for shard 0.

use super::role::{decode_role, encode_role};
use super::{DECLARE, ReplyRow, Request, RequestRow, node};
use crate::limits::SHARDS_MAX;
use crate::raft::Role;
use crate::types::{Epoch, NodeId, ShardId, Stamp, Term, Timestamp};
use crate::wire::DecodeError;
use crate::wire::frame::{self, check_position};

const REGISTER: u8 = 1;
const ADVANCE: u8 = 2;
const END_OF_STREAM: u8 = 3;
const END_OF_EPOCH: u8 = 4;
const CUT_EPOCH: u8 = 5;

/// A control record that the engine requests for one of its streams: see [`crate::watermark`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamRequest {
    /// Registers this stream: it counts for the watermark from now on.
    Register(ShardId),
    /// Promises that no record at or before this stamp follows, and gives up all rejected records up to it.
    Advance(Stamp),
    /// Ends the stream: all its transactions are committed, and no record follows. The leader accepts this even while
    /// an epoch ends. It answers `Busy` only before the stream is open, and while it still has to cut an epoch.
    EndOfStream,
    /// Ends this epoch in the stream: all its transactions are committed, and none will begin.
    EndOfEpoch(Epoch),
    /// Cuts this epoch: transactions begun in it may be lost. Sent by an engine thread that takes over a stream. The
    /// thread repeats the request, each time with the open epoch, until one is committed, and begins no transaction
    /// before. An `EpochClosed` outcome is not enough: the previous thread may have begun transactions in the next
    /// epoch, unknown to the node that answers.
    CutEpoch(Epoch),
}

/// Status of an engine's stream, as one node sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct StreamStatus {
    pub shard: ShardId,
    pub role: Role,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// The open epoch, which accepts records.
    pub epoch: Epoch,
    /// Whether the engine may begin transactions in the open epoch, with stamps beyond `stands_at`. True from the
    /// commit of the stream's start until the commit of its end in this epoch. An epoch may end without transactions
    /// that began earlier. A new leader may still reject records while it has to cut the epoch.
    pub open: bool,
    /// Whether the node, at the time of this status, would have accepted a record of the open epoch with a stamp beyond
    /// the last one. It led, and was neither stopping nor transferring leadership. The stream was registered and open.
    /// All entries of earlier leaders were settled, so no cut was due. No stream was known to have ended the epoch.
    ///
    /// This promises nothing for later: leadership may be lost and an epoch may end at any time. It does not cover
    /// limits or rejected records that must be resubmitted first; those submits are `Busy`. It is false while the epoch
    /// closes, although the node then still accepts records of transactions begun earlier.
    pub takes_records: bool,
    /// Whether the open epoch is closing. The engine then submits its last records and [`StreamRequest::EndOfEpoch`].
    pub closing: bool,
    /// Whether the log needs a release of old entries. Only for shards that are reserved for the node's gateway.
    pub release_due: bool,
    /// The stamp up to which every registered stream is committed.
    pub watermark: Stamp,
    /// The timestamp that this stream has reached in the open epoch.
    pub stands_at: Timestamp,
}

impl StreamRequest {
    pub(super) fn row(self) -> RequestRow {
        let row = RequestRow::default();
        match self {
            StreamRequest::Register(stream) => RequestRow { flag: REGISTER, number: stream.0, ..row },
            StreamRequest::Advance(Stamp { epoch, timestamp }) => {
                RequestRow { flag: ADVANCE, position: timestamp.0, number: epoch.0, ..row }
            }
            StreamRequest::EndOfStream => RequestRow { flag: END_OF_STREAM, ..row },
            StreamRequest::EndOfEpoch(epoch) => RequestRow { flag: END_OF_EPOCH, number: epoch.0, ..row },
            StreamRequest::CutEpoch(epoch) => RequestRow { flag: CUT_EPOCH, number: epoch.0, ..row },
        }
    }

    pub(super) fn from_row(row: &RequestRow) -> Result<StreamRequest, DecodeError> {
        Ok(match row.flag {
            REGISTER => StreamRequest::Register(frame::check_shard(row.number)?),
            ADVANCE => StreamRequest::Advance(Stamp::new(Epoch(row.number), Timestamp(row.position))),
            END_OF_STREAM => StreamRequest::EndOfStream,
            END_OF_EPOCH => StreamRequest::EndOfEpoch(Epoch(row.number)),
            CUT_EPOCH => StreamRequest::CutEpoch(Epoch(row.number)),
            _ => return Err(DecodeError::Field("stream request")),
        })
    }
}

impl StreamStatus {
    pub(super) fn row(&self) -> ReplyRow {
        ReplyRow {
            code: encode_role(self.role),
            extent: self.epoch.0,
            term: self.term.0,
            index: u64::from(self.closing)
                | u64::from(self.open) << 1
                | u64::from(self.takes_records) << 2
                | u64::from(self.release_due) << 3,
            stamp: self.watermark.timestamp.0,
            commit: u64::from(self.watermark.epoch.0),
            durable: self.stands_at.0,
            shard: self.shard.0,
            leader: self.leader.map_or(0, |id| id.0),
            ..ReplyRow::default()
        }
    }

    pub(super) fn from_row(row: &ReplyRow) -> Result<StreamStatus, DecodeError> {
        let epoch = u32::try_from(row.commit).map_err(|_| DecodeError::Field("epoch"))?;
        Ok(StreamStatus {
            shard: frame::check_shard(row.shard)?,
            role: decode_role(row.code)?,
            term: Term(check_position("term", row.term)?),
            leader: node(row.leader),
            epoch: Epoch(row.extent),
            open: row.index & 2 != 0,
            closing: row.index & 1 != 0,
            takes_records: row.index & 4 != 0,
            release_due: row.index & 8 != 0,
            watermark: Stamp::new(Epoch(epoch), Timestamp(row.stamp)),
            stands_at: Timestamp(row.durable),
        })
    }
}

pub(super) fn epoch_closed_row(shard: ShardId, last: Stamp) -> ReplyRow {
    ReplyRow { extent: last.epoch.0, stamp: last.timestamp.0, shard: shard.0, ..ReplyRow::default() }
}

pub(super) fn epoch_closed_from_row(row: &ReplyRow) -> Result<(ShardId, Stamp), DecodeError> {
    Ok((frame::check_shard(row.shard)?, Stamp::new(Epoch(row.extent), Timestamp(row.stamp))))
}

pub(super) fn declare_row(request: u64, shard: ShardId, streams: u32) -> RequestRow {
    RequestRow { kind: DECLARE, shard: shard.0, request, number: streams, ..RequestRow::default() }
}

pub(super) fn declare_from_row(row: &RequestRow, shard: ShardId) -> Result<Request<'static>, DecodeError> {
    if !(1..=SHARDS_MAX).contains(&row.number) {
        return Err(DecodeError::Field("streams"));
    }
    Ok(Request::Declare { request: row.request, shard, streams: row.number })
}
