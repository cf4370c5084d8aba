//! Static variables that work in a forked child, although a thread of the parent was using them.
#![allow(unsafe_code, reason = "replaces a leaked value through an atomic pointer, because a lock could be inherited")]

use core::marker::PhantomData;
use core::sync::atomic::{AtomicPtr, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError, TryLockError};

use super::ForkGeneration;

/// A static value that each process creates for itself, at its first use.
pub(crate) struct ProcessLocal<T: 'static> {
    /// Null, or a leaked slot.
    newest: AtomicPtr<GenerationSlot<T>>,
    /// Gives this type the `Send` and `Sync` of its slots.
    _value: PhantomData<OnceLock<T>>,
}

struct GenerationSlot<T: 'static> {
    generation: ForkGeneration,
    value: OnceLock<T>,
    /// The slot of the nearest ancestor that had one.
    ancestor: Option<&'static GenerationSlot<T>>,
}

impl<T> ProcessLocal<T> {
    pub(crate) const fn new() -> ProcessLocal<T> {
        ProcessLocal { newest: AtomicPtr::new(core::ptr::null_mut()), _value: PhantomData }
    }

    /// Returns the value of this process, if it has created one.
    pub(crate) fn get(&self) -> Option<&T> {
        self.newest().filter(|slot| !slot.generation.is_inherited())?.value.get()
    }

    /// Returns the value of this process. `create` gets the value that the process has inherited, if there is one.
    pub(crate) fn get_or_init(&self, create: impl FnOnce(Option<&T>) -> T) -> &T {
        let slot = self.own_slot();
        slot.value.get_or_init(|| create(slot.ancestor.and_then(|ancestor| ancestor.value.get())))
    }

    fn newest(&self) -> Option<&'static GenerationSlot<T>> {
        // SAFETY: the pointer is null or comes from `Box::into_raw`, and a published slot is never freed.
        unsafe { self.newest.load(Ordering::Acquire).as_ref() }
    }

    fn own_slot(&self) -> &'static GenerationSlot<T> {
        loop {
            let ancestor = match self.newest() {
                Some(slot) if !slot.generation.is_inherited() => return slot,
                ancestor => ancestor,
            };
            let expected = ancestor.map_or(core::ptr::null(), core::ptr::from_ref).cast_mut();
            let slot = GenerationSlot { generation: ForkGeneration::current(), value: OnceLock::new(), ancestor };
            let slot = Box::into_raw(Box::new(slot));
            if self.newest.compare_exchange(expected, slot, Ordering::Release, Ordering::Relaxed).is_err() {
                // SAFETY: another thread was faster, so this slot was never published.
                drop(unsafe { Box::from_raw(slot) });
            }
        }
    }
}

/// A static mutex that a forked child never finds locked. The child keeps the parent's value, or starts with the
/// default if a thread of the parent held the lock.
pub(crate) struct ProcessMutex<T: 'static>(ProcessLocal<Mutex<T>>);

impl<T: Default> ProcessMutex<T> {
    pub(crate) const fn new() -> ProcessMutex<T> {
        ProcessMutex(ProcessLocal::new())
    }

    /// Locks the mutex, also if a thread has panicked with it.
    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        let mutex = self.0.get_or_init(|inherited| {
            let value = inherited.and_then(try_lock).map(|mut value| core::mem::take(&mut *value));
            Mutex::new(value.unwrap_or_default())
        });
        mutex.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the value as a new child has inherited it. Never allocates or waits.
    pub(super) fn try_lock_inherited(&self) -> Option<MutexGuard<'_, T>> {
        try_lock(self.0.newest()?.value.get()?)
    }
}

fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}
