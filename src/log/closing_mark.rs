//! The mark by which a start notices that a log has lost its end.

use crate::log::format::batch::BatchHeader;

/// A batch that was durable; in a closed log, the last batch before the proof. The mark is kept outside the log, so a
/// start notices the loss of the log's end, although the proof is lost with it. The default says nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ClosingMark {
    pub(crate) incarnation: u32,
    pub(crate) sequence: u64,
}

impl ClosingMark {
    /// Returns a later mark for a running log, if there is one. It leaves out the last durable batch, which may be a
    /// proof. Begin with the last batch at the opening: the stored mark must stay until the log has noted its doubts.
    #[cfg(feature = "node")]
    pub(crate) fn advanced(self, durable: u64) -> Option<ClosingMark> {
        let sequence = durable.saturating_sub(1);
        (sequence > self.sequence).then_some(ClosingMark { sequence, ..self })
    }

    /// Returns whether a log that ends with this batch lacks the mark's batch, and no start has noticed that.
    pub(in crate::log) fn is_after(self, last: &BatchHeader) -> bool {
        last.sequence < self.sequence && last.incarnation <= self.incarnation
    }
}
