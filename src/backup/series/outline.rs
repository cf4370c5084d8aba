//! The summaries of all steps of a series. A copy may lack files or mix two series, and the clock may have jumped.

use std::collections::BTreeSet;
use std::time::SystemTime;

use super::{BackupSeries, StepFile, StepSummary};
use crate::backup::{Backup, Moment};

const SHOWN_TWICE: &str = "its clock was set back, and has shown that time twice; give a stamp or another time";

pub(crate) struct SeriesOutline {
    /// The full backups that exist, or should exist.
    pub(crate) fulls: BTreeSet<u64>,
    /// The full backups that another series has left in a copy. They are not among `fulls`.
    pub(crate) strays: Vec<u64>,
    /// The last readable step.
    pub(crate) last: Option<StepSummary>,
    /// A sentence on the place where the files of another series begin.
    pub(crate) mixture: Option<String>,
}

impl SeriesOutline {
    /// Fails if the order of the files is not the order of one history.
    pub(crate) fn unmixed(mut self) -> Result<SeriesOutline, String> {
        self.mixture.take().map_or(Ok(self), Err)
    }
}

impl BackupSeries {
    fn summaries(&self) -> Result<impl Iterator<Item = StepSummary>, String> {
        Ok((self.first_step()?..=self.last_step()?)
            .filter_map(|number| Some(StepFile::open(self, number).ok()?.summary)))
    }

    pub(crate) fn outline(&self) -> Result<SeriesOutline, String> {
        let oldest = self.first_step()?;
        let mut outline =
            SeriesOutline { fulls: BTreeSet::from_iter(self.fulls()?), strays: Vec::new(), last: None, mixture: None };
        for step in self.summaries()? {
            outline.fulls.extend(step.full.filter(|full| *full >= oldest));
            if let Some(earlier) =
                outline.last.as_ref().filter(|it| outline.mixture.is_none() && !may_precede(it, &step))
            {
                outline.mixture = Some(format!(
                    "{} mixes two backups: one ends with step {} at {}, and the other goes on with step {} at {}; move \
                     the steps and the full backups with numbers above {1} to another directory, and use either directory",
                    self.0.display(),
                    earlier.number,
                    Moment::Time(earlier.time()),
                    step.number,
                    Moment::Time(step.time())
                ));
            }
            outline.last = Some(step);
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

    /// Returns the step that was the newest when the clock showed a time. Fails unless the follower saw that time once.
    pub(crate) fn step_at(&self, time: SystemTime) -> Result<StepSummary, String> {
        let mut why = "that is before its first moment".to_owned();
        let mut found = None;
        let mut steps = self.summaries()?.peekable();
        while let Some(step) = steps.next() {
            let next = steps.peek();
            if let Some(next) = next
                && step.time_before_jump(next).is_some_and(|end| step.time().max(next.time()) <= time && time < end)
            {
                return Err(SHOWN_TWICE.to_owned());
            }
            let is_superseded = next.is_some_and(|next| next.time() == time || step.time().max(next.time()) < time);
            if step.time() > time || is_superseded {
                continue;
            }
            if let Some(what) = self.describe_break(&step, next).filter(|_| step.time() < time) {
                why = what;
            } else if found.replace(step).is_some() {
                return Err(SHOWN_TWICE.to_owned());
            }
        }
        found.ok_or(why)
    }

    /// Returns the reason why the times between a step and the next readable step cannot be restored.
    fn describe_break(&self, step: &StepSummary, next: Option<&StepSummary>) -> Option<String> {
        let end = Moment::Time(step.time());
        let Some(next) = next else { return Some(format!("its last moment is {end}")) };
        let what = if next.number != step.number + 1 {
            format!("{} is missing or damaged", self.step_path(step.number + 1).display())
        } else if next.unbroken_from != step.unbroken_from {
            next.describe_gap()
        } else if step.time_before_jump(next).is_some_and(|expected| expected < next.time()) {
            step.describe_jump(next)?
        } else {
            next.check_follows(step).err()?
        };
        Some(format!("its last moment before that is {end}, because {what}"))
    }
}

/// Returns whether two steps are of one cluster, and the second step is behind in no shard.
fn may_precede(earlier: &StepSummary, later: &StepSummary) -> bool {
    earlier.cluster == later.cluster
        && (earlier.founding.is_none() || earlier.founding == later.founding)
        && earlier.last.iter().zip(&later.last).all(|(earlier, later)| earlier <= later)
}
