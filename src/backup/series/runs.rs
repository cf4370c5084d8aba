//! The runs of a series, and their lines.
//!
//! Each start of `backup --follow` is a *run*, with a random id in the names of its files. So no name is used twice,
//! even if the backup begins anew or continues in an older copy. A copy that has received the files of both then holds
//! several lines, and each line restores its own moments.

use std::collections::BTreeMap;
use std::path::Path;

use super::{BackupSeries, FULL, STEPS, SharedFiles, StepSummary, is_series, numbered};
use crate::backup::Backup;
use crate::os::random::random_u64;

/// The id of a run. All runs since an empty directory have the same `series`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RunId {
    pub(crate) series: u32,
    pub(crate) run: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SeriesRun {
    pub(super) id: RunId,
    /// The number of its first step.
    pub(super) first: u64,
}

/// The place of a run among the others, as far as its files show it.
struct RunPlace {
    first: u64,
    /// The number of its last step, or of the step before its last full backup.
    last: u64,
    previous: Option<RunId>,
}

impl RunId {
    /// Stands for all runs of format 4.
    pub(super) const FORMAT_4: RunId = RunId { series: 0, run: 0 };

    /// Draws the id of the run after this run.
    pub(super) fn draw_next(self) -> RunId {
        let [series, run]: [u32; 2] = bytemuck::cast(random_u64());
        RunId { series: if self == RunId::FORMAT_4 { series.max(1) } else { self.series }, run: run.max(1) }
    }

    /// Returns the end of the names of the run's files.
    pub(super) fn suffix(self) -> String {
        if self == RunId::FORMAT_4 { String::new() } else { format!("-{:08x}-{:08x}", self.series, self.run) }
    }

    pub(super) fn from_suffix(suffix: &str) -> Option<RunId> {
        let parts = suffix.split('-').skip(1).map(|part| u32::from_str_radix(part, 16).ok());
        let id = match parts.collect::<Option<Vec<u32>>>()?[..] {
            [series, run] => RunId { series, run },
            _ => RunId::FORMAT_4,
        };
        (id.suffix() == suffix).then_some(id)
    }

    /// Splits a name into its number and its run.
    pub(super) fn split(name: &str) -> Option<(u64, RunId)> {
        let (number, suffix) = name.split_at(name.find('-').unwrap_or(name.len()));
        Some((number.parse().ok()?, RunId::from_suffix(suffix)?))
    }
}

impl BackupSeries {
    /// Returns the line of a directory without steps.
    pub(super) fn empty(directory: &Path) -> BackupSeries {
        let runs = vec![SeriesRun { id: RunId::FORMAT_4, first: 0 }];
        BackupSeries { directory: directory.to_owned(), runs, shared: SharedFiles::of_series(directory) }
    }

    /// Returns the lines in a directory, from the most advanced on. Only a directory without a series has none.
    pub(crate) fn lines(directory: &Path) -> Result<Vec<BackupSeries>, String> {
        if !is_series(directory) {
            return Ok(Vec::new());
        }
        let empty = BackupSeries::empty(directory);
        let places = empty.find_runs()?;
        let parents = BTreeMap::from_iter(places.keys().filter_map(|id| Some((*id, find_parent(*id, &places)?))));
        let mut ends = BTreeMap::from_iter(places.iter().map(|(id, place)| (*id, place.last)));
        for (child, parent) in &parents {
            if places[child].first > places[parent].last {
                ends.remove(parent);
            }
        }
        let mut lines = Vec::new();
        for end in ends.into_keys() {
            let ids = std::iter::successors(Some(end), |id| parents.get(id).copied());
            let mut runs = Vec::from_iter(ids.map(|id| SeriesRun { id, first: places[&id].first }));
            runs.reverse();
            let line = BackupSeries { runs, ..empty.clone() };
            lines.push((line.progress()?, line));
        }
        lines.sort_by_key(|(progress, _)| std::cmp::Reverse(*progress));
        Ok(if lines.is_empty() { vec![empty] } else { lines.into_iter().map(|(_, line)| line).collect() })
    }

    /// Returns the most advanced line in a directory, if that has a series. Fails if it holds several clusters.
    pub(crate) fn find(directory: &Path) -> Result<Option<BackupSeries>, String> {
        let lines = BackupSeries::lines(directory)?;
        check_one_history(&Vec::from_iter(&lines))?;
        Ok(lines.into_iter().next())
    }

