//! Basic types: a newtype for every number that crosses a module boundary, so that nobody passes a term for an index.

mod access;
mod change;
mod charter;
mod checksum;
mod digest;
mod histogram;
mod level;
mod members;
pub(crate) mod pace;
mod printable;
pub(crate) mod progress;
#[cfg_attr(not(internals), doc(hidden))]
pub mod random;
mod rows;
mod shared;

use core::fmt;
use core::time::Duration;

#[cfg_attr(not(internals), doc(hidden))]
pub use self::access::Access;
#[doc(hidden)]
pub use self::access::ClientKind;
pub use self::change::{ChangeStatus, MemberChange, Refusal};
pub(crate) use self::charter::{Charter, StatedFiles};
pub use self::charter::{KeepRule, Purpose};
pub(crate) use self::checksum::crc32c_of_parts;
#[cfg_attr(not(internals), doc(hidden))]
pub use self::checksum::{crc32c, crc32c_append};
pub use self::digest::TableDigest;
pub use self::histogram::Histogram;
pub use self::level::ClusterLevel;
pub use self::members::NodeSet;
#[cfg_attr(not(internals), doc(hidden))]
pub use self::members::{Members, StoreTags};
#[cfg_attr(not(internals), doc(hidden))]
pub use self::printable::printable;
pub(crate) use self::rows::read_rows;
#[cfg_attr(not(internals), doc(hidden))]
pub use self::shared::SharedBytes;
use crate::limits::EPOCH_MAX;

macro_rules! newtype {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

newtype! {
    /// A Raft term. Term 0 is before any election.
    Term(u64)
}
newtype! {
    /// A position in a shard's log. The first entry has index 1; index 0 is the empty log.
    Index(u64)
}
newtype! {
    /// A member of the cluster. Chosen by the operator, never 0.
    NodeId(u32)
}
newtype! {
    /// A shard: one Raft group with one strictly ordered log.
    ShardId(u32)
}
newtype! {
    /// A lane: the shards that one pinned core drives. Shard `s` lives in lane `s mod lanes`, on every node.
    LaneId(u16)
}
newtype! {
    /// The engine's commit timestamp. Opaque to the protocol.
    Timestamp(u64)
}
newtype! {
    /// The engine's epoch. Not the Raft term.
    Epoch(u32)
}
newtype! {
    /// Identifies a cluster. A node rejects peers, clients and data directories of other clusters.
    ClusterId(u64)
}

impl ClusterId {
    /// Returns the id of the cluster with this name. A name of 16 hex digits is the id itself. Other names are hashed
    /// with 64-bit FNV-1a.
    pub fn from_name(name: &str) -> ClusterId {
        if name.len() == 16 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return ClusterId(u64::from_str_radix(name, 16).expect("16 hex digits are a u64"));
        }
        let hash = name
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
        ClusterId(hash)
    }
}

newtype! {
    /// Identifies a data directory. Drawn at random when the directory is formatted, so that peers recognize a node
    /// that lost its log and was formatted again.
    StoreId(u64)
}

/// Identifies one founding of a cluster. Two clusters with the same name, but separate histories, differ in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FoundingId(core::num::NonZero<u64>);

impl FoundingId {
    /// The upper 16 bits of an id that a restore or an import has drawn.
    const RESTORED_TAG: u64 = 0x5e57;

    /// Returns the founding with this number. 0 stands for none.
    pub fn new(number: u64) -> Option<FoundingId> {
        core::num::NonZero::new(number).map(FoundingId)
    }

    /// Returns the number, which is never 0.
    pub fn get(self) -> u64 {
        self.0.get()
    }

    /// Returns this random id, changed so that it tells whether the cluster begins with a restore or an import.
    #[cfg(feature = "node")]
    pub(crate) fn tagged(self, is_restored: bool) -> FoundingId {
        if is_restored == self.is_restored() {
            return self;
        }
        let tag = if is_restored { FoundingId::RESTORED_TAG } else { !FoundingId::RESTORED_TAG };
        FoundingId::new(tag << 48 | self.get() & u64::MAX >> 16).expect("the tag is not 0")
    }

