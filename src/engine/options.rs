//! The settings of the parts of a takeover that do no I/O.

use core::time::Duration;

use crate::types::NodeId;

/// The longest sleep of the leadership thread. A rejected record or request is repeated after this time.
pub(crate) const TICK: Duration = Duration::from_millis(5);

/// Ticks between two looks at the use of the log, two renewals of the lease, and two transfers of one shard.
const LONG_PAUSE_TICKS: u32 = 10;

/// The settings of a takeover. `TakeoverOptions` describes them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeadershipOptions {
    pub(crate) node: NodeId,
    /// The number of shards that are streams: 1 with bundles.
    pub(crate) streams: u32,
    /// The number of the engine's streams, if they share bundles.
    pub(crate) bundled_streams: Option<u32>,
    /// The number of lanes that have streams. Each of the first streams is in another lane.
    pub(crate) lanes: u32,
    pub(crate) may_lead: bool,
    pub(crate) first_leader: Option<NodeId>,
    pub(crate) first_leader_wait: Duration,
    pub(crate) patience: Duration,
    pub(crate) timeout: Duration,
    pub(crate) spare_within: Option<Duration>,
    pub(crate) yield_after: Option<Duration>,
    pub(crate) digest_every: Option<Duration>,
    pub(crate) batch_records: usize,
    /// The token of a round of reads is this number plus the round's number. It must be random, and have 56 bits.
    pub(crate) first_token: u64,
    /// The pause before a rejected request is repeated, and the longest time between two steps.
    pub(crate) tick: Duration,
}

impl LeadershipOptions {
    /// The pause between two looks at the use of the log, and between two renewals of the lease.
    pub(crate) fn long_pause(&self) -> Duration {
        LONG_PAUSE_TICKS * self.tick
    }
}
