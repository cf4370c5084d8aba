//! The stage that a [drain](crate::lane::drain) has reached.

use crate::types::Time;

/// The result of a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DrainSummary {
    /// Submits answered as unknown because they had no outcome in time.
    pub unknown_submits: usize,
    /// Shards that this node still led at the end.
    pub untransferred_shards: usize,
}

/// The stages of a drain.
#[derive(Default)]
pub(crate) enum DrainState {
    #[default]
    Inactive,
    /// A drain was requested. It starts at `begins` at the latest.
    Requested { begins: Time, until: Time },
    /// New requests are rejected, and accepted submits finish.
    Finishing { until: Time },
    /// Leadership is being transferred. At `retry_at` the next node is asked, because the last one may be unreachable.
    Transferring { until: Time, retry_at: Time, attempts: usize },
    /// Clients have been sent a go-away and are closing, and so is the log.
    Disconnecting(Closing),
}

/// The last stage of a drain.
pub(crate) struct Closing {
    /// The end of the wait for clients. `None` once it is over.
    pub(crate) clients_until: Option<Time>,
    /// The end of the wait for the disk.
    pub(crate) log_until: Time,
    pub(crate) needs_proof: bool,
    pub(crate) drained: DrainSummary,
}

impl DrainState {
    pub(crate) fn is_requested(&self) -> bool {
        !matches!(self, DrainState::Inactive)
    }

    /// Whether new requests are rejected.
    pub(crate) fn has_started(&self) -> bool {
        !matches!(self, DrainState::Inactive | DrainState::Requested { .. })
    }

    /// Whether clients have been sent a go-away. Their requests are discarded.
    pub(crate) fn is_disconnecting(&self) -> bool {
        matches!(self, DrainState::Disconnecting(_))
    }

    pub(crate) fn next_wake(&self) -> Time {
        match *self {
            DrainState::Inactive => Time::NEVER,
            DrainState::Requested { begins, .. } => begins,
            DrainState::Finishing { until } => until,
            DrainState::Transferring { until, retry_at, .. } => until.min(retry_at),
            DrainState::Disconnecting(Closing { clients_until, log_until, .. }) => clients_until.unwrap_or(log_until),
        }
    }
}
