//! Legacy names of [`crate::node`], its configuration, and [`crate::local`].

use std::io;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;

use crate::client::ClientOptions;
use crate::config::{Config, ConfigError, DevicePaths, Member};
use crate::local::Cluster;
use crate::node::{AttachPoint, Node};
use crate::types::{LaneId, NodeId};
use crate::watermark::table::WatermarkTable;

pub(crate) mod top {
    aliases! {
        Desk = node::AttachPoint;
    }
}

pub(crate) mod config {
    // An alias would lack the constructor of the tuple struct.
    pub use crate::config::DevicePaths as Devices;
    aliases! {
        Admin = node::config::AdminConfig;
        Cpu = node::config::CpuConfig;
        Engine = node::config::EngineConfig;
        Log = node::config::LogConfig;
        Memory = node::config::MemoryConfig;
        Raft = node::config::RaftConfig;
        Rdma = node::config::RdmaConfig;
        Udp = node::config::UdpConfig;
    }
}

pub(crate) mod local {
    aliases! {
        Shape = local::ClusterOptions;
    }

    #[deprecated(note = "use `local::relax_timeouts`")]
    pub fn be_patient(config: &mut crate::config::Config) {
        crate::local::relax_timeouts(config);
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl ClientOptions {
    #[deprecated(note = "use `Config::client_options`")]
    pub fn from_config(config: &Config) -> ClientOptions {
        config.client_options()
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl Node {
    #[deprecated(note = "use `Node::attach_point`")]
    pub fn desk(&self) -> AttachPoint {
        self.attach_point()
    }

    #[deprecated(note = "use `Node::watermarks`")]
    pub fn board(&self) -> Option<Arc<WatermarkTable>> {
        self.watermarks()
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl Config {
    #[deprecated(note = "use `Config::check_values`")]
    pub fn check_shape(&self) -> Result<(), ConfigError> {
        self.check_values()
    }

    #[deprecated(note = "use `Config::own_member`")]
    pub fn me(&self) -> Option<&Member> {
        self.own_member()
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl DevicePaths {
    #[deprecated(note = "use `DevicePaths::for_lane`")]
    pub fn of(&self, lane: LaneId) -> Option<&Path> {
        self.for_lane(lane)
    }
}

#[cfg_attr(not(internals), doc(hidden))]
impl Cluster {
    #[deprecated(note = "use `Cluster::try_wait`")]
    pub fn has_ended(&mut self, id: NodeId) -> io::Result<Option<ExitStatus>> {
        self.try_wait(id)
    }

    #[deprecated(note = "use `Cluster::check_running`")]
    pub fn check(&mut self) -> io::Result<()> {
        self.check_running()
    }

    #[deprecated(note = "use `Cluster::log_tail`")]
    pub fn last_words(&self, id: NodeId) -> String {
        self.log_tail(id)
    }

    #[deprecated(note = "use `Cluster::all_log_tails`")]
    pub fn all_last_words(&self) -> String {
        self.all_log_tails()
    }
}
