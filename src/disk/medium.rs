//! Storage of a log's segments: files of a directory, or regions of a block device. Both backends use this interface.

use std::collections::BTreeMap;
#[cfg(test)]
use std::fs::File;
use std::sync::Arc;

use super::device::LaneRegion;
use super::direct_io::{SegmentFile, disk_error};
use super::files::SegmentDirectory;
use super::geometry::DeviceGeometry;
use super::segment_worker::{Pace, PauseFn};
use super::{DiskLocation, DiskOptions};
use crate::io::{DiskError, SegmentId};

/// Maximum number of open segments. Beyond it, the segment that has been idle for longest is closed.
pub const OPEN_SEGMENTS_MAX: usize = 256;

#[derive(Debug)]
pub(super) enum Medium {
    Files(SegmentDirectory),
    Device(LaneRegion),
}

impl Medium {
    /// Opens the storage. Adds notes for the operator.
    pub(super) fn open(options: &DiskOptions, notes: &mut Vec<String>) -> Result<Medium, DiskError> {
        match &options.location {
            DiskLocation::Directory(path) => {
                SegmentDirectory::open(path, options.segment_bytes, notes).map(Medium::Files)
            }
            DiskLocation::Device(device, lane) => {
                let region = LaneRegion::open(Arc::clone(device), *lane, notes)?;
                assert_eq!(region.segment_bytes(), options.segment_bytes, "checked when the device was opened");
                Ok(Medium::Device(region))
            }
        }
    }

    /// Raises the block from the smallest possible write to the `wanted` size, or to the size that suits the storage.
    pub(super) fn choose_block(&mut self, wanted: Option<usize>) -> Result<(), DiskError> {
        match self {
            Medium::Files(directory) => directory.choose_block(wanted),
            Medium::Device(region) => region.choose_block(wanted),
        }
    }

    /// Returns the properties of a raw device, or `None` for files.
    pub(super) fn geometry(&self) -> Option<DeviceGeometry> {
        match self {
            Medium::Files(_) => None,
            Medium::Device(region) => region.geometry(),
        }
    }

    pub(super) fn segment_bytes(&self) -> u64 {
        match self {
            Medium::Files(directory) => directory.segment_bytes,
            Medium::Device(region) => region.segment_bytes(),
        }
    }

    pub(super) fn block_bytes(&self) -> usize {
        match self {
            Medium::Files(directory) => directory.block_bytes,
            Medium::Device(region) => region.block_bytes(),
        }
    }

    pub(super) fn location_of(&self, segment: SegmentId) -> String {
        match self {
            Medium::Files(directory) => directory.path_of(segment).display().to_string(),
            Medium::Device(region) => region.location_of(segment),
        }
    }

    pub(super) fn segments(&self) -> Result<Vec<SegmentId>, DiskError> {
        match self {
            Medium::Files(directory) => directory.segments(),
            Medium::Device(region) => Ok(region.segments()),
        }
    }

    /// Opens a segment. Every write to it is durable when the call returns.
    pub(super) fn open_segment(&self, segment: SegmentId) -> Result<SegmentFile, DiskError> {
        match self {
            Medium::Files(directory) => directory.open_segment(segment).map(SegmentFile::new),
            Medium::Device(region) => region.open_segment(segment),
        }
    }

    /// Notes the file through which the lane uses a segment from now on.
    pub(super) fn hold(&self, segment: SegmentId, file: &SegmentFile) {
        if let Medium::Files(directory) = self {
            directory.held().add(segment, &file.file);
        }
    }

    /// Reads from a segment, which is open as `file`.
    pub(super) fn read(
        &self,
        file: &SegmentFile,
        segment: SegmentId,
        offset: u64,
        into: &mut [u8],
    ) -> Result<(), DiskError> {
        let end = offset + into.len() as u64;
        assert!(end <= self.segment_bytes(), "a read ends inside the segment");
        file.read_unaligned_at(into, offset, self.block_bytes()).map_err(|error| {
            disk_error(format!("read {} bytes at {offset} up to {end}", into.len()), self.location_of(segment), error)
        })
    }

    /// Creates a segment that reads as zeros, durably, and opens it. Returns `None` if `pause` returns [`Pace::Stop`].
    pub(super) fn create(&self, segment: SegmentId, pause: PauseFn<'_>) -> Result<Option<SegmentFile>, DiskError> {
        match self {
            Medium::Files(directory) => Ok(directory.create(segment, pause)?.map(SegmentFile::new)),
            Medium::Device(region) => region.create(segment, &mut |fair, done| pause(fair, done) != Pace::Stop),
        }
    }

    /// Gives the segment `old` the number `segment`, durably, and opens it. Its data stays. May be retried.
    pub(super) fn renumber(&self, old: SegmentId, segment: SegmentId) -> Result<SegmentFile, DiskError> {
        match self {
            Medium::Files(directory) => directory.renumber(old, segment)?,
            Medium::Device(region) => region.renumber(old, segment)?,
        }
        self.open_segment(segment)
    }

    /// Like [`Medium::renumber`], but creates a zeroed segment if the file of `old` is lost.
    pub(super) fn reuse(
        &self,
        old: SegmentId,
        segment: SegmentId,
        pause: PauseFn<'_>,
    ) -> Result<Option<SegmentFile>, DiskError> {
        match self {
            // If `segment` exists, an earlier attempt has renamed the file.
            Medium::Files(directory) if directory.has_lost(old) && directory.has_lost(segment) => {
                Ok(directory.replace(old, segment, pause)?.map(SegmentFile::new))
            }
            _ => self.renumber(old, segment).map(Some),
        }
    }

