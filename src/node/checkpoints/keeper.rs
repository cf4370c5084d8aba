//! The *keeper* reports finished checkpoints to the lanes, whose logs may then drop the covered entries. It deletes old
//! ones. It fetches a peer's if this node needs a newer one than its engine has saved:
//! - The leader's log begins behind the newest checkpoint here, so this node cannot catch up from the log alone.
//! - A checkpoint was deleted. The engine then saves again, too.
//! - The own log fills up. A node whose engine leads or is absent fetches early, because that engine saves none.
//! - The *scrubber* has found the newest checkpoint damaged. That checkpoint then covers nothing.
//! - An operator replaces the engine's tables.
//!
//! An engine's mark lets the logs drop entries like a checkpoint, but no peer can use it. A node that finds no
//! checkpoint therefore asks the other engines to save one.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::catch_up::CatchUp;
use super::fetch::{FetchError, FetchedPiece, Fetcher};
use super::problems::ProblemLog;
use crate::checkpoint::{AuthorRule, Checkpoint, CheckpointStore, DamageReport, MANIFEST, MarkVersion, TablesMark};
use crate::client::overview::gate::BulkGate;
use crate::config::Config;
use crate::logging::{Level, log, log_info};
use crate::node::roster::Roster;
use crate::node::store::founding::{SharedFounding, set_aside_foreign};
use crate::node::store::notes::BackupNote;
use crate::os::random::random_u64;
use crate::types::progress::TransferMeter;
use crate::types::{Index, LaneId, NodeId, ShardId, Time};
use crate::watermark::hints::{ASKS_FOR_SAVE, OrderedFetch};
use crate::watermark::need::{CheckpointNeed, prefers_mark};
use crate::watermark::table::WatermarkTable;
use crate::wire::attach::history_of;
use crate::wire::client::{ResyncProblem, ResyncReceipt};
use crate::wire::engine::ReportedTime;

/// The shortest and the longest interval at which the keeper looks for finished checkpoints.
const LOOK_INTERVAL_MIN: Duration = Duration::from_millis(5);
const LOOK_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The number of looks between two checkpoints, so that a log which laps fast is freed soon.
const LOOKS_PER_CHECKPOINT: u32 = 32;

/// Interval at which the keeper asks its peers for a checkpoint that this node needs.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// The ratio of the pause after a transfer that has found no space to the time of that transfer.
const PAUSE_PER_ATTEMPT: u32 = 2;

/// The longest pause after a transfer that has found no space.
const PAUSE_MAX: Duration = Duration::from_secs(10);

pub(super) struct Keeper {
    config: Arc<Config>,
    roster: Arc<Roster>,
    gate: Arc<BulkGate>,
    founding: SharedFounding,
    store: CheckpointStore,
    table: Arc<WatermarkTable>,
    /// `None` during a transfer.
    fetcher: Option<Fetcher>,
    /// The newest checkpoint that was reported to the lanes.
    reported: Option<PathBuf>,
    /// The rule by which the authors of the checkpoints were last judged.
    authors: AuthorRule,
    /// The entries that it covers, and the length of its files that the next checkpoint needs again.
    covered: Vec<Index>,
    unshared_bytes: u64,
    /// The engine's mark, and the version of its file and the history with which it was read.
    mark: Option<TablesMark>,
    mark_version: Option<(MarkVersion, u64)>,
    catch_up: Option<CatchUp>,
    /// Whether the last search has found no checkpoint, and an engine should save one.
    is_asking: bool,
    damage_reports: Receiver<DamageReport>,
    /// The newest checkpoint, if it is damaged.
    damaged: Option<PathBuf>,
    next_fetch: Instant,
    /// The time of the last report to the lanes, and the time between the last two reports.
    reported_at: Instant,
    report_gap: Duration,
    /// The number of the last ordered fetch that has begun.
    ordered: u32,
    problems: ProblemLog,
    label_problems: ProblemLog,
}

