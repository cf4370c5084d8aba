//! Settings that all nodes of a cluster share. Nodes compare them in every greeting.

use core::fmt;

use crate::limits::{SHARDS_MAX, VOTERS_MAX};
use crate::types::{NodeId, crc32c, crc32c_append};

const LISTED_MAX: usize = 10;

/// Bits of a shape, above the number of shards.
const SHAPE_STREAMS: u32 = 1 << 31;
const SHAPE_BUNDLES: u32 = 1 << 30;

/// Settings that must be equal on all nodes. Otherwise two nodes could commit different records at the same index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterSettings {
    /// Ascending; the first `count` are members.
    members: [u32; VOTERS_MAX],
    count: u8,
    /// Number of shards.
    pub shards: u32,
    /// Whether the shards are streams of an engine.
    pub streams: bool,
    /// Whether the engine packs bundles.
    bundles: bool,
    /// Checksum of the backup with which the nodes began; 0: none.
    backup: u16,
    /// Whether the cluster is known to exist. Only a rejection states it, and nodes do not compare it.
    exists: bool,
}

impl ClusterSettings {
    /// Creates the settings of a cluster with these members, in any order.
    ///
    /// # Panics
    /// If there are more members than [`VOTERS_MAX`].
    pub fn new(members: impl IntoIterator<Item = NodeId>, shards: u32, streams: bool) -> ClusterSettings {
        let mut settings = ClusterSettings { shards, streams, ..ClusterSettings::default() };
        for node in members {
            settings.members[usize::from(settings.count)] = node.0;
            settings.count += 1;
        }
        settings.members[..usize::from(settings.count)].sort_unstable();
        settings
    }

    /// Returns the settings of the same cluster, restored from a backup with this checksum.
    pub fn restored_from(self, backup: u16) -> ClusterSettings {
        ClusterSettings { backup, ..self }
    }

    /// Returns the same settings, with or without `engine.bundles`.
    #[cfg(any(feature = "node", test))]
    pub(crate) fn with_bundles(self, bundles: bool) -> ClusterSettings {
        ClusterSettings { bundles, ..self }
    }

    /// Returns the same settings, for a rejection by a node that knows that its cluster exists.
    pub(crate) fn of_existing_cluster(self) -> ClusterSettings {
        ClusterSettings { exists: true, ..self }
    }

    /// Returns whether these settings of a rejection show that the cluster exists.
    pub(crate) fn is_of_existing_cluster(&self) -> bool {
        self.exists || self.backup != 0
    }

    /// Returns the settings that a joining node knows, too, as one number: see [`super::hello::Extensions::shape`].
    pub(crate) fn shape(&self) -> u32 {
        self.shards | if self.streams { SHAPE_STREAMS } else { 0 } | if self.bundles { SHAPE_BUNDLES } else { 0 }
    }

    /// Returns whether a [shape](ClusterSettings::shape) describes a cluster with bundles.
    pub(crate) fn shape_has_bundles(shape: u32) -> bool {
        shape & SHAPE_BUNDLES != 0
    }

    /// Returns a text for such a number.
    pub(super) fn describe_shape(shape: u32) -> impl fmt::Display {
        let shards = shape & !(SHAPE_STREAMS | SHAPE_BUNDLES);
        fmt::from_fn(move |f| match shape {
            0 => write!(f, "the settings of a release without engine.bundles"),
            _ if Self::shape_has_bundles(shape) => write!(f, "shards = {shards} and engine.bundles = true"),
            _ => write!(f, "shards = {shards} and engine.streams = {}", shape & SHAPE_STREAMS != 0),
        })
    }

    /// Returns a CRC32C of the settings. 0 if there are no members, and only then.
    pub fn checksum(&self) -> u32 {
        if self.count == 0 {
            return 0;
        }
        let mut sum = crc32c(&self.shards.to_le_bytes());
        sum = crc32c_append(sum, &[u8::from(self.streams) | u8::from(self.bundles) << 1, self.count]);
        for node in self.members {
            sum = crc32c_append(sum, &node.to_le_bytes());
        }
        if self.backup != 0 {
            sum = crc32c_append(sum, &self.backup.to_le_bytes());
        }
        sum.max(1)
    }

