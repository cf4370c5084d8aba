//! A disk that stores nothing, for benchmarks of everything except the disk, and for the trial of a restore.

use std::collections::VecDeque;

use crate::io::{Disk, DiskError, DiskEvent, DiskRead, DiskWrite, Full, SegmentId, SegmentSource};
use crate::types::{FlushProof, WriteSequence};

/// Confirms each write at the next poll and discards it. No node uses this disk: its confirmations are false.
#[derive(Debug)]
pub struct NullDisk {
    segment_bytes: u64,
    block_bytes: usize,
    events: VecDeque<DiskEvent>,
}

impl NullDisk {
    /// Creates a disk without segments.
    pub fn new(segment_bytes: u64) -> NullDisk {
        NullDisk::with_block(segment_bytes, 512)
    }

    pub(crate) fn with_block(segment_bytes: u64, block_bytes: usize) -> NullDisk {
        NullDisk { segment_bytes, block_bytes, events: VecDeque::new() }
    }

    fn read_error(&self, segment: SegmentId) -> DiskError {
        let cause = "this disk stores nothing".into();
        DiskError { operation: "read".into(), location: self.location_of(segment), cause, no_space: false }
    }
}

impl SegmentSource for NullDisk {
    fn block_bytes(&self) -> usize {
        self.block_bytes
    }

    fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        Ok(Vec::new())
    }

    fn read_blocking(&mut self, segment: SegmentId, _: u64, _: &mut [u8]) -> Result<(), DiskError> {
        Err(self.read_error(segment))
    }
}

impl Disk for NullDisk {
    fn sync_blocking(&mut self, sequence: WriteSequence) -> Result<FlushProof, DiskError> {
        Ok(FlushProof::by_disk(sequence))
    }

    fn write(&mut self, write: DiskWrite) -> Result<(), Full<DiskWrite>> {
        self.events.push_back(DiskEvent::Written(FlushProof::by_disk(write.sequence)));
        Ok(())
    }

    fn read(&mut self, read: DiskRead) -> Result<(), Full<DiskRead>> {
        self.events.push_back(DiskEvent::Failed(self.read_error(read.segment)));
        Ok(())
    }

    fn create_segment(&mut self, segment: SegmentId, _: Option<SegmentId>) {
        self.events.push_back(DiskEvent::SegmentCreated(segment));
    }

    fn poll(&mut self, sink: &mut impl FnMut(DiskEvent)) -> usize {
        let count = self.events.len();
        while let Some(event) = self.events.pop_front() {
            sink(event);
        }
        count
    }
}
