//! Safe wrappers of libibverbs. They alone decide in which order objects are registered, posted and destroyed.
//!
//! Memory that the device may access outlives the queue pair that it was posted to. A [`QueuePair`] drops its raw queue
//! pair first, and each object holds those that it was made from. Memory that the device does not release is kept until
//! it is closed.
//!
//! The calls of libibverbs are thread-safe, so the objects may move between a lane and its setup threads.

mod completion;
mod device;
mod memory;
mod queue_pair;
mod raw_queue_pair;
mod receive;
mod send;
mod sys;

use std::io;

pub(super) use self::completion::{CompletionQueue, WorkCompletion};
pub(super) use self::device::{DeviceEvent, RdmaDevice, RdmaPort, device_names};
pub(super) use self::memory::{MemoryRegion, ProtectionDomain};
pub(super) use self::queue_pair::{Buffers, QueuePair};
pub(super) use self::raw_queue_pair::{QueueSizes, RouteOptions, Tag};

#[derive(Debug, thiserror::Error)]
#[error("{call}: {cause}")]
pub(super) struct VerbError {
    pub(super) call: &'static str,
    #[source]
    pub(super) cause: io::Error,
}

impl VerbError {
    /// Error of a call that leaves the cause in `errno`.
    fn last(call: &'static str) -> VerbError {
        VerbError { call, cause: io::Error::last_os_error() }
    }

    /// Converts the result of a call that returns 0 or an error number.
    fn check(call: &'static str, returned: i32) -> Result<(), VerbError> {
        match returned {
            0 => Ok(()),
            -1 => Err(VerbError::last(call)),
            code => Err(VerbError { call, cause: io::Error::from_raw_os_error(code.abs()) }),
        }
    }
}
