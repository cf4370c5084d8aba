//! Three nodes with an engine each, which run one step at a time: a turn of a lane, a library's thread from one sleep
//! to the next, or a call of the leading engine's event loop. A step that finds no work is not counted.

use std::collections::VecDeque;
use std::io;
use std::time::Duration;

use plimsoll::engine::{Engine, SafeRecord, SubmitFate, Takeover, TakeoverOptions, TakeoverWatch};
use plimsoll::lane::Lane;
use plimsoll::types::{Epoch, ShardId, Stamp};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::lanes::{self, CountedPlatform, NEVER, NODES};
use crate::meters::{self, FRAMES, StepMeter, WRITTEN_BYTES};
use crate::threads;

pub(crate) const TRANSACTION_BYTES: usize = 64;

/// The time of a pass, in which each lane and thread may take a step.
const PASS: Duration = Duration::from_micros(5);

/// The time that an idle rack skips while it starts.
const IDLE_SKIP: Duration = Duration::from_millis(5);

/// The real time that an idle rack leaves to the kernel, which may not have delivered a frame yet.
const IDLE_PAUSE: Duration = Duration::from_millis(1);

/// Passes without work after which a wait fails.
const IDLE_PASSES_MAX: u32 = 10_000;

/// Passes without work after which the rack is at rest.
const RESTING_PASSES: u32 = 2;

struct EmptyEngine;

impl Engine for EmptyEngine {
    fn apply(&mut self, record: SafeRecord<'_>) -> io::Result<()> {
        std::hint::black_box(record);
        Ok(())
    }
}

struct SteppedNode {
    lane: Lane<CountedPlatform>,
    takeover: Takeover,
    /// The names and numbers of the takeover's threads.
    threads: Vec<(String, usize)>,
}

pub(crate) struct Rack {
    nodes: Vec<SteppedNode>,
    watch: TakeoverWatch,
    /// Whether the event loop applies the records, and says that more submits follow.
    applies: bool,
    /// `None` while the rack starts. Only then do the timeouts of threads pass.
    epoch: Option<Epoch>,
    /// The transactions that are not safe yet.
    pending: VecDeque<Stamp>,
    /// The block to which the steps belong. `None`: no step is counted.
    pub(crate) block: Option<usize>,
}

impl Rack {
    /// Builds a rack, and runs it until its first engine leads.
    pub(crate) fn start(has_bundles: bool, applies: bool) -> Result<Rack, String> {
        plimsoll::client::ring::replace_sleep(threads::sleep);
        let mut nodes = Vec::new();
        for (id, (lane, attach_point)) in NODES.into_iter().zip(lanes::build(has_bundles)?) {
            let mut options = TakeoverOptions::for_bare_lane(attach_point, id).with_bundles(has_bundles);
            options.checkpoints = false;
            options.may_lead = id == NODES[0];
            options.patience = NEVER;
            options.timeout = NEVER;
            let takeover = Takeover::new(options).map_err(|error| error.to_string())?;
            let threads = threads::adopt(|| takeover.start(EmptyEngine).map_err(|error| error.to_string()))?;
            nodes.push(SteppedNode { lane, takeover, threads });
        }
        let watch = nodes[0].takeover.watch().map_err(|error| error.to_string())?;
        let mut rack = Rack { nodes, watch, applies, epoch: None, pending: VecDeque::with_capacity(4096), block: None };
        rack.run_until("a leading engine", |rack| rack.nodes[0].takeover.leading().is_some())?;
        rack.rest()?;
        rack.epoch = rack.nodes[0].takeover.leading();
        Ok(rack)
    }

    /// Submits transactions in one step, and returns the stamp of the last.
    pub(crate) fn submit(&mut self, count: usize) -> Result<Stamp, String> {
        let epoch = self.epoch.ok_or("the engine has lost the lead")?;
        let transaction = [0x5a; TRANSACTION_BYTES];
        let takeover = &self.nodes[0].takeover;
        let submit = if self.applies { Takeover::try_submit_more } else { Takeover::try_submit };
        step(step_name(self.block, "leader", "submit"), || {
            for _ in 0..count {
                let submitted = submit(takeover, ShardId(0), epoch, &[std::hint::black_box(&transaction)]);
                self.pending.push_back(submitted.map_err(|refusal| format!("a submit was refused: {refusal}"))?);
            }
            takeover.send_submitted();
            Ok(true)
        })?;
        self.pending.back().copied().ok_or_else(|| "nothing was submitted".to_owned())
    }

