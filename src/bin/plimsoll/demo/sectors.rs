//! Destroys sectors in the logs of running nodes, and shows the repairs that the nodes report. In the end, each node is
//! stopped in turn, and its log is verified.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plimsoll::limits::BLOCK_BYTES_MAX;
use plimsoll::local::Cluster;
use plimsoll::local::program::{CommandError, Interrupt};
use plimsoll::node::verify::{LogEnd, verify_directory};
use plimsoll::types::NodeId;
use plimsoll::types::random::Random;
use rustix::process::Signal;

use super::progress::ProgressPrinter;
use super::windows::{LaneLogs, MISSES_MAX, ProvenBatch};

/// Time between two looks at the output of the nodes.
const OUTPUT_PERIOD: Duration = Duration::from_millis(200);

/// Time for which a node runs before its log is verified again, and the number of attempts.
const REPAIR_PAUSE: Duration = Duration::from_secs(3);
const ATTEMPTS_MAX: usize = 20;

/// The result of the destruction.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SectorCounts {
    pub(super) destroyed: usize,
    /// The sectors of the nodes whose logs have ended whole.
    pub(super) repaired: usize,
}

/// The destruction of sectors.
pub(super) struct LostSectors {
    /// Dropping it tells the thread that the load has ended.
    load: Option<Sender<()>>,
    thread: Option<JoinHandle<io::Result<()>>>,
    /// The node and a description of each destroyed sector.
    news: Receiver<(NodeId, String)>,
    destroyed: BTreeMap<NodeId, usize>,
    /// Number of repairs of each node that were printed.
    printed: BTreeMap<NodeId, usize>,
    printed_at: Instant,
}

struct SectorDestroyer {
    logs: LaneLogs,
    random: Random,
    /// Each entry is hit once at most, so that a whole copy remains.
    entries: BTreeSet<(u32, u64)>,
    news: Sender<(NodeId, String)>,
}

impl LostSectors {
    /// Starts to destroy `count` sectors at equal intervals of `duration`.
    pub(super) fn start(cluster: &Cluster, count: u32, duration: Duration, seed: u64) -> LostSectors {
        let (load, load_ended) = channel();
        let (sender, news) = channel();
        let (logs, random) = (LaneLogs::of(cluster), Random::new(seed));
        let destroyer = SectorDestroyer { logs, random, entries: BTreeSet::new(), news: sender };
        LostSectors {
            load: Some(load),
            thread: Some(std::thread::spawn(move || destroyer.run(count, duration / (count + 1), &load_ended))),
            news,
            destroyed: BTreeMap::new(),
            printed: BTreeMap::new(),
            printed_at: Instant::now(),
        }
    }

    /// Prints the destroyed sectors and the repairs since the last call.
    pub(super) fn print(&mut self, cluster: &Cluster, printer: &ProgressPrinter) {
        for (node, line) in self.news.try_iter() {
            *self.destroyed.entry(node).or_default() += 1;
            printer.print(&line);
        }
        if self.printed_at.elapsed() >= OUTPUT_PERIOD {
            self.print_repairs(cluster, printer);
        }
    }

    fn print_repairs(&mut self, cluster: &Cluster, printer: &ProgressPrinter) {
        self.printed_at = Instant::now();
        for node in cluster.ids() {
            let (output, printed) = (cluster.log(node), self.printed.entry(node).or_default());
            let lines = output.split_inclusive('\n').filter_map(|line| line.strip_suffix('\n'));
            for (_, what) in lines.filter_map(|line| line.split_once(": repaired ")).skip(*printed) {
                printer.print(&format!("node {node} repaired {what}"));
                *printed += 1;
            }
        }
    }

    /// Destroys the remaining sectors.
    pub(super) fn end(&mut self, cluster: &Cluster, printer: &ProgressPrinter) -> Result<(), CommandError> {
        self.load = None;
        if let Some(thread) = self.thread.take() {
            let ended =
                thread.join().map_err(|_| CommandError::new("the thread that destroys sectors has panicked"))?;
            ended.map_err(CommandError::context("destroying a sector"))?;
        }
        self.print(cluster, printer);
        Ok(())
    }

