//! The options for the takeover of an engine beside a node.

use super::Node;
use crate::config::{Config, ConfigError, invalid};
use crate::engine::{NodeTarget, TakeoverOptions};
use crate::log::Reclaim;

impl Node {
    /// Returns the options for the [takeover](crate::engine) of an engine in this process.
    pub fn takeover_options(&self) -> TakeoverOptions {
        options(&self.config, NodeTarget::Embedded(self.attach_point()))
    }
}

impl Config {
    /// Returns the options for the [takeover](crate::engine) of an engine whose node runs in another process with this
    /// configuration. Fails without `engine.socket`.
    pub fn takeover_options(&self) -> Result<TakeoverOptions, ConfigError> {
        match &self.engine.socket {
            Some(socket) => Ok(options(self, NodeTarget::Socket(socket.clone()))),
            None => Err(invalid("engine.socket", "is missing; set it, so that an engine can attach")),
        }
    }
}

fn options(config: &Config, target: NodeTarget) -> TakeoverOptions {
    TakeoverOptions {
        has_streams: config.engine.streams,
        keeps_records: config.log.reclaim != Reclaim::Oldest,
        ..TakeoverOptions::new(target, config.node_id(), config.first_reserved_shard().0, config.client_options())
    }
}