impl Keeper {
    pub(super) fn new(
        roster: &Arc<Roster>,
        gate: Arc<BulkGate>,
        founding: SharedFounding,
        table: Arc<WatermarkTable>,
        fetcher: Fetcher,
        damage_reports: Receiver<DamageReport>,
    ) -> Keeper {
        let config = roster.config();
        Keeper {
            store: CheckpointStore::new(config.checkpoints()),
            config,
            roster: Arc::clone(roster),
            gate,
            founding,
            fetcher: Some(fetcher),
            table,
            reported: None,
            authors: AuthorRule::default(),
            covered: Vec::new(),
            unshared_bytes: 0,
            mark: None,
            mark_version: None,
            catch_up: None,
            is_asking: false,
            damage_reports,
            damaged: None,
            next_fetch: Instant::now(),
            reported_at: Instant::now(),
            report_gap: Duration::ZERO,
            ordered: 0,
            problems: ProblemLog::default(),
            label_problems: ProblemLog::default(),
        }
    }

    pub(super) fn run(mut self, stopped: &Receiver<()>) {
        // Waits for the time between two steps. Returns false if the node stops.
        let pause = |time: Duration| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        while pause(self.look_interval()) {
            self.look();
            self.fetch_as_ordered(&pause);
            // A longer pause follows a failure of the own disk.
            if self.table.hints.take_peer_checkpoint() && Instant::now() + FETCH_INTERVAL >= self.next_fetch {
                self.next_fetch = Instant::now();
            }
            if Instant::now() >= self.next_fetch {
                self.fetch(&pause);
            }
        }
    }

    fn look_interval(&self) -> Duration {
        let gap = self.report_gap.max(self.reported_at.elapsed());
        (gap / LOOKS_PER_CHECKPOINT).clamp(LOOK_INTERVAL_MIN, LOOK_INTERVAL_MAX)
    }

    /// Reports the newest checkpoint to the lanes if it has changed, and deletes those that nobody uses.
    fn look(&mut self) {
        // An engine of another user cannot replace a deleted store.
        if self.config.data_dir.exists()
            && !self.store.directory().exists()
            && let Err(error) = create_store(&self.config, &self.store)
        {
            self.report_problem(&error.to_string());
        }
        // A volume may be mounted at any time.
        let founding = self.founding.durable();
        if let Err(error) = set_aside_foreign(&self.store, founding) {
            return self.report_problem(&format!("cannot set aside the checkpoints of another cluster: {error}"));
        }
        if let Some(Err(error)) = founding.map(|own| self.store.take_back(own).and(self.store.label(own))) {
            self.label_problems.report(&format!("cannot mark the checkpoints as this cluster's: {error}"));
        }
        if let Err(error) = self.store.remove_unused() {
            self.report_problem(&format!("cannot delete old checkpoints: {error}"));
        }
        let rule = AuthorRule { history: founding.map(history_of), diverged: self.table.hints.diverged_peers() };
        let newest = match self.newest_of_right_author(rule) {
            Ok(newest) => newest,
            Err(error) => return self.report_problem(&format!("cannot read the checkpoints: {error}")),
        };
        self.report_age_and_standing(newest.as_ref());
        self.report_catch_up();
        if let Some(Err(error)) = rule.history.map(|history| self.look_at_mark(history)) {
            self.report_problem(&format!("cannot read the engine's mark: {error}"));
        }
        if self.is_damaged(newest.as_ref()) || newest == self.reported {
            return;
        }
        // The log must not drop entries of a checkpoint that a power cut can undo.
        let checkpoint = match self.store.sync().and_then(|()| self.store.newest()) {
            Ok(checkpoint) => checkpoint,
            Err(error) => return self.report_problem(&error.to_string()),
        };
        if let Some(checkpoint) = &checkpoint
            && let Err(error) = checkpoint.check_cluster(self.config.cluster_id())
        {
            return self.report_problem(&error.to_string());
        }
        // A later look judges it.
        let author = checkpoint.as_ref().and_then(|checkpoint| checkpoint.manifest().author);
        if author.is_some_and(|author| Some(author.history) != rule.history) {
            return;
        }
        self.covered = checkpoint.as_ref().map_or_else(Vec::new, |checkpoint| checkpoint.manifest().covered.clone());
        let files = checkpoint.iter().flat_map(|checkpoint| &checkpoint.manifest().files);
        self.unshared_bytes = files.filter(|file| !file.is_linked).map(|file| file.len_bytes).sum();
        self.report_saved();
        self.table.fetch_lacks_space.store(false, Ordering::Relaxed);
        self.reported = newest;
        if checkpoint.is_some()
            && !self.table.has_lost_checkpoint()
            && let Err(error) = self.store.remove_diverged()
        {
            self.report_problem(&format!("cannot delete old checkpoints: {error}"));
        }
        if self.fetcher.is_some()
            && let Some(Err(error)) = checkpoint.map(|checkpoint| self.store.remove_fetched(&checkpoint))
        {
            self.report_problem(&format!("cannot delete an interrupted transfer: {error}"));
        }
    }

