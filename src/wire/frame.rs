//! The frame's header, and the builder for all kinds of frames. [`super`] documents the header.
//!
//! The meaning of a 64-byte table row depends on the frame's kind: see [`super::hello`], [`super::peer`] and
//! [`super::client`]. Every row has exactly one encoding. A reader therefore encodes what it decoded and compares,
//! which also rejects unused bytes that are not zero.

use crate::types::crc32c_of_parts;
use alloc::vec::Vec;

use bytemuck::{Pod, Zeroable};

use super::DecodeError;
use crate::limits::{FRAME_BYTES_MAX, FRAME_HEADER_BYTES, FRAME_MESSAGES_MAX, INDEX_MAX, TERM_MAX};

/// The first four bytes of every frame: "PLM1", read as a little-endian number.
pub const MAGIC: u32 = u32::from_le_bytes(*b"PLM1");

/// Version of the header's layout. The versions of the messages are in greetings: see [`super::hello::Versions`].
pub const VERSION: u8 = 1;

/// Length of one table row.
pub const ROW_BYTES: usize = 64;

pub(super) const POSITION_MAX: u64 = INDEX_MAX;

const _: () = assert!(POSITION_MAX == TERM_MAX, "one bound serves both");

/// Kind of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum FrameKind {
    /// Opens a connection.
    Hello = 1,
    /// Accepts a hello.
    Welcome = 2,
    /// Rejects a hello, with the reason.
    Reject = 3,
    /// Raft messages between peers.
    Peer = 4,
    /// Requests of a client.
    Request = 5,
    /// Replies to a client.
    Reply = 6,
    /// Connects the RDMA queue pairs of two peers: [`super::rdma_handshake`].
    RdmaHandshake = 7,
    /// Requests a piece of a checkpoint: [`super::checkpoint`].
    PieceRequest = 8,
    /// A piece of a checkpoint.
    PieceReply = 9,
    /// The risen number of a peer's data directory: [`super::incarnation`].
    Incarnation = 10,
    /// A peer's knowledge of the cluster's founding: [`super::founding`].
    Founding = 11,
    /// The heartbeat for all resting shards of a lane, or its answer.
    Heartbeat = 12,
    /// A message between the gateways of two nodes: `wire/relay.rs`.
    Relay = 17,
    /// A request for the copy of a damaged entry, or that copy: `wire/repair.rs`.
    Repair = 20,
    /// The state of the engine beside a node, or a read index for that engine: [`super::engine`].
    Engine = 21,
    /// The level that a peer allows, and the level of its cluster: `wire/level.rs`.
    Level = 22,
}

impl FrameKind {
    /// Returns whether a link passes a peer's frame of this kind to its lane.
    pub(crate) fn is_for_lane(self) -> bool {
        matches!(
            self,
            FrameKind::Peer
                | FrameKind::Incarnation
                | FrameKind::Founding
                | FrameKind::Heartbeat
                | FrameKind::Relay
                | FrameKind::Repair
                | FrameKind::Engine
                | FrameKind::Level
        )
    }

    fn from_byte(byte: u8) -> Result<FrameKind, DecodeError> {
        Ok(match byte {
            1 => FrameKind::Hello,
            2 => FrameKind::Welcome,
            3 => FrameKind::Reject,
            4 => FrameKind::Peer,
            5 => FrameKind::Request,
            6 => FrameKind::Reply,
            7 => FrameKind::RdmaHandshake,
            8 => FrameKind::PieceRequest,
            9 => FrameKind::PieceReply,
            10 => FrameKind::Incarnation,
            11 => FrameKind::Founding,
            12 => FrameKind::Heartbeat,
            17 => FrameKind::Relay,
            20 => FrameKind::Repair,
            21 => FrameKind::Engine,
            22 => FrameKind::Level,
            _ => return Err(DecodeError::Field("kind")),
        })
    }
}

#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct FrameHeader {
    magic: u32,
    len_bytes: u32,
    kind: u8,
    version: u8,
    count: u16,
    reserved: [u8; 16],
    crc: u32,
}

const _: () = assert!(size_of::<FrameHeader>() == FRAME_HEADER_BYTES);
const _: () = assert!(FRAME_BYTES_MAX <= u32::MAX as usize && FRAME_MESSAGES_MAX <= u16::MAX as usize);
/// Position of the checksum, which covers the header before it and the table after it.
const CRC_OFFSET: usize = FRAME_HEADER_BYTES - 4;

