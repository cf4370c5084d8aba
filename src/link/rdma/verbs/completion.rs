//! The completion queue that all queue pairs of a lane share.
#![allow(unsafe_code, reason = "calls of libibverbs, and structures that it fills")]

use std::ffi::CStr;
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::ptr::{NonNull, null_mut};
use std::sync::Arc;

use super::{RdmaDevice, VerbError, sys};

/// Maximum completions per call.
const BATCH: usize = 32;

/// A completion queue, and the channel that wakes a blocked lane.
#[derive(Debug)]
pub(in super::super) struct CompletionQueue {
    raw: NonNull<sys::ibv_cq>,
    channel: NonNull<sys::ibv_comp_channel>,
    _device: Arc<RdmaDevice>,
}

// SAFETY: the calls of libibverbs are thread-safe, and the pointers never change.
unsafe impl Send for CompletionQueue {}
// SAFETY: as for `Send`.
unsafe impl Sync for CompletionQueue {}

#[derive(Clone, Copy, Debug, Default)]
pub(in super::super) struct WorkCompletion {
    /// The [`WorkId`](super::raw_queue_pair::WorkId) that it was posted with.
    pub(super) id: u64,
    /// 0 means success.
    pub(super) status: u32,
    /// Received bytes, if it is a successful receive.
    pub(super) len_bytes: u32,
}

impl CompletionQueue {
    /// Creates a queue with room for `entries` unpolled completions.
    pub(in super::super) fn new(device: &Arc<RdmaDevice>, entries: usize) -> Result<Arc<CompletionQueue>, VerbError> {
        // SAFETY: the device is open.
        let channel = NonNull::new(unsafe { sys::ibv_create_comp_channel(device.raw()) })
            .ok_or_else(|| VerbError::last("ibv_create_comp_channel"))?;
        let entries = i32::try_from(entries).unwrap_or(i32::MAX);
        // SAFETY: device and channel are open, and the channel outlives the queue.
        let raw = unsafe { sys::ibv_create_cq(device.raw(), entries, null_mut(), channel.as_ptr(), 0) };
        let Some(raw) = NonNull::new(raw) else {
            let error = VerbError::last("ibv_create_cq");
            // SAFETY: the channel was created above, and nothing else refers to it.
            unsafe { sys::ibv_destroy_comp_channel(channel.as_ptr()) };
            return Err(error);
        };
        let queue = CompletionQueue { raw, channel, _device: Arc::clone(device) };
        let flags = rustix::fs::fcntl_getfl(queue.fd())
            .and_then(|flags| rustix::fs::fcntl_setfl(queue.fd(), flags | rustix::fs::OFlags::NONBLOCK));
        flags.map_err(|error| VerbError { call: "fcntl", cause: error.into() })?;
        Ok(Arc::new(queue))
    }

    pub(super) fn raw(&self) -> *mut sys::ibv_cq {
        self.raw.as_ptr()
    }

    /// Readable once a completion has arrived after [`CompletionQueue::arm`].
    pub(in super::super) fn fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the channel and its descriptor are open as long as this queue is borrowed.
        unsafe { BorrowedFd::borrow_raw(self.channel.as_ref().fd) }
    }

    /// Makes the next completion turn the channel readable, once.
    pub(in super::super) fn arm(&self) -> Result<(), VerbError> {
        // SAFETY: the queue exists until this is dropped.
        VerbError::check("ibv_req_notify_cq", unsafe { sys::ibv_req_notify_cq(self.raw(), 0) })
    }

    /// Takes one event from the channel. Returns whether there was one.
    pub(in super::super) fn disarm(&self) -> bool {
        let (mut queue, mut context) = (null_mut(), null_mut());
        // SAFETY: the channel is open and does not block; both pointers are to locals.
        let has_event = unsafe { sys::ibv_get_cq_event(self.channel.as_ptr(), &mut queue, &mut context) } == 0;
        if has_event {
            // SAFETY: one event was taken from this queue, the channel's only one, and is acknowledged once.
            unsafe { sys::ibv_ack_cq_events(self.raw(), 1) };
        }
        has_event
    }

    /// Takes up to `into.len()` completions and returns their number.
    pub(in super::super) fn poll(&self, into: &mut [WorkCompletion; BATCH]) -> Result<usize, VerbError> {
        let mut found = [const { MaybeUninit::<sys::ibv_wc>::uninit() }; BATCH];
        // SAFETY: the queue exists, and the array has room for `BATCH` completions.
        let count = unsafe { sys::ibv_poll_cq(self.raw(), BATCH as i32, found.as_mut_ptr().cast()) };
        let Ok(count) = usize::try_from(count) else {
            return Err(VerbError::last("ibv_poll_cq"));
        };
        for (completion, wc) in into.iter_mut().zip(&found[..count.min(BATCH)]) {
            let wc = wc.as_ptr();
            // SAFETY: the driver writes id and status of every completion, and the length of a successful receive.
            unsafe {
                *completion = WorkCompletion { id: (*wc).wr_id, status: (*wc).status, len_bytes: 0 };
                if completion.status == sys::ibv_wc_status::IBV_WC_SUCCESS && completion.is_receive() {
                    completion.len_bytes = (*wc).byte_len;
                }
            }
        }
        Ok(count.min(BATCH))
    }
}

impl WorkCompletion {
    pub(in super::super) fn failure(&self) -> Option<&'static str> {
        if self.status == sys::ibv_wc_status::IBV_WC_SUCCESS {
            return None;
        }
        // SAFETY: the library returns a static string for every number.
        let text = unsafe { CStr::from_ptr(sys::ibv_wc_status_str(self.status)) };
        Some(text.to_str().unwrap_or("an unknown status"))
    }
}

impl Drop for CompletionQueue {
    fn drop(&mut self) {
        // SAFETY: the queue pairs that use the queue held it until now. The channel is destroyed after it.
        unsafe {
            sys::ibv_destroy_cq(self.raw());
            sys::ibv_destroy_comp_channel(self.channel.as_ptr());
        }
    }
}
