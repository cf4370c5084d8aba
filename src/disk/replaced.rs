//! Notices that a copy has taken the name of an open file, as after a move to another filesystem and back. Writes to
//! the open file still succeed, but no later process reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, Weak};

use super::segment_path;
use crate::io::SegmentId;

/// Returns whether the path names another file than the open file. A missing file is not replaced.
pub(crate) fn is_replaced(open: &File, path: &Path) -> bool {
    let (Ok(open), Ok(named)) = (open.metadata(), path.metadata()) else { return false };
    (open.dev(), open.ino()) != (named.dev(), named.ino())
}

/// The segment files that a lane has open.
#[derive(Debug, Default)]
pub(super) struct HeldSegments {
    open: BTreeMap<SegmentId, Weak<File>>,
    /// Segments whose file was replaced. They stay here when it is closed, because the copy still lacks writes.
    replaced: BTreeSet<SegmentId>,
}

impl HeldSegments {
    pub(super) fn add(&mut self, segment: SegmentId, file: &Arc<File>) {
        self.open.retain(|_, file| file.strong_count() > 0);
        if !self.replaced.contains(&segment) {
            self.open.insert(segment, Arc::downgrade(file));
        }
    }

    /// Returns a segment from `first` on whose file was replaced while it was open.
    pub(super) fn find_replaced(&mut self, directory: &Path, first: SegmentId) -> Option<SegmentId> {
        for (segment, file) in self.open.iter().filter_map(|(segment, file)| Some((*segment, file.upgrade()?))) {
            if is_replaced(&file, &segment_path(directory, segment)) {
                self.replaced.insert(segment);
            } else {
                self.replaced.remove(&segment);
            }
        }
        self.replaced.range(first..).next().copied()
    }
}
