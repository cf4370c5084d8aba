//! The options for the takeover of an engine beside a node.

use super::Node;
use super::settings::settings_of;
use crate::config::{Config, ConfigError, invalid};
use crate::engine::{NodeTarget, TakeoverOptions};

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
    TakeoverOptions::of_node(
        target,
        &settings_of(config),
        config.members.iter().map(|member| member.node_id()).collect(),
    )
}
