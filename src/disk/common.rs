//! State that both backends share: the segments, the events to report, and the end after a failure.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::medium::{Medium, OpenSegment, OpenSegments};
use super::segment_worker::{Job, SegmentOrder, SegmentWorker};
use crate::io::{DiskError, DiskEvent, DiskRead, DiskWrite, SegmentId};
use crate::os::reactor::Waker;

/// Divisor of the segment size. Once this part of the last segment is written, the next one is created without pauses.
/// Otherwise a lane that writes so fast would have to wait for it.
const URGENT_DIVISOR: u64 = 4;

#[derive(Debug)]
pub(super) struct DiskCommon {
    pub(super) medium: Arc<Medium>,
    pub(super) open: OpenSegments,
    pub(super) events: VecDeque<DiskEvent>,
    pub(super) is_failed: bool,
    pub(super) creator: SegmentWorker,
    /// Opens segments for [`DiskCommon::next_opened`].
    pub(super) opener: SegmentWorker,
    last_requested: Option<SegmentId>,
    last_written: Option<SegmentId>,
}

impl DiskCommon {
    pub(super) fn new(medium: Medium, waker: Waker) -> Result<DiskCommon, DiskError> {
        let medium = Arc::new(medium);
        let creator = SegmentWorker::new(Job::Create, Arc::clone(&medium), waker.clone())?;
        let opener = SegmentWorker::new(Job::Open, Arc::clone(&medium), waker)?;
        let (open, events) = (OpenSegments::new(), VecDeque::new());
        Ok(DiskCommon {
            medium,
            open,
            events,
            is_failed: false,
            creator,
            opener,
            last_requested: None,
            last_written: None,
        })
    }

    /// Returns the next segment that `opener` has opened. If one does not open, the disk fails.
    pub(super) fn next_opened(&mut self) -> Option<(SegmentId, Arc<OpenSegment>)> {
        loop {
            let (segment, outcome) = self.opener.next_result()?;
            match outcome {
                Ok(file) => return Some((segment, self.open.insert(segment, file))),
                // The worker keeps trying.
                Err(error) if error.no_space => {}
                Err(error) => {
                    self.fail(error);
                    return None;
                }
            }
        }
    }

    /// Opens a segment, blocking, for start-up. Also returns whether it was not open before.
    pub(super) fn segment_blocking(&mut self, segment: SegmentId) -> Result<(Arc<OpenSegment>, bool), DiskError> {
        if let Some(open) = self.open.get(segment) {
            return Ok((open, false));
        }
        let file = self.medium.open_segment(segment)?;
        Ok((self.open.insert(segment, file), true))
    }

    /// Queues an event, unless the disk has failed.
    pub(super) fn push_event(&mut self, event: DiskEvent) {
        if !self.is_failed {
            self.events.push_back(event);
        }
    }

    /// Ends the disk. This error is the last event that it reports.
    pub(super) fn fail(&mut self, error: DiskError) {
        self.push_event(DiskEvent::Failed(error));
        self.is_failed = true;
    }

    pub(super) fn create_segment(&mut self, segment: SegmentId, old: Option<SegmentId>) {
        if !self.is_failed {
            self.last_requested = Some(segment);
            if let Some(old) = old {
                self.open.close(old);
            }
            let is_early = self.last_written.is_some_and(|last| segment.0 > last.0 + 1);
            self.creator.start(SegmentOrder { segment, old }, is_early);
        }
    }

    pub(super) fn discard_segment(&mut self, segment: SegmentId) {
        if !self.is_failed {
            self.open.close(segment);
            self.creator.discard(segment);
        }
    }

    /// Reports results of creating segments. Returns the next segment that was created.
    pub(super) fn next_created(&mut self) -> Option<Arc<OpenSegment>> {
        loop {
            let (segment, outcome) = self.creator.next_result()?;
            match outcome {
                Ok(file) => {
                    let open = self.open.insert(segment, file);
                    self.push_event(DiskEvent::SegmentCreated(segment));
                    return Some(open);
                }
                Err(error) if error.no_space => self.push_event(DiskEvent::SegmentDelayed { segment, error }),
                Err(error) => {
                    self.fail(error);
                    return None;
                }
            }
        }
    }

    /// Checks a write: whole blocks within the segment, from aligned memory. May make the next segment urgent.
    pub(super) fn begin_write(&mut self, write: &DiskWrite) {
        self.last_written = self.last_written.max(Some(write.segment));
        let is_last = self.last_requested == Some(SegmentId(write.segment.0 + 1));
        if is_last && write.offset >= self.medium.segment_bytes() / URGENT_DIVISOR {
            self.creator.pacing.is_urgent.store(true, Ordering::Relaxed);
        }
        self.check_place(write.offset, write.bytes.len());
        let block = self.medium.block_bytes();
        assert!(write.bytes.as_ptr().addr().is_multiple_of(block), "a write's memory is aligned to the block");
    }

    /// Checks a read: whole blocks within the segment, into aligned memory that is long enough.
    pub(super) fn check_read(&self, read: &DiskRead) {
        self.check_place(read.offset, read.len_bytes);
        let block = self.medium.block_bytes();
        let spare = read.into.spare();
        assert!(spare.len() >= read.len_bytes, "a read fits the chunk's spare room");
        assert!(spare.as_ptr().addr().is_multiple_of(block), "a read's memory is aligned to the block");
    }

    fn check_place(&self, offset: u64, len_bytes: usize) {
        let block = self.medium.block_bytes();
        assert!(len_bytes > 0 && len_bytes.is_multiple_of(block), "whole blocks are written and read");
        assert!(offset.is_multiple_of(block as u64), "writes and reads begin at a block");
        assert!(offset + len_bytes as u64 <= self.medium.segment_bytes(), "writes and reads end inside the segment");
    }
}
