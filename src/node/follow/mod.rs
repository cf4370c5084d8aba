//! Keeps a backup current, as `plimsoll backup --follow` does.
//!
//! The follower is a client that only reads entries, so it holds nothing back in any log. All choices of a moment are
//! left to the restore.

// start.rs   the checks before a run may write
// ends.rs    asks how far the shards are committed
// steps.rs   copies the new entries
// fulls.rs   adds a full backup from time to time, and audits the files
// window.rs  deletes the files before the window
// report.rs  tells the nodes that the backup runs
// pauses.rs  waits between attempts, and logs why

mod ends;
mod fulls;
mod options;
mod pauses;
mod report;
mod start;
mod steps;
mod window;

use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use self::fulls::FullBackups;
pub use self::options::FollowOptions;
use self::pauses::{LONG_PERIOD, StaleLog, reaches};
use self::report::{BackupReporter, SharedFigures};
use self::steps::{CommittedEnds, OpenStep, StepCopier, StepFailure};
use self::window::MovingWindow;
use crate::backup::series::{LockedSeries, StepClock, StepSpan, StepSummary, StepWriter};
use crate::backup::{Backup, BackupError, Moment};
use crate::config::Config;
use crate::logging::{Level, log, log_info};
use crate::metrics::{MetricRegistry, Server, ServerLimits};
use crate::os::fork;
use crate::types::ClusterLevel;

/// For how long a follower that must stop still catches up. systemd kills it after 90 s.
const CATCH_UP: Duration = Duration::from_secs(30);

struct BackupFollower {
    target: Arc<LockedSeries>,
    period: Duration,
    copier: StepCopier,
    fulls: FullBackups,
    window: Option<MovingWindow>,
    reporter: BackupReporter,
    /// The summary of the last step.
    last: StepSummary,
    /// For how long after its time the last step is known to have been complete.
    quiet_ms: Option<u64>,
    /// The time of the last step that was complete.
    complete_at: SystemTime,
    /// The entries after the last step that were read early.
    early: Option<OpenStep>,
    /// Whether the next step cannot continue the last step.
    is_broken: bool,
    /// Whether the last step has failed for the cluster's sake, and not for the disk's.
    is_cluster_silent: bool,
    figures: SharedFigures,
    problems: StaleLog,
}

/// Keeps the backup in `directory` current until `must_stop` returns true. The directory must be empty or missing, or
/// hold an earlier run's files. `config` describes the node on this machine; if that node fails, the others serve.
///
/// Problems that may pass, such as a full disk or a silent cluster, go to the log, and the follower tries again.
///
/// # Errors
/// If the directory holds anything else, belongs to another cluster, or is in use, or the address for metrics is taken.
/// If the directory is empty although the cluster knows a continuous backup: see [`FollowOptions::is_new`].
/// [`BackupError::Behind`] if the backup cannot restore all that was committed before the stop.
pub fn follow(
    config: &Config,
    options: &FollowOptions,
    directory: &Path,
    must_stop: impl Fn() -> bool,
) -> Result<(), BackupError> {
    crate::os::affinity::avoid_cores(&config.cpu.cores);
    let target = Arc::new(LockedSeries::open(directory)?);
    let figures = SharedFigures::default();
    let _server = options.metrics.map(|address| serve(address, &figures)).transpose()?;
    let mut copier = StepCopier::new(config);
    let level = start::await_admission(config, options, &target, &mut copier, &must_stop)?;
    target.take_over()?;
    let mut follower = BackupFollower::open(config, options, target, copier, figures, level)?;
    if let Some(window) = options.window.map(humantime::format_duration) {
        log_info(format_args!("the backup deletes the moments that are older than {window}"));
    }
    while !must_stop() {
        let began = Instant::now();
        let has_more = match follower.step(LONG_PERIOD, &must_stop) {
            Ok(has_more) => has_more,
            Err(StepFailure::Dropped(what)) => follower.break_off(&what),
            Err(StepFailure::Passing(what)) => follower.problems.report(what),
            Err(failure) => return Err(failure.into_error(directory)),
        };
        if let Some(window) = follower.window.as_mut().filter(|_| !follower.is_cluster_silent) {
            window.advance(follower.fulls.followed_ms());
        }
        if !has_more {
            follower.await_next_step(began, &must_stop);
        }
    }
    follower.catch_up().map_err(|failure| failure.into_error(directory))
}

