//! Keeps a backup current, as `plimsoll backup --follow` does.
//!
//! The follower is a client that only reads, so it holds nothing back in any log. `steps` copies the new entries, and
//! `fulls` adds a full backup from time to time. All choices of a moment are left to the restore.

mod fulls;
mod steps;

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use self::fulls::FullBackups;
use self::steps::{OpenStep, StepCopier, StepFailure};
use crate::backup::series::{LockedSeries, StepFile, StepSummary, StepWriter};
use crate::backup::{Backup, BackupError, Moment};
use crate::config::Config;
use crate::logging::{Level, log, log_info};
use crate::metrics::{BackupFigures, MetricRegistry, Server, ServerLimits};
use crate::os::fork;

/// The time after which an idle cluster gets an empty step, a lasting problem is logged again, and a window moves.
const LONG_PERIOD: Duration = Duration::from_secs(60);

/// The longest time between two looks at the wish to stop.
const STOP_PERIOD: Duration = Duration::from_millis(50);

/// For how long a follower that must stop still catches up. systemd kills it after 90 s.
const CATCH_UP: Duration = Duration::from_secs(30);

/// Options of [`follow`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct FollowOptions {
    /// The time from one look for new entries to the next. Each look that finds some adds a file.
    pub period: Duration,
    /// For how long a moment can at least be restored, counted while a follower runs. `None` deletes nothing.
    pub window: Option<Duration>,
    /// The address at which `/metrics` shows the lag, over plain HTTP.
    pub metrics: Option<SocketAddr>,
}

impl Default for FollowOptions {
    fn default() -> FollowOptions {
        FollowOptions { period: Duration::from_millis(500), window: None, metrics: None }
    }
}

struct BackupFollower {
    target: Arc<LockedSeries>,
    copier: StepCopier,
    fulls: FullBackups,
    /// The summary of the last step.
    last: StepSummary,
    /// The entries after it that were read early.
    early: Option<OpenStep>,
    /// Whether the next step cannot continue the last step.
    is_broken: bool,
    figures: Arc<Mutex<BackupFigures>>,
    /// The last problem, and when it was logged.
    problem: Option<(String, Instant)>,
    deletion: Option<(JoinHandle<()>, Instant)>,
}

/// Keeps the backup in `directory` current until `must_stop` returns true. The directory must be empty or missing, or
/// hold an earlier run's files. `config` describes the node on this machine; if that node fails, the others serve.
///
/// Problems that may pass, such as a full disk or a silent cluster, go to the log, and the follower tries again.
///
/// # Errors
/// If the directory holds anything else, belongs to another cluster, or is in use, or the address for metrics is taken.
/// [`BackupError::Behind`] if the backup cannot restore all that was committed before the stop.
pub fn follow(
    config: &Config,
    options: &FollowOptions,
    directory: &Path,
    must_stop: impl Fn() -> bool,
) -> Result<(), BackupError> {
    crate::os::affinity::avoid_cores(&config.cpu.cores);
    let mut follower = BackupFollower::open(config, options, directory)?;
    let _server = options.metrics.map(|address| serve(address, &follower.figures)).transpose()?;
    if let Some(window) = options.window.map(humantime::format_duration) {
        log_info(format_args!("the backup deletes the moments that are older than {window}"));
    }
    while !must_stop() {
        let began = Instant::now();
        let has_more = match follower.step(LONG_PERIOD) {
            Ok(has_more) => has_more,
            Err(StepFailure::OtherCluster(what)) => return Err(other_cluster(directory, &what)),
            Err(StepFailure::Dropped(what)) => follower.break_off(&what),
            Err(StepFailure::Passing(what)) => follower.report(what),
        };
        options.window.inspect(|window| follower.move_window(*window));
        if !has_more {
            follower.await_next_step(began, options.period, &must_stop);
        }
    }
    follower.catch_up().map_err(|failure| match failure {
        StepFailure::OtherCluster(what) => other_cluster(directory, &what),
        StepFailure::Dropped(what) | StepFailure::Passing(what) => BackupError::Behind(what),
    })
}

fn other_cluster(directory: &Path, what: &str) -> BackupError {
    BackupError::Unsuitable(format!("{} follows another cluster: {what}; give a new directory", directory.display()))
}

