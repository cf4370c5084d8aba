//! A second ring for writes whose completion the lane polls at the device (IOPOLL), without an interrupt.
//!
//! Such a ring takes only direct reads and writes, so readiness stays on the first ring. Nothing completes here unless
//! the lane enters the kernel: it must not block while a write is in flight.
#![allow(unsafe_code, reason = "the ring takes raw memory")]

use std::collections::VecDeque;
use std::io;

use io_uring::{IoUring, squeue};

use super::setup::{COMPLETIONS, SUBMISSIONS};
use super::{DiskCompletion, is_transient};
use crate::os::fork;

pub(super) struct PolledRing {
    pub(super) ring: IoUring,
    /// Number of entries that are queued or in the kernel.
    in_flight: usize,
}

impl PolledRing {
    pub(super) fn new() -> io::Result<PolledRing> {
        let mut builder = IoUring::builder();
        builder.setup_iopoll().setup_cqsize(COMPLETIONS).setup_clamp().dontfork();
        let ring = fork::own(|| builder.build(SUBMISSIONS))?;
        Ok(PolledRing { ring, in_flight: 0 })
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_flight > 0
    }

    /// Queues an entry.
    ///
    /// # Safety
    /// The memory that the entry refers to stays valid, without conflicting use, until its completion.
    pub(super) unsafe fn push(&mut self, entry: &squeue::Entry) {
        // SAFETY: guaranteed by the caller.
        while unsafe { self.ring.submission().push(entry) }.is_err() {
            self.enter();
        }
        self.in_flight += 1;
    }

    /// Submits the queued entries. The next poll submits those that the kernel rejects for now.
    pub(super) fn submit(&mut self) {
        if !self.ring.submission().is_empty() {
            self.enter();
        }
    }

    /// Collects finished writes. Asks the device once if the kernel knows of none.
    pub(super) fn poll(&mut self, completions: &mut VecDeque<DiskCompletion>) {
        if !self.is_busy() {
            return;
        }
        if self.ring.completion().is_empty() {
            self.enter();
        }
        for entry in self.ring.completion() {
            self.in_flight -= 1;
            completions.push_back(DiskCompletion { operation: entry.user_data() as u32, result: entry.result() });
        }
    }

    /// Submits, and polls the device's queue once. Never waits.
    fn enter(&mut self) {
        if let Err(error) = self.ring.submit() {
            assert!(is_transient(&error), "polling the lane's disk failed: {error}");
        }
    }
}
