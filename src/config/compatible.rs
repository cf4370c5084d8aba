//! `compatible_with`: the earlier release to which a node must be able to return.

use serde::{Deserialize, Serialize};

/// An earlier release whose data formats a node keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum CompatibleRelease {
    /// Release 0.1.0: no rewritten entries, no writers, and none of the later changes of Kafka topics.
    #[serde(rename = "0.1.0")]
    V0_1_0,
    /// Release 0.1.1: no writers.
    #[serde(rename = "0.1.1")]
    V0_1_1,
}

impl CompatibleRelease {
    /// Returns the newest log format that the release reads.
    pub(crate) fn format_max(self) -> u8 {
        match self {
            CompatibleRelease::V0_1_0 => 2,
            CompatibleRelease::V0_1_1 => 3,
        }
    }
}
