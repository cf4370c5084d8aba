//! A disk in memory that crashes, reorders and rejects writes, and damages data, on request.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec;
use alloc::vec::Vec;

use crate::io::{Disk, DiskError, DiskEvent, DiskRead, DiskWrite, Full, SegmentId, SegmentSource};
use crate::types::random::Random;
use crate::types::{FlushProof, WriteSequence};

#[derive(Default, Clone, Debug)]
pub(crate) struct Image(pub(super) BTreeMap<u64, Vec<u8>>);

impl Image {
    /// Fills the sector of segment 0 with zeros in which these bytes begin first.
    pub(crate) fn erase_sector_with(&mut self, bytes: &[u8]) {
        let segment = self.0.get_mut(&0).unwrap();
        let sector = segment.windows(bytes.len()).position(|found| found == bytes).unwrap() / 512;
        segment[sector * 512..][..512].fill(0);
    }

    /// Flips a bit in the last place that holds these bytes.
    pub(crate) fn flip_last(&mut self, bytes: &[u8]) {
        for segment in self.0.values_mut().rev() {
            if let Some(at) = segment.windows(bytes.len()).rposition(|found| found == bytes) {
                segment[at] ^= 1;
                return;
            }
        }
        panic!("the image does not hold {bytes:?}");
    }
}

#[derive(Debug)]
pub(crate) struct MemDisk {
    pub(crate) block: usize,
    pub(crate) segment_bytes: u64,
    pub(crate) image: Image,
    /// Accepted writes that are not in the image yet.
    pub(crate) writes: VecDeque<DiskWrite>,
    pub(crate) reads: VecDeque<DiskRead>,
    preparing: VecDeque<(SegmentId, Option<SegmentId>)>,
    events: VecDeque<DiskEvent>,
    /// Whether a poll finishes all writes.
    pub(crate) eager: bool,
    /// Whether a poll finishes all reads.
    pub(crate) reads_at_once: bool,
    /// Whether a poll creates the requested segments.
    pub(crate) prepares: bool,
    /// Whether the log has reported that records wait for a segment.
    pub(crate) is_hurried: core::cell::Cell<bool>,
    /// Whether there is no space for another segment.
    pub(crate) no_space: bool,
    has_reported_no_space: bool,
    /// Maximum number of writes in flight.
    pub(crate) writes_max: usize,
    pub(crate) operations: u64,
    /// Bytes that were read blocking, to open a log.
    pub(crate) read_bytes: u64,
    /// The content of each copy of the journal.
    pub(crate) journal: Vec<u8>,
    /// The journal's write in flight.
    pub(crate) journal_write: Option<crate::io::JournalWrite>,
    /// The journal's last blocking write.
    pub(crate) blocking_write: Option<crate::io::JournalWrite>,
    /// Whether a poll finishes that write.
    pub(crate) writes_journal: bool,
}

impl MemDisk {
    pub(crate) fn new(block: usize, segment_bytes: u64) -> MemDisk {
        MemDisk::with(Image::default(), block, segment_bytes)
    }

    pub(crate) fn with(image: Image, block: usize, segment_bytes: u64) -> MemDisk {
        MemDisk {
            block,
            segment_bytes,
            image,
            writes: VecDeque::new(),
            reads: VecDeque::new(),
            preparing: VecDeque::new(),
            events: VecDeque::new(),
            eager: true,
            reads_at_once: true,
            prepares: true,
            is_hurried: false.into(),
            no_space: false,
            has_reported_no_space: false,
            writes_max: 64,
            operations: 0,
            read_bytes: 0,
            journal: Vec::new(),
            journal_write: None,
            blocking_write: None,
            writes_journal: true,
        }
    }

    pub(crate) fn finish(&mut self, position: usize) {
        let write = self.writes.remove(position).expect("a write is in flight");
        self.apply(&write, |_| true);
        self.events.push_back(DiskEvent::Written(FlushProof::by_disk(write.sequence)));
    }

    /// Finishes up to three writes, in any order.
    pub(crate) fn finish_some(&mut self, random: &mut Random) {
        for _ in 0..random.below(4) {
            if !self.writes.is_empty() {
                self.finish(random.below(self.writes.len() as u64) as usize);
            }
        }
    }

    pub(crate) fn fail(&mut self) {
        let error = DiskError {
            operation: "write".into(),
            location: "memory".into(),
            cause: "requested by the test".into(),
            no_space: false,
        };
        self.events.push_back(DiskEvent::Failed(error));
    }

    fn apply(&mut self, write: &DiskWrite, survives: impl Fn(usize) -> bool) {
        let segment = self.image.0.get_mut(&write.segment.0).expect("writes go to segments that exist");
        for (number, block) in write.bytes.chunks(self.block).enumerate() {
            if survives(number) {
                let at = write.offset as usize + number * self.block;
                segment[at..at + block.len()].copy_from_slice(block);
            }
        }
    }

    /// Returns the image that a crash leaves now. Each write in flight is lost, survives, or survives in some blocks.
    pub(crate) fn crash(&mut self, random: &mut Random) -> Image {
        while let Some(write) = self.writes.pop_front() {
            let fate = random.below(3);
            let mask = (u64::from(random.below(1 << 30) as u32) << 30) | random.below(1 << 30);
            self.apply(&write, |number| match fate {
                0 => false,
                1 => true,
                _ => mask >> (number % 60) & 1 == 1,
            });
        }
        self.image.clone()
    }
}

