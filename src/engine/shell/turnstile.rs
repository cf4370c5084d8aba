//! Lets the submits of a port wait for room one after the other. Short records would otherwise take all room that
//! becomes free, and a long record would never get enough.

use core::sync::atomic::{AtomicU32, Ordering};
use core::time::Duration;
use std::sync::Mutex;

use crate::engine::SubmitRefusal;
use crate::engine::locks::lock;

/// The pause of a submit that waits for room.
const ROOM_PAUSE: Duration = Duration::from_micros(50);

#[derive(Debug, Default)]
pub(super) struct Turnstile {
    /// The number of submits that have found no room, and still wait.
    refused: AtomicU32,
    turn: Mutex<()>,
}

impl Turnstile {
    /// Repeats a submit until it has room. Takes no lock while no submit waits.
    #[inline]
    pub(super) fn pass<T>(&self, mut submit: impl FnMut() -> Result<T, SubmitRefusal>) -> Result<T, SubmitRefusal> {
        let turn = (self.refused.load(Ordering::Relaxed) > 0).then(|| lock(&self.turn));
        let first = submit();
        if !matches!(first, Err(SubmitRefusal::Busy)) {
            return first;
        }
        self.refused.fetch_add(1, Ordering::Relaxed);
        let _turn = turn.unwrap_or_else(|| lock(&self.turn));
        let result = while_busy(submit);
        self.refused.fetch_sub(1, Ordering::Relaxed);
        result
    }
}

/// Repeats a call until it has room.
///
/// It polls, because the call itself frees room: it processes the node's outcomes. A wake-up would also cost every
/// commit a check for waiters.
#[inline]
fn while_busy<T>(mut call: impl FnMut() -> Result<T, SubmitRefusal>) -> Result<T, SubmitRefusal> {
    loop {
        match call() {
            Err(SubmitRefusal::Busy) => std::thread::sleep(ROOM_PAUSE),
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::support::wait_for;

    #[test]
    fn later_submit_does_not_pass_a_waiting_submit() {
        let turnstile = Turnstile::default();
        let attempts = AtomicU32::new(0);
        let long = || if attempts.fetch_add(1, Ordering::SeqCst) < 2000 { Err(SubmitRefusal::Busy) } else { Ok(()) };
        std::thread::scope(|scope| {
            scope.spawn(|| turnstile.pass(long));
            wait_for("the long record waits", || attempts.load(Ordering::SeqCst) > 1);
            assert_eq!(turnstile.pass(|| Ok(attempts.load(Ordering::SeqCst))), Ok(2001));
        });
    }
}
