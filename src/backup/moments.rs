//! Lists the moments of a backup.

use std::ops::{Range, RangeInclusive};
use std::path::Path;
use std::time::{Duration, SystemTime};

use super::BackupError;
use super::content::BackupContent;
use super::series::{
    BackupSeries, SeriesOutline, StepFile, StepSpan, StepSummary, check_one_history, describe_unrestorable,
};
use crate::types::Stamp;

const LISTINGS_MAX: u32 = 3;

/// Consecutive moments that can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct MomentRange {
    /// The times. Only a backup that follows its cluster has any.
    pub times: Option<RangeInclusive<SystemTime>>,
    /// The stamps. Only a backup from which an engine can start has any.
    pub stamps: Option<RangeInclusive<Stamp>>,
}

/// The moments of a backup.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct BackupMoments {
    /// The ranges, from the oldest on.
    pub ranges: Vec<MomentRange>,
    /// A sentence for each time in which the backup has missed entries.
    pub gaps: Vec<String>,
    /// A sentence for each span within a range whose times cannot be restored. Its stamps can.
    pub exceptions: Vec<String>,
    /// A sentence for each missing, partial or damaged file.
    pub damage: Vec<String>,
}

/// Lists the moments of the backup in `directory`. Unless it `reads_all`, it checks most files of a series only by
/// their lengths.
///
/// # Errors
/// If the directory cannot be read, or holds a single backup that is incomplete or damaged.
pub fn moments(directory: &Path, reads_all: bool) -> Result<BackupMoments, BackupError> {
    let mut list = BackupMoments::default();
    // A window may delete files while they are read.
    for _ in 0..LISTINGS_MAX {
        let lines = BackupSeries::lines(directory)?;
        let Some(newest) = lines.first() else {
            let stamps = BackupContent::open(directory, None)?.scanned()?.stamps().filter(has_transactions);
            list.ranges.extend(stamps.is_some().then_some(MomentRange { times: None, stamps }));
            break;
        };
        let oldest = newest.fulls()?.first().copied();
        list = BackupMoments::default();
        list.damage.extend(check_one_history(&Vec::from_iter(&lines)).err());
        for line in lines.iter().rev() {
            list.add_line(line, reads_all)?;
        }
        if list.damage.is_empty() || newest.fulls()?.first().copied() == oldest {
            break;
        }
    }
    Ok(list)
}

/// Keeps the first of equal items. Lines have their beginning in common.
fn remove_repetitions<T: PartialEq>(items: &mut Vec<T>) {
    for item in std::mem::take(items) {
        if !items.contains(&item) {
            items.push(item);
        }
    }
}

/// The times of a range, as its steps are read.
#[derive(Default)]
struct RangeTimes {
    /// The times of the first and the last step that restore their own time.
    ends: Option<(u64, u64)>,
    /// The times after the last such step that cannot be restored.
    unrestorable: Option<Range<u64>>,
    exceptions: Vec<String>,
}

impl RangeTimes {
    fn add(&mut self, span: StepSpan<'_>) {
        if !span.restorable().is_empty() {
            let time_ms = span.step.time_ms;
            let before = self.unrestorable.take().filter(|_| self.ends.is_some());
            self.exceptions.extend(before.as_ref().map(describe_unrestorable));
            self.ends = Some((self.ends.map_or(time_ms, |(first, _)| first), time_ms));
        }
        if let Some(times) = span.unrestorable() {
            self.unrestorable.get_or_insert(times.clone()).end = times.end;
        }
    }

    /// Adds the last step, and returns the range.
    fn finish(&mut self, last: &StepSummary) -> Option<RangeInclusive<SystemTime>> {
        self.add(StepSpan { step: last, next: None });
        let time = |time_ms| SystemTime::UNIX_EPOCH + Duration::from_millis(time_ms);
        self.ends.map(|(first, last)| time(first)..=time(last))
    }
}

