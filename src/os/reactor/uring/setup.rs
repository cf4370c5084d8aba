//! Creates a ring with the best mode that the kernel supports, or reports who forbids it.

use std::io;

use io_uring::IoUring;

use crate::os::fork;

/// Entries that can be queued between two submissions. A full queue is submitted at once, so this limits nothing.
pub(super) const SUBMISSIONS: u32 = 256;

/// Completions that fit before the kernel must store them separately: one per client, and some spare.
pub(super) const COMPLETIONS: u32 = 4096;

/// The way in which a ring posts completions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::os::reactor) enum CompletionMode {
    /// When the lane asks for them (Linux 6.1).
    Deferred,
    /// When the lane enters the kernel anyway (Linux 5.19).
    Cooperative,
    /// At once, by interrupting the lane.
    Plain,
}

impl CompletionMode {
    /// All modes, best first.
    pub(in crate::os::reactor) const ALL: [CompletionMode; 3] =
        [CompletionMode::Deferred, CompletionMode::Cooperative, CompletionMode::Plain];

    /// Names of the kernel's flags.
    pub(in crate::os::reactor) fn words(self) -> &'static str {
        match self {
            CompletionMode::Deferred => "SINGLE_ISSUER and DEFER_TASKRUN",
            CompletionMode::Cooperative => "COOP_TASKRUN",
            CompletionMode::Plain => "no flags",
        }
    }

    fn set_up(self) -> io::Result<IoUring> {
        let mut builder = IoUring::builder();
        // A child that maps the queues would keep the ring open, and with it all files that the ring uses.
        builder.setup_cqsize(COMPLETIONS).setup_clamp().dontfork();
        match self {
            CompletionMode::Deferred => {
                builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag();
            }
            CompletionMode::Cooperative => {
                builder.setup_coop_taskrun().setup_taskrun_flag();
            }
            CompletionMode::Plain => {}
        }
        fork::own(|| builder.build(SUBMISSIONS))
    }
}

/// Creates a ring with the first of these modes that the kernel supports.
pub(super) fn set_up(modes: &[CompletionMode]) -> io::Result<IoUring> {
    let mut outcome = Err(io::Error::from_raw_os_error(libc::EINVAL));
    for mode in modes {
        outcome = mode.set_up();
        if !outcome.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EINVAL)) {
            break;
        }
    }
    outcome
}

/// Rewords a setup error for operators.
pub(super) fn explain(error: &io::Error) -> io::Error {
    let words = match error.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => "io_uring is forbidden by kernel.io_uring_disabled or a seccomp filter",
        Some(libc::ENOSYS) => "this kernel has no io_uring, or a seccomp filter hides it",
        Some(libc::ENOMEM) => "no memory for an io_uring; raise RLIMIT_MEMLOCK",
        Some(libc::EMFILE | libc::ENFILE) => "no file descriptor is left for an io_uring",
        _ => "cannot set up an io_uring",
    };
    io::Error::new(error.kind(), format!("{words} ({error})"))
}
