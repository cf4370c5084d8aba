//! The evidence in a log of whether its cluster has bundles. A log shows nothing before an engine has used it.

use super::{ControlRecord, REGISTRY_SHARD, StreamBase};
use crate::limits::CLAIM_TIMESTAMP;
use crate::log::record::{FLAG_BUNDLE, RecordHeader};

/// Returns whether an entry belongs to a cluster with bundles. `None` if both kinds of cluster have such entries.
pub(crate) fn entry_shows_bundles(header: &RecordHeader) -> Option<bool> {
    if header.flags & FLAG_BUNDLE != 0 {
        return Some(true);
    }
    match ControlRecord::decode(header).ok()?? {
        ControlRecord::Register { .. } | ControlRecord::Data(_) => Some(false),
        ControlRecord::Advance(stamp) if stamp.timestamp.0 != CLAIM_TIMESTAMP => Some(false),
        _ => None,
    }
}

/// Returns whether the state in a base belongs to a cluster with bundles. `None` if it has no registered stream.
pub(crate) fn base_shows_bundles(state: &[u8]) -> Option<bool> {
    let registry = StreamBase::decode(state)?.registry?;
    registry.floor(REGISTRY_SHARD).map(|_| registry.bundled_streams() > 0)
}
