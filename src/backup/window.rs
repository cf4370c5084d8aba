//! Decides which files of a series its window no longer needs.

use super::series::{BackupSeries, StepFile};

impl BackupSeries {
    /// Checks every byte of a full backup, and of its steps up to `last`.
    pub(crate) fn check_through(&self, full: u64, last: u64) -> Result<(), String> {
        super::moments::load(self, full, last, None).map(drop)
    }

    /// Returns the newest whole full backup before a [time](super::series::StepSummary::followed_ms), if the series has
    /// earlier files. Only moments before that time need them.
    pub(crate) fn oldest_needed(&self, followed_ms: u64) -> Result<Option<u64>, String> {
        let fulls = self.fulls()?;
        let is_enough = |full: u64| {
            let adoption = self.adoption(full).ok().flatten().filter(|step| step.followed_ms <= followed_ms);
            adoption.is_some_and(|step| full == fulls[0] || self.check_through(full, step.number).is_ok())
        };
        let is_old =
            |full: &u64| StepFile::open(self, *full).map_or(true, |step| step.summary.followed_ms <= followed_ms);
        let candidates = Vec::from_iter(fulls.iter().copied().take_while(is_old));
        let first = self.first_step()?;
        Ok(candidates.into_iter().rfind(|full| is_enough(*full)).filter(|kept| *kept > first.min(fulls[0])))
    }
}
