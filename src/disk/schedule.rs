//! Ties the creation of a zeroed segment to the lane's progress, so that the segment is ready before a commit needs it.
//!
//! A file that is late gets no further zeros. A raw device needs all its zeros, or old data could pass for batches.
//! There, each write of a fast lane waits for its share of the zeros, instead of one write for all of them.
//!
//! Positions count bytes from the beginning of segment 0.

use crate::io::SegmentId;

/// Bytes by which the zeros may be late before a write waits. A short write thus waits only after long writes.
const SLACK_BYTES: u64 = 512 << 10;

/// The positions of the lane by which the parts of a new segment are due.
#[derive(Debug)]
pub(super) struct ZeroSchedule {
    segment_bytes: u64,
    /// Whether the lane had another segment ready when it requested this segment.
    pub(super) is_early: bool,
    /// Position from which the segment is urgent. A leader may stop after a quarter of its last segment.
    pub(super) urgent_at: u64,
    /// Position of the lane at the request, or else of its first write.
    requested_at: Option<u64>,
}

impl ZeroSchedule {
    pub(super) fn new(segment: SegmentId, segment_bytes: u64, requested_at: Option<u64>) -> ZeroSchedule {
        let last_begins_at = segment.0.saturating_sub(1).saturating_mul(segment_bytes);
        let is_early = requested_at.is_some_and(|position| position < last_begins_at);
        let has_lead = requested_at.is_some_and(|position| position < last_begins_at.saturating_sub(segment_bytes / 2));
        let urgent_at = last_begins_at.saturating_add(if has_lead { 0 } else { segment_bytes / 8 });
        ZeroSchedule { segment_bytes, is_early, urgent_at, requested_at }
    }

    /// Returns the bytes of zeros that are due at a position: one to four for each byte of the lane.
    pub(super) fn due_bytes(&mut self, position: u64) -> u64 {
        let begin = self.urgent_at.saturating_sub(self.segment_bytes).max(*self.requested_at.get_or_insert(position));
        let distance = self.urgent_at.saturating_sub(begin).max(self.segment_bytes / 4);
        position.saturating_sub(begin).min(distance) * self.segment_bytes / distance
    }

    /// Returns the bytes of zeros for which a write at this position waits.
    pub(super) fn required_bytes(&mut self, position: u64) -> u64 {
        self.due_bytes(position).saturating_sub(SLACK_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeros_are_spread_over_the_way_to_the_last_segment() {
        let due_mib = |requested_mib: Option<u64>, positions_mib: [u64; 4]| {
            let mut schedule = ZeroSchedule::new(SegmentId(11), 64 << 20, requested_mib.map(|mib| mib << 20));
            positions_mib.map(|mib| schedule.due_bytes(mib << 20) >> 20)
        };
        assert_eq!(due_mib(Some(0), [576, 577, 640, 700]), [0, 1, 64, 64]);
        assert_eq!(due_mib(Some(640), [640, 641, 648, 656]), [0, 4, 32, 64]);
        assert_eq!(due_mib(None, [660, 661, 3, 676]), [0, 4, 0, 64], "after a restart");
    }
}
