//! The row of an outcome. [`super`] documents its layout.

use super::{BusyReason, Outcome, ReplyRow, entry, node};
use crate::types::{Epoch, Index, Stamp, Timestamp};
use crate::wire::DecodeError;
use crate::wire::frame::check_position;

impl Outcome {
    pub(super) fn row(&self) -> ReplyRow {
        let row = ReplyRow::default();
        match *self {
            Outcome::Committed { id, timestamp } => {
                ReplyRow { code: 1, term: id.term.0, index: id.index.0, stamp: timestamp.0, ..row }
            }
            Outcome::NotLeader { leader } => ReplyRow { code: 2, leader: leader.map_or(0, |id| id.0), ..row },
            Outcome::Busy(reason) => ReplyRow { code: 3, extent: reason as u32, ..row },
            Outcome::LogFull => ReplyRow { code: 4, ..row },
            Outcome::Unknown => ReplyRow { code: 5, ..row },
            Outcome::Invalid => ReplyRow { code: 6, ..row },
            Outcome::TooLong { max_bytes } => ReplyRow { code: 6, extent: max_bytes, ..row },
            Outcome::Stopping => ReplyRow { code: 7, ..row },
            Outcome::Accepted => ReplyRow { code: 8, ..row },
            Outcome::Behind { last } => ReplyRow { code: 9, stamp: last.timestamp.0, extent: last.epoch.0, ..row },
            Outcome::Unregistered => ReplyRow { code: 10, ..row },
            Outcome::EpochClosed { open } => ReplyRow { code: 11, extent: open.0, ..row },
            Outcome::Compacted { first } => ReplyRow { code: 12, index: first.0, ..row },
            Outcome::Forbidden => ReplyRow { code: 13, ..row },
        }
    }

    pub(super) fn from_row(row: &ReplyRow) -> Result<Outcome, DecodeError> {
        Ok(match row.code {
            1 => Outcome::Committed { id: entry(row.term, row.index)?, timestamp: Timestamp(row.stamp) },
            2 => Outcome::NotLeader { leader: node(row.leader) },
            3 => Outcome::Busy(BusyReason::from_code(row.extent)),
            4 => Outcome::LogFull,
            5 => Outcome::Unknown,
            6 if row.extent > 0 => Outcome::TooLong { max_bytes: row.extent },
            6 => Outcome::Invalid,
            7 => Outcome::Stopping,
            8 => Outcome::Accepted,
            9 => Outcome::Behind { last: Stamp::new(Epoch(row.extent), Timestamp(row.stamp)) },
            10 => Outcome::Unregistered,
            11 => Outcome::EpochClosed { open: Epoch(row.extent) },
            12 => Outcome::Compacted { first: Index(check_position("first", row.index)?) },
            13 => Outcome::Forbidden,
            _ => return Err(DecodeError::Field("outcome")),
        })
    }
}
