//! The superblock of a raw device, and its table of segments. `src/disk/device` describes their fields.

use plimsoll::disk::device::fuzz::{TABLE_PART_BYTES, try_superblock, try_table};
use plimsoll::sim::fuzz::TargetParts;
use plimsoll::types::crc32c;

use super::set_word;

pub(super) const SUPERBLOCK: TargetParts =
    TargetParts { samples: superblock_samples, repair: |block| repair_block(block, 8, 512), attempt: try_superblock };

pub(super) const TABLE: TargetParts = TargetParts { samples: table_samples, repair: repair_table, attempt: try_table };

/// Corrects the checksum at `at`, which covers the bytes from its end to `end`. Missing bytes are zeros.
fn repair_block(block: &mut [u8], at: usize, end: usize) {
    if block.len() >= at + 4 {
        let mut whole = block.to_vec();
        whole.resize(end, 0);
        set_word(block, at, crc32c(&whole[at + 4..]));
    }
}

fn repair_table(table: &mut [u8]) {
    for block in table.chunks_mut(TABLE_PART_BYTES) {
        repair_block(block, 0, 4096);
    }
}

fn bytes_of(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// Returns a superblock for two lanes with 500 segments of 1 MiB.
fn superblock_samples() -> Vec<Vec<u8>> {
    let magic = u64::from_le_bytes(*b"PLIMSOLL");
    let mut block = bytes_of(&[magic, 9 << 48 | 1 << 32, 7, 9, 2 << 48 | 1, 1 << 20, 500, 1 << 30, 5]);
    (SUPERBLOCK.repair)(&mut block);
    vec![block]
}

/// Returns a table after a crash between the writes of two copies.
fn table_samples() -> Vec<Vec<u8>> {
    let magic = u64::from_le_bytes(*b"\0\0\0\0PLMT");
    let blocks = [(0, 3, [1, 3]), (0, 2, [1, 0]), (1, 2, [9, 0]), (1, 2, [9, 0])];
    let mut table = Vec::new();
    for (number, generation, [first, second]) in blocks {
        table.extend(bytes_of(&[magic, 5, generation, number, 0, 0, 0, 0, first, second, 0, 0]));
    }
    repair_table(&mut table);
    vec![table]
}
