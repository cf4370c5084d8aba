//! The records of the SQLite engine. A transaction is one record, or several *parts*. Numbers are little-endian.
//! ```text
//! head    format u8, flags u8, 2 zeros, token u32, change counter before u32, 4 zeros, file's length u64, sum u64
//! block   number u32, count of runs u16
//! run     offset in the block u16, length u16, the new bytes
//! ```
//! Runs hold bytes and not differences, so a replay also repairs a file that has later changes in part.

use std::io;

use bytemuck::{Pod, Zeroable};

use super::protocol::{BLOCK_BYTES, FileBlock};

const FORMAT: u8 = 1;

const FIRST: u8 = 1;
const LAST: u8 = 2;

/// Blocks are compared in words of this length.
const WORD_BYTES: usize = 8;

#[derive(Clone, Copy, Debug, Default, Pod, Zeroable)]
#[repr(C)]
pub(super) struct PartHead {
    format: u8,
    flags: u8,
    zeros: u16,
    pub(super) token: u32,
    pub(super) counter: u32,
    more_zeros: u32,
    pub(super) len_bytes: u64,
    /// In the last part: the sum of the file after the transaction.
    pub(super) sum: u64,
}

impl PartHead {
    pub(super) fn new(token: u32, counter: u32, is_first: bool, is_last: bool) -> PartHead {
        let flags = if is_first { FIRST } else { 0 } | if is_last { LAST } else { 0 };
        PartHead { format: FORMAT, flags, token, counter, ..PartHead::default() }
    }

    /// Returns the head of a record, and its blocks.
    pub(super) fn decode(mut record: &[u8]) -> io::Result<(PartHead, &[u8])> {
        match take::<PartHead>(&mut record) {
            Ok(head) if head.format == FORMAT => Ok((head, record)),
            _ => Err(io::Error::other(
                "the cluster has a record of another engine or a later release; give SQLite a cluster of its own, or \
                 upgrade this engine",
            )),
        }
    }

    pub(super) fn is_first(&self) -> bool {
        self.flags & FIRST != 0
    }

    pub(super) fn is_last(&self) -> bool {
        self.flags & LAST != 0
    }
}

/// Appends a block with the runs in which `new` differs from `old`.
pub(super) fn encode_block(record: &mut Vec<u8>, number: u32, old: &FileBlock, new: &FileBlock) {
    record.extend(number.to_le_bytes());
    let count_at = record.len();
    record.extend([0; 2]);
    let differs = |at: usize| old[at..at + WORD_BYTES] != new[at..at + WORD_BYTES];
    let mut words = (0..BLOCK_BYTES).step_by(WORD_BYTES);
    let mut count: u16 = 0;
    while let Some(start) = words.find(|at| differs(*at)) {
        let end = words.find(|at| !differs(*at)).unwrap_or(BLOCK_BYTES);
        record.extend(bytemuck::bytes_of(&[start as u16, (end - start) as u16]));
        record.extend(&new[start..end]);
        count += 1;
    }
    record[count_at..count_at + 2].copy_from_slice(&count.to_le_bytes());
}

/// Takes the number of the next block. [`patch_block`] takes the rest of it.
pub(super) fn take_number(blocks: &mut &[u8]) -> io::Result<u32> {
    take(blocks)
}

pub(super) fn patch_block(blocks: &mut &[u8], block: &mut FileBlock) -> io::Result<()> {
    for _ in 0..take::<u16>(blocks)? {
        let [offset, len_bytes] = take::<[u16; 2]>(blocks)?.map(usize::from);
        let bytes = blocks.split_off(..len_bytes).ok_or_else(malformed)?;
        block.get_mut(offset..offset + len_bytes).ok_or_else(malformed)?.copy_from_slice(bytes);
    }
    Ok(())
}

fn take<T: Pod>(bytes: &mut &[u8]) -> io::Result<T> {
    bytes.split_off(..size_of::<T>()).map(bytemuck::pod_read_unaligned).ok_or_else(malformed)
}

fn malformed() -> io::Error {
    io::Error::other("a record of the SQLite engine is malformed")
}
