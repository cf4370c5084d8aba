//! Passes the wake-ups of one ring on to another ring, for kernels on which a thread sleeps on only one futex word.
//!
//! A relay is a thread that sleeps on its ring's word all the time. The lane wakes it like any engine, so it works with
//! nodes of every release. The relay never sleeps on the value that the lane writes, so it misses no wake-up.

use core::sync::atomic::{AtomicBool, Ordering};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use rustix::thread::futex;

use crate::os::fork::ForkGeneration;
use crate::ring::EngineEnd;
use crate::ring::wake::{ENGINE_AWAKE, EngineWaker};

/// The value of the futex word after the relay has taken a wake-up.
const RELAYED: u32 = 2;

/// Wakes the thread that sleeps on one ring whenever the lane of another ring has a reply for it.
#[derive(Debug)]
pub(super) struct WakeRelay {
    route: Arc<RelayRoute>,
    thread: Option<JoinHandle<()>>,
    generation: ForkGeneration,
}

#[derive(Debug)]
struct RelayRoute {
    from: EngineWaker,
    to: EngineWaker,
    is_stopped: AtomicBool,
}

impl WakeRelay {
    /// Starts the thread. It inherits the caller's cores, which are free while the caller sleeps.
    pub(super) fn start(from: &EngineEnd, to: &EngineEnd) -> io::Result<WakeRelay> {
        let route = Arc::new(RelayRoute { from: from.waker(), to: to.waker(), is_stopped: AtomicBool::new(false) });
        let thread_route = Arc::clone(&route);
        let thread = crate::os::thread::spawn("plimsoll-relay", move || thread_route.run())?;
        Ok(WakeRelay { route, thread: Some(thread), generation: ForkGeneration::current() })
    }
}

impl RelayRoute {
    fn run(&self) {
        let word = self.from.word();
        loop {
            let taken = word.compare_exchange(ENGINE_AWAKE, RELAYED, Ordering::SeqCst, Ordering::SeqCst);
            if self.is_stopped.load(Ordering::SeqCst) {
                return;
            }
            if let Err(value) = taken {
                let _ = futex::wait(word, futex::Flags::empty(), value, None);
            } else if let Some(sleeper) = self.to.take_sleeper() {
                let _ = futex::wake(sleeper, futex::Flags::empty(), 1);
            }
        }
    }
}

impl Drop for WakeRelay {
    fn drop(&mut self) {
        let Some(thread) = self.thread.take() else { return };
        if self.generation.is_inherited() {
            // A forked child does not have the thread.
            return core::mem::forget(thread);
        }
        self.route.is_stopped.store(true, Ordering::SeqCst);
        let word = self.route.from.word();
        word.store(ENGINE_AWAKE, Ordering::SeqCst);
        let _ = futex::wake(word, futex::Flags::empty(), 1);
        let _ = thread.join();
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::ring::wake::{ASLEEP, fence_before_sleep};
    use crate::ring::{RingRegion, RingSizes, pair};
    use crate::support::PATIENCE;

    /// No timeout makes up for a lost wake-up here.
    #[test]
    fn every_wakeup_reaches_the_first_ring() {
        let [(first, _), (further, lane)] = [(); 2].map(|()| pair(RingRegion::allocate(RingSizes::default())));
        let _relay = WakeRelay::start(&further, &first).unwrap();
        for _ in 0..2000 {
            first.enter_sleep();
            further.enter_sleep();
            fence_before_sleep();
            futex::wake(lane.take_sleeper().unwrap(), futex::Flags::empty(), 1).unwrap();
            let woken =
                futex::wait(first.sleep_word(), futex::Flags::empty(), ASLEEP, PATIENCE.try_into().ok().as_ref());
            assert_ne!(woken, Err(rustix::io::Errno::TIMEDOUT));
            first.leave_sleep();
            further.leave_sleep();
        }
    }
}
