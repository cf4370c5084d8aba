//! Decides when a series gets its next full backup, and writes that beside the steps.
//!
//! A full backup shortens a restore, and costs its entries and the checkpoint's new files. So it is due once the steps
//! since the last full backup are as long as that, and have filled a quarter of a log. A series then grows by at most
//! twice its entries.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::backup::series::{LockedSeries, StepFile, StepSummary};
use crate::backup::{self, Backup, BackupSource};
use crate::checkpoint::{CheckpointStore, Manifest};
use crate::client::{Client, ClientOptions};
use crate::config::Config;
use crate::logging::{Level, log, log_info};
use crate::node::checkpoints::fetch_newest;
use crate::node::store::notes::BackupNote;
use crate::types::{FoundingId, KeepRule, NodeId, NodeSet};

/// The deadline of each request. A node that is behind may need some time.
const DEADLINE: Duration = Duration::from_secs(10);

const AUDIT_PERIOD: Duration = Duration::from_hours(24);

/// The pause after a look for missing files is this many times as long as that look.
const LOOK_PAUSE_FACTOR: u32 = 100;
const LOOK_PAUSE_MAX: Duration = Duration::from_secs(60);

/// A restore keeps the place of each piece in memory.
const PIECES_MAX: u64 = 1 << 24;

/// The assumed length of a log that fills its device, if its node has left no note.
const DEVICE_BYTES: u64 = 64 << 30;

/// The pause after a failure begins at a second, and doubles at most this often: without any moment, and with moments.
const DOUBLINGS_MAX: [u32; 2] = [3, 9];

pub(super) struct FullBackups {
    config: Arc<Config>,
    target: Arc<LockedSeries>,
    window: Option<Duration>,
    /// The number of the full backup that is being written.
    writing: Option<(u64, JoinHandle<Result<Backup, String>>)>,
    /// A full backup that waits for its adoption.
    written: Option<(u64, Backup)>,
    /// The [`StepSummary::followed_ms`] of earlier runs, and the beginning of this run.
    earlier_ms: u64,
    begun: Instant,
    /// That time at the last adoption, and the length of that backup's entries.
    adopted_ms: u64,
    adopted_bytes: u64,
    /// The length of its checkpoint.
    adopted_tables_bytes: u64,
    /// The node's last known checkpoint, and the length of its files that the series lacks.
    missing: Option<(PathBuf, u64)>,
    /// The steps since then.
    steps_bytes: u64,
    pieces: u64,
    /// The node's newest checkpoint when the last full backup began.
    checkpoint: Option<PathBuf>,
    /// The attempts that have failed in a row, and the end of the last attempt.
    pub(super) failures: u32,
    failed_at: Instant,
    /// The check of a full backup and its steps, the time of the next check, and the last full backup that has failed.
    auditing: Option<(u64, JoinHandle<Result<(), String>>)>,
    audit_at: Instant,
    damaged: Option<u64>,
    /// The time of the next look for missing files.
    look_at: Instant,
}

impl FullBackups {
    pub(super) fn new(
        config: &Config,
        target: &Arc<LockedSeries>,
        window: Option<Duration>,
        earlier_ms: u64,
    ) -> FullBackups {
        FullBackups {
            config: Arc::new(config.clone()),
            target: Arc::clone(target),
            window,
            writing: None,
            written: None,
            earlier_ms,
            begun: Instant::now(),
            adopted_ms: 0,
            adopted_bytes: 0,
            adopted_tables_bytes: 0,
            missing: None,
            steps_bytes: 0,
            pieces: 0,
            checkpoint: None,
            failures: 0,
            failed_at: Instant::now(),
            auditing: None,
            audit_at: Instant::now() + AUDIT_PERIOD,
            damaged: None,
            look_at: Instant::now(),
        }
    }

    pub(super) fn followed_ms(&self) -> u64 {
        self.earlier_ms + self.begun.elapsed().as_millis() as u64
    }

