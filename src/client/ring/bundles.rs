//! The attachment through which a takeover submits bundles, and on which its sealer sleeps.
//!
//! The sealer sleeps on the ring's futex word all the time, and the word's value says whether the lane wakes it. Other
//! threads change that value under the bundler's lock. The lane writes only a third value, on which the sealer never
//! sleeps. So a wake-up between the sealer's last step and its sleep is not lost.

use core::sync::atomic::Ordering;

use rustix::thread::futex;

use super::wait::sleep_on_word;
use super::{Attachment, RingError};
use crate::client::RequestId;
use crate::log::bundle::Bundle;
use crate::ring::wake::{self, EngineWaker};
use crate::types::Acks;

/// The value of the futex word while the sealer sleeps, and the lane does not wake it.
const UNDISTURBED: u32 = 2;

/// The next sleep of the sealer. It does not borrow the attachment.
pub(crate) struct SealerSleep {
    ring: EngineWaker,
}

impl Attachment {
    /// Submits a bundle. The attachment has the session of bundles.
    pub(crate) fn submit_bundle(&mut self, bundle: Bundle<'_>) -> Result<RequestId, RingError> {
        let head = bundle.head();
        self.next_serial = head.serial();
        self.submit(bundle.payload(), head.last.timestamp, head.last.epoch, Acks::Quorum)
    }

    /// Lets the next reply wake the sealer, or not. Returns true if a wanted reply has arrived already.
    pub(crate) fn wake_sealer_for_reply(&self, is_wanted: bool) -> bool {
        if !is_wanted {
            // A store would take the word out of the lane's cache.
            if self.end.sleep_word().load(Ordering::Relaxed) != UNDISTURBED {
                self.end.sleep_word().store(UNDISTURBED, Ordering::Relaxed);
            }
            return false;
        }
        self.end.enter_sleep();
        wake::fence_before_sleep();
        self.end.has_event()
    }

    /// Prepares the sealer's sleep. Call it after [`Attachment::wake_sealer_for_reply`].
    pub(crate) fn prepare_sealer_sleep(&self) -> SealerSleep {
        SealerSleep { ring: self.end.waker() }
    }

    /// Wakes the sealer: for a burst, or because the ring is about to be replaced or dropped.
    pub(crate) fn wake_sealer(&self) {
        self.end.leave_sleep();
        let _ = futex::wake(self.end.sleep_word(), futex::Flags::empty(), 1);
    }
}

impl SealerSleep {
    pub(crate) fn sleep(self) {
        let word = self.ring.word();
        let value = word.load(Ordering::Relaxed);
        if matches!(value, wake::ASLEEP | UNDISTURBED) {
            sleep_on_word(word, value, None);
        }
    }
}
