//! Makes a takeover that a forked child has inherited behave like a takeover that has failed.

use core::ops::Deref;
use std::sync::{Arc, OnceLock};

use super::rings::RingPort;
use super::{SharedTakeover, TakeoverErrorKind};
use crate::os::fork::{ForkGeneration, INHERITED};

/// The state behind a [`Takeover`](super::Takeover). A forked child gets a stand-in, and never uses its copy of the
/// state: that copy may say for ever that the engine leads, and a missing thread may hold its locks.
#[derive(Clone)]
pub(super) struct ForkGuard {
    shared: Arc<SharedTakeover>,
    generation: ForkGeneration,
    stand_in: OnceLock<Arc<SharedTakeover>>,
}

impl ForkGuard {
    pub(super) fn new(shared: SharedTakeover) -> ForkGuard {
        ForkGuard { shared: Arc::new(shared), generation: ForkGeneration::current(), stand_in: OnceLock::new() }
    }

    #[cold]
    fn create_stand_in(&self) -> Arc<SharedTakeover> {
        let SharedTakeover { options, leadership_waker, apply_waker, .. } = &*self.shared;
        let streams = options.submit_path(vec![RingPort::default()]);
        let wakers = (leadership_waker.clone(), apply_waker.clone());
        let stand_in = SharedTakeover::new(options.clone(), streams, wakers, None);
        let _ = stand_in.failure.set(TakeoverErrorKind::Ended.error(INHERITED));
        stand_in.finish();
        Arc::new(stand_in)
    }
}

impl Deref for ForkGuard {
    type Target = Arc<SharedTakeover>;

    #[inline]
    fn deref(&self) -> &Arc<SharedTakeover> {
        if self.generation.is_inherited() { self.stand_in.get_or_init(|| self.create_stand_in()) } else { &self.shared }
    }
}
