//! Starts the takeover's threads on their cores.

use std::thread::JoinHandle;

use rustix::thread::{CpuSet, sched_setaffinity};

use super::{SharedTakeover, TakeoverError, TakeoverErrorKind, TakeoverOptions};
use crate::logging::{Level, log};
use crate::os::affinity::{Cores, available_cores, free_cores, set_affinity};

impl TakeoverOptions {
    pub(super) fn check_apply_core(&self) -> Result<(), TakeoverError> {
        let Some(core) = self.apply_core else { return Ok(()) };
        let choices = Vec::from_iter(&available_cores() - &self.lane_cores);
        if choices.contains(&core) {
            return Ok(());
        }
        let why = if self.lane_cores.contains(&core) { "runs a lane" } else { "is not available to this process" };
        Err(TakeoverErrorKind::Invalid.error(format!("`apply_core` is {core}, which {why}; choose from {choices:?}")))
    }

    fn choose_cores(&self) -> Cores {
        free_cores(self.lane_cores.iter().copied().chain(self.apply_core).collect()).unwrap_or_else(|shared| {
            log(
                Level::Warning,
                format_args!(
                    "the takeover's threads share the cores {:?} with a lane or a pinned thread, which can delay a \
                     transaction by milliseconds; set `apply_core`, or start the process with a further core",
                    Vec::from_iter(&shared)
                ),
            );
            shared
        })
    }
}

impl SharedTakeover {
    /// Starts a thread. The program's thread makes the first call, which chooses the cores of all threads.
    pub(super) fn spawn<T: Send + 'static>(
        &self,
        name: &str,
        run: impl FnOnce() -> T + Send + 'static,
    ) -> Result<JoinHandle<T>, TakeoverError> {
        let cores = self.cores.get_or_init(|| self.options.choose_cores()).clone();
        let spawned = crate::os::thread::spawn_for_callbacks(name, move || {
            set_affinity(&cores);
            run()
        });
        spawned.map_err(|error| TakeoverErrorKind::System.error(format!("cannot start the thread {name}: {error}")))
    }

    /// Moves the calling thread to [`TakeoverOptions::apply_core`], if that is set.
    pub(super) fn pin_applier(&self) -> Result<(), TakeoverError> {
        let Some(core) = self.options.apply_core else { return Ok(()) };
        let mut set = CpuSet::new();
        set.set(core);
        sched_setaffinity(None, &set).map_err(|error| {
            TakeoverErrorKind::System.error(format!("cannot run on core {core}: {error}; give another `apply_core`"))
        })
    }
}