    /// Restarts each damaged node until its log is whole.
    pub(super) fn verify(
        mut self,
        cluster: &mut Cluster,
        printer: &ProgressPrinter,
        interrupt: &Interrupt,
    ) -> Result<SectorCounts, CommandError> {
        let mut counts = SectorCounts::default();
        for (node, destroyed) in std::mem::take(&mut self.destroyed) {
            counts.destroyed += destroyed;
            for _ in 0..ATTEMPTS_MAX {
                interrupt.check()?;
                let damage = restart_and_verify(cluster, node)?;
                self.print_repairs(cluster, printer);
                let Some(damage) = damage else {
                    printer.print(&format!("stopped node {node}: its log is whole"));
                    counts.repaired += destroyed;
                    break;
                };
                printer.print(&format!("stopped node {node}: its log is not whole yet: {damage}"));
                std::thread::park_timeout(REPAIR_PAUSE);
            }
        }
        Ok(counts)
    }
}

/// Returns a description of the first damage that a node's log has between its stop and its start.
fn restart_and_verify(cluster: &mut Cluster, node: NodeId) -> Result<Option<String>, CommandError> {
    cluster.check_running().map_err(CommandError::new)?;
    cluster.signal(node, Signal::TERM).and_then(|()| cluster.wait(node)).map_err(CommandError::new)?;
    let reports = verify_directory(&cluster.config(node).data_dir).map_err(CommandError::new)?;
    cluster.start(node).and_then(|()| cluster.await_leaders()).map_err(CommandError::new)?;
    Ok(reports.into_iter().find_map(|(_, report)| match report.end {
        LogEnd::Clean | LogEnd::Torn { .. } => None,
        LogEnd::Corrupt { what } => Some(what),
        other => Some(format!("{other:?}")),
    }))
}

impl SectorDestroyer {
    fn run(mut self, count: u32, interval: Duration, load_ended: &Receiver<()>) -> io::Result<()> {
        let (mut left, mut misses) = (count, 0);
        let mut due = Instant::now() + interval;
        while left > 0 && misses < MISSES_MAX {
            let pause = due.saturating_duration_since(Instant::now()).max(Duration::from_millis(20));
            let has_load = load_ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout);
            if self.destroy()? {
                (left, misses, due) = (left - 1, 0, due + interval);
            } else {
                misses += u32::from(!has_load);
            }
        }
        Ok(())
    }

    /// Destroys a block in a random part of a log. Returns false if that part has no suitable block.
    fn destroy(&mut self) -> io::Result<bool> {
        let mut memory = Vec::new();
        let Some(window) = self.logs.draw(&mut self.random, &mut memory)? else { return Ok(false) };
        let batches = window.proven_batches();
        let Some((first, last)) = batches.first().zip(batches.last()) else { return Ok(false) };
        let blocks = first.bytes.start.div_ceil(BLOCK_BYTES_MAX)..last.bytes.end / BLOCK_BYTES_MAX;
        if blocks.is_empty() {
            return Ok(false);
        }
        let at = (blocks.start + self.random.below(blocks.len() as u64) as usize) * BLOCK_BYTES_MAX;
        let is_hit = |batch: &&ProvenBatch| batch.bytes.start < at + BLOCK_BYTES_MAX && batch.bytes.end > at;
        let entries = batches.iter().filter(is_hit).flat_map(|batch| &batch.entries);
        let hit: BTreeSet<(u32, u64)> = entries.map(|(_, header)| (header.shard, header.index)).collect();
        if hit.is_empty() || !hit.is_disjoint(&self.entries) {
            return Ok(false);
        }
        self.entries.extend(hit);
        let block = &mut window.bytes[at..at + BLOCK_BYTES_MAX];
        let content = if self.random.below(2) == 0 {
            block.fill(0);
            "zeros"
        } else {
            block.fill_with(|| self.random.below(256) as u8);
            "noise"
        };
        window.write_block(at)?;
        let (node, offset) = (window.node, window.begin + at as u64);
        let file = window.path.file_name().unwrap_or_default().display();
        let _ = self
            .news
            .send((node, format!("wrote {content} over the sector at byte {offset} of {file} of node {node}")));
        Ok(true)
    }
}
