//! The send queue: the device reads directly from the lane's pool, or from copies in a registered staging ring.
//!
//! Requests complete in order, so only some request a completion: one per quarter of the queue or staging ring, and the
//! last one of a batch that holds pool memory. That memory is thus released at once.
#![allow(unsafe_code, reason = "the device reads what was posted until it completes")]

use std::collections::VecDeque;
use std::ptr::null_mut;
use std::slice;

use super::raw_queue_pair::{QueueSizes, RawQueuePair, Tag, WorkId};
use super::{MemoryRegion, VerbError, sys};
use crate::io::Full;
use crate::io::pool::{BufferPool, Slice};
use crate::link::rdma::staging::StagingRing;
use crate::wire::seal::{QueuePairKeys, TAG_BYTES};

/// Maximum sends posted per call.
const BATCH: usize = 32;

/// Minimum length of a part sent from the pool. Shorter parts are copied to spare the device a separate read.
const GATHER_BYTES_MIN: usize = 256;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in super::super) struct SendStats {
    /// Bytes that the device reads from the pool.
    pub(in super::super) gathered_bytes: usize,
    /// Bytes copied into the staging ring.
    pub(in super::super) copied_bytes: usize,
    /// Whether the bytes are part of the work request.
    pub(in super::super) inline: bool,
}

pub(super) struct RdmaSendQueue {
    tag: Tag,
    pub(super) staging: MemoryRegion,
    ring: StagingRing,
    inline_bytes: usize,
    parts_max: usize,
    entries: Vec<SendEntry>,
    /// Numbers of the oldest request in flight and of the next request, counted from 0.
    oldest: u64,
    next: u64,
    /// Pool memory that requests in flight hold, oldest first.
    pub(super) slices: VecDeque<Slice>,
    /// Queued requests that are not posted yet.
    pending: usize,
    requests: Vec<sys::ibv_send_wr>,
    parts: Vec<sys::ibv_sge>,
    /// Requests since the last one that requested a completion, and whether they hold pool memory.
    unsignaled: u64,
    unsignaled_has_slices: bool,
    signaled_end: u64,
}

// SAFETY: the pointers in `requests` point into the queue's own vectors, and are set before each use.
unsafe impl Send for RdmaSendQueue {}

#[derive(Clone, Copy, Default)]
struct SendEntry {
    /// Position in the staging ring up to which its completion frees.
    ring_end: u64,
    slice_count: usize,
}