fn serve(address: SocketAddr, figures: &Arc<Mutex<BackupFigures>>) -> Result<Server, BackupError> {
    let registry = MetricRegistry::of_backup(Arc::clone(figures));
    let server = fork::own(|| TcpListener::bind(address))
        .and_then(|listener| Server::start(listener, registry, ServerLimits::default(), Vec::new(), None));
    let failed = |error| BackupError::Unsuitable(format!("cannot listen on {address}: {error}; give another address"));
    server.inspect(|server| log_info(format_args!("the metrics are at {}", server.address()))).map_err(failed)
}

impl BackupFollower {
    fn open(config: &Config, options: &FollowOptions, directory: &Path) -> Result<BackupFollower, BackupError> {
        let target = Arc::new(LockedSeries::open(directory)?);
        let series = &target.series;
        let newest = series.fulls()?.pop();
        let number = series.last_step()?.max(newest.unwrap_or(0).saturating_sub(1));
        let found = (1..=number).rev().find_map(|number| Some(StepFile::open(series, number).ok()?.summary));
        let cluster = format!("{:016x}", config.cluster_id().0);
        let stated = found.as_ref().map(|it| it.cluster.clone());
        let stated = stated.or_else(|| Some(series.check_lengths(newest?).ok()?.cluster));
        if let Some(other) = stated.filter(|stated| *stated != cluster) {
            return Err(other_cluster(
                directory,
                &format!("its id is {other}, and {:?} has {cluster}", config.cluster),
            ));
        }
        let current_at = found.as_ref().map_or_else(SystemTime::now, StepSummary::time);
        let first_reserved = config.first_reserved_shard().0;
        let mut last = StepSummary { number, cluster, first_reserved, ..found.unwrap_or_default() };
        last.founding = last.founding.or_else(|| Backup::founding(&series.full_path(newest?)));
        let mut follower = BackupFollower {
            copier: StepCopier::new(config),
            fulls: FullBackups::new(config, &target, options.window, last.followed_ms),
            is_broken: number == 0,
            figures: Arc::new(Mutex::new(BackupFigures { current_at, gaps: last.gaps, failed_fulls: 0 })),
            problem: None,
            early: None,
            deletion: None,
            last,
            target,
        };
        if number > 0 {
            match follower.fulls.resume(&follower.last) {
                Ok(()) => log_info(format_args!("the backup continues after {}", Moment::Time(current_at))),
                Err(what) => drop(follower.break_off(&what)),
            }
        }
        Ok(follower)
    }

    fn figures(&self) -> MutexGuard<'_, BackupFigures> {
        self.figures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a step if there is any news, or the last step is `idle_max` old. Returns whether more entries wait.
    fn step(&mut self, idle_max: Duration) -> Result<bool, StepFailure> {
        let mut next =
            StepSummary { number: self.last.number + 1, previous_ms: self.last.time_ms, ..self.last.clone() };
        let early = self.early.take().filter(|_| !self.is_broken);
        self.target.prepare_step(&self.last)?;
        self.fulls.collect();
        self.fulls.audit(&self.last);
        self.figures().failed_fulls = self.fulls.failures;
        let asked_at = SystemTime::now();
        let ends = self.copier.ask_ends(&mut next)?;
        // Rounded up, so that no entry has committed after this time.
        next.time_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64 + 1;
        next.followed_ms = self.fulls.followed_ms();
        if self.is_broken {
            next.last.clone_from(&ends.last);
            next.unbroken_from = next.number;
            next.full = None;
        }
        self.fulls.review_tables(&mut next);
        let idle = Duration::from_millis(next.followed_ms - self.last.followed_ms);
        let has_news = ends.are_after(&next.last);
        let is_quiet = ends.doubt.is_none() && !has_news;
        let is_due = self.is_broken
            || next.table_event != self.last.table_event
            || self.fulls.wants_step(&self.last)
            || is_quiet && (idle >= idle_max || self.last.time_before_jump(&next).is_some());
        if is_due || has_news {
            let mut step = early.map_or_else(|| OpenStep::after(&self.target.series, &next.last), Ok)?;
            let failure = self.copier.copy(&ends, &mut step, &mut next, is_due)?;
            if is_due || step.writer.pieces_bytes > 0 {
                self.finish_step(step.writer, next)?;
            }
            failure.map_or(Ok(()), Err)?;
        }
        let has_more = ends.are_after(&self.last.last);
        ends.doubt.map_or(Ok(()), Err)?;
        if !has_more && self.fulls.is_sound(&self.last) {
            self.figures().current_at = asked_at;
            self.problem.take().inspect(|_| log_info(format_args!("the backup is current again")));
        }
        Ok(has_more)
    }

