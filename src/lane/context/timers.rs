//! When each shard's next tick is due. Resting shards are visited only if one of them has a tick due.

use alloc::vec;
use alloc::vec::Vec;

use super::shard_set::ShardSet;
use crate::types::Time;

pub(crate) struct Timers {
    due: Vec<Time>,
    /// The earliest of them, or an earlier time.
    next: Time,
    /// The shards that do not rest.
    pub(crate) awake: ShardSet,
    /// The earliest tick of a resting shard, or an earlier time.
    next_resting: Time,
    /// When the next shard may return to its preferred leader.
    pub(crate) next_balance_at: Time,
    /// When submits of a lost leadership without an outcome are answered as unknown.
    pub(crate) unknown_deadline: Time,
}

impl Timers {
    pub(crate) fn new(shards: usize, now: Time) -> Timers {
        let mut awake = ShardSet::new(shards);
        awake.insert_all();
        Timers {
            due: vec![now; shards],
            next: Time(0),
            awake,
            next_resting: Time::NEVER,
            next_balance_at: now,
            unknown_deadline: Time::NEVER,
        }
    }

    pub(crate) fn set(&mut self, shard: usize, at: Time) {
        self.due[shard] = at;
        self.wake_by(at);
    }

    /// Lets the lane run its timers at this time at the latest.
    pub(crate) fn wake_by(&mut self, at: Time) {
        self.next = self.next.min(at);
    }

    /// Sets the timer of a shard that begins to rest.
    pub(crate) fn rest(&mut self, shard: usize, at: Time) {
        self.awake.remove(shard);
        self.next_resting = self.next_resting.min(at);
        self.set(shard, at);
    }

    /// Sets the timer of a shard whose rest ends.
    pub(crate) fn end_rest(&mut self, shard: usize, at: Time) {
        self.awake.insert(shard);
        self.set(shard, at);
    }

    /// The first shard at `from` or after it whose tick is due. The tick must end the shard's rest.
    pub(crate) fn next_due(&mut self, from: usize, now: Time) -> Option<usize> {
        if now >= self.next_resting {
            self.find_resting(now);
        }
        let mut shard = self.awake.next(from)?;
        while self.due[shard] > now {
            shard = self.awake.next(shard + 1)?;
        }
        Some(shard)
    }

    /// Counts the resting shards whose tick is due as awake.
    #[cold]
    fn find_resting(&mut self, now: Time) {
        self.next_resting = Time::NEVER;
        for (shard, &at) in self.due.iter().enumerate() {
            if at <= now {
                self.awake.insert(shard);
            } else if self.awake.next(shard) != Some(shard) {
                self.next_resting = self.next_resting.min(at);
            }
        }
    }

    /// A time up to which no tick is due.
    pub(crate) fn next(&self) -> Time {
        self.next
    }

    /// Finds the earliest tick after the due ones were processed. The lane's own timer is due at `latest`.
    pub(crate) fn update_next(&mut self, latest: Time) {
        self.next = self.awake.iter().map(|shard| self.due[shard]).fold(latest.min(self.next_resting), Time::min);
    }
}
