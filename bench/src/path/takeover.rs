//! A real takeover at the rack's leader, and the legs from the watermark to the thread that has submitted.
//!
//! ```text
//! apply    from when the lane begins to write the reply that makes the record safe, until `Engine::apply` is called
//! flush    from there until `Engine::flush` is called
//! safe     from the end of `Engine::flush` until the submitting thread has its `Safe`
//! ```
//! `engine` is then the submit alone, and `reply` ends where `apply` begins. The engine does no work.
//!
//! # Method
//! On a rack, the lane, the apply thread and the submitting thread have a core each. Two cores suffice here, because
//! each leg needs only two of these threads. The takeover's threads have the second core. The thread on the first core
//! submits, runs the lanes until `flush` is called, and then waits for the fate. `flush` returns only after that wait
//! has lasted for [`DOZE`], and its time is in no leg. So both wake-ups cross cores, and no thread waits for its core.
//! All stamps come from the system's clock.
//!
//! Each [`WaitMode`] has a rack of its own for half of the run, because a polling thread would disturb the other mode.
//!
//! The takeover's leadership thread wakes every few milliseconds on the second core, which shows in the tails. A core
//! wakes from a short sleep here; after a longer one it may be slower. The followers have no engines.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crossbeam_utils::CachePadded;
use plimsoll::engine::{Engine, SafeRecord, SubmitFate, Takeover, TakeoverOptions};
use plimsoll::io::Clock;
use plimsoll::local::program::CommandError;
use plimsoll::os::clock::Monotonic;
use plimsoll::types::{Epoch, Stamp, Time};
use rustix::process::Pid;
use rustix::thread::{sched_getaffinity, sched_setaffinity};

use super::rack::{SHARD, SILENCE_MAX};

/// The names of the legs, in the order of [`RackTakeover::await_safe`].
pub(super) const TAKEOVER_LEGS: [&str; 3] = ["apply", "flush", "safe"];

/// Time that a thread gets to end its spin and fall asleep, before it is woken.
pub(super) const DOZE: Duration = Duration::from_micros(100);

/// Calls of `fate` between two looks at the clock.
const POLLS_PER_LOOK: u32 = 4096;

/// The way in which the threads of the engine wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WaitMode {
    /// The apply thread has the default spin and is asleep. The submitting thread sleeps in `wait`.
    Sleeping,
    /// The apply thread never sleeps. The submitting thread repeats `fate`.
    Polling,
}

/// A takeover whose engine stamps its calls. Dropping it ends its threads.
pub(super) struct RackTakeover {
    takeover: Takeover,
    mode: WaitMode,
    gate: Arc<FlushGate>,
}

/// Holds each `flush` until the submitting thread waits.
#[derive(Default)]
struct FlushGate {
    is_holding: CachePadded<AtomicBool>,
    has_ended: AtomicBool,
    times: CachePadded<Mutex<CallTimes>>,
}

/// The times of the engine's calls for one record.
#[derive(Clone, Copy, Default)]
struct CallTimes {
    apply_called: Time,
    flush_called: Time,
    flush_ended: Time,
}

struct StampingEngine {
    gate: Arc<FlushGate>,
    apply_called: Option<Time>,
}

impl Engine for StampingEngine {
    /// Moves the takeover's other threads to the applier's core. The takeover does not know the core of bare lanes.
    fn start_leading(&mut self, _: Epoch) -> io::Result<()> {
        for task in std::fs::read_dir("/proc/self/task")?.flatten() {
            let name = std::fs::read_to_string(task.path().join("comm")).unwrap_or_default();
            if matches!(name.trim(), "engine-lead" | "engine-seal") {
                let thread = task.file_name().to_string_lossy().parse().ok().and_then(Pid::from_raw);
                sched_setaffinity(thread, &sched_getaffinity(None)?)?;
            }
        }
        Ok(())
    }

    fn apply(&mut self, _: SafeRecord<'_>) -> io::Result<()> {
        self.apply_called = Some(Monotonic.now());
        Ok(())
    }

