//! The options for the takeover of an engine beside a node.

use super::Node;
use crate::config::{Config, ConfigError, invalid};
use crate::engine::{NodeTarget, TakeoverOptions};
use crate::log::{Reclaim, record_bytes_max};

impl Node {
    /// Returns the options for the [takeover](crate::engine) of an engine in this process.
    pub fn takeover_options(&self) -> TakeoverOptions {
        // In a forked child, a thread of the parent may hold the roster's lock for ever.
        let present = (!self.roster.generation.is_inherited()).then(|| self.roster.config());
        options(present.as_ref().unwrap_or(&self.config), NodeTarget::Embedded(self.attach_point()))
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
    let keeps_records = config.log.reclaim != Reclaim::Oldest;
    let capacity_mib = config.log.known_capacity_mib().filter(|_| keeps_records);
    let room_bytes = capacity_mib.map(|mib| record_bytes_max(mib << 20, config.log.segment_mib << 20));
    TakeoverOptions {
        has_streams: config.engine.streams,
        has_bundles: config.engine.bundles,
        lanes: config.lanes.into(),
        keeps_records,
        log_room_bytes: room_bytes.map_or(usize::MAX, |bytes| bytes as usize),
        ..TakeoverOptions::new(target, config.node_id(), config.first_reserved_shard().0, config.client_options())
    }
}