    /// Continues after an earlier run. Fails if the last step lacks a file that its restore needs.
    pub(super) fn resume(&mut self, last: &StepSummary) -> Result<(), String> {
        let series = &self.target.series();
        StepFile::open(series, last.number)?.check()?;
        let Some(full) = last.full else { return Ok(()) };
        self.audit_at = Instant::now();
        self.adopted_bytes = series.check_lengths(full)?.bytes();
        self.adopted_tables_bytes = series.checkpoint_of(full).as_ref().map_or(0, tables_bytes);
        self.adopted_ms = series.adoption(full)?.map_or(0, |step| step.followed_ms);
        for step in series.steps_after(full)? {
            let step = step?;
            self.steps_bytes += step.pieces_bytes;
            self.pieces += step.summary.pieces;
        }
        Ok(())
    }

    /// Takes the result of a full backup that has ended.
    pub(super) fn collect(&mut self) {
        let Some((number, thread)) = self.writing.take_if(|(_, thread)| thread.is_finished()) else { return };
        match thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)) {
            Ok(backup) => {
                log_info(format_args!("{} is complete", self.target.series().full_path(number).display()));
                self.written = Some((number, backup));
                self.failures = 0;
            }
            Err(what) => self.fail(&what),
        }
    }

    /// Reads all files that the last step needs, after a start and once a day. Damage makes a full backup due.
    pub(super) fn audit(&mut self, last: &StepSummary) {
        if let Some((full, thread)) = self.auditing.take_if(|(_, thread)| thread.is_finished())
            && let Ok(Err(what)) = thread.join()
        {
            if last.full == Some(full) {
                self.give_up(full, &what);
            } else {
                // The newer full backup may share the damaged file.
                self.audit_at = Instant::now();
            }
        }
        if Instant::now() >= self.look_at {
            self.look_for_files(last);
        }
        if let Some(full) = last.full.filter(|_| self.auditing.is_none() && Instant::now() >= self.audit_at) {
            let series = self.target.series();
            series.shared.distrust();
            let number = last.number;
            let thread = crate::os::thread::spawn("backup-audit", move || series.check_through(full, number));
            self.auditing = thread.ok().map(|thread| (full, thread));
            self.audit_at = Instant::now() + AUDIT_PERIOD;
        }
    }

    /// Checks that the files that the last step needs still exist. A missing file makes a full backup due.
    pub(super) fn look_for_files(&mut self, last: &StepSummary) {
        let began = Instant::now();
        if let Some(full) = last.full.filter(|_| self.is_sound(last))
            && let Err(what) = self.target.series().check_present(full, last.number)
        {
            self.give_up(full, &what);
        }
        self.look_at = Instant::now() + (began.elapsed() * LOOK_PAUSE_FACTOR).min(LOOK_PAUSE_MAX);
    }

    fn give_up(&mut self, full: u64, what: &str) {
        log(Level::Error, format_args!("the newest moments are lost, so a full backup follows: {what}"));
        self.damaged = Some(full);
    }

    /// Lets the next step doubt all earlier checkpoints, if one of their engines has diverged, or the node's engine has
    /// got a resync.
    pub(super) fn review_tables(&self, next: &mut StepSummary, diverged: NodeSet) {
        let diverged = diverged.intersection(next.authors.iter().copied().map(NodeId).collect());
        let event = if CheckpointStore::new(self.config.checkpoints()).has_diverged() {
            Some("diverged".to_owned())
        } else if !diverged.is_empty() {
            Some(format!("diverged {diverged}"))
        } else {
            BackupNote::RESYNC.read(&self.config).map(|id| format!("resync {id}"))
        };
        if event.is_some() && event != next.table_event {
            next.doubted_through = next.number;
        }
        next.table_event = event;
    }

    /// Returns whether a step can be restored, as far as is known.
    pub(super) fn is_sound(&self, step: &StepSummary) -> bool {
        step.full > Some(step.doubted_through) && step.full != self.damaged
    }

    fn fail(&mut self, what: &str) {
        log(Level::Warning, format_args!("a full backup has failed, and will be repeated: {what}"));
        self.failures += 1;
        self.failed_at = Instant::now();
        self.checkpoint = None;
    }

    /// Returns whether a full backup is being written, or waits for its adoption.
    pub(super) fn is_busy(&self) -> bool {
        self.writing.is_some() || self.written.is_some()
    }

    /// Returns whether a full backup needs a step to begin after, or to be adopted by.
    pub(super) fn wants_step(&mut self, last: &StepSummary) -> bool {
        self.written.is_some() || self.is_due(last)
    }

    /// Lets a step adopt the written full backup, if it continues that without a gap and has passed its entries.
    pub(super) fn adopt(&self, step: &mut StepSummary) {
        let Some((number, backup)) = &self.written else { return };
        let has_passed = backup.shard.iter().zip(&step.last).all(|(content, last)| content.last <= *last);
        if has_passed && step.unbroken_from < *number {
            step.is_first_full = !self.is_sound(step);
            step.full = Some(*number);
            let author = self.target.series().checkpoint_of(*number).and_then(|manifest| manifest.author);
            step.authors.extend(author.map(|author| author.node.0).filter(|node| !step.authors.contains(node)));
        }
    }

    /// Notes a new step, and begins a full backup after it if one is due.
    pub(super) fn on_step(&mut self, step: &StepSummary, len_bytes: u64, cluster: ClientOptions) {
        self.steps_bytes += len_bytes;
        self.pieces += step.pieces;
        if let Some((full, backup)) =
            self.written.take_if(|(it, _)| step.full == Some(*it) || step.unbroken_from >= *it)
        {
            self.adopted_ms = step.followed_ms;
            self.adopted_bytes = backup.bytes();
            self.adopted_tables_bytes = self.target.series().checkpoint_of(full).as_ref().map_or(0, tables_bytes);
            self.missing = None;
            self.steps_bytes = len_bytes;
            self.pieces = step.pieces;
        }
        if self.is_due(step) {
            self.checkpoint = self.newest_checkpoint();
            let config = Arc::clone(&self.config);
            let target = Arc::clone(&self.target);
            let after = step.clone();
            match crate::os::thread::spawn("backup-full", move || {
                target.add_full(|| write_full(&config, cluster, &target, &after))
            }) {
                Ok(thread) => self.writing = Some((step.number + 1, thread)),
                Err(error) => self.fail(&error.to_string()),
            }
        }
    }

    fn is_due(&mut self, last: &StepSummary) -> bool {
        let doublings = self.failures.checked_sub(1).map(|it| it.min(DOUBLINGS_MAX[usize::from(self.is_sound(last))]));
        let is_paused = doublings.is_some_and(|doublings| self.failed_at.elapsed().as_secs() < 1 << doublings);
        if self.is_busy() || is_paused {
            return false;
        }
        let log = &self.config.log;
        let log_bytes = match log.segments_max() {
            Some(segments) => segments * log.segment_bytes(),
            None => BackupNote::CAPACITY.read(&self.config).map_or(DEVICE_BYTES, |mib| mib << 20),
        };
        let is_long = self.steps_bytes >= self.adopted_bytes.max(log_bytes / 4)
            && (!self.config.engine.streams
                || self.steps_bytes >= log_bytes
                || self.newest_checkpoint() != self.checkpoint)
            && self.steps_bytes >= self.adopted_bytes + self.new_tables_bytes(last);
        let age = Duration::from_millis(self.followed_ms().saturating_sub(self.adopted_ms));
        !self.is_sound(last) || is_long || self.pieces >= PIECES_MAX || self.window.is_some_and(|window| age >= window)
    }

    /// Returns the length of the checkpoint's files that a full backup would store. It would request or fetch a whole
    /// checkpoint if the node's engine makes marks, or has saved no new checkpoint.
    fn new_tables_bytes(&mut self, last: &StepSummary) -> u64 {
        let store = CheckpointStore::new(self.config.checkpoints());
        let path = store.newest_path().filter(|path| Some(path) != self.checkpoint.as_ref());
        let Some(path) = path.filter(|_| matches!(store.read_mark(), Ok(None))) else {
            return self.adopted_tables_bytes;
        };
        if self.missing.as_ref().is_none_or(|(known, _)| *known != path) {
            let series = self.target.series();
            let missing_bytes = store.newest().ok().flatten().map_or(self.adopted_tables_bytes, |newest| {
                let missing = series.shared.missing_bytes(newest.manifest()).ok();
                missing.filter(|_| series.is_format_5(last.number)).unwrap_or_else(|| tables_bytes(newest.manifest()))
            });
            self.missing = Some((path, missing_bytes));
        }
        self.missing.as_ref().map_or(0, |(_, missing_bytes)| *missing_bytes)
    }

    fn newest_checkpoint(&self) -> Option<PathBuf> {
        CheckpointStore::new(self.config.checkpoints()).newest_path()
    }
}

