//! `compatible_with`: the earlier release to which a node must be able to return.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Config, ConfigError, invalid};
use crate::limits::LOG_FORMAT_VERSION;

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
    /// Release 0.1.2: no bundles.
    #[serde(rename = "0.1.2")]
    V0_1_2,
}

impl CompatibleRelease {
    const ALL: [CompatibleRelease; 3] =
        [CompatibleRelease::V0_1_0, CompatibleRelease::V0_1_1, CompatibleRelease::V0_1_2];

    fn name(self) -> &'static str {
        match self {
            CompatibleRelease::V0_1_0 => "0.1.0",
            CompatibleRelease::V0_1_1 => "0.1.1",
            CompatibleRelease::V0_1_2 => "0.1.2",
        }
    }

    /// Returns the newest log format that the release reads.
    pub(crate) fn format_max(self) -> u8 {
        match self {
            CompatibleRelease::V0_1_0 => 2,
            CompatibleRelease::V0_1_1 => 3,
            CompatibleRelease::V0_1_2 => 4,
        }
    }
}

impl fmt::Display for CompatibleRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// Reads the name of a release, such as `0.1.2`.
impl FromStr for CompatibleRelease {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<CompatibleRelease, ConfigError> {
        CompatibleRelease::ALL.into_iter().find(|release| release.name() == text).ok_or_else(|| {
            let names = CompatibleRelease::ALL.map(CompatibleRelease::name).join(", ");
            invalid("", format!("{text:?} is no earlier release; name one of {names}"))
        })
    }
}

impl Config {
    /// Returns the newest log format that a node may begin. Any other stored format counts as the newest log format of
    /// the release that has introduced it. The configuration of a running node includes the hold in its data directory.
    pub(crate) fn format_max(&self) -> u8 {
        self.compatible_with.map_or(LOG_FORMAT_VERSION, CompatibleRelease::format_max)
    }
}
