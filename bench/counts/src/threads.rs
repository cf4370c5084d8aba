//! Runs the threads of the library one at a time.
//!
//! A thread marks itself as sleeping as it always does, and a lane wakes it with a real system call. Only its wait on
//! the futex is replaced: the thread stays there until [`run`] gives it a step.
#![allow(unsafe_code, reason = "the main thread reads the futex words of the sleeping threads")]

use std::cell::{Cell, OnceCell};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::meters::{self, REPLACED_CALLS, StepMeter};

/// The value that a futex word of a ring gets with a wake-up.
const AWAKE: u32 = 0;

static THREADS: Mutex<Vec<SteppedThread>> = Mutex::new(Vec::new());
static CHANGED: Condvar = Condvar::new();

/// Number of looks, a millisecond apart, after which all new threads must be asleep.
const START_LOOKS: u32 = 120_000;

thread_local! {
    static OWN: OnceCell<ThreadNumber> = const { OnceCell::new() };
    static STEP: Cell<Option<StepMeter>> = const { Cell::new(None) };
}

struct SteppedThread {
    name: String,
    state: ThreadState,
    /// The name of the next step, if it is counted.
    step: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ThreadState {
    Asleep { word_address: usize, until_ns: Option<u64> },
    Woken,
    Running,
    Ended,
}

/// The position of a thread in [`THREADS`]. Dropping it marks the thread as ended.
struct ThreadNumber(usize);

impl Drop for ThreadNumber {
    fn drop(&mut self) {
        threads()[self.0].state = ThreadState::Ended;
        CHANGED.notify_all();
    }
}

fn threads() -> MutexGuard<'static, Vec<SteppedThread>> {
    THREADS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Replaces the sleep of a library's thread on a futex word.
pub(crate) fn sleep(word: &AtomicU32, timeout: Option<Duration>) {
    if let Some(step) = STEP.take() {
        REPLACED_CALLS.add(1);
        step.end(true);
    }
    let until_ns = timeout.map(|timeout| meters::now_ns() + timeout.as_nanos() as u64);
    let mut all = threads();
    let at = OWN.with(|own| own.get_or_init(|| register(&mut all)).0);
    all[at].state = ThreadState::Asleep { word_address: word.as_ptr().expose_provenance(), until_ns };
    CHANGED.notify_all();
    let running = CHANGED.wait_while(all, |all| all[at].state != ThreadState::Running);
    let name = running.unwrap_or_else(PoisonError::into_inner)[at].step.take();
    STEP.set(Some(StepMeter::begin(name)));
}

fn register(all: &mut Vec<SteppedThread>) -> ThreadNumber {
    let name = std::thread::current().name().unwrap_or("thread").to_owned();
    all.push(SteppedThread { name, state: ThreadState::Running, step: None });
    ThreadNumber(all.len() - 1)
}

/// Calls `start`, and waits until all threads that it starts are asleep. Returns their names and numbers, by name.
pub(crate) fn adopt(start: impl FnOnce() -> Result<(), String>) -> Result<Vec<(String, usize)>, String> {
    let count = || std::fs::read_dir("/proc/self/task").map(Iterator::count).map_err(|error| format!("/proc: {error}"));
    let sleepers = || threads().len();
    let known = sleepers();
    let others = count()? - known;
    start()?;
    // A thread that is asleep starts no other thread, so the sleepers are counted first.
    let mut looks = 0..START_LOOKS;
    while sleepers() + others < count()? {
        looks.next().ok_or("a new thread never sleeps on a ring; a takeover must log no line at its start")?;
        std::thread::sleep(Duration::from_millis(1));
    }
    let mut adopted: Vec<_> = threads().iter().map(|thread| thread.name.clone()).zip(0..).skip(known).collect();
    adopted.sort();
    Ok(adopted)
}

/// Notes the threads that were woken, and with `may_time_out` those whose time has passed. Call it after each step,
/// because a later step may change a word again.
pub(crate) fn note_wakes(may_time_out: bool) {
    for thread in threads().iter_mut() {
        let ThreadState::Asleep { word_address, until_ns } = thread.state else { continue };
        // SAFETY: the thread is in `sleep`, which borrows the word, and cannot leave while this function has the lock.
        let word = unsafe { AtomicU32::from_ptr(std::ptr::with_exposed_provenance_mut(word_address)) };
        let has_timed_out = may_time_out && until_ns.is_some_and(|until_ns| meters::now_ns() >= until_ns);
        if has_timed_out || word.load(Ordering::Relaxed) == AWAKE {
            thread.state = ThreadState::Woken;
        }
    }
}

/// Runs a thread until its next sleep, if it was woken. `step` is the name of a counted step. Returns whether it ran.
pub(crate) fn run(at: usize, step: Option<String>) -> bool {
    let mut all = threads();
    if all[at].state != ThreadState::Woken {
        return false;
    }
    all[at].state = ThreadState::Running;
    all[at].step = step;
    CHANGED.notify_all();
    drop(CHANGED.wait_while(all, |all| all[at].state == ThreadState::Running));
    note_wakes(false);
    true
}
