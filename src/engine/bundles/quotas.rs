//! The uncommitted transactions of each stream. A stream that has reached its limit holds up no other stream.

use core::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crossbeam_utils::CachePadded;

use crate::log::bundle::Bundle;
use crate::types::ShardId;

/// The count of a stream has its bytes below this bit, and its transactions from this bit on.
const ONE_TRANSACTION: u64 = 1 << 40;

/// The most that a stream may have uncommitted. One transaction of any length is always allowed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamLimit {
    pub(crate) bytes: usize,
    pub(crate) transactions: usize,
}

#[derive(Debug, Default)]
pub(super) struct StreamQuota {
    uncommitted: AtomicU64,
    pub(super) is_owned: AtomicBool,
}

/// The quotas of all streams.
#[derive(Debug)]
pub(super) struct StreamQuotas(Box<[CachePadded<StreamQuota>]>);

impl StreamQuota {
    /// Whether the stream has room for a transaction. Each thread that submits at the same time may exceed the limit
    /// by its own transaction.
    #[inline]
    pub(super) fn has_room(&self, len_bytes: usize, limit: StreamLimit) -> bool {
        let uncommitted = self.uncommitted.load(Ordering::Relaxed);
        let bytes = (uncommitted % ONE_TRANSACTION) as usize;
        let transactions = (uncommitted / ONE_TRANSACTION) as usize;
        (bytes + len_bytes <= limit.bytes && transactions < limit.transactions) || uncommitted == 0
    }

    /// Counts a transaction that has a stamp, before its bundle is whole.
    #[inline]
    pub(super) fn charge(&self, len_bytes: usize) {
        self.uncommitted.fetch_add(ONE_TRANSACTION + len_bytes as u64, Ordering::Relaxed);
    }
}

impl StreamQuotas {
    pub(super) fn new(streams: u32) -> StreamQuotas {
        StreamQuotas((0..streams).map(|_| CachePadded::default()).collect())
    }

    #[inline]
    pub(super) fn of(&self, stream: ShardId) -> &StreamQuota {
        &self.0[stream.0 as usize]
    }

    /// Stops counting the transactions of a bundle that has committed, or is given up.
    pub(super) fn release(&self, bundle: Bundle<'_>) {
        let mut stream = ShardId(0);
        let mut count = 0;
        for transaction in bundle.transactions() {
            if transaction.stream != stream {
                self.subtract(stream, core::mem::take(&mut count));
                stream = transaction.stream;
            }
            count += ONE_TRANSACTION + transaction.bytes.len() as u64;
        }
        self.subtract(stream, count);
    }

    #[inline]
    fn subtract(&self, stream: ShardId, count: u64) {
        if count > 0 {
            let before = self.of(stream).uncommitted.fetch_sub(count, Ordering::Relaxed);
            debug_assert!(before >= count, "stream {stream} releases more than it has submitted");
        }
    }
}
