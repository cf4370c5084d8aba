//! The slots into which a queue pair receives.
#![allow(unsafe_code, reason = "the device writes into the slots while they are posted")]

use std::ptr::null_mut;
use std::slice;

use super::raw_queue_pair::{QueueSizes, RawQueuePair, Tag, WorkId};
use super::{MemoryRegion, VerbError, sys};

/// Maximum receives posted per call.
const BATCH: usize = 64;

/// Receive slots. Each one is either posted, and then belongs to the device, or owned by this queue.
pub(super) struct RdmaReceiveQueue {
    tag: Tag,
    pub(super) memory: MemoryRegion,
    slot_bytes: usize,
    posted: Vec<bool>,
    free: Vec<u16>,
    requests: Vec<sys::ibv_recv_wr>,
    parts: Vec<sys::ibv_sge>,
}

// SAFETY: the pointers in `requests` point into the queue's own vectors, and are set before each use.
unsafe impl Send for RdmaReceiveQueue {}

impl RdmaReceiveQueue {
    pub(super) fn new(tag: Tag, memory: MemoryRegion, sizes: QueueSizes) -> RdmaReceiveQueue {
        let slots = u16::try_from(sizes.slots).expect("the number of slots is bounded when the carrier is made");
        // SAFETY: plain numbers and pointers, for which zero is valid.
        let (request, part): (sys::ibv_recv_wr, sys::ibv_sge) = unsafe { (std::mem::zeroed(), std::mem::zeroed()) };
        RdmaReceiveQueue {
            tag,
            memory,
            slot_bytes: sizes.slot_bytes,
            posted: vec![false; sizes.slots],
            free: (0..slots).rev().collect(),
            requests: vec![request; BATCH],
            parts: vec![part; BATCH],
        }
    }

    /// Posts all free slots.
    pub(super) fn post(&mut self, pair: &RawQueuePair) -> Result<(), VerbError> {
        while !self.free.is_empty() {
            let from = self.free.len().saturating_sub(BATCH);
            let count = self.free.len() - from;
            for (at, &slot) in self.free[from..].iter().enumerate() {
                // SAFETY: the slot is inside the memory, which has `slot_bytes` for each slot.
                let address = unsafe { self.memory.base().add(usize::from(slot) * self.slot_bytes) };
                self.parts[at] = sys::ibv_sge {
                    addr: address.as_ptr().expose_provenance() as u64,
                    length: self.slot_bytes as u32,
                    lkey: self.memory.key(),
                };
                // SAFETY: both indices are inside their vectors, which do not move before the call below returns.
                let (part, next) = unsafe {
                    let requests = self.requests.as_mut_ptr();
                    (self.parts.as_mut_ptr().add(at), if at + 1 < count { requests.add(at + 1) } else { null_mut() })
                };
                let wr_id = WorkId::new(self.tag, true, slot).0;
                self.requests[at] = sys::ibv_recv_wr { wr_id, next, sg_list: part, num_sge: 1 };
                self.posted[usize::from(slot)] = true;
            }
            let mut bad = null_mut();
            // SAFETY: the requests form a linked list that ends. The slots are registered, outlive the queue pair, and
            // are not accessed here until they complete.
            let returned = unsafe { sys::ibv_post_recv(pair.raw(), self.requests.as_mut_ptr(), &mut bad) };
            VerbError::check("ibv_post_recv", returned)?;
            self.free.truncate(from);
        }
        Ok(())
    }

    /// Returns the bytes that the device wrote into a completed slot, or `None` if the completion cannot be valid.
    pub(super) fn received(&mut self, slot: u16, len_bytes: usize) -> Option<&mut [u8]> {
        let posted = self.posted.get_mut(usize::from(slot)).filter(|posted| **posted)?;
        if len_bytes > self.slot_bytes {
            return None;
        }
        *posted = false;
        // SAFETY: the slot is inside the memory, which was zeroed when allocated. It is not posted while the slice
        // lives: only `post` posts slots, and it borrows all of `self`.
        Some(unsafe {
            let base = self.memory.base().add(usize::from(slot) * self.slot_bytes);
            slice::from_raw_parts_mut(base.as_ptr(), len_bytes)
        })
    }

    pub(super) fn recycle(&mut self, slot: u16) {
        debug_assert!(!self.posted[usize::from(slot)], "a posted slot belongs to the device");
        self.free.push(slot);
    }
}