    /// Packs the settings for a rejection: all in one number, except the first node ids.
    pub(super) fn pack(&self) -> (u64, [u32; LISTED_MAX]) {
        let numbers = u64::from(self.shards)
            | u64::from(self.streams) << 32
            | u64::from(self.exists) << 33
            | u64::from(self.bundles) << 34
            | u64::from(self.count) << 40
            | u64::from(self.backup) << 48;
        let mut ids = [0; LISTED_MAX];
        ids.copy_from_slice(&self.members[..LISTED_MAX]);
        (numbers, ids)
    }

    pub(super) fn unpack(numbers: u64, ids: [u32; LISTED_MAX]) -> ClusterSettings {
        let mut members = [0; VOTERS_MAX];
        members[..LISTED_MAX].copy_from_slice(&ids);
        ClusterSettings {
            members,
            count: ((numbers >> 40) as u8).min(VOTERS_MAX as u8),
            shards: (numbers as u32).min(SHARDS_MAX),
            streams: numbers >> 32 & 1 == 1,
            bundles: numbers >> 34 & 1 == 1,
            backup: (numbers >> 48) as u16,
            exists: numbers >> 33 & 1 == 1,
        }
    }
}

impl fmt::Display for ClusterSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "members")?;
        for (at, node) in self.members[..usize::from(self.count)].iter().enumerate() {
            let comma = if at == 0 { "" } else { "," };
            // A rejection carries only the first ids.
            if *node == 0 { write!(f, "{comma} …")? } else { write!(f, "{comma} {node}")? }
        }
        write!(f, "; shards = {}; engine.streams = {}", self.shards, self.streams)?;
        if self.bundles {
            write!(f, "; engine.bundles = true")?;
        }
        if self.backup == 0 { Ok(()) } else { write!(f, "; restored from backup {:04x}", self.backup) }
    }
}

#[cfg(test)]
mod tests {
    use alloc::string::ToString;

    use super::*;

    #[test]
    fn settings_are_equal_whatever_the_order_of_members() {
        let settings =
            |ids: &[u32], shards, streams| ClusterSettings::new(ids.iter().copied().map(NodeId), shards, streams);
        let one = settings(&[1, 2, 3], 4, false);
        assert_eq!(one, settings(&[3, 1, 2], 4, false));
        assert_eq!(one.to_string(), "members 1, 2, 3; shards = 4; engine.streams = false");
        let restored = one.restored_from(0xab);
        assert!(restored.to_string().ends_with("; restored from backup 00ab"), "{restored}");
        let others =
            [settings(&[1, 2], 4, false), settings(&[1, 2, 3], 5, false), settings(&[1, 2, 3], 4, true), restored];
        for other in others {
            assert_ne!(one.checksum(), other.checksum());
        }
        for settings in [one, restored] {
            let (numbers, ids) = settings.pack();
            assert_eq!(ClusterSettings::unpack(numbers, ids), settings);
        }
    }

    #[test]
    fn bundles_are_part_of_the_checksum_the_shape_and_a_rejection() {
        let plain = ClusterSettings::new([1, 2, 3].map(NodeId), SHARDS_MAX, true);
        let bundled = plain.with_bundles(true);
        assert_ne!(plain.checksum(), bundled.checksum());
        assert_eq!([plain.shape(), bundled.shape()], [0x8001_0000, 0xc001_0000]);
        let described = ClusterSettings::describe_shape(bundled.shape()).to_string();
        assert_eq!(described, "shards = 65536 and engine.bundles = true");
        let (numbers, ids) = bundled.pack();
        assert!(ClusterSettings::unpack(numbers, ids).to_string().ends_with("; engine.bundles = true"));
    }
}
