//! The full backups of a line, and the search for a time.
//!
//! A copy may lack files, and steps of format 4 may mix two series.

use std::collections::BTreeSet;
use std::time::SystemTime;

use super::times::{StepSpan, TimeVerdict, judge, moment};
use super::{BackupSeries, StepSummary};
use crate::backup::{Backup, Moment};

const SHOWN_TWICE: &str = "its clock was set back, and may have shown that time twice; give a stamp or another time";

pub(crate) struct SeriesOutline {
    /// The full backups that exist, or should exist.
    pub(crate) fulls: BTreeSet<u64>,
    /// The full backups that another series has left in a copy. They are not among `fulls`.
    pub(crate) strays: Vec<u64>,
    /// The last readable step.
    pub(crate) last: Option<StepSummary>,
    /// A sentence on the place where the files of another series begin.
    pub(crate) mixture: Option<String>,
    /// A sentence on each place where the clock was set back. They are right only if all steps were read.
    pub(crate) setbacks: Vec<String>,
}

impl SeriesOutline {
    /// Fails if the order of the files is not the order of one history.
    pub(crate) fn unmixed(mut self) -> Result<SeriesOutline, String> {
        self.mixture.take().map_or(Ok(self), Err)
    }
}

impl BackupSeries {
    /// Finds the full backups. Opens the steps of format 5 only if it `reads_steps`, to find every missing full backup.
    pub(crate) fn outline(&self, reads_steps: bool) -> Result<SeriesOutline, String> {
        let oldest = self.first_step()?;
        let fulls = BTreeSet::from_iter(self.fulls()?);
        let mut outline = SeriesOutline {
            fulls,
            strays: Vec::new(),
            last: self.last_summary()?,
            mixture: None,
            setbacks: Vec::new(),
        };
        // The window may have deleted the earlier full backups, and not yet their steps.
        let kept = self.kept_from()?.max(oldest);
        let numbers = (oldest..=self.last_step()?).take_while(|number| reads_steps || !self.is_format_5(*number));
        let mut earlier: Option<StepSummary> = None;
        for step in self.summaries(numbers).chain(outline.last.clone()) {
            outline.fulls.extend(step.full.filter(|full| *full >= kept));
            if let Some(earlier) = earlier.as_ref().filter(|it| outline.mixture.is_none() && !may_precede(it, &step)) {
                outline.mixture = Some(format!(
                    "{} mixes two backups: one ends with step {} at {}, and the other goes on with step {} at {}; move \
                     the steps and the full backups with numbers above {1} to another directory, and use either directory",
                    self.directory.display(),
                    earlier.number,
                    Moment::Time(earlier.time()),
                    step.number,
                    Moment::Time(step.time())
                ));
            }
            let span = earlier.as_ref().map(|earlier| StepSpan { step: earlier, next: Some(&step) });
            outline.setbacks.extend(span.and_then(|span| span.describe_setback()));
            earlier = Some(step);
        }
        if let Some(last) = outline.last.as_ref().filter(|_| outline.mixture.is_none()) {
            outline.strays.extend(outline.fulls.iter().filter(|full| self.is_stray(**full, last)));
            outline.fulls.retain(|full| !outline.strays.contains(full));
        }
        Ok(outline)
    }

    /// Returns whether a full backup has another history than the last step, or follows it with fewer entries.
    fn is_stray(&self, full: u64, last: &StepSummary) -> bool {
        let path = self.full_path(full);
        Backup::load(&path).is_ok_and(|backup| {
            !last.shares_history(&backup, Backup::founding(&path).as_deref())
                || full > last.number && backup.shard.iter().zip(&last.last).any(|(shard, last)| shard.last < *last)
        })
    }

    pub(crate) fn describe_stray(&self, full: u64) -> String {
        format!("{} is part of another backup than the steps; move it away", self.full_path(full).display())
    }

    /// Returns the step that a time stands for. Fails if it may lack commits, or the clock showed the time twice.
    pub(crate) fn step_at(&self, time: SystemTime) -> Result<StepSummary, String> {
        let time_ms = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        let pairs = self.steps_around(time_ms)?;
        let spans = Vec::from_iter(pairs.iter().map(|(step, next)| StepSpan { step, next: next.as_ref() }));
        match judge(&spans, time_ms) {
            TimeVerdict::Restores(step) => Ok(step.clone()),
            TimeVerdict::After(span) => Err(self.describe_break(span)),
            TimeVerdict::ShownTwice => Err(SHOWN_TWICE.to_owned()),
            TimeVerdict::TooEarly => Err("that is before its first moment".to_owned()),
        }
    }

    /// Returns the steps after which the clock may have shown a time, ascending, each with the next readable step.
    /// Searches by bisection wherever the steps say that their times rise.
    fn steps_around(&self, time_ms: u64) -> Result<Vec<(StepSummary, Option<StepSummary>)>, String> {
        let first = self.first_step()?;
        let last = self.last_step()?;
        let mut pairs = Vec::new();
        let mut next = None;
        let mut end = last;
        while let Some(step) = self.summaries((first..=end).rev()).next() {
            let from = step.clock.map_or(step.number, |clock| clock.rising_from.clamp(first, step.number));
            let found = self.bisect(from..step.number, time_ms);
            let span = StepSpan { step: &step, next: next.as_ref() };
            if span.is_near(time_ms) {
                pairs.push((step.clone(), next));
            }
            pairs.extend(found.map(|found| (found.clone(), self.summaries(found.number + 1..=last).next())));
            next = if from == step.number { Some(step) } else { self.summaries(from..=last).next() };
            end = from.saturating_sub(1);
        }
        pairs.reverse();
        Ok(pairs)
    }

    /// Returns the last readable step up to a time, among steps whose times rise.
    fn bisect(&self, mut numbers: std::ops::Range<u64>, time_ms: u64) -> Option<StepSummary> {
        let mut found = None;
        while !numbers.is_empty() {
            let middle = numbers.start.midpoint(numbers.end);
            match self.summaries(middle..numbers.end).next().filter(|step| step.time_ms <= time_ms) {
                Some(step) => numbers.start = found.insert(step).number + 1,
                None => numbers.end = middle,
            }
        }
        found
    }

    /// Returns the reason why a time within a span cannot be restored.
    fn describe_break(&self, span: StepSpan<'_>) -> String {
        let StepSpan { step, next } = span;
        let end = moment(span.restorable().end.saturating_sub(1));
        let Some(next) = next else { return format!("its last moment is {}", Moment::Time(step.time())) };
        let what = if next.number != step.number + 1 {
            format!("{} is missing or damaged", self.step_path(step.number + 1).display())
        } else if next.unbroken_from != step.unbroken_from {
            next.describe_gap()
        } else if let Err(what) = next.check_follows(step) {
            what
        } else {
            let next = Moment::Time(next.time());
            format!("it was interrupted or behind until {next}, or its clock has jumped; give a stamp or another time")
        };
        if span.restorable().is_empty() {
            what
        } else {
            format!("its last moment before that is {end}, because {what}")
        }
    }
}

/// Returns whether two steps are of one cluster, and the second step is behind in no shard.
fn may_precede(earlier: &StepSummary, later: &StepSummary) -> bool {
    earlier.cluster == later.cluster
        && (earlier.founding.is_none() || earlier.founding == later.founding)
        && earlier.last.iter().zip(&later.last).all(|(earlier, later)| earlier <= later)
}
