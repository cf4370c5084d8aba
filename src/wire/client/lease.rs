//! The requests of an engine's takeover to its own node. A lease goes to shard 0, and has the bits of `saves.rs` and a
//! [`LeaseReport`] as its body. A confirmation may go to any stream.
//!
//! ```text
//! 25 lease    position: the note (`wire/engine.rs`); session: the timeout in ns; serial: the patience in ns;
//!             flag 1: a lifeline
//! 26 confirm  position: the token
//! ```
//! The answer to a lease has a [`LeaseAnswer`] instead of records. The answer to a confirmation has no records: `next`
//! is the token, and `commit` is the read index, or 0 if no leader has confirmed one.

use core::time::Duration;

use bytemuck::{Pod, Zeroable};

use super::{LEASE, PaceReport, Reply, RequestRow, ResyncOrder, ResyncReceipt, SaveAdvice, SaveReport, SpareTable};
use crate::types::{ClusterLevel, Index, NodeSet};
use crate::wire::DecodeError;
use crate::wire::engine::{
    AdvertisedAddress, DigestRound, DigestTally, EngineCard, EngineFigures, EngineNote, EngineSurvey, MarkSurvey,
    ProofSurvey,
};

/// The body of a lease, without its last zeros.
#[derive(Clone, Copy, Debug, Default, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct LeaseReport {
    pub(crate) pace: PaceReport,
    pub(crate) resync: ResyncReceipt,
    pub(crate) figures: EngineFigures,
    pub(crate) card: EngineCard,
    /// The level of the engine's library. Release 0.1.3 neither sends nor reads this field.
    pub(crate) level: u64,
}

impl LeaseReport {
    /// Returns the level of the library that has sent this report. `None` for a library before 0.1.3.
    pub(crate) fn library(&self, terms: &LeaseRequest) -> Option<ClusterLevel> {
        (terms.stream_shards > 0).then(|| ClusterLevel::from_number(self.level))
    }
}

/// The body of the answer to a lease.
#[derive(Clone, Copy, Debug, Default, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct LeaseAnswer {
    pub(crate) engines: EngineSurvey,
    pub(crate) advice: SaveAdvice,
    pub(crate) spares: SpareTable,
    pub(crate) resync: ResyncOrder,
    /// The greatest round that a peer's engine knows.
    pub(crate) round: DigestRound,
    pub(crate) digests: DigestTally,
    pub(crate) diverged: NodeSet,
    /// The leader of shard 0 if its engine serves, and that engine's address.
    pub(crate) serving: NodeSet,
    pub(crate) address: AdvertisedAddress,
    /// The length of the longest record for which checkpoints can make room in this lane. 0 from a node of 0.1.3.
    pub(crate) record_bytes_max: u64,
    /// The cluster's level. 0 from a node of 0.1.3.
    pub(crate) level: u64,
    pub(crate) proofs: ProofSurvey,
    pub(crate) marks: MarkSurvey,
}

/// The terms on which an engine holds its lease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LeaseRequest {
    pub(crate) note: EngineNote,
    pub(crate) saves: SaveReport,
    /// The number of shards that the engine needs as streams. A library before 0.1.3 states 0.
    pub(crate) stream_shards: u32,
    /// The time after which the lease ends, unless it is renewed.
    pub(crate) timeout: Duration,
    /// The time after which the node passes the lead on if the engine has caught up and does not begin to lead.
    pub(crate) patience: Duration,
    /// The request renews nothing. It only lets the lease end as soon as its client disconnects.
    pub(crate) is_lifeline: bool,
}

impl LeaseRequest {
    pub(super) fn row(&self) -> RequestRow {
        let nanoseconds = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        RequestRow {
            kind: LEASE,
            flag: u8::from(self.is_lifeline),
            position: self.note.to_word() | self.saves.to_word(),
            number: self.stream_shards,
            session: nanoseconds(self.timeout),
            serial: nanoseconds(self.patience),
            ..RequestRow::default()
        }
    }

    pub(super) fn from_row(row: &RequestRow) -> Result<LeaseRequest, DecodeError> {
        Ok(LeaseRequest {
            note: EngineNote::from_word(row.position)?,
            saves: SaveReport::from_word(row.position),
            stream_shards: row.number,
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
