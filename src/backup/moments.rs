//! The moments of a backup: lists them, and finds the content of one moment.
//!
//! In a series, a moment belongs to the newest full backup that was adopted before it, and ends with the first step
//! that has it. Later files change neither choice, so copies of different ages give the same content. If that full
//! backup is damaged or deleted, another full backup serves, with a warning.

use std::ops::RangeInclusive;
use std::path::Path;
use std::time::SystemTime;

use super::content::BackupContent;
use super::series::{BackupSeries, SeriesOutline, StepFile};
use super::{BackupError, BackupImage, Moment};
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
        list = list_series(&series, reads_all)?;
        if list.damage.is_empty() || series.first_step()? == oldest && !series.trash().exists() {
            break;
        }
    }
    Ok(list)
}

fn list_series(series: &BackupSeries, reads_all: bool) -> Result<BackupMoments, String> {
    let mut list = BackupMoments::default();
    let SeriesOutline { fulls, strays, mixture, .. } = series.outline()?;
    list.damage.extend(mixture);
    list.damage.extend(strays.into_iter().map(|full| series.describe_stray(full)));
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
        let first_stamp = content.stamps().map(|stamps| *stamps.start());
        let mut last = adoption.clone();
        let mut full = first;
        let mut adopted = first;
        let mut exceptions = Vec::new();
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
                    exceptions.extend(last.describe_jump(&summary));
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
        self.ranges.push(MomentRange { times: Some(adoption.time()..=last.time()), stamps });
        self.exceptions.append(&mut exceptions);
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

impl BackupImage {
    /// Finds a moment of the backup in `directory`, or its last moment. Checks every byte that it needs.
    ///
    /// # Errors
    /// If the backup lacks the moment, or a file that the moment needs is missing or damaged.
    pub fn open(directory: &Path, through: Option<Moment>) -> Result<BackupImage, BackupError> {
        match (BackupSeries::find(directory), through) {
            (Some(series), _) => open_series(&series, through),
            (None, None) => Ok(BackupImage::new(BackupContent::open(directory, None)?.scanned()?, None)?),
            (None, Some(moment @ Moment::Time(_))) => Err(BackupError::NoSuchMoment {
                moment,
                why: "only `plimsoll backup --follow` records times".to_owned(),
            }),
            (None, Some(moment @ Moment::Stamp(stamp))) => {
                let content = BackupContent::open(directory, Some(stamp))?.scanned()?;
                let why = match content.stamps().filter(has_transactions) {
                    Some(stamps) if stamps.contains(&stamp) => return Ok(BackupImage::new(content, Some(stamp))?),
                    Some(stamps) => format!("it has the stamps from {} to {}", stamps.start(), stamps.end()),
                    None => "it has no transactions that an engine can reach".to_owned(),
                };
                Err(BackupError::NoSuchMoment { moment, why })
            }
        }
    }
}

fn open_series(series: &BackupSeries, through: Option<Moment>) -> Result<BackupImage, BackupError> {
    let outline = series.outline()?.unmixed().map_err(BackupError::Unsuitable)?;
    let mut search = MomentSearch { series, outline: &outline, warnings: Vec::new(), falls_short: false };
    for &full in &outline.strays {
        search.leave_out(&series.describe_stray(full));
        // The steps may be the older part of the copy.
        search.falls_short |= through.is_none() && outline.last.as_ref().is_some_and(|last| full > last.number);
    }
    let found = match through {
        None => search.find_last(),
        Some(Moment::Time(time)) => search.find_time(time),
        Some(Moment::Stamp(stamp)) => search.find_stamp(stamp),
    };
    let (full, content) = found.map_err(|why| match through {
        Some(moment) => BackupError::NoSuchMoment { moment, why },
        None => BackupError::Files(why),
    })?;
    if content.has_checkpoint && outline.last.as_ref().is_some_and(|last| full <= last.doubted_through) {
        search.falls_short |= through.is_none();
        search.warnings.push(format!(
            "the tables in {} may be wrong, because the engine has diverged or got a resync afterwards; check them",
            content.directory.display()
        ));
    }
    let stamp = if let Some(Moment::Stamp(stamp)) = through { Some(stamp) } else { None };
    let mut image = BackupImage::new(content, stamp)?;
    if search.falls_short {
        image.losses.extend(search.warnings.iter().cloned());
    }
    image.omissions.append(&mut search.warnings);
    image.falls_short = search.falls_short;
    Ok(image)
}

/// The number of a full backup, and the content that begins with it; or the reason why a series lacks a moment.
type FoundMoment = Result<(u64, BackupContent), String>;

struct MomentSearch<'a> {
    series: &'a BackupSeries,
    outline: &'a SeriesOutline,
    warnings: Vec<String>,
    falls_short: bool,
}

