//! Lets a start skip the segments that have an [index](crate::log::format::index).

use crate::io::SegmentSource;
use crate::log::format::index::{IndexQueue, IndexTrust, SegmentIndex};
use crate::log::open::error::OpenError;
use crate::log::open::scan::Scanner;
use crate::log::shards::Shards;
use crate::types::ClusterId;

impl<D: SegmentSource> Scanner<'_, D> {
    /// Skips the next segment if it has an index that continues the log, and adds its content to `shards`.
    pub(in crate::log) fn skip_indexed(
        &mut self,
        shards: &mut Shards,
        queue: &mut IndexQueue,
        trust: &mut IndexTrust,
    ) -> Result<bool, OpenError> {
        let segment = match &self.previous {
            Some(previous) => u64::from(previous.segment) + 1,
            None => self.next.segment,
        };
        if self.without_index == Some(segment) || !self.segments.contains(&segment) {
            return Ok(false);
        }
        if self.next_index.as_ref().is_none_or(|index| index.segment() != segment) {
            self.next_index = SegmentIndex::read(self.disk, segment).map_err(OpenError::Disk)?;
        }
        let Some(index) = &self.next_index else {
            self.without_index = Some(segment);
            return Ok(false);
        };
        if !trust.accepts_earlier && index.is_earlier() {
            trust.has_passed_over = true;
            self.without_index = Some(segment);
            return Ok(false);
        }
        if !index.continues(self.previous.as_ref(), &self.identity, shards) {
            return Ok(false);
        }
        // Only the votes in the segment can end a doubt.
        if shards.logs.iter().any(|log| log.is_in_doubt) {
            self.without_index = Some(segment);
            return Ok(false);
        }
        index.replay(ClusterId(self.identity.cluster), shards)?;
        let last = index.last_batch();
        queue.skip(last);
        self.skip_to(last);
        Ok(true)
    }
}
