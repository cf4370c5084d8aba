//! One process: an embedded node, its takeover, the workers, and a thread that talks to the coordinator over pipes.

use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use plimsoll::{Acks, AttachOptions, Attachment, Config, Epoch, Node, ShardId, Takeover, Timestamp};

use crate::bank::Random;
use crate::common::{EngineError, Settings, lock};
use crate::engine::{Bank, SharedState};
use crate::journal::{Journal, JournalKind};
use crate::worker::{Worker, WorkerLoad};

const REPORT_PERIOD: Duration = Duration::from_millis(10);

const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Records that make a log wrap around. They have no stamp, so engines skip them.
const FILLER_BYTES: usize = 512 << 10;

type WorkerThread = JoinHandle<Result<(), EngineError>>;

pub(crate) fn run(settings: &Settings, config: &Path, incarnation: u32) -> Result<(), EngineError> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(EngineError::context("requesting SIGKILL when the coordinator ends"))?;
    let config = Config::load(config).map_err(EngineError::new)?;
    let id = config.node_id();
    let filler = AttachOptions::new(config.cluster_id(), ShardId(0), id.0.into());
    let node = Node::start(config).map_err(EngineError::new)?;
    let mut options = node.takeover_options();
    options.streams = settings.workers;
    options.digest_every = Some(Duration::from_secs(1));
    // The takeover shares its cores with the lanes.
    options.spin = Duration::ZERO;
    let takeover = Takeover::new(options).map_err(EngineError::new)?;
    let bank =
        Bank::new(Some(takeover.clone()), settings.accounts).map_err(EngineError::context("starting a thread"))?;
    let shared = Arc::clone(&bank.shared);
    takeover.start(bank).map_err(EngineError::new)?;
    let mut workers = Vec::new();
    for index in 0..settings.workers {
        let load = worker_load(settings, id.0, incarnation, index)?;
        let stream = takeover.own_stream(ShardId(index)).map_err(EngineError::new)?;
        let worker = Worker::new(takeover.clone(), stream, load, Arc::clone(&shared));
        workers.push(spawn(&format!("worker-{index}"), move || worker.run())?);
    }
    let filler = Attachment::embedded(&node.attach_point(), filler).map_err(EngineError::new)?;
    serve_coordinator(&takeover, &shared, &workers, filler)?;
    shared.stop.store(true, Ordering::Relaxed);
    for worker in workers {
        worker.join().map_err(|_| EngineError("a worker has panicked".to_owned()))??;
    }
    takeover.stop(STOP_TIMEOUT).map_err(EngineError::new)?;
    node.stopper().stop();
    node.wait().map_err(EngineError::new)
}

fn worker_load(settings: &Settings, node: u32, incarnation: u32, index: u32) -> Result<WorkerLoad, EngineError> {
    let directory = settings.dir.as_ref().ok_or_else(|| EngineError("a process needs --dir".to_owned()))?;
    let first_id = u64::from(node) << 56 | u64::from(incarnation) << 40 | u64::from(index) << 32;
    let name = format!("{node}-{incarnation}-{index}");
    Ok(WorkerLoad {
        random: Random::new(settings.seed ^ first_id),
        accounts: settings.accounts,
        tick: Duration::from_micros(settings.tick_us.into()),
        period: Duration::from_secs(1) * settings.workers / settings.rate,
        next_id: first_id,
        begun: Journal::create(JournalKind::Begun, directory, &name).map_err(EngineError::new)?,
        released: Journal::create(JournalKind::Released, directory, &name).map_err(EngineError::new)?,
    })
}

fn spawn<T: Send + 'static>(
    name: &str,
    run: impl FnOnce() -> T + Send + 'static,
) -> Result<JoinHandle<T>, EngineError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map_err(EngineError::context("starting a thread"))
}

/// Returns the lines of standard input.
fn commands() -> Result<Receiver<String>, EngineError> {
    let (sender, commands) = channel();
    spawn("commands", move || std::io::stdin().lines().map_while(Result::ok).try_for_each(|line| sender.send(line)))?;
    Ok(commands)
}

/// Follows the coordinator's commands and reports the state, until the process is to stop or a worker has failed.
fn serve_coordinator(
    takeover: &Takeover,
    shared: &SharedState,
    workers: &[WorkerThread],
    mut filler: Attachment,
) -> Result<(), EngineError> {
    let commands = commands()?;
    let mut last_report = String::new();
    while !workers.iter().any(JoinHandle::is_finished) {
        match commands.recv_timeout(REPORT_PERIOD).as_deref() {
            Ok("quiet") => shared.quiet.store(true, Ordering::Relaxed),
            Ok("lead") => takeover.request_lead(),
            Ok("fill") => {
                // A follower, a full ring and a full log refuse the record. The coordinator asks again.
                filler.poll(|_| {});
                let _ = filler.submit(&vec![0; FILLER_BYTES], Timestamp(0), Epoch(0), Acks::Quorum);
            }
            Ok(line) if let Some(path) = line.strip_prefix("dump ") => {
                std::fs::write(path, lock(&shared.safe_tables).dump()).map_err(EngineError::context(path))?;
                send_line("dumped");
            }
            Ok(_) | Err(RecvTimeoutError::Disconnected) => break,
            Err(RecvTimeoutError::Timeout) => {}
        }
        if let Some(failure) = takeover.failure() {
            return Err(EngineError::new(failure));
        }
        let report = state_line(takeover, shared, workers.len());
        if report != last_report {
            send_line(&report);
            last_report = report;
        }
    }
    Ok(())
}

fn state_line(takeover: &Takeover, shared: &SharedState, workers: usize) -> String {
    let counts = &shared.counts;
    // In this order: a process is idle if its workers are quiet, and their transactions are applied or dead.
    let is_quiet = shared.quiet_workers.load(Ordering::Acquire) == workers as u64;
    let is_idle = is_quiet && counts.ended.load(Ordering::Acquire) == counts.begun.load(Ordering::Relaxed);
    let applied = takeover.applied();
    let is_idle = is_idle && applied >= *lock(&shared.last_answered);
    let tenure = lock(&shared.tenure).clone();
    let numbers = [
        applied.epoch.0.into(),
        applied.timestamp.0,
        counts.repeated.load(Ordering::Relaxed),
        counts.dead.load(Ordering::Relaxed),
        counts.parallel.load(Ordering::Relaxed),
        tenure.as_ref().map_or(0, |tenure| u64::from(tenure.epoch.0) + 1),
        tenure.as_ref().map_or(0, |tenure| tenure.served.load(Ordering::Relaxed)),
        shared.has_resumed.load(Ordering::Relaxed).into(),
        is_idle.into(),
    ];
    format!("state {}", numbers.map(|number| number.to_string()).join(" "))
}

/// Sends a line to the coordinator. If that is gone, this process ends, too.
fn send_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
