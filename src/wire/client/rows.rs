//! The rows of requests and replies. [`super`] documents their fields.

use bytemuck::{Pod, Zeroable};

#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RequestRow {
    pub(super) kind: u8,
    pub(super) flag: u8,
    pub(super) reserved: u16,
    pub(super) shard: u32,
    pub(super) request: u64,
    pub(super) position: u64,
    pub(super) session: u64,
    pub(super) serial: u64,
    pub(super) number: u32,
    pub(super) payload_crc: u32,
    pub(super) more_bytes: u32,
    pub(super) body_bytes: u32,
    pub(super) term: u64,
}

#[derive(Clone, Copy, Default, Pod, Zeroable)]
#[repr(C)]
pub(super) struct ReplyRow {
    pub(super) kind: u8,
    pub(super) code: u8,
    pub(super) log_used: u16,
    pub(super) extent: u32,
    pub(super) request: u64,
    pub(super) term: u64,
    pub(super) index: u64,
    pub(super) stamp: u64,
    pub(super) commit: u64,
    pub(super) durable: u64,
    pub(super) shard: u32,
    pub(super) leader: u32,
}
