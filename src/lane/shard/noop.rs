//! The random number in the cluster's first entry, which names its [founding](crate::lane::peers::founding).

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::types::random::mix;
use crate::types::{EntryId, Index, ShardId, Term};

/// Returns the number that a leader's no-op carries.
#[cold]
pub(super) fn number_of_noop<P: Platform>(cx: &mut Context<P>, shard: ShardId, id: EntryId) -> u64 {
    if shard != ShardId(0) {
        return 0;
    }
    let restored = cx.with_founding(|state| state.saved.restored);
    if id.index == restored.map_or(Index(1), |start| start.entry) { draw(cx.options.seed, id.term) } else { 0 }
}

pub(crate) fn draw(seed: u64, term: Term) -> u64 {
    mix(seed ^ mix(term.0)).max(1)
}