    /// Returns the id of the last run.
    pub(crate) fn last_run(&self) -> RunId {
        self.run_of(u64::MAX)
    }

    /// Returns the first step of the run that writes a step, and the run before it.
    pub(super) fn origin_of(&self, step: u64) -> (u64, Option<RunId>) {
        let at = self.run_at(step);
        let first = self.runs[at].first;
        (first, at.checked_sub(1).filter(|_| first > 1).map(|previous| self.runs[previous].id))
    }

    /// Returns each run that has a file.
    fn find_runs(&self) -> Result<BTreeMap<RunId, RunPlace>, String> {
        let fulls = numbered(&self.directory, FULL)?;
        let mut places = BTreeMap::new();
        for (_, id) in numbered(&self.directory.join(STEPS), "")?.into_iter().chain(fulls.iter().copied()) {
            if places.contains_key(&id) {
                continue;
            }
            let alone = BackupSeries { runs: vec![SeriesRun { id, first: 0 }], ..self.clone() };
            let steps = Some(alone.first_step()?..=alone.last_step()?).filter(|steps| !steps.is_empty());
            let fulls = fulls.iter().filter(|(_, run)| *run == id).map(|(full, _)| full.saturating_sub(1));
            let known = Vec::from_iter(fulls.chain(steps.iter().flat_map(|steps| [*steps.start(), *steps.end()])));
            let (Some(&first), Some(&last)) = (known.iter().min(), known.iter().max()) else { continue };
            let stated = steps.filter(|_| id != RunId::FORMAT_4).and_then(|steps| alone.summaries(steps.rev()).next());
            let previous = stated.as_ref().and_then(|step| RunId::from_suffix(step.previous_run.as_ref()?));
            places.insert(id, RunPlace { first: stated.map_or(first, |step| step.run_from), last, previous });
        }
        Ok(places)
    }

    /// Returns a number that grows with the cluster's entries, and the time of the last step.
    fn progress(&self) -> Result<(u64, u64), String> {
        let of_step = self.last_summary()?.map(|step| (step.all_entries(), step.time_ms)).unwrap_or_default();
        let of_full = self.last_manifest()?.map_or(0, |(_, backup)| backup.shard.iter().map(|it| it.last).sum());
        Ok((of_step.0.max(of_full), of_step.1))
    }

    /// Returns the last full backup with a readable manifest.
    pub(crate) fn last_manifest(&self) -> Result<Option<(u64, Backup)>, String> {
        Ok(self.fulls()?.into_iter().rev().find_map(|full| Some((full, Backup::load(&self.full_path(full)).ok()?))))
    }

    /// Returns the ids of the cluster and of its founding, if a file states them.
    pub(crate) fn history(&self) -> Result<Option<(String, Option<String>)>, String> {
        if let Some(StepSummary { cluster, founding, .. }) = self.last_summary()? {
            return Ok(Some((cluster, founding)));
        }
        Ok(self.last_manifest()?.map(|(full, backup)| (backup.cluster, Backup::founding(&self.full_path(full)))))
    }
}

/// Returns the run that a run continues. If a copy lacks that run, an earlier run of the series stands in, so that the
/// steps between the two count as missing.
fn find_parent(id: RunId, places: &BTreeMap<RunId, RunPlace>) -> Option<RunId> {
    let own = &places[&id];
    let is_earlier = |other: &RunId| places.get(other).is_some_and(|place| place.first < own.first);
    let earlier = || places.keys().copied().filter(|other| other.series == id.series).filter(is_earlier);
    own.previous.filter(is_earlier).or_else(|| earlier().max_by_key(|other| places[other].first))
}

/// Fails if these lines belong to several clusters.
pub(crate) fn check_one_history(lines: &[&BackupSeries]) -> Result<(), String> {
    let mut known: Option<(String, Option<String>)> = None;
    for line in lines {
        let Some((cluster, founding)) = line.history()? else { continue };
        let (own_cluster, own_founding) = known.get_or_insert_with(|| (cluster.clone(), founding.clone()));
        if *own_cluster != cluster || own_founding.as_ref().zip(founding.as_ref()).is_some_and(|(own, it)| own != it) {
            let series = line.last_run().series.max(lines[0].last_run().series);
            return Err(format!(
                "{} mixes the backups of two clusters; move full-*-{series:08x}-* and steps/*-{series:08x}-* to \
                 another directory, copy the directory `files` there, and use either directory",
                line.directory.display()
            ));
        }
    }
    Ok(())
}