fn tables_bytes(manifest: &Manifest) -> u64 {
    manifest.files.iter().map(|file| file.len_bytes).sum()
}

/// Writes the full backup after a step, from the own node if that can serve.
fn write_full(
    config: &Config,
    cluster: ClientOptions,
    target: &Arc<LockedSeries>,
    after: &StepSummary,
) -> Result<Backup, String> {
    target.check_place()?;
    let series = target.series();
    let [directory, fetched] = ["full", "checkpoints"].map(|name| target.work().join(name));
    let write_in_place = |source: &BackupSource| {
        target.check_place()?;
        backup::write_for_series(source, &directory, series.is_format_5(after.number).then_some(target))
    };
    let founding = after.founding.as_ref().and_then(|text| FoundingId::new(u64::from_str_radix(text, 16).ok()?));
    let source = BackupSource {
        cluster: ClientOptions { deadline: DEADLINE, founding, ..cluster },
        node: config.node_id(),
        streams: config.engine.streams,
        checkpoints: config.engine.streams.then(|| CheckpointStore::new(config.checkpoints())),
        first_reserved: config.first_reserved_shard(),
    };
    let drops_oldest = after.charters[0].is_declared() && after.charters[0].rule() == KeepRule::Oldest;
    let write = |source: &BackupSource| match write_in_place(source) {
        Err(why) if source.streams && drops_oldest => {
            let backup = write_in_place(&BackupSource { checkpoints: None, ..source.clone() })?;
            log(
                Level::Warning,
                format_args!("the backup has no checkpoint, so an engine may not start from it: {why}"),
            );
            Ok(backup)
        }
        written => written,
    };
    let written = write(&source).or_else(|why| {
        target.check_place()?;
        fs::create_dir(&fetched).map_err(|error| format!("{why}; cannot create {}: {error}", fetched.display()))?;
        write_from_peer(config, &source, &fetched, write).map_err(|other| format!("{why}; from another node: {other}"))
    });
    target.check_place()?;
    let _ = fs::remove_dir_all(&fetched);
    let backup = written?;
    target.publish(&directory, &series.full_path(after.number + 1))?;
    Ok(backup)
}

