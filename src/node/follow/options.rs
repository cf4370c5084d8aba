//! The options of a continuous backup.

use std::net::SocketAddr;
use std::time::Duration;

/// Options of [`follow`](super::follow).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FollowOptions {
    /// The time from one look for new entries to the next. Each look that finds some adds a file.
    pub period: Duration,
    /// For how long a moment can at least be restored, counted while a follower runs. `None` deletes nothing.
    pub window: Option<Duration>,
    /// The address at which `/metrics` shows the lag, over plain HTTP.
    pub metrics: Option<SocketAddr>,
    /// Whether the backup may begin in an empty directory, although the cluster knows a continuous backup.
    pub is_new: bool,
}

impl Default for FollowOptions {
    fn default() -> FollowOptions {
        FollowOptions { period: Duration::from_millis(500), window: None, metrics: None, is_new: false }
    }
}