impl MomentSearch<'_> {
    fn leave_out(&mut self, what: &str) {
        self.warnings.push(format!("a full backup is left out, so restore all nodes from this same copy: {what}"));
    }

    /// Finds the newest whole full backup with all steps that continue it.
    fn find_last(&mut self) -> FoundMoment {
        let mut problems = Vec::from_iter(self.outline.strays.iter().map(|full| self.series.describe_stray(*full)));
        let fulls = &self.outline.fulls;
        for &full in fulls.iter().rev() {
            match self.load_all(full) {
                Ok(content) => {
                    // A full backup that is left out may be newer than all steps.
                    self.falls_short |= fulls.last() > Some(&content.step.as_ref().map_or(full, |step| step.number));
                    return Ok((full, content));
                }
                Err(what) => {
                    self.leave_out(&what);
                    problems.push(what);
                }
            }
        }
        problems.insert(0, format!("{} has no whole full backup", self.series.0.display()));
        Err(problems.join("; "))
    }

    fn load_all(&mut self, full: u64) -> Result<BackupContent, String> {
        let series = self.series;
        series.check_lengths(full)?;
        let mut content = load(series, full, 0, None)?;
        for step in series.steps_after(full)? {
            match step.and_then(|step| step.check().map(|()| step)) {
                Ok(step) => content.add_step(step)?,
                Err(what) => {
                    self.warnings.push(format!("later steps are left out: {what}"));
                    self.falls_short = true;
                    break;
                }
            }
        }
        Ok(content)
    }

    fn find_time(&mut self, time: SystemTime) -> FoundMoment {
        let step = self.series.step_at(time)?;
        let mut why = None;
        let fulls = self.outline.fulls.iter().copied().rev();
        for full in fulls.filter(|full| Some(*full) <= step.full && *full > step.unbroken_from) {
            match load(self.series, full, step.number, None) {
                Ok(content) => return Ok((full, content)),
                Err(what) => {
                    self.leave_out(&what);
                    why.get_or_insert(what);
                }
            }
        }
        Err(why.unwrap_or_else(|| "it has no full backup for that time".to_owned()))
    }

    fn find_stamp(&mut self, stamp: Stamp) -> FoundMoment {
        let mut why = None;
        let mut damaged = Vec::new();
        // The oldest full backup that had the stamp at its adoption. It serves only if no sound earlier one does.
        let mut later: Option<(u64, BackupContent)> = None;
        let doubted = self.outline.last.as_ref().map_or(0, |last| last.doubted_through);
        for &full in self.outline.fulls.iter().rev() {
            if full <= doubted && later.as_ref().is_some_and(|(later, _)| *later > doubted) {
                break;
            }
            match begin_before(self.series, full, stamp) {
                Ok(Some(content)) if reached(&content) >= stamp => later = Some((full, content)),
                Ok(Some(content)) => match advance(self.series, content, stamp) {
                    Ok(content) => {
                        let adopted = content.step.as_ref().and_then(|step| step.full);
                        damaged.retain(|(full, _): &(u64, String)| Some(*full) <= adopted);
                        for (_, what) in &damaged {
                            self.leave_out(what);
                        }
                        return Ok((full, content));
                    }
                    Err(what) => {
                        why = Some(what);
                        break;
                    }
                },
                Ok(None) => {}
                Err(what) => damaged.push((full, what)),
            }
        }
        let why = why.or_else(|| Some(damaged.pop()?.1));
        let (full, content) =
            later.ok_or_else(|| why.unwrap_or_else(|| "that is before its first moment".to_owned()))?;
        if let Some(step) = content.step.as_ref().filter(|step| !step.is_first_full) {
            self.warnings.push(format!(
                "only a later full backup still has {stamp}, so shards outside the engine are restored as of {}; restore \
                 all nodes from this same copy",
                Moment::Time(step.time())
            ));
        }
        Ok((full, content))
    }
}

fn reached(content: &BackupContent) -> Stamp {
    content.stamps().map_or(Stamp::ZERO, |stamps| *stamps.end())
}

/// Returns the content at the adoption of a full backup, unless that begins after the stamp.
fn begin_before(series: &BackupSeries, full: u64, stamp: Stamp) -> Result<Option<BackupContent>, String> {
    let Some(adoption) = series.adoption(full)? else { return Ok(None) };
    let content = BackupContent::open(&series.full_path(full), Some(stamp))?;
    if stamp < *content.stamps().ok_or("it has no transactions that an engine can reach")?.start() {
        return Ok(None);
    }
    let content = load_rest(series, content.scanned()?, full, adoption.number)?;
    Ok(content.stamps().is_some_and(|stamps| *stamps.start() <= stamp).then_some(content))
}

/// Adds steps to the content at an adoption, until it has the stamp.
fn advance(series: &BackupSeries, mut content: BackupContent, stamp: Stamp) -> Result<BackupContent, String> {
    let adoption = content.step.clone().expect("the content has its adoption");
    for number in adoption.number + 1..=series.last_step()? {
        let end = reached(&content);
        let added = StepFile::open(series, number).and_then(|step| {
            if step.summary.unbroken_from != adoption.unbroken_from {
                return Err(step.summary.describe_gap());
            }
            step.check().and_then(|()| content.add_step(step))
        });
        added.map_err(|what| format!("its last moment before that is {end}, because {what}"))?;
        if reached(&content) >= stamp {
            return Ok(content);
        }
    }
    Err(format!("its last moment is {}", reached(&content)))
}
