//! Transfer of leadership while this node cannot serve.
//!
//! Once per heartbeat interval a lane checks itself ([`HealthCheck`]). Its acknowledgements carry the result
//! ([`Fitness`]), so leaders choose successors that can serve. If no node can serve, leadership stays where it is.
//!
//! A leader with a slow or stalled disk gives up leadership only if other disks are faster. Otherwise leadership would
//! wander between equally slow disks. If no follower takes over from a leader with a stalled disk, that leader steps
//! down.

pub(super) mod idle;
mod journal;
pub(super) mod space;
pub(super) mod stall;
mod streams;
mod stretch;

use core::time::Duration;

use self::journal::JournalPace;
use self::space::{SpaceWatch, report_due_releases};
use self::streams::StreamFitness;
use super::context::Context;
use super::events::Impairment;
use super::shard::Shard;
use super::shard::duties::is_full;
use super::shard::samples::SAMPLE_INTERVAL_MIN;
use super::{LaneOptions, Observer, Platform};
use crate::io::Disk;
use crate::log::Log;
use crate::raft::succession::HandoverReason;
use crate::raft::{Fitness, Role};
use crate::types::Time;

/// Election timeouts for which a disk must be slow before it counts as slow.
const SLOW_TIMEOUTS: u32 = 2;

/// The time for which a disk may write one KiB before it counts as stalled or slow. A long record would otherwise make
/// all disks seem stalled whose batches outlast an election timeout.
const TIME_PER_KIB: Duration = Duration::from_micros(250);

/// Election timeouts after which an unfinished read counts as hung. Followers that wait for the entries get nothing
/// meanwhile, so their disks cannot show that they are faster.
const READ_STALL_TIMEOUTS: u32 = 3;

/// Election timeouts for which a core must be overloaded before it counts as overloaded. Short overloads are normal.
const OVERLOAD_TIMEOUTS: u32 = 20;

/// Heartbeat intervals after which a full leader knows, even in resting shards, whether its followers are full too.
const FULL_HEARTBEATS: u32 = 3;

/// Interval, in election timeouts, at which the log records how much of it is committed.
const COMMIT_NOTE_TIMEOUTS: u32 = 100;

/// First pause, in election timeouts, after a transfer because of slowness. Only a trial shows whether another node is
/// faster under the same load, so the pauses grow by [`BACKOFF_FACTOR`].
const BACKOFF_TIMEOUTS: u32 = 20;

/// Growth of the pause after each transfer because of slowness.
const BACKOFF_FACTOR: u32 = 8;

/// The longest pause after a transfer because of slowness.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// How many other disks have written more than this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum DisksAhead {
    /// No entry of this leader is being written, so the other disks have nothing to compare.
    Unknown,
    None,
    Minority,
    Majority,
}

#[derive(Default)]
pub(crate) struct HealthCheck {
    impairment: Option<Impairment>,
    checked_at: Time,
    next_at: Time,
    /// The oldest unfinished write at the last check.
    oldest_write: Option<u64>,
    /// How long that write has been the oldest one.
    write_stall: Duration,
    /// The oldest unfinished read at the last check.
    oldest_read: Option<u64>,
    /// How long that read has been the oldest one.
    read_stall: Duration,
    /// The part of `write_stall` in which another disk had written more.
    behind_time: Duration,
    /// The part of `write_stall` in which the other disks had the same entries to write, and had not finished either.
    level_time: Duration,
    slow_time: Duration,
    late_time: Duration,
    /// How long the log has been full.
    full_time: Duration,
    /// Slowness causes no transfer before this time.
    backoff_until: Time,
    backoff: Duration,
    next_commit_note: Time,
    next_commit_sample: Time,
    journal: JournalPace,
    space: SpaceWatch,
    streams: StreamFitness,
}

