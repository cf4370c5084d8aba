//! Rust names of the legacy release. Each module here is re-exported by the module of the same name.
#![allow(deprecated, missing_docs, reason = "each deprecation names the item with the documentation")]

#[cfg(feature = "client")]
pub(crate) mod client;
#[allow(unreachable_pub, reason = "a crate without the takeover exports the module itself")]
pub mod engine;
pub(crate) mod log;
#[cfg(feature = "node")]
pub(crate) mod node;
#[cfg(feature = "client")]
pub(crate) mod ring;

use core::time::Duration;

use crate::types::{Epoch, Stamp, Time};

#[cfg_attr(not(internals), doc(hidden))]
impl Stamp {
    #[deprecated(note = "use `Stamp::MAX`")]
    pub const NEVER: Stamp = Stamp::MAX;

    #[deprecated(note = "use `Stamp::epoch_start`")]
    pub const fn begin_of(epoch: Epoch) -> Stamp {
        Stamp::epoch_start(epoch)
    }

    #[deprecated(note = "use `Stamp::epoch_end`")]
    pub const fn end_of(epoch: Epoch) -> Stamp {
        Stamp::epoch_end(epoch)
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl Time {
    #[deprecated(note = "use `Time::plus`")]
    pub fn after(self, duration: Duration) -> Time {
        self.plus(duration)
    }
}
