//! Decides which step a time of day stands for. Does no I/O.
//!
//! A restore to a time must have no commit after that time, and all commits before it except those within the
//! *precision*. So a step serves from its own time on, for as long as the follower has known it to be complete, and for
//! the precision after that. Durations come from the follower's monotonic clock, because the wall clock may jump.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::StepSummary;
use crate::backup::Moment;

/// The most by which the wall clock may differ from the follower's own time between two steps, if it has not jumped.
const SLACK_MS: u64 = 500;

/// The slack and the precision for the steps of release 0.1.3.
const EARLIER_SLACK_MS: u64 = 2000;

/// The precision exceeds the follower's period by this time, and by the slack.
const LATENESS_MS: u64 = 1000;

/// A step's knowledge of its completeness. The steps of release 0.1.3 lack it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StepClock {
    /// The step has all commits up to this long before its time. `None` if it may lack older commits.
    pub(crate) lag_ms: Option<u64>,
    /// The previous step still had all commits this long after its time.
    pub(crate) quiet_ms: Option<u64>,
    /// The time between two looks of the follower.
    pub(crate) period_ms: u64,
    /// The first step since the wall clock was last set back. The times of the later steps rise.
    pub(crate) rising_from: u64,
    /// The machine's boot, and the milliseconds since it. They measure the time between two runs.
    pub(crate) boot: Option<(u32, u64)>,
}

/// The time from a step to the next readable step.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StepSpan<'a> {
    pub(crate) step: &'a StepSummary,
    pub(crate) next: Option<&'a StepSummary>,
}

pub(super) fn moment(time_ms: u64) -> Moment {
    Moment::Time(SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms))
}

impl StepSummary {
    /// Returns whether the step has all that was committed when the follower asked for it.
    pub(crate) fn is_complete(&self) -> bool {
        self.clock.map_or(!self.is_cut_short, |clock| clock.lag_ms.is_some())
    }

    /// Gives the step its time, by the wall clock and by the follower's own time. `previous` is the step before it.
    pub(crate) fn set_time(&mut self, previous: &StepSummary, wall_ms: u64, followed_ms: u64, clock: StepClock) {
        self.time_ms = wall_ms;
        self.followed_ms = followed_ms;
        self.clock = Some(clock);
        let is_set_back = StepSpan { step: previous, next: Some(self) }.jump_ms() < 0;
        let rising_from = previous.clock.filter(|_| !is_set_back).map_or(self.number, |clock| clock.rising_from);
        self.clock = Some(StepClock { rising_from, ..clock });
        if !is_set_back {
            self.time_ms = wall_ms.max(previous.time_ms + 1);
        }
    }
}

