//! Lets a *caller*, a thread of the program, take a replica's next reply while the replica's own thread stays asleep.
//!
//! Both sleep without the replica, on the word of its first ring. The thread that uses the replica last names the
//! *listener* in that word, and the lane wakes only the listener. So a change of the listener costs no system call.

use core::num::NonZeroU32;
use core::sync::atomic::Ordering;
use core::time::Duration;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use rustix::thread::futex;

use super::wait::{sleep_on_bits, wake_all};
use super::{Attachment, ThreadWaker};
use crate::ring::wake::{self, EngineWaker};

/// The futex bit of the replica's own thread.
const OWN_BIT: NonZeroU32 = NonZeroU32::new(2).expect("the bit is set");

/// The thread that the next reply wakes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Listener<'a> {
    OwnThread,
    /// A caller in [`SharedWord::sleep_as_caller`]. Only a node of this release wakes it.
    Caller,
    /// A caller that polls this eventfd. Only a node in this process wakes it.
    EventLoop(&'a Arc<OwnedFd>),
}

/// The futex word of a replica's first ring. It does not borrow the replica.
#[derive(Clone, Debug)]
pub(crate) struct SharedWord {
    ring: EngineWaker,
}

impl Attachment {
    /// Names the listener. Returns false if a reply has arrived already, and may have woken nobody.
    pub(super) fn listen(&self, listener: Listener<'_>) -> bool {
        let value = match listener {
            Listener::OwnThread => wake::ASLEEP,
            Listener::Caller => wake::CALLER_ASLEEP,
            Listener::EventLoop(event) => {
                self.end.caller_event().set(event);
                wake::CALLER_POLLS
            }
        };
        self.end.sleep_word().store(value, Ordering::Relaxed);
        wake::fence_before_sleep();
        !self.end.has_event()
    }

    pub(super) fn shared_word(&self) -> SharedWord {
        SharedWord { ring: self.end.waker() }
    }
}

impl SharedWord {
    /// Lets the replica's own thread sleep, also while a caller listens.
    pub(crate) fn sleep_as_own_thread(&self, waker: &ThreadWaker, timeout: Duration) {
        let word = self.ring.word();
        let value = word.load(Ordering::Relaxed);
        if value != wake::ENGINE_AWAKE {
            waker.sleep_aside(|| sleep_on_bits(word, value, OWN_BIT, timeout));
        }
    }

    /// Lets a caller spin, and then sleep, for as long as it is the listener.
    pub(crate) fn sleep_as_caller(&self, spin: Duration, timeout: Duration) {
        let word = self.ring.word();
        let spin = spin.min(timeout);
        if !spin.is_zero() {
            let begun = Instant::now();
            while begun.elapsed() < spin {
                if word.load(Ordering::Relaxed) != wake::CALLER_ASLEEP {
                    return;
                }
                core::hint::spin_loop();
            }
        }
        sleep_on_bits(word, wake::CALLER_ASLEEP, wake::CALLER_BIT, timeout - spin);
    }

    /// Wakes a caller that has ceased to be the listener.
    pub(crate) fn wake_caller(&self) {
        let _ = futex::wake_bitset(self.ring.word(), futex::Flags::empty(), 1, wake::CALLER_BIT);
    }

    /// Wakes the replica's own thread, and any caller.
    pub(crate) fn wake_all(&self) {
        wake_all(self.ring.word());
    }
}
