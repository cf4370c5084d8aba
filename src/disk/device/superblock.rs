//! Superblock of a device: the owner of its log, and the layout.
//!
//! ```text
//!  0  magic         "PLIMSOLL"
//!  8  crc           u32  CRC32C of bytes 12..512
//! 12  version       u16  of the layout: 1
//! 14  block_shift   u8   the logical block had 1 << block_shift bytes at formatting
//! 15  zero
//! 16  cluster       u64
//! 24  store         u64  identifies the data directory that this belongs to
//! 32  node          u32
//! 36  first_lane    u16
//! 38  lanes         u16  number of lanes on this device, from first_lane on
//! 40  segment_bytes u64
//! 48  segments      u64  slots of each lane
//! 56  device_bytes  u64  used part of the device, which ends with the second copy
//! 64  format_id     u64  random at each formatting; also in every block of the tables
//! 72  zeros to 512
//! ```
//! Little-endian, in a block of 4 KiB that is otherwise zero. Version and checksum keep their offsets in every version.

use core::fmt;

use crate::limits::{BLOCK_BYTES_MAX, LANES_MAX, SEGMENT_BYTES_MAX};
use crate::types::{ClusterId, LaneId, NodeId, StoreId, crc32c};

const MAGIC: [u8; 8] = *b"PLIMSOLL";
const VERSION: u16 = 1;
/// The checksum covers the bytes between these two offsets.
const CHECKSUM_END: usize = 512;
const CHECKSUM_START: usize = 12;

/// The log does not use the first and the last MiB of a device, where other formats keep their signatures.
pub(super) const EDGE_BYTES: u64 = 1 << 20;

/// Block of tables and superblocks, independent of the device's own block.
pub(super) const META_BLOCK: u64 = BLOCK_BYTES_MAX as u64;

const ALIGN_BYTES: u64 = 1 << 20;

/// Longest part of a device that is used, so that no sum of offsets overflows.
const DEVICE_BYTES_MAX: u64 = 1 << 52;

/// Maximum number of slots per lane, which limits the memory for them.
const SEGMENTS_MAX: u64 = 1 << 22;

/// Number of slots in one block of a table.
pub(super) const SLOTS_PER_BLOCK: u64 = 504;

/// Owner of the log on a device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogOwner {
    /// Cluster of the node.
    pub cluster: ClusterId,
    /// Node that writes the log.
    pub node: NodeId,
    /// Identity of the node's data directory.
    pub store: StoreId,
    /// First lane on the device.
    pub first_lane: LaneId,
    /// Number of lanes on the device.
    pub lanes: u16,
}

/// Superblock of a device: the owner of its log, and the layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Superblock {
    /// Owner of the log.
    pub owner: LogOwner,
    /// Size of every segment in bytes.
    pub segment_bytes: u64,
    /// Number of slots for segments per lane.
    pub segments: u64,
    /// Length of the used part of the device.
    pub device_bytes: u64,
    /// The device's logical block in bytes when it was formatted.
    pub block_bytes: u32,
    /// Random number of the formatting.
    pub format_id: u64,
}

/// Result of [`Superblock::decode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecodedSuperblock {
    Good(Superblock),
    Blank,
    /// A superblock with invalid contents.
    Damaged,
    /// A superblock with a version that this build does not read.
    Version(u16),
    /// Something else.
    Unknown,
}

impl Superblock {
    /// Creates a superblock with as many segments as fit the device. Returns an error if the device is too small.
    pub(super) fn for_device(
        owner: LogOwner,
        device_bytes: u64,
        block_bytes: usize,
        segment_bytes: u64,
        format_id: u64,
    ) -> Result<Superblock, String> {
        let device_bytes = (device_bytes - device_bytes % META_BLOCK).min(DEVICE_BYTES_MAX);
        let mut superblock = Superblock {
            owner,
            segment_bytes,
            segments: (device_bytes / segment_bytes / u64::from(owner.lanes)).min(SEGMENTS_MAX),
            device_bytes,
            block_bytes: block_bytes as u32,
            format_id,
        };
        while superblock.segments > 0 && !superblock.fits() {
            superblock.segments -= 1;
        }
        if superblock.segments < 2 {
            let mib = |bytes: u64| bytes >> 20;
            return Err(format!(
                "it has {} MiB: too little for two segments of {} MiB for each of {} lanes",
                mib(device_bytes),
                mib(segment_bytes),
                owner.lanes
            ));
        }
        Ok(superblock)
    }

    fn fits(&self) -> bool {
        let end = self.slot_at(self.owner.lanes - 1, self.segments);
        end <= self.table_at(1, 0)
    }

    /// Returns the length of one copy of a lane's table.
    pub(super) fn table_bytes(&self) -> u64 {
        self.segments.div_ceil(SLOTS_PER_BLOCK) * META_BLOCK
    }