impl HealthCheck {
    /// Updates the measurements with the time since the last check. `was_idle`: the lane only waited for its timers, so
    /// its own work is not the reason if it is late.
    fn check<D: Disk>(&mut self, now: Time, was_idle: bool, log: &Log<D>, others: DisksAhead, options: &LaneOptions) {
        let heartbeat = options.heartbeat;
        // A suspended process must not blame its disk for that time.
        let passed = now.since(self.checked_at).min(2 * heartbeat);
        let is_late = was_idle && now.since(self.next_at) >= heartbeat;
        (self.checked_at, self.next_at) = (now, now.plus(heartbeat));

        let (finished, is_writing) = log.writer().journal_progress();
        self.journal.observe(finished, is_writing, passed, options.election_timeout);
        let is_excused = log.writer().awaits_journal() && self.journal.is_on_time();
        let oldest = log.writer().oldest_write().filter(|_| !is_excused);
        let is_same = oldest.is_some() && oldest == self.oldest_write;
        self.write_stall = if is_same { self.write_stall + passed } else { Duration::ZERO };
        self.behind_time =
            if is_same && others >= DisksAhead::Minority { self.behind_time + passed } else { Duration::ZERO };
        let level = if others == DisksAhead::None { passed } else { Duration::ZERO };
        self.level_time = if is_same { self.level_time + level } else { Duration::ZERO };
        self.oldest_write = oldest;
        let read = log.entries().oldest_read();
        let is_same = read.is_some() && read == self.oldest_read;
        self.read_stall = if is_same { self.read_stall + passed } else { Duration::ZERO };
        self.oldest_read = read;
        let time_for = |len_bytes: usize| TIME_PER_KIB * (len_bytes >> 10) as u32;
        let stall_max = options.election_timeout + time_for(log.writer().oldest_work_bytes());
        let slow_max = SLOW_TIMEOUTS * options.election_timeout + time_for(log.writer().in_flight_bytes());
        let late_max = OVERLOAD_TIMEOUTS * options.election_timeout;
        // Bad intervals add up and good ones subtract, so no single interval decides.
        let grown = |so_far: Duration, is_bad: bool, most: Duration| {
            if is_bad { (so_far + passed).min(2 * most) } else { so_far.saturating_sub(passed) }
        };
        let is_slow = oldest.is_some() && others == DisksAhead::Majority && log.is_saturated();
        self.slow_time = grown(self.slow_time, is_slow, slow_max);
        self.late_time = grown(self.late_time, is_late, late_max);

        let is_full = is_full(log);
        self.full_time = if is_full { self.full_time + passed } else { Duration::ZERO };

        self.impairment = if self.write_stall >= stall_max || self.cannot_read(options) {
            Some(Impairment::DiskStalled)
        } else if is_full {
            Some(Impairment::LogFull)
        } else if self.slow_time >= slow_max {
            Some(Impairment::DiskSlow)
        } else if self.late_time >= late_max {
            Some(Impairment::CoreOverloaded)
        } else {
            None
        };
    }

    fn cannot_read(&self, options: &LaneOptions) -> bool {
        self.read_stall >= READ_STALL_TIMEOUTS * options.election_timeout
    }

    /// Whether another node could do what this lane cannot. A stalled disk counts only if another disk needed at most a
    /// third of its delay for the same data.
    fn is_worse_than_others(&self, options: &LaneOptions) -> bool {
        self.impairment != Some(Impairment::DiskStalled)
            || self.cannot_read(options)
            || self.behind_time >= options.election_timeout && self.behind_time >= 3 * self.level_time
    }

    fn start_backoff(&mut self, now: Time, options: &LaneOptions) {
        let shortest = BACKOFF_TIMEOUTS * options.election_timeout;
        self.backoff = (BACKOFF_FACTOR * self.backoff).clamp(shortest, BACKOFF_MAX.max(shortest));
        self.backoff_until = now.plus(self.backoff);
    }

    pub(crate) fn impairment(&self) -> Option<Impairment> {
        self.impairment
    }
}