impl StepSpan<'_> {
    /// The time for which followers have run within the span.
    fn followed_ms(&self) -> u64 {
        self.next.map_or(0, |next| next.followed_ms.saturating_sub(self.step.followed_ms))
    }

    /// The known part of the span's length. It includes an interruption of the backup within one boot.
    fn elapsed_ms(&self) -> u64 {
        let boot = |step: &StepSummary| step.clock?.boot;
        let both = boot(self.step).zip(self.next.and_then(boot)).filter(|(from, to)| from.0 == to.0);
        both.map_or(0, |(from, to)| to.1.saturating_sub(from.1)).max(self.followed_ms())
    }

    /// Returns whether the wall clock has jumped, or the backup was interrupted.
    pub(crate) fn is_uneven(&self) -> bool {
        self.jump_ms() != 0 || self.elapsed_ms() > self.followed_ms() + SLACK_MS
    }

    /// The next step, if it continues the step directly.
    fn successor(&self) -> Option<&StepSummary> {
        let follows =
            |next: &&StepSummary| next.number == self.step.number + 1 && next.previous_ms == self.step.time_ms;
        self.next.filter(follows)
    }

    /// Returns by how much the wall clock has jumped, or 0. An interruption of unknown length looks like a jump.
    pub(crate) fn jump_ms(&self) -> i64 {
        let Some(next) = self.next else { return 0 };
        let jump_ms = (next.time_ms as i64).saturating_sub_unsigned(self.step.time_ms + self.elapsed_ms());
        let slack_ms = if next.clock.is_some() { SLACK_MS } else { EARLIER_SLACK_MS };
        if jump_ms.unsigned_abs() > slack_ms { jump_ms } else { 0 }
    }

    /// The time after the step for which it is known to have been complete.
    fn quiet_ms(&self) -> Option<u64> {
        let next = self.successor()?;
        let is_empty = next.pieces == 0 && next.unbroken_from == self.step.unbroken_from && self.jump_ms() == 0;
        next.clock.map_or(is_empty.then(|| next.time_ms.saturating_sub(self.step.time_ms)), |clock| clock.quiet_ms)
    }

    /// Returns the times that the wall clock may have shown within the span: before a jump, and after it.
    fn shown(&self) -> [Range<u64>; 2] {
        let start = self.step.time_ms;
        let Some(next) = self.next else { return [start..start + 1, 0..0] };
        let end = start + self.elapsed_ms().max(1);
        // The follower had noticed no jump while it found the step complete.
        let after = next.time_ms.saturating_sub(self.elapsed_ms().saturating_sub(self.quiet_ms().unwrap_or(0)));
        match self.jump_ms().signum() {
            0 => [start..next.time_ms, 0..0],
            1 => [start..end.max(self.restorable().end), after.max(end).max(self.restorable().end)..next.time_ms],
            _ => [start..end, after..next.time_ms],
        }
    }

    /// Returns whether the clock has shown a time within the span, or has passed it.
    pub(super) fn is_near(&self, time_ms: u64) -> bool {
        let is_passed = self.step.time_ms <= time_ms && self.next.is_none_or(|next| time_ms < next.time_ms);
        is_passed || self.shown().iter().any(|times| times.contains(&time_ms))
    }

    /// Returns the times that the step restores, if the clock has shown them only once.
    pub(crate) fn restorable(&self) -> Range<u64> {
        let step = self.step;
        let precision_ms = step.clock.map_or(EARLIER_SLACK_MS, |clock| clock.period_ms + LATENESS_MS);
        let lag_ms = step.clock.map_or(step.is_complete().then_some(0), |clock| clock.lag_ms);
        let reach_ms = match self.quiet_ms() {
            Some(quiet_ms) => Some(quiet_ms + precision_ms),
            None => lag_ms.and_then(|lag_ms| precision_ms.checked_sub(lag_ms)),
        };
        let limit = match self.next {
            Some(next) if self.successor().is_some() && self.jump_ms() >= 0 => next.time_ms,
            Some(_) if self.successor().is_some() => step.time_ms + self.elapsed_ms().max(1),
            _ => step.time_ms + 1,
        };
        step.time_ms..reach_ms.map_or(step.time_ms, |reach_ms| (step.time_ms + reach_ms + 1).min(limit))
    }

    /// Returns the times up to the next step that cannot be restored, unless the clock was set back.
    pub(crate) fn unrestorable(&self) -> Option<Range<u64>> {
        Some(self.restorable().end..self.next?.time_ms).filter(|times| !times.is_empty() && self.jump_ms() >= 0)
    }

    /// Returns a sentence on the times that the clock may have shown twice.
    pub(crate) fn describe_setback(&self) -> Option<String> {
        let [before, after] = self.shown();
        (self.jump_ms() < 0).then(|| {
            let [from, to] = [after.start, before.end].map(moment);
            format!("the backup's clock was set back, and may have shown the times from {from} to {to} twice")
        })
    }
}

/// Returns a sentence on times that cannot be restored.
pub(crate) fn describe_unrestorable(times: &Range<u64>) -> String {
    let [from, to] = [times.start, times.end].map(moment);
    format!("the backup has no times from {from} to {to}: it was interrupted or behind, or its clock has jumped")
}

