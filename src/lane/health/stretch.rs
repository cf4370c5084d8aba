//! Lets the logs grow beyond their capacity, while a follower fetches a checkpoint or catches up after it.
//!
//! That follower needs all entries after its checkpoint, and the transfer may outlast many laps of the log. The further
//! segments hold only entries that the log may drop, so they change no limit, and no commit waits for them. The leader
//! sees whether that follower lags. The other nodes do as the leader does, because one of them may lead next.

use crate::lane::Platform;
use crate::lane::context::Context;
use crate::lane::shard::Shard;
use crate::types::{NodeSet, Time};

/// The most that a log keeps, in lengths of the checkpoint. Beyond that, another transfer costs less.
const BYTES_PER_FETCHED_BYTE: u64 = 8;

/// The election timeouts for which a follower may be silent, as in a restart.
const SILENT_TIMEOUTS: u32 = 100;

/// The election timeouts within which a new leader has said whether the follower lags.
const LEADERLESS_TIMEOUTS: u32 = 20;

/// The followers that have fetched last.
#[derive(Default)]
pub(crate) struct LogStretch {
    followers: NodeSet,
    fetched_bytes: u64,
    until: Time,
    /// Whether one of them lags in a shard that this lane leads.
    has_laggard: bool,
    wanted_until: Time,
}

impl LogStretch {
    /// Tells the log how far it may grow. Called once per heartbeat.
    pub(super) fn review<P: Platform>(&mut self, shards: &[Shard], cx: &mut Context<P>) {
        let Some(hints) = cx.streams.as_ref().map(|streams| &streams.table.hints) else { return };
        let (followers, fetched_bytes) = hints.fetching_peers();
        if !followers.is_empty() {
            self.followers = followers;
            self.fetched_bytes = fetched_bytes;
            self.until = cx.now.plus(SILENT_TIMEOUTS * cx.options.election_timeout);
        }
        let lags = |shard: &Shard| {
            let mut progress = shard.raft.progress().filter(|(node, _)| self.followers.contains(*node));
            progress.any(|(_, matched)| cx.log.space().is_in_older_half(shard.id, matched.next()))
        };
        let has_laggard = cx.now < self.until && shards.iter().any(lags);
        hints.lanes_with_laggard.update(core::mem::replace(&mut self.has_laggard, has_laggard), has_laggard);
        if has_laggard || cx.now < self.until && hints.has_peer_laggard() {
            self.wanted_until = cx.now.plus(LEADERLESS_TIMEOUTS * cx.options.election_timeout);
        }
        // The other half of the free space stays for checkpoints, and for other programs.
        let room_bytes = hints.spare_bytes().saturating_add(cx.log.space().stretched_bytes()) / 2;
        let wanted_bytes = self.fetched_bytes.saturating_mul(BYTES_PER_FETCHED_BYTE);
        cx.log.stretch_by(if cx.now < self.wanted_until { wanted_bytes.min(room_bytes) } else { 0 });
    }
}
