//! One process: an embedded node, the workers, and the thread that controls them. That thread follows all streams as a
//! replica, starts tenures, resolves the replies of an epoch that ended early, and talks to the coordinator over pipes.

use std::collections::VecDeque;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plimsoll::client::ring::{AttachOptions, Attachment, EngineStream, Replica};
use plimsoll::node::{Config, Node};
use plimsoll::types::{Epoch, ShardId, Stamp, Timestamp};
use plimsoll::watermark::Visibility;

use crate::bank::Random;
use crate::checkpoint::{self, CheckpointSaver};
use crate::clock::LogicalClock;
use crate::common::{EngineError, Settings, WorkerLoad};
use crate::journal::{Journal, JournalKind};
use crate::replay::ReplicaTables;
use crate::session::journal_entry;
use crate::tables::Tables;
use crate::tenure::{PendingReply, ReadyFrom, SharedState, SharedTenure, Tenure, TransactionCounts, WorkerEvent};
use crate::worker::Worker;

const POLL_PERIOD: Duration = Duration::from_millis(1);

const REPORT_PERIOD: Duration = Duration::from_millis(20);

/// Bound on the bytes of each stream that wait for the watermark in the replica.
const DEFERRED_BYTES_MAX: usize = 16 << 20;

const WORKERS: u64 = 1;
const REPLICA: u64 = 2;

enum Command {
    Quiet,
    /// The value for [`SharedState::transfer_request`].
    Transfer(u64),
    Dump(PathBuf),
    Stop,
}

struct Controller {
    shared: Arc<SharedState>,
    replica: Replica,
    tables: ReplicaTables,
    checkpoints: CheckpointSaver,
    /// Whether this process has continued from a checkpoint.
    has_resumed: bool,
    workers: Vec<Sender<SharedTenure>>,
    events: Receiver<WorkerEvent>,
    ready: Vec<Option<ReadyFrom>>,
    /// Number of workers that have not left the last tenure.
    serving: usize,
    last_tenure: Option<Epoch>,
    /// Replies of ended tenures that still wait.
    pending_replies: VecDeque<(Epoch, PendingReply)>,
    released: Journal,
    watermark: Stamp,
    quiet_workers: usize,
    last_report: String,
    reported_at: Instant,
    released_before: u64,
}

pub(crate) fn run(settings: &Settings, config: &Path, incarnation: u32) -> Result<(), EngineError> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(EngineError::context("requesting SIGKILL when the coordinator ends"))?;
    // A panic in any thread must end the process: no thread joins the others until the end.
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        std::process::abort();
    }));
    let config = Config::load(config).map_err(EngineError::new)?;
    let (id, cluster) = (config.node_id(), config.cluster_id());
    let node = Node::start(config).map_err(EngineError::new)?;
    let directory = settings.dir.clone().ok_or_else(|| EngineError("a process needs --dir".to_owned()))?;
    let shared = Arc::new(SharedState {
        node: id,
        preferred_leader: AtomicU32::new(0),
        transfer_request: AtomicU64::new(0),
        quiet: AtomicBool::new(false),
        stop: AtomicBool::new(false),
        counts: TransactionCounts::default(),
    });
    let attach_point = node.attach_point();
    let attach = |shard, session| {
        // The workers share their cores with the lanes.
        let options = AttachOptions { spin: Duration::ZERO, ..AttachOptions::new(cluster, ShardId(shard), session) };
        Attachment::embedded(&attach_point, options).map_err(EngineError::new)
    };
    let (event_sender, events) = channel();
    let (mut workers, mut threads) = (Vec::new(), Vec::new());
    for index in 0..settings.workers {
        let (sender, receiver) = channel();
        let load = worker_load(settings, &directory, id.0, incarnation, index)?;
        let stream = EngineStream::new(attach(index, WORKERS)?);
        let worker = Worker::new(index as usize, stream, load, Arc::clone(&shared), receiver, event_sender.clone());
        threads.push(spawn(&format!("worker-{index}"), move || worker.run())?);
        workers.push(sender);
    }
    let rings = (0..settings.workers).map(|shard| attach(shard, REPLICA)).collect::<Result<Vec<_>, _>>()?;
    let mut replica = Replica::new(rings, DEFERRED_BYTES_MAX);
    let resumed = checkpoint::resume(&mut replica, settings.accounts)?;
    let mut controller = Controller {
        replica,
        has_resumed: resumed.is_some(),
        tables: resumed.unwrap_or_else(|| ReplicaTables::new(settings.accounts)),
        checkpoints: CheckpointSaver::new(),
        ready: vec![None; workers.len()],
        workers,
        events,
        serving: 0,
        last_tenure: None,
        pending_replies: VecDeque::new(),
        released: Journal::create(JournalKind::Released, &directory, &format!("{id}-{incarnation}-controller"))
            .map_err(EngineError::new)?,
        watermark: Stamp::ZERO,
        quiet_workers: 0,
        last_report: String::new(),
        reported_at: Instant::now(),
        released_before: 0,
        shared,
    };
    controller.run(&commands()?)?;
    controller.shared.stop.store(true, Ordering::Relaxed);
    threads.into_iter().for_each(|thread| drop(thread.join()));
    drop(controller);
    node.stopper().stop();
    node.wait().map_err(EngineError::new)
}