    fn await_next_step(&mut self, began: Instant, period: Duration, must_stop: &impl Fn() -> bool) {
        let reaches = |time: Duration| {
            while began.elapsed() < time && !must_stop() {
                std::thread::park_timeout(time.saturating_sub(began.elapsed()).min(STOP_PERIOD));
            }
            !must_stop()
        };
        let reads = self.copier.plan_early_reads(period);
        self.early = reads.first().and_then(|_| OpenStep::after(&self.target.series, &self.last.last).ok());
        for (_, at) in reads.into_iter().filter(|(time, _)| began.elapsed() < *time && reaches(*time)) {
            self.early = self.early.take().and_then(|step| self.copier.read_early(step, at));
        }
        reaches(period);
    }

    /// Adds the last steps. Succeeds only if they restore all that was committed before.
    fn catch_up(&mut self) -> Result<(), StepFailure> {
        let began = Instant::now();
        while self.step(LONG_PERIOD)? {
            if began.elapsed() >= CATCH_UP {
                return Err(format!("it has not caught up within {CATCH_UP:?}").into());
            }
        }
        // This step only records until when the follower ran. No commit depends on it.
        let _ = self.step(Duration::ZERO);
        self.fulls.look_for_files(&self.last);
        if self.fulls.is_sound(&self.last) { Ok(()) } else { Err("its full backup is not complete".to_owned().into()) }
    }

    fn finish_step(&mut self, writer: StepWriter, mut next: StepSummary) -> Result<(), String> {
        self.target.check_place()?;
        if let Some(full) = self.fulls.adoptable(&next) {
            next.is_first_full = !self.fulls.is_sound(&next);
            next.full = Some(full);
        }
        let series = &self.target.series;
        let len_bytes = writer.pieces_bytes;
        let result = writer.finish(series, &mut next);
        // A file that has got its name must not be replaced.
        if result.is_ok() || series.step_path(next.number).exists() {
            if self.fulls.is_sound(&next) && !self.fulls.is_sound(&self.last) {
                log_info(format_args!("the backup can restore the moments from {} on", Moment::Time(next.time())));
            }
            if next.doubted_through == next.number && next.full.is_some() {
                let why = "the node's engine has diverged or got a resync";
                log(Level::Warning, format_args!("the backup's tables may be wrong, so a full backup follows: {why}"));
            }
            self.is_broken = false;
            self.fulls.on_step(&next, len_bytes, self.copier.current_options());
            self.last = next;
        }
        result
    }

    /// Gives up the entries after the last step. Returns true, because the next step need not wait.
    fn break_off(&mut self, why: &str) -> bool {
        // The last steps may have lacked the dropped entries already.
        let since = Moment::Time(self.last.time().min(self.figures().current_at));
        log(Level::Error, format_args!("the backup has a gap after {since}, and goes on with a full backup: {why}"));
        self.is_broken = true;
        self.last.gaps += 1;
        self.figures().gaps = self.last.gaps;
        true
    }

    /// Logs a problem, unless it was logged a short time ago. Returns false, because the next step must wait.
    fn report(&mut self, what: String) -> bool {
        if self.problem.as_ref().is_none_or(|(known, at)| *known != what || at.elapsed() >= LONG_PERIOD) {
            log(Level::Warning, format_args!("the backup may be stale, and tries again: {what}"));
            self.problem = Some((what, Instant::now()));
        }
        false
    }

    /// Deletes the files before the window, on another thread.
    fn move_window(&mut self, window: Duration) {
        let is_busy = |(thread, at): &(JoinHandle<()>, Instant)| {
            !thread.is_finished() || at.elapsed() < LONG_PERIOD.min(window / 4)
        };
        if self.deletion.as_ref().is_some_and(is_busy) || self.target.check_place().is_err() {
            return;
        }
        let target = Arc::clone(&self.target);
        let Some(edge) = Duration::from_millis(self.fulls.followed_ms()).checked_sub(window) else { return };
        let delete = move || {
            if let Err(what) = target.series.drop_before(edge.as_millis() as u64) {
                log(Level::Warning, format_args!("the backup cannot delete the files before its window: {what}"));
            }
        };
        self.deletion = crate::os::thread::spawn("backup-window", delete).ok().map(|thread| (thread, Instant::now()));
    }
}