/// Fetches a peer's checkpoint into `fetched`, and writes the backup from the first peer that can serve.
fn write_from_peer(
    config: &Config,
    own: &BackupSource,
    fetched: &Path,
    write: impl Fn(&BackupSource) -> Result<Backup, String>,
) -> Result<Backup, String> {
    let options = own.cluster.clone().with_reported_members().and_then(Client::connect);
    let mut peers = options.map_err(|error| error.to_string())?.known_members().to_vec();
    let cluster = ClientOptions { members: peers.clone(), ..own.cluster.clone() };
    peers.retain(|(node, _)| *node != own.node);
    let checkpoints = own.streams.then(|| CheckpointStore::new(fetched.to_owned()));
    // A whole log needs no checkpoint.
    let giver: Option<Result<NodeId, String>> = checkpoints.clone().map(|it| fetch_newest(config, peers.clone(), it));
    peers.sort_by_key(|(node, _)| giver != Some(Ok(*node)));
    let mut problems = Vec::from_iter(giver.and_then(Result::err).map(|why| format!("there is no checkpoint: {why}")));
    for (node, _) in peers {
        match write(&BackupSource { cluster: cluster.clone(), node, checkpoints: checkpoints.clone(), ..own.clone() }) {
            Ok(backup) => return Ok(backup),
            Err(what) => problems.push(what),
        }
    }
    problems.dedup();
    Err(if problems.is_empty() { "there is none".to_owned() } else { problems.join("; ") })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tests::unpack_series;
    use crate::support::{temp_dir, wait_for};

    #[test]
    fn damage_in_an_older_full_backup_lets_the_newer_be_audited() {
        let scratch = temp_dir();
        let (target, [old, new]) = unpack_series(scratch.path());
        let last = target.series().last_state().ok().flatten().expect("the series has steps");
        let mut fulls = FullBackups::new(&Config::example(1, 1), &Arc::new(target), None, 0);
        let audit = std::thread::spawn(|| Err("a shared file has decayed".to_owned()));
        wait_for("the audit", || audit.is_finished());
        fulls.auditing = Some((old, audit));
        fulls.audit(&last);
        assert!(matches!(fulls.auditing, Some((full, _)) if full == new));
    }
}
