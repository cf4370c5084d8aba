//! The fuzz targets for the superblock and the table of segments. Inputs leave out the zeros at the end of a block.

use std::io;

use super::superblock::{DecodedSuperblock, LogOwner, META_BLOCK, SLOTS_PER_BLOCK, Superblock};
use super::table::SegmentTable;
use crate::io::SegmentId;
use crate::types::{ClusterId, LaneId, NodeId, StoreId};

/// Bytes of each block in an input of [`try_table`]: the header and four slots.
pub const TABLE_PART_BYTES: usize = 96;

type Block = [u8; META_BLOCK as usize];

/// Its table has two blocks, and the second one has two slots.
const SAMPLE: Superblock = Superblock {
    owner: LogOwner { cluster: ClusterId(7), node: NodeId(1), store: StoreId(9), first_lane: LaneId(0), lanes: 2 },
    segment_bytes: 1 << 20,
    segments: SLOTS_PER_BLOCK + 2,
    device_bytes: 1 << 30,
    block_bytes: 512,
    format_id: 5,
};

fn padded(part: &[u8]) -> Block {
    let mut block = [0; META_BLOCK as usize];
    let len_bytes = part.len().min(block.len());
    block[..len_bytes].copy_from_slice(&part[..len_bytes]);
    block
}

/// Returns whether the input is a valid superblock. Its parts must not overlap, and it must encode to the same value.
pub fn try_superblock(input: &[u8]) -> bool {
    let mut block = padded(input);
    let DecodedSuperblock::Good(found) = Superblock::decode(&block) else { return false };
    let lanes = found.owner.lanes;
    let (first_slot, slots_end) = (found.slot_at(0, 0), found.slot_at(lanes - 1, found.segments));
    let second = Superblock::second_at(found.device_bytes);
    let ends =
        [found.table_at(0, lanes), first_slot, slots_end, found.table_at(1, 0), found.table_at(1, lanes), second];
    assert!(ends.is_sorted(), "{}: {ends:?}", found.owner);
    found.encode(&mut block);
    assert_eq!(Superblock::decode(&block), DecodedSuperblock::Good(found));
    true
}

/// Returns whether the input is a valid table: both copies of block 0, then of block 1. Missing blocks are unreadable.
/// A valid table must take another segment, and load again with the same segments.
pub fn try_table(input: &[u8]) -> bool {
    let mut parts = input.chunks(TABLE_PART_BYTES);
    let read = |_, _, into: &mut [u8]| {
        into.copy_from_slice(&padded(parts.next().ok_or(io::ErrorKind::UnexpectedEof)?));
        Ok(())
    };
    let Ok((mut table, _)) = SegmentTable::load(&SAMPLE, 0, read, &mut padded(&[])) else { return false };
    if let (Some(slot), None) = (table.free_slot(), table.slot_of(SegmentId(1))) {
        table.insert(slot, SegmentId(1));
    }
    let written = |_, number, into: &mut [u8]| {
        table.encode(number, into);
        Ok(())
    };
    let (again, _) = SegmentTable::load(&SAMPLE, 0, written, &mut padded(&[])).expect("a written table loads");
    assert_eq!(again.segments(), table.segments());
    assert!(table.segments().into_iter().all(|segment| again.slot_of(segment) == table.slot_of(segment)));
    true
}