fn serve(address: SocketAddr, figures: &SharedFigures) -> Result<Server, BackupError> {
    let registry = MetricRegistry::of_backup(Arc::clone(&figures.0));
    let server = fork::own(|| TcpListener::bind(address))
        .and_then(|listener| Server::start(listener, registry, ServerLimits::default(), Vec::new(), None));
    let failed = |error| BackupError::Unsuitable(format!("cannot listen on {address}: {error}; give another address"));
    server.inspect(|server| log_info(format_args!("the metrics are at {}", server.address()))).map_err(failed)
}

impl BackupFollower {
    fn open(
        config: &Config,
        options: &FollowOptions,
        target: Arc<LockedSeries>,
        copier: StepCopier,
        figures: SharedFigures,
        level: ClusterLevel,
    ) -> Result<BackupFollower, BackupError> {
        let series = target.series();
        let newest = series.fulls()?.pop();
        let number = series.last_step()?.max(newest.unwrap_or(0).saturating_sub(1));
        let found = series.last_state()?;
        let complete_at = found.as_ref().map_or_else(SystemTime::now, StepSummary::time);
        let cluster = format!("{:016x}", config.cluster_id().0);
        let first_reserved = config.first_reserved_shard().0;
        let mut last = StepSummary { number, cluster, first_reserved, ..found.unwrap_or_default() };
        last.founding = last.founding.or_else(|| Backup::founding(&series.full_path(newest?)));
        figures.lock().gaps = last.gaps;
        if level == ClusterLevel::Own || series.is_format_5(number) {
            target.begin_run(number + 1);
        }
        let mut follower = BackupFollower {
            period: options.period,
            copier,
            fulls: FullBackups::new(config, &target, options.window, last.followed_ms),
            window: options.window.map(|length| MovingWindow::new(&target, length)),
            reporter: BackupReporter::new(config, options, &target, &figures),
            quiet_ms: None,
            complete_at,
            early: None,
            is_broken: number == 0,
            is_cluster_silent: false,
            figures,
            problems: StaleLog::default(),
            last,
            target,
        };
        if number > 0 {
            match follower.fulls.resume(&follower.last) {
                Ok(()) => log_info(format_args!("the backup continues after {}", Moment::Time(complete_at))),
                Err(what) => drop(follower.break_off(&what)),
            }
        }
        Ok(follower)
    }

    /// Adds a step if there is any news, or the last step is `idle_max` old. Returns whether more entries wait.
    fn step(&mut self, idle_max: Duration, must_stop: &dyn Fn() -> bool) -> Result<bool, StepFailure> {
        self.is_cluster_silent = false;
        if let Some(published) = self.target.find_published(&self.last)? {
            self.on_step(published, 0);
        }
        let early = self.early.take().filter(|_| !self.is_broken);
        self.target.prepare_step(&self.last)?;
        self.fulls.collect();
        self.fulls.audit(&self.last);
        self.figures.lock().failed_fulls = self.fulls.failures;
        let asked_at = Instant::now();
        let asked_ms = self.fulls.followed_ms();
        let (mut next, ends) = self.plan_step(asked_ms).inspect_err(|_| self.is_cluster_silent = true)?;
        let idle = Duration::from_millis(next.followed_ms - self.last.followed_ms);
        let has_news = ends.are_after(&next.last);
        let is_quiet = ends.doubt.is_none() && !has_news;
        let has_jumped = StepSpan { step: &self.last, next: Some(&next) }.is_uneven();
        let series = self.target.series();
        let is_due = self.is_broken
            || series.is_format_5(next.number) != series.is_format_5(self.last.number)
            || next.table_event != self.last.table_event
            || self.fulls.wants_step(&self.last)
            || is_quiet && (idle >= idle_max || has_jumped || !self.last.is_complete());
        if is_quiet && !self.is_broken && !has_jumped {
            self.quiet_ms = asked_ms.checked_sub(self.last.followed_ms);
            next.clock.iter_mut().for_each(|clock| clock.quiet_ms = self.quiet_ms);
        }
        if is_due || has_news {
            let mut step = early.map_or_else(|| OpenStep::after(&self.target, &next.last), Ok)?;
            let failure = self.copier.copy(&ends, &mut step, &mut next, is_due, must_stop)?;
            if ends.doubt.is_some() || ends.are_after(&next.last) {
                next.clock.iter_mut().for_each(|clock| clock.lag_ms = None);
            }
            if is_due || step.writer.pieces_bytes > 0 {
                self.finish_step(step.writer, next)?;
            }
            failure.map_or(Ok(()), Err)?;
        }
        let has_more = ends.are_after(&self.last.last);
        ends.doubt.map_or(Ok(()), Err)?;
        if !has_more && self.fulls.is_sound(&self.last) {
            self.figures.lock().set_current(asked_at);
            self.problems.end();
        }
        Ok(has_more)
    }

