//! The settings that a node gives to the takeover of its engine.

use crate::config::Config;
use crate::log::{Reclaim, record_bytes_max};
use crate::wire::client::encode_addresses;
use crate::wire::node_settings::{CoreBits, NodeSettings};

pub(super) fn settings_of(config: &Config) -> NodeSettings {
    let keeps_records = config.log.reclaim != Reclaim::Oldest;
    let capacity_mib = config.log.known_capacity_mib().filter(|_| keeps_records);
    NodeSettings {
        cluster: config.cluster_id().0,
        log_room_bytes: capacity_mib.map_or(u64::MAX, |mib| record_bytes_max(mib << 20, config.log.segment_mib << 20)),
        node: config.node,
        shards: config.first_reserved_shard().0,
        lanes: config.lanes,
        has_streams: config.engine.streams.into(),
        has_bundles: config.engine.bundles.into(),
        keeps_records: keeps_records.into(),
        lane_cores: CoreBits::new(&config.cpu.cores),
    }
}

/// Returns the answer for an engine that has asked for the settings.
pub(super) fn encode_settings(config: &Config) -> Vec<u8> {
    let members = config.members.iter().map(|member| (member.node_id(), member.client.to_string()));
    settings_of(config).encode(&encode_addresses(members))
}
