//! Order of reads while more shards wait for the disk than the cache can serve at once.
//!
//! The entries of many shards lie among each other, so each shard would read the whole log for itself. In a crowd,
//! sweeps serve the earliest place in the log first. Shards that are ahead wait, and all then share each read.

use crate::log::shards::memory_extent::LogPosition;

/// Number of sweeps between two reads for a single shard. The shards get these reads in rotation, so that none starves.
const SWEEPS_PER_ROTATION: u32 = 7;

/// The read that may start for a shard that misses an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadGrant {
    /// Read for this shard alone.
    Single,
    /// Read for all shards, from this shard's entry on.
    Sweep,
    /// Nothing yet. The caller asks again in the next turn.
    Wait,
}

/// Summary of the misses in one turn.
#[derive(Clone, Copy, Debug, Default)]
struct Misses {
    count: usize,
    earliest: Option<LogPosition>,
    /// Smallest distance of a shard from the rotation's next position.
    nearest: Option<usize>,
}

#[derive(Debug)]
pub(super) struct Crowd {
    /// More misses than this in one turn are a crowd.
    misses_max: usize,
    last_turn: Misses,
    this_turn: Misses,
    sweeps: u32,
    /// Position of the shard at which the rotation continues.
    rotation: usize,
}

impl Crowd {
    pub(super) fn new(misses_max: usize) -> Crowd {
        Crowd { misses_max, last_turn: Misses::default(), this_turn: Misses::default(), sweeps: 0, rotation: 0 }
    }

    pub(super) fn begin_turn(&mut self) {
        self.last_turn = core::mem::take(&mut self.this_turn);
    }

    /// Notes that a shard misses an entry of the disk extent at `place`, and returns what may be done for it.
    pub(super) fn ask(&mut self, shard: usize, place: LogPosition) -> ReadGrant {
        let distance = shard.wrapping_sub(self.rotation);
        let misses = &mut self.this_turn;
        misses.count += 1;
        misses.earliest = Some(misses.earliest.map_or(place, |earliest| earliest.min(place)));
        misses.nearest = Some(misses.nearest.map_or(distance, |nearest| nearest.min(distance)));

        let before = self.last_turn;
        let is_rotating = self.sweeps >= SWEEPS_PER_ROTATION;
        if before.count <= self.misses_max || (is_rotating && Some(distance) <= before.nearest) {
            ReadGrant::Single
        } else if !is_rotating && Some(place) <= before.earliest {
            ReadGrant::Sweep
        } else {
            ReadGrant::Wait
        }
    }

    /// Notes that a granted read has started.
    pub(super) fn started(&mut self, shard: usize, grant: ReadGrant) {
        if grant == ReadGrant::Sweep {
            self.sweeps += 1;
        } else {
            self.sweeps = 0;
            self.rotation = shard + 1;
        }
    }
}