    /// Tells the lanes which entries their logs may drop.
    fn report_saved(&mut self) {
        let marked = self.mark.as_ref().filter(|mark| mark.is_matched).map(|mark| &mark.manifest.covered);
        let marked = marked.filter(|marked| prefers_mark(&self.table, marked, &self.covered));
        self.table.hints.counts_mark.store(marked.is_some(), Ordering::Relaxed);
        let has_unmatched = self.mark.as_ref().is_some_and(|mark| !mark.is_matched);
        self.table.hints.has_unmatched_mark.store(has_unmatched, Ordering::Relaxed);
        let saved = marked.unwrap_or(&self.covered).iter().copied().chain(core::iter::repeat(Index::ZERO));
        self.table.set_saved((0..self.config.shards).map(ShardId).zip(saved));
        self.report_gap = core::mem::replace(&mut self.reported_at, Instant::now()).elapsed();
        if let Some(catch_up) = &mut self.catch_up {
            catch_up.on_checkpoint(Instant::now());
        }
    }

    fn look_at_mark(&mut self, history: u64) -> io::Result<()> {
        let version = Some((self.store.mark_version(), history));
        if version == self.mark_version {
            return Ok(());
        }
        let mark = self.store.read_mark()?.filter(|mark| mark.has_history(history));
        if mark.is_some() || self.mark.is_some() {
            // The log must not drop entries of a mark that a power cut can undo.
            self.store.sync()?;
            self.mark = mark;
            self.report_saved();
        }
        self.mark_version = version;
        Ok(())
    }

    /// Tells the peers what this node fetches, and the lanes how far their logs may grow for a peer.
    fn report_catch_up(&mut self) {
        let hints = &self.table.hints;
        self.catch_up.take_if(|catch_up| catch_up.has_ended(Instant::now()));
        let bytes = self.catch_up.map_or(0, |catch_up| catch_up.bytes());
        hints.fetched_bytes.store(if self.is_asking { ASKS_FOR_SAVE } else { bytes }, Ordering::Relaxed);
        hints.is_outrun.store(self.catch_up.is_some_and(|catch_up| catch_up.is_outrun()), Ordering::Relaxed);
        if !hints.fetching_peers().0.is_empty() {
            let space = |lane| rustix::fs::statvfs(self.config.log_directory(LaneId(lane)));
            let free = (0..self.config.lanes).map(|lane| space(lane).map_or(0, |it| it.f_bavail * it.f_frsize)).min();
            hints.set_spare_bytes(free.unwrap_or(0).saturating_sub(self.unshared_bytes) / u64::from(self.config.lanes));
        }
    }

    /// Notes that a transfer of this length goes on.
    fn on_piece(&mut self, bytes: u64) {
        self.is_asking = false;
        self.catch_up = Some(CatchUp::on_piece(self.catch_up, Instant::now(), bytes));
    }

    /// Reports the progress of a transfer that has begun at `begun`, and returns the pause after its piece.
    fn pace(&self, meter: &mut TransferMeter, begun: Instant, piece: FetchedPiece) -> Duration {
        let now = Time(0).plus(begun.elapsed());
        meter.note(now, piece.len_bytes as u64, piece.left_bytes);
        self.table.hints.set_fetch_progress(meter.progress(now));
        self.gate.pause_after(piece.len_bytes)
    }

