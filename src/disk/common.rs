//! State that both backends share: the segments, the events to report, and the end after a failure.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::medium::{Medium, OpenSegment, OpenSegments};
use super::schedule::ZeroSchedule;
use super::segment_worker::{Job, SegmentOrder, SegmentWorker};
use crate::io::{DiskError, DiskEvent, DiskRead, DiskWrite, JOURNAL_WRITE, SegmentId};
use crate::os::reactor::Waker;

#[derive(Debug)]
pub(super) struct DiskCommon {
    pub(super) medium: Arc<Medium>,
    pub(super) open: OpenSegments,
    pub(super) events: VecDeque<DiskEvent>,
    pub(super) is_failed: bool,
    pub(super) creator: SegmentWorker,
    /// Opens segments for [`DiskCommon::next_opened`].
    pub(super) opener: SegmentWorker,
    /// Set while a zeroed segment is being created.
    schedule: Option<ZeroSchedule>,
    /// The highest position of a write, as a [`ZeroSchedule`] counts.
    last_written: Option<u64>,
}

impl DiskCommon {
    pub(super) fn new(medium: Medium, waker: Waker) -> Result<DiskCommon, DiskError> {
        let medium = Arc::new(medium);
        let creator = SegmentWorker::new(Job::Create, Arc::clone(&medium), waker.clone())?;
        let opener = SegmentWorker::new(Job::Open, Arc::clone(&medium), waker)?;
        let (open, events) = (OpenSegments::new(), VecDeque::new());
        Ok(DiskCommon { medium, open, events, is_failed: false, creator, opener, schedule: None, last_written: None })
    }

    /// Returns the next segment that `opener` has opened, or has failed to open.
    pub(super) fn next_opened(&mut self) -> Option<(SegmentId, Result<Arc<OpenSegment>, DiskError>)> {
        loop {
            let (segment, outcome) = self.opener.next_result()?;
            match outcome {
                // The worker keeps trying.
                Err(error) if error.no_space => {}
                outcome => return Some((segment, outcome.map(|file| self.open.insert(segment, file)))),
            }
        }
    }

    /// Opens a segment, blocking, for start-up. Also returns whether it was not open before.
    pub(super) fn segment_blocking(&mut self, segment: SegmentId) -> Result<(Arc<OpenSegment>, bool), DiskError> {
        if let Some(open) = self.open.get(segment) {
            return Ok((open, false));
        }
        let file = self.medium.open_segment(segment)?;
        self.medium.hold(segment, &file);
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
            if let Some(old) = old {
                self.open.close(old);
            }
            let schedule = ZeroSchedule::new(segment, self.medium.segment_bytes(), self.last_written);
            self.creator.start(SegmentOrder { segment, old }, schedule.is_early);
            self.schedule = old.is_none().then_some(schedule);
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
            self.schedule = None;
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

    /// Checks a write: whole blocks within the segment, from aligned memory.
    pub(super) fn begin_write(&mut self, write: &DiskWrite) {
        self.last_written = self.last_written.max(self.position_of(write));
        self.check_place(write.offset, write.bytes.len());
        let block = self.medium.block_bytes();
        assert!(write.bytes.as_ptr().addr().is_multiple_of(block), "a write's memory is aligned to the block");
    }

    /// Returns the position of a batch. An index or a repair does not show how far the lane has come.
    fn position_of(&self, write: &DiskWrite) -> Option<u64> {
        let position = write.segment.0.wrapping_mul(self.medium.segment_bytes()).wrapping_add(write.offset);
        (write.sequence.0 < JOURNAL_WRITE.0).then_some(position)
    }

    /// Speeds up the creation of a segment as far as this write requires. Returns whether the write must wait.
    #[inline]
    pub(super) fn pace(&mut self, write: &DiskWrite) -> bool {
        let Some(position) = self.position_of(write) else { return false };
        let Some(schedule) = &mut self.schedule else { return false };
        let end = position.saturating_add(write.bytes.len() as u64);
        if end > schedule.urgent_at {
            self.creator.hurry();
        }
        if matches!(*self.medium, Medium::Files(_)) {
            return false;
        }
        let required_bytes = schedule.required_bytes(position);
        self.creator.demand(schedule.due_bytes(end));
        self.creator.pacing.zeroed_bytes.load(Ordering::SeqCst) < required_bytes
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
