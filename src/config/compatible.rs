//! The earlier release to which a node can return.

use core::fmt;
use core::str::FromStr;

use super::{ConfigError, invalid};
use crate::types::ClusterLevel;

/// An earlier release for which a node can hold the way back open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CompatibleRelease {
    /// Release 0.1.3.
    V0_1_3,
}

impl fmt::Display for CompatibleRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ClusterLevel::Last.fmt(f)
    }
}

/// Reads the name of the release: `0.1.3`.
impl FromStr for CompatibleRelease {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<CompatibleRelease, ConfigError> {
        let last = CompatibleRelease::V0_1_3;
        if text == last.to_string() {
            return Ok(last);
        }
        Err(invalid("", format!("a node cannot return to {text:?}, but only to the last release; name {last}")))
    }
}