/// Position of a sealed frame's tag in its header. In plain frames these bytes are reserved.
pub const TAG_RANGE: core::ops::Range<usize> = 12..CRC_OFFSET;

/// Header and table of a frame under construction. Clearing it keeps the memory.
#[derive(Debug)]
pub struct FrameBuilder {
    kind: FrameKind,
    head: Vec<u8>,
    count: usize,
    body_bytes: usize,
}

impl FrameBuilder {
    /// Creates an empty frame of this kind.
    pub fn new(kind: FrameKind) -> FrameBuilder {
        let mut head = Vec::with_capacity(FRAME_HEADER_BYTES + 16 * ROW_BYTES);
        head.resize(FRAME_HEADER_BYTES, 0);
        FrameBuilder { kind, head, count: 0, body_bytes: 0 }
    }

    /// Removes all messages.
    pub fn clear(&mut self) {
        self.head.truncate(FRAME_HEADER_BYTES);
        self.count = 0;
        self.body_bytes = 0;
    }

    /// Returns whether there are no messages.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns whether one more message with this many bytes of body fits.
    pub fn fits(&self, body_bytes: usize) -> bool {
        let taken = self.head.len() + ROW_BYTES + self.body_bytes;
        self.count < FRAME_MESSAGES_MAX && body_bytes <= FRAME_BYTES_MAX - taken.min(FRAME_BYTES_MAX)
    }

    /// Adds a row to the table. The caller sends the bodies after the table, in the same order.
    ///
    /// # Panics
    /// If the message does not fit; check with [`FrameBuilder::fits`].
    pub fn push(&mut self, row: &[u8; 64], body_bytes: usize) {
        assert!(self.fits(body_bytes), "{body_bytes} bytes do not fit a frame of {} messages", self.count);
        self.head.extend_from_slice(row);
        self.count += 1;
        self.body_bytes += body_bytes;
    }

    /// Completes length and checksum, and returns the header and table to send before the body.
    ///
    /// # Panics
    /// If there are no messages.
    pub fn finish(&mut self) -> &[u8] {
        assert!(self.count > 0, "a frame carries at least one message");
        let len_bytes = self.head.len() + self.body_bytes;
        let header = encode_header(self.kind, len_bytes, self.count, &self.head[FRAME_HEADER_BYTES..]);
        self.head[..FRAME_HEADER_BYTES].copy_from_slice(&header);
        &self.head
    }
}

/// Encodes a whole frame of one row without a body. Does not allocate, because any sender can trigger such replies.
pub(super) fn encode_row(kind: FrameKind, row: &[u8; 64]) -> [u8; 96] {
    encode_head(kind, row, 0)
}

/// Encodes the header and the table of a frame with one row, whose body follows. Does not allocate.
pub(crate) fn encode_head(kind: FrameKind, row: &[u8; 64], body_bytes: usize) -> [u8; 96] {
    assert!(body_bytes <= FRAME_BYTES_MAX - FRAME_HEADER_BYTES - ROW_BYTES, "{body_bytes} bytes do not fit a frame");
    let mut frame = [0; FRAME_HEADER_BYTES + ROW_BYTES];
    let (header, table) = frame.split_at_mut(FRAME_HEADER_BYTES);
    header.copy_from_slice(&encode_header(kind, FRAME_HEADER_BYTES + ROW_BYTES + body_bytes, 1, row));
    table.copy_from_slice(row);
    frame
}

fn encode_header(kind: FrameKind, len_bytes: usize, count: usize, table: &[u8]) -> [u8; 32] {
    let mut header = FrameHeader {
        magic: MAGIC,
        len_bytes: len_bytes as u32,
        kind: kind as u8,
        version: VERSION,
        count: count as u16,
        reserved: [0; 16],
        crc: 0,
    };
    header.crc = checksum(bytemuck::cast_ref(&header), table);
    bytemuck::cast(header)
}

#[inline]
fn checksum(header: &[u8; FRAME_HEADER_BYTES], table: &[u8]) -> u32 {
    let [before_crc @ .., _, _, _, _] = header;
    crc32c_of_parts(before_crc, table)
}