/// The step that a time stands for.
#[derive(Debug)]
pub(super) enum TimeVerdict<'a> {
    Restores(&'a StepSummary),
    /// The time lies after this step, which may lack commits before it.
    After(StepSpan<'a>),
    ShownTwice,
    TooEarly,
}

/// Judges a time. `spans` ascend, and must include every span that may have shown it.
pub(super) fn judge<'a>(spans: &[StepSpan<'a>], time_ms: u64) -> TimeVerdict<'a> {
    let showings = |span: &StepSpan<'_>| span.shown().iter().filter(|times| times.contains(&time_ms)).count();
    if spans.iter().map(showings).sum::<usize>() > 1 {
        return TimeVerdict::ShownTwice;
    }
    match spans.iter().find(|span| showings(span) > 0).or_else(|| spans.iter().rfind(|span| span.is_near(time_ms))) {
        Some(span) if span.restorable().contains(&time_ms) => TimeVerdict::Restores(span.step),
        Some(span) if span.jump_ms() < 0 => TimeVerdict::ShownTwice,
        Some(span) => TimeVerdict::After(*span),
        None => TimeVerdict::TooEarly,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PERIOD_MS: u64 = 500;

    /// A follower on a machine with a wrong clock. Each real millisecond in `busy` has one commit.
    struct Course {
        steps: Vec<StepSummary>,
        /// The real time at which each step was asked for.
        asked: Vec<u64>,
    }

    /// Follows for 200 s of real time. The follower does nothing in `stall`.
    fn follow(busy: &Range<u64>, stall: &Range<u64>, wall: impl Fn(u64) -> u64) -> Course {
        let mut course = Course { steps: vec![], asked: vec![] };
        let mut last = StepSummary::default();
        let mut quiet_ms = None;
        for now in (0..200_000).step_by(PERIOD_MS as usize).filter(|now| !stall.contains(now)) {
            let mut next = StepSummary { number: last.number + 1, previous_ms: last.time_ms, ..last.clone() };
            next.set_time(
                &last,
                wall(now),
                now,
                StepClock { lag_ms: Some(0), quiet_ms, period_ms: PERIOD_MS, ..StepClock::default() },
            );
            let has_news = commits(busy, now) > commits(busy, last.followed_ms);
            let has_jumped = StepSpan { step: &last, next: Some(&next) }.jump_ms() != 0;
            if has_news || has_jumped || now - last.followed_ms >= 60_000 {
                course.steps.push(next.clone());
                course.asked.push(now);
                last = next;
                quiet_ms = None;
            } else {
                quiet_ms = Some(now - last.followed_ms);
            }
        }
        course
    }

    fn commits(busy: &Range<u64>, now: u64) -> u64 {
        now.clamp(busy.start, busy.end) - busy.start
    }

    /// Checks the verdict on the clock's time at each real time. Returns the number of seconds that restore.
    fn count_restorable(busy: &Range<u64>, stall: &Range<u64>, jump_ms: i64) -> usize {
        let wall = |now: u64| (now + 1_000_000).saturating_add_signed(if now >= 90_250 { jump_ms } else { 0 });
        let Course { steps, asked } = follow(busy, stall, wall);
        let spans =
            Vec::from_iter(steps.iter().enumerate().map(|(at, step)| StepSpan { step, next: steps.get(at + 1) }));
        let mut restorable = 0;
        for now in (0..200_000).step_by(100) {
            let TimeVerdict::Restores(step) = judge(&spans, wall(now)) else { continue };
            let restored = commits(busy, asked[step.number as usize - 1]);
            let precision_ms = PERIOD_MS + LATENESS_MS + SLACK_MS;
            let allowed = commits(busy, now.saturating_sub(precision_ms))..=commits(busy, now + SLACK_MS);
            assert!(allowed.contains(&restored), "{busy:?} {stall:?} {jump_ms} at {now}: {restored}");
            restorable += 1;
        }
        restorable / 10
    }

    #[test]
    fn time_has_the_commits_before_it_or_is_refused() {
        for busy in [0..200_000, 10_000..40_000, 85_000..95_000, 110_000..112_000] {
            for stall in [0..0, 30_000..39_000, 80_000..115_000, 90_000..91_000] {
                for jump_ms in [0, 300, -300, 1900, -1900, 20_000, -20_000, 3_600_000, -900_000] {
                    assert!(count_restorable(&busy, &stall, jump_ms) >= 50, "{busy:?} {stall:?} {jump_ms}");
                }
            }
        }
    }

    #[test]
    fn clock_that_is_set_back_between_two_runs_shows_times_twice() {
        let mut steps = vec![StepSummary::default()];
        // The second run begins 10 s after the first has ended, and the clock is set back by 20 s meanwhile.
        for (wall_s, followed_s, boot_s) in (1..=30).map(|at| (100 + at, at, at)).chain([(120, 31, 40)]) {
            let last = &steps[steps.len() - 1];
            let mut next = StepSummary { number: last.number + 1, previous_ms: last.time_ms, ..last.clone() };
            let boot = Some((7, boot_s * 1000));
            let clock = StepClock { lag_ms: Some(0), period_ms: 1000, boot, ..StepClock::default() };
            next.set_time(last, wall_s * 1000, followed_s * 1000, clock);
            steps.push(next);
        }
        let spans = Vec::from_iter((1..steps.len()).map(|at| StepSpan { step: &steps[at], next: steps.get(at + 1) }));
        assert!(matches!(judge(&spans, 105_000), TimeVerdict::Restores(_)));
        assert!(matches!(judge(&spans, 115_000), TimeVerdict::ShownTwice));
    }

    #[test]
    fn only_a_stall_costs_times() {
        assert_eq!(count_restorable(&(0..200_000), &(0..0), 0), 199);
        assert_eq!(count_restorable(&(10_000..12_000), &(0..0), 0), 192, "an idle cluster's last step is 8 s old");
        assert_eq!(count_restorable(&(0..200_000), &(30_000..39_000), 0), 191);
    }
}
