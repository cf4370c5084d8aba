//! Creates a takeover's options from the settings of its node.

use core::time::Duration;
use std::path::Path;
use std::time::Instant;

use super::options::{ATTACH_PAUSE, NodeTarget};
use super::retries::kind_of;
use super::{TakeoverError, TakeoverErrorKind, TakeoverOptions};
use crate::client::ClientOptions;
use crate::client::ring::{AttachError, AttachRejection, ask_settings};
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
                Err(AttachError::Rejected(AttachRejection::Version)) => {
                    let why = "it is of an earlier release; upgrade it, or use `Config::takeover_options`";
                    return Err(TakeoverErrorKind::Invalid.error(format!("{what}: {why}")));
                }
                Err(error) => return Err(kind_of(&error).error(format!("{what}: {error}"))),
            }
        };
        let (settings, client) = decode(&body)
            .map_err(|error| TakeoverErrorKind::Invalid.error(format!("{what}: {error}; check the socket's path")))?;
        let options = TakeoverOptions::of_node(NodeTarget::Socket(socket.to_owned()), &settings, client);
        Ok(TakeoverOptions { node_wait, ..options })
    }

    pub(crate) fn of_node(target: NodeTarget, settings: &NodeSettings, client: ClientOptions) -> TakeoverOptions {
        TakeoverOptions {
            has_streams: settings.has_streams == 1,
            has_bundles: settings.has_bundles == 1,
            lanes: settings.lanes.into(),
            lane_cores: settings.lane_cores.iter().collect(),
            keeps_records: settings.keeps_records == 1,
            log_room_bytes: usize::try_from(settings.log_room_bytes).unwrap_or(usize::MAX),
            ..TakeoverOptions::new(target, NodeId(settings.node), settings.shards, client)
        }
    }
}

fn decode(body: &[u8]) -> Result<(NodeSettings, ClientOptions), DecodeError> {
    let (settings, addresses) = NodeSettings::decode(body)?;
    let mut members = Vec::new();
    for member in decode_addresses(addresses) {
        let (node, address) = member?;
        members.push((node, address.parse().map_err(|_| DecodeError::Field("address"))?));
    }
    Ok((settings, ClientOptions { lanes: settings.lanes, ..ClientOptions::new(ClusterId(settings.cluster), members) }))
}
