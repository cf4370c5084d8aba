//! Waiting for replies in one or several rings, and waking a waiting thread.
//!
//! Only a sleeping thread costs a system call: a lane wakes a thread only if it has marked itself as sleeping. A thread
//! with several rings sleeps on all of them at once (`futex_waitv`). Before Linux 5.16 it sleeps on the first ring, and
//! each further ring has a [`WakeRelay`].

use core::num::NonZeroU32;
use core::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use core::time::Duration;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Instant;

use rustix::io::Errno;
use rustix::thread::futex;
use rustix::time::{ClockId, Timespec, clock_gettime};

use super::Attachment;
use super::relay::WakeRelay;
use crate::os::fork::ForkGeneration;
use crate::ring::EngineEnd;
use crate::ring::wake::{self, EngineWaker};

/// Maximum sleep before a thread checks whether the node still runs.
pub(super) const LIVENESS_PERIOD: Duration = Duration::from_millis(20);

/// Polls of a spinning thread between two readings of the clock.
const POLLS_PER_LOOK: usize = 8;

/// Maximum number of words for one `futex_waitv`.
const WORDS_MAX: usize = 128;

/// Maximum sleep of a thread that cannot sleep on all its rings. Either there are more than [`WORDS_MAX`] rings, or the
/// system has neither `futex_waitv` nor a thread for a relay.
const POLL_PERIOD: Duration = Duration::from_millis(1);

/// The function that [`replace_sleep`] has set.
static REPLACED_SLEEP: OnceLock<fn(&AtomicU32, Option<Duration>)> = OnceLock::new();

/// The reason why a wait has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitResult {
    /// There is something to poll or read, or the node has ended.
    Ready,
    /// [`ThreadWaker::wake`] was called since the last `Woken`. There may be something to poll as well.
    Woken,
    /// The timeout has passed.
    TimedOut,
}

/// Wakes the thread that waits in [`EngineStream::wait`](super::EngineStream::wait) or
/// [`Replica::wait`](super::Replica::wait), or the next one to wait there. Any thread may use it at any time. It does
/// not keep the stream or replica alive.
#[derive(Clone, Debug)]
pub struct ThreadWaker(Arc<WakeState>);

/// The waiting side of a [`ThreadWaker`].
#[derive(Debug)]
pub(super) struct WakeSignal(Arc<WakeState>);

#[derive(Debug, Default)]
struct WakeState {
    is_woken: AtomicBool,
    /// Whether the thread sleeps [beside a caller](super::handoff), so that the word does not show its sleep.
    is_aside: AtomicBool,
    /// The ring on whose word the thread sleeps; any one of several rings. Changes on reattachment.
    ring: Mutex<Option<EngineWaker>>,
    /// The relays of the further rings, in their order. Empty while `futex_waitv` works.
    relays: Mutex<Vec<WakeRelay>>,
    /// In a forked child, a missing thread may hold the locks.
    generation: ForkGeneration,
}

impl ThreadWaker {
    /// Ends the current or next wait with [`WaitResult::Woken`]. Several calls before that wait end only one. Makes a
    /// system call only if the thread sleeps.
    pub fn wake(&self) {
        self.0.is_woken.store(true, Ordering::Release);
        if self.0.generation.is_inherited() {
            return;
        }
        let ring = self.0.ring.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(ring) = ring.as_ref() else { return };
        let sleeper = ring.take_sleeper();
        if self.0.is_aside.load(Ordering::Relaxed) {
            wake_all(ring.word());
        } else if let Some(word) = sleeper {
            // Not `PRIVATE`: the thread sleeps as if the lane were in another process.
            let _ = futex::wake(word, futex::Flags::empty(), 1);
        }
    }