    fn flush(&mut self, _: Stamp) -> io::Result<()> {
        let flush_called = Monotonic.now();
        let Some(apply_called) = self.apply_called.take() else { return Ok(()) };
        let gate = &*self.gate;
        // The lock is taken early, so that its cache line does not move within a leg.
        let mut times = gate.times.lock().unwrap_or_else(PoisonError::into_inner);
        gate.is_holding.store(true, Ordering::Relaxed);
        while gate.is_holding.load(Ordering::Relaxed) && !gate.has_ended.load(Ordering::Relaxed) {
            std::hint::spin_loop();
        }
        let until = Monotonic.now().plus(DOZE);
        while Monotonic.now() < until {
            std::hint::spin_loop();
        }
        *times = CallTimes { apply_called, flush_called, flush_ended: Monotonic.now() };
        Ok(())
    }
}

impl RackTakeover {
    /// Starts the takeover's threads on the second core. The calling thread must not be pinned yet.
    pub(super) fn start(mut options: TakeoverOptions, mode: WaitMode) -> Result<RackTakeover, CommandError> {
        options.checkpoints = false;
        options.apply_core = core_affinity::get_core_ids().and_then(|cores| Some(cores.get(1)?.id));
        options.patience = SILENCE_MAX;
        options.timeout = SILENCE_MAX;
        if mode == WaitMode::Polling {
            options.spin = Duration::MAX;
        }
        let takeover = Takeover::new(options).map_err(CommandError::new)?;
        let gate = Arc::new(FlushGate::default());
        let engine = StampingEngine { gate: Arc::clone(&gate), apply_called: None };
        takeover.start(engine).map_err(CommandError::new)?;
        Ok(RackTakeover { takeover, mode, gate })
    }

    pub(super) fn check(&self) -> Result<(), CommandError> {
        self.takeover.failure().map_or(Ok(()), |failure| Err(CommandError::new(failure)))
    }

    pub(super) fn leading(&self) -> Option<Epoch> {
        self.takeover.leading()
    }

    pub(super) fn submit(&self, epoch: Epoch, record: &[u8]) -> Result<Stamp, CommandError> {
        self.takeover.try_submit(SHARD, epoch, &[record]).map_err(CommandError::new)
    }

    /// Whether the engine has applied a record, and waits in `flush` for [`RackTakeover::await_safe`].
    pub(super) fn is_flushing(&self) -> bool {
        self.gate.is_holding.load(Ordering::Relaxed)
    }

    /// Lets `flush` end, and waits until the record is safe. Returns the legs since the lane's reply.
    pub(super) fn await_safe(
        &self,
        stamp: Stamp,
        replied_at: Time,
        timeout: Duration,
    ) -> Result<[Duration; TAKEOVER_LEGS.len()], CommandError> {
        self.gate.is_holding.store(false, Ordering::Relaxed);
        let fate = match self.mode {
            WaitMode::Sleeping => self.takeover.wait(stamp, timeout),
            WaitMode::Polling => self.poll_fate(stamp, timeout),
        };
        let safe_at = Monotonic.now();
        if fate != SubmitFate::Safe {
            self.check()?;
            return Err(CommandError(format!("the applied record {stamp} has the fate {fate:?}")));
        }
        let CallTimes { apply_called, flush_called, flush_ended } =
            *self.gate.times.lock().unwrap_or_else(PoisonError::into_inner);
        if ![replied_at, apply_called, flush_called, flush_ended, safe_at].is_sorted() {
            return Err(CommandError(format!("the legs of record {stamp} do not follow one another")));
        }
        Ok([apply_called.since(replied_at), flush_called.since(apply_called), safe_at.since(flush_ended)])
    }

    fn poll_fate(&self, stamp: Stamp, timeout: Duration) -> SubmitFate {
        let until = Monotonic.now().plus(timeout);
        while Monotonic.now() < until {
            for _ in 0..POLLS_PER_LOOK {
                match self.takeover.fate(stamp) {
                    SubmitFate::Pending => std::hint::spin_loop(),
                    decided => return decided,
                }
            }
        }
        SubmitFate::Pending
    }
}

impl Drop for RackTakeover {
    fn drop(&mut self) {
        self.gate.has_ended.store(true, Ordering::Relaxed);
        // No lane runs any more, so the stop cannot be in order.
        let _ = self.takeover.stop(Duration::ZERO);
    }
}
