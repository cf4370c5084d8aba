//! The stamps that an engine is applying, in the control words of an attachment.
//!
//! The lane reads them once, after the attachment has ended. So it learns where a process has crashed, without a signal
//! handler or a message.

use alloc::sync::Arc;
use core::sync::atomic::Ordering::Relaxed;

use super::doorbell::Doorbell;
use super::{EngineEnd, LaneEnd, RingRegion};
use crate::types::{Stamp, Timestamp};

// The numbers of the words, in the order of the fields of an `UnfinishedApply`.
const EPOCH: usize = 0;
/// 0 outside of the engine's callback.
const FIRST: usize = 1;
/// 0 while the engine gets single records.
const LAST: usize = 2;
const HAS_FAILED: usize = 3;

/// The engine's side of the words. No lane reads the default.
#[derive(Debug)]
pub(crate) struct ApplyTrace(Arc<RingRegion>);

impl Default for ApplyTrace {
    fn default() -> ApplyTrace {
        ApplyTrace(Arc::new(RingRegion::allocate(Doorbell::SIZES)))
    }
}

impl ApplyTrace {
    pub(crate) fn of(end: &EngineEnd) -> ApplyTrace {
        ApplyTrace(Arc::clone(&end.region))
    }

    #[inline]
    pub(crate) fn enter_batch(&self, first: Timestamp, last: Stamp) {
        let words = [EPOCH, LAST, FIRST].map(|number| self.0.trace_word(number));
        words[0].store(last.epoch.0.into(), Relaxed);
        words[1].store(last.timestamp.0, Relaxed);
        words[2].store(first.0, Relaxed);
    }

    /// Narrows the batch to single records. Returns the function that notes each record, with one store.
    #[inline]
    pub(crate) fn by_record(&self) -> impl Fn(Timestamp) {
        let first = self.0.trace_word(FIRST);
        self.0.trace_word(LAST).store(0, Relaxed);
        move |timestamp| first.store(timestamp.0, Relaxed)
    }

    #[inline]
    pub(crate) fn leave(&self) {
        self.0.trace_word(FIRST).store(0, Relaxed);
    }

    /// Notes an error or a panic, which the lane could not tell from a kill.
    pub(crate) fn fail(&self) {
        self.0.trace_word(HAS_FAILED).store(1, Relaxed);
    }
}

impl LaneEnd {
    /// Returns the words of the trace, if the engine has not finished its callback.
    pub(crate) fn unfinished_apply(&self) -> Option<[u64; 4]> {
        let mut words: [u64; 4] = core::array::from_fn(|number| self.region.trace_word(number).load(Relaxed));
        words[LAST] = words[LAST].max(words[FIRST]);
        (words[FIRST] != 0).then_some(words)
    }
}