    /// Returns the node's need for a checkpoint, unless its engine is about to meet it.
    fn take_need(&mut self) -> Option<CheckpointNeed> {
        let mut need = CheckpointNeed::take(&self.table, self.config.shards, self.damaged.is_some())?;
        if let Some(mark) = &self.mark {
            need = need.beyond_mark(&mark.manifest.covered, mark.is_matched);
        }
        let is_patient =
            self.catch_up.as_mut().is_some_and(|catch_up| catch_up.on_need(Instant::now(), need.is_missing));
        (!is_patient || self.table.hints.is_absent()).then_some(need)
    }

    /// Sets the checkpoints of wrong authors aside, and returns the newest of the others.
    fn newest_of_right_author(&mut self, rule: AuthorRule) -> io::Result<Option<PathBuf>> {
        let newest = self.store.finished()?.pop();
        if rule == self.authors && (newest == self.reported || newest == self.damaged) {
            return Ok(newest);
        }
        let moved = self.store.set_aside_by(rule)?;
        for (path, why) in &moved {
            log(Level::Warning, format_args!("checkpoints: set {} aside, because {why}", path.display()));
        }
        self.authors = rule;
        // A checkpoint that has appeared meanwhile was not judged.
        if moved.is_empty() { Ok(newest) } else { self.newest_of_right_author(rule) }
    }

    fn report_age_and_standing(&self, newest: Option<&PathBuf>) {
        let written = newest.and_then(|path| path.join(MANIFEST).metadata().and_then(|file| file.modified()).ok());
        let age = ReportedTime::from(written.map(|time| time.elapsed().unwrap_or_default()));
        self.table.hints.checkpoint_age.store(age.0, Ordering::Relaxed);
        self.table.hints.set_mark(self.store.standing());
        self.table.hints.has_differing_load.store(self.store.has_differing_load(), Ordering::Relaxed);
    }

    /// Takes the scrubber's report, and returns whether the newest checkpoint is damaged. The log then keeps its
    /// entries, as if that checkpoint were deleted.
    fn is_damaged(&mut self, newest: Option<&PathBuf>) -> bool {
        if let Ok((path, error)) = self.damage_reports.try_recv()
            && Some(&path) == newest
        {
            self.report_problem(&format!(
                "{error}. The node replaces it by a peer's checkpoint, or by the engine's next one. Check the disk, \
                 and that the engine never writes to the files of a finished checkpoint"
            ));
            self.covered.clear();
            self.report_saved();
            self.damaged = Some(path);
            self.reported = None;
        }
        self.damaged.take_if(|damaged| Some(&*damaged) != newest);
        self.table.set_damaged_checkpoint(self.damaged.is_some());
        self.damaged.is_some()
    }

    /// Fetches a checkpoint from a peer if this node needs one.
    fn fetch(&mut self, pause: &dyn Fn(Duration) -> bool) {
        let Some(need) = self.take_need() else {
            self.is_asking = false;
            return;
        };
        let begun = Instant::now();
        self.next_fetch = begun + FETCH_INTERVAL;
        let Some(mut fetcher) = self.fetcher.take() else { return };
        fetcher.update_peers(&self.roster, self.authors);
        // A long transfer must not delay the report of a checkpoint that the engine saves meanwhile. That checkpoint
        // ends a transfer that was only to make room.
        let bytes = Arc::clone(&fetcher.begun_bytes);
        bytes.store(0, Ordering::Relaxed);
        let reports = self.table.checkpoints();
        let mut meter = TransferMeter::default();
        let mut next_look = begun;
        let fetched = fetcher.fetch(&need, &mut |piece| {
            self.on_piece(bytes.load(Ordering::Relaxed));
            if Instant::now() >= next_look {
                self.look();
                next_look = Instant::now() + self.look_interval();
            }
            (need.is_missing || self.table.checkpoints() == reports) && pause(self.pace(&mut meter, begun, piece))
        });
        self.table.hints.set_fetch_progress(None);
        self.fetcher = Some(fetcher);
        // A newer checkpoint would waste the parts of a transfer that was interrupted.
        let has_found_none = matches!(fetched, Err(FetchError::NoneNewer(_))) && bytes.load(Ordering::Relaxed) == 0;
        self.is_asking = has_found_none && need.asks_for_save(&self.table);
        match fetched {
            Ok((checkpoint, from)) => {
                self.on_piece(bytes.load(Ordering::Relaxed));
                if let Some(catch_up) = self.catch_up.as_mut().filter(|_| need.is_missing) {
                    catch_up.on_missing_fetched(Instant::now(), begun.elapsed());
                }
                log_fetched(&checkpoint, from, begun.elapsed());
            }
            Err(FetchError::Stopped) => {}
            // The log has room left, and a peer may have a newer checkpoint next time.
            Err(FetchError::NoneNewer(_)) if !need.is_missing => {}
            Err(error) => {
                if let FetchError::NoSpace(_) = &error {
                    self.table.fetch_lacks_space.store(true, Ordering::Relaxed);
                    // The next attempt may write just as much. After a short attempt, it costs little.
                    self.next_fetch =
                        Instant::now() + (PAUSE_PER_ATTEMPT * begun.elapsed()).clamp(FETCH_INTERVAL, PAUSE_MAX);
                }
                self.report_problem(&format!("this node needs a newer checkpoint of the engine: {error}"));
            }
        }
    }