/// Prepares the header of a frame that is to be sealed.
pub fn set_sealed_header(frame: &mut [u8]) {
    frame[TAG_RANGE.start..FRAME_HEADER_BYTES].fill(0);
}

/// Gives an opened frame the checksum of a plain one. Fails if its table does not fit.
pub fn restore_plain_header(frame: &mut [u8]) -> Result<(), DecodeError> {
    let (head, rest) = frame.split_first_chunk_mut::<FRAME_HEADER_BYTES>().ok_or(DecodeError::Truncated)?;
    let header: FrameHeader = bytemuck::pod_read_unaligned(head);
    let table = rest.get(..usize::from(header.count) * ROW_BYTES).ok_or(DecodeError::Truncated)?;
    let crc = checksum(head, table);
    head[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
    Ok(())
}

/// Returns the length in a frame's header, checked against the bounds. Links call it before they reserve memory.
pub fn frame_len(header: &[u8; 32]) -> Result<usize, DecodeError> {
    let header: FrameHeader = bytemuck::pod_read_unaligned(header);
    if header.magic != MAGIC {
        return Err(DecodeError::Magic(header.magic));
    }
    if header.version != VERSION {
        return Err(DecodeError::Version(header.version));
    }
    let len_bytes = header.len_bytes as usize;
    if !(FRAME_HEADER_BYTES + ROW_BYTES..=FRAME_BYTES_MAX).contains(&len_bytes) {
        return Err(DecodeError::Length(header.len_bytes));
    }
    Ok(len_bytes)
}

/// Kind, table and body of a frame.
pub type FrameParts<'a> = (FrameKind, &'a [[u8; 64]], &'a [u8]);

/// Splits a whole frame into its parts, after checking its bounds and checksum.
pub fn decode(frame: &[u8]) -> Result<FrameParts<'_>, DecodeError> {
    let Some((head, rest)) = frame.split_first_chunk::<FRAME_HEADER_BYTES>() else {
        return Err(DecodeError::Truncated);
    };
    if frame_len(head)? != frame.len() {
        return Err(DecodeError::Truncated);
    }
    let header: FrameHeader = bytemuck::pod_read_unaligned(head);
    let count = usize::from(header.count);
    if !(1..=FRAME_MESSAGES_MAX).contains(&count) {
        return Err(DecodeError::Field("count"));
    }
    let Some((table, body)) = rest.split_at_checked(count * ROW_BYTES) else {
        return Err(DecodeError::Truncated);
    };
    if checksum(head, table) != header.crc {
        return Err(DecodeError::Checksum);
    }
    if header.reserved != [0; 16] {
        return Err(DecodeError::Field("reserved"));
    }
    Ok((FrameKind::from_byte(header.kind)?, bytemuck::cast_slice(table), body))
}

/// Decodes a frame that must be of one kind.
pub(super) fn decode_kind(expected: FrameKind, frame: &[u8]) -> Result<(&[[u8; 64]], &[u8]), DecodeError> {
    let (kind, table, body) = decode(frame)?;
    if kind != expected {
        return Err(DecodeError::Field("kind"));
    }
    Ok((table, body))
}

/// Compares a row with its encoding in registers. A comparison in memory would wait for the stores of the fields.
#[inline]
pub(super) fn is_same_row(row: impl Pod, bytes: &[u8; 64]) -> bool {
    let [left, right]: [[u64; 8]; 2] = [bytemuck::cast(row), bytemuck::cast(*bytes)];
    left.iter().zip(right).fold(0, |difference, (left, right)| difference | (left ^ right)) == 0
}

/// Takes `len_bytes` from the front of the body.
pub(super) fn split_body<'a>(body: &mut &'a [u8], len_bytes: u32) -> Result<&'a [u8], DecodeError> {
    let (part, rest) = body.split_at_checked(len_bytes as usize).ok_or(DecodeError::Truncated)?;
    *body = rest;
    Ok(part)
}

pub(super) fn check_position(name: &'static str, value: u64) -> Result<u64, DecodeError> {
    if value <= POSITION_MAX { Ok(value) } else { Err(DecodeError::Field(name)) }
}

pub(super) fn check_shard(shard: u32) -> Result<crate::types::ShardId, DecodeError> {
    if shard < crate::limits::SHARDS_MAX { Ok(crate::types::ShardId(shard)) } else { Err(DecodeError::Field("shard")) }
}