impl SegmentSource for MemDisk {
    fn block_bytes(&self) -> usize {
        self.block
    }

    fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        Ok(self.image.0.keys().copied().map(SegmentId).collect())
    }

    fn read_blocking(&mut self, segment: SegmentId, offset: u64, into: &mut [u8]) -> Result<(), DiskError> {
        assert!(offset.is_multiple_of(self.block as u64) && into.len().is_multiple_of(self.block));
        let at = offset as usize;
        self.read_bytes += into.len() as u64;
        into.copy_from_slice(&self.image.0[&segment.0][at..at + into.len()]);
        Ok(())
    }
}

impl Disk for MemDisk {
    fn sync_blocking(&mut self, sequence: WriteSequence) -> Result<FlushProof, DiskError> {
        Ok(FlushProof::by_disk(sequence))
    }

    fn write(&mut self, write: DiskWrite) -> Result<(), Full<DiskWrite>> {
        self.operations += 1;
        assert!(write.offset.is_multiple_of(self.block as u64) && write.bytes.len().is_multiple_of(self.block));
        assert!(write.bytes.as_ptr().addr().is_multiple_of(crate::limits::BLOCK_BYTES_MAX));
        assert!(write.offset + write.bytes.len() as u64 <= self.segment_bytes);
        if self.writes.len() >= self.writes_max {
            return Err(Full(write));
        }
        self.writes.push_back(write);
        Ok(())
    }

    fn read(&mut self, read: DiskRead) -> Result<(), Full<DiskRead>> {
        self.operations += 1;
        assert!(read.offset.is_multiple_of(self.block as u64) && read.len_bytes.is_multiple_of(self.block));
        self.reads.push_back(read);
        Ok(())
    }

    fn hurry_segment(&self) {
        self.is_hurried.set(true);
    }

    fn create_segment(&mut self, segment: SegmentId, old: Option<SegmentId>) {
        self.operations += 1;
        assert!(!self.image.0.contains_key(&segment.0), "segment {} is created once", segment.0);
        assert!(self.writes.iter().all(|write| Some(write.segment) != old), "a segment in use is overwritten");
        assert!(self.reads.iter().all(|read| Some(read.segment) != old), "a segment in use is overwritten");
        self.preparing.push_back((segment, old));
    }

    fn write_journal(&mut self, write: crate::io::JournalWrite) {
        assert!(self.journal_write.replace(write).is_none());
    }

    fn write_journal_blocking(&mut self, write: crate::io::JournalWrite) -> Result<(), DiskError> {
        assert_eq!(write.offset, 0, "a start writes a snapshot");
        self.journal.clone_from(&write.bytes);
        self.blocking_write = Some(write);
        Ok(())
    }

    fn can_discard(&self) -> bool {
        true
    }

    fn discard_segment(&mut self, segment: SegmentId) {
        assert!(self.writes.iter().all(|write| write.segment != segment), "a segment in use is discarded");
        assert!(self.reads.iter().all(|read| read.segment != segment), "a segment in use is discarded");
        match self.preparing.front_mut() {
            Some((_, old)) => assert!(old.replace(segment).is_none(), "a segment has one source"),
            None => drop(self.image.0.remove(&segment.0).expect("the segment exists")),
        }
    }

    fn poll(&mut self, sink: &mut impl FnMut(DiskEvent)) -> usize {
        if let Some(crate::io::JournalWrite { offset, bytes, .. }) = self.journal_write.take_if(|_| self.writes_journal)
        {
            let end = offset + bytes.len();
            self.journal.resize(self.journal.len().max(end), 0);
            self.journal[offset..end].copy_from_slice(&bytes);
            self.events.push_back(DiskEvent::Written(FlushProof::by_disk(crate::io::JOURNAL_WRITE)));
        }
        while self.eager && !self.writes.is_empty() {
            self.finish(0);
        }
        while self.reads_at_once
            && let Some(DiskRead { token, segment, offset, len_bytes, mut into }) = self.reads.pop_front()
        {
            let at = offset as usize;
            into.spare_mut(0..len_bytes).copy_from_slice(&self.image.0[&segment.0][at..at + len_bytes]);
            self.events.push_back(DiskEvent::Read { token, chunk: into });
        }
        if self.no_space
            && !self.has_reported_no_space
            && let Some(&(segment, None)) = self.preparing.front()
        {
            let error = DiskError {
                operation: "create segment".into(),
                location: "memory".into(),
                cause: "the filesystem is full".into(),
                no_space: true,
            };
            self.events.push_back(DiskEvent::SegmentDelayed { segment, error });
        }
        self.has_reported_no_space = self.no_space && matches!(self.preparing.front(), Some((_, None)));
        while self.prepares
            && let Some((segment, old)) = self.preparing.pop_front_if(|(_, old)| old.is_some() || !self.no_space)
        {
            let old_bytes = old.map(|old| self.image.0.remove(&old.0).expect("the old segment exists"));
            let bytes = old_bytes.unwrap_or_else(|| vec![0; self.segment_bytes as usize]);
            self.image.0.insert(segment.0, bytes);
            self.events.push_back(DiskEvent::SegmentCreated(segment));
        }
        let count = self.events.len();
        self.events.drain(..).for_each(sink);
        count
    }
}
