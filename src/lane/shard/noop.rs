//! The random number in the cluster's first entry, which names its [founding](crate::lane::peers::founding).

use crate::types::random::mix;
use crate::types::{EntryId, Index, ShardId, Term};

/// Returns the number that a leader's no-op carries.
pub(crate) fn number_of_noop(seed: u64, shard: ShardId, id: EntryId) -> u64 {
    if (shard, id.index) == (ShardId(0), Index(1)) { draw(seed, id.term) } else { 0 }
}

pub(crate) fn draw(seed: u64, term: Term) -> u64 {
    mix(seed ^ mix(term.0)).max(1)
}
