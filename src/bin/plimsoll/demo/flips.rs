//! Flips bits in the logs of running nodes, and watches the files until the nodes have restored them.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use plimsoll::limits::{BLOCK_BYTES_MAX, RECORD_HEADER_BYTES};
use plimsoll::local::Cluster;
use plimsoll::local::program::{CommandError, Interrupt};
use plimsoll::types::NodeId;
use plimsoll::types::random::Random;

use super::progress::ProgressPrinter;
use super::windows::{LaneLogs, MISSES_MAX, read_byte};

const POLL_PERIOD: Duration = Duration::from_millis(20);

/// Maximum time of the last repairs before the demo fails.
const PATIENCE: Duration = Duration::from_secs(60);

/// The result of the flips.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FlipCounts {
    pub(super) flipped: usize,
    pub(super) repaired: usize,
}

/// The thread that flips bits.
pub(super) struct BitFlips {
    /// Dropping it tells the thread that the load has ended.
    load: Option<Sender<()>>,
    lines: Receiver<String>,
    thread: JoinHandle<io::Result<FlipCounts>>,
}

struct Flipper {
    logs: LaneLogs,
    random: Random,
    /// Flips that are not restored yet.
    open: Vec<FlippedByte>,
    /// Each block and each entry gets one flip at most, so that a whole copy remains.
    blocks: BTreeSet<(PathBuf, u64)>,
    entries: BTreeSet<(u32, u64)>,
    counts: FlipCounts,
    lines: Sender<String>,
}

struct FlippedByte {
    node: NodeId,
    path: PathBuf,
    offset: u64,
    original: u8,
    what: String,
    at: Instant,
}

impl BitFlips {
    /// Starts to flip `count` bits at equal intervals of `duration`.
    pub(super) fn start(cluster: &Cluster, count: u32, duration: Duration, seed: u64) -> BitFlips {
        let (load, load_ended) = channel();
        let (sender, lines) = channel();
        let flipper = Flipper {
            logs: LaneLogs::of(cluster),
            random: Random::new(seed),
            open: Vec::new(),
            blocks: BTreeSet::new(),
            entries: BTreeSet::new(),
            counts: FlipCounts::default(),
            lines: sender,
        };
        let thread = std::thread::spawn(move || flipper.run(count as usize, duration / (count + 1), &load_ended));
        BitFlips { load: Some(load), lines, thread }
    }

    /// Prints the flips and repairs since the last call.
    pub(super) fn print(&self, printer: &ProgressPrinter) {
        for line in self.lines.try_iter() {
            printer.print(&line);
        }
    }

    /// Does the remaining flips, and waits for their repair.
    pub(super) fn finish(
        mut self,
        cluster: &mut Cluster,
        printer: &ProgressPrinter,
        interrupt: &Interrupt,
    ) -> Result<FlipCounts, CommandError> {
        self.load = None;
        loop {
            interrupt.check()?;
            cluster.check_running().map_err(CommandError::new)?;
            match self.lines.recv_timeout(POLL_PERIOD) {
                Ok(line) => printer.print(&line),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        let counts = self.thread.join().map_err(|_| CommandError::new("the thread that flips bits has panicked"))?;
        counts.map_err(CommandError::context("flipping a bit"))
    }
}

impl Flipper {
    fn run(mut self, count: usize, interval: Duration, load_ended: &Receiver<()>) -> io::Result<FlipCounts> {
        let mut due = Instant::now() + interval;
        while load_ended.recv_timeout(POLL_PERIOD) == Err(RecvTimeoutError::Timeout) {
            if self.counts.flipped < count && Instant::now() >= due && self.flip()? {
                due += interval;
            }
            self.watch()?;
        }
        let mut misses = 0;
        while self.counts.flipped < count && misses < MISSES_MAX {
            misses = if self.flip()? { 0 } else { misses + 1 };
        }
        let mut progress_at = Instant::now();
        while !self.open.is_empty() && progress_at.elapsed() < PATIENCE {
            std::thread::park_timeout(POLL_PERIOD);
            if self.watch()? {
                progress_at = Instant::now();
            }
        }
        Ok(self.counts)
    }

    /// Flips a bit of an entry in a random part of a log. Returns false if that part has no suitable entry.
    fn flip(&mut self) -> io::Result<bool> {
        let mut memory = Vec::new();
        let Some(window) = self.logs.draw(&mut self.random, &mut memory)? else { return Ok(false) };
        let (node, path, begin) = (window.node, window.path.clone(), window.begin);
        let entries: Vec<_> = window.proven_batches().into_iter().flat_map(|batch| batch.entries).collect();
        if entries.is_empty() {
            return Ok(false);
        }
        let (entry_at, header) = *self.random.pick(&entries);
        let at = entry_at + self.random.below(RECORD_HEADER_BYTES as u64 + u64::from(header.len_bytes)) as usize;
        let block_at = at / BLOCK_BYTES_MAX * BLOCK_BYTES_MAX;
        let block_offset = begin + block_at as u64;
        if !self.entries.insert((header.shard, header.index)) || !self.blocks.insert((path.clone(), block_offset)) {
            return Ok(false);
        }
        let original = window.bytes[at];
        window.bytes[at] ^= 1 << self.random.below(8);
        window.write_block(block_at)?;
        let what = format!("entry {} of shard {}", header.index, header.shard);
        let _ = self.lines.send(format!("flipped a bit of {what} in the log of node {node}"));
        self.open.push(FlippedByte { node, path, offset: begin + at as u64, original, what, at: Instant::now() });
        self.counts.flipped += 1;
        Ok(true)
    }

    /// Reports the flips that were restored. Returns whether there were any.
    fn watch(&mut self) -> io::Result<bool> {
        let before = self.counts.repaired;
        for flip in std::mem::take(&mut self.open) {
            if read_byte(&flip.path, flip.offset)? == flip.original {
                let seconds = flip.at.elapsed().as_secs_f64();
                let _ = self.lines.send(format!("node {} repaired {} after {seconds:.3} s", flip.node, flip.what));
                self.counts.repaired += 1;
            } else {
                self.open.push(flip);
            }
        }
        Ok(self.counts.repaired > before)
    }
}
