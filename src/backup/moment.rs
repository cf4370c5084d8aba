//! The moment to which a backup is restored.

use std::fmt;
use std::time::{Duration, SystemTime};

use crate::types::Stamp;

/// The end of a restored history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Moment {
    /// Engines get exactly the safe transactions up to this stamp. Other shards get at least the entries that had
    /// committed before the next transaction.
    Stamp(Stamp),
    /// All shards get the entries that had committed at this time. The last two seconds may be missing, or more if the
    /// backup has a longer period.
    Time(SystemTime),
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // RFC 3339 has no other years.
        let [first, last] = [0, 253_402_300_799].map(|seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
        match *self {
            Moment::Stamp(stamp) => stamp.fmt(f),
            Moment::Time(time) => humantime::format_rfc3339_millis(time.clamp(first, last)).fmt(f),
        }
    }
}
