//! The requests of a writer.
//!
//! ```text
//! 30 open writer  number: the generation
//! 31 numbered     as a submit, with the generation in `number` and the record's number in `position`;
//!                 `flag`, `session` and `serial` are 0
//! ```
//! A leader answers a first opening with an [`EarlierMember`] as the body of a reply with records, if it has one.

use super::{NUMBERED, RequestRow, SubmitRequest};
use crate::types::{NodeId, crc32c};

/// The first wire version with writers.
pub(crate) const WRITERS_SINCE: u8 = 6;

/// A member that keeps the first writer of a shard from opening.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct EarlierMember {
    pub(crate) node: NodeId,
    /// Whether the node has stated an earlier release. Otherwise the leader has never met it with this release.
    pub(crate) is_known: bool,
}

impl EarlierMember {
    /// Returns three `u64`: the node, `is_known`, and the checksum of the first 16 bytes.
    pub(crate) fn encode(self) -> [u8; 24] {
        let fields = [u64::from(self.node.0), u64::from(self.is_known)];
        bytemuck::cast([fields[0], fields[1], crc32c(bytemuck::bytes_of(&fields)).into()])
    }

    #[cfg(any(feature = "client", feature = "sim"))]
    pub(crate) fn decode(body: &[u8]) -> Option<EarlierMember> {
        let [node, is_known, _]: [u64; 3] = bytemuck::try_pod_read_unaligned(body).ok()?;
        let member = EarlierMember { node: NodeId(node as u32), is_known: is_known == 1 };
        (member.encode() == body).then_some(member)
    }
}

pub(super) fn numbered_row(submit: &SubmitRequest<'_>) -> RequestRow {
    RequestRow { kind: NUMBERED, flag: 0, session: 0, serial: 0, ..submit.row() }
}