    /// Runs until the event loop has seen that all transactions are safe, all engines have applied up to `earlier`,
    /// and the rack is at rest. Followers learn of the last commit only with the next transactions.
    pub(crate) fn finish(&mut self, earlier: Stamp) -> Result<(), String> {
        let have_applied = |rack: &Rack| rack.nodes.iter().all(|node| node.takeover.applied() >= earlier);
        self.run_until("applied transactions", |rack| rack.pending.is_empty() && have_applied(rack))?;
        self.rest()
    }

    fn rest(&mut self) -> Result<(), String> {
        let mut idle_passes = 0;
        while idle_passes < RESTING_PASSES {
            idle_passes = if self.pass()? { 0 } else { idle_passes + 1 };
        }
        Ok(())
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&Rack) -> bool) -> Result<(), String> {
        let mut idle_passes = 0;
        while !is_done(self) {
            if self.pass()? {
                continue;
            }
            idle_passes += 1;
            if idle_passes > IDLE_PASSES_MAX {
                return Err(format!("waited in vain for {what}; a step may wait for a timer, or nobody wakes it"));
            }
            if self.epoch.is_none() {
                meters::advance(IDLE_SKIP);
            }
            std::thread::sleep(IDLE_PAUSE);
        }
        Ok(())
    }

    /// Offers a step to each lane, each thread and the event loop. Returns whether any had work.
    fn pass(&mut self) -> Result<bool, String> {
        meters::advance(PASS);
        threads::note_wakes(self.epoch.is_none());
        let mut has_worked = false;
        for (at, node) in self.nodes.iter_mut().enumerate() {
            let role = if at == 0 { "leader" } else { "followers" };
            has_worked |= step(step_name(self.block, role, "lane"), || turn(&mut node.lane))?;
            for (name, thread) in &node.threads {
                has_worked |= threads::run(*thread, step_name(self.block, role, name));
            }
            if let Some(failure) = node.takeover.failure() {
                return Err(format!("a takeover has failed: {failure}"));
            }
        }
        Ok(step(step_name(self.block, "leader", "fate"), || self.collect_fates())? || has_worked)
    }

    /// Does the work of an event loop, if its descriptor is readable. Returns whether it was.
    fn collect_fates(&mut self) -> Result<bool, String> {
        let ready = poll(&mut [PollFd::new(&self.watch, PollFlags::IN)], Some(&Timespec::default()));
        if ready.map_err(|error| format!("cannot poll the takeover's descriptor: {error}"))? == 0 {
            return Ok(false);
        }
        if self.applies {
            self.watch.apply()
        } else {
            self.watch.clear()
        }
        while let Some(stamp) = self.pending.front() {
            match self.nodes[0].takeover.fate(*stamp) {
                SubmitFate::Safe => drop(self.pending.pop_front()),
                SubmitFate::Pending => break,
                fate => return Err(format!("transaction {stamp} has the fate {fate:?}")),
            }
        }
        Ok(true)
    }
}

/// Runs a turn. Returns whether it had work, which includes a frame or a write that a timer has caused.
fn turn(lane: &mut Lane<CountedPlatform>) -> Result<bool, String> {
    let outputs = || FRAMES.read() + WRITTEN_BYTES.read();
    let before = outputs();
    let turn = lane.turn().map_err(|reason| format!("a lane has stopped: {reason:?}"))?;
    Ok(turn.work > 0 || outputs() > before)
}

/// Returns the name of a step that is counted.
fn step_name(block: Option<usize>, role: &str, part: &str) -> Option<String> {
    block.map(|block| format!("{block} {role}/{part}"))
}

/// Runs a step of this thread, which returns whether it had work.
#[inline(never)] // Keeps the code of the caller out of the step.
fn step(name: Option<String>, work: impl FnOnce() -> Result<bool, String>) -> Result<bool, String> {
    let meter = StepMeter::begin(name);
    let result = work();
    meter.end(matches!(result, Ok(true)));
    threads::note_wakes(false);
    result
}
