//! Creates a takeover's options from the settings of its node.

use core::time::Duration;
use std::path::Path;
use std::time::Instant;

use super::options::{ATTACH_PAUSE, NodeTarget};
use super::retries::kind_of;
use super::{TakeoverError, TakeoverErrorKind, TakeoverOptions};
use crate::client::ring::ask_settings;
use crate::types::{ClusterId, NodeId};
use crate::wire::DecodeError;
use crate::wire::client::decode_addresses;
use crate::wire::node_settings::NodeSettings;

impl TakeoverOptions {
    /// Returns the options for an engine beside the node that has this `engine.socket`. Asks the node for its
    /// settings, and waits at most `node_wait` for it to start. Needs only the feature `client`.
    ///
    /// # Errors
    /// If the node does not answer in time, rejects this user, or is of a release before 0.1.3.
    pub fn for_socket(socket: impl AsRef<Path>, node_wait: Duration) -> Result<TakeoverOptions, TakeoverError> {
        let socket = socket.as_ref();
        let begun = Instant::now();
        let what = format!("cannot get the settings of the node at {}", socket.display());
        let body = loop {
            match ask_settings(socket) {
                Ok(body) => break body,
                Err(error) if kind_of(&error) == TakeoverErrorKind::NodeAway && begun.elapsed() < node_wait => {
                    std::thread::sleep(ATTACH_PAUSE);
                }
                Err(error) => return Err(kind_of(&error).error(format!("{what}: {error}"))),
            }
        };
        let (settings, members) = decode(&body)
            .map_err(|error| TakeoverErrorKind::Invalid.error(format!("{what}: {error}; check the socket's path")))?;
        let options = TakeoverOptions::of_node(NodeTarget::Socket(socket.to_owned()), &settings, members);
        Ok(TakeoverOptions { node_wait, ..options })
    }

    pub(crate) fn of_node(target: NodeTarget, settings: &NodeSettings, members: Vec<NodeId>) -> TakeoverOptions {
        TakeoverOptions {
            has_streams: settings.has_streams == 1,
            has_bundles: settings.has_bundles == 1,
            lanes: settings.lanes.into(),
            lane_cores: settings.lane_cores.iter().collect(),
            keeps_records: settings.keeps_records == 1,
            log_room_bytes: usize::try_from(settings.log_room_bytes).unwrap_or(usize::MAX),
            members,
            ..TakeoverOptions::new(target, ClusterId(settings.cluster), NodeId(settings.node), settings.shards)
        }
    }
}

/// Returns the settings, and the members of the cluster.
fn decode(body: &[u8]) -> Result<(NodeSettings, Vec<NodeId>), DecodeError> {
    let (settings, addresses) = NodeSettings::decode(body)?;
    let members = decode_addresses(addresses).map(|member| member.map(|(node, _)| node));
    Ok((settings, members.collect::<Result<_, _>>()?))
}