    /// Deletes a segment durably.
    pub(super) fn remove(&self, segment: SegmentId) -> Result<(), DiskError> {
        match self {
            Medium::Files(directory) => directory.remove(segment),
            Medium::Device(_) => unreachable!("a device discards no segments"),
        }
    }

    /// Returns whether there seems to be space for another segment.
    pub(super) fn may_have_room(&self) -> bool {
        match self {
            Medium::Files(directory) => directory.may_have_room(),
            Medium::Device(region) => region.may_have_room(),
        }
    }

    /// Makes everything durable that can be read: all segments, and the list of them.
    pub(super) fn sync(&self, open: &mut OpenSegments) -> Result<(), DiskError> {
        let directory = match self {
            Medium::Files(directory) => directory,
            // All segments share the device's cache.
            Medium::Device(region) => return region.sync(),
        };
        for segment in directory.segments()? {
            // Opened for the flush only: keeping it open would change slots without the driver's knowledge.
            let file = match open.get(segment) {
                Some(opened) => opened.file.clone(),
                None => self.open_segment(segment)?,
            };
            let synced = file.file.sync_data();
            synced.map_err(|error| disk_error("flush segment", self.location_of(segment), error))?;
        }
        directory.sync()
    }

    #[cfg(test)]
    pub(super) fn set_full(&self, is_full: bool) {
        let switch = match self {
            Medium::Files(directory) => &directory.is_full,
            Medium::Device(region) => &region.is_full,
        };
        switch.store(is_full, std::sync::atomic::Ordering::Relaxed);
    }

    /// Opens the segment read-only, so that writes to it fail.
    #[cfg(test)]
    pub(super) fn open_for_reading(&self, segment: SegmentId) -> SegmentFile {
        let (path, begins_at) = match self {
            Medium::Files(directory) => (directory.path_of(segment), 0),
            Medium::Device(region) => {
                (region.path().to_owned(), region.open_segment(segment).expect("it is there").begins_at)
            }
        };
        SegmentFile { file: Arc::new(File::open(path).expect("the segment is there")), begins_at }
    }
}

/// Open segment. Every operation in flight on it holds a reference.
#[derive(Debug)]
pub(super) struct OpenSegment {
    pub(super) file: SegmentFile,
    /// Number of the segment among the open ones, below [`OPEN_SEGMENTS_MAX`].
    pub(super) slot: u32,
}

/// Open segments. The least recently used ones are closed first.
#[derive(Debug)]
pub(super) struct OpenSegments {
    /// Each with the number of its last use.
    open: BTreeMap<SegmentId, (Arc<OpenSegment>, u64)>,
    free: Vec<u32>,
    /// Number of uses so far.
    uses: u64,
}

impl OpenSegments {
    pub(super) fn new() -> OpenSegments {
        OpenSegments { open: BTreeMap::new(), free: (0..OPEN_SEGMENTS_MAX as u32).rev().collect(), uses: 0 }
    }

    pub(super) fn get(&mut self, segment: SegmentId) -> Option<Arc<OpenSegment>> {
        let (open, used) = self.open.get_mut(&segment)?;
        self.uses += 1;
        *used = self.uses;
        Some(Arc::clone(open))
    }

    /// Closes a segment that nothing uses any more.
    pub(super) fn close(&mut self, segment: SegmentId) {
        if let Some((closed, _)) = self.open.remove(&segment) {
            self.free.push(closed.slot);
        }
    }

    /// Adds a segment that was opened. Closes another one if necessary.
    pub(super) fn insert(&mut self, segment: SegmentId, file: SegmentFile) -> Arc<OpenSegment> {
        if self.free.is_empty() {
            let idle = self.open.iter().filter(|(_, (open, _))| Arc::strong_count(open) == 1);
            let oldest = idle.min_by_key(|(_, (_, used))| *used).map(|(id, _)| *id);
            let oldest = oldest.expect("fewer operations are in flight than segments can be open");
            let (closed, _) = self.open.remove(&oldest).expect("it was just found");
            self.free.push(closed.slot);
        }
        let slot = self.free.pop().expect("one is free");
        let opened = Arc::new(OpenSegment { file, slot });
        self.uses += 1;
        if let Some((replaced, _)) = self.open.insert(segment, (Arc::clone(&opened), self.uses)) {
            self.free.push(replaced.slot);
        }
        opened
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Segments that were created ahead are open, too. They must not displace the segment that is being written.
    #[test]
    fn least_recently_used_segment_is_closed() {
        let mut open = OpenSegments::new();
        let extent = || SegmentFile::new(File::open("/dev/null").unwrap());
        for segment in 0..OPEN_SEGMENTS_MAX as u64 {
            open.insert(SegmentId(segment), extent());
        }
        for ahead in 1..100 {
            assert!(open.get(SegmentId(0)).is_some(), "{ahead}");
            open.insert(SegmentId(OPEN_SEGMENTS_MAX as u64 + ahead), extent());
            let is_open = |segment| open.open.contains_key(&SegmentId(segment));
            assert!(!is_open(ahead) && is_open(ahead + 1));
        }
    }
}
