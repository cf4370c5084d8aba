//! The threads that keep a node's checkpoints: see [`crate::checkpoint`]. They run beside the lanes and on no core of
//! theirs.
//!
//! The *keeper* reports finished checkpoints to the lanes, whose logs may then drop the covered entries. It deletes old
//! ones. It fetches a peer's if this node needs a newer one than its engine has saved:
//! - The leader's log begins behind the newest checkpoint here, so this node cannot catch up from the log alone.
//! - A checkpoint was deleted. The engine then saves again, too.
//! - The own log fills up. A node whose engine leads or is absent fetches early, because that engine saves none.
//! - The *scrubber* has found the newest checkpoint damaged. That checkpoint then covers nothing.
//! - An operator replaces the engine's tables.
//!
//! The *server* sends the newest checkpoint to peers. A lane hands over their connections.

mod fetch;
mod problems;
mod scrub;
mod serve;
#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, SyncSender, channel, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use self::fetch::{FetchError, Fetcher};
use self::problems::ProblemLog;
use super::roster::Roster;
use super::store::founding::{SharedFounding, set_aside_foreign};
use super::store::notes::BackupNote;
use super::tls::credentials::SharedSecurity;
use crate::address::Address;
use crate::checkpoint::{AuthorRule, Checkpoint, CheckpointStore, DamageReport, MANIFEST};
use crate::config::Config;
use crate::identity::Identity;
use crate::link::tcp::SecuredConnection;
use crate::logging::{Level, log, log_info};
use crate::os::affinity::avoid_cores;
use crate::os::random::random_u64;
use crate::types::{Index, NodeId, ShardId};
use crate::watermark::hints::OrderedFetch;
use crate::watermark::need::CheckpointNeed;
use crate::watermark::table::WatermarkTable;
use crate::wire::attach::history_of;
use crate::wire::client::{ResyncProblem, ResyncReceipt};
use crate::wire::engine::ReportedTime;

/// Interval at which the keeper looks for finished checkpoints.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// Interval at which the keeper asks its peers for a checkpoint that this node needs.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// The ratio of the pause after a transfer that has found no space to the time of that transfer.
const PAUSE_PER_ATTEMPT: u32 = 2;

/// The longest pause after a transfer that has found no space.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Connections that wait for the server. Further ones are closed, and the peer tries again.
const WAITING_MAX: usize = 16;

/// Keeps a node's checkpoints. Dropping it ends its threads.
#[derive(Debug)]
pub(super) struct CheckpointThreads {
    /// Dropping them stops the keeper and the scrubber.
    stops: Vec<Sender<()>>,
    threads: Vec<JoinHandle<()>>,
}

/// Passes connections of peers from a lane to the server.
pub(super) type ConnectionSender = SyncSender<SecuredConnection>;

struct Keeper {
    config: Arc<Config>,
    roster: Arc<Roster>,
    founding: SharedFounding,
    store: CheckpointStore,
    table: Arc<WatermarkTable>,
    /// `None` during a transfer.
    fetcher: Option<Fetcher>,
    /// The newest checkpoint that was reported to the lanes.
    reported: Option<PathBuf>,
    /// The rule by which the authors of the checkpoints were last judged.
    authors: AuthorRule,
    damage_reports: Receiver<DamageReport>,
    /// The newest checkpoint, if it is damaged.
    damaged: Option<PathBuf>,
    next_fetch: Instant,
    /// The number of the last ordered fetch that has begun.
    ordered: u32,
    problems: ProblemLog,
    label_problems: ProblemLog,
}

impl CheckpointThreads {
    /// Starts the threads. `connections` is the receiving end of the lanes' [`ConnectionSender`].
    pub(super) fn start(
        roster: &Arc<Roster>,
        identity: Identity,
        founding: SharedFounding,
        table: Arc<WatermarkTable>,
        connections: Receiver<SecuredConnection>,
        security: Option<SharedSecurity>,
    ) -> io::Result<CheckpointThreads> {
        let config = &roster.config();
        let store = CheckpointStore::new(config.checkpoints());
        create_store(config, &store)?;
        table.hints.set_mark(store.standing());
        let (stop, stopped) = channel();
        let (stop_scrubber, scrubber_stopped) = channel();
        let (found, damage_reports) = channel();
        let mut threads = CheckpointThreads { stops: vec![stop, stop_scrubber], threads: Vec::new() };
        let keeper = Keeper {
            config: Arc::clone(config),
            roster: Arc::clone(roster),
            founding,
            fetcher: Some(Fetcher::new(identity, Vec::new(), store.clone(), security)),
            store: store.clone(),
            table: Arc::clone(&table),
            reported: None,
            authors: AuthorRule::default(),
            damage_reports,
            damaged: None,
            next_fetch: Instant::now(),
            ordered: 0,
            problems: ProblemLog::default(),
            label_problems: ProblemLog::default(),
        };
        threads.spawn(config, "checkpoints", move || keeper.run(&stopped))?;
        let scrubbed = store.clone();
        threads.spawn(config, "checkpoint-scrub", move || scrub::run(&scrubbed, &found, &scrubber_stopped))?;
        threads.spawn(config, "checkpoint-server", move || serve::run(&store, &table.hints, &connections))?;
        Ok(threads)
    }

