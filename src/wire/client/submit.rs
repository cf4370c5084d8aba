//! The request that appends a record. [`super`] documents its layout.
//!
//! A part of a stored state is a submit, too. If its timestamp is not 0, the leader answers `Busy` if the shard has a
//! part at that index or after it. The entry's timestamp is 0.

use super::{RequestRow, SUBMIT};
use crate::limits::{ENTRY_PAYLOAD_BYTES_MAX, RECORD_BYTES_MAX};
use crate::types::{Acks, Epoch, ShardId, SharedBytes, Term, Timestamp};
use crate::wire::DecodeError;
use crate::wire::frame::check_position;

/// The serial number with which the node's gateway marks a snapshot. A log that is full for other records accepts it.
pub const SNAPSHOT_SERIAL: u64 = u64::MAX;

/// A record, or one part of a record that is longer than an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names of the fields say what they hold")]
pub struct SubmitRequest<'a> {
    /// Identifies the request in its outcome.
    pub request: u64,
    pub shard: ShardId,
    pub acks: Acks,
    pub timestamp: Timestamp,
    pub epoch: Epoch,
    /// The submitting session, or 0. Nodes only copy it into the record: they detect no duplicates.
    pub session: u64,
    /// The submit's number in its session.
    pub serial: u64,
    /// CRC32C of `payload`.
    pub payload_crc: u32,
    /// Bytes of the same record that follow in later submits of this request; 0 in the last or only part.
    pub more_bytes: u32,
    /// Only a leader of this term accepts the record. Term 0: any leader.
    pub term: Term,
    /// The bytes: 1 to [`crate::limits::ENTRY_PAYLOAD_BYTES_MAX`]. In a ring they may still change; verify a copy.
    pub payload: SharedBytes<'a>,
}

impl<'a> SubmitRequest<'a> {
    pub(super) fn row(&self) -> RequestRow {
        RequestRow {
            kind: SUBMIT,
            flag: match self.acks {
                Acks::None => 0,
                Acks::Leader => 1,
                Acks::Quorum => 2,
            },
            shard: self.shard.0,
            request: self.request,
            position: self.timestamp.0,
            session: self.session,
            serial: self.serial,
            number: self.epoch.0,
            payload_crc: self.payload_crc,
            more_bytes: self.more_bytes,
            body_bytes: self.payload.len() as u32,
            term: self.term.0,
            ..RequestRow::default()
        }
    }

    pub(super) fn from_row(
        row: &RequestRow,
        shard: ShardId,
        next_bytes: impl FnOnce(u32) -> Result<SharedBytes<'a>, DecodeError>,
    ) -> Result<SubmitRequest<'a>, DecodeError> {
        let acks = match row.flag {
            0 => Acks::None,
            1 => Acks::Leader,
            2 => Acks::Quorum,
            _ => return Err(DecodeError::Field("acks")),
        };
        let len = row.body_bytes as usize;
        if !(1..=ENTRY_PAYLOAD_BYTES_MAX).contains(&len) {
            return Err(DecodeError::Field("body_bytes"));
        }
        if row.more_bytes as usize > RECORD_BYTES_MAX - len {
            return Err(DecodeError::Field("more_bytes"));
        }
        Ok(SubmitRequest {
            request: row.request,
            shard,
            acks,
            timestamp: Timestamp(row.position),
            epoch: Epoch(row.number),
            session: row.session,
            serial: row.serial,
            payload_crc: row.payload_crc,
            more_bytes: row.more_bytes,
            term: Term(check_position("term", row.term)?),
            payload: next_bytes(row.body_bytes)?,
        })
    }
}
