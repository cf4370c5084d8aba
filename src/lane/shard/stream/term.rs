//! The memory of a stream's leader, for one term.

use alloc::collections::BTreeSet;

use crate::types::{Epoch, Index, ShardId, Stamp, Time};
use crate::watermark::table::WatermarkTable;
use crate::watermark::{ControlRecord, REGISTRY_SHARD};

/// The state of a stream's leader, dropped when it loses leadership.
#[derive(Default)]
pub(super) struct StreamLeader {
    /// The leader's first entry. Once it has committed, all entries of earlier leaders are known.
    pub(super) first_index: Index,
    /// The last appended stamp. `None` until all entries of earlier leaders are known.
    pub(super) last_appended: Option<Stamp>,
    /// Whether the open epoch must be cut, because an earlier leader may have lost entries of it. True if that leader
    /// had opened the stream. `None` until all entries of earlier leaders are known.
    pub(super) cut_due: Option<bool>,
    pub(super) has_opened: bool,
    pub(super) has_ended: bool,
    /// Registry shard: the registration of its own stream is in the log.
    pub(super) has_registered: bool,
    /// The last epoch that this leader has ended in the stream.
    pub(super) ended_epoch: Option<Epoch>,
    /// When this leader found that another stream has ended the open epoch.
    pub(super) closing_since: Option<Time>,
    /// Registry shard: the last epoch that this leader has closed.
    pub(super) closed_epoch: Option<Epoch>,
    /// Stamps of rejected records that the engine has not resubmitted. No later stamp is accepted: its transaction may
    /// have read from a rejected one, and the watermark would pass both.
    pub(super) rejected: BTreeSet<Stamp>,
}

impl StreamLeader {
    /// Registry shard: returns the record that closes the open epoch, once every stream has ended that epoch.
    pub(super) fn due_close(&self, shard: ShardId, table: &WatermarkTable) -> Option<ControlRecord> {
        if shard != REGISTRY_SHARD {
            return None;
        }
        let (epoch, last) = table.epoch_to_close()?;
        (self.closed_epoch != Some(epoch)).then_some(ControlRecord::EpochClosed { epoch, last })
    }
}
