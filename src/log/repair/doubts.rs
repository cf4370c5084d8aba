//! The shards that a start has left unlinked or in doubt ([`crate::log::shards::fragments`]). The lane asks its peers
//! about them.
//!
//! While a shard is unlinked, the log overwrites no segment. While a shard is in doubt, its votes say so and the log
//! writes no index, so the doubt outlasts a restart.

use crate::log::events::RecoveredShard;
use crate::log::open::recovery::recovered_shard;
use crate::log::shards::{ShardLog, Shards};
use crate::types::FlushProof;

/// The number of such shards.
#[derive(Debug)]
pub(in crate::log) struct OpenDoubts {
    unlinked: usize,
    in_doubt: usize,
    /// The proof that everything was durable that the start has read.
    proof: FlushProof,
}

impl OpenDoubts {
    pub(in crate::log) fn new(shards: &Shards, proof: FlushProof) -> OpenDoubts {
        let unlinked = shards.logs.iter().filter(|log| log.is_unlinked()).count();
        OpenDoubts { unlinked, in_doubt: shards.logs.iter().filter(|log| log.is_in_doubt).count(), proof }
    }

    /// Returns the state of a shard that holds only what the start has read.
    pub(in crate::log) fn recovered_shard(&self, log: &ShardLog) -> RecoveredShard {
        recovered_shard(log, &self.proof)
    }

    pub(in crate::log) fn has_unlinked(&self) -> bool {
        self.unlinked > 0
    }

    /// Notes that one of the shards has been linked.
    pub(in crate::log) fn note_linked(&mut self, shards: &Shards) {
        self.unlinked -= 1;
        debug_assert_eq!(self.unlinked, shards.logs.iter().filter(|log| log.is_unlinked()).count());
    }

    pub(in crate::log) fn begin_doubt(&mut self, log: &mut ShardLog) {
        self.in_doubt += usize::from(!core::mem::replace(&mut log.is_in_doubt, true));
    }

    pub(in crate::log) fn end_doubt(&mut self, log: &mut ShardLog) {
        self.in_doubt -= usize::from(core::mem::take(&mut log.is_in_doubt));
    }

    pub(in crate::log) fn has_any(&self) -> bool {
        self.unlinked + self.in_doubt > 0
    }
}
