//! Locks that a lane shares with other threads. A contended mutex would put the lane to sleep in the kernel.

use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};

/// Number of yields after which a thread sleeps after all. A thread with real-time priority never yields its core to a
/// holder with a lower priority.
const YIELDS_MAX: u32 = 1_000_000;

/// Locks a mutex without sleeping. Its holders must do no I/O, and must not leave the value half changed in a panic.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    for _ in 0..YIELDS_MAX {
        match mutex.try_lock() {
            Ok(guard) => return guard,
            Err(TryLockError::Poisoned(poisoned)) => return poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => std::thread::yield_now(),
        }
    }
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::path::Path;
    use std::sync::OnceLock;
    use std::{fs, thread};

    use super::*;

    /// Returns whether a thread sleeps, and the clock ticks for which it has run.
    fn state_of(thread: &Path) -> (bool, u64) {
        let stat = fs::read_to_string(thread.join("stat")).unwrap();
        let fields: Vec<&str> = stat.rsplit_once(") ").unwrap().1.split(' ').collect();
        (fields[0] == "S", fields[11..13].iter().map(|ticks| ticks.parse::<u64>().unwrap()).sum())
    }

    #[test]
    fn thread_that_waits_for_the_lock_keeps_running() {
        let mutex = Mutex::new(());
        let waiter = OnceLock::new();
        thread::scope(|scope| {
            let _held = lock(&mutex);
            scope.spawn(|| {
                waiter.set(fs::canonicalize("/proc/thread-self").unwrap()).unwrap();
                drop(lock(&mutex));
            });
            loop {
                let (sleeps, ticks) = state_of(waiter.wait());
                assert!(!sleeps, "the waiting thread sleeps");
                if ticks > 0 {
                    break;
                }
            }
        });
    }
}