    fn spawn(&mut self, config: &Config, name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<()> {
        let cores = config.cpu.cores.clone();
        let thread = crate::os::thread::spawn(name, move || {
            avoid_cores(&cores);
            run();
        })?;
        self.threads.push(thread);
        Ok(())
    }
}

/// Fetches the newest checkpoint of a peer into an empty store, for a node that need not run. Returns that peer.
pub(super) fn fetch_newest(
    config: &Config,
    peers: Vec<(NodeId, Address)>,
    store: CheckpointStore,
) -> Result<NodeId, String> {
    let security = SharedSecurity::load(config).map_err(|error| error.to_string())?;
    store.create().map_err(|error| error.to_string())?;
    let need = CheckpointNeed::replacing(vec![Index::ZERO; config.shards as usize]);
    let fetched =
        Fetcher::new(super::store::identity::of_visitor(config), peers, store, security).fetch(&need, &mut |pause| {
            std::thread::park_timeout(pause);
            true
        });
    fetched.map(|(_, peer)| peer).map_err(|error| error.to_string())
}

/// Creates the directory of the checkpoints, closed to all other users but the engines at `engine.socket`.
fn create_store(config: &Config, store: &CheckpointStore) -> io::Result<()> {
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

/// Creates the table that the lanes and the keeper share. The lanes serve before the keeper's first look.
pub(super) fn new_table(config: &Config) -> Arc<WatermarkTable> {
    let table = WatermarkTable::new(config.shards).with_bundles(config.engine.bundles);
    let is_empty = CheckpointStore::new(config.checkpoints()).finished().is_ok_and(|found| found.is_empty());
    table.has_had_checkpoint.store(!is_empty, Ordering::Relaxed);
    Arc::new(table)
}

/// Creates the way for connections from a lane to the server.
pub(super) fn connections() -> (ConnectionSender, Receiver<SecuredConnection>) {
    sync_channel(WAITING_MAX)
}

impl Drop for CheckpointThreads {
    fn drop(&mut self) {
        // The server ends when the lanes have dropped their end of its channel.
        self.stops.clear();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Keeper {
    fn run(mut self, stopped: &Receiver<()>) {
        // Waits for the time between two steps. Returns false if the node stops.
        let pause = |time: Duration| stopped.recv_timeout(time) == Err(RecvTimeoutError::Timeout);
        while pause(LOOK_INTERVAL) {
            self.look();
            self.fetch_as_ordered(&pause);
            // A longer pause follows a failure of the own disk.
            let has_news = self.table.hints.take_peer_checkpoint();
            if Instant::now() + if has_news { FETCH_INTERVAL } else { Duration::ZERO } >= self.next_fetch {
                self.fetch(&pause);
            }
        }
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
        self.report_age_and_mark(newest.as_ref());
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
        let covered = |shard| checkpoint.as_ref().map_or(Index::ZERO, |checkpoint| checkpoint.covered(shard));
        self.table.set_saved((0..self.config.shards).map(ShardId).map(|shard| (shard, covered(shard))));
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

    fn report_age_and_mark(&self, newest: Option<&PathBuf>) {
        let written = newest.and_then(|path| path.join(MANIFEST).metadata().and_then(|file| file.modified()).ok());
        let age = ReportedTime::from(written.map(|time| time.elapsed().unwrap_or_default()));
        self.table.hints.checkpoint_age.store(age.0, Ordering::Relaxed);
        self.table.hints.set_mark(self.store.standing());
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
            self.table.set_saved((0..self.config.shards).map(|shard| (ShardId(shard), Index::ZERO)));
            self.damaged = Some(path);
            self.reported = None;
        }
        self.damaged.take_if(|damaged| Some(&*damaged) != newest);
        self.table.set_damaged_checkpoint(self.damaged.is_some());
        self.damaged.is_some()
    }

    /// Fetches a checkpoint from a peer if this node needs one.
    fn fetch(&mut self, pause: &dyn Fn(Duration) -> bool) {
        let Some(need) = CheckpointNeed::take(&self.table, self.config.shards, self.damaged.is_some()) else { return };
        let begun = Instant::now();
        self.next_fetch = begun + FETCH_INTERVAL;
        let Some(mut fetcher) = self.fetcher.take() else { return };
        fetcher.update_peers(&self.roster, self.authors);
        // A long transfer must not delay the report of a checkpoint that the engine saves meanwhile.
        let fetched = fetcher.fetch(&need, &mut |time| {
            self.look();
            pause(time)
        });
        self.fetcher = Some(fetcher);
        match fetched {
            Ok((checkpoint, from)) => log_fetched(&checkpoint, from, begun.elapsed()),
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
        let Some(fetcher) = &mut self.fetcher else { return };
        self.ordered = number;
        fetcher.update_peers(&self.roster, self.authors);
        // A checkpoint that cannot be opened is not merged either.
        let mut own = self.store.newest().ok().flatten().map_or_else(Vec::new, |own| own.manifest().covered.clone());
        own.resize(self.config.shards as usize, Index::ZERO);
        let begun = Instant::now();
        let mut while_ordered = |time| pause(time) && self.table.hints.ordered_fetch() == order;
        let mut fetched = fetcher.replace_from(source, &CheckpointNeed::replacing(own), &mut while_ordered);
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

fn log_fetched(checkpoint: &Checkpoint, from: NodeId, took: Duration) {
    let mib = checkpoint.manifest().files.iter().map(|file| file.len_bytes).sum::<u64>() >> 20;
    let path = checkpoint.path().display();
    log_info(format_args!("fetched a checkpoint of {mib} MiB from node {from} in {took:.1?}: {path}"));
}