    /// Whether the cluster has begun with a restore or an import. Releases up to 0.1.3 have tagged no id.
    #[cfg(feature = "client")]
    pub(crate) fn is_restored(self) -> bool {
        self.get() >> 48 == FoundingId::RESTORED_TAG
    }

    /// Returns the id that a restored node states until its cluster has drawn the lower half.
    pub(crate) fn provisional(self) -> FoundingId {
        FoundingId::new((self.get() >> 32).max(1) << 32).expect("the upper half is not 0")
    }

    /// Whether the lower half of the id is still to be drawn.
    pub(crate) fn is_provisional(self) -> bool {
        self == self.provisional()
    }

    /// Returns the id with the lower half of a random id.
    pub(crate) fn completed_by(self, random: FoundingId) -> FoundingId {
        FoundingId(self.provisional().0 | u64::from(random.get() as u32).max(1))
    }

    /// Whether two nodes with these ids may belong to one cluster.
    pub(crate) fn agrees_with(self, other: FoundingId) -> bool {
        self == other || self == other.provisional() || self.provisional() == other
    }
}

impl fmt::Display for FoundingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl StoreId {
    /// Returns the id of a directory with which a node joins an existing cluster. `random` is not 0.
    pub fn joining(random: u32) -> StoreId {
        StoreId(u64::from(random) << 32 | 1)
    }

    /// Returns the id that this directory gets if a cluster begins with it.
    #[cfg(feature = "node")]
    pub(crate) fn untagged(self) -> StoreId {
        StoreId(self.0 | 2)
    }

    /// Returns a number that distinguishes the directories with which nodes have joined an existing cluster. 0 for the
    /// first members.
    pub fn tag(self) -> u32 {
        if self.0 as u32 == 1 { (self.0 >> 32) as u32 } else { 0 }
    }
}

newtype! {
    /// Number of a write that a lane's log gave to its disk, counted from 1 since the log was formatted.
    #[cfg_attr(not(internals), doc(hidden))]
    WriteSequence(u64)
}

/// One run of a node's process on its data directory. A restored copy of the directory cannot have a newer one.
///
/// The number rises at each opening and while the node runs. Greetings state the one of the opening.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Incarnation {
    /// Number of the directory; 0 if not stated.
    pub number: u32,
    /// Random number of the process. Distinguishes two copies with the same number.
    pub run: u64,
}

impl Incarnation {
    /// The incarnation of a sender that does not state it.
    pub const UNKNOWN: Incarnation = Incarnation { number: 0, run: 0 };

    /// Returns whether the sender stated it.
    pub fn is_known(self) -> bool {
        self.number > 0
    }
}

impl Epoch {
    /// Returns the next epoch, or the same one if this is the epoch of [`Stamp::MAX`].
    pub fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }

    /// Returns the previous epoch, or `None` for the first one.
    pub fn previous(self) -> Option<Epoch> {
        self.0.checked_sub(1).map(Epoch)
    }
}

impl Index {
    /// The empty log.
    pub const ZERO: Index = Index(0);

    /// Returns the next index.
    pub fn next(self) -> Index {
        Index(self.0 + 1)
    }

    /// Returns the previous index, or 0 for the empty log.
    pub fn previous(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
}

impl ShardId {
    /// Returns the lane in which this shard lives, in a cluster with `lanes` lanes.
    ///
    /// # Panics
    /// If `lanes` is 0.
    pub fn lane(self, lanes: u16) -> LaneId {
        assert!(lanes > 0, "a cluster has at least one lane");
        LaneId((self.0 % u32::from(lanes)) as u16)
    }
}

/// A point in an engine's time: an epoch and a commit timestamp.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Stamp {
    /// First, so that the derived order is the engine's order.
    pub epoch: Epoch,
    /// 1 to `u64::MAX - 1` in a record. 0 is the epoch's beginning; a record that carries it has no stamp.
    pub timestamp: Timestamp,
}

impl Stamp {
    /// Before all other stamps.
    pub const ZERO: Stamp = Stamp { epoch: Epoch(0), timestamp: Timestamp(0) };

    /// After all other stamps: the position of a stream that has ended.
    pub const MAX: Stamp = Stamp { epoch: Epoch(u32::MAX), timestamp: Timestamp(u64::MAX) };

