//! The format of a journal's copy: a snapshot of all facts, the additions since, and zeros.
//!
//! ```text
//! copy   | frame | frame | ... | zeros |
//! frame  | header 40 B | facts | zeros to a multiple of 4,096 B |
//!
//! header  0  crc        u32  CRC32C of the rest of the header, and of the facts
//!         4  magic      u32  "PLMJ"
//!         8  number     u64  one more than in the previous frame
//!        16  cluster    u64
//!        24  node       u32
//!        28  lane       u16
//!        30  version    u8   of the format: 1
//!        31  kind       u8   1: snapshot; 2: addition
//!        32  len_bytes  u64  of the facts, in the format of `facts.rs`
//! ```
//! Little-endian. Both copies get the same writes. A frame that changes one sector goes to both at once, because a
//! crash cannot split it. Other frames go to one copy after the other. A snapshot overwrites a whole copy.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use crate::limits::BLOCK_BYTES_MAX;
use crate::log::format::batch::BLOCK_BYTES_MIN;
use crate::log::identity::LogIdentity;
use crate::types::crc32c;

/// Frames begin at multiples of this length, so that no write touches the block of an earlier frame.
pub(super) const FRAME_ALIGNMENT: usize = BLOCK_BYTES_MAX;

const MAGIC: u32 = u32::from_le_bytes(*b"PLMJ");
const VERSION: u8 = 1;
const CRC_BYTES: usize = size_of::<u32>();

#[derive(Clone, Copy)]
pub(super) enum FactsKind {
    Snapshot = 1,
    Addition = 2,
}

#[derive(Clone, Copy, PartialEq, Eq, Pod, Zeroable)]
#[repr(C)]
struct FactsHeader {
    crc: u32,
    magic: u32,
    number: u64,
    cluster: u64,
    node: u32,
    lane: u16,
    version: u8,
    kind: u8,
    len_bytes: u64,
}

impl FactsHeader {
    /// Returns this header with the fields that all frames of a log's journal share.
    fn owned_by(self, owner: &LogIdentity) -> FactsHeader {
        let LogIdentity { cluster, node, lane, .. } = *owner;
        FactsHeader { magic: MAGIC, version: VERSION, cluster, node, lane, ..self }
    }
}

pub(super) fn encode(owner: &LogIdentity, number: u64, kind: FactsKind, facts: &[u8]) -> Vec<u8> {
    let header = FactsHeader { number, kind: kind as u8, len_bytes: facts.len() as u64, ..Zeroable::zeroed() };
    let mut frame = [bytemuck::bytes_of(&header.owned_by(owner)), facts].concat();
    let crc = crc32c(&frame[CRC_BYTES..]);
    frame[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
    frame.resize(frame.len().next_multiple_of(FRAME_ALIGNMENT), 0);
    frame
}

/// Returns whether only the first sector of an addition differs from the zeros that it replaces.
pub(super) fn fits_a_sector(frame: &[u8]) -> bool {
    frame[BLOCK_BYTES_MIN..].iter().all(|byte| *byte == 0)
}

/// Returns the header and the facts of the frame at the beginning of these bytes, if it is whole and of this log.
fn decode<'a>(owner: &LogIdentity, bytes: &'a [u8]) -> Option<(FactsHeader, &'a [u8])> {
    let (header, rest) = bytes.split_at_checked(size_of::<FactsHeader>())?;
    let header: FactsHeader = bytemuck::pod_read_unaligned(header);
    let facts = rest.get(..usize::try_from(header.len_bytes).ok()?).filter(|_| header == header.owned_by(owner))?;
    (crc32c(&bytes[CRC_BYTES..size_of::<FactsHeader>() + facts.len()]) == header.crc).then_some((header, facts))
}

/// Returns whether zeros or nothing follow the copy's newest frame. Other bytes may be the rest of a later frame.
fn has_clean_end(owner: &LogIdentity, copy: &[u8]) -> bool {
    let frames = (0..copy.len()).step_by(FRAME_ALIGNMENT).filter_map(|at| Some((at, decode(owner, &copy[at..])?)));
    frames.max_by_key(|(_, (header, _))| header.number).is_some_and(|(at, (_, facts))| {
        let end = (at + size_of::<FactsHeader>() + facts.len()).next_multiple_of(FRAME_ALIGNMENT);
        copy.iter().skip(end).take(FRAME_ALIGNMENT).all(|byte| *byte == 0)
    })
}

/// Returns the highest number of a frame in these copies, and the facts from the newest snapshot on. Each frame may
/// come from either copy. The facts are `None` if both copies lack a frame, or if neither shows the end of its frames.
pub(super) fn read(owner: &LogIdentity, copies: [&[u8]; 2]) -> (u64, Option<Vec<u8>>) {
    let places = copies.into_iter().flat_map(|copy| (0..copy.len()).step_by(FRAME_ALIGNMENT).map(|at| &copy[at..]));
    let whole = places.filter_map(|bytes| decode(owner, bytes));
    let frames: BTreeMap<u64, _> = whole.map(|(header, facts)| (header.number, (header.kind, facts))).collect();
    let newest = frames.keys().next_back().copied().unwrap_or(0);
    if !copies.iter().any(|copy| has_clean_end(owner, copy)) {
        return (newest, None);
    }
    let mut parts = Vec::new();
    for (kind, facts) in (0..=newest).rev().map_while(|number| frames.get(&number)) {
        parts.push(*facts);
        if *kind == FactsKind::Snapshot as u8 {
            parts.reverse();
            return (newest, Some(parts.concat()));
        }
    }
    (newest, None)
}

/// Returns the number of a copy's newest frame, if the copy gives its facts without the other copy.
pub(super) fn readable_through(owner: &LogIdentity, copy: &[u8]) -> Option<u64> {
    let (number, facts) = read(owner, [copy, &[]]);
    facts.map(|_| number)
}
