//! [`ClusterLevel`]: the release whose messages and formats a cluster may use.

use core::fmt;

/// The release whose messages and formats a cluster may use. Its number is the wire version of that release.
///
/// A cluster has the level of the last release until all its members have stated this release. Until then, every node
/// can return to the last release. A level never falls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum ClusterLevel {
    /// Release 0.1.3.
    #[default]
    Last = 7,
    /// This release.
    Own = 8,
}

impl ClusterLevel {
    /// Returns the highest level of this build that a stated number covers. Release 0.1.3 states 0 or 7.
    pub(crate) fn from_number(number: u64) -> ClusterLevel {
        if number >= ClusterLevel::Own as u64 { ClusterLevel::Own } else { ClusterLevel::Last }
    }

    /// Returns the name of the release, such as `0.1.3`.
    pub const fn release(self) -> &'static str {
        match self {
            ClusterLevel::Last => "0.1.3",
            ClusterLevel::Own => "0.2.0",
        }
    }
}

impl fmt::Display for ClusterLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.release())
    }
}