    /// Creates a stamp.
    pub const fn new(epoch: Epoch, timestamp: Timestamp) -> Stamp {
        Stamp { epoch, timestamp }
    }

    /// Returns the stamp before all records of this epoch and after all earlier epochs.
    pub const fn epoch_start(epoch: Epoch) -> Stamp {
        Stamp { epoch, timestamp: Timestamp(0) }
    }

    /// Returns the stamp after all records of this epoch.
    pub const fn epoch_end(epoch: Epoch) -> Stamp {
        Stamp { epoch, timestamp: Timestamp(u64::MAX) }
    }

    /// Returns whether a record may carry this stamp: not an epoch's first or last timestamp, and not the last epoch.
    pub fn is_submittable(self) -> bool {
        (1..u64::MAX).contains(&self.timestamp.0) && self.epoch.0 <= EPOCH_MAX
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.epoch, self.timestamp)
    }
}

/// A point on a clock that never goes back, in nanoseconds. The origin is arbitrary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

impl Time {
    /// Later than every real time.
    pub const NEVER: Time = Time(u64::MAX);

    /// Returns this time plus `duration`, at most [`Time::NEVER`].
    pub fn plus(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Returns the time since `earlier`, or zero if `earlier` is later than this.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

/// Identifies an entry. Two logs that contain the same `EntryId` are equal up to it (log matching).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryId {
    /// The term of the leader that created the entry. First, so that the derived order is Raft's "more up-to-date".
    pub term: Term,
    /// The entry's position in the shard's log.
    pub index: Index,
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

/// A shard's term and this node's vote in it. Other Raft implementations call this the hard state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Vote {
    /// The highest term that this node has seen.
    pub term: Term,
    /// The candidate that this node voted for in that term.
    pub candidate: Option<NodeId>,
}

/// Point at which a submit is answered. The answer is called `Committed` in all three cases, but only
/// [`Acks::Quorum`] waits for the commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Acks {
    /// As soon as the leader has accepted it, before any write. A crash or a change of the leader can lose the record.
    None,
    /// Once it is durable on the leader. The record may be lost with the leader's disk, or replaced by another leader.
    Leader,
    /// Once it is durable on a quorum and applied in order. The record survives as long as a quorum does.
    #[default]
    Quorum,
}

/// Proof that one write is on stable storage. It says nothing about other writes, not even earlier ones. Only a proof
/// from [`Disk::sync_blocking`](crate::io::Disk::sync_blocking) also covers everything that was readable before.
///
/// Only disk backends create it, after the device has confirmed the write. `tests/tidy/main.rs` lists the callers.
#[derive(Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct FlushProof(WriteSequence);

impl FlushProof {
    /// Creates the proof for the write `sequence`. Only for disk backends, once the device has confirmed it.
    #[cfg_attr(not(any(feature = "node", feature = "sim")), allow(dead_code, reason = "no backend is built"))]
    pub(crate) fn by_disk(sequence: WriteSequence) -> FlushProof {
        FlushProof(sequence)
    }

    /// Returns the write's number.
    pub fn sequence(&self) -> WriteSequence {
        self.0
    }
}

/// A value that is on this node's stable storage.
///
/// Append acknowledgements, granted votes and the leader's own vote in the quorum each require one. Creating one
/// requires a [`FlushProof`]. The type does not say which index a message acknowledges; an assertion checks that.
///
/// ```compile_fail
/// use plimsoll::types::{Durable, Index};
/// let wish = Durable { value: Index(7) }; // a value cannot just be declared durable
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Durable<T> {
    value: T,
}

impl<T> Durable<T> {
    /// Marks a value as durable. The log calls this for values that it had appended in the flushed write.
    pub(crate) fn covered_by(_proof: &FlushProof, value: T) -> Durable<T> {
        Durable { value }
    }

    /// Returns the value.
    pub fn get(&self) -> &T {
        &self.value
    }
}

#[cfg(test)]
impl<T> Durable<T> {
    /// Creates a durable value in tests of the protocol, which have no disk.
    pub(crate) fn pretend(value: T) -> Durable<T> {
        Durable { value }
    }
}
