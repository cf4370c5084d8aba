//! The requests of an engine's takeover to its own node. Both go to shard 0, and exist since wire version 5. Since
//! version 7, a confirmation may go to any stream, and a lease and its answer have the fields of `saves.rs` and
//! `spares.rs`.
//!
//! ```text
//! 25 lease    position: the note (`wire/engine.rs`); session: the timeout in ns; serial: the patience in ns;
//!             flag 1: a lifeline
//! 26 confirm  position: the token
//! ```
//! The answer to a lease has an `EngineSurvey` instead of records. The answer to a confirmation has no records: `next`
//! is the token, and `commit` is the read index, or 0 if no leader has confirmed one.

use core::time::Duration;

use super::{LEASE, PaceReport, Reply, RequestRow, SaveReport};
use crate::types::{Index, SharedBytes};
use crate::wire::DecodeError;
use crate::wire::engine::EngineNote;

/// The terms on which an engine holds its lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseRequest {
    pub(crate) note: EngineNote,
    /// Empty for a node before wire version 7, which rejects unknown bits.
    pub(crate) saves: SaveReport,
    /// `None` for a node before wire version 7, which rejects a body.
    pub(crate) pace: Option<PaceReport>,
    /// The time after which the lease ends, unless it is renewed.
    pub(crate) timeout: Duration,
    /// The time after which the node passes the lead on if the engine has caught up and does not begin to lead.
    pub(crate) patience: Duration,
    /// The request renews nothing. It only lets the lease end as soon as its client disconnects.
    pub(crate) is_lifeline: bool,
}

impl LeaseRequest {
    /// The bytes that follow the request's row.
    pub(crate) fn body(&self) -> &[u8] {
        bytemuck::cast_slice(self.pace.as_slice())
    }

    pub(super) fn row(&self) -> RequestRow {
        let nanoseconds = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        RequestRow {
            kind: LEASE,
            flag: u8::from(self.is_lifeline),
            position: self.note.to_word() | self.saves.to_word(),
            session: nanoseconds(self.timeout),
            serial: nanoseconds(self.patience),
            body_bytes: self.body().len() as u32,
            ..RequestRow::default()
        }
    }

    pub(super) fn from_row(row: &RequestRow, body: SharedBytes<'_>) -> Result<LeaseRequest, DecodeError> {
        let mut pace = (body.len() == size_of::<PaceReport>()).then(PaceReport::default);
        if let Some(pace) = &mut pace {
            body.copy_to(bytemuck::bytes_of_mut(pace));
        }
        Ok(LeaseRequest {
            pace,
            note: EngineNote::from_word(row.position)?,
            saves: SaveReport::from_word(row.position),
            timeout: Duration::from_nanos(row.session),
            patience: Duration::from_nanos(row.serial),
            is_lifeline: row.flag == 1,
        })
    }
}

impl Reply<'_> {
    /// Returns the answer to [`Request::Confirm`](super::Request::Confirm).
    pub(crate) fn confirmation(request: u64, token: u64, index: Option<Index>) -> Reply<'static> {
        Reply::Records { request, next: Index(token), commit: index.unwrap_or_default(), records: &[] }
    }
}
