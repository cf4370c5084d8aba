//! Paths that modules had in a release. Each module here is re-exported by the module of the same name.
#![allow(deprecated, missing_docs, reason = "each alias names the item with the documentation")]

/// Modules at the root of the crate.
pub(crate) mod root {
    #[cfg(not(any(feature = "client", feature = "sim")))]
    pub use crate::compat::names::engine;

    /// Former name of [`crate::metrics`].
    #[cfg(feature = "node")]
    pub mod admin {
        pub use crate::metrics::{Family, LANE_TIMEOUT as SILENT, REFRESH_INTERVAL as PACE, Server};
        aliases! {
            Limits = metrics::ServerLimits;
        }
    }

    /// Former name of [`crate::lane`].
    pub mod shard {
        pub use crate::lane::{DRAIN_BOUND, Lane, Turn};
        aliases! {
            Drained = lane::DrainSummary;
            Stopped = lane::StopReason;
        }
    }
}

pub(crate) mod io {
    pub use crate::link::datagram;
    pub use crate::ring;
    #[cfg(feature = "node")]
    pub use crate::{disk, os::clock};
    #[cfg(feature = "client")]
    pub use crate::{link, os::reactor};
}

#[cfg(feature = "client")]
pub(crate) mod link {
    pub use crate::logging::{
        FLUSH_BOUND, Level, LogSink, Reporter, dropped_lines, flush_log, log, log_info, set_log_sink, start_log_writer,
    };
}

#[cfg(feature = "node")]
pub(crate) mod node {
    pub use crate::{config, doctor};
}

pub(crate) mod types {
    #[cfg_attr(not(internals), doc(hidden))]
    pub use crate::timing::AdaptiveTimeout;
    pub use crate::timing::Histogram;
}

pub(crate) mod wire {
    pub use crate::identity;
}

/// Items of `wire::founding`.
pub(crate) mod founding {
    pub use crate::identity::FoundingState;
}
