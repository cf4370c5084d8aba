//! Finds the content of one moment of a backup.
//!
//! In a series, a moment belongs to the newest full backup that was adopted before it. A stamp ends with the first
//! complete step that has the next transaction, so the shards outside the engine lack nothing from before that
//! transaction. If the full backup is damaged or deleted, another full backup serves, with a warning.

use std::path::Path;
use std::time::SystemTime;

use super::content::BackupContent;
use super::moments::{has_transactions, load, load_rest};
use super::series::{BackupSeries, SeriesOutline, StepFile, StepSummary, check_one_history};
use super::{BackupError, BackupImage, Moment};
use crate::types::Stamp;

impl BackupImage {
    /// Finds a moment of the backup in `directory`, or its last moment. Checks every byte that it needs.
    ///
    /// # Errors
    /// If the backup lacks the moment, or a file that the moment needs is missing or damaged.
    pub fn open(directory: &Path, through: Option<Moment>) -> Result<BackupImage, BackupError> {
        let lines = BackupSeries::lines(directory)?;
        match (lines.first(), through) {
            (Some(newest), _) => {
                let oldest = newest.fulls()?.first().map(|full| newest.full_path(*full));
                open_lines(&lines, through).map_err(|error| explain_deletion(error, oldest.as_deref()))
            }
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

/// Adds the cause to an error, if a full backup that existed at the start is gone.
pub(super) fn explain_deletion(error: BackupError, full: Option<&Path>) -> BackupError {
    match full.filter(|full| !full.exists()) {
        Some(full) => BackupError::Unsuitable(format!(
            "{} has left the backup's window while it was read: {error}. Stop the backup and choose a later moment, or \
             restore from a copy",
            full.display()
        )),
        None => error,
    }
}

/// Finds a moment in the most advanced line that has it, or a time in the line with the nearest step. A line that has a
/// stamp only in a later full backup is the last choice. Refuses a moment that several clusters have.
fn open_lines(lines: &[BackupSeries], through: Option<Moment>) -> Result<BackupImage, BackupError> {
    let mixture = check_one_history(&Vec::from_iter(lines)).map_err(BackupError::Unsuitable);
    if through.is_none() {
        mixture.clone()?;
    }
    let mut found: Option<(&BackupSeries, BackupImage, bool)> = None;
    let mut errors = Vec::new();
    let mut lines = Vec::from_iter(lines);
    if let Some(Moment::Time(time)) = through.filter(|_| lines.len() > 1) {
        lines.sort_by_cached_key(|line| std::cmp::Reverse(line.step_at(time).ok().map(|step| step.time_ms)));
    }
    for line in lines {
        match open_series(line, through) {
            Ok((image, is_late)) => {
                let histories = Vec::from_iter(found.iter().map(|(first, ..)| *first).chain([line]));
                check_one_history(&histories).map_err(BackupError::Unsuitable)?;
                if found.as_ref().is_none_or(|(.., was_late)| *was_late && !is_late) {
                    found = Some((line, image, is_late));
                }
            }
            Err(error) => errors.push(error),
        }
        if matches!(found, Some((.., false))) && mixture.is_ok() {
            break;
        }
    }
    let Some((_, mut image, _)) = found else { return Err(errors.swap_remove(0)) };
    if let Some(error) = errors.first().filter(|_| through.is_none()) {
        image.add_loss(format!("the newest files are left out: {error}"));
    }
    Ok(image)
}

/// Also returns whether the image is [late](MomentSearch::is_late).
fn open_series(series: &BackupSeries, through: Option<Moment>) -> Result<(BackupImage, bool), BackupError> {
    let outline = series.outline(false)?.unmixed().map_err(BackupError::Unsuitable)?;
    let mut search = MomentSearch {
        series,
        outline: &outline,
        warnings: Vec::new(),
        falls_short: false,
        is_late: false,
        loss: None,
    };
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
    image.losses.extend(search.loss);
    Ok((image, search.is_late))
}

/// The number of a full backup, and the content that begins with it; or the reason why a series lacks a moment.
type FoundMoment = Result<(u64, BackupContent), String>;

struct MomentSearch<'a> {
    series: &'a BackupSeries,
    outline: &'a SeriesOutline,
    warnings: Vec<String>,
    falls_short: bool,
    /// Whether only a full backup from after the next transaction has the stamp.
    is_late: bool,
    /// A warning that needs consent although a stamp was asked for.
    loss: Option<String>,
}

impl MomentSearch<'_> {
    fn leave_out(&mut self, what: &str) {
        self.warnings.push(format!("a full backup is left out: {what}"));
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
        problems.insert(0, format!("{} has no whole full backup", self.series.directory.display()));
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

    /// Notes a loss if the steps end before the next transaction: at `damage`, or with the backup.
    fn note_early_end(&mut self, content: &BackupContent, damage: Option<String>) {
        if content.has_passed_stamp() || !content.has_other_shards() {
            return;
        }
        let at_end = |step: &StepSummary| {
            let end = Moment::Time(step.time());
            format!("this backup ends at {end}; to restore all that it has, leave out --through")
        };
        let why = damage.or_else(|| content.step.as_ref().map(at_end));
        let what = "shards outside the engine may lack commits from before the next transaction";
        self.loss = why.map(|why| format!("{what}, because {why}"));
        self.warnings.extend(self.loss.clone());
    }

    fn find_stamp(&mut self, stamp: Stamp) -> FoundMoment {
        let mut why = None;
        let mut damaged = Vec::new();
        // The oldest full backup that had passed the stamp at its adoption. It serves only as a last choice.
        let mut later: Option<(u64, BackupContent)> = None;
        let doubted = self.outline.last.as_ref().map_or(0, |last| last.doubted_through);
        for &full in self.outline.fulls.iter().rev() {
            if full <= doubted && later.as_ref().is_some_and(|(later, _)| *later > doubted) {
                break;
            }
            match begin_before(self.series, full, stamp) {
                Ok(Some(content)) if content.has_passed_stamp() => later = Some((full, content)),
                Ok(Some(content)) => match advance(self.series, content, stamp) {
                    Ok((_, Some(_))) if later.is_some() => break,
                    Ok((content, early_end)) => {
                        self.note_early_end(&content, early_end);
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
        self.is_late = true;
        if let Some(step) = content.step.as_ref().filter(|step| !step.is_first_full) {
            self.warnings.push(format!(
                "only a later full backup still has {stamp}, so shards outside the engine are restored as of {}",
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
    let content = BackupContent::open_full(series, full, Some(stamp))?;
    if stamp < *content.stamps().ok_or("it has no transactions that an engine can reach")?.start() {
        return Ok(None);
    }
    let content = load_rest(series, content.scanned()?, full, adoption.number)?;
    Ok(content.stamps().is_some_and(|stamps| *stamps.start() <= stamp).then_some(content))
}

/// Adds steps to the content at an adoption, until it has passed the stamp or the series ends. Also returns the reason
/// why the steps end before either, if they have reached the stamp by then.
fn advance(
    series: &BackupSeries,
    mut content: BackupContent,
    stamp: Stamp,
) -> Result<(BackupContent, Option<String>), String> {
    let adoption = content.step.clone().expect("the content has its adoption");
    for number in adoption.number + 1..=series.last_step()? {
        let end = reached(&content);
        let falls_short = |what| format!("its last moment before that is {end}, because {what}");
        let step = StepFile::open(series, number).and_then(|step| {
            if step.summary.unbroken_from != adoption.unbroken_from {
                return Err(step.summary.describe_gap());
            }
            step.check().map(|()| step)
        });
        match step {
            Err(what) if end >= stamp => return Ok((content, Some(what))),
            step => step.and_then(|step| content.add_step(step)).map_err(falls_short)?,
        }
        if reached(&content) >= stamp && content.has_passed_stamp() {
            break;
        }
    }
    if reached(&content) >= stamp {
        Ok((content, None))
    } else {
        Err(format!("its last moment is {}", reached(&content)))
    }
}