impl RdmaSendQueue {
    pub(super) fn new(
        tag: Tag,
        staging: MemoryRegion,
        sizes: QueueSizes,
        parts_max: usize,
        inline_bytes: usize,
    ) -> RdmaSendQueue {
        // SAFETY: plain numbers and pointers, for which zero is valid.
        let part: sys::ibv_sge = unsafe { std::mem::zeroed() };
        // SAFETY: plain numbers and pointers, for which zero is valid.
        let requests = (0..BATCH).map(|_| unsafe { std::mem::zeroed() }).collect();
        RdmaSendQueue {
            tag,
            staging,
            ring: StagingRing::new(sizes.staging_bytes),
            inline_bytes,
            parts_max,
            entries: vec![SendEntry::default(); sizes.sends],
            oldest: 0,
            next: 0,
            slices: VecDeque::with_capacity(sizes.sends * parts_max),
            pending: 0,
            requests,
            parts: vec![part; BATCH * parts_max],
            unsignaled: 0,
            unsignaled_has_slices: false,
            signaled_end: 0,
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        (self.next - self.oldest) as usize
    }

    pub(super) fn push(
        &mut self,
        pair: &RawQueuePair,
        parts: &[&[u8]],
        pool: Option<(&BufferPool, &[MemoryRegion])>,
        keys: Option<&mut QueuePairKeys>,
    ) -> Result<Result<SendStats, Full<()>>, VerbError> {
        if self.pending == BATCH {
            self.post(pair)?;
        }
        let overhead = if keys.is_some() { TAG_BYTES } else { 0 };
        let total = parts.iter().map(|part| part.len()).sum::<usize>() + overhead;
        if self.in_flight() == self.entries.len() {
            return Ok(Err(Full(())));
        }
        // Reserves room for all bytes. The part that is not copied is returned below.
        let Some(offset) = self.ring.reserve(total) else { return Ok(Err(Full(()))) };
        let inline = total <= self.inline_bytes;
        // Sealed datagrams are copies, because the disk and other peers read the same records.
        let mut sent = self.fill(parts, pool.filter(|_| !inline && keys.is_none()), offset);
        if let Some(keys) = keys {
            self.seal(keys, offset, total);
            sent.copied_bytes = total;
        }
        self.ring.shorten(total - sent.copied_bytes);
        let slot = (self.next % self.entries.len() as u64) as usize;
        self.entries[slot].ring_end = self.ring.head();
        let request = &mut self.requests[self.pending];
        request.wr_id = WorkId::new(self.tag, false, slot as u16).0;
        request.opcode = sys::ibv_wr_opcode::IBV_WR_SEND;
        request.send_flags = if inline { sys::ibv_send_flags::IBV_SEND_INLINE.0 } else { 0 };
        self.next += 1;
        self.pending += 1;
        self.unsignaled += 1;
        self.unsignaled_has_slices |= self.entries[slot].slice_count > 0;
        let is_signal_due = self.unsignaled >= self.entries.len() as u64 / 4
            || self.ring.head() - self.signaled_end >= self.ring.capacity() / 4;
        if is_signal_due {
            self.request_signal();
        }
        Ok(Ok(SendStats { inline, ..sent }))
    }

    /// Writes a datagram's parts into the next request: references into the pool, or copies at `offset`.
    fn fill(&mut self, parts: &[&[u8]], pool: Option<(&BufferPool, &[MemoryRegion])>, offset: usize) -> SendStats {
        let first = self.pending * self.parts_max;
        let (mut count, mut copied_bytes, mut gathered_bytes, mut slice_count) = (0, 0, 0, 0);
        let mut last_is_copied = false;
        for part in parts.iter().filter(|part| !part.is_empty()) {
            // The last part is reserved for copied bytes.
            let worthwhile = part.len() >= GATHER_BYTES_MIN && count + 1 < self.parts_max;
            let held = pool.filter(|_| worthwhile).and_then(|(pool, regions)| {
                // SAFETY: sent bytes are appended records or otherwise frozen: nobody writes them before they are
                // freed.
                let slice = unsafe { pool.slice_ref(part) }?;
                Some((regions.get(slice.chunk_index())?.key(), slice))
            });
            if let Some((lkey, slice)) = held {
                self.parts[first + count] = sge(slice.as_ptr(), part.len(), lkey);
                self.slices.push_back(slice);
                (count, slice_count, last_is_copied) = (count + 1, slice_count + 1, false);
                gathered_bytes += part.len();
                continue;
            }
            // SAFETY: the ring has reserved room for all parts at `offset`, and no posted request refers to it.
            let room = unsafe { self.staged(offset + copied_bytes, part.len()) };
            room.copy_from_slice(part);
            copied_bytes += part.len();
            if last_is_copied {
                self.parts[first + count - 1].length += part.len() as u32;
            } else {
                self.parts[first + count] = sge(room.as_ptr(), part.len(), self.staging.key());
                (count, last_is_copied) = (count + 1, true);
            }
        }
        let slot = (self.next % self.entries.len() as u64) as usize;
        self.entries[slot].slice_count = slice_count;
        self.requests[self.pending].num_sge = count as i32;
        SendStats { gathered_bytes, copied_bytes, inline: false }
    }

    /// Seals the copied datagram at `offset`. `len_bytes` includes its tag.
    fn seal(&mut self, keys: &mut QueuePairKeys, offset: usize, len_bytes: usize) {
        // SAFETY: the ring has reserved this room, and no posted request refers to it.
        let room = unsafe { self.staged(offset, len_bytes) };
        keys.seal(room);
        self.parts[self.pending * self.parts_max] = sge(room.as_ptr(), len_bytes, self.staging.key());
        self.requests[self.pending].num_sge = 1;
    }

    /// Returns a piece of the staging ring.
    ///
    /// # Safety
    /// The ring must have reserved it. Until the slice is dropped, nothing else may access it, nor the device.
    unsafe fn staged<'a>(&self, offset: usize, len_bytes: usize) -> &'a mut [u8] {
        // SAFETY: the memory is as long as the ring, and the caller guarantees that nothing else accesses the piece.
        unsafe { slice::from_raw_parts_mut(self.staging.base().add(offset).as_ptr(), len_bytes) }
    }

    /// Returns all memory of the staging ring. Nothing may be posted.
    #[cfg(test)]
    pub(super) fn staging(&mut self) -> &mut [u8] {
        // SAFETY: the memory is as long as the ring, and tests call this only before they post the only datagram.
        unsafe { slice::from_raw_parts_mut(self.staging.base().as_ptr(), self.ring.capacity() as usize) }
    }

    fn request_signal(&mut self) {
        self.requests[self.pending - 1].send_flags |= sys::ibv_send_flags::IBV_SEND_SIGNALED.0;
        (self.unsignaled, self.unsignaled_has_slices, self.signaled_end) = (0, false, self.ring.head());
    }

    pub(super) fn post(&mut self, pair: &RawQueuePair) -> Result<(), VerbError> {
        if self.pending == 0 {
            return Ok(());
        }
        if self.unsignaled_has_slices {
            self.request_signal();
        }
        let requests = self.requests.as_mut_ptr();
        for at in 0..self.pending {
            // SAFETY: every index is inside its vector, and neither vector moves before the call below returns.
            unsafe {
                let request = requests.add(at);
                (*request).sg_list = self.parts.as_mut_ptr().add(at * self.parts_max);
                (*request).next = if at + 1 < self.pending { requests.add(at + 1) } else { null_mut() };
            }
        }
        self.pending = 0;
        let mut bad = null_mut();
        // SAFETY: the requests form a linked list that ends. The memory that they name is registered, and held by
        // `slices` or reserved in the ring. It stays untouched until they complete or the queue pair, which is
        // destroyed first, is gone.
        let returned = unsafe { sys::ibv_post_send(pair.raw(), requests, &mut bad) };
        VerbError::check("ibv_post_send", returned)
    }

    /// Releases the memory of the request in `slot` and of all before it. Returns `false` if it was not in flight.
    pub(super) fn completed(&mut self, slot: u16) -> bool {
        let depth = self.entries.len() as u64;
        let posted = self.next - self.pending as u64;
        let ahead = (u64::from(slot) + depth - self.oldest % depth) % depth;
        if u64::from(slot) >= depth || self.oldest + ahead >= posted {
            return false;
        }
        for number in self.oldest..=self.oldest + ahead {
            let entry = self.entries[(number % depth) as usize];
            self.slices.drain(..entry.slice_count);
            self.ring.release(entry.ring_end);
        }
        self.oldest += ahead + 1;
        true
    }
}

fn sge(address: *const u8, len_bytes: usize, lkey: u32) -> sys::ibv_sge {
    sys::ibv_sge { addr: address.expose_provenance() as u64, length: len_bytes as u32, lkey }
}