fn worker_load(
    settings: &Settings,
    directory: &Path,
    node: u32,
    incarnation: u32,
    index: u32,
) -> Result<WorkerLoad, EngineError> {
    let first_id = u64::from(node) << 56 | u64::from(incarnation) << 40 | u64::from(index) << 32;
    let journal =
        |of| Journal::create(of, directory, &format!("{node}-{incarnation}-{index}")).map_err(EngineError::new);
    Ok(WorkerLoad {
        random: Random::new(settings.seed ^ first_id),
        accounts: settings.accounts,
        workers: settings.workers,
        tick: Duration::from_micros(settings.tick_us.into()),
        period: Duration::from_secs(1) * settings.workers / settings.rate,
        next_id: first_id,
        begun: journal(JournalKind::Begun)?,
        released: journal(JournalKind::Released)?,
    })
}

pub(crate) fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, EngineError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(EngineError::context("starting a thread"))
}

/// Returns the commands from standard input. When it closes, the process ends.
fn commands() -> Result<Receiver<Command>, EngineError> {
    let (sender, commands) = channel();
    spawn("commands", move || {
        for line in std::io::stdin().lines().map_while(Result::ok) {
            let command = match line.split_once(' ') {
                Some(("dump", path)) => Command::Dump(path.into()),
                Some(("transfer", request)) => Command::Transfer(request.parse().unwrap_or_default()),
                _ if line == "quiet" => Command::Quiet,
                _ => Command::Stop,
            };
            if sender.send(command).is_err() {
                return;
            }
        }
    })?;
    Ok(commands)
}

impl Controller {
    fn run(&mut self, commands: &Receiver<Command>) -> Result<(), EngineError> {
        loop {
            match commands.recv_timeout(POLL_PERIOD) {
                Ok(Command::Quiet) => self.shared.quiet.store(true, Ordering::Relaxed),
                Ok(Command::Transfer(request)) => self.shared.transfer_request.store(request, Ordering::Relaxed),
                Ok(Command::Dump(path)) => {
                    let text = self.tables.dump(self.replica.watermark());
                    std::fs::write(&path, text).map_err(EngineError::context(path.display()))?;
                    let dead = self.replica.replay().counters().dead;
                    send_line(&format!("dumped {dead} {}", u8::from(self.has_resumed)));
                }
                Ok(Command::Stop) | Err(RecvTimeoutError::Disconnected) => return Ok(()),
                Err(RecvTimeoutError::Timeout) => {}
            }
            self.replay()?;
            while let Ok(event) = self.events.try_recv() {
                self.on_event(event)?;
            }
            self.release_settled()?;
            if let Some((epoch, last)) = self.next_tenure() {
                self.start_tenure(epoch, last);
            }
            self.report_state();
        }
    }

    fn replay(&mut self) -> Result<(), EngineError> {
        let mut result = Ok(());
        let Controller { replica, tables, .. } = self;
        let polled = replica.poll(|shard, stamp, bytes| {
            if result.is_ok() {
                result = tables.apply(stamp, bytes).map_err(EngineError::context(format!("stream {shard} at {stamp}")));
            }
        });
        if let Err(error) = polled {
            return checkpoint::catch_up(replica, tables, error);
        }
        result?;
        self.checkpoints.step(&self.replica, &self.tables)
    }

