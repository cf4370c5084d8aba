//! The state of a machine, in a file or in its shard.
//! ```text
//!  0  crc       u32   CRC32C of all bytes from 4 on
//!  4  magic     u32   "PLMS"
//!  8  cluster   u64
//! 16  applied   u64   index of the last entry that the state covers
//! 24  shard     u32
//! 28  sessions  u32
//! 32  each session: id, serial and index of its last command, u64 each
//!     the machine's own bytes
//! ```
//!
//! Version 2, which only files have, names the cluster's founding in a further row before the sessions. That row
//! repeats the first session, with the founding in place of the serial. Release 0.1.3 keeps the last row of each
//! session, so it reads both versions. A state without sessions has version 1.

use bytemuck::{Pod, Zeroable};

use super::copy::origin::IMPORT_ADVICE;
use super::sessions::Sessions;
use crate::types::{ClusterId, FoundingId, Index, ShardId, crc32c};

const MAGIC: u32 = u32::from_le_bytes(*b"PLMS");

#[derive(Clone, Copy, Debug, Pod, Zeroable)]
#[repr(C)]
struct Header {
    crc: u32,
    magic: u32,
    cluster: u64,
    applied: u64,
    shard: u32,
    sessions: u32,
}

/// Length of the beginning that names a state's checksum and last entry.
pub(super) const HEADER_BYTES: usize = size_of::<Header>();

/// Length of the checksum, which covers all bytes after it.
pub(super) const CRC_BYTES: usize = size_of::<u32>();

/// Returns the checksum and the last entry that the beginning of a state names. `None` if it is too short.
pub(super) fn peek(beginning: &[u8]) -> Option<(u32, Index)> {
    let header: Header = bytemuck::pod_read_unaligned(beginning.get(..HEADER_BYTES)?);
    Some((header.crc, Index(header.applied)))
}

/// Returns the cluster that a state names. `None` if it is too short.
#[cfg(feature = "client")]
pub(super) fn cluster_of(bytes: &[u8]) -> Option<ClusterId> {
    Some(ClusterId(bytemuck::pod_read_unaligned::<Header>(bytes.get(..HEADER_BYTES)?).cluster))
}

/// Decoded file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SavedState<'a> {
    pub(super) founding: Option<FoundingId>,
    pub(super) applied: Index,
    pub(super) sessions: Sessions,
    pub(super) machine: &'a [u8],
}

pub(super) fn encode(cluster: ClusterId, shard: ShardId, state: &SavedState<'_>) -> Vec<u8> {
    let first = state.sessions.rows().next();
    let named = state.founding.zip(first).map(|(founding, [session, _, index])| [session, founding.get(), index]);
    let rows: Vec<[u64; 3]> = named.into_iter().chain(state.sessions.rows()).collect();
    let mut header = Header {
        crc: 0,
        magic: MAGIC,
        cluster: cluster.0,
        applied: state.applied.0,
        shard: shard.0,
        sessions: rows.len() as u32,
    };
    let mut bytes = bytemuck::bytes_of(&header).to_vec();
    bytes.extend_from_slice(bytemuck::cast_slice(&rows));
    bytes.extend_from_slice(state.machine);
    header.crc = crc32c(&bytes[4..]);
    bytes[..4].copy_from_slice(&header.crc.to_le_bytes());
    bytes
}

/// Decodes a file. Fails if it is damaged, or belongs to another cluster or shard.
pub(super) fn decode(cluster: ClusterId, shard: ShardId, bytes: &[u8]) -> Result<SavedState<'_>, String> {
    let damaged = || "it is damaged, or holds no saved state; use another copy".to_owned();
    let (header, mut rest) = bytes.split_at_checked(size_of::<Header>()).ok_or_else(damaged)?;
    let header: Header = bytemuck::pod_read_unaligned(header);
    if header.magic != MAGIC || crc32c(&bytes[4..]) != header.crc {
        return Err(damaged());
    }
    if (header.cluster, header.shard) != (cluster.0, shard.0) {
        let (of, from) = (ClusterId(header.cluster), header.shard);
        return Err(format!(
            "it belongs to shard {from} of cluster {of}, not to shard {shard} of {cluster}; after a restore, begin \
             without the file. If it is the state's only copy, {IMPORT_ADVICE}"
        ));
    }
    let mut rows = Vec::new();
    for _ in 0..header.sessions {
        let (row, after) = rest.split_at_checked(size_of::<[u64; 3]>()).ok_or_else(damaged)?;
        rows.push(bytemuck::pod_read_unaligned::<[u64; 3]>(row));
        rest = after;
    }
    let (founding, rows) = match &rows[..] {
        [[session, founding, _], [next, ..], ..] if session == next => (FoundingId::new(*founding), &rows[1..]),
        rows => (None, rows),
    };
    Ok(SavedState { founding, applied: Index(header.applied), sessions: Sessions::from_rows(rows), machine: rest })
}
