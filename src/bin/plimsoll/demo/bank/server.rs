//! One process of the bank: a node, an engine, and an event loop that submits transfers while the engine leads.
//!
//! The process writes [`BankMessage`]s to standard output. The first byte on standard input ends the load, and the
//! second asks for the tables.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use plimsoll::local::program::{CommandError, CommandResult};
use plimsoll::{
    Config, Engine, Epoch, Node, SafeBatch, SafeRecord, ShardId, Stamp, SubmitFate, SubmitRefusal, Takeover,
};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::{Deserialize, Serialize};

use super::PATIENCE;
use super::books::{Books, Transfer};

/// An id is the epoch, followed by these bits of a count. Each epoch has one leading engine, so ids are unique.
const COUNT_BITS: u32 = 40;

/// The longest sleep. The watch reports neither that the engine has caught up, nor that a full buffer has room.
const TICK: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };

const CHECKPOINT_FILE: &str = "books.json";

/// A line of JSON from a process to the demo.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum BankMessage {
    /// The engine has caught up for the first time.
    CaughtUp,
    /// These transfers are safe.
    Answered { epoch: u32, ids: Range<u64>, latency: Duration },
    /// The process submits no more transfers, and none is pending.
    Idle,
    /// The tables, with every transfer that any engine has answered.
    Tables(Books),
}

#[derive(Clone)]
struct BankEngine(Arc<Mutex<Books>>);

struct PendingTransfer {
    id: u64,
    stamp: Stamp,
    /// The beginning of the loop's turn that submitted it.
    begun: Instant,
}

struct Teller {
    takeover: Takeover,
    streams: u32,
    outstanding: usize,
    submitted: u64,
    pending: VecDeque<PendingTransfer>,
}

pub(crate) fn serve(config: &Path, outstanding: u32) -> Result<CommandResult, CommandError> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))
        .map_err(CommandError::context("asking the kernel for a signal when the demo ends"))?;
    let config = Config::load(config).map_err(CommandError::new)?;
    let node = Node::start(config).map_err(CommandError::new)?;
    let options = node.takeover_options();
    let streams = options.streams;
    let takeover = Takeover::new(options).map_err(CommandError::new)?;
    let engine = BankEngine(Arc::new(Mutex::new(Books::new())));
    takeover.start(engine.clone()).map_err(CommandError::new)?;
    let pending = VecDeque::new();
    Teller { takeover: takeover.clone(), streams, outstanding: outstanding as usize, submitted: 0, pending }.run()?;
    send(&[BankMessage::Idle])?;
    await_order()?;
    takeover.confirm_read(PATIENCE).map_err(CommandError::context("reading the tables"))?;
    send(&[BankMessage::Tables(engine.books().clone())])?;
    // The other engines need this node for their reads.
    node.wait().map_err(CommandError::new)?;
    Ok(CommandResult::Passed)
}

impl Teller {
    /// Serves until the demo ends the load, and no transfer is pending.
    fn run(mut self) -> Result<(), CommandError> {
        let watch = self.takeover.watch().map_err(CommandError::new)?;
        let orders = io::stdin();
        let mut is_open = true;
        let mut has_caught_up = false;
        while is_open || !self.pending.is_empty() {
            let mut descriptors = [PollFd::new(&watch, PollFlags::IN), PollFd::new(&orders, PollFlags::IN)];
            rustix::io::retry_on_intr(|| poll(&mut descriptors, Some(&TICK))).map_err(CommandError::context("poll"))?;
            if !descriptors[1].revents().is_empty() {
                await_order()?;
                is_open = false;
            }
            watch.apply();
            if let Some(failure) = self.takeover.failure() {
                return Err(CommandError::new(failure));
            }
            self.answer()?;
            if let Some(epoch) = self.takeover.leading().filter(|_| is_open) {
                self.submit(epoch)?;
            }
            if !has_caught_up && self.takeover.is_caught_up() {
                has_caught_up = true;
                send(&[BankMessage::CaughtUp])?;
            }
        }
        Ok(())
    }

    /// Submits a new transfer for each client that waits for none.
    fn submit(&mut self, epoch: Epoch) -> Result<(), CommandError> {
        let begun = Instant::now();
        while self.pending.len() < self.outstanding {
            let id = u64::from(epoch.0) << COUNT_BITS | self.submitted;
            let stream = ShardId((id % u64::from(self.streams)) as u32);
            match self.takeover.try_submit_more(stream, epoch, &[bytemuck::bytes_of(&Transfer::with_id(id))]) {
                Ok(stamp) => self.pending.push_back(PendingTransfer { id, stamp, begun }),
                Err(SubmitRefusal::Busy | SubmitRefusal::NotLeading) => break,
                Err(refusal) => return Err(CommandError::new(refusal)),
            }
            self.submitted += 1;
        }
        self.takeover.send_submitted();
        Ok(())
    }

    /// Answers the transfers that are safe. A transfer with another fate gets no answer, as after a kill.
    fn answer(&mut self) -> Result<(), CommandError> {
        let mut safe = Vec::new();
        while let Some(oldest) = self.pending.front() {
            match self.takeover.fate(oldest.stamp) {
                SubmitFate::Pending => break,
                SubmitFate::Safe => safe.extend(self.pending.pop_front()),
                _ => drop(self.pending.pop_front()),
            }
        }
        let runs = safe.chunk_by(|one, next| one.id + 1 == next.id && one.begun == next.begun);
        let answers = runs.map(|run| BankMessage::Answered {
            epoch: run[0].stamp.epoch.0,
            ids: run[0].id..run[0].id + run.len() as u64,
            latency: run[0].begun.elapsed(),
        });
        send(&answers.collect::<Vec<_>>())
    }
}

impl BankEngine {
    fn books(&self) -> MutexGuard<'_, Books> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Engine for BankEngine {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        book(&mut self.books(), &record)
    }

    fn apply_batch(&mut self, batch: SafeBatch<'_>) -> io::Result<()> {
        let mut books = self.books();
        batch.iter().try_for_each(|record| book(&mut books, record))
    }

    fn save(&mut self, directory: &Path) -> io::Result<()> {
        fs::write(directory.join(CHECKPOINT_FILE), serde_json::to_vec(&*self.books())?)
    }

    fn load(&mut self, directory: Option<&Path>) -> io::Result<()> {
        *self.books() = match directory {
            Some(directory) => serde_json::from_slice(&fs::read(directory.join(CHECKPOINT_FILE))?)?,
            None => Books::new(),
        };
        Ok(())
    }
}

fn book(books: &mut Books, record: &SafeRecord<'_>) -> io::Result<()> {
    let transfer = Transfer::decode(record.bytes);
    books.apply(transfer.ok_or_else(|| io::Error::other(format!("record {} is no transfer", record.stamp)))?);
    Ok(())
}

/// Sends messages to the demo in one write.
fn send(messages: &[BankMessage]) -> Result<(), CommandError> {
    let mut lines = Vec::new();
    for message in messages {
        serde_json::to_writer(&mut lines, message).map_err(CommandError::new)?;
        lines.push(b'\n');
    }
    io::stdout().write_all(&lines).map_err(CommandError::context("writing to the demo"))
}

fn await_order() -> Result<(), CommandError> {
    io::stdin().read_exact(&mut [0]).map_err(CommandError::context("reading from the demo"))
}