    /// Runs `sleep` unless the thread was woken. [`ThreadWaker::wake`] then wakes all threads on the ring's word.
    pub(super) fn sleep_aside(&self, sleep: impl FnOnce()) {
        self.0.is_aside.store(true, Ordering::Relaxed);
        wake::fence_before_sleep();
        if !self.0.is_woken.load(Ordering::Relaxed) {
            sleep();
        }
        self.0.is_aside.store(false, Ordering::Relaxed);
    }
}

impl WakeSignal {
    pub(super) fn new(ring: Option<&Attachment>) -> WakeSignal {
        let signal = WakeSignal(Arc::default());
        signal.set_ring(ring);
        signal
    }

    /// Sets the ring on whose word the thread sleeps. Call it after any of the thread's rings has been replaced.
    pub(super) fn set_ring(&self, ring: Option<&Attachment>) {
        if self.0.generation.is_inherited() {
            return;
        }
        *self.0.ring.lock().unwrap_or_else(PoisonError::into_inner) = ring.map(|ring| ring.end.waker());
        self.relays().clear();
    }

    fn relays(&self) -> MutexGuard<'_, Vec<WakeRelay>> {
        self.0.relays.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sleeps until any of several rings wakes the thread. Returns false if the system cannot do that.
    fn sleep_on_all(&self, rings: &[Attachment], timeout: Duration) -> bool {
        if self.0.generation.is_inherited() {
            return false;
        }
        let mut relays = self.relays();
        if relays.is_empty() && sleep_on_any(rings, timeout) {
            return true;
        }
        for ring in rings.iter().skip(1 + relays.len()) {
            let Ok(relay) = WakeRelay::start(&ring.end, &rings[0].end) else { return false };
            relays.push(relay);
        }
        sleep_on_one(&rings[0].end, timeout);
        true
    }

    pub(super) fn waker(&self) -> ThreadWaker {
        ThreadWaker(Arc::clone(&self.0))
    }

    fn is_woken(&self) -> bool {
        self.0.is_woken.load(Ordering::Relaxed)
    }

    fn take_wake(&self) -> bool {
        self.is_woken() && self.0.is_woken.swap(false, Ordering::Acquire)
    }
}

impl Drop for WakeSignal {
    fn drop(&mut self) {
        // A waker that outlives this must not keep the ring's memory alive.
        self.set_ring(None);
    }
}

/// Waits until a ring has something to poll or has ended, or `signal` is woken. Spins first, as long as the first
/// attachment's options say.
pub(super) fn wait(rings: &mut [Attachment], signal: Option<&WakeSignal>, timeout: Duration) -> WaitResult {
    let spin = rings.first().map_or(Duration::ZERO, |ring| ring.options.spin);
    let begun = Instant::now();
    loop {
        if signal.is_some_and(WakeSignal::take_wake) {
            return WaitResult::Woken;
        }
        if rings.iter().any(Attachment::is_ready) {
            return WaitResult::Ready;
        }
        let passed = begun.elapsed();
        if passed >= timeout {
            // Callers with short timeouts never sleep, but must still notice the node's end.
            let found = rings.iter_mut().any(|ring| ring.detects_end_periodically(begun));
            return if found { WaitResult::Ready } else { WaitResult::TimedOut };
        }
        if passed < spin {
            for _ in 0..POLLS_PER_LOOK {
                if rings.iter().any(Attachment::is_ready) {
                    break;
                }
                core::hint::spin_loop();
            }
            continue;
        }
        sleep(rings, signal, (timeout - passed).min(LIVENESS_PERIOD));
        // Checking for the node's end is a system call, so it is skipped when a ring has something to poll.
        if !rings.iter().any(Attachment::is_ready) && rings.iter_mut().any(Attachment::detects_end) {
            return WaitResult::Ready;
        }
    }
}