pub(super) fn has_transactions(stamps: &RangeInclusive<Stamp>) -> bool {
    !stamps.is_empty() && *stamps.end() > Stamp::ZERO
}

impl BackupMoments {
    fn add_line(&mut self, series: &BackupSeries, reads_all: bool) -> Result<(), String> {
        let SeriesOutline { fulls, strays, mixture, setbacks, .. } = series.outline(true)?;
        self.damage.extend(mixture);
        self.exceptions.extend(setbacks);
        self.damage.extend(strays.into_iter().map(|full| series.describe_stray(full)));
        let mut listed = 0;
        for full in fulls {
            if full > listed {
                match self.add_range(series, full, reads_all) {
                    Ok(last) => listed = last,
                    Err(what) => self.damage.push(what),
                }
            }
        }
        remove_repetitions(&mut self.ranges);
        for sentences in [&mut self.gaps, &mut self.exceptions, &mut self.damage] {
            remove_repetitions(sentences);
        }
        Ok(())
    }

    /// Adds the range that begins with a full backup. Returns its last full backup.
    fn add_range(&mut self, series: &BackupSeries, first: u64, reads_all: bool) -> Result<u64, String> {
        series.check_lengths(first)?;
        let Some(adoption) = series.adoption(first)? else { return Ok(first) };
        let mut content = load(series, first, adoption.number, None)?;
        let first_stamp = content.stamps().map(|stamps| *stamps.start());
        let mut last = adoption.clone();
        let mut full = first;
        let mut adopted = first;
        let mut times = RangeTimes::default();
        for number in adoption.number + 1..=series.last_step()? {
            let step = StepFile::open(series, number).and_then(|step| {
                step.summary.check_follows(&last)?;
                if reads_all {
                    step.check()?;
                }
                Ok(step.summary)
            });
            match step {
                Ok(summary) if summary.unbroken_from < full => {
                    times.add(StepSpan { step: &last, next: Some(&summary) });
                    last = summary;
                }
                Ok(summary) => self.gaps.push(summary.describe_gap()),
                Err(what) => self.damage.push(what),
            }
            if last.number < number {
                break;
            }
            if let Some(next) = last.full.filter(|next| *next != adopted) {
                adopted = next;
                match series
                    .check_lengths(next)
                    .and_then(|_| reads_all.then(|| load(series, next, number, None)).transpose())
                {
                    Ok(loaded) => {
                        content = loaded.unwrap_or(content);
                        full = next;
                    }
                    Err(what) => self.damage.push(what),
                }
            }
        }
        let last_stamp = match load_rest(series, content, full, last.number) {
            Ok(content) => content.stamps().map(|stamps| *stamps.end()),
            // A file has its length, but not its content.
            Err(_) if !reads_all => return self.add_range(series, first, true),
            Err(what) => return Err(what),
        };
        let stamps = first_stamp.zip(last_stamp).map(|(first, last)| first..=last).filter(has_transactions);
        self.ranges.push(MomentRange { times: times.finish(&last), stamps });
        self.exceptions.append(&mut times.exceptions);
        Ok(adopted)
    }
}

/// Reads a full backup, and its steps up to `last`.
pub(super) fn load(
    series: &BackupSeries,
    full: u64,
    last: u64,
    through: Option<Stamp>,
) -> Result<BackupContent, String> {
    load_rest(series, BackupContent::open_full(series, full, through)?.scanned()?, full, last)
}

/// Like [`load`], but continues with `content` if that is of this full backup.
pub(super) fn load_rest(
    series: &BackupSeries,
    mut content: BackupContent,
    full: u64,
    last: u64,
) -> Result<BackupContent, String> {
    if content.directory != series.full_path(full) {
        return load(series, full, last, None);
    }
    for number in content.step.as_ref().map_or(full, |step| step.number + 1)..=last {
        let step = StepFile::open(series, number)?;
        step.check()?;
        content.add_step(step)?;
    }
    Ok(content)
}
