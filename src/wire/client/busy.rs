//! [`BusyReason`]: why a request must wait.

use core::fmt;

/// The reason why a request is rejected for now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BusyReason {
    /// The shard cannot take an owner yet, or the node names a reason of a newer release. A client also gives this
    /// reason for a record that its leader has not taken within the deadline.
    Other = 0,
    /// The client has its share of the submits that may wait in the shard at once.
    Submits = 1,
    /// The client has its share of the reads, or of the linearizable reads, that may wait in the shard at once.
    Reads = 2,
    /// The lane has no memory left for records in parts.
    LargeRecords = 3,
    /// The shard must first complete something earlier: an epoch, a change of members, or the entries to release.
    Earlier = 4,
    /// The log has no room for this change.
    Room = 5,
    /// The target of a transfer is down or stopping, or its disk hangs.
    Target = 6,
    /// The node's copy of the requested entries is damaged. For a submit, the leader's log is damaged or deleted.
    Damaged = 7,
}

impl BusyReason {
    pub(super) fn from_code(code: u32) -> BusyReason {
        let known = [
            BusyReason::Submits,
            BusyReason::Reads,
            BusyReason::LargeRecords,
            BusyReason::Earlier,
            BusyReason::Room,
            BusyReason::Target,
            BusyReason::Damaged,
        ];
        known.into_iter().find(|reason| *reason as u32 == code).unwrap_or(BusyReason::Other)
    }
}

impl fmt::Display for BusyReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BusyReason::Other => {
                "the node is too busy to take the request in time; check its disk and network, or raise the timeout"
            }
            BusyReason::Submits => "the client has too many submits without an outcome; wait for some, then retry",
            BusyReason::Reads => "the client has too many reads without an answer; wait for some, then retry",
            BusyReason::LargeRecords => "the node has no memory left for incomplete large records; retry later",
            BusyReason::Earlier => "the shard must first complete an earlier request; retry later",
            BusyReason::Room => "the log has no room for this change; release old entries, then retry",
            BusyReason::Damaged => {
                "the node's log is damaged; see `plimsoll status` before you stop any node. Readers can use another node"
            }
            BusyReason::Target => {
                "the target of the transfer is down or stopping, or its disk hangs; choose another node"
            }
        })
    }
}
