//! The moments of a backup: lists them, and finds the content of one moment.
//!
//! In a series, a moment belongs to the newest full backup that was adopted before it, and ends with the first step
//! that has it. Later files change neither choice, so copies of different ages give the same content.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::SystemTime;

use super::content::BackupContent;
use super::series::{BackupSeries, StepFile, StepSummary};
use super::{BackupError, BackupImage, Moment};
use crate::types::{Stamp, Timestamp};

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
    /// A sentence for each missing, partial or damaged file at which a range ends, or cannot begin.
    pub damage: Vec<String>,
}

/// Returns whether `plimsoll backup --follow` has written a directory.
pub fn is_series(directory: &Path) -> bool {
    BackupSeries::find(directory).is_some()
}

/// Lists the moments of the backup in `directory`. Unless it `reads_all`, it checks most files of a series only by
/// their lengths.
///
/// # Errors
/// If the directory cannot be read, or holds a single backup that is incomplete or damaged.
pub fn moments(directory: &Path, reads_all: bool) -> Result<BackupMoments, BackupError> {
    let mut list = BackupMoments::default();
    let Some(series) = BackupSeries::find(directory) else {
        let stamps = BackupContent::open(directory, None)?.scanned()?.stamps().filter(has_transactions);
        list.ranges.extend(stamps.is_some().then_some(MomentRange { times: None, stamps }));
        return Ok(list);
    };
    // A window may delete files while they are read.
    for _ in 0..LISTINGS_MAX {
        let oldest = series.first_step()?;
        list = list_series(&series, oldest, reads_all)?;
        if list.damage.is_empty() || series.first_step()? == oldest && !series.trash().exists() {
            break;
        }
    }
    Ok(list)
}

fn list_series(series: &BackupSeries, oldest: u64, reads_all: bool) -> Result<BackupMoments, String> {
    let mut list = BackupMoments::default();
    let mut fulls = BTreeSet::from_iter(series.fulls()?);
    let steps = (oldest..=series.last_step()?).filter_map(|number| StepFile::open(series, number).ok());
    fulls.extend(steps.filter_map(|step| step.summary.full).filter(|full| *full >= oldest));
    let mut listed = 0;
    for full in fulls {
        if full > listed {
            match list.add_range(series, full, reads_all) {
                Ok(last) => listed = last,
                Err(what) => list.damage.push(what),
            }
        }
    }
    list.damage.dedup();
    list.gaps.dedup();
    Ok(list)
}

fn has_transactions(stamps: &RangeInclusive<Stamp>) -> bool {
    !stamps.is_empty() && *stamps.end() > Stamp::ZERO
}

impl BackupMoments {
    /// Adds the range that begins with a full backup. Returns its last full backup.
    fn add_range(&mut self, series: &BackupSeries, first: u64, reads_all: bool) -> Result<u64, String> {
        series.check_lengths(first)?;
        let Some(adoption) = series.adoption(first)? else { return Ok(first) };
        let mut content = load(series, first, adoption.number, None)?;
        let first_stamp = first_stamp(&content, &adoption);
        let mut last = adoption.clone();
        let mut full = first;
        for number in adoption.number + 1..=series.last_step()? {
            let step = StepFile::open(series, number).and_then(|step| {
                step.summary.check_follows(&last)?;
                match step.summary.full.filter(|next| *next != full) {
                    Some(next) if reads_all => content = load(series, next, number, None)?,
                    Some(next) => drop(series.check_lengths(next)?),
                    None if reads_all => step.check()?,
                    None => {}
                }
                Ok(step.summary)
            });
            match step {
                Ok(summary) if summary.unbroken_from < full => last = summary,
                Ok(summary) => self.gaps.push(summary.describe_gap()),
                Err(what) => self.damage.push(what),
            }
            if last.number < number {
                break;
            }
            full = last.full.unwrap_or(full);
        }
        let last_stamp = match load_rest(series, content, full, last.number) {
            Ok(content) => content.stamps().map(|stamps| *stamps.end()),
            // A file has its length, but not its content.
            Err(_) if !reads_all => return self.add_range(series, first, true),
            Err(what) => return Err(what),
        };
        let stamps = first_stamp.zip(last_stamp).map(|(first, last)| first..=last).filter(has_transactions);
        self.ranges.push(MomentRange { times: Some(adoption.time()..=last.time()), stamps });
        Ok(full)
    }
}

/// Reads a full backup, and its steps up to `last`.
pub(super) fn load(
    series: &BackupSeries,
    full: u64,
    last: u64,
    through: Option<Stamp>,
) -> Result<BackupContent, String> {
    load_rest(series, BackupContent::open(&series.full_path(full), through)?.scanned()?, full, last)
}

