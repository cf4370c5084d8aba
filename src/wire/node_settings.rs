//! The settings that an engine asks of its node, instead of reading the node's configuration.
//!
//! The engine sends [`SETTINGS_QUESTION`] instead of a [hello](super::attach). The welcome then has a [`NodeSettings`]
//! and the list of the members' client addresses instead of a path. A node before wire version 7 rejects the question
//! for its version.

use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use super::DecodeError;

pub(crate) const SETTINGS_QUESTION: &[u8] = b"PLS1";

/// The settings of a node that its takeover needs. Each flag is 0 or 1.
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
pub(crate) struct NodeSettings {
    pub(crate) cluster: u64,
    /// The length of the longest record that the log is sure to have room for.
    pub(crate) log_room_bytes: u64,
    pub(crate) node: u32,
    /// The number of shards that Kafka does not use.
    pub(crate) shards: u32,
    pub(crate) lanes: u16,
    pub(crate) has_streams: u16,
    pub(crate) has_bundles: u16,
    pub(crate) keeps_records: u16,
    pub(crate) lane_cores: CoreBits,
}

/// A bit for each core that an affinity can name.
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(transparent)]
pub(crate) struct CoreBits([u64; 16]);

impl CoreBits {
    pub(crate) fn new(cores: &[usize]) -> CoreBits {
        let mut words = [0; 16];
        for core in cores {
            if let Some(word) = words.get_mut(core / 64) {
                *word |= 1 << (core % 64);
            }
        }
        CoreBits(words)
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = usize> {
        (0..64 * self.0.len()).filter(move |core| self.0[core / 64] >> (core % 64) & 1 == 1)
    }
}

impl NodeSettings {
    /// Returns the whole answer. `addresses` is from [`encode_addresses`](super::client::encode_addresses).
    pub(crate) fn encode(&self, addresses: &str) -> Vec<u8> {
        [&super::attach::encode_reply(Ok(())), bytemuck::bytes_of(self), addresses.as_bytes()].concat()
    }

    /// Decodes the body of a welcome into the settings and the list of addresses.
    pub(crate) fn decode(body: &[u8]) -> Result<(NodeSettings, &str), DecodeError> {
        let (row, list) = body.split_at_checked(size_of::<NodeSettings>()).ok_or(DecodeError::Truncated)?;
        let settings: NodeSettings = bytemuck::pod_read_unaligned(row);
        if settings.lanes == 0 {
            return Err(DecodeError::Field("lanes"));
        }
        Ok((settings, core::str::from_utf8(list).map_err(|_| DecodeError::Field("addresses"))?))
    }
}
