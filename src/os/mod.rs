//! Services of Linux that the rest of the crate shares: cores, clocks, threads, forks, waiting, and files.

pub(crate) mod affinity;
pub(crate) mod background;
#[cfg(feature = "node")]
pub(crate) mod boot;
#[cfg(feature = "node")]
pub mod clock;
pub(crate) mod durable_file;
pub(crate) mod errno;
pub(crate) mod flock;
pub(crate) mod fork;
#[cfg(feature = "node")]
pub(crate) mod heap;
pub(crate) mod kill;
#[cfg(feature = "node")]
pub(crate) mod pci;
pub(crate) mod random;
pub mod reactor;
pub mod shell;
pub(crate) mod socket_holder;
pub(crate) mod spin;
mod start_affinity;
pub(crate) mod text_file;
pub(crate) mod thread;
#[cfg(feature = "node")]
pub(crate) mod time_slice;