    /// Asks the cluster how far it is. Returns the summary of the next step before it has any entries.
    fn plan_step(&mut self, asked_ms: u64) -> Result<(StepSummary, CommittedEnds), StepFailure> {
        let mut next =
            StepSummary { number: self.last.number + 1, previous_ms: self.last.time_ms, ..self.last.clone() };
        let ends = self.copier.ask_ends(&mut next)?;
        // Rounded up, so that no entry has committed after this time.
        let wall_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64 + 1;
        let followed_ms = self.fulls.followed_ms();
        let clock = StepClock {
            lag_ms: Some(followed_ms - asked_ms),
            quiet_ms: self.quiet_ms,
            period_ms: self.period.as_millis() as u64,
            rising_from: 0,
            boot: crate::os::boot::boot_time(),
        };
        next.set_time(&self.last, wall_ms, followed_ms, clock);
        if self.is_broken {
            next.last.clone_from(&ends.last);
            next.unbroken_from = next.number;
            next.full = None;
        }
        let cluster = self.copier.survey()?;
        if cluster.level == ClusterLevel::Own {
            self.target.begin_run(next.number);
        }
        if self.last.number > 0 && self.target.series().is_format_5(self.last.number) {
            self.reporter.begin(self.copier.current_options());
        }
        let diverged = cluster.diverged.union(self.reporter.diverged());
        self.fulls.review_tables(&mut next, diverged);
        // The author of a full backup's checkpoint counts only from its adoption on.
        if next.table_event == self.last.table_event && !self.fulls.is_busy() {
            self.reporter.confirm(diverged);
        }
        Ok((next, ends))
    }

    fn await_next_step(&mut self, began: Instant, must_stop: &impl Fn() -> bool) {
        let reads = self.copier.plan_early_reads(self.period);
        self.early = reads.first().and_then(|_| OpenStep::after(&self.target, &self.last.last).ok());
        for (_, at) in reads.into_iter().filter(|(time, _)| began.elapsed() < *time && reaches(began, *time, must_stop))
        {
            self.early = self.early.take().and_then(|step| self.copier.read_early(step, at));
        }
        reaches(began, self.period, must_stop);
    }

    /// Adds the last steps. Succeeds only if they restore all that was committed before.
    fn catch_up(&mut self) -> Result<(), StepFailure> {
        let began = Instant::now();
        while self.step(LONG_PERIOD, &|| true)? {
            if began.elapsed() >= CATCH_UP {
                return Err(format!("it has not caught up within {CATCH_UP:?}").into());
            }
        }
        // This step only records until when the follower ran. No commit depends on it.
        let _ = self.step(Duration::ZERO, &|| true);
        self.fulls.look_for_files(&self.last);
        if self.fulls.is_sound(&self.last) { Ok(()) } else { Err("its full backup is not complete".to_owned().into()) }
    }

    fn finish_step(&mut self, writer: StepWriter, mut next: StepSummary) -> Result<(), String> {
        self.target.check_place()?;
        self.fulls.adopt(&mut next);
        let len_bytes = writer.pieces_bytes;
        writer.finish(&self.target, &mut next, &self.last)?;
        self.copier.forget_bases();
        self.on_step(next, len_bytes);
        Ok(())
    }

    /// Continues after a step that has got its name.
    fn on_step(&mut self, step: StepSummary, len_bytes: u64) {
        if self.fulls.is_sound(&step) && !self.fulls.is_sound(&self.last) {
            log_info(format_args!("the backup can restore the moments from {} on", Moment::Time(step.time())));
        }
        if step.doubted_through == step.number && step.full.is_some() {
            let why = "an engine that has saved them has diverged or got a resync";
            log(Level::Warning, format_args!("the backup's tables may be wrong, so a full backup follows: {why}"));
        }
        self.is_broken = false;
        self.quiet_ms = None;
        self.early = None;
        if step.is_complete() {
            self.complete_at = step.time();
        }
        self.fulls.on_step(&step, len_bytes, self.copier.current_options());
        self.last = step;
    }

    /// Gives up the entries after the last step. Returns true, because the next step need not wait.
    fn break_off(&mut self, why: &str) -> bool {
        let since = Moment::Time(self.complete_at);
        log(Level::Error, format_args!("the backup has a gap after {since}, and goes on with a full backup: {why}"));
        self.is_broken = true;
        self.last.gaps += 1;
        self.figures.lock().gaps = self.last.gaps;
        true
    }
}