    fn on_event(&mut self, event: WorkerEvent) -> Result<(), EngineError> {
        match event {
            WorkerEvent::Ready(worker, ready) => self.ready[worker] = ready,
            WorkerEvent::Watermark(stamp) => self.watermark = self.watermark.max(stamp),
            WorkerEvent::Left(epoch, replies) => {
                self.serving -= 1;
                self.pending_replies.extend(replies.into_iter().map(|reply| (epoch, reply)));
            }
            WorkerEvent::Quiet => self.quiet_workers += 1,
            WorkerEvent::Failed(why) => return Err(EngineError(why)),
        }
        Ok(())
    }

    /// Releases the replies of ended tenures whose epoch has closed: their transactions are in the tables, or are dead.
    fn release_settled(&mut self) -> Result<(), EngineError> {
        let epochs = self.replica.replay().epochs();
        let open = epochs.registry().open_epoch();
        if self.pending_replies.front().is_none_or(|&(epoch, _)| epoch >= open) {
            return Ok(());
        }
        let (mut settled, mut living) = (0, Vec::new());
        while let Some((epoch, reply)) = self.pending_replies.pop_front_if(|&mut (epoch, _)| epoch < open) {
            settled += 1;
            if epochs.visibility(Stamp::new(epoch, Timestamp(reply.stamp))) == Visibility::Live {
                living.push(journal_entry(reply));
            }
        }
        let counts = &self.shared.counts;
        counts.died.fetch_add(settled - living.len() as u64, Ordering::Relaxed);
        counts.released.fetch_add(living.len() as u64, Ordering::Relaxed);
        self.released.note(living).map_err(EngineError::new)
    }

    /// Returns the next tenure's epoch and the last stamp used in it, if a tenure can start. This process must lead
    /// every stream, each stream must accept its records, and the replica must have replayed all earlier epochs.
    fn next_tenure(&self) -> Option<(Epoch, u64)> {
        let ready: Vec<Stamp> = self.ready.iter().flatten().map(|&ReadyFrom(stamp)| stamp).collect();
        let epoch = ready.first()?.epoch;
        let streams = self.replica.replay().epochs().registry().streams().count();
        let is_replayed = self.replica.watermark().epoch == epoch && streams == self.workers.len();
        let can_start = self.serving == 0
            && self.last_tenure.is_none_or(|last| last < epoch)
            && ready.len() == self.workers.len()
            && ready.iter().all(|stamp| stamp.epoch == epoch)
            && is_replayed;
        let last = ready.iter().map(|stamp| stamp.timestamp.0).max()?;
        can_start.then_some((epoch, last))
    }

    fn start_tenure(&mut self, epoch: Epoch, last: u64) {
        let ReplicaTables { savings, checking, .. } = &self.tables;
        let tenure = Arc::new(Tenure {
            epoch,
            tables: Tables::new(savings, checking),
            clock: LogicalClock::new(last),
            ended: AtomicBool::new(false),
        });
        for worker in &self.workers {
            // A worker that has stopped listening has reported its error.
            let _ = worker.send(Arc::clone(&tenure));
        }
        self.ready.fill(None);
        self.serving = self.workers.len();
        self.last_tenure = Some(epoch);
        self.released_before = self.shared.counts.released.load(Ordering::Relaxed);
    }

    fn report_state(&mut self) {
        let counts = &self.shared.counts;
        let [released, died, begun, repeated] = [&counts.released, &counts.died, &counts.begun, &counts.repeated]
            .map(|count| count.load(Ordering::Relaxed));
        let tenure = self.last_tenure.filter(|_| self.serving > 0).map_or(0, |epoch| epoch.0 + 1);
        let served = if self.serving == 0 { 0 } else { released - self.released_before };
        let line = format!(
            "state {} {} {} {} {repeated} {tenure} {served} {} {}",
            self.replica.watermark().epoch,
            self.replica.watermark().timestamp,
            self.watermark.epoch,
            self.watermark.timestamp,
            begun.saturating_sub(released + died),
            u8::from(self.quiet_workers == self.workers.len()),
        );
        if line != self.last_report && self.reported_at.elapsed() >= REPORT_PERIOD {
            send_line(&line);
            (self.last_report, self.reported_at) = (line, Instant::now());
        }
    }
}

/// Sends a line to the coordinator. If that is gone, this process ends, too.
fn send_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