    /// Returns the offset of a copy of a lane's table. First copies follow the first MiB, second copies precede the
    /// last MiB. `lane` counts from the device's first lane.
    pub(super) fn table_at(&self, copy: usize, lane: u16) -> u64 {
        let all = self.table_bytes() * u64::from(self.owner.lanes);
        let begin = if copy == 0 { EDGE_BYTES } else { (self.device_bytes - EDGE_BYTES).saturating_sub(all) };
        begin + u64::from(lane) * self.table_bytes()
    }

    /// Returns the offset of a slot. `lane` counts from the device's first lane.
    pub(super) fn slot_at(&self, lane: u16, slot: u64) -> u64 {
        let first = (EDGE_BYTES + self.table_bytes() * u64::from(self.owner.lanes)).next_multiple_of(ALIGN_BYTES);
        first + (u64::from(lane) * self.segments + slot) * self.segment_bytes
    }

    /// Returns the offset of the second superblock.
    pub(super) fn second_at(device_bytes: u64) -> u64 {
        device_bytes - device_bytes % META_BLOCK - META_BLOCK
    }

    pub(super) fn encode(&self, block: &mut [u8]) {
        block.fill(0);
        let LogOwner { cluster, node, store, first_lane, lanes } = self.owner;
        block[..8].copy_from_slice(&MAGIC);
        block[12..14].copy_from_slice(&VERSION.to_le_bytes());
        block[14] = self.block_bytes.trailing_zeros() as u8;
        block[16..24].copy_from_slice(&cluster.0.to_le_bytes());
        block[24..32].copy_from_slice(&store.0.to_le_bytes());
        block[32..36].copy_from_slice(&node.0.to_le_bytes());
        block[36..38].copy_from_slice(&first_lane.0.to_le_bytes());
        block[38..40].copy_from_slice(&lanes.to_le_bytes());
        block[40..48].copy_from_slice(&self.segment_bytes.to_le_bytes());
        block[48..56].copy_from_slice(&self.segments.to_le_bytes());
        block[56..64].copy_from_slice(&self.device_bytes.to_le_bytes());
        block[64..72].copy_from_slice(&self.format_id.to_le_bytes());
        let crc = crc32c(&block[CHECKSUM_START..CHECKSUM_END]);
        block[8..12].copy_from_slice(&crc.to_le_bytes());
    }

    /// Reads a block of [`META_BLOCK`] bytes.
    pub(super) fn decode(block: &[u8]) -> DecodedSuperblock {
        assert_eq!(block.len() as u64, META_BLOCK, "a whole block");
        if block.iter().all(|byte| *byte == 0) {
            return DecodedSuperblock::Blank;
        }
        if block[..8] != MAGIC {
            return DecodedSuperblock::Unknown;
        }
        let number = |at: usize, len: usize| {
            block[at..at + len].iter().rev().fold(0u64, |number, byte| number << 8 | u64::from(*byte))
        };
        if number(8, 4) != u64::from(crc32c(&block[CHECKSUM_START..CHECKSUM_END])) {
            return DecodedSuperblock::Damaged;
        }
        if number(12, 2) != u64::from(VERSION) {
            return DecodedSuperblock::Version(number(12, 2) as u16);
        }
        if block[14] > 12 || block[14] < 9 || block[CHECKSUM_END..].iter().any(|byte| *byte != 0) {
            return DecodedSuperblock::Damaged;
        }
        let owner = LogOwner {
            cluster: ClusterId(number(16, 8)),
            store: StoreId(number(24, 8)),
            node: NodeId(number(32, 4) as u32),
            first_lane: LaneId(number(36, 2) as u16),
            lanes: number(38, 2) as u16,
        };
        let found = Superblock {
            owner,
            segment_bytes: number(40, 8),
            segments: number(48, 8),
            device_bytes: number(56, 8),
            block_bytes: 1 << block[14],
            format_id: number(64, 8),
        };
        if found.is_sound() { DecodedSuperblock::Good(found) } else { DecodedSuperblock::Damaged }
    }

    /// Returns whether the fields are consistent: no sum of them overflows, and no two parts of the device overlap.
    fn is_sound(&self) -> bool {
        (1..=LANES_MAX).contains(&self.owner.lanes)
            && self.owner.first_lane.0 <= LANES_MAX - self.owner.lanes
            && self.device_bytes.is_multiple_of(META_BLOCK)
            && (4 * EDGE_BYTES..=DEVICE_BYTES_MAX).contains(&self.device_bytes)
            && (META_BLOCK..=SEGMENT_BYTES_MAX).contains(&self.segment_bytes)
            && self.segment_bytes.is_multiple_of(META_BLOCK)
            && (1..=SEGMENTS_MAX.min(self.device_bytes / self.segment_bytes)).contains(&self.segments)
            && self.fits()
    }
}