/// Like [`load`], but continues with `content` if that is of this full backup.
fn load_rest(series: &BackupSeries, mut content: BackupContent, full: u64, last: u64) -> Result<BackupContent, String> {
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

/// Returns the first stamp that belongs to a full backup. The content ends with its adoption.
fn first_stamp(content: &BackupContent, adoption: &StepSummary) -> Option<Stamp> {
    let (first, reached) = content.stamps()?.into_inner();
    let next = reached.timestamp.0.checked_add(1).map(|next| Stamp::new(reached.epoch, Timestamp(next)));
    Some(if adoption.is_first_full {
        first
    } else {
        first.max(next.unwrap_or(Stamp::epoch_start(reached.epoch.next())))
    })
}

impl BackupImage {
    /// Finds a moment of the backup in `directory`, or its last moment. Checks every byte that it needs.
    ///
    /// # Errors
    /// If the backup lacks the moment, or a file that the moment needs is missing or damaged.
    pub fn open(directory: &Path, through: Option<Moment>) -> Result<BackupImage, BackupError> {
        let stamp = if let Some(Moment::Stamp(stamp)) = through { Some(stamp) } else { None };
        let content = match (BackupSeries::find(directory), through) {
            (None, None) => Ok(BackupContent::open(directory, None)?.scanned()?),
            (Some(series), None) => return Ok(find_last(&series)?),
            (None, Some(Moment::Time(_))) => Err("only `plimsoll backup --follow` records times".to_owned()),
            (None, Some(Moment::Stamp(stamp))) => {
                let content = BackupContent::open(directory, Some(stamp))?.scanned()?;
                match content.stamps().filter(has_transactions) {
                    Some(stamps) if stamps.contains(&stamp) => Ok(content),
                    Some(stamps) => Err(format!("it has the stamps from {} to {}", stamps.start(), stamps.end())),
                    None => Err("it has no transactions that an engine can reach".to_owned()),
                }
            }
            (Some(series), Some(moment)) => find_moment(&series, moment),
        };
        let lacks = |why| BackupError::NoSuchMoment { moment: through.expect("only a moment is refused"), why };
        Ok(BackupImage::new(content.map_err(lacks)?, stamp)?)
    }
}

/// Returns the newest whole full backup with all steps that continue it.
fn find_last(series: &BackupSeries) -> Result<BackupImage, String> {
    let mut omissions = Vec::new();
    for full in series.fulls()?.into_iter().rev() {
        let mut content = match series.check_lengths(full).and_then(|_| load(series, full, 0, None)) {
            Ok(content) => content,
            Err(what) => {
                omissions.push(format!("a full backup is left out: {what}"));
                continue;
            }
        };
        for step in series.steps_after(full)? {
            match step.and_then(|step| step.check().map(|()| step)) {
                Ok(step) => content.add_step(step)?,
                Err(what) => {
                    omissions.push(format!("later steps are left out: {what}"));
                    break;
                }
            }
        }
        let mut image = BackupImage::new(content, None)?;
        image.omissions.append(&mut omissions);
        return Ok(image);
    }
    omissions.insert(0, format!("{} has no whole full backup", series.0.display()));
    Err(omissions.join("; "))
}

/// Returns the content of a moment, or the reason why the series lacks it.
fn find_moment(series: &BackupSeries, moment: Moment) -> Result<BackupContent, String> {
    let mut why = "that is before its first moment".to_owned();
    // The full backups that begin after the moment. An earlier one serves no moment past any other full backup.
    let mut later = Vec::new();
    let mut after_gap = None;
    let has_stamp = |content: &BackupContent| matches!(moment, Moment::Stamp(stamp) if content.stamps().is_some_and(|stamps| stamps.contains(&stamp)));
    for full in series.fulls()?.into_iter().rev() {
        match begin_before(series, full, moment) {
            // A copy from before the gap may have the stamp, too.
            Ok(Some(content)) if has_stamp(&content) => after_gap = Some(content),
            Ok(Some(content)) => return advance(series, content, moment, &later).or_else(|why| after_gap.ok_or(why)),
            Ok(None) => later.push(full),
            Err(what) => why = what,
        }
    }
    after_gap.ok_or(why)
}

/// Returns the content at the adoption of a full backup, unless the moment is before that.
fn begin_before(series: &BackupSeries, full: u64, moment: Moment) -> Result<Option<BackupContent>, String> {
    let Some(adoption) = series.adoption(full)? else { return Ok(None) };
    match moment {
        Moment::Time(time) => (adoption.time() <= time).then(|| load(series, full, adoption.number, None)).transpose(),
        Moment::Stamp(stamp) => {
            let content = BackupContent::open(&series.full_path(full), Some(stamp))?;
            if stamp < *content.stamps().ok_or("it has no transactions that an engine can reach")?.start() {
                return Ok(None);
            }
            let content = load_rest(series, content.scanned()?, full, adoption.number)?;
            Ok(first_stamp(&content, &adoption).filter(|first| *first <= stamp).map(|_| content))
        }
    }
}

/// Adds steps to the content at an adoption, until it has the moment.
fn advance(
    series: &BackupSeries,
    mut content: BackupContent,
    moment: Moment,
    later: &[u64],
) -> Result<BackupContent, String> {
    let adoption = content.step.clone().expect("the content has its adoption");
    let last_step = series.last_step()?;
    let mut last = adoption.clone();
    loop {
        let reached = content.stamps().map_or(Stamp::ZERO, |stamps| *stamps.end());
        let end = match moment {
            Moment::Stamp(stamp) if reached < stamp => Moment::Stamp(reached),
            Moment::Time(time) if last.time() < time => Moment::Time(last.time()),
            _ => return Ok(content),
        };
        let ends = |what: String| format!("its last moment before that is {end}, because {what}");
        if last.number >= last_step {
            return Err(format!("its last moment is {end}"));
        }
        if let Some(full) = last.full.filter(|full| Some(*full) != adoption.full && !later.contains(full)) {
            return Err(ends(format!("{} is incomplete or damaged", series.full_path(full).display())));
        }
        let step = StepFile::open(series, last.number + 1).map_err(ends)?;
        step.summary.check_follows(&last).map_err(ends)?;
        last = step.summary.clone();
        match moment {
            _ if last.unbroken_from != adoption.unbroken_from => return Err(ends(last.describe_gap())),
            Moment::Time(time) if last.time() > time => return Ok(content),
            Moment::Time(_) if last.full != adoption.full => {
                return Err(ends("the next full backup is not whole".into()));
            }
            _ => step.check().and_then(|()| content.add_step(step)).map_err(ends)?,
        }
    }
}
