//! Locks that outlast a panic, because the takeover must still end in order.

use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};

/// Locks the state of a takeover, also after a panic.
pub(crate) fn lock<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Locks a mutex unless another thread holds it. Waiting would cost that thread a system call.
pub(super) fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}