impl fmt::Display for LogOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LogOwner { cluster, node, store, first_lane, lanes } = self;
        write!(f, "the log of node {node} of cluster {:016x}, store {:016x}, ", cluster.0, store.0)?;
        match lanes {
            1 => write!(f, "lane {first_lane}"),
            _ => write!(f, "lanes {first_lane} to {}", first_lane.0 + lanes - 1),
        }
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in super::super) fn owner(lanes: u16) -> LogOwner {
        LogOwner { cluster: ClusterId(0xc1), node: NodeId(3), store: StoreId(0x5709e), first_lane: LaneId(0), lanes }
    }

    #[test]
    fn everything_has_a_place_of_its_own_on_devices_of_any_size() {
        let mib = 1u64 << 20;
        for (device, lanes, segment) in
            [(32, 1, 8), (33, 1, 8), (100, 3, 8), (4096, 1, 64), (1 << 20, 4, 64), (1 << 24, 256, 8), (900, 1, 256)]
        {
            let device_bytes = device * mib + 512;
            let superblock = Superblock::for_device(owner(lanes), device_bytes, 512, segment * mib, 9)
                .unwrap_or_else(|error| panic!("{device} MiB: {error}"));
            assert_eq!(superblock.device_bytes, device * mib);
            let mut ranges = vec![(0, EDGE_BYTES), (superblock.device_bytes - EDGE_BYTES, superblock.device_bytes)];
            for lane in 0..lanes {
                for copy in 0..2 {
                    let at = superblock.table_at(copy, lane);
                    ranges.push((at, at + superblock.table_bytes()));
                }
                let at = superblock.slot_at(lane, 0);
                assert!(at.is_multiple_of(ALIGN_BYTES));
                ranges.push((at, superblock.slot_at(lane, superblock.segments)));
            }
            ranges.sort_unstable();
            assert!(ranges.windows(2).all(|pair| pair[0].1 <= pair[1].0), "{device} MiB: {ranges:?}");
            // Little space is unused.
            let used = superblock.segments * superblock.segment_bytes * u64::from(lanes);
            let spare = superblock.device_bytes - used;
            assert!(spare < (segment * u64::from(lanes) + 4) * mib + superblock.device_bytes / 500, "{spare}");
        }
    }

    #[test]
    fn a_device_without_room_for_two_segments_is_too_small() {
        let why = Superblock::for_device(owner(2), 30 << 20, 512, 8 << 20, 1).expect_err("it is too small");
        assert_eq!(why, "it has 30 MiB: too little for two segments of 8 MiB for each of 2 lanes");
        Superblock::for_device(owner(1), 0, 512, 8 << 20, 1).expect_err("there is nothing");
    }

    #[test]
    fn it_is_read_as_it_was_written_and_every_damage_is_seen() {
        let superblock = Superblock::for_device(owner(2), 100 << 20, 4096, 8 << 20, 77).expect("it is large enough");
        let mut block = vec![1; META_BLOCK as usize];
        assert_eq!(Superblock::decode(&block), DecodedSuperblock::Unknown);
        superblock.encode(&mut block);
        assert_eq!(Superblock::decode(&block), DecodedSuperblock::Good(superblock));
        assert_eq!(Superblock::decode(&vec![0; META_BLOCK as usize]), DecodedSuperblock::Blank);
        for at in 8..META_BLOCK as usize {
            let mut damaged = block.clone();
            damaged[at] ^= 4;
            assert_eq!(Superblock::decode(&damaged), DecodedSuperblock::Damaged, "byte {at}");
        }
    }

    #[test]
    fn figures_that_do_not_go_together_are_damage_whatever_the_checksum_says() {
        let good = Superblock::for_device(owner(2), 100 << 20, 4096, 8 << 20, 77).expect("it is large enough");
        let mut block = vec![0; META_BLOCK as usize];
        for wrong in [
            Superblock { segments: 0, ..good },
            Superblock { segments: good.segments + 1, ..good },
            Superblock { segments: u64::MAX, ..good },
            Superblock { segment_bytes: 0, ..good },
            Superblock { segment_bytes: u64::MAX, ..good },
            Superblock { segment_bytes: 8 << 20 | 1, ..good },
            Superblock { device_bytes: 4096, ..good },
            Superblock { device_bytes: u64::MAX, ..good },
            Superblock { owner: LogOwner { lanes: 0, ..good.owner }, ..good },
            Superblock { owner: LogOwner { lanes: u16::MAX, ..good.owner }, ..good },
            Superblock { owner: LogOwner { first_lane: LaneId(255), ..good.owner }, ..good },
        ] {
            wrong.encode(&mut block);
            assert_eq!(Superblock::decode(&block), DecodedSuperblock::Damaged, "{wrong:?}");
        }
        good.encode(&mut block);
        block[12] = 2;
        let crc = crc32c(&block[CHECKSUM_START..CHECKSUM_END]);
        block[8..12].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(Superblock::decode(&block), DecodedSuperblock::Version(2));
    }
}