impl HealthCheck {
    /// Checks the lane if a check is due, and transfers leadership if the lane cannot serve. `was_idle`: the lane only
    /// waited for its timers, so its own work is not the reason if it is late.
    pub(crate) fn run<P: Platform>(&mut self, shards: &mut [Shard], cx: &mut Context<P>, was_idle: bool) {
        if cx.now < self.next_at {
            return;
        }
        if cx.now >= self.next_commit_note {
            self.next_commit_note = cx.now.plus(COMMIT_NOTE_TIMEOUTS * cx.options.election_timeout);
            cx.log.note_commits();
        }
        if cx.now >= self.next_commit_sample {
            self.next_commit_sample = cx.now.plus(SAMPLE_INTERVAL_MIN.max(cx.options.election_timeout));
            for at in cx.timers.awake.iter() {
                let shard = &mut shards[at];
                shard.commit_samples.sample(&shard.raft);
            }
        }
        let before = self.impairment;
        let allowance = self.journal.allowance();
        self.check(cx.now, was_idle, &cx.log, disks_ahead(shards, cx), &cx.options);
        if self.journal.allowance() != allowance {
            for shard in &mut *shards {
                shard.raft.allow_for_vote(self.journal.allowance());
            }
        }
        if cx.admission.has_lost_log && self.impairment != Some(Impairment::DiskStalled) {
            self.impairment = Some(Impairment::LogDamaged);
        }
        self.space.review_charters(shards, cx);
        self.space.review(shards, cx);
        report_due_releases(shards, cx);
        pass_blocked_shards(shards, cx);
        if self.impairment != before {
            self.update_fitness(shards);
        }
        self.streams.review(shards, cx);
        let Some(why) = self.impairment else { return };
        let is_backing_off = why.is_slowness() && cx.now < self.backoff_until;
        let is_early = why == Impairment::LogFull && self.full_time < FULL_HEARTBEATS * cx.options.heartbeat;
        if is_backing_off || is_early || !self.is_worse_than_others(&cx.options) {
            return;
        }
        let mut has_transferred = false;
        for shard in shards {
            has_transferred |= shard.transfer_leadership(cx, why);
        }
        if why.is_slowness() && has_transferred {
            self.start_backoff(cx.now, &cx.options);
        }
    }

    /// Reports a log that a write has just filled, so that the acknowledgement of that write says so.
    #[inline]
    pub(crate) fn on_write<D: Disk>(&mut self, shards: &mut [Shard], log: &Log<D>) {
        if self.impairment.is_none() && log.space().is_filled() {
            self.impairment = Some(Impairment::LogFull);
            self.update_fitness(shards);
        }
    }

    /// Whether [`HealthCheck::run`] checks the lane at this time. That is so once per heartbeat.
    pub(crate) fn is_due(&self, now: Time) -> bool {
        now >= self.next_at
    }

    /// The time of the next check. A lane without peers and unfinished writes does not wake for it.
    pub(crate) fn next_check<P: Platform>(&self, cx: &Context<P>) -> Time {
        let is_needed = !cx.options.peers.is_empty() || cx.log.writer().oldest_write().is_some();
        if is_needed { self.next_at } else { Time::NEVER }
    }

    fn update_fitness(&self, shards: &mut [Shard]) {
        let fitness = self.impairment.map_or(Fitness::Fit, Impairment::fitness);
        for shard in shards {
            shard.raft.set_fitness(fitness);
            if self.impairment.is_none() {
                shard.duties.forget_attempts();
            }
        }
    }
}

/// Lets another node try each shard that cannot commit with the followers that this node reaches.
fn pass_blocked_shards<P: Platform>(shards: &mut [Shard], cx: &mut Context<P>) {
    let mut from = 0;
    while let Some(at) = cx.timers.awake.next(from) {
        let shard = &mut shards[at];
        if let Some(trials) = shard.blocked.due_trial(&shard.raft, cx.now)
            && let Some(to) = shard.hand_over(cx, HandoverReason::Blocked, trials)
        {
            shard.blocked.count_trial();
            cx.observer.leader_blocked(shard.id, to);
        }
        from = at + 1;
    }
}

/// Compares the disks of other nodes with this one, in the shards that this node leads.
fn disks_ahead<P: Platform>(shards: &[Shard], cx: &Context<P>) -> DisksAhead {
    if cx.log.writer().oldest_write().is_none() {
        return DisksAhead::Unknown;
    }
    let is_led = |shard: &&Shard| shard.raft.role() == Role::Leader;
    let ahead = |shard: &Shard| {
        if shard.raft.commit() > shard.pending.durable() {
            DisksAhead::Majority
        } else if shard.raft.progress().any(|(_, written)| written > shard.pending.durable()) {
            DisksAhead::Minority
        } else if shard.raft.last().index > shard.pending.durable() {
            DisksAhead::None
        } else {
            DisksAhead::Unknown
        }
    };
    cx.timers.awake.iter().map(|at| &shards[at]).filter(is_led).map(ahead).max().unwrap_or(DisksAhead::Unknown)
}
