//! Everything that a copy asks of its shard. A cluster answers it, or the simulator.

use core::time::Duration;

use crate::client::submit::SubmitOutcome;
use crate::types::Index;

/// The reason why a copy's call has failed. `E` is the error of its [`ShardAccess`].
#[derive(Debug)]
pub(crate) enum CopyError<E> {
    Access(E),
    /// The cluster has rejected a command or a part. It is never committed.
    Rejected(SubmitOutcome),
    /// A command may be committed or not.
    Unknown,
    /// The log has dropped the next entry, and begins with `first`.
    Dropped {
        first: Index,
    },
    /// A restore has lost the entry at `index`, in a gap that ends at `through` at the latest. The read has passed it.
    #[cfg_attr(not(feature = "client"), allow(dead_code, reason = "only a real cluster has stand-ins"))]
    Lost {
        index: Index,
        through: Index,
    },
    /// The stored state cannot be used or renewed. The text completes a sentence about the state.
    State(String),
    /// The state that the copy has begun with belongs to another history. The text completes a sentence about its file.
    File(String),
}

pub(crate) type CopyResult<T, A> = Result<T, CopyError<<A as ShardAccess>::Error>>;

/// A committed record, or a part of a stored state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardEntry<'a> {
    pub(crate) index: Index,
    pub(crate) session: u64,
    pub(crate) serial: u64,
    pub(crate) is_state_part: bool,
    /// Whether the record has a timestamp, like the lines of `plimsoll append`. No copy of a machine sends one.
    pub(crate) is_stamped: bool,
    pub(crate) payload: &'a [u8],
}

/// The entries that a node keeps of the shard.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeptEntries {
    /// Whether the node accepts the parts of a state as a leader.
    pub(crate) accepts_states: bool,
    /// Whether a part of a state follows the released entries.
    pub(crate) holds_state: bool,
    /// Whether the charter names a machine as the shard's owner.
    pub(crate) is_claimed: bool,
    /// The last released index.
    pub(crate) released: Index,
    /// The last entry of an owner that has left the shard.
    pub(crate) given_up: Index,
}

/// One shard, as one process sees it. Each call retries until [`ShardAccess::deadline`] has passed.
pub(crate) trait ShardAccess {
    type Error;

    /// Returns the time since any fixed moment.
    fn now(&self) -> Duration;
    fn deadline(&self) -> Duration;
    async fn sleep(&mut self, time: Duration);

    /// Returns the maximum length of a state's bytes in one part.
    fn part_bytes(&self) -> usize;
    /// Returns the session of this process's commands.
    fn session(&self) -> u64;

    /// Returns the index of the next entry to read.
    fn position(&self) -> Index;
    fn seek(&mut self, from: Index);
    /// Makes reads wait for the entries up to this committed index.
    fn expect(&mut self, committed: Index);
    /// Returns the last index that is known to be committed.
    fn known_commit(&self) -> Index;
    /// Returns how often reads have passed over dropped entries that were no records.
    fn gaps(&self) -> u64;
    /// Asks the leader for its commit index, and expects the entries up to there.
    async fn confirm(&mut self) -> CopyResult<Index, Self>;
    /// Reads the next entry. `None` if none is expected, and none is committed within `wait`.
    async fn next_entry(&mut self, wait: Duration) -> CopyResult<Option<ShardEntry<'_>>, Self>;

    /// Asks the node that is being read. It may lag.
    async fn kept_by_any(&mut self) -> CopyResult<KeptEntries, Self>;
    async fn kept_by_leader(&mut self) -> CopyResult<KeptEntries, Self>;

    /// Takes the shard for the machine, unless it has a `foreign` record of another program. Fails if the shard has
    /// another owner, if a machine that `is_new` there would join another program, or if the log would drop commands
    /// that no state covers.
    async fn claim(&mut self, foreign: Option<Index>, is_new: bool) -> CopyResult<(), Self>;
    /// Commits a command, perhaps more than once. With `shrinks` it may use the room that a full log keeps for that.
    async fn commit(&mut self, serial: u64, command: &[u8], shrinks: bool) -> CopyResult<Index, Self>;
    /// Commits a part of a state, of which `remaining_bytes` are not stored yet. Returns `None` if the leader has
    /// another part at `unread` or later. That may be an earlier attempt with this part.
    async fn store_part(&mut self, part: &[u8], remaining_bytes: u64, unread: Index)
    -> CopyResult<Option<Index>, Self>;
    async fn release(&mut self, through: Index) -> CopyResult<(), Self>;
}