fn sleep(rings: &[Attachment], signal: Option<&WakeSignal>, timeout: Duration) {
    let here = &rings[..rings.len().min(WORDS_MAX)];
    here.iter().for_each(|ring| ring.end.enter_sleep());
    wake::fence_before_sleep();
    // A ring that has ended causes no events.
    let news = rings.iter().any(|ring| ring.end_reason.is_none() && ring.end.has_event());
    if !news && !signal.is_some_and(WakeSignal::is_woken) {
        match here {
            // There is no ring to sleep on. The next iteration sees a wake-up.
            [] => std::thread::park_timeout(timeout.min(POLL_PERIOD)),
            [ring] => sleep_on_one(&ring.end, timeout),
            [first, ..] => {
                let has_slept = match signal {
                    Some(signal) if here.len() == rings.len() => signal.sleep_on_all(here, timeout),
                    _ => sleep_on_any(here, timeout.min(POLL_PERIOD)),
                };
                if !has_slept {
                    // A [`ThreadWaker`] wakes the first ring's word.
                    sleep_on_one(&first.end, timeout.min(POLL_PERIOD));
                }
            }
        }
    }
    here.iter().for_each(|ring| ring.end.leave_sleep());
}

fn sleep_on_one(end: &EngineEnd, timeout: Duration) {
    sleep_on_word(end.sleep_word(), wake::ASLEEP, Some(timeout));
}

/// Sleeps on a ring's futex word if it has this value. The caller checks again, whatever has ended the sleep.
pub(super) fn sleep_on_word(word: &AtomicU32, value: u32, timeout: Option<Duration>) {
    if let Some(sleep) = REPLACED_SLEEP.get() {
        return sleep(word, timeout);
    }
    // Not `PRIVATE`: the lane may be in another process.
    let _ = futex::wait(word, futex::Flags::empty(), value, timeout.map(timespec).as_ref());
}

/// Like [`sleep_on_word`], but a wake-up for other futex bits passes the thread by.
pub(super) fn sleep_on_bits(word: &AtomicU32, value: u32, bits: NonZeroU32, timeout: Duration) {
    if let Some(sleep) = REPLACED_SLEEP.get() {
        return sleep(word, Some(timeout));
    }
    let until = clock_gettime(ClockId::Monotonic).checked_add(timespec(timeout));
    let _ = futex::wait_bitset(word, futex::Flags::empty(), value, until.as_ref(), bits);
}

/// Wakes all threads on a ring's futex word, and keeps others from falling asleep there.
pub(super) fn wake_all(word: &AtomicU32) {
    word.store(wake::ENGINE_AWAKE, Ordering::Relaxed);
    let _ = futex::wake(word, futex::Flags::empty(), i32::MAX as u32);
}

/// Lets all threads of this process call `sleep` with a futex word and a timeout, instead of sleeping on one ring. Only
/// the first call has an effect. Public for `bench/counts`, which runs the threads one at a time.
pub fn replace_sleep(sleep: fn(&AtomicU32, Option<Duration>)) {
    let _ = REPLACED_SLEEP.set(sleep);
}

/// Sleeps with `futex_waitv`. Returns false if the system lacks or forbids that call.
fn sleep_on_any(rings: &[Attachment], timeout: Duration) -> bool {
    let mut words = [futex::Wait::new(); WORDS_MAX];
    for (word, ring) in words.iter_mut().zip(rings) {
        let address: *const _ = ring.end.sleep_word();
        word.uaddr = futex::WaitPtr::new(address.cast_mut().cast());
        word.val = wake::ASLEEP.into();
        word.flags = futex::WaitFlags::SIZE_U32;
    }
    let now = clock_gettime(ClockId::Monotonic);
    let until = now.checked_add(timespec(timeout)).unwrap_or(now);
    let woken =
        futex::waitv(&words[..rings.len()], futex::WaitvFlags::empty(), Some(&until), futex::ClockId::Monotonic);
    matches!(woken, Ok(_) | Err(Errno::AGAIN | Errno::INTR | Errno::TIMEDOUT))
}

fn timespec(duration: Duration) -> Timespec {
    Timespec { tv_sec: duration.as_secs() as i64, tv_nsec: i64::from(duration.subsec_nanos()) }
}
