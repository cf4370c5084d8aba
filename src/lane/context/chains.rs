//! Chains of submits. A client sends many records before the first answer. If one of them is rejected, as by a full
//! log, a later and shorter record could still be accepted. In a chain it is rejected, too, so the shard has no gap.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::types::ShardId;
use crate::wire::client::{BusyReason, Outcome};

/// The chains of one connection, at most one for each shard.
#[derive(Default)]
pub(crate) struct SubmitChains {
    intact: BTreeSet<ShardId>,
    /// The outcome of the further submits of each chain that has had a rejection.
    broken: BTreeMap<ShardId, Outcome>,
}

impl SubmitChains {
    /// Begins a chain, and ends the shard's earlier chain.
    pub(crate) fn begin(&mut self, shard: ShardId) {
        self.broken.remove(&shard);
        self.intact.insert(shard);
    }

    pub(super) fn on_rejected(&mut self, shard: ShardId, outcome: Outcome) {
        if self.intact.remove(&shard) {
            let blames_record = matches!(outcome, Outcome::Invalid | Outcome::TooLong { .. } | Outcome::Behind { .. });
            self.broken.insert(shard, if blames_record { Outcome::Busy(BusyReason::Earlier) } else { outcome });
        }
    }

    /// Returns the outcome of the shard's next submit, if an earlier submit of its chain was rejected.
    #[inline]
    pub(crate) fn rejection(&self, shard: ShardId) -> Option<Outcome> {
        self.broken.get(&shard).copied()
    }
}