    /// Fetches the checkpoint by which an operator replaces the engine's tables.
    fn fetch_as_ordered(&mut self, pause: &dyn Fn(Duration) -> bool) {
        let order = self.table.hints.ordered_fetch().filter(|order| order.number != self.ordered);
        let Some(OrderedFetch { number, source: Some(source) }) = order else { return };
        let Some(mut fetcher) = self.fetcher.take() else { return };
        self.ordered = number;
        fetcher.update_peers(&self.roster, self.authors);
        // A checkpoint that cannot be opened is not merged either.
        let mut own = self.store.newest().ok().flatten().map_or_else(Vec::new, |own| own.manifest().covered.clone());
        own.resize(self.config.shards as usize, Index::ZERO);
        let begun = Instant::now();
        let bytes = Arc::clone(&fetcher.begun_bytes);
        let mut meter = TransferMeter::default();
        let mut fetched = fetcher.replace_from(source, &CheckpointNeed::replacing(own), &mut |piece| {
            self.on_piece(bytes.load(Ordering::Relaxed));
            self.report_catch_up();
            pause(self.pace(&mut meter, begun, piece)) && self.table.hints.ordered_fetch() == order
        });
        self.table.hints.set_fetch_progress(None);
        self.fetcher = Some(fetcher);
        if matches!(fetched, Ok(Some(_))) {
            fetched = BackupNote::RESYNC.write(&self.config, random_u64()).and(fetched);
        }
        let result = match fetched {
            Ok(fetched) => fetched.map(|it| log_fetched(&it, source, begun.elapsed())).ok_or(ResyncProblem::TooOld),
            Err(error) => {
                self.report_problem(&format!("cannot fetch the checkpoint of node {source} for a resync: {error}"));
                Err(ResyncProblem::NotFetched)
            }
        };
        self.table.hints.report_fetch(bytemuck::cast(ResyncReceipt::new(number, result)));
    }

    fn report_problem(&mut self, what: &str) {
        self.problems.report(what);
    }
}

/// Creates the directory of the checkpoints, closed to all other users but the engines at `engine.socket`.
pub(super) fn create_store(config: &Config, store: &CheckpointStore) -> io::Result<()> {
    store.create()?;
    let is_shared = config.engine.socket.is_some();
    if let Err(error) = store.close(is_shared) {
        let remedy = "other users may read the database there; give that directory to the node's user";
        log(Level::Warning, format_args!("checkpoints: {error}; {remedy}"));
    }
    if is_shared && let Err(error) = store.open_to_group() {
        let effect = "only an engine of the node's own user can use the checkpoints";
        log(Level::Warning, format_args!("checkpoints: {error}; {effect}"));
    }
    Ok(())
}

fn log_fetched(checkpoint: &Checkpoint, from: NodeId, took: Duration) {
    let mib = checkpoint.manifest().files.iter().map(|file| file.len_bytes).sum::<u64>() >> 20;
    let path = checkpoint.path().display();
    log_info(format_args!("fetched a checkpoint of {mib} MiB from node {from} in {took:.1?}: {path}"));
}
